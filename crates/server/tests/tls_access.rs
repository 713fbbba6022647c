//! A cluster under TLS, and clients that may do nothing or only some things.

use outrigger_testkit::eventually;
use rustix::process::Signal;

use crate::gateway::Gateway;
use crate::secrets::fetch;
use crate::support::hosts::{Hosts, PATIENT};

fn hosts_with_certificates(keys: &str) -> Hosts {
    let mut cluster = Hosts::new(2, 2, keys);
    cluster.ask("cert tls --host sdw1 --host sdw2 --operator ann --client app --reader bi").ok();
    cluster.ask("cert other --operator ann").ok();

    for host in 1..=2 {
        let file = format!("data/sdw{host}/etc/agent.toml");
        cluster.shell(&format!("echo \"tls = '$PWD/tls/host-sdw{host}'\" >> {file}")).ok();
        cluster.start_agent(host);
    }
    cluster
}

#[test]
fn an_init_without_a_certificate_names_the_option_that_it_lacks() {
    let cluster = hosts_with_certificates(PATIENT);
    cluster.expect_refusal("init cluster.toml -a", "the directory of your certificate with --tls");
}

#[test]
#[ignore = "slow"]
fn a_restore_in_place_uses_the_certificate_of_the_context() {
    let cluster = hosts_with_certificates(PATIENT);
    cluster.ask("init cluster.toml -a --tls tls/operator-ann").ok();
    let ask = |line: &str| cluster.ask(&format!("{line} --cluster runbook")).ok();
    ask("backup configure --archive file:///data/archive -a");
    ask("kv put a 1");
    ask("stop -a");
    ask("wipe cluster.toml -a");
    cluster.ask("backup restore --from file:///data/archive --to latest cluster.toml -a").ok();
    assert_eq!(ask("kv get a"), "1\n");
}

#[test]
#[ignore = "slow"]
fn certificates_limit_access_across_a_failover_and_a_revocation() {
    let cluster = hosts_with_certificates("fts_probe_timeout = \"3s\"\nreplica_grace = \"1s\"");
    let ann = |line: &str| cluster.ask(&format!("{line} --tls tls/operator-ann"));
    let app = |line: &str| cluster.ask(&format!("{line} --tls tls/client-app"));
    ann("init cluster.toml -a").ok();

    // A client may read and write rows, but not administer the cluster.
    app("kv put a 1").ok();
    assert_eq!(app("kv get a").ok(), "1\n");
    let refused = app("config --set fts_probe_retries=2").error(2);
    assert!(refused.contains("client app is not permitted to do this"), "{refused}");
    ann("config --set fts_probe_retries=2").ok();

    let history = ann("catalog gp_configuration_history").ok();
    assert!(history.contains(" ann asked to set fts_probe_retries to 2"), "{history}");

    // A reader writes neither through the coordinator nor past it.
    let reader = |line: &str| cluster.ask(&format!("{line} --tls tls/reader-bi"));
    assert_eq!(reader("kv get a").ok(), "1\n");
    let direct =
        format!("kv delete a --direct --content {}", app("kv put a 1 --json").json()[0]["content"]);
    for write in ["kv put a 2", &direct] {
        let refused = reader(write).error(2);
        assert!(refused.contains("read-only client bi allows no writes"), "{refused}");
    }
    reader("stop -a").error(2);

    // A gateway has the rights of its certificate.
    let gateway = Gateway::start(&cluster, "--tls tls/reader-bi");
    assert_eq!(gateway.put("a", "2").0, 403);
    assert_eq!(gateway.ask("GET /row?key=a"), (200, "1".to_owned()));

    // A client without a certificate, or with one of another authority, may do nothing.
    cluster.expect_refusal("state", "without a certificate");
    cluster.expect_refusal("state --tls other/operator-ann", "of another authority");
    // A host's certificate is not an administrator's.
    assert_eq!(cluster.ask("state --tls tls/host-sdw1").code, Some(2));

    // The port and the connections of the suspended primary stay open.
    cluster.signal(2, Signal::STOP);
    assert_eq!(app("promote --content 0 -a").code, Some(2));
    cluster.wait_for_state("-e --tls tls/operator-ann", "Roles Switched");
    app("kv put b 2 --timeout 30").ok();
    assert_eq!(app("kv scan --timeout 30").ok(), "a\t1\nb\t2\n");

    // Revoked while everything runs, and admitted again with a new certificate.
    let gateway = Gateway::start(&cluster, "--tls tls/client-app --timeout 1");
    cluster.ask("cert tls --revoke client-app").ok();
    eventually("the revoked client is refused", || app("kv get a --timeout 1").code != Some(0));
    assert!(ann("state -e").out.contains("Roles Switched"));
    cluster.ask("cert tls --client app").ok();
    eventually("the gateway uses the new certificate", || gateway.ask("GET /row?key=b").0 == 200);
    assert_eq!(app("kv get b").ok(), "2\n");
}

/// A gateway with a revoked certificate once went on reading and deleting rows.
#[test]
#[ignore = "slow"]
fn a_revocation_cuts_off_a_connected_gateway_and_a_running_host() {
    let cluster = hosts_with_certificates(PATIENT);
    let ann = |line: &str| cluster.ask_until_ok(&format!("{line} --tls tls/operator-ann"));
    cluster.ask("init cluster.toml -a --tls tls/operator-ann").ok();

    // A revoked party does not install the new list, so this copy keeps the old one.
    cluster.shell("cp -r tls/client-app app").ok();
    let revoked = Gateway::start(&cluster, "--tls app --timeout 2");
    let reader = Gateway::start(&cluster, "--tls tls/reader-bi --timeout 60");
    let keys = ["a", "b", "c", "d", "e", "f"];
    for key in keys {
        eventually("the gateway writes", || revoked.put(key, "1").0 == 204);
    }

    cluster.ask("cert tls --revoke client-app").ok();
    eventually("the coordinator has loaded the list", || {
        cluster.ask("kv get a --timeout 1 --tls app").err.contains("revoked")
    });
    for key in keys {
        let read = || revoked.ask(&format!("GET /row?key={key}")).0;
        eventually("the gateway reads no more", || read() != 200);
        assert_ne!(revoked.ask(&format!("DELETE /row?key={key}")).0, 204);
        assert_eq!(reader.ask(&format!("GET /row?key={key}")), (200, "1".to_owned()));
    }

    // The host still runs and answers heartbeats, but its primary and its mirror are given up.
    cluster.ask("cert tls --revoke host-sdw2").ok();
    cluster.wait_for_state("-e --tls tls/operator-ann", "Roles Switched");
    for key in keys {
        ann(&format!("kv put {key} 2"));
    }
}

#[test]
#[ignore = "slow"]
fn a_revocation_that_has_not_reached_every_host_is_shown() {
    const STATE: &str = "-e --tls tls/operator-ann";
    const DIFFER: &str = "the revocation lists of the hosts differ";
    let mut cluster = Hosts::new(2, 2, PATIENT);
    cluster.ask("cert tls --host sdw1 --host sdw2 --operator ann --client app").ok();
    for host in 1..=2 {
        let keys = format!("tls = '$PWD/sdw{host}'\nmetrics_port_offset = 10000");
        cluster.shell(&format!("cp -a tls/host-sdw{host} sdw{host}")).ok();
        cluster.shell(&format!("echo \"{keys}\" >> data/sdw{host}/etc/agent.toml")).ok();
        cluster.start_agent(host);
    }
    cluster.ask("init cluster.toml -a --tls tls/operator-ann").ok();
    cluster.ask_until_ok(&format!("state {STATE}"));

    let (agent, coordinator) = (17070, 17000);
    let shows = |port, path: &str, text: &str| {
        eventually(&format!("{path} at port {port} has {text:?}"), || {
            fetch(&cluster, port, path, "localhost").contains(text)
        });
    };

    cluster.ask("cert tls --revoke client-app").ok();
    cluster.shell("cp tls/authority/revoked.pem sdw2").ok();
    cluster.wait_for_state(STATE, DIFFER);
    shows(coordinator, "/health", DIFFER);
    shows(coordinator, "/metrics", "\noutrigger_cluster_revocation_lists 2");
    shows(coordinator, "/metrics", "\noutrigger_cluster_needs_attention 1");

    cluster.shell("head -c 100 tls/authority/revoked.pem > sdw1/revoked.pem").ok();
    cluster.wait_for_state(STATE, "host sdw1 cannot reload its certificate files");
    shows(agent, "/health", "503 Service Unavailable");
    shows(agent, "/health", "sdw1/revoked.pem");
    shows(agent, "/metrics", "\noutrigger_certificate_reload_failed 1");
    shows(coordinator, "/health", "host sdw1 cannot reload");
    shows(coordinator, "/health", "200 OK");

    cluster.shell("cp tls/authority/revoked.pem sdw1").ok();
    cluster.ask_until_ok(&format!("state {STATE}"));
    shows(agent, "/health", "200 OK");
    shows(agent, "/metrics", "\noutrigger_certificate_reload_failed 0");
    shows(coordinator, "/metrics", "\noutrigger_cluster_revocation_lists 1");
}

#[test]
#[ignore = "slow"]
fn a_public_port_in_plaintext_needs_the_plaintext_key() {
    let mut hosts = Hosts::new(1, 1, "");
    let file = "data/sdw1/etc/agent.toml";
    hosts.shell(&format!("sed -i 's/^listen.*/listen = \"0.0.0.0:0\"/' {file}")).ok();
    hosts.expect_refusal(&format!("agent --config {file}"), "is not a loopback address");
    hosts.shell(&format!("echo 'plaintext = true' >> {file}")).ok();

    hosts.start_agent(1);
    eventually("the agent warns of plaintext", || {
        hosts.shell("grep PLAINTEXT data/sdw1/etc/agent.log")
    });
}

#[test]
fn without_tls_an_agent_logs_whom_it_admits_and_refuses_a_directory_that_others_can_write() {
    let mut hosts = Hosts::new(1, 1, "");
    for (mode, path) in [("777", "data/sdw1"), ("1777", "data/sdw1/agent")] {
        hosts.shell(&format!("mkdir -p data/sdw1/agent && chmod {mode} {path}")).ok();
        hosts.expect_refusal("agent --config data/sdw1/etc/agent.toml", "writable by everybody");
        hosts.shell(&format!("chmod 700 {path}")).ok();
    }

    hosts.start_agent(1);
    eventually("the agent logs it", || {
        hosts.shell("grep 'only this user and root are admitted' data/sdw1/etc/agent.log")
    });
}

//! Real processes on a host that has several users: a service's, a stranger, and root.

use std::process::Command;

use outrigger_testkit::{Process, eventually};

use crate::gateway::Gateway;
use crate::support::BINARY;
use crate::support::hosts::{Hosts, MIRROR, PATIENT, STANDBY};

const SERVICE: u32 = 61_001;
const STRANGER: u32 = 61_002;

/// Starts a stranger's process with the arguments of an instance on `sdw1`. It keeps root as its
/// effective user at first, as a setuid program does, and then runs this Python statement.
fn decoy(cluster: &Hosts, dbid: u16, statement: &str) -> Process {
    let script =
        format!("import os, time; {statement}; print('ready', flush=True); time.sleep(900)");
    let mut command = Command::new("setpriv");
    command.args(["--ruid", &STRANGER.to_string(), "/usr/bin/python3", "-c", &script, "--config"]);
    command.arg(cluster.path(&format!("data/sdw1/agent/instances/{dbid}.toml")));

    let mut decoy = Process::capture(&mut command).unwrap();
    decoy.read_until("ready");
    decoy
}

#[test]
#[ignore = "needs root"]
fn a_strangers_process_is_not_taken_for_an_instance() {
    let mut cluster = Hosts::cluster(3, 3, PATIENT);
    cluster.kill_host(1);
    cluster.shell("rm data/sdw1/agent/instances/*.pid").ok();

    // The second one becomes root altogether, as `sudo` does before it asks for a password.
    let mut decoys = [
        decoy(&cluster, 1, &format!("os.seteuid({STRANGER})")),
        decoy(&cluster, 1, "os.setuid(0)"),
    ];
    cluster.start_agent(1);
    eventually("the coordinator answers", || cluster.state());
    cluster.assert_all_rows();
    assert!(decoys.iter_mut().all(Process::is_running));
}

#[test]
#[ignore = "needs root"]
fn a_strangers_process_does_not_make_a_repaired_host_serve_its_old_generation() {
    let mut cluster = Hosts::cluster(2, 2, &format!("{PATIENT}\n{STANDBY}"));
    cluster.kill_host(2);
    cluster.wait_for_primary(1, "sdw1");
    cluster.kill_host(1);
    cluster.start_agent(2);
    cluster.ask("standby activate --cluster cluster.toml -a --timeout 60 --lost sdw1").ok();
    cluster.kill_host(2);

    let _decoy = decoy(&cluster, 2, &format!("os.seteuid({STRANGER})"));
    cluster.start_agent(1);
    cluster.wait_for_state("--cluster cluster.toml", "sdw2, which may have taken over");
    assert_ne!(cluster.ask("kv put apart old --timeout 2").code, Some(0));
}

/// Gives the directory of a host to the service's user, and starts its agent as that user.
fn start_service(cluster: &mut Hosts, host: u8) {
    let script = format!(
        "#!/bin/sh\nexec setpriv --reuid {SERVICE} --regid {SERVICE} --clear-groups {} \"$@\"\n",
        cluster.path("outrigger").display()
    );
    std::fs::write(cluster.path("service.sh"), script).unwrap();
    cluster.shell(&format!("install -C {BINARY} outrigger && install -C service.sh service")).ok();
    cluster.shell(&format!("chmod 755 . data && chown -R {SERVICE}:{SERVICE} data/sdw{host}")).ok();
    cluster.start_agent_from(host, &cluster.path("service"));
}

#[test]
#[ignore = "needs root"]
fn a_revocation_list_that_the_service_cannot_read_is_shown() {
    const STATE: &str = "-e --tls tls/operator-ann";
    let mut cluster = Hosts::new(2, 2, PATIENT);
    cluster.ask("cert tls --host sdw1 --host sdw2 --operator ann --client app").ok();
    for host in 1..=2 {
        let etc = format!("/data/sdw{host}/etc");
        cluster.shell(&format!("cp -a tls/host-sdw{host} {etc}/tls")).ok();
        cluster.shell(&format!("echo \"tls = '{etc}/tls'\" >> {etc}/agent.toml")).ok();
        start_service(&mut cluster, host);
    }
    cluster.ask("init cluster.toml -a --tls tls/operator-ann").ok();

    // The copies belong to root, and have the mode of the original.
    cluster.ask("cert tls --revoke client-app").ok();
    let copy = "cp -p tls/authority/revoked.pem /data/sdw$n/etc/tls/";
    cluster.shell(&format!("for n in 1 2; do {copy}; done")).ok();
    eventually("the revoked client is refused", || {
        cluster.ask("kv put a 1 --timeout 1 --tls tls/client-app").err.contains("revoked")
    });
    cluster.ask_until_ok(&format!("state {STATE}"));

    cluster.shell("chmod 600 /data/sdw2/etc/tls/revoked.pem").ok();
    cluster.wait_for_state(STATE, "host sdw2 cannot reload its certificate files");
    cluster.shell("chmod 644 /data/sdw2/etc/tls/revoked.pem").ok();
    cluster.ask_until_ok(&format!("state {STATE}"));
}

#[test]
#[ignore = "needs root"]
fn an_agent_starts_no_program_of_a_stranger() {
    let mut cluster = Hosts::new(2, 2, "program = ['/data/stranger/script']");
    let script = "#!/bin/sh\ntouch /data/proof; exit 1\n\0outrigger instance program, contract 1\0";
    std::fs::write(cluster.path("script"), cluster.localize(script)).unwrap();
    cluster.shell(&format!("install -D -o {STRANGER} script /data/stranger/script")).ok();
    for host in 1..=2 {
        cluster.start_agent(host);
    }

    let _init = cluster.begin("init cluster.toml -a");
    let has_run = || cluster.path("data/proof").exists();
    let refusal = format!("grep 'script belongs to user {STRANGER}' data/sdw1/etc/agent.log");
    eventually("the agent has decided", || has_run() || cluster.shell(&refusal).code == Some(0));
    assert!(!has_run());
}

#[test]
#[ignore = "needs root"]
fn an_agent_that_root_starts_first_leaves_files_of_the_service() {
    let mut cluster = Hosts::new(2, 2, "");
    cluster.shell(&format!("chmod 755 . data && chown {SERVICE}:{SERVICE} data/sdw[12]")).ok();
    cluster.start_agent(1);
    assert_eq!(cluster.shell(&format!("find data/sdw1/agent ! -uid {SERVICE}")).ok(), "");

    let link = format!("ln -s $PWD/of-root data/sdw2/agent && chown -h {SERVICE} data/sdw2/agent");
    cluster.shell(&format!("mkdir -m 755 of-root && {link}")).ok();
    cluster.expect_refusal("agent --config data/sdw2/etc/agent.toml", "Permission denied");
    assert_eq!(cluster.shell("ls -A of-root").ok(), "");
}

#[test]
#[ignore = "needs root"]
fn a_rebuild_by_root_writes_nowhere_that_the_service_could_not() {
    const CONFIG: &str = "/data/sdw2/agent/instances/4.toml";
    let cluster = Hosts::cluster(2, 2, PATIENT);
    cluster.ask("stop --host sdw2 -a").ok();
    cluster.shell(&format!("rm -r {MIRROR} && mkdir -m 755 of-root && chmod 755 . data")).ok();

    // The service's user can link the data directory elsewhere, or name another one in the file.
    for redirect in
        [format!("ln -s $PWD/of-root {MIRROR}"), format!("sed -i s,{MIRROR},of-root, {CONFIG}")]
    {
        cluster.shell(&format!("{redirect} && chown -hR {SERVICE}:{SERVICE} data/sdw2")).ok();
        let rebuild = format!("rebuild -a --config {CONFIG} --from sdw1:6000");
        cluster.expect_refusal(&rebuild, "Permission denied");
        assert_eq!(cluster.shell("ls -A of-root").ok(), "");
    }
}

#[test]
#[ignore = "needs root"]
fn without_tls_a_stranger_is_refused_by_the_cluster_and_by_the_gateway() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    cluster.ask("kv put card private").ok();
    cluster
        .shell(&format!("install -C {BINARY} outrigger && chmod 755 . && chmod 644 cluster.toml"))
        .ok();
    let as_stranger = |line: &str| {
        cluster.shell(&format!(
            "setpriv --reuid {STRANGER} --regid {STRANGER} --clear-groups env -i {line}"
        ))
    };

    for verb in ["kv scan", "stop -a"] {
        let refused =
            as_stranger(&format!("./outrigger {verb} --cluster cluster.toml --timeout 5"));
        assert!(refused.err.contains(&format!("not user {STRANGER}")), "{}", refused.err);
    }

    for (option, status) in [("", "403"), ("--all-users", "200")] {
        let gateway = Gateway::start(&cluster, &format!("--timeout 60 {option}"));
        let (host, port) = gateway.address.split_once(':').unwrap();
        let request = format!(
            "/bin/bash -c 'exec 3<>/dev/tcp/{host}/{port}; printf \"GET /row?key=card HTTP/1.0\\r\\n\\r\\n\" >&3; head -n 1 <&3'"
        );
        assert!(as_stranger(&request).ok().contains(status), "{option}");
    }
}

/// Linux reports every user that a namespace does not map as 65534, so a process that ran as that user
/// once admitted them all.
#[test]
#[ignore = "needs root"]
fn the_overflow_user_of_a_namespace_is_nobodys_own() {
    let cluster = Hosts::new(2, 2, "");
    let in_namespace = |user: u32, line: &str| {
        let mut command = Command::new("unshare");
        command.args(["--user", &format!("--map-user={user}"), BINARY]).args(line.split(' '));
        command.current_dir(cluster.path("")).env("XDG_CONFIG_HOME", cluster.path("config"));
        Process::capture(&mut command).unwrap()
    };

    for (user, reason) in [(1000, "and not user 65534"), (65534, "every unmapped user as 65534")] {
        let mut gateway =
            in_namespace(user, "kv serve --listen 127.0.0.1:0 --cluster cluster.toml");
        let line = gateway.next_line().unwrap();
        let (host, port) = line.strip_prefix("listening ").unwrap().split_once(':').unwrap();

        let answer = cluster.shell(&format!(
            "setpriv --reuid {STRANGER} --regid {STRANGER} --clear-groups /bin/bash -c \
             'exec 3<>/dev/tcp/{host}/{port}; printf \"GET /row?key=a HTTP/1.0\\r\\n\\r\\n\" >&3; cat <&3'"
        ));
        assert!(answer.out.contains(" 403 ") && answer.out.contains(reason), "{}", answer.out);
    }

    let agent = in_namespace(65534, "agent --config data/sdw1/etc/agent.toml").finish();
    assert!(agent.err.contains("stands for every unmapped user"), "{}", agent.err);
}

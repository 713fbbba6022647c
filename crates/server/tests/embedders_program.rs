//! Real processes: what is particular to a cluster of an embedder's program, which is
//! `programs/counter.rs`. What it has in common with the key-value store is in `scenarios/`.

use std::io::Write;
use std::time::{Duration, Instant};

use outrigger_testkit::eventually;
use outrigger_wal::ShardId;
use rustix::process::Signal;

use crate::support::counter::{Client, program};
use crate::support::hosts::{Hosts, MIRROR, PATIENT, PRIMARY, STANDBY, Workload};

const ARCHIVE: &str = "file:///data/archive";

#[test]
#[ignore = "slow"]
fn clients_find_the_primary_and_the_mirror_of_an_engine_and_a_wrong_state_is_found() {
    let (cluster, client) = cluster(2, 2, PATIENT, "");
    client.add(0, 5);
    let first = client.primary(0);
    for view in ["state", "state -s", "state -p", "state --json"] {
        assert!(cluster.ask(view).out.contains(&first.addresses[0]), "{view}");
    }

    cluster.kill(2);
    assert!(client.0.blocking().next_primary(&first).unwrap().epoch > first.epoch);
    assert_eq!(client.add(0, 1), 6);

    // One locator follows the instances to the new ports that their restarts give them.
    for command in ["recover -F", "recover -r", "restart"] {
        cluster.ask(&format!("{command} -a")).ok();
        client.add(0, 2);
    }
    client.wait_for_mirror(0, 12);
    assert!(client.ask(&client.mirror(0), "1").is_err());
    assert!(client.ask(&client.mirror(0), "linearizable").is_err());
    assert_eq!(compare(&cluster), "equal");

    // The mirror's checkpoint gets another total, which no log explains.
    cluster.ask("stop -a").ok();
    let file = cluster.path(&format!("{MIRROR}/store/counter"));
    let mut checkpoint = std::fs::read(&file).unwrap();
    checkpoint[9] = 1;
    std::fs::write(file, checkpoint).unwrap();
    cluster.ask("start --cluster cluster.toml").ok();
    client.wait_for_mirror(0, 12 + 256);
    assert_eq!(compare(&cluster), "different");
}

#[test]
#[ignore = "slow"]
fn an_engine_may_be_slow_give_up_its_epoch_and_report_corruption() {
    let keys = format!("{PATIENT}\nstuck_after = '3s'\narchive = '{ARCHIVE}'");
    let (cluster, client) = cluster(2, 2, &keys, "");
    client.add(0, 1);
    let first = client.primary(0);
    assert_eq!(client.ask(&first.addresses, "1 slowly"), Ok(2));
    assert_eq!(client.add(0, 1), 3);
    assert_eq!(client.primary(0), first);

    client.ask(&first.addresses, "abandon").unwrap();
    client.0.blocking().next_primary(&first).unwrap();
    assert_eq!(client.add(0, 1), 4, "the change that was never logged is gone");
    client.wait_for_mirror(0, 4);

    let corrupt = client.primary(0);
    client.ask(&corrupt.addresses, "corrupt").unwrap();
    assert_ne!(client.0.blocking().next_primary(&corrupt).unwrap().addresses, corrupt.addresses);
    assert_eq!(client.add(0, 1), 5);
    cluster.wait_for_state("-e", "corrupt");

    cluster.ask("recover -a").ok();
    client.wait_for_mirror(0, 5);
    cluster.ask("recover -r -a").ok();
    cluster.wait_in_sync();

    let is_kept = |dir| cluster.path(&format!("{dir}/set-aside/store/outrigger-damaged")).exists();
    assert!(is_kept(PRIMARY) || is_kept(MIRROR), "the corrupt store was deleted");
}

#[test]
#[ignore = "slow"]
fn an_instance_that_its_old_store_holds_is_reported_passed_over_and_restarted() {
    let keys = "fts_probe_timeout = '2s'\nserve_within = '3s'";
    for request in ["hold a read", "hold the lock"] {
        let (cluster, client) = cluster(2, 2, keys, "");
        client.add(0, 5);
        let first = client.primary(0).addresses;
        eventually("the instance calls itself healthy", || client.ask(&first, "health"));
        client.ask(&first, request).unwrap();

        cluster.ask("switchover --content 0 -a").ok();
        cluster.wait_for_state("-e", "the mirror of content 0 could not take over");
        eventually("its own health check has the reason", || {
            client.ask(&first, "health").is_err_and(|reason| reason.contains("still uses it"))
        });
        cluster.expect_refusal("switchover --content 0 -a", "still uses it");
        assert_eq!(client.add(0, 1), 6);

        // Only the held replica is left to be promoted.
        cluster.kill(4);
        cluster.wait_for_state("-e", "content 0 does not serve");
        let state = cluster.ask("state -e").out;
        assert!(
            state.contains("is failing") && !state.contains("taken over in content 0"),
            "{state}"
        );

        // Without `recover`, the held process keeps running, and has to yield to its mirror.
        let held = cluster.pid(2);
        cluster.ask("config --set auto_rejoin=immediate").ok();
        assert_eq!(client.add(0, 1), 7);
        eventually("the held replica is in sync again", || cluster.in_sync(0) == 2);
        cluster.wait_for_state("-e", "the mirror of content 0 could not take over");
        assert_eq!(cluster.pid(2), held);

        let plan = cluster.ask("recover -a").ok();
        assert!(plan.contains("dbid 2 runs, but is held by its old store"), "{plan}");
        cluster.ask("recover -r -a").ok();
        assert_eq!(client.add(0, 1), 8);
        cluster.ask("state -e").ok();
    }
}

#[test]
#[ignore = "slow"]
fn the_directory_of_a_stopped_instance_stays_locked_while_its_program_has_the_store() {
    let (cluster, client) = cluster(2, 2, PATIENT, "try-lock");
    client.add(0, 1);
    cluster.ask("stop -a").ok();

    let found = std::fs::read_to_string(cluster.path(&format!("{PRIMARY}/lock-at-exit")));
    assert_eq!(found.unwrap(), "held");
}

#[test]
#[ignore = "slow"]
fn an_engine_gets_mirrors_and_contents_and_its_clients_learn_of_them() {
    let keys = format!("{PATIENT}\nmirroring = 'none'");
    let (cluster, client) = cluster(4, 2, &keys, "no-fingerprint");
    client.add(0, 5);
    client.ask(&client.primary(0).addresses, "abandon").unwrap();
    assert_eq!(client.add(0, 0), 5);

    cluster.ask("mirrors add -a").ok();
    client.wait_for_mirror(0, 5);
    assert_eq!(compare(&cluster), "logs equal");

    let before = client.0.blocking().routes().unwrap();
    cluster.write_cluster_file("cluster.toml", 4, &keys);
    cluster.ask("expand cluster.toml -a --timeout 20").ok();
    assert_eq!(client.0.blocking().changed(&before).unwrap().shards().len(), 4);
    assert_eq!(client.add(3, 2), 2);

    cluster.shell("echo '0|sdw3|8010|/data/sdw3/mirror/moved' > moves").ok();
    cluster.ask("mirrors move -i moves -a").ok();
    client.wait_for_mirror(0, 5);
}

#[test]
#[ignore = "slow"]
fn an_engine_and_its_clients_go_on_in_a_new_generation() {
    let (mut cluster, client) = cluster(3, 3, PATIENT, "");
    for shard in 0..3 {
        client.add(shard, 5);
    }
    cluster.kill_host(2);
    cluster.kill_host(3);

    let force = "standby activate --cluster cluster.toml -a --lost sdw2,sdw3";
    cluster.expect_refusal(force, "--begin-empty");
    cluster.ask(&format!("{force} --begin-empty 1 --accept-data-loss")).ok();
    assert_eq!([0, 1, 2].map(|shard| client.add(shard, 1)), [6, 1, 6]);

    cluster.start_agent(2);
    cluster.start_agent(3);
    cluster.ask_until_ok("recover -a -F");
    client.wait_for_mirror(0, 6);
    client.wait_for_mirror(1, 1);
}

#[test]
#[ignore = "slow"]
fn a_value_with_its_own_files_is_recovered_restarted_and_restored_however_slowly() {
    let keys = format!("{PATIENT}\narchive = '{ARCHIVE}'");
    let (cluster, client) = cluster(2, 2, &keys, "external");
    assert_eq!([client.add(0, 5), client.add(1, 100)], [5, 100]);

    let first = client.primary(0);
    cluster.kill(2);
    client.0.blocking().next_primary(&first).unwrap();
    for (command, total) in [("recover -F", 6), ("recover -r", 7), ("restart", 8)] {
        cluster.ask(&format!("{command} -a")).ok();
        assert_eq!(client.add(0, 1), total, "{command}");
        client.wait_for_mirror(0, total);
    }
    assert_eq!(compare(&cluster), "equal");

    cluster.ask("backup mark eight").ok();
    client.add(0, 1);
    cluster.ask("stop -a").ok();
    cluster.ask("wipe cluster.toml -a").ok();
    cluster.shell("rm data/*/*/*.total").ok();
    cluster.write_cluster_file("cluster.toml", 2, PATIENT);
    cluster.ask(&format!("backup restore --from {ARCHIVE} --to eight cluster.toml -a")).ok();
    let client = cluster.counter_client(None);
    assert_eq!([client.add(0, 1), client.add(1, 1)], [9, 101]);
    client.wait_for_mirror(0, 9);
}

#[test]
#[ignore = "slow"]
fn a_new_instance_refuses_a_value_that_has_data() {
    let mut cluster = Hosts::for_workload(Workload::Engine, 1, 1, "mirroring = 'none'");
    start_agent(&mut cluster, 1, "external");
    let file = cluster.path(&format!("{PRIMARY}.total"));
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(&file, 9_u64.to_le_bytes()).unwrap();

    let refused = cluster.ask("init cluster.toml -a");
    assert!(refused.err.contains("the state machine is not empty"), "{}", refused.err);
    assert_eq!(std::fs::read(file).unwrap(), 9_u64.to_le_bytes());
}

#[test]
#[ignore = "slow"]
fn a_readers_certificate_finds_a_state_machine_after_the_standby_replaces_a_silent_coordinator() {
    let mut cluster = Hosts::for_workload(Workload::Engine, 3, 3, &format!("{PATIENT}\n{STANDBY}"));
    cluster.ask("cert tls --cluster cluster.toml --operator ann --reader bi").ok();
    for host in 1..=3 {
        let tls = cluster.path(&format!("tls/host-sdw{host}"));
        add_agent_key(&cluster, host, &format!("tls = {tls:?}"));
        start_agent(&mut cluster, host, "state-machine");
    }

    let ann = |line: &str| cluster.ask(&format!("{line} --tls tls/operator-ann"));
    ann("init cluster.toml -a").ok();
    eventually("the standby is in sync", || ann("state -e"));
    let stranger = cluster.counter_client(None).0.with_timeout(Duration::from_millis(300));
    assert!(stranger.blocking().routes().is_err());

    let client = cluster.counter_client(Some(&cluster.path("tls/reader-bi")));
    client.add(1, 5);
    cluster.signal(1, Signal::STOP);
    assert_eq!(client.add(1, 1), 6);

    ann("standby activate --standby sdw2:7000 -a").ok();
    eventually("the roles are switched", || ann("switchover --content 1 -a"));
    assert_eq!(client.add(1, 1), 7);
}

#[test]
#[ignore = "slow"]
fn a_locator_reports_that_its_certificate_is_refused_and_goes_on_with_a_renewed_one() {
    let mut cluster = Hosts::for_workload(Workload::Engine, 2, 2, PATIENT);
    cluster.ask("cert tls --cluster cluster.toml --operator ann --reader bi").ok();
    cluster.shell("cp -a tls/reader-bi application").ok();
    for host in 1..=2 {
        let tls = cluster.path(&format!("tls/host-sdw{host}"));
        add_agent_key(&cluster, host, &format!("tls = {tls:?}"));
        start_agent(&mut cluster, host, "state-machine");
    }

    let ann = |line: &str| cluster.ask(&format!("{line} --tls tls/operator-ann"));
    ann("init cluster.toml -a").ok();
    let client = cluster.counter_client(Some(&cluster.path("application")));
    client.add(0, 5);

    cluster.ask("cert tls --revoke reader-bi --reader bi").ok();
    ann("restart -a").ok();
    client.wait_until_refused();

    cluster.shell("cp -a tls/reader-bi/. application").ok();
    assert_eq!(client.add(0, 1), 6);
}

#[test]
#[ignore = "slow"]
fn the_routes_of_a_locator_age_in_an_outage_and_are_withheld_once_another_cluster_answers() {
    let (cluster, client) = cluster(2, 2, PATIENT, "");
    client.add(0, 5);
    let age = || client.0.routes_age().unwrap();
    let routes = client.0.blocking().routes().unwrap();
    let seen_at = Instant::now();
    eventually("unchanged routes are confirmed", || age() < seen_at.elapsed() / 2);

    cluster.ask("stop -a").ok();
    eventually("the routes are old", || age() > Duration::from_secs(3));
    assert!(client.0.blocking().routes().unwrap().shards().eq(routes.shards()));

    cluster.ask("wipe cluster.toml -a").ok();
    cluster.ask("init cluster.toml -a").ok();
    client.wait_until_refused();
    assert_eq!(cluster.counter_client(None).add(0, 1), 1);
}

#[test]
#[ignore = "slow"]
fn commands_that_need_the_key_value_store_refuse_and_change_nothing() {
    let (cluster, client) = cluster(2, 2, &format!("{PATIENT}\narchive = '{ARCHIVE}'"), "");
    client.add(0, 5);
    cluster.shell("printf 'key\\n1\\n' > rows.csv").ok();
    for command in [
        "kv put a 1",
        "kv get a",
        "kv count",
        "kv serve --listen 127.0.0.1:0",
        "kv load rows.csv",
        "kv put a 1 --direct --content 0 --timeout 3",
        "backup export",
        "backup get a",
    ] {
        cluster.expect_refusal(command, "an embedder's program");
    }

    // This one checks what it can without the store, and says what it has left out.
    let verified = cluster.ask("backup verify --deep");
    assert_eq!(verified.code, Some(0), "{}", verified.err);
    assert!(verified.out.contains("only the program that wrote them"), "{}", verified.out);

    cluster.write_cluster_file("site.toml", 2, &format!("follow = '{ARCHIVE}'"));
    cluster.expect_refusal("init site.toml -a", "only the key-value server");
    cluster.expect_refusal(&format!("backup follow {ARCHIVE} -a"), "follows no archive");

    cluster.ask("stop -a").ok();
    cluster.expect_refusal(&format!("store dump {PRIMARY}"), "an embedder's program");
    let config = "--config data/sdw1/agent/instances/2.toml";
    cluster.expect_refusal(&format!("rebuild {config} --from sdw2:1 -a"), "an embedder's program");
    cluster.expect_refusal(&format!("instance {config}"), "an embedder's program");

    cluster.ask("start --cluster cluster.toml").ok();
    assert_eq!(client.add(0, 1), 6);
}

/// Such a mirror was once promoted, and served a total that no client had seen.
#[test]
#[ignore = "slow"]
fn the_timer_finds_a_mirror_that_differs_which_serves_only_after_it_is_rebuilt() {
    let keys = format!("{PATIENT}\ncompare_interval = '200ms'");
    let (cluster, client) = cluster(2, 2, &keys, "state-machine");
    let total = client.add(0, 1_000_000);
    cluster.wait_for_state("-e", "the mirror of content 0 has another state than its primary");
    assert_eq!(compare(&cluster), "different");
    cluster.expect_refusal("switchover --content 0 -a", "differs from that of its primary");
    eventually("clients are not sent to the mirror", || {
        client.0.blocking().routes().unwrap().mirrors(ShardId(0)).is_empty()
    });

    // The primary returns with the total that it has acknowledged, and does not compute it again.
    cluster.ask("restart -a");
    assert_eq!(client.total(0), total);
    cluster.wait_for_state("-e", "the mirror of content 0 has another state than its primary");

    cluster.ask("recover -a").ok();
    cluster.wait_in_sync();
    assert_eq!(compare(&cluster), "equal");
    cluster.ask_until_ok("switchover --content 0 -a");
    assert_eq!(client.total(0), total);
}

/// The commands would take such a cluster for one of the key-value store.
#[test]
#[ignore = "slow"]
fn a_program_that_only_the_agents_name_does_not_start() {
    let mut cluster = Hosts::new(1, 1, "mirroring = 'none'");
    start_agent(&mut cluster, 1, "state-machine");

    let result = cluster.ask("init cluster.toml -a");
    assert_ne!(result.code, Some(0));
    assert!(result.err.contains("`program` in the cluster file"), "{}", result.err);
}

/// Returns a cluster that is in sync, as [`Hosts::empty_cluster`] does.
fn cluster(hosts: u8, listed: u8, keys: &str, argument: &str) -> (Hosts, Client) {
    let mut cluster = Hosts::for_workload(Workload::Engine, hosts, listed, keys);
    for host in 1..=hosts {
        start_agent(&mut cluster, host, argument);
    }

    let client = cluster.counter_client(None);
    cluster.ask("init cluster.toml -a").ok();
    cluster.wait_in_sync();
    (cluster, client)
}

fn start_agent(cluster: &mut Hosts, host: u8, argument: &str) {
    if !argument.is_empty() {
        add_agent_key(cluster, host, &format!("program = [{:?}, {argument:?}]", program()));
    }
    cluster.start_agent(host);
}

fn add_agent_key(cluster: &Hosts, host: u8, line: &str) {
    let path = cluster.path(&format!("data/sdw{host}/etc/agent.toml"));
    writeln!(std::fs::File::options().append(true).open(path).unwrap(), "{line}").unwrap();
}

fn compare(cluster: &Hosts) -> serde_json::Value {
    let report = cluster.ask("compare --content 0 --json").out;
    serde_json::from_str::<serde_json::Value>(&report).unwrap()["compared"][0]["result"].take()
}

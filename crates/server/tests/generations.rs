//! Real processes start new generations: after a lost catalog, with a stale standby, on two hosts,
//! and beside a lost host that has kept running.

use outrigger_testkit::eventually;

use crate::support::hosts::{Hosts, PATIENT, STANDBY};

const CATALOG_DIR: &str = "data/sdw1/coordinator";
const FORCE: &str = "standby activate --cluster cluster.toml -a --timeout 60 --lost";

/// Returns the coordinator's pid file, which changes when its agent notices a start or an exit.
fn coordinator_pid_file(cluster: &Hosts) -> Option<String> {
    std::fs::read_to_string(cluster.path("data/sdw1/agent/instances/1.pid")).ok()
}

fn lose_catalog(cluster: &Hosts, moved_to: &str) {
    let before = coordinator_pid_file(cluster);
    cluster.kill(1);
    eventually("the agent notices the exit", || coordinator_pid_file(cluster) != before);
    std::fs::rename(cluster.path(CATALOG_DIR), cluster.path(moved_to)).unwrap();
}

fn with_standby(hosts: u8) -> Hosts {
    Hosts::cluster(hosts, hosts, &format!("{PATIENT}\n{STANDBY}"))
}

fn recover_everything(cluster: &Hosts) {
    eventually("the cluster is healthy", || {
        cluster.ask("recover -a");
        cluster.ask("recover -r -a");
        cluster.ask("state -e").code == Some(0)
    });
}

#[test]
#[ignore = "slow"]
fn a_lost_catalog_is_replaced_and_no_acknowledged_row_is_lost() {
    let mut cluster = Hosts::cluster(3, 3, PATIENT);

    // Shard 1 fails over from sdw2 to sdw3, so its preferred primary has a stale log.
    cluster.kill(3);
    cluster.wait_for_primary(1, "sdw3");
    cluster.write(24);
    lose_catalog(&cluster, "first-loss");

    // One agent is enough, because it knows the others.
    let report = cluster.ask("standby activate --agent sdw2:7070 -a --lost").ok();
    assert!(report.contains("no commit is lost"), "{report}");
    cluster.assert_all_rows();
    cluster.write(24);

    // The command is killed while the coordinator is being created, with or without its catalog.
    lose_catalog(&cluster, "second-loss");
    let before = coordinator_pid_file(&cluster);
    let begun = cluster.begin(FORCE);
    eventually("the new coordinator is started", || coordinator_pid_file(&cluster) != before);
    drop(begun);

    cluster.ask(FORCE).ok();
    cluster.write(24);
    recover_everything(&cluster);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_forced_recovery_that_is_overtaken_says_so() {
    let cluster = Hosts::cluster(3, 3, PATIENT);
    lose_catalog(&cluster, "lost");

    // The first command waits for its coordinator, which cannot listen.
    let taken = std::net::TcpListener::bind(cluster.localize("sdw2:7000")).unwrap();
    let first = cluster.begin(&format!("{FORCE} --host sdw2"));
    eventually("the agent of sdw2 has tried to start a coordinator", || {
        let state = cluster.ask("state --cluster cluster.toml").out;
        let rows = state.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        rows.into_iter().any(|row| matches!(row[..], ["sdw2", _, "-1", ..]))
    });

    cluster.ask(&format!("{FORCE} --host sdw1")).ok();
    let error = first.finish().error(1);
    assert!(error.contains("another forced recovery has overtaken this one"), "{error}");

    drop(taken);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn the_best_log_wins_although_the_standby_and_its_host_are_stale() {
    let mut cluster = with_standby(3);
    let rows_of_sdw1 = "recover -a --content 0";

    // Content 1 goes on alone on sdw3. Content 0 is brought up to date, because sdw1 will be lost.
    cluster.kill_host(2);
    cluster.wait_for_primary(1, "sdw3");
    cluster.write(24);
    cluster.start_agent(2);
    cluster.ask_until_ok(rows_of_sdw1);
    cluster.ask("standby remove -a").ok();

    cluster.kill_host(1);
    cluster.expect_refusal(FORCE, "sdw1");
    cluster.expect_refusal(&format!("{FORCE} sdw1,sdw3"), "it answers");
    cluster.ask(&format!("{FORCE} sdw1")).ok();
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn on_two_hosts_only_the_loss_of_the_coordinators_takes_a_command() {
    let mut cluster = with_standby(2);
    cluster.kill_host(2);
    cluster.wait_for_primary(1, "sdw1");
    cluster.write(24);
    cluster.start_agent(2);
    recover_everything(&cluster);

    // The vote follows the coordinator, so sdw1 can be switched off.
    cluster.ask("stop --host sdw1 -a").ok();
    cluster.kill_host(1);
    let votes = cluster.ask("votes").ok();
    assert!(votes.contains("1 of 1") && !votes.contains("sdw1"), "{votes}");
    cluster.write(24);
    cluster.start_agent(1);
    cluster.ask_until_ok("start --host sdw1 -a");

    cluster.kill_host(1);
    cluster.ask(&format!("{FORCE} sdw1")).ok();
    cluster.write(24);
    cluster.start_agent(1);
    recover_everything(&cluster);
    cluster.assert_all_rows();
}

/// The only voter once served its old generation if it booted before it could see the host that had
/// taken over. What it acknowledged until their first contact was lost.
#[test]
#[ignore = "slow"]
fn a_repaired_host_that_boots_before_it_sees_its_partner_acknowledges_nothing() {
    let mut cluster = with_standby(2);

    // The last record of sdw1 says that its partner is down.
    cluster.kill_host(2);
    cluster.wait_for_primary(1, "sdw1");
    cluster.kill_host(1);
    cluster.start_agent(2);
    cluster.ask(&format!("{FORCE} sdw1")).ok();
    cluster.write(24);

    cluster.kill_host(2);
    cluster.start_agent(1);
    assert_ne!(cluster.ask("kv put apart old --timeout 5").code, Some(0));
    cluster.wait_for_state("--cluster cluster.toml", "sdw2, which may have taken over");

    cluster.start_agent(2);
    cluster.wait_for_state("-e", "has returned");
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn one_of_two_hosts_that_returns_alone_is_started_with_a_warning() {
    let mut cluster = with_standby(2);
    cluster.kill_host(2);
    cluster.wait_for_primary(1, "sdw1");
    cluster.write(24);
    cluster.kill_host(1);
    cluster.start_agent(1);

    let output = cluster.ask("start --cluster cluster.toml 2>&1").ok();
    assert!(output.contains("sdw2, which may have taken over"), "{output}");
    cluster.write(24);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_lost_host_that_has_kept_running_keeps_its_commits_apart() {
    let mut cluster = with_standby(2);

    // Each host runs while the other one is down, as if the network between them were cut.
    cluster.kill_host(2);
    cluster.wait_for_primary(1, "sdw1");
    cluster.ask("kv put apart old").ok();
    cluster.kill_host(1);
    cluster.start_agent(2);
    cluster.ask(&format!("{FORCE} sdw1")).ok();
    cluster.write(24);

    cluster.start_agent(1);
    cluster.wait_for_state("-e", "has returned");
    eventually("a replica keeps its commits", || {
        cluster.ask("recover -a --timeout 5");
        cluster.ask("state -e").out.contains("acknowledged rows that are not served")
    });
    assert_ne!(cluster.ask("kv get apart").code, Some(0));

    cluster.ask_until_ok("recover -F -a");
    recover_everything(&cluster);
    cluster.assert_all_rows();
    cluster.shell("grep -rqs apart /data/sdw1").ok();
}

#[test]
#[ignore = "slow"]
fn an_automatic_rejoin_creates_no_missing_data_directory() {
    let cluster = Hosts::cluster(3, 3, &format!("{PATIENT}\nauto_rejoin = 'immediate'"));
    let mirror = cluster.replica(0, "mirror");
    let dir = std::path::PathBuf::from(mirror["datadir"].as_str().unwrap());

    std::fs::rename(&dir, cluster.path("unmounted")).unwrap();
    cluster.wait_for_state("-e", "is missing or empty");
    assert!(!dir.exists());

    cluster.ask("recover -a").ok();
    assert!(dir.exists());
}

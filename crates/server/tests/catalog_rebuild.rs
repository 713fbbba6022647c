//! Real processes: the coordinator's data directory is lost, and there is no standby. The catalog
//! is rebuilt, and no acknowledged row is lost.
//!
//! The stages are a failover before the loss, the return of the old coordinator, a rebuild that is
//! killed halfway, and a rebuild with a host missing. Its unconfirmed facts are listed, and
//! confirmed when the host is back.

use std::path::Path;

use outrigger_testkit::{CommandResult, eventually};
use serde_json::Value;

use crate::support::hosts::Hosts;
use crate::support::run;

/// The test counts epochs, so a busy machine must cause no failover.
const KEYS: &str = "fts_probe_timeout = '10s'";
const CATALOG_DIR: &str = "data/sdw1/coordinator";

/// Returns the coordinator's pid file, which changes when its agent notices a start or an exit.
fn coordinator_pid_file(cluster: &Hosts) -> Option<String> {
    std::fs::read_to_string(cluster.path("data/sdw1/agent/instances/1.pid")).ok()
}

fn kill_coordinator(cluster: &Hosts) {
    let before = coordinator_pid_file(cluster);
    cluster.kill(1);
    eventually("the agent notices the exit", || coordinator_pid_file(cluster) != before);
}

fn lose_catalog(cluster: &Hosts, moved_to: &str) {
    kill_coordinator(cluster);
    std::fs::rename(cluster.path(CATALOG_DIR), cluster.path(moved_to)).unwrap();
}

/// Rebuilds the catalog, knowing nothing but the address of one agent.
fn rebuild(cluster: &Hosts, agent: &str) -> CommandResult {
    run(&["rebuild-catalog", "-a", "--json", "--agent", &cluster.localize(agent)])
}

fn are_all_pairs_in_sync(cluster: &Hosts) -> bool {
    (0..3).all(|shard| cluster.in_sync(shard) == 2)
}

fn json(result: CommandResult, code: i32) -> Value {
    assert_eq!(result.code, Some(code), "{}{}", result.out, result.err);
    serde_json::from_str(result.out.lines().next().unwrap()).unwrap()
}

fn not_proved(page: &Value) -> Vec<String> {
    let doubts = page["not_proved"].as_array().unwrap().iter();
    doubts.map(|text| text.as_str().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "slow"]
fn a_lost_catalog_is_rebuilt_and_no_acknowledged_row_is_lost() {
    let mut cluster = Hosts::empty_cluster(3, 3, KEYS);
    cluster.write(24);
    // Shard 1 fails over from sdw2 to sdw3, so its latest configuration differs from its first one.
    cluster.kill(3);
    cluster.wait_for_primary(1, "sdw3");
    cluster.write(24);

    // Nothing is rebuilt while the catalog exists.
    let refused = rebuild(&cluster, "sdw1:7070").error(2);
    assert!(refused.contains(&cluster.localize("a coordinator serves at sdw1:7000")), "{refused}");
    kill_coordinator(&cluster);
    let refused = rebuild(&cluster, "sdw1:7070").error(2);
    assert!(
        refused.contains("holds the catalog") && refused.contains("outrigger start"),
        "{refused}"
    );
    let old = cluster.path("old");
    std::fs::rename(cluster.path(CATALOG_DIR), &old).unwrap();
    let old_file =
        std::fs::read_to_string(cluster.path("data/sdw1/agent/instances/1.toml")).unwrap();

    // One agent is enough, because it knows the others.
    let page = json(rebuild(&cluster, "sdw2:7070"), 0);
    assert_eq!(page["contents"].as_array().unwrap().len(), 3);
    assert_eq!(page["contents"][1]["epoch"], 2, "the failover is known: {page}");
    assert_eq!(not_proved(&page).len(), 3, "rows, standby, history: {page}");
    cluster.assert_all_rows();
    cluster.write(24);
    let again = rebuild(&cluster, "sdw2:7070").error(2);
    assert!(again.contains("a coordinator serves"), "{again}");

    // The failed replica returns, and another primary fails over.
    cluster.ask("recover -a --timeout 60").ok();
    eventually("all pairs are in sync", || are_all_pairs_in_sync(&cluster));
    cluster.kill(2);
    cluster.write(24);
    cluster.assert_all_rows();

    the_old_coordinator_is_refused(&cluster, &old, &old_file);
    cluster.ask("recover -a --timeout 60").ok();
    eventually("all pairs are in sync", || are_all_pairs_in_sync(&cluster));

    rebuild_after_a_kill(&mut cluster);
    rebuild_with_a_host_missing(&mut cluster);
}

/// The old data directory is found again.
fn the_old_coordinator_is_refused(cluster: &Hosts, old: &Path, old_file: &str) {
    let file = cluster.path("old.toml");

    // The agent's own keys of these names follow in a table of their own.
    let (own, tables) = old_file.split_once("\n[").unwrap();
    let is_replaced = |line: &str| ["data_dir", "listen"].iter().any(|key| line.starts_with(key));
    let kept = own.lines().filter(|line| !is_replaced(line)).collect::<Vec<_>>().join("\n");
    let listen = cluster.localize("sdw1:5491");
    let text = format!("data_dir = {old:?}\nlisten = [{listen:?}]\n{kept}\n[{tables}");
    std::fs::write(&file, text).unwrap();

    let ended = run(&["coordinator", "--config", file.to_str().unwrap()]);
    assert_eq!(ended.code, Some(2), "{}", ended.err);
    assert!(ended.err.contains("has no replica of the catalog"), "{}", ended.err);
    cluster.assert_all_rows();
}

/// The state of the missing host's replicas is unknown, so nothing is recorded for their shards
/// before they report.
fn rebuild_with_a_host_missing(cluster: &mut Hosts) {
    lose_catalog(cluster, "second-loss");
    cluster.kill_host(3);
    let page = json(rebuild(cluster, "sdw1:7070"), 1);
    let doubts = not_proved(&page).join("\n");
    assert!(doubts.contains("host sdw3: its agent did not answer"), "{doubts}");
    assert!(doubts.contains("2 of 3 voters answered"), "{doubts}");

    for shard in [1, 2] {
        assert!(doubts.contains(&format!("content {shard}: not every")), "{doubts}");
    }
    assert!(!doubts.contains("content 0: not every"), "{doubts}");

    // No shard fails over while its configuration is not confirmed.
    eventually("shards 1 and 2 are unverified", || unproved_shards(cluster) == [1, 2]);
    cluster.start_agent(3);

    // An administrator starts the instances of the host again, and they report.
    eventually("all pairs are recovered", || {
        cluster.ask("recover -a --timeout 5");
        are_all_pairs_in_sync(cluster)
    });
    cluster.write(24);
    cluster.assert_all_rows();
}

/// Returns the shards that are shown as not confirmed.
fn unproved_shards(cluster: &Hosts) -> Vec<i64> {
    let state = cluster.state().unwrap_or_default();
    let shards = state["contents"].as_array().into_iter().flatten();
    let is_unverified = |shard: &&Value| {
        shard["note"].as_str().is_some_and(|note| note.starts_with("unverified: "))
    };
    shards.filter(is_unverified).filter_map(|shard| shard["content"].as_i64()).collect()
}

fn rebuild_after_a_kill(cluster: &mut Hosts) {
    lose_catalog(cluster, "third-loss");
    let before = coordinator_pid_file(cluster);
    let begun = cluster.begin("rebuild-catalog -a --agent sdw1:7070");

    // Killed as soon as the coordinator is being created: it may already have its catalog or not.
    eventually("the new coordinator is started", || coordinator_pid_file(cluster) != before);
    drop(begun);
    eventually("the catalog is rebuilt", || {
        let result = rebuild(cluster, "sdw1:7070");
        result.code == Some(0) || result.err.contains("a coordinator serves")
    });
    cluster.write(24);
    cluster.assert_all_rows();
}

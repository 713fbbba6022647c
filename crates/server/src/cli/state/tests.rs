//! Tests of each table, for each condition of a cluster.

mod causes;
mod expansions;
mod explanations;
mod narrow_terminals;
mod readiness;
pub(in crate::cli) mod sample_clusters;

use std::collections::BTreeMap;

use outrigger_cluster::internals::admin::{
    ClusterState, Diagnostics, InstanceCondition, ShardCondition,
};
use outrigger_cluster::internals::{ClusterRunState, ProcessState};
use outrigger_wal::Lsn;
use serde_json::Value;

use super::findings::Assessment;
use super::tables::CheckedPage;
use super::{View, details, problems, tables};
use crate::cli::page::Page;

fn json(page: &Page) -> Value {
    Value::Object(page.json())
}

fn assess(state: &ClusterState) -> Assessment {
    Assessment::new(state, &Diagnostics::default(), Vec::new(), std::time::UNIX_EPOCH)
}

#[track_caller]
fn assert_finds(state: &ClusterState, text: &str) {
    let findings = problems_of(state)["findings"].to_string();
    assert!(findings.contains(text), "{findings}");
}

fn problems_of(state: &ClusterState) -> Value {
    let CheckedPage { page, is_wrong: wrong } = View::Problems.page(state, &assess(state));
    assert_eq!(wrong, assess(state).verdict != "Cluster sales is healthy");
    assert_eq!(wrong, !page.text().contains("All segments are running normally"));
    json(&page)
}

#[test]
fn the_summary_of_a_large_cluster_lists_only_the_contents_that_need_a_look() {
    let mut state = sample_clusters::with_contents(1024);
    assert!(details::brief(&state).text().lines().count() < 40);

    sample_clusters::with_replica(&mut state, 5, |replica| replica.in_sync = false);
    let page = details::brief(&state);
    assert_eq!(json(&page)["summary"].as_array().unwrap().len(), 1);
    assert!(page.text().contains("1023 contents are in sync"));
}

#[test]
fn a_mirror_that_differs_is_a_problem_that_a_recovery_cures() {
    let found = problems_of(&sample_clusters::with_differing_mirror());
    let [finding] = &found["findings"].as_array().unwrap()[..] else { panic!("{found}") };
    assert_eq!(finding["what"], "the mirror of content 0 has another state than its primary");
    assert_eq!(finding["where"], "dbid 4 (sdw2:8000), /data/sdw2/mirror/gpseg0");
    assert_eq!(finding["effects"][0], "content 0 cannot fail over or switch over");
    assert_eq!(finding["next"], "`outrigger recover` rebuilds the mirror from its primary");
}

#[test]
fn a_healthy_cluster_has_no_problems() {
    let found = problems_of(&sample_clusters::healthy());
    assert_eq!(found["notes"][0], "All segments are running normally");
    assert_eq!(found.as_object().unwrap().len(), 1, "{found}");
    assert_eq!(
        problems_of(&sample_clusters::without_agents())["notes"].as_array().unwrap().len(),
        1
    );
}

#[test]
fn a_failover_shows_switched_roles_the_lost_segment_and_the_pair_out_of_sync() {
    let state = sample_clusters::failed_over();
    let found = problems_of(&state);
    let switched = &found["roles_switched"][0];
    assert_eq!((&switched["primary"], &switched["mirror"]), (&"sdw2".into(), &"sdw1".into()));

    let pair = &found["unsynchronized_pairs"][0];
    assert_eq!(pair["remaining_bytes"], Value::Null, "the lag of a lost replica is unknown");
    let down = &found["downed_segments"][0];
    assert_eq!((&down["segment"], &down["config_status"]), (&"sdw1".into(), &"Down".into()));
    assert!(down["status"].as_str().unwrap().contains("until it is recovered"), "{down}");
    assert!(found.get("segments_in_recovery").is_none());

    let text = problems::page(&state, &assess(&state)).text();
    assert!(text.contains("Segments with Primary and Mirror Roles Switched"), "{text}");
    assert!(text.contains("Unknown") && !text.contains("UNAVAILABLE"), "{text}");
}

#[test]
fn silent_addresses_and_remaining_slot_time_are_shown() {
    let mut state = sample_clusters::catching_up();
    let address = "10.0.1.2:6000".to_owned();
    sample_clusters::instance(&mut state, 2).unreachable_addresses = vec![address.clone()];

    let late = state.shards.iter_mut().flat_map(|shard| &mut shard.replicas);
    late.filter(|replica| !replica.in_sync).for_each(|replica| replica.slot_left_ms = Some(61_500));
    let found = problems_of(&state);
    assert_finds(&state, &address);
    assert_eq!(found["unsynchronized_pairs"][0]["slot_left_s"], 61);
}

#[test]
fn a_log_that_hardly_grows_gets_no_forecast_in_centuries() {
    let mut state = sample_clusters::catching_up();
    for replica in state.shards.iter_mut().flat_map(|shard| &mut shard.replicas) {
        replica.slot_left_ms = Some(242 * 365 * 86_400_000);
    }

    let text = problems::page(&state, &assess(&state)).text();
    assert!(text.contains("more than a year"), "{text}");
}

#[test]
fn only_a_replica_that_has_not_exited_is_said_to_return_by_itself() {
    let status = |state: &ClusterState| {
        problems_of(state)["downed_segments"][0]["status"].as_str().unwrap().to_owned()
    };
    let mut state = sample_clusters::failed_over();
    assert!(!status(&state).contains("outage"), "{}", status(&state));

    // Nothing is known about the processes of a host that is cut off.
    sample_clusters::instance(&mut state, 2).process = None;
    assert!(status(&state).contains("or its outage proves short"), "{}", status(&state));
}

#[test]
fn a_replica_catching_up_shows_remaining_bytes_and_is_not_down() {
    let found = problems_of(&sample_clusters::catching_up());
    assert_eq!(found["unsynchronized_pairs"][0]["remaining_bytes"], 4096);
    let recovery = &found["segments_in_recovery"][0];
    assert_eq!(
        (&recovery["recovery_type"], &recovery["percent"]),
        (&"incremental".into(), &"99%".into())
    );
    assert!(found.get("downed_segments").is_none(), "{found}");
}

#[test]
fn a_full_recovery_shows_kilobytes_of_kilobytes() {
    let found = problems_of(&sample_clusters::rebuilding());
    let recovery = &found["segments_in_recovery"][0];
    assert_eq!(recovery["recovery_type"], "full");
    assert_eq!(
        (&recovery["completed_kb"], &recovery["total_kb"]),
        (&1_164_848.into(), &1_371_715.into())
    );
    assert_eq!(recovery["percent"], "84%");
    assert!(found.get("downed_segments").is_none());
}

#[test]
fn a_shard_without_a_usable_instance_raises_a_banner() {
    let state = sample_clusters::double_fault();
    let found = problems_of(&state);
    assert_eq!(found["banners"][0], "DATABASE IS PROBABLY UNAVAILABLE");
    assert_eq!(assess(&state).verdict, "Cluster sales is failing: no writes to content 0");
    assert_finds(&state, "durable to");

    // The catalog never marks the acting primary as down, but its condition is shown.
    let down = found["downed_segments"].as_array().unwrap();
    let primary = down.iter().find(|row| row["segment"] == "sdw2").unwrap();
    assert_eq!(
        (&primary["config_status"], &primary["status"]),
        (&"Up".into(), &"dead: refused".into())
    );
}

#[test]
fn changes_in_progress_and_suspects_are_problems() {
    let mut state = sample_clusters::healthy();
    state.shards[1].condition = ShardCondition::Changing;
    state.shards[1].note = "promoting dbid 4".to_owned();
    sample_clusters::instance(&mut state, 2).condition = InstanceCondition::Suspect;
    let found = problems_of(&state);
    assert_eq!(found["findings"][0]["why"], "promoting dbid 4");
    assert_finds(&state, "a primary on sdw1 is late");
}

#[test]
fn a_disconnected_agent_is_a_problem() {
    let mut state = sample_clusters::healthy();
    state.hosts[1].agent_connected = false;
    assert_finds(&state, "the agent of sdw2 does not answer");
}

#[test]
fn a_stopped_cluster_says_why() {
    let mut state = sample_clusters::healthy();
    state.run_state = ClusterRunState::Stopped;
    assert_finds(&state, "outrigger start");
    state.run_state = ClusterRunState::ShutDown { reason: "content 0 has no mirror".to_owned() };
    let found = problems_of(&state);
    assert_eq!(found["banners"][0], "DATABASE IS PROBABLY UNAVAILABLE");
    assert_finds(&state, "content 0 has no mirror");
}

#[test]
fn a_lagging_standby_is_a_problem() {
    let mut state = sample_clusters::healthy();
    sample_clusters::with_replica(&mut state, 6, |replica| {
        replica.in_sync = false;
        replica.durable = Lsn(sample_clusters::END - 512);
        replica.lag_bytes = 512;
    });
    assert_finds(&state, "the standby coordinator");

    let shown = json(&details::standby(&state));
    assert_eq!(shown["replication"]["sync_state"], "not in sync");
    assert_eq!(
        (&shown["replication"]["sender_state"], &shown["replication"]["lag_bytes"]),
        (&"catchup".into(), &512.into())
    );
}

#[test]
fn the_standby_table_says_if_there_is_no_standby() {
    let shown = details::standby(&sample_clusters::healthy()).text();
    assert!(shown.contains("Standby status") && shown.contains("Standby host passive"), "{shown}");
    assert!(shown.contains("Sync state") && shown.contains("= sync"), "{shown}");
    assert!(shown.contains("Flush Location") && shown.contains("0/40000000"), "{shown}");

    let none = details::standby(&sample_clusters::without_standby()).text();
    assert!(none.contains("Standby coordinator instance not configured"), "{none}");
    assert!(none.contains("No entries found."), "{none}");

    let mut state = sample_clusters::healthy();
    sample_clusters::instance(&mut state, 6).process = Some(ProcessState::Stopped);
    let down = details::standby(&state).text();
    assert!(
        down.contains("Standby process not running") && down.contains("No entries found."),
        "{down}"
    );
}

/// Its agent may start the standby again and again. Each time it runs for a moment, finds a corrupt
/// log and ends, while the catalog still has it in sync.
#[test]
fn a_running_standby_that_does_not_replicate_is_a_problem() {
    let mut state = sample_clusters::healthy();
    sample_clusters::instance(&mut state, 6).process = Some(ProcessState::Running { pid: 7 });
    assert!(!assess(&state).is_wrong(), "it replicates");
    sample_clusters::with_replica(&mut state, 6, |replica| replica.is_reachable = false);
    assert_finds(&state, "the standby coordinator");
}

#[test]
fn mirrors_are_listed_with_the_configured_layout() {
    let CheckedPage { page, is_wrong: wrong } = tables::mirrors(&sample_clusters::healthy());
    assert!(!wrong);
    let shown = json(&page);
    assert_eq!(shown["mirroring"]["type"], "Group");
    assert_eq!(shown["mirrors"].as_array().unwrap().len(), 2);
    assert_eq!(shown["mirrors"][0]["status"], "Passive");
    assert_eq!(shown["mirrors"][0]["data_status"], "Synchronized");

    let mut state = sample_clusters::healthy();
    state.settings = BTreeMap::from([("mirroring".to_owned(), 3)]);
    assert_eq!(json(&tables::mirrors(&state).page)["mirroring"]["type"], "Spread");

    state.settings.clear();
    assert_eq!(
        json(&tables::mirrors(&state).page)["mirroring"]["type"],
        Value::Null,
        "never guessed"
    );
}

#[test]
fn a_mirror_that_acts_as_primary_is_marked_and_counted() {
    let CheckedPage { page, is_wrong: wrong } = tables::mirrors(&sample_clusters::failed_over());
    assert!(wrong);
    let text = page.text();
    let line = text.lines().find(|line| line.contains("Acting as Primary")).unwrap();
    assert!(line.contains("Not In Sync") && line.ends_with("<<<<<<<<"), "{line}");
    assert!(text.contains("warning: 1 segment(s) configured as mirror(s) are acting as primaries"));
    assert!(text.contains("warning: 1 segment(s) configured as mirror(s) are not synchronized"));
}

#[test]
fn a_lost_mirror_is_shown_as_failed() {
    let mut state = sample_clusters::healthy();
    sample_clusters::with_replica(&mut state, 4, |replica| {
        replica.in_sync = false;
        replica.excluded = true;
        replica.is_reachable = false;
    });
    let CheckedPage { page, is_wrong: wrong } = tables::mirrors(&state);
    assert!(wrong);
    assert!(page.text().contains("1 segment(s) configured as mirror(s) have failed"));
    assert!(tables::map(&state).text().contains("Primary Active, Mirror Failed"));
}

#[test]
fn a_cluster_without_mirrors_has_no_mirror_problems() {
    let state = sample_clusters::without_mirrors();
    let CheckedPage { page, is_wrong: wrong } = tables::mirrors(&state);
    assert!(!wrong);
    assert!(page.text() == "Mirroring is not configured");
    assert!(tables::map(&state).text().contains("Primary Active, No Mirror"));
    assert_eq!(problems_of(&state)["notes"][0], "All segments are running normally");
}

#[test]
fn the_map_uses_preferred_roles() {
    let healthy = json(&tables::map(&sample_clusters::healthy()));
    assert_eq!(healthy["pairs"][0]["status"], "Primary Active, Mirror Available");
    let over = json(&tables::map(&sample_clusters::failed_over()));
    assert_eq!(over["pairs"][0]["status"], "Mirror Active, Primary Failed");
    assert_eq!(
        (&over["pairs"][0]["primary"], &over["pairs"][0]["bad"]),
        (&"sdw1".into(), &true.into())
    );

    let back = json(&tables::map(&sample_clusters::catching_up()));
    assert_eq!(back["pairs"][0]["status"], "Mirror Active, Primary Available");
}

#[test]
fn configured_counts_follow_the_catalog() {
    let CheckedPage { page, is_wrong: wrong } = tables::configured(&sample_clusters::healthy());
    assert!(!wrong);
    assert!(page.text().contains("# of up segments, from configuration table"));
    assert_eq!(json(&page)["segments"]["up"], 4);

    let CheckedPage { page, is_wrong: wrong } = tables::configured(&sample_clusters::failed_over());
    assert!(wrong);
    assert_eq!(json(&page)["down_segments"][0]["segment"], "sdw1");

    // In a double fault the catalog still marks the acting primary as up, and this table repeats
    // it.
    assert_eq!(
        json(&tables::configured(&sample_clusters::double_fault()).page)["segments"]["up"],
        3
    );
}

#[test]
fn each_port_is_listed_with_its_role() {
    let shown = json(&tables::ports(&sample_clusters::healthy()));
    let ports = shown["ports"].as_array().unwrap();
    assert_eq!(ports.len(), 6);
    assert_eq!((&ports[0]["role"], &ports[0]["port"]), (&"coordinator".into(), &7000.into()));
}

#[test]
fn counts_use_preferred_roles() {
    let shown = json(&details::brief(&sample_clusters::failed_over()));
    assert_eq!(
        (&shown["primaries"]["total"], &shown["primaries"]["valid"]),
        (&2.into(), &1.into())
    );
    assert_eq!(
        (&shown["mirrors"]["acting_as_primary"], &shown["mirrors"]["acting_as_mirror"]),
        (&1.into(), &1.into())
    );
    assert_eq!(shown["primaries"]["processes_missing"], 1);

    let summary = shown["summary"].as_array().unwrap();
    assert_eq!(
        (&summary[0]["primary"], &summary[0]["in_sync_set"]),
        (&"sdw2".into(), &"dbid 4".into())
    );
}

#[test]
fn each_segment_is_shown_with_epoch_in_sync_set_and_bytes_left() {
    let shown = json(&details::detailed(&sample_clusters::catching_up()));
    let segments = shown["segments"].as_array().unwrap();
    let old = segments.iter().find(|segment| segment["dbid"] == 2).unwrap();
    assert_eq!((&old["lag_bytes"], &old["epoch"]), (&4096.into(), &2.into()));
    assert_eq!((&old["role"], &old["preferred_role"]), (&"Mirror".into(), &"Primary".into()));
    assert_eq!((&old["mirror_status"], &old["in_sync_set"]), (&"Catchup".into(), &"dbid 4".into()));

    let shown = json(&details::detailed(&sample_clusters::rebuilding()));
    let old =
        shown["segments"].as_array().unwrap().iter().find(|replica| replica["dbid"] == 2).unwrap();
    assert_eq!(old["mirror_status"], "Copying files from primary");
}

#[test]
fn every_view_renders_every_cluster() {
    let views = [
        View::Brief,
        View::Segments,
        View::Problems,
        View::Mirrors,
        View::Map,
        View::Standby,
        View::Configured,
        View::Ports,
    ];

    let worlds = [
        sample_clusters::healthy(),
        sample_clusters::failed_over(),
        sample_clusters::catching_up(),
        sample_clusters::rebuilding(),
        sample_clusters::double_fault(),
        sample_clusters::without_mirrors(),
        sample_clusters::without_standby(),
        sample_clusters::without_agents(),
    ];

    for state in &worlds {
        for view in views {
            let CheckedPage { page, is_wrong: wrong } = view.page(state, &assess(state));
            assert!(!page.text().is_empty());
            let shown = super::as_json(state, view, &assess(state), &page, wrong);
            assert_eq!(shown["cluster"], state.cluster.to_string());
            assert_eq!(shown["wrong"], wrong);
        }

        let shown = super::as_json(
            state,
            View::Brief,
            &assess(state),
            &View::Brief.page(state, &assess(state)).page,
            false,
        );
        assert_eq!(shown["contents"].as_array().unwrap().len(), state.shards.len());
    }
}

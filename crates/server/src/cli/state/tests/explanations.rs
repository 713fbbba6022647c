//! Tests of events and findings, over successive states of a cluster.

use outrigger_cluster::internals::admin::{ClusterState, Diagnostics, Journal, Subject};
use outrigger_cluster::internals::{Dbid, DesiredState, ProcessState};
use outrigger_wal::Micros;

use super::super::findings;
use super::sample_clusters::{self, catching_up, failed_over, healthy, instance, with_replica};
use crate::cli::page::Page;

/// Shows a journal these states, one every 200 ms. Returns it, and its lines.
fn observe(states: &[&ClusterState]) -> (Journal, Vec<String>) {
    let mut journal = Journal::default();
    let times = (0_u64..).step_by(200_000).map(Micros);
    let notices =
        states.iter().zip(times).flat_map(|(state, time)| journal.observe((*state).clone(), time));
    let lines = notices.map(|notice| notice.text).collect();
    (journal, lines)
}

#[test]
fn a_failover_is_reported_once_with_a_cause_that_arrives_after_it() {
    let mut early = failed_over();
    let late = failed_over();
    instance(&mut early, 2).process = None;

    let (_, lines) = observe(&[&healthy(), &early, &late, &late, &late, &late]);
    let expected = [
        "content 0: failover from dbid 2 (sdw1:6000) to dbid 4 (sdw2:8000): signal 9",
        "content 0: dbid 2 (sdw1:6000) left the in-sync set: signal 9",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn a_primary_that_is_stopped_after_its_switchover_has_not_failed() {
    let mut stopped = failed_over();
    instance(&mut stopped, 2).row.desired_state = DesiredState::Down;
    let (_, lines) = observe(&[&healthy(), &stopped, &stopped, &stopped]);
    assert!(lines[0].contains("switchover") && lines[1].contains("administrator"), "{lines:?}");
}

#[test]
fn a_standby_that_is_stopped_through_its_agent_has_not_failed() {
    let mut stopped = healthy();
    instance(&mut stopped, 6).process = Some(ProcessState::Stopped);
    with_replica(&mut stopped, 6, |replica| {
        replica.in_sync = false;
        replica.is_reachable = false;
    });
    let (_, lines) = observe(&[&healthy(), &stopped, &stopped, &stopped]);
    assert!(lines[0].ends_with("left the in-sync set: an administrator stopped it"), "{lines:?}");
}

#[test]
fn a_primary_without_a_connection_is_named_before_and_after_its_replacement() {
    let mut before = healthy();
    with_replica(&mut before, 2, |replica| replica.is_reachable = false);
    let mut page = Page::default();
    findings::add(&mut page, &before, &Diagnostics::default());
    assert!(page.text().contains("has no connection to the coordinator"), "{}", page.text());

    let mut after = before.clone();
    let new = instance(&mut after, 4).row.instance;
    with_replica(&mut after, 4, |_| {}).primary = new;
    let (_, lines) = observe(&[&before, &after, &after, &after]);
    assert!(lines[0].contains("failover") && lines[0].contains("no connection"), "{lines:?}");
}

#[test]
fn a_primary_that_answers_again_right_after_its_replacement_has_still_failed() {
    let before = healthy();
    let mut after = healthy();
    let [old, new] = [2, 4].map(|dbid| instance(&mut after, dbid).row.instance);
    after
        .shards
        .iter_mut()
        .filter(|shard| shard.primary == old)
        .for_each(|shard| shard.primary = new);

    for (replaced_at, expected) in [(100_000, "failover from"), (60_000_000, "switchover from")] {
        let mut journal = Journal::default();
        journal.observe(before.clone(), Micros(0));
        journal.record_death(old, Micros(0));
        journal.record_death(new, Micros(0));
        journal.observe(after.clone(), Micros(replaced_at));
        journal.observe(before.clone(), Micros(replaced_at + 1));

        let notices = journal.observe(before.clone(), Micros(replaced_at + 1_000_000));
        assert!(notices[0].text.contains(expected), "{notices:?}");
        assert!(notices[1].text.contains("switchover from"), "{notices:?}");
    }
}

#[test]
fn a_new_coordinator_reports_no_old_event_and_no_cause_outlives_a_readmission() {
    let (journal, lines) = observe(&[&failed_over(), &failed_over(), &catching_up()]);
    let found = Diagnostics { incidents: journal.incidents(), ..Diagnostics::default() };
    let incident = found.incident(&Subject::Instance(Dbid(2))).unwrap();
    assert!(lines.is_empty());
    assert!(incident.is_inherited);
    assert!(incident.cause.is_none());
}

#[test]
fn every_problem_has_a_finding_with_a_time() {
    let mut silent = healthy();
    with_replica(&mut silent, 4, |replica| replica.is_reachable = false);
    super::assert_finds(&silent, "runs, but is not connected");

    let rebuilding = sample_clusters::rebuilding();
    let double = sample_clusters::double_fault();
    for state in [healthy(), failed_over(), catching_up(), rebuilding, double, silent] {
        let incidents = observe(&[&healthy(), &state]).0.incidents();
        let found = Diagnostics { incidents, ..Diagnostics::default() };
        let mut page = Page::default();
        assert_eq!(findings::add(&mut page, &state, &found), state != healthy());
        assert!(!page.text().contains("unknown"), "{}", page.text());
    }
}

#[test]
fn a_machine_that_was_paused_is_not_blamed_on_its_disk() {
    let seen_as = |symptom: &str| {
        let mut state = failed_over();
        instance(&mut state, 2).process = Some(ProcessState::Running { pid: 7 });
        instance(&mut state, 2).health_text = symptom.to_owned();
        instance(&mut state, 2).is_silent = symptom == "dead: no heartbeat";
        state
    };

    let silent = "dead: no heartbeat";
    let disk = "dead: its disk does not complete writes";
    let full = &*format!("{disk}, because it is full");
    for (first, then, expected) in [(silent, disk, silent), (disk, full, full)] {
        let incidents = observe(&[&healthy(), &seen_as(first), &seen_as(then)]).0.incidents();
        let found = Diagnostics { incidents, ..Diagnostics::default() };
        assert_eq!(
            found.incident(&Subject::Instance(Dbid(2))).unwrap().cause.as_deref(),
            Some(expected)
        );
    }
}

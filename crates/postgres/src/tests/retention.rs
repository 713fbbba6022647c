//! Tests of which log is retained for the archive and the listed servers, and of how the budget
//! limits that. No node has declared `when_full` here, as in a group with a node of version 1.

use super::{first, holding, stream};
use crate::log::{Checkpoint, Command, LogLocation, Policy, PrimaryTask, Refusal, Server, State};
use crate::rules::Rule;
use crate::testing::{Postgres, SEGMENT};

/// Returns a budget of four segments.
pub(super) fn policy(servers: &[&str]) -> Policy {
    let servers = servers.iter().map(ToString::to_string).collect();
    Policy { max_log_bytes: 4 * SEGMENT, has_archive: false, servers }
}

pub(super) fn with_archive(servers: &[&str]) -> Policy {
    Policy { has_archive: true, ..policy(servers) }
}

pub(super) fn retain(policy: Policy) -> Command {
    declare("m", policy, &["m"])
}

fn declare(node: &str, policy: Policy, members: &[&str]) -> Command {
    let members = members.iter().map(ToString::to_string).collect();
    Command::Retain { node: node.into(), policy, members }
}

/// Returns a server whose log begins in segment 1, and ends early in the segment `last`.
pub(super) fn written_to(last: u64) -> Postgres {
    (1..last).fold(first(), |server, _| server.switch().commit(2, 100))
}

fn group(policy: Policy, source: &Postgres) -> State {
    let mut state = holding(&first());
    state.apply(&retain(policy)).unwrap();
    stream(&mut state, source).unwrap();
    state
}

pub(super) fn need(server: &str, segment: u64) -> Command {
    Command::Need { resets: 0, server: server.into(), from: segment * SEGMENT }
}

pub(super) fn first_segment_after(state: &mut State, command: &Command) -> u64 {
    state.apply(command).ok();
    state.log().unwrap().start / SEGMENT
}

pub(super) fn reach_of(state: &State, server: &str) -> LogLocation {
    let log = state.log().unwrap();
    log.location_of(log.retention.needs[server])
}

#[test]
fn only_what_every_listed_server_has_is_trimmed_even_if_one_was_never_seen() {
    Rule::KeepForStandbys.decides(|| {
        let mut state = group(policy(&["b", "c"]), &written_to(4));
        let of_another_log = Command::Need { resets: 1, server: "c".into(), from: 4 * SEGMENT };
        let steps = [need("b", 4), of_another_log, need("c", 2), retain(policy(&["b"]))];
        steps.map(|step| first_segment_after(&mut state, &step)) == [1, 1, 2, 3]
    });
}

#[test]
fn a_server_whose_log_the_budget_has_taken_is_known_until_it_has_caught_up() {
    let mut state = group(policy(&["b"]), &written_to(6));
    assert_eq!(state.log().unwrap().start, 3 * SEGMENT);
    assert_eq!(reach_of(&state, "b"), LogLocation::Discarded);

    // An archive that is added too late does not have that log either.
    state.apply(&retain(with_archive(&["b"]))).unwrap();
    assert_eq!(reach_of(&state, "b"), LogLocation::Discarded);
    assert_eq!(state.log().unwrap().archived, 3 * SEGMENT);

    state.apply(&need("b", 3)).unwrap();
    assert_eq!(reach_of(&state, "b"), LogLocation::InGroup);
}

#[test]
fn a_budget_full_of_unarchived_log_takes_no_more_until_the_archive_works() {
    let mut state = group(with_archive(&["b"]), &written_to(5));
    let source = written_to(5).commit(3, 100);
    let full = Refusal::OverBudget { budget: 4 * SEGMENT };
    assert_eq!(state.apply(&source.append(&state, u64::MAX)), Err(full.clone()));
    assert_eq!(stream(&mut state, &source), Err(full));

    let archived = Command::Archived { resets: 0, end: 5 * SEGMENT, timeline: 1 };
    assert_eq!(first_segment_after(&mut state, &archived), 2);
    assert_eq!(stream(&mut state, &source), Ok(source.end()));
    assert_eq!(reach_of(&state, "b"), LogLocation::InArchive);
}

#[test]
fn a_failover_with_a_full_budget_still_lets_another_node_try_the_archive() {
    let mut state = group(with_archive(&["b"]), &written_to(5));
    state.apply(&Command::Order(state.fence_order().unwrap())).unwrap();
    assert_eq!(
        state.admit_for(PrimaryTask::Archive, &written_to(5).server()),
        Err(Refusal::Fenced)
    );

    let promoted = written_to(5).promote().server();
    assert_eq!(state.admit_for(PrimaryTask::Archive, &promoted), Ok(()));
    assert!(matches!(
        state.admit_for(PrimaryTask::Stream, &promoted),
        Err(Refusal::OverBudget { .. })
    ));
}

#[test]
fn a_record_that_is_larger_than_the_budget_is_received() {
    let mut state = group(Policy { max_log_bytes: 0, ..with_archive(&[]) }, &first());
    let source = first().commit(2, 4_000_000);
    while state.receipt().end < source.end() {
        state.apply(&source.append(&state, SEGMENT)).unwrap();
    }
}

#[test]
fn a_position_counts_only_as_far_as_it_is_in_the_groups_log() {
    let state = holding(&written_to(3));
    let log = state.log().unwrap();
    let astray = first().promote().switch().commit(3, 100);

    let of_standby =
        |it: &Postgres| log.need_of_standby(&Server { is_standby: true, ..it.server() });
    assert_eq!(of_standby(&written_to(2)), Some(2 * SEGMENT));
    assert_eq!(of_standby(&written_to(5)), Some(3 * SEGMENT));
    assert_eq!(of_standby(&astray), None);

    let of_source = |it: &Postgres, record| {
        log.need_of_source(&it.server(), Checkpoint { record, redo: 2 * SEGMENT + 40 })
    };
    assert_eq!(of_source(&written_to(5), 3 * SEGMENT + 40), Some(2 * SEGMENT));
    assert_eq!(of_source(&written_to(5), log.end()), None);
    assert_eq!(of_source(&astray, 2 * SEGMENT + 40), None);
}

#[test]
fn the_group_keeps_less_only_when_all_of_its_members_agree() {
    let lax = || Policy { max_log_bytes: 0, ..policy(&[]) };
    for strict in [with_archive(&[]), policy(&["b"])] {
        let mut state = group(strict, &written_to(4));
        assert_eq!(first_segment_after(&mut state, &declare("n", lax(), &["m", "n"])), 1);

        for consent in [declare("m", lax(), &["m", "n"]), declare("n", lax(), &["n"])] {
            assert_eq!(first_segment_after(&mut state.clone(), &consent), 3);
        }
    }
}

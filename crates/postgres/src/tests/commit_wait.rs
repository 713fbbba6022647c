//! Tests of when a full group makes commits wait for a standby, and of what ends the wait.
//!
//! A group without an archive used to discard the log of a stopped standby at `max_log_bytes`, and
//! went on acknowledging commits. When the primary was then lost, the standby could get none of
//! those commits, although every node was healthy.

use super::retention::{first_segment_after, need, policy, reach_of, with_archive, written_to};
use super::{first, holding, stream};
use crate::log::{
    Command, CommitGuarantee, CommitWait, LogLocation, Mode, Order, Policy, Refusal, Server, State,
    WaitCause, WhenFull,
};
use crate::rules::Rule;
use crate::testing::{Postgres, SEGMENT};

const FULL: Refusal = Refusal::OverBudget { budget: 4 * SEGMENT };

pub(super) fn declare(
    node: &str,
    policy: Policy,
    when_full: WhenFull,
    members: &[&str],
) -> Command {
    let members = members.iter().map(ToString::to_string).collect();
    Command::Declare { node: node.into(), policy, when_full, members }
}

pub(super) fn connect_as(address: &str, server: &Postgres, state: &State) -> Command {
    let Command::Connect { seen, tail, .. } = server.connect(state) else { unreachable!() };
    let server = Server { address: address.into(), ..server.server() }.into();
    Command::Connect { seen, server, tail }
}

/// Returns a group that has received segments 1 to 5 of the source `db`, with a budget of four.
fn group(policy: Policy) -> State {
    let mut state = holding(&first());
    state.apply(&declare("m", policy, WhenFull::Wait, &["m"])).unwrap();
    stream(&mut state, &written_to(5)).unwrap();
    state
}

fn blocking(state: &State) -> Vec<String> {
    CommitWait::of(state).map(|wait| wait.standbys).unwrap_or_default()
}

#[test]
fn a_full_group_acknowledges_nothing_more_rather_than_discard_the_log_of_a_standby() {
    Rule::WaitForStandbys.decides(|| {
        let mut state = group(policy(&["b", "db"]));
        let source = written_to(6);
        state.apply(&source.append(&state, u64::MAX)) == Err(FULL)
            && stream(&mut state, &source) == Err(FULL)
            && reach_of(&state, "b") == LogLocation::InGroup
    });
}

#[test]
fn the_wait_reports_the_standbys_that_block_and_the_remedies() {
    let mut state = group(policy(&["b", "c", "d", "db"]));
    state.apply(&need("c", 2)).unwrap();

    let wait = CommitWait::of(&state).unwrap();
    let expected = serde_json::json!({
        "cause": WaitCause::Standby.name(),
        "standbys": ["b", "d"],
        "max_log_bytes": 4 * SEGMENT,
        "remedies": ["start_standby", "unlist_standby", "raise_limit", "choose_discarding"],
    });
    assert_eq!(serde_json::to_value(&wait).unwrap(), expected);
    assert!(wait.to_string().starts_with("commits wait for b and d,"), "{wait}");
}

#[test]
fn each_remedy_ends_the_wait() {
    let listed = || policy(&["b", "db"]);
    for remedy in [
        need("b", 2),
        declare("m", policy(&["db"]), WhenFull::Wait, &["m"]),
        declare(
            "n",
            Policy { max_log_bytes: 5 * SEGMENT, ..listed() },
            WhenFull::Wait,
            &["m", "n"],
        ),
        declare("m", listed(), WhenFull::Discard, &["m"]),
    ] {
        let mut state = group(listed());
        assert_eq!(blocking(&state), ["b"]);

        state.apply(&remedy).unwrap();
        assert_eq!(CommitWait::of(&state), None, "{remedy:?}");
        assert_eq!(stream(&mut state, &written_to(6)), Ok(written_to(6).end()), "{remedy:?}");
    }
}

#[test]
fn the_group_discards_only_when_all_of_its_members_have_chosen_that() {
    let discard = |node, members| declare(node, policy(&["b"]), WhenFull::Discard, members);
    let mut state = group(policy(&["b"]));
    assert_eq!(first_segment_after(&mut state, &discard("n", &["m", "n"])), 1);

    for consent in [discard("m", &["m", "n"]), discard("n", &["n"])] {
        let mut state = state.clone();
        assert_eq!(first_segment_after(&mut state, &consent), 2);
        assert_eq!(reach_of(&state, "b"), LogLocation::Discarded);
    }
}

#[test]
fn a_lower_limit_discards_nothing() {
    let mut state = group(Policy { max_log_bytes: 8 * SEGMENT, ..policy(&["b"]) });
    let lower = declare("m", policy(&["b"]), WhenFull::Wait, &["m"]);
    assert_eq!(first_segment_after(&mut state, &lower), 1);
    assert_eq!(blocking(&state), ["b"]);
}

#[test]
fn commits_never_wait_for_the_checkpoint_of_the_source() {
    let mut state = group(policy(&["db"]));
    assert_eq!(stream(&mut state, &written_to(9)), Ok(written_to(9).end()));
    assert_eq!(CommitWait::of(&state), None);
}

#[test]
fn a_standby_ends_the_wait_even_after_a_record_that_is_larger_than_the_budget() {
    let source = first().commit(2, 6_000_000);
    let mut state = holding(&first());
    state.apply(&declare("m", policy(&["b"]), WhenFull::Wait, &["m"])).unwrap();
    while state.receipt().end < source.end() {
        state.apply(&source.append(&state, SEGMENT)).unwrap();
    }
    assert_eq!(blocking(&state), ["b"]);

    let standby = Server { is_standby: true, ..source.server() };
    let from = state.log().unwrap().need_of_standby(&standby).unwrap();
    state.apply(&Command::Need { resets: 0, server: "b".into(), from }).unwrap();
    assert_eq!(CommitWait::of(&state), None);
}

#[test]
fn with_an_archive_commits_wait_for_it_and_never_for_a_standby() {
    let mut state = group(with_archive(&["b"]));
    state.apply(&declare("m", with_archive(&["b"]), WhenFull::Discard, &["m"])).unwrap();
    let wait = CommitWait::of(&state).unwrap();
    assert_eq!((wait.cause, wait.standbys.len()), (WaitCause::Archive, 0));

    let mut state = group(with_archive(&["b"]));
    state.apply(&Command::Archived { resets: 0, end: 5 * SEGMENT, timeline: 1 }).unwrap();
    assert_eq!(CommitWait::of(&state), None);
    assert_eq!(reach_of(&state, "b"), LogLocation::InArchive);
}

#[test]
fn a_standby_that_takes_over_at_the_limit_commits_until_the_old_primary_lacks_the_budget() {
    let mut state = group(policy(&["b", "db"]));
    state.apply(&Command::Order(state.fence_order().unwrap())).unwrap();

    let promoted = written_to(5).promote().commit(3, 100);
    state.apply(&connect_as("b", &promoted, &state)).unwrap();
    state.apply(&promoted.append(&state, u64::MAX)).unwrap();
    assert_eq!(CommitWait::of(&state), None);

    let later = (0..4).fold(promoted, |server, _| server.switch().commit(3, 100));
    state.apply(&later.append(&state, u64::MAX)).unwrap();
    assert_eq!(blocking(&state), ["db"]);
    assert_eq!(state.log().unwrap().start, 5 * SEGMENT);

    assert_eq!(first_segment_after(&mut state, &need("db", 9)), 6);
    assert_eq!(CommitWait::of(&state), None);
}

#[test]
fn a_failover_at_the_limit_keeps_the_log_of_another_standby() {
    let mut state = group(policy(&["b", "c", "db"]));
    let promoted = written_to(5).promote().commit(3, 100);
    state.apply(&connect_as("b", &promoted, &state)).unwrap();

    assert_eq!(state.true_primary(), Some("b"));
    assert_eq!(blocking(&state), ["c"]);
    assert_eq!(state.apply(&promoted.append(&state, u64::MAX)), Err(FULL));
}

#[test]
fn commits_wait_for_a_standby_that_was_rebuilt_from_an_old_backup() {
    let mut state = group(policy(&["b"]));
    state.apply(&need("b", 3)).unwrap();
    assert_eq!(first_segment_after(&mut state, &need("b", 1)), 3);

    stream(&mut state, &written_to(7)).unwrap();
    assert_eq!(state.log().unwrap().start, 3 * SEGMENT);
    assert_eq!(blocking(&state), ["b"]);
}

#[test]
fn no_wait_is_reported_without_the_guarantee_and_an_observer_keeps_receiving() {
    let mut state = group(policy(&["b"]));
    let seen = state.revision().unwrap();
    let guarantee = CommitGuarantee::CommitLevel("off".into());
    state.apply(&Command::CommitGuarantee { seen, guarantee, flushed: 0 }).unwrap();
    assert_eq!(CommitWait::of(&state), None);
    assert_eq!(reach_of(&state, "b"), LogLocation::InGroup);

    state.apply(&Command::Order(Order::SetMode(Mode::Observe))).unwrap();
    assert_eq!(stream(&mut state, &written_to(9)), Ok(written_to(9).end()));
}

//! Tests of when the state allows a promotion, and of what a failed promotion may undo.

use super::{first, holding, stream};
use crate::log::{
    CatchUp, Command, CommitGuarantee, Observations, Order, Receipt, Refusal, Server, State,
    TakeOverCheck,
};
use crate::rules::Rule;

fn observation(state: &State, guarantee: CommitGuarantee) -> Command {
    Command::CommitGuarantee { seen: state.revision().unwrap(), guarantee, flushed: first().end() }
}

fn fence(state: &mut State) -> Receipt {
    state.apply(&Command::Order(state.fence_order().unwrap())).unwrap()
}

/// Returns the state of a survivor that has missed everything after the first commit.
fn survivor() -> State {
    let mut state = holding(&first());
    state.apply(&Command::Generation(2)).unwrap();
    state
}

#[test]
fn a_passed_check_counts_until_its_server_is_promoted_or_the_log_is_reset() {
    let mut state = holding(&first());
    let promoted = first().promote();
    for server in [promoted.server().address, "other".to_owned()] {
        state.apply(&Command::TakeOverChecked { server, outcome: TakeOverCheck::Passed }).unwrap();
    }

    state.apply(&promoted.connect(&state)).unwrap();
    assert_eq!(Vec::from_iter(state.take_over_checks.keys()), ["other"]);

    state.apply(&Command::Order(Order::Reset { resets: 0 })).unwrap();
    assert!(state.take_over_checks.is_empty());
}

#[test]
fn a_slow_node_does_not_bring_back_a_guarantee_that_was_withdrawn() {
    Rule::WeakerGuaranteeWins.decides(|| {
        let mut state = holding(&first());
        let delayed = observation(&state, CommitGuarantee::InGroup);
        state.apply(&observation(&state, CommitGuarantee::NotNamed)).unwrap();
        state.apply(&delayed).ok();
        state.promotion_target(false).is_err()
    });
}

#[test]
fn a_slow_connection_does_not_bring_back_a_guarantee_that_was_withdrawn() {
    Rule::WeakerGuaranteeWins.decides(|| {
        let mut state = holding(&first());
        let delayed = first().connect(&state);
        state.apply(&observation(&state, CommitGuarantee::NotNamed)).unwrap();
        state.apply(&delayed).ok();
        state.promotion_target(false).is_err()
    });
}

#[test]
fn a_new_generation_goes_on_by_itself_only_with_an_undisputed_primary() {
    let old = &first().server().history;
    let new = &first().promote().server().history;
    let fork = first().end();

    assert_eq!(CatchUp::choose_timeline(&[new], &[(old, fork), (new, fork + 8)]), Some(2));
    assert_eq!(CatchUp::choose_timeline(&[new], &[(old, fork + 8)]), None);
    assert_eq!(CatchUp::choose_timeline(&[old, new], &[]), None);
    assert_eq!(CatchUp::choose_timeline(&[old], &[(new, fork)]), None);
    assert_eq!(CatchUp::choose_timeline(&[], &[(old, fork)]), None);
}

#[test]
fn a_promotion_by_hand_that_may_lack_forgotten_commits_is_refused_until_they_are_given_up() {
    let source = first().commit(2, 100);
    let early = first().promote().commit(3, 500);

    let mut chosen = survivor();
    chosen.apply(&Command::NewestTimeline { generation: 2, timeline: 1 }).unwrap();
    let mut connected = chosen.clone();
    connected.apply(&source.connect(&connected)).unwrap();
    stream(&mut connected.clone(), &source.promote().commit(3, 100)).unwrap();

    for mut state in [chosen, connected] {
        Rule::NewGeneration.decides(|| stream(&mut state.clone(), &early).is_err());
        state.apply(&Command::Order(Order::Unfence { session: state.session })).unwrap();
        assert_eq!(stream(&mut state, &early), Ok(early.end()));
    }
}

#[test]
fn a_late_withdrawal_counts_for_its_source_and_not_for_the_next() {
    for (source, counts) in [(first(), true), (first().promote(), false)] {
        let mut state = holding(&first());
        let delayed = observation(&state, CommitGuarantee::NotNamed);
        stream(&mut state, &source).unwrap();
        state.apply(&delayed).ok();
        assert_eq!(state.promotion_target(false).is_err(), counts);
    }
}

#[test]
fn a_node_vouches_only_for_the_log_since_it_was_started_or_locked_out() {
    let source = first().commit(2, 100);
    let later = source.clone().commit(3, 100);
    let log = holding(&source).log.unwrap();

    // A backup that was restored at the source's address tells nothing about the source.
    let mut observations = Observations::default();
    observations.record_server(&first().server(), true, &log);
    Rule::Watched.decides(|| observations.watched_from(&log) == Err(Refusal::Unwatched));

    observations.record_server(&source.server(), true, &log);
    observations.record_server(&later.server(), true, &log);
    assert_eq!(observations.watched_from(&log), Ok(source.end()));

    observations.record(&log.source, &CommitGuarantee::Unknown, 0);
    Rule::Watched.decides(|| observations.watched_from(&log).is_err());
    observations.record_server(&later.server(), true, &log);
    Rule::Watched.decides(|| observations.watched_from(&log) == Ok(later.end()));
}

#[test]
fn a_standby_speaks_only_for_the_source_that_it_was() {
    let standby = Server { is_standby: true, ..first().server() };
    let log = holding(&first()).log.unwrap();
    let mut observations = Observations::default();

    for (has_slot, expected) in [(false, Err(Refusal::Unwatched)), (true, Ok(first().end()))] {
        observations.record_server(&standby, has_slot, &log);
        assert_eq!(observations.watched_from(&log), expected);
    }

    let promoted = holding(&first().promote()).log.unwrap();
    assert_eq!(observations.watched_from(&promoted), Err(Refusal::Unwatched));

    observations.record(&log.source, &CommitGuarantee::NotNamed, 0);
    observations.record_server(&standby, true, &log);
    assert_eq!(
        observations.watched_from(&log),
        Err(Refusal::NoGuarantee(CommitGuarantee::NotNamed))
    );
}

#[test]
fn remote_write_is_enough_only_if_every_commit_waits_for_the_group() {
    assert!(CommitGuarantee::InGroup.at_level("remote_write".into()).is_given());
    assert!(!CommitGuarantee::InGroupOrOnStandby.at_level("remote_write".into()).is_given());
    assert!(!CommitGuarantee::InGroup.at_level("local".into()).is_given());
}

#[test]
fn a_new_generation_allows_a_promotion_only_after_it_has_caught_up() {
    // The server that the state names still waits for the group, but may have been replaced.
    let mut state = survivor();
    state.apply(&observation(&state, CommitGuarantee::InGroup)).unwrap();
    Rule::NewGeneration.decides(|| state.promotion_target(false).is_err());

    let source = first().commit(2, 100);
    state.apply(&Command::NewestTimeline { generation: 2, timeline: 1 }).unwrap();
    state.apply(&source.connect(&state)).unwrap();
    assert_eq!(state.promotion_target(false), Err(Refusal::NewGeneration));

    state.apply(&source.append(&state, u64::MAX)).unwrap();
    state.apply(&Command::Generation(2)).unwrap();
    assert_eq!(state.promotion_target(false), Ok(source.end()));
}

#[test]
fn a_primary_whose_fence_was_lost_with_the_majority_stays_out() {
    let old = first().commit(2, 100);
    let mut state = survivor();
    state.apply(&Command::NewestTimeline { generation: 1, timeline: 1 }).unwrap_err();
    Rule::NewGeneration.decides(|| stream(&mut state.clone(), &old).is_err());

    state.apply(&Command::NewestTimeline { generation: 2, timeline: 2 }).unwrap();
    Rule::NewGeneration.decides(|| stream(&mut state.clone(), &old).is_err());
    assert_eq!(state.true_primary(), None);

    let new = first().promote().commit(3, 100);
    assert_eq!(stream(&mut state, &new), Ok(new.end()));
    assert!(state.true_primary().is_some());
}

#[test]
fn a_failed_take_over_lifts_only_a_fence_that_nobody_else_relies_on() {
    let is_lifted = |before: State, earlier_fences, later_fences| {
        let mut state = before.clone();
        let receipts: Vec<_> =
            (0..=earlier_fences + later_fences).map(|_| fence(&mut state)).collect();
        let undo = before.undo_fence(receipts[earlier_fences]);
        undo.is_some_and(|order| state.apply(&Command::Order(order)).is_ok())
    };

    let mut state = holding(&first());
    assert!(is_lifted(state.clone(), 0_usize, 0_usize));
    assert!(!is_lifted(state.clone(), 1, 0));
    assert!(!is_lifted(state.clone(), 0, 1));
    assert!(!is_lifted(survivor(), 0, 0));

    fence(&mut state);
    assert!(!is_lifted(state, 0, 0));
}

#[test]
fn the_state_shows_whether_an_order_in_doubt_was_obeyed() {
    let mut state = holding(&first());
    let session = fence(&mut state).session;
    for order in [Order::Unfence { session }, Order::Reset { resets: 0 }] {
        assert!(!state.reflects(order));
        state.apply(&Command::Order(order)).unwrap();
        assert!(state.reflects(order));
    }
}

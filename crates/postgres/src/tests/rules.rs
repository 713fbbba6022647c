//! Each safety rule, with a scenario that goes wrong when the rule is switched off.

use std::sync::Arc;

use outrigger::{Node, OnDisk};

use super::retention::{retain, with_archive};
use super::{first, holding, stream};
use crate::config::Config;
use crate::log::{Command, CommitGuarantee, Order, Refusal, Server, State};
use crate::rules::Rule;
use crate::service::{Answer, Next, answer};
use crate::store::Store;
use crate::testing::{Postgres, SEGMENT, block_on};

fn accepts(mut state: State, source: &Postgres, change: impl Fn(&mut Server)) -> bool {
    let mut connect = source.connect(&state);
    let Command::Connect { server, .. } = &mut connect else { unreachable!() };
    change(Arc::make_mut(server));
    state.apply(&connect).is_ok()
}

fn fenced(mut state: State) -> State {
    state.apply(&Command::Order(state.fence_order().unwrap())).unwrap();
    state
}

#[test]
fn a_part_of_a_record_is_not_acknowledged() {
    let acknowledged = || stream(&mut holding(&first()), &first().crash());
    Rule::AcknowledgeWholeRecords.decides(|| acknowledged() == Ok(first().end()));
}

#[test]
fn two_copies_and_a_witness_do_not_go_on_with_one_copy() {
    let dir = tempfile::tempdir().unwrap();
    let network = std::process::id() % 250;
    let peers = [1, 2, 3].map(|host| format!("127.9.{network}.{host}:27500"));
    let [primary, mirror, _witness] = peers.each_ref().map(|address| {
        let text = format!(
            "data_dir = {:?}\naddress = '{address}'\npeers = {peers:?}\nreplicas = 2\n\
             plaintext = true\npostgresql = ''\ninit = true\n\
             takeover = '60s'\ndisk_probe_timeout = '60s'\nwrite_timeout = '5s'",
            dir.path().join(address)
        );
        Node::<OnDisk<Store>>::open_blocking(Config::parse(&text).unwrap().node).unwrap()
    });

    block_on(async {
        primary.primary().await.unwrap();
        primary.status().wait_for(|status| status.in_sync == Some(2)).await.unwrap();
        mirror.shutdown().await.unwrap();
        assert!(primary.write(first().connect(&State::default())).await.is_err());
    });
}

#[test]
fn neither_a_standby_nor_another_database_is_accepted() {
    let rule = Rule::OnePrimaryOfOneSystem;
    rule.decides(|| !accepts(holding(&first()), &first(), |server| server.is_standby = true));
    rule.decides(|| !accepts(holding(&first()), &first(), |server| server.system.id += 1));
}

/// The server has removed the last segment, so nothing but its history shows what it lacks.
#[test]
fn a_timeline_that_leaves_out_a_commit_is_refused() {
    Rule::TimelineExtendsOurs.decides(|| {
        let mut state = holding(&first().commit(2, 100).switch());
        let early = first().promote().commit(3, 100).switch().commit(4, 100);
        let seen = state.receipt();
        let server = early.server().into();
        state.apply(&Command::Connect { seen, server, tail: None }).is_err()
            || state.apply(&early.append(&state, u64::MAX)).is_err()
    });
}

#[test]
fn a_timeline_may_begin_before_an_unfinished_record_or_after_the_end() {
    for promoted in [first().promote(), first().commit(2, 9_000).promote().switch().promote()] {
        let promoted = promoted.commit(3, 50);
        assert_eq!(stream(&mut fenced(holding(&first().crash())), &promoted), Ok(promoted.end()));
    }
}

#[test]
fn a_server_with_an_earlier_state_is_refused_even_when_it_has_written_as_much() {
    for restored in [first(), first().commit(3, 100).commit(4, 100)] {
        let state = || holding(&first().commit(2, 100));
        Rule::SameTail.decides(|| stream(&mut state(), &restored).is_err());
    }
}

#[test]
fn without_a_tail_nothing_is_acknowledged_before_a_record_has_followed() {
    let without_tail = |source: &Postgres| {
        let mut state = holding(source);
        let seen = state.receipt();
        let server = source.server().into();
        state.apply(&Command::Connect { seen, server, tail: None }).map(|_| state)
    };
    assert!(matches!(without_tail(&first()), Err(Refusal::LogRemoved { .. })));

    let mut state = without_tail(&first().switch()).unwrap();
    let source = first().switch();
    let source = source.commit(2, 100);
    assert_eq!(state.apply(&source.append(&state, 90)).unwrap().acknowledged, 0);
    assert_eq!(state.apply(&source.append(&state, 90)).unwrap().acknowledged, source.end());
}

#[test]
fn of_two_twins_only_the_one_that_connected_last_is_acknowledged() {
    Rule::OneSession.decides(|| {
        let mut state = holding(&first());
        let [one, other] = [2, 3].map(|fill| first().promote().commit(fill, 100));
        state.apply(&one.connect(&state)).unwrap();
        let delayed = one.append(&state, u64::MAX);
        state.apply(&other.connect(&state)).unwrap();
        state.apply(&delayed).is_err()
    });
}

#[test]
fn a_fenced_primary_can_neither_go_on_nor_connect_again() {
    let old = first().commit(2, 100);
    let state = holding(&first());
    let delayed = old.append(&state, u64::MAX);
    Rule::OneSession.decides(|| fenced(state.clone()).apply(&delayed).is_err());
    Rule::OneSession.decides(|| stream(&mut fenced(state.clone()), &old).is_err());

    let mut replaced = fenced(state);
    stream(&mut replaced, &first().promote()).unwrap();
    Rule::OneSession.decides(|| stream(&mut replaced.clone(), &old).is_err());
    replaced.apply(&Command::Order(Order::Unfence { session: replaced.session })).unwrap();
    assert!(stream(&mut fenced(replaced.clone()), &old).is_err());
    assert_eq!(stream(&mut replaced, &old), Ok(old.end()));
}

#[test]
fn a_delayed_order_has_no_effect() {
    let mut state = holding(&first());
    let fence = state.fence_order().unwrap();
    let unfence = Order::Unfence { session: state.session };
    stream(&mut state, &first().promote()).unwrap();

    let reset = Order::Reset { resets: 0 };
    let obeyed =
        [fence, unfence, reset, reset].map(|order| state.apply(&Command::Order(order)).is_ok());
    assert_eq!(obeyed, [false, false, true, false]);
}

#[test]
fn a_flipped_bit_in_a_record_or_a_page_header_is_not_acknowledged() {
    let record = first().bytes.len();
    let page = 8192;
    for place in [record + 8, record + 20, record + 500, page, page + 4, page + 9, page + 16] {
        let mut source = first().commit(2, 9_000);
        source.bytes[place] ^= 2;
        Rule::CheckRecords.decides(|| {
            let mut state = holding(&first());
            stream(&mut state, &source).is_err() && state.receipt().end == first().end()
        });
    }
}

#[test]
fn acknowledged_log_is_neither_overwritten_nor_trimmed_before_it_is_archived() {
    let state = holding(&first().switch().commit(2, 100).switch().commit(3, 100).switch());
    let start_after = |resets, end| {
        let mut state = state.clone();
        state.apply(&retain(with_archive(&[]))).unwrap();
        state.apply(&Command::Archived { resets, end, timeline: 1 }).ok();
        state.log().unwrap().start
    };
    Rule::KeepAcknowledged.decides(|| start_after(0, 2 * SEGMENT) == 2 * SEGMENT);
    Rule::KeepAcknowledged.decides(|| start_after(1, 3 * SEGMENT) == SEGMENT);
    let over = Command::Append { session: state.session, position: SEGMENT, bytes: "x".into() };
    Rule::KeepAcknowledged.decides(|| state.clone().apply(&over).is_err());
}

#[test]
fn a_standby_gets_no_bytes_that_another_server_may_replace() {
    let state = holding(&first().crash());
    let log = state.log().unwrap();
    let Ok(Answer::Stream(cursor)) = answer(log, "START_REPLICATION 0/100000") else { panic!() };
    let whole = Next::Send(SEGMENT..first().end());
    Rule::ServeWholeRecords.decides(|| cursor.next(log).unwrap() == whole);
    assert!(answer(holding(&first().promote()).log().unwrap(), "TIMELINE_HISTORY 2").is_err());
}

#[test]
fn commits_from_before_the_primary_began_to_wait_count_for_a_promotion() {
    let mut state = holding(&first());
    let mut target_after = |guarantee, flushed| {
        state
            .apply(&Command::CommitGuarantee {
                seen: state.revision().unwrap(),
                guarantee,
                flushed,
            })
            .unwrap();
        state.promotion_target(false)
    };
    assert_eq!(target_after(CommitGuarantee::InGroup, 5 * SEGMENT), Ok(first().end()));
    assert_eq!(
        target_after(CommitGuarantee::InGroupOrOnStandby, 6 * SEGMENT),
        Err(Refusal::NeedsStandby)
    );
    assert!(target_after(CommitGuarantee::NotNamed, 7 * SEGMENT).is_err());
    assert_eq!(target_after(CommitGuarantee::InGroup, 8 * SEGMENT), Ok(8 * SEGMENT));
}

//! Tests that command timestamps and the list of skipped records survive a restart, for in-memory
//! and on-disk state machines.

use std::cell::Cell;
use std::collections::BTreeMap;

use outrigger_replica::StateStore;
use outrigger_wal::{Lsn, Record, RecordFlag};

use super::context::ReplayEnd;
use super::entry::{self, Head, Stamp};
use super::history::{History, MAX_SKIPPED};
use super::{ApplyContext, OnDisk, ReplicatedState, WriteName, WriteReply, on_disk_tests, tests};

const NAME: Option<WriteName> = Some(WriteName { session: 1, sequence: 1 });

thread_local! {
    /// Whether the latest command that asked for the time was a replay.
    static WAS_REPLAY: Cell<bool> = const { Cell::new(false) };
}

pub(super) fn current_micros() -> u64 {
    WAS_REPLAY.set(ApplyContext::current().is_replay);
    let time = ApplyContext::current().time.duration_since(std::time::UNIX_EPOCH);
    time.unwrap().as_micros().try_into().unwrap()
}

fn record(end: u64, body: Vec<u8>) -> Record {
    Record { lsn: Lsn(end - 1), end: Lsn(end), flag: RecordFlag::Record, body: body.into() }
}

fn check_history<S: ReplicatedState<Reply = u64, Options = ()>>(tell_time: &S::Command) {
    let command = postcard::to_vec(tell_time).unwrap();
    let write = |store: &S::Store, end, name, micros| {
        let stamp = Stamp { epoch: 1, micros };
        let (ticket, body) =
            S::replies(store).prepare::<S::Command>(name, stamp, &command).unwrap();
        store.apply(&[record(end, body)]).unwrap();
        ticket.take().unwrap()
    };

    let dir = tempfile::tempdir().unwrap();
    let open = |name| S::open_store(&dir.path().join(name), &().into()).unwrap();
    let store = open("original");
    for (end, name, micros) in [(1, NAME, 500), (2, NAME, 400), (3, None, 300)] {
        assert_eq!(write(&store, end, name, micros), WriteReply::Reply(500));
    }

    store.checkpoint().unwrap();
    store.snapshot().unwrap().write_to(&dir.path().join("copy")).unwrap();
    drop(store);

    for store in [open("original"), open("copy")] {
        store.end_replay(Lsn(4));
        assert_eq!(write(&store, 4, None, 200), WriteReply::Reply(500));
        assert!(WAS_REPLAY.get());
        assert_eq!(write(&store, 5, None, 600), WriteReply::Reply(600));
        assert!(!WAS_REPLAY.get());
        assert_eq!(S::were_skipped(&store, &[1, 2, 3].map(Lsn)), Some(vec![false, true, false]));
    }
}

#[test]
fn time_does_not_go_back_after_a_restart_or_a_rebuild() {
    check_history::<tests::Accounts>(&tests::Command::Time);
    check_history::<OnDisk<on_disk_tests::Accounts>>(&on_disk_tests::Command::Time);
}

#[test]
fn a_skipped_record_that_is_forgotten_never_counts_as_applied() {
    let head = Head { reply: super::ReplyId::default(), name: NAME, stamp: Stamp::default() };
    let codec = super::CommandCodec::new(super::CommandEncoding::Postcard);
    let mut history = History::default();
    let mut pairs = BTreeMap::new();
    for ends in [1..=5, 6..=MAX_SKIPPED as u64 + 2] {
        for end in ends {
            let record = record(end, entry::encode(codec.encoding, &head, &[]).unwrap());
            history.apply(&codec, &record, &ReplayEnd::default(), |()| Ok(())).unwrap();
        }
        pairs.extend(history.drain_changed());
    }

    let mut loaded = History::default();
    for (key, value) in pairs.into_iter().filter_map(|(key, value)| Some((key, value?))) {
        loaded.import(&key, &value).unwrap();
    }

    for history in [history, loaded] {
        assert_eq!([2, 3].map(|end| history.was_skipped(Lsn(end))), [None, Some(true)]);
    }
}

#[test]
fn skipped_records_are_remembered_for_as_long_as_the_state_retains_their_log() {
    let head = Head { reply: super::ReplyId::default(), name: NAME, stamp: Stamp::default() };
    let codec = super::CommandCodec::new(super::CommandEncoding::Postcard);
    let body = entry::encode(codec.encoding, &head, &[]).unwrap();
    let mut history = History::default();
    let mut repeat = |ends: std::ops::Range<u64>, retained_from| {
        history.retained_from = retained_from;
        for end in ends {
            let record = record(end, body.clone());
            history.apply(&codec, &record, &ReplayEnd::default(), |()| Ok(())).unwrap();
        }
        history.skips_known_from()
    };

    let end = MAX_SKIPPED as u64 + 100;
    assert_eq!(repeat(1..end, Some(Lsn(10))), Lsn(10));
    assert_eq!(repeat(end..end + 1, None), Lsn(101));
}

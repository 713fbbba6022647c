//! Tests that command timestamps, the digests of named writes and the list of skipped records
//! survive a restart, for in-memory and on-disk state machines.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};

use outrigger_replica::StateStore;
use outrigger_wal::{Lsn, Record, RecordFlag};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::byte_runs::ByteSequences;
use super::command_digest::ProgramId;
use super::context::ReplayEnd;
use super::encoding::{decode_state, encode_state};
use super::entry::{self, Head, Stamp};
use super::history::{History, MAX_SKIPPED};
use super::{
    ApplyContext, CommandCodec, CommandEncoding, OnDisk, ReplicatedState, WriteName, WriteReply,
    on_disk_tests, tests,
};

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
    let codec = CommandCodec::new(CommandEncoding::Postcard);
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
    let codec = CommandCodec::new(CommandEncoding::Postcard);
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

fn check_reused_name<S: ReplicatedState<Reply = u64, Options = ()>>(
    add: fn(u64, u64) -> S::Command,
) {
    let write = |store: &S::Store, end, name, command: S::Command| {
        let command = postcard::to_vec(&command).unwrap();
        let (ticket, body) =
            S::replies(store).prepare::<S::Command>(name, Stamp::default(), &command).unwrap();
        store.apply(&[record(end, body)]).unwrap();
        ticket.take().unwrap()
    };

    let dir = tempfile::tempdir().unwrap();
    let open = |name| S::open_store(&dir.path().join(name), &().into()).unwrap();
    let store = open("original");
    assert_eq!(write(&store, 1, NAME, add(1, 2)), WriteReply::Reply(2));
    assert_eq!(write(&store, 2, NAME, add(1, 7)), WriteReply::NameReused);

    store.checkpoint().unwrap();
    store.snapshot().unwrap().write_to(&dir.path().join("copy")).unwrap();
    drop(store);

    for store in [open("original"), open("copy")] {
        assert_eq!(write(&store, 3, NAME, add(2, 1)), WriteReply::NameReused);
        assert_eq!(write(&store, 4, NAME, add(1, 2)), WriteReply::Reply(2));
        assert_eq!(write(&store, 5, None, add(1, 0)), WriteReply::Reply(2));
        assert_eq!(S::were_skipped(&store, &[2, 3].map(Lsn)), Some(vec![true, true]));
    }
}

#[test]
fn a_reused_name_is_refused_after_a_restart_or_a_rebuild() {
    check_reused_name::<tests::Accounts>(tests::Command::Add);
    check_reused_name::<OnDisk<on_disk_tests::Accounts>>(on_disk_tests::Command::Add);
}

/// A reply that is long enough to have a tag of its own in a snapshot.
const REPLY: &str = "a long reply";

/// Writes a command under [`NAME`] as a `W`, and applies it as a `C`.
fn write_as<W, C>(history: &mut History, command: &W) -> WriteReply<String>
where
    W: Serialize + DeserializeOwned,
    C: Serialize + DeserializeOwned,
{
    let head = Head { reply: super::ReplyId::default(), name: NAME, stamp: Stamp::default() };
    let command =
        CommandCodec::<W, ()>::new(CommandEncoding::Cbor).command.encode(command).unwrap();
    let record = record(1, entry::encode(CommandEncoding::Cbor, &head, &command).unwrap());

    let codec = CommandCodec::<C, String>::new(CommandEncoding::Cbor);
    history.apply(&codec, &record, &ReplayEnd::default(), |_| Ok(REPLY.to_owned())).unwrap().1
}

fn through_snapshot<T: DeserializeOwned>(value: &impl Serialize) -> T {
    let mut bytes = Vec::new();
    encode_state(value, ByteSequences::Runs, &mut bytes).unwrap();
    decode_state(&*bytes, bytes.len() as u64).unwrap()
}

#[test]
fn a_retry_is_recognised_whatever_the_order_of_its_maps_and_of_lists_made_from_them() {
    type Command = (HashMap<u32, u32>, Vec<u32>);
    let attempt = |count| {
        let map: HashMap<_, _> = (0..count).map(|key| (key, key)).collect();
        (map.clone(), map.into_keys().collect())
    };

    let mut history = History::default();
    let mut write = |count| write_as::<Command, Command>(&mut history, &attempt(count));
    for _ in 0..10 {
        assert_eq!(write(100), WriteReply::Reply(REPLY.to_owned()));
    }
    assert_eq!(write(99), WriteReply::NameReused);
}

#[test]
fn a_retry_by_the_next_release_is_recognised_whichever_release_has_applied_the_write() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        amount: u32,
    }

    #[derive(Serialize, Deserialize)]
    struct New {
        #[serde(alias = "amount")]
        cents: u32,
        #[serde(default)]
        priority: u8,
    }

    let mut upgraded_later = History::default();
    write_as::<Old, Old>(&mut upgraded_later, &Old { amount: 5 });
    let mut upgraded_first = History::default();
    write_as::<Old, New>(&mut upgraded_first, &Old { amount: 5 });

    for history in [upgraded_later, upgraded_first] {
        let mut history: History = through_snapshot(&history);
        let reply = write_as::<New, New>(&mut history, &New { cents: 5, priority: 0 });
        assert_eq!(reply, WriteReply::Reply(REPLY.to_owned()));
    }
}

#[test]
fn the_digest_of_another_executable_is_not_compared() {
    let mut history = History::default();
    history.program = Some(ProgramId(1));
    write_as::<u32, u32>(&mut history, &1);
    assert_eq!(write_as::<u32, u32>(&mut history, &2), WriteReply::NameReused);

    history.program = Some(ProgramId(2));
    assert_eq!(write_as::<u32, u32>(&mut history, &2), WriteReply::Reply(REPLY.to_owned()));
}

#[test]
fn release_0_2_reads_sessions_with_digests_and_its_own_have_none() {
    #[derive(Serialize, Deserialize)]
    struct OldHistory {
        sessions: OldSessions,
        micros: u64,
        skipped: Vec<u64>,
        encoding: Option<CommandEncoding>,
    }

    #[derive(Serialize, Deserialize)]
    struct OldSessions {
        open: BTreeMap<u128, OldSession>,
        ended: Vec<(u64, u128)>,
    }

    #[derive(Serialize, Deserialize)]
    struct OldSession {
        last_used: u64,
        oldest_known: u64,
        replies: BTreeMap<u64, Vec<u8>>,
    }

    let mut history = History::default();
    write_as::<u32, u32>(&mut history, &1);

    let old: OldHistory = through_snapshot(&history);
    let reply = &old.sessions.open[&1].replies[&1];
    assert_eq!(ciborium::from_reader::<String, _>(&**reply).unwrap(), REPLY);

    let pairs = history.drain_changed();
    let (_, pair) = pairs.iter().find(|(key, _)| key.starts_with(&[0, 2])).unwrap();
    assert_eq!(postcard::from_bytes::<Vec<u8>>(pair.as_ref().unwrap()).unwrap(), *reply);

    let mut upgraded: History = through_snapshot(&old);
    assert_eq!(write_as::<u32, u32>(&mut upgraded, &2), WriteReply::Reply(REPLY.to_owned()));
}

#[test]
fn retained_log_before_the_first_skipped_record_stays_readable() {
    let head = Head { reply: super::ReplyId::default(), name: NAME, stamp: Stamp::default() };
    let codec = CommandCodec::new(CommandEncoding::Postcard);
    let body = entry::encode(codec.encoding, &head, &[]).unwrap();
    let mut history = History::default();
    history.retained_from = Some(Lsn(10));
    for end in 20..MAX_SKIPPED as u64 + 100 {
        let record = record(end, body.clone());
        history.apply(&codec, &record, &ReplayEnd::default(), |()| Ok(())).unwrap();
    }

    let mut loaded = History::default();
    for (key, value) in history.drain_changed() {
        loaded.import(&key, &value.unwrap()).unwrap();
    }
    for history in [history, loaded] {
        assert_eq!([20, 21].map(|end| history.was_skipped(Lsn(end))), [Some(false), Some(true)]);
    }
}

//! Tests of commands in CBOR: what they support, hostile bytes, and programs that disagree.

use std::collections::BTreeMap;

use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::{Lsn, Record, RecordFlag};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::context::ReplayEnd;
use super::entry::{self, Head, Stamp};
use super::external::tests::Tables;
use super::history::History;
use super::{
    CommandCodec, CommandEncoding, External, MachineStore, OnDiskStateMachine, OnDiskStore,
    ReplicatedState, ReplyId, StateMachine, WriteName, WriteReply, on_disk_tests, tests,
};

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Change {
    Put(Value),
    Create {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shards: Option<u32>,
        #[serde(flatten)]
        labels: BTreeMap<String, Label>,
    },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Label {
    Number(i64),
    Text(String),
}

/// [`tests::Accounts`], in a release that differs only in its encoding.
#[derive(Clone, Default, Serialize, Deserialize)]
struct CborAccounts(tests::Accounts);

impl StateMachine for CborAccounts {
    type Command = tests::Command;
    type Reply = u64;

    const ENCODING: CommandEncoding = CommandEncoding::Cbor;

    fn apply(&mut self, command: tests::Command) -> u64 {
        self.0.apply(command)
    }
}

const fn cbor<C: Serialize + DeserializeOwned>() -> CommandCodec<C, ()> {
    CommandCodec::new(CommandEncoding::Cbor)
}

fn named_head() -> Head {
    let name = Some(WriteName { session: 7, sequence: 1 });
    Head { reply: ReplyId::default(), name, stamp: Stamp::default() }
}

fn record_of<C, R>(codec: &CommandCodec<C, R>, head: &Head, at: u64, command: &C) -> Record {
    let command = codec.command.encode(command).unwrap();
    let body = entry::encode(codec.encoding, head, &command).unwrap().into();
    Record { lsn: Lsn(at), end: Lsn(at + 10), flag: RecordFlag::Record, body }
}

fn assert_names_the_encoding(error: &StoreError, of_group: &str) {
    let advice = format!("`ENCODING` to `CommandEncoding::{of_group}`");
    assert!(error.to_string().contains(&advice), "{error}");
}

#[test]
fn cbor_carries_what_postcard_refuses_and_the_refusal_names_it() {
    let labels = [("a".to_owned(), Label::Number(-1)), ("b".to_owned(), Label::Text("é".into()))];
    let changes = [
        Change::Put(json!({ "k".repeat(5_000): [1, -2, 0.5, null, "", { "b": u64::MAX }] })),
        Change::Create { shards: None, labels: BTreeMap::new() },
        Change::Create { shards: Some(0), labels: labels.into() },
    ];

    let postcard = CommandCodec::<Change, ()>::new(CommandEncoding::Postcard);
    for change in changes {
        let refusal = postcard.copy_through_log(&change).unwrap_err().to_string();
        assert!(refusal.contains("CommandEncoding::Cbor"), "{refusal}");
        assert_eq!(cbor().copy_through_log(&change), Ok(change));
    }
}

#[test]
fn a_cbor_command_with_an_unknown_field_is_refused_unless_that_is_none() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        key: u8,
    }

    let decode = |new: Value| {
        let encoded = cbor().command.encode(&json!({ "key": 1, "new": new })).unwrap();
        cbor::<Old>().command.decode(&encoded).map(|old| old.key)
    };
    assert_eq!(decode(Value::Null).unwrap(), 1);
    for new in [json!(1), json!(0), json!(false), json!(""), json!([]), json!({})] {
        let error = decode(new).unwrap_err();
        assert!(error.to_string().contains("no field `new`"), "{error}");
    }
}

#[test]
fn hostile_cbor_is_refused_without_a_panic_a_hang_or_a_large_allocation() {
    let refusal = |bytes: &[u8]| cbor::<Value>().command.decode(bytes).unwrap_err().to_string();
    let huge = |initial: u8| [&[initial][..], &[0xFF; 8], b"a"].concat();

    // Arrays and maps of definite and of indefinite length.
    for level in [&b"\x81"[..], b"\x9F", b"\xA1\x61a", b"\xBF\x61a"] {
        let deep = [level.repeat(10_000), vec![0]].concat();
        assert!(refusal(&deep).contains("nested too deeply"), "{level:?}");
    }

    // Each level alone would fit, and would make its collection reserve that much.
    let nested = [b"\x99\x03\xE8".repeat(100), vec![0; 1_000]].concat();
    for bytes in [huge(0x9B), huge(0xBB), nested] {
        assert!(refusal(&bytes).contains("more elements than it has bytes"), "{bytes:?}");
    }

    // Strings that claim too much or end within a character, tags, and a second value.
    for bytes in [huge(0x5B), huge(0x7B), b"\x7F\x61\xF0\xFF".into(), vec![0xC6; 9_999], vec![0; 2]]
    {
        refusal(&bytes);
    }
    refusal(b"\x7F\x61");
}

#[test]
fn a_reply_in_cbor_is_remembered_through_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    for at in [10, 20] {
        let store = MachineStore::<CborAccounts>::open(dir.path()).unwrap();
        let ticket = CborAccounts::replies(&store).reserve(None);
        let head = Head { reply: ticket.id(), ..named_head() };

        let add = tests::Command::Add(1, 500);
        store.apply(&[record_of(&CborAccounts::CODEC, &head, at, &add)]).unwrap();
        assert_eq!(ticket.take(), Some(WriteReply::Reply(500)));
        store.checkpoint().unwrap();
    }
}

/// The byte 1 is the number 1 in CBOR, and -1 in postcard.
#[test]
fn a_record_in_another_encoding_is_refused_even_if_its_bytes_could_be_decoded() {
    let postcard = CommandCodec::<i64, ()>::new(CommandEncoding::Postcard);
    let cbor = cbor::<i64>();

    let error = entry::decode(&postcard, &record_of(&cbor, &named_head(), 10, &1)).unwrap_err();
    assert_names_the_encoding(&error, "Cbor");
    let error = entry::decode(&cbor, &record_of(&postcard, &named_head(), 10, &-1)).unwrap_err();
    assert_names_the_encoding(&error, "Postcard");
}

#[test]
fn a_snapshot_with_another_encoding_is_refused_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<tests::Accounts>::open(dir.path()).unwrap();
    let add = tests::Command::Add(1, 5);
    store.apply(&[record_of(&tests::Accounts::CODEC, &named_head(), 10, &add)]).unwrap();
    store.checkpoint().unwrap();
    drop(store);

    let error = MachineStore::<CborAccounts>::open(dir.path()).err().unwrap();
    assert_names_the_encoding(&error, "Postcard");
    assert_eq!(MachineStore::<tests::Accounts>::open(dir.path()).unwrap().applied(), Lsn(20));
}

#[test]
fn a_restore_that_only_keeps_the_commands_for_later_refuses_another_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let store = External::open_store(dir.path(), &Tables::new().into()).unwrap();

    let record = record_of(&cbor(), &named_head(), 10, &on_disk_tests::Command::Add(1, 5));
    assert_names_the_encoding(&store.apply(&[record]).unwrap_err(), "Cbor");
}

#[test]
fn a_named_write_whose_reply_cannot_be_encoded_takes_effect_once_and_stops_no_replica() {
    let codec = CommandCodec::<(), Change>::new(CommandEncoding::Postcard);
    let flattened = Change::Create { shards: None, labels: BTreeMap::new() };
    let mut history = History::default();

    for (at, expected) in [(10, WriteReply::Reply(flattened.clone())), (20, WriteReply::Forgotten)]
    {
        let record = record_of(&codec, &named_head(), at, &());
        let apply = |()| Ok(flattened.clone());
        let (_, reply) = history.apply(&codec, &record, &ReplayEnd::default(), apply).unwrap();
        assert_eq!(reply, expected);
    }
}

#[test]
fn a_database_with_another_encoding_is_refused() {
    use on_disk_tests::Accounts;

    let mut history = History::default();
    let record = record_of(&cbor(), &named_head(), 10, &());
    history.apply(&cbor(), &record, &ReplayEnd::default(), |()| Ok(())).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let store = OnDiskStore::<Accounts>::open(dir.path(), &().into()).unwrap();
    let mut transaction = store.machine().begin().unwrap();
    for (key, value) in history.drain_changed() {
        Accounts::set_node_entry(&mut transaction, &key, value.as_deref()).unwrap();
    }
    store.machine().commit(transaction).unwrap();
    store.checkpoint().unwrap();
    drop(store);

    let error = OnDiskStore::<Accounts>::open(dir.path(), &().into()).err().unwrap();
    assert_names_the_encoding(&error, "Cbor");
}

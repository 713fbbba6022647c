//! Tests of which types the snapshot of an in-memory state can hold, and of which snapshots are
//! refused.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

use bytes::Bytes;
use outrigger_replica::{Snapshot, StateStore, StoreError};
use outrigger_wal::{Lsn, Record, RecordFlag};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::entry::Stamp;
use super::snapshot_file::SnapshotFile;
use super::{MachineStore, StateMachine};

trait Held: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Held for T {}

/// A state that holds any values. The tests put them in through [`NEXT`], because a command cannot
/// carry all of these types.
#[derive(Clone, Serialize, Deserialize)]
struct Holder<T>(Vec<T>);

thread_local! {
    static NEXT: std::cell::Cell<Option<Box<dyn std::any::Any>>> = const { std::cell::Cell::new(None) };
}

impl<T> Default for Holder<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Held> StateMachine for Holder<T> {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        self.0 = vec![*NEXT.take().unwrap().downcast().unwrap()];
    }
}

fn set<T: Held>(store: &MachineStore<Holder<T>>, value: T) {
    NEXT.set(Some(Box::new(value)));
    let body = Bytes::from(store.replies.prepare::<()>(None, Stamp::default(), &[]).unwrap().1);
    let lsn = store.applied();
    store.apply(&[Record { lsn, end: Lsn(lsn.0 + 10), flag: RecordFlag::Record, body }]).unwrap();
}

fn load<T: Held>(dir: &Path) -> Result<T, StoreError> {
    MachineStore::<Holder<T>>::open(dir)?.read(|holder| holder.0[0].clone())
}

fn unpack(snapshot: Snapshot) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    snapshot.write_to(dir.path()).unwrap();
    dir
}

fn save<T: Held>(value: T) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::open(dir.path()).unwrap();
    set(&store, value);
    store.checkpoint().unwrap();
    dir
}

#[test]
fn every_flipped_bit_and_every_truncation_of_a_snapshot_is_corruption() {
    let dir = save(5_u64);
    let path = dir.path().join("snapshot");
    let sound = std::fs::read(&path).unwrap();
    for at in 0..sound.len() {
        let flip = |bit: u8| [&sound[..at], &[sound[at] ^ 1 << bit], &sound[at + 1..]].concat();
        for changed in (0..8).map(flip).chain([sound[..at].to_vec()]) {
            std::fs::write(&path, changed).unwrap();
            let loaded = load::<u64>(dir.path());
            assert!(matches!(loaded, Err(StoreError::Corrupt { .. })), "byte {at}: {loaded:?}");
        }
    }
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u64),
    Named { name: String },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Job { attempts: Option<u8> },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Everything {
    document: Value,
    untagged: Vec<Untagged>,
    tagged: Tagged,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    skipped: Option<u8>,
    wide: (u128, i128, f32, char),
    by_pair: HashMap<(u8, String), HashSet<u64>>,
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

#[test]
fn a_snapshot_holds_json_values_untagged_enums_and_the_other_shapes_of_serde() {
    let state = Everything {
        document: json!({"a": [1, -1, 1.0, null, {"b": "c".repeat(10_000)}]}),
        untagged: vec![Untagged::Number(1), Untagged::Named { name: "a".to_owned() }],
        tagged: Tagged::Job { attempts: Some(3) },
        skipped: None,
        wide: (u128::MAX, i128::MIN, 0.1, 'x'),
        by_pair: (0..20).map(|key| ((key, key.to_string()), (0..20).collect())).collect(),
        rest: [("more".to_owned(), json!([true]))].into(),
    };
    assert_eq!(load(save(state.clone()).path()), Ok(state));
}

#[test]
fn a_snapshot_holds_a_unit_inside_a_tagged_or_untagged_enum_and_inside_flatten() {
    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    struct Outcome {
        result: Result<(), String>,
        marker: std::marker::PhantomData<u8>,
        retry: Option<u8>,
    }

    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Job {
        Done(Outcome),
        Flat {
            #[serde(flatten)]
            outcome: Outcome,
        },
        #[serde(untagged)]
        Bare(Outcome),
    }

    let outcome = || Outcome { result: Ok(()), marker: std::marker::PhantomData, retry: None };
    let jobs = vec![Job::Done(outcome()), Job::Flat { outcome: outcome() }, Job::Bare(outcome())];
    assert_eq!(load(save(jobs.clone()).path()), Ok(jobs));
}

#[test]
fn a_snapshot_holds_a_set_that_is_written_as_a_list_in_any_order() {
    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    #[serde(into = "Vec<u32>")]
    struct Listed(HashSet<u32>);

    impl From<Listed> for Vec<u32> {
        fn from(Listed(set): Listed) -> Self {
            set.into_iter().collect()
        }
    }

    let set = Listed((0..100).collect());
    assert_eq!(load(save(set.clone()).path()), Ok(set));
}

#[test]
fn a_new_release_may_swap_fields_and_add_fields_with_defaults() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Before {
        balance: u64,
        limit: u64,
    }

    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    struct After {
        limit: u64,
        balance: u64,
        #[serde(default)]
        is_frozen: bool,
    }

    let dir = save(Before { balance: 5, limit: 1_000 });
    assert_eq!(load(dir.path()), Ok(After { limit: 1_000, balance: 5, is_frozen: false }));
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Known {
    kept: u8,
}

#[derive(Clone, Serialize, Deserialize)]
struct Extended<T> {
    added: T,
    kept: u8,
}

fn load_without_field<T: Held>(added: T) -> Result<Known, StoreError> {
    load(save(Extended { added, kept: 1 }).path())
}

#[test]
fn an_unknown_field_is_skipped_only_if_it_is_empty_or_zero() {
    for empty in [json!(null), json!(false), json!(0), json!(0.0), json!(""), json!([]), json!({})]
    {
        assert_eq!(load_without_field(empty).unwrap(), Known { kept: 1 });
    }
    assert_eq!(load_without_field(Bytes::new()).unwrap(), Known { kept: 1 });

    let filled = [json!(true), json!(-1), json!(0.5), json!("a"), json!([0]), json!({"a": 0})];
    let others = [load_without_field(u128::MAX), load_without_field(Bytes::from("\0"))];
    for loaded in filled.map(load_without_field).into_iter().chain(others) {
        let error = loaded.unwrap_err().to_string();
        assert!(error.contains("`Known` has no field `added`"), "{error}");
    }
}

#[test]
fn an_unknown_field_is_found_inside_every_kind_of_container() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    #[serde(bound = "T: Held")]
    enum Nest<T> {
        Newtype(Option<T>),
        Tuple(u8, Vec<T>),
        Struct { by_key: BTreeMap<u8, (T,)> },
        Large(Large<u8, T>),
    }

    let extended = || Extended { added: 1, kept: 1 };
    for nest in [
        Nest::Newtype(Some(extended())),
        Nest::Tuple(1, vec![extended()]),
        Nest::Struct { by_key: [(1, (extended(),))].into() },
        Nest::Large(numbered([extended()])),
    ] {
        let error = load::<Nest<Known>>(save(nest).path()).unwrap_err().to_string();
        assert!(error.contains("no field `added`"), "{error}");
    }
}

#[test]
fn a_higher_version_may_drop_a_field_but_no_element_of_a_tuple() {
    let dir = tempfile::tempdir().unwrap();
    let file = |version| SnapshotFile::open(dir.path(), version).unwrap();

    file(1).save(Lsn(1), Extended { added: 5, kept: 1 }).unwrap();
    assert!(file(1).load::<Known>().is_err());
    assert_eq!(file(2).load::<Known>().unwrap().unwrap().1, Known { kept: 1 });

    file(1).save(Lsn(1), (1_u8, 2_u8)).unwrap();
    assert!(file(2).load::<(u8,)>().is_err());
}

#[test]
fn the_tag_of_a_struct_is_no_unknown_field() {
    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Labelled {
        kept: u8,
    }

    assert_eq!(load(save(Labelled { kept: 1 }).path()), Ok(Labelled { kept: 1 }));

    let later_field = save(json!({"kept": 1, "role": "Known"}));
    assert!(load::<Known>(later_field.path()).is_err());
}

/// Checks that a state with `unreadable` gets no snapshot, and that this loses nothing.
fn check_refused<T: Held + PartialEq + std::fmt::Debug>(readable: T, unreadable: T) {
    let dir = save(readable.clone());
    let store = MachineStore::open(dir.path()).unwrap();
    set(&store, unreadable);
    assert!(matches!(store.checkpoint(), Err(StoreError::UnreadableSnapshot { .. })));

    assert_eq!(load(unpack(store.snapshot().unwrap()).path()), Ok(readable.clone()));
    assert_eq!(store.checkpointed(), Lsn(10), "the log after it is still needed");
    assert_eq!(load(dir.path()), Ok(readable.clone()));

    set(&store, readable);
    assert_eq!(store.checkpoint(), Ok(Lsn(30)));
}

#[test]
fn a_snapshot_that_cannot_be_decoded_does_not_replace_the_previous_one() {
    let nested = |levels| (0..levels).fold(json!(1), |inner, _| Value::Array(vec![inner]));
    // The parser of `serde_json` accepts 128 levels.
    check_refused(nested(128), nested(300));
}

#[test]
fn a_snapshot_that_decodes_to_another_state_does_not_replace_the_previous_one() {
    check_refused(Some(Some(1_u8)), Some(None));
    check_refused(Some(json!(1)), Some(Value::Null));
    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    struct Misnamed {
        #[serde(default, rename(serialize = "written"))]
        read: u64,
    }

    check_refused(Misnamed { read: 0 }, Misnamed { read: 1 });
}

#[test]
fn a_snapshot_that_this_program_cannot_decode_is_not_corrupt_and_stays() {
    let dir = save("text".to_owned());
    assert!(matches!(load::<Tagged>(dir.path()), Err(StoreError::Other { .. })));
    assert_eq!(load(dir.path()), Ok("text".to_owned()));
}

#[test]
fn others_get_the_file_of_the_latest_snapshot_even_if_it_is_replaced_meanwhile() {
    // It takes several buffers and syncs.
    let long = "x".repeat(9 << 20);
    let dir = save(long.clone());
    let store = MachineStore::open(dir.path()).unwrap();
    set(&store, "later".to_owned());

    let files = store.snapshot().unwrap();
    assert_eq!((files.at(), store.checkpoint()), (Lsn(10), Ok(Lsn(20))));
    assert!(load(unpack(files).path()) == Ok(long));
    assert_eq!(dir.path().join("outrigger-snapshots").read_dir().unwrap().count(), 0);
}

#[test]
fn a_snapshot_that_has_rotted_is_written_again_for_others() {
    let dir = save(5_u64);
    let store = MachineStore::<Holder<u64>>::open(dir.path()).unwrap();
    std::fs::write(dir.path().join("snapshot"), [7; 100]).unwrap();
    assert!(matches!(store.verify(&mut |_| true), Err(StoreError::Corrupt { .. })));

    assert_eq!(load(unpack(store.snapshot().unwrap()).path()), Ok(5_u64));
    assert_eq!(store.verify(&mut |_| true), Ok(()));
}

#[test]
fn a_snapshot_that_has_rotted_is_written_again_if_nothing_replaces_its_store() {
    let dir = save(5_u64);
    let store = MachineStore::<Holder<u64>>::open(dir.path()).unwrap();
    std::fs::write(dir.path().join("snapshot"), [7; 100]).unwrap();

    assert!(matches!(store.verify(&mut |_| true), Err(StoreError::Corrupt { .. })));
    assert_eq!(store.verify(&mut |_| true), Ok(()));
    assert_eq!(load(dir.path()), Ok(5_u64));
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(bound = "K: Held, V: Held")]
struct Large<K: Ord, V>(#[serde(with = "super::large_map")] BTreeMap<K, V>);

fn numbered<V>(values: impl IntoIterator<Item = V>) -> Large<u8, V> {
    Large((0..).zip(values).collect())
}

#[test]
fn a_large_map_comes_back_whole_and_is_encoded_like_any_map() {
    let nested = numbered([3, 0, 1, 4].map(|length| numbered(0_u8..length)));
    assert_eq!(load(save(nested.clone()).path()), Ok(nested));
    assert_eq!(load(save(numbered(0..9).0).path()), Ok(numbered(0..9)));
}

#[test]
fn any_entry_of_a_large_map_that_decodes_to_another_one_is_found() {
    let sound = [Some(Some(1_u8)); 3];
    for index in 0..sound.len() {
        let mut lossy = sound;
        lossy[index] = Some(None);
        check_refused(numbered(sound), numbered(lossy));
        check_refused(numbered([]), numbered([numbered(sound), numbered(lossy)]));
    }
}

#[test]
fn keys_of_a_large_map_that_a_restart_would_merge_are_found() {
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
    struct Key {
        #[serde(skip)]
        version: u8,
    }

    let versions = |count| Large((0..count).map(|version| (Key { version }, 0_u8)).collect());
    check_refused(versions(1), versions(2));
}

#[test]
fn a_snapshot_is_written_again_after_its_directory_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = MachineStore::<Holder<u64>>::open(dir.path()).unwrap();
    set(&store, 42);
    store.checkpoint().unwrap();
    std::fs::remove_dir_all(dir.path()).unwrap();

    assert_eq!(load::<u64>(unpack(store.snapshot().unwrap()).path()), Ok(42));
    assert_eq!(load::<u64>(dir.path()), Ok(42));
}

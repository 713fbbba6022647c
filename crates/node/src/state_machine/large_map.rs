//! Lets a node check the snapshot of a large map without building a second map.
//!
//! A node verifies each snapshot by decoding it. That takes as much memory as the state itself,
//! even if the state is cheap to clone. A map field with `#[serde(with = "outrigger::large_map")]`
//! is verified entry by entry instead: each entry is decoded from the file, compared, and dropped.
//! The field is encoded like any other map, so you can add the attribute to an existing state.
//!
//! By using the attribute, you guarantee three things that the node can no longer verify:
//!
//! - The map keeps every entry that has a distinct key. A bounded cache, for example, does not.
//! - A clone of the map keeps its entries as they were, so they contain no shared `Mutex` or atomic.
//! - The types that contain the field do not inspect or transform the map while they are
//!   deserialized, because during verification the map has only one entry. A derived `Deserialize`
//!   without `from`, `try_from` or `untagged` meets this requirement.

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{self, DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use super::encoding::decode_state;
use super::fingerprint::{fingerprint, unordered_fingerprint};

thread_local! {
    /// Within [`abridged`], the sum of the fingerprints of the entries that were left out.
    static LEFT_OUT: Cell<Option<u64>> = const { Cell::new(None) };
    static OMISSION: Cell<Option<Omission>> = const { Cell::new(None) };
}

/// What becomes of the entries while large maps are encoded without them.
#[derive(Clone, Copy)]
enum Omission {
    Skipped { has_met_map: bool, stand_in: StandIn },
    Hashed { sum: u64 },
}

/// What is encoded in the place of a map whose entries are skipped.
#[derive(Clone, Copy)]
pub(super) enum StandIn {
    Nothing,
    /// This shows if entries are in the wrong map, but differs in an [`abridged`] copy.
    Length,
}

/// Encodes the entries of a map.
///
/// # Errors
/// An entry cannot be encoded.
pub fn serialize<'a, M, K, V, S>(map: &'a M, serializer: S) -> Result<S::Ok, S::Error>
where
    &'a M: IntoIterator<Item = (&'a K, &'a V)>,
    K: Serialize + DeserializeOwned + Eq + 'a,
    V: Serialize + 'a,
    S: Serializer,
{
    // It is taken, so that the maps inside these entries stay whole.
    match OMISSION.take() {
        Some(Omission::Skipped { stand_in, .. }) => {
            OMISSION.set(Some(Omission::Skipped { has_met_map: true, stand_in }));
            return match stand_in {
                StandIn::Nothing => serializer.serialize_unit(),
                StandIn::Length => map.into_iter().size_hint().serialize(serializer),
            };
        }
        Some(Omission::Hashed { sum }) => {
            // Each map is hashed as a whole, so that it matters which entries share one.
            let hash = fingerprint(&WholeMap(map, PhantomData)).map_err(ser::Error::custom)?;
            OMISSION.set(Some(Omission::Hashed { sum: sum.wrapping_add(hash) }));
            return serializer.serialize_unit();
        }
        None => {}
    }

    let Some(mut left_out) = LeftOut::take() else { return serializer.collect_map(map) };

    let mut first = None;
    let mut encoded_key = Vec::new();
    for (key, value) in map {
        // Keys that come back equal to themselves still differ from each other, so a restart loses
        // no entry when it builds the map.
        encoded_key.clear();
        ciborium::into_writer(key, &mut encoded_key).map_err(ser::Error::custom)?;
        let decoded = decode_state::<K>(&*encoded_key, encoded_key.len() as u64);
        if decoded.map_err(ser::Error::custom)? != *key {
            return Err(ser::Error::custom("a key of a large map decodes to another key"));
        }

        match first {
            None => first = Some((key, value)),
            Some(_) => {
                left_out.add(unordered_fingerprint(&(key, value)).map_err(ser::Error::custom)?)
            }
        }
    }
    serializer.collect_map(first)
}

struct WholeMap<'a, M, K, V>(&'a M, PhantomData<(K, V)>);

impl<'a, M, K: Serialize + 'a, V: Serialize + 'a> Serialize for WholeMap<'a, M, K, V>
where
    &'a M: IntoIterator<Item = (&'a K, &'a V)>,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0)
    }
}

/// Decodes entries, and collects them into a map.
///
/// # Errors
/// An entry cannot be decoded.
pub fn deserialize<'de, M, K, V, D>(deserializer: D) -> Result<M, D::Error>
where
    M: FromIterator<(K, V)>,
    for<'a> &'a M: IntoIterator<Item = (&'a K, &'a V)>,
    K: Serialize + Deserialize<'de>,
    V: Serialize + Deserialize<'de>,
    D: Deserializer<'de>,
{
    deserializer.deserialize_map(Entries::<M, K, V>(PhantomData))
}

struct Entries<M, K, V>(PhantomData<(M, K, V)>);

impl<'de, M, K, V> Visitor<'de> for Entries<M, K, V>
where
    M: FromIterator<(K, V)>,
    K: Serialize + Deserialize<'de>,
    V: Serialize + Deserialize<'de>,
{
    type Value = M;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<M, A::Error> {
        let mut entries = std::iter::from_fn(|| access.next_entry::<K, V>().transpose()).fuse();
        let Some(mut left_out) = LeftOut::take() else { return entries.collect() };

        let first = entries.next().transpose()?;
        for entry in entries {
            left_out.add(unordered_fingerprint(&entry?).map_err(de::Error::custom)?);
        }
        Ok(first.into_iter().collect())
    }
}

/// Runs `work`, in which each large map is encoded and decoded as its first entry alone. That one
/// shows that the map arrives in the right field. Also returns a fingerprint of all other entries.
pub(super) fn abridged<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let _scope = Scope;
    LEFT_OUT.set(Some(0));
    let done = work();
    (done, LEFT_OUT.get().unwrap_or_default())
}

/// Runs `work`, in which large maps are encoded without entries. Also returns whether there was one.
pub(super) fn without_entries<T>(stand_in: StandIn, work: impl FnOnce() -> T) -> (T, bool) {
    let _scope = Scope;
    OMISSION.set(Some(Omission::Skipped { has_met_map: false, stand_in }));
    let done = work();
    (done, matches!(OMISSION.get(), Some(Omission::Skipped { has_met_map: true, .. })))
}

/// As [`without_entries`], but also returns a fingerprint of the entries.
pub(super) fn hashing_entries<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let _scope = Scope;
    OMISSION.set(Some(Omission::Hashed { sum: 0 }));
    let done = work();
    match OMISSION.get() {
        Some(Omission::Hashed { sum }) => (done, sum),
        _ => (done, 0),
    }
}

/// Ends each mode after a panic too, because the thread goes on to write snapshots.
struct Scope;

impl Drop for Scope {
    fn drop(&mut self) {
        LEFT_OUT.set(None);
        OMISSION.set(None);
    }
}

/// The sum, while one map adds to it. Maps inside that one's entries do not find it, and stay whole.
struct LeftOut(u64);

impl LeftOut {
    fn take() -> Option<Self> {
        LEFT_OUT.take().map(Self)
    }

    const fn add(&mut self, fingerprint: u64) {
        self.0 = self.0.wrapping_add(fingerprint);
    }
}

impl Drop for LeftOut {
    fn drop(&mut self) {
        LEFT_OUT.set(Some(self.0));
    }
}

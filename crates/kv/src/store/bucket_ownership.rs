//! Bucket ownership: which buckets of rows a shard owns. It is part of the replicated state, like
//! the rows.
//!
//! A shard owns a bucket unless its log records otherwise. An [`OwnershipChange`] is a record of
//! the shard's own log, so every replica knows it. A replica that is promoted, rebuilt or restarted
//! knows it before it serves.
//!
//! Each change names a version of the cluster's bucket map, or a migration token. Both only
//! increase, so a change that arrives late has no effect.
//!
//! Guarantees:
//! - A write after the record that releases its bucket has no effect and gets no status.
//! - A migration changes rows only while their bucket is not owned here, and only under the latest
//!   token.
//! - No write is appended after a release, if each writer first calls
//!   [`BucketOwnership::may_write`] and each release is preceded by [`BucketOwnership::freeze`].

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use outrigger_net::CodecError;
use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use serde::{Deserialize, Serialize};

use super::OWNERSHIP_PREFIX;
use crate::bucket_hash::Bucket;
use crate::buckets::MapVersion;
use crate::encoding::STORED;

/// Maximum number of changed keys that are tracked during a transfer of rows. With more changes the
/// transfer starts over.
const MAX_TRACKED: usize = 1 << 16;
/// Maximum size of these keys in total, in bytes.
const MAX_TRACKED_BYTES: usize = 8 << 20;

/// Identifies one attempt to move buckets. A later attempt has a greater token.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize,
)]
pub struct MoveToken {
    /// Number of the coordinator's epoch.
    pub epoch: u64,
    /// Number of the attempt within that epoch.
    pub number: u64,
}

/// A change of the ownership of a bucket, as a record of the shard's log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum OwnershipChange {
    /// The shard no longer owns the bucket. Only the migration with `token` may delete its rows.
    Release {
        /// Version of the bucket map that takes the bucket away.
        map_version: u64,
        /// Token of the migration that may delete the rows.
        token: MoveToken,
    },
    /// The shard does not own the bucket yet, and only the migration with `token` may insert rows.
    /// This has no effect once the shard has acquired the bucket.
    Receive {
        /// Token of the migration that may insert the rows.
        token: MoveToken,
    },
    /// The shard owns the bucket.
    Acquire {
        /// Version of the bucket map that assigns the bucket.
        map_version: u64,
    },
}

/// Whether a shard owns a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Ownership {
    /// The shard has owned it since this version of the bucket map.
    OwnedSince(u64),
    /// The shard does not own it.
    NotOwned {
        /// Version of the bucket map that took it away; 0 if the shard never owned it.
        map_version: u64,
        /// Token of the migration that may insert or delete the rows.
        token: MoveToken,
    },
}

impl Ownership {
    /// Returns the ownership that results from a change.
    fn after_change(known: Option<Self>, change: OwnershipChange) -> Option<Self> {
        match change {
            OwnershipChange::Release { map_version, token } => match known {
                Some(Self::OwnedSince(since)) if since >= map_version => known,
                Some(Self::OwnedSince(_)) | None => Some(Self::NotOwned { map_version, token }),
                Some(Self::NotOwned { map_version: released, token: latest }) => {
                    Some(Self::NotOwned {
                        map_version: released.max(map_version),
                        token: latest.max(token),
                    })
                }
            },
            OwnershipChange::Receive { token } => match known {
                None => Some(Self::NotOwned { map_version: 0, token }),
                Some(Self::NotOwned { map_version, token: latest }) => {
                    Some(Self::NotOwned { map_version, token: latest.max(token) })
                }
                Some(Self::OwnedSince(_)) => known,
            },
            OwnershipChange::Acquire { map_version } => match known {
                Some(Self::NotOwned { map_version: released, .. }) if released >= map_version => {
                    known
                }
                Some(Self::NotOwned { .. }) | None => Some(Self::OwnedSince(map_version)),
                // The release of a cancelled handoff may still arrive, and must have no effect.
                Some(Self::OwnedSince(since)) => Some(Self::OwnedSince(since.max(map_version))),
            },
        }
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, OwnershipError> {
        STORED.decode(value).map_err(|error| match error {
            CodecError::UnknownVersion { found, known } if found > known => {
                OwnershipError::NewerFormat { found }
            }
            _ => OwnershipError::Malformed,
        })
    }
}

/// An error of decoding the exported ownership of a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OwnershipError {
    /// The pair is malformed.
    #[error("the ownership record of a bucket is malformed")]
    Malformed,
    /// A newer release wrote the pair.
    #[error(
        "the ownership record of a bucket has version {found}, which is newer than this release \
         supports ({}); upgrade this replica",
        STORED.version
    )]
    NewerFormat {
        /// Version of the pair.
        found: u8,
    },
}

impl From<OwnershipError> for StoreError {
    fn from(error: OwnershipError) -> Self {
        Self::other(format_args!("cannot read the ownership of a bucket: {error}"))
    }
}

#[derive(Clone, Debug, Default)]
struct Table {
    buckets: BTreeMap<u16, Ownership>,
    /// Grows with each change.
    version: u64,
    /// Buckets that changed since the last call of [`BucketOwnership::drain_changed`].
    changed: BTreeSet<u16>,
}

/// Keys that changed while rows are transferred, each with the LSN of its last change.
#[derive(Debug)]
struct ChangeTracker {
    token: MoveToken,
    buckets: BTreeSet<u16>,
    keys: BTreeMap<Bytes, Lsn>,
    bytes: usize,
}

/// The bucket ownership of one shard, at its applied LSN.
#[derive(Debug, Default)]
pub struct BucketOwnership {
    table: RwLock<Table>,
    /// Number of release records for each bucket that are not applied yet. Not part of the state.
    frozen: RwLock<BTreeMap<u16, usize>>,
    /// Present only while rows are transferred from here. Not part of the state, and lost with the
    /// process.
    tracker: Mutex<Option<ChangeTracker>>,
    is_tracking: AtomicBool,
}

/// Prevents changes of the ownership while it exists.
#[must_use = "the ownership is fixed only while this guard exists"]
#[derive(Debug)]
pub struct OwnershipGuard<'a> {
    _frozen: RwLockReadGuard<'a, BTreeMap<u16, usize>>,
    _table: RwLockReadGuard<'a, Table>,
}

/// Refuses writes to some buckets while it exists.
#[must_use = "writes are accepted again once this guard is dropped"]
#[derive(Debug)]
pub struct FrozenBuckets<'a> {
    ownership: &'a BucketOwnership,
    buckets: Vec<u16>,
}

impl Drop for FrozenBuckets<'_> {
    fn drop(&mut self) {
        let mut frozen = self.ownership.frozen.write();
        for bucket in &self.buckets {
            // Another record that releases the same bucket may still be pending.
            match frozen.get(bucket).map_or(0, |records| records.saturating_sub(1)) {
                0 => frozen.remove(bucket),
                left => frozen.insert(*bucket, left),
            };
        }
    }
}

/// Version of the ownership at the time of a read. The rows were readable as long as the version is
/// unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnershipVersion(u64);

/// The changed keys are not all known, so the transfer of rows must start over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the changed rows are not tracked under this token; the transfer must start over")]
pub struct NotTracked;

impl Clone for BucketOwnership {
    /// Clones the ownership alone, without tracked keys and pending releases.
    fn clone(&self) -> Self {
        Self { table: RwLock::new(self.table.read().clone()), ..Self::default() }
    }
}

impl Table {
    fn set(&mut self, bucket: u16, ownership: Option<Ownership>) {
        let Some(ownership) = ownership else { return };
        if self.buckets.insert(bucket, ownership) != Some(ownership) {
            self.version = self.version.wrapping_add(1);
            self.changed.insert(bucket);
        }
    }

    fn owns(&self, bucket: u16) -> bool {
        !matches!(self.buckets.get(&bucket), Some(Ownership::NotOwned { .. }))
    }

    fn owns_row(&self, key: &[u8]) -> bool {
        !matches!(find(&self.buckets, key), Some(Ownership::NotOwned { .. }))
    }
}

/// Returns the entry for the bucket of a row.
fn find<'a, T>(entries: &'a BTreeMap<u16, T>, key: &[u8]) -> Option<&'a T> {
    entries.get(&bucket_like(*entries.keys().next()?, key)?)
}

/// Returns the bucket of a row. A shard has no bucket map, but the number of any other bucket
/// implies the bucket count.
fn bucket_like(any: u16, key: &[u8]) -> Option<u16> {
    Some(Bucket::new(any)?.count().bucket_of(key).number())
}

impl BucketOwnership {
    /// Returns the ownership of a bucket. `None` means that the log says nothing about the bucket,
    /// so the shard owns it.
    #[must_use]
    pub fn get(&self, bucket: u16) -> Option<Ownership> {
        self.table.read().buckets.get(&bucket).copied()
    }

    /// Returns all buckets that the log says something about.
    #[must_use]
    pub fn list(&self) -> Vec<(u16, Ownership)> {
        self.table.read().buckets.iter().map(|(bucket, ownership)| (*bucket, *ownership)).collect()
    }

    /// Checks whether rows with all of these keys may be written under this version of the bucket
    /// map. If so, returns a guard that keeps the ownership unchanged. `None` skips the check of
    /// the version, because the client chose the shard itself.
    pub fn may_write<'k>(
        &self,
        mut keys: impl Iterator<Item = &'k Bytes>,
        map_version: Option<MapVersion>,
    ) -> Option<(OwnershipGuard<'_>, OwnershipVersion)> {
        let frozen = self.frozen.read();
        let table = self.table.read();

        let is_writable = |key: &Bytes| {
            if find(&frozen, key).is_some() {
                return false;
            }

            match find(&table.buckets, key) {
                None => true,
                Some(Ownership::OwnedSince(since)) => {
                    map_version.is_none_or(|version| *since <= version.0)
                }
                Some(Ownership::NotOwned { .. }) => false,
            }
        };
        if !keys.all(is_writable) {
            return None;
        }

        let version = OwnershipVersion(table.version);
        Some((OwnershipGuard { _frozen: frozen, _table: table }, version))
    }

    /// Refuses writes to those buckets that `change` would release, until the returned guard is
    /// dropped. A write after the release record would have no effect. Hold the guard from before
    /// the record is appended until it is applied, or until appending it has failed.
    ///
    /// Blocks until all guards of [`may_write`](Self::may_write) are dropped.
    pub fn freeze(
        &self,
        buckets: impl IntoIterator<Item = u16>,
        change: OwnershipChange,
    ) -> FrozenBuckets<'_> {
        let mut frozen = self.frozen.write();
        let table = self.table.read();
        let is_released = |bucket: &u16| {
            let known = table.buckets.get(bucket).copied();
            matches!(Ownership::after_change(known, change), Some(Ownership::NotOwned { .. }))
        };
        let buckets: Vec<u16> = buckets.into_iter().filter(is_released).collect();
        for bucket in &buckets {
            let records = frozen.entry(*bucket).or_default();
            *records = records.saturating_add(1);
        }
        FrozenBuckets { ownership: self, buckets }
    }

    /// Returns the version of the ownership if the row at `key` may be read.
    #[must_use]
    pub fn may_read(&self, key: &[u8]) -> Option<OwnershipVersion> {
        let table = self.table.read();
        table.owns_row(key).then_some(OwnershipVersion(table.version))
    }

    /// Returns the version of the ownership if the rows of all buckets that `wanted` selects may be
    /// read.
    #[must_use]
    pub fn may_read_all(&self, wanted: impl Fn(u16) -> bool) -> Option<OwnershipVersion> {
        let table = self.table.read();
        let mut listed = table.buckets.keys();
        let owns_all = listed.all(|bucket| !wanted(*bucket) || table.owns(*bucket));
        owns_all.then_some(OwnershipVersion(table.version))
    }

    /// Returns whether the ownership is unchanged since `version`, which proves that everything read
    /// since then was owned here.
    #[must_use]
    pub fn is_unchanged_since(&self, version: OwnershipVersion) -> bool {
        self.table.read().version == version.0
    }

    /// Returns whether the shard owns the buckets of all these keys.
    pub(super) fn owns_all<'k>(&self, mut keys: impl Iterator<Item = &'k Bytes>) -> bool {
        let table = self.table.read();
        keys.all(|key| table.owns_row(key))
    }

    /// Returns whether the migration with `token` may change the row at `key`.
    #[must_use]
    pub fn accepts_moved_row(&self, key: &[u8], token: MoveToken) -> bool {
        let found = find(&self.table.read().buckets, key).copied();
        matches!(found, Some(Ownership::NotOwned { token: latest, .. }) if latest == token)
    }

    /// Applies a change from a record of the log.
    pub fn apply_change(&self, bucket: u16, change: OwnershipChange) {
        let mut table = self.table.write();
        let known = table.buckets.get(&bucket).copied();
        table.set(bucket, Ownership::after_change(known, change));
    }

    /// Starts to track changed keys of these buckets. This replaces any earlier tracking.
    pub fn track_changes(&self, token: MoveToken, buckets: BTreeSet<u16>) {
        let mut slot = self.tracker.lock();
        *slot = Some(ChangeTracker { token, buckets, keys: BTreeMap::new(), bytes: 0 });
        self.is_tracking.store(true, Ordering::Release);
    }

    /// Tracks the change of a row, if its bucket is tracked.
    pub fn record_row_change(&self, key: &Bytes, at: Lsn) {
        if !self.is_tracking.load(Ordering::Acquire) {
            return;
        }

        let mut slot = self.tracker.lock();
        let Some(tracker) = slot.as_mut() else { return };
        let bucket = tracker.buckets.first().and_then(|any| bucket_like(*any, key));
        if !bucket.is_some_and(|bucket| tracker.buckets.contains(&bucket)) {
            return;
        }

        // Cloned, because a slice would keep the whole block in memory.
        if tracker.keys.insert(Bytes::copy_from_slice(key), at).is_none() {
            tracker.bytes = tracker.bytes.saturating_add(key.len());
        }

        if tracker.keys.len() > MAX_TRACKED || tracker.bytes > MAX_TRACKED_BYTES {
            *slot = None;
            self.is_tracking.store(false, Ordering::Release);
        }
    }

    /// Removes up to `limit` changed keys and returns them, with the number of keys that remain.
    /// Only changes in records before `visible` count. The caller reads the current values itself.
    ///
    /// # Errors
    /// Returns `NotTracked` if no keys are tracked under this token any more.
    pub fn take_changed(
        &self,
        token: MoveToken,
        visible: Lsn,
        limit: usize,
    ) -> Result<(Vec<Bytes>, usize), NotTracked> {
        let mut slot = self.tracker.lock();
        let tracker = slot.as_mut().filter(|tracker| tracker.token == token).ok_or(NotTracked)?;

        // ORDER: a key stays tracked until readers can see its change, because otherwise the old
        // value of its row would be copied.
        let due = tracker.keys.iter().filter(|(_, at)| **at < visible).take(limit);
        let due: Vec<_> = due.map(|(key, _)| key.clone()).collect();
        for key in &due {
            tracker.keys.remove(key);
            tracker.bytes = tracker.bytes.saturating_sub(key.len());
        }
        Ok((due, tracker.keys.len()))
    }

    /// Puts back keys that were taken but not read.
    pub fn put_back(&self, token: MoveToken, keys: Vec<Bytes>) {
        let mut slot = self.tracker.lock();
        let Some(tracker) = slot.as_mut().filter(|tracker| tracker.token == token) else { return };
        for key in keys {
            let bytes = key.len();
            if let Entry::Vacant(free) = tracker.keys.entry(key) {
                free.insert(Lsn::ZERO);
                tracker.bytes = tracker.bytes.saturating_add(bytes);
            }
        }
    }

    /// Returns the exported pairs, in key order.
    #[must_use]
    pub fn export(&self) -> Vec<(Bytes, Bytes)> {
        let table = self.table.read();
        table
            .buckets
            .iter()
            .map(|(bucket, ownership)| (export_key(*bucket), STORED.encode(ownership)))
            .collect()
    }

    /// Returns the exported pairs that changed since the last call.
    pub fn drain_changed(&self) -> Vec<(Bytes, Bytes)> {
        if self.table.read().changed.is_empty() {
            return Vec::new();
        }

        let mut table = self.table.write();
        let changed = std::mem::take(&mut table.changed);
        let changes = changed.into_iter().filter_map(|bucket| {
            let ownership = table.buckets.get(&bucket)?;
            Some((export_key(bucket), STORED.encode(ownership)))
        });
        changes.collect()
    }

    /// Imports one exported pair.
    ///
    /// # Errors
    /// Fails if the pair is malformed, or of a newer release.
    pub fn import(&self, key: &[u8], value: &[u8]) -> Result<(), OwnershipError> {
        let &[prefix, high, low] = key else { return Err(OwnershipError::Malformed) };
        let ownership = Ownership::decode(value)?;
        let bucket = u16::from_be_bytes([high, low]);
        if prefix != OWNERSHIP_PREFIX || Bucket::new(bucket).is_none() {
            return Err(OwnershipError::Malformed);
        }

        self.table.write().set(bucket, Some(ownership));
        Ok(())
    }
}

fn export_key(bucket: u16) -> Bytes {
    let mut key = BytesMut::with_capacity(3);
    key.put_u8(OWNERSHIP_PREFIX);
    key.put_u16(bucket);
    key.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket_of(key: &[u8]) -> u16 {
        crate::bucket_hash::BucketCount::MAX.bucket_of(key).number()
    }

    const fn token(number: u64) -> MoveToken {
        MoveToken { epoch: 1, number }
    }

    fn after_changes(changes: &[OwnershipChange]) -> Option<Ownership> {
        changes.iter().fold(None, |known, change| Ownership::after_change(known, *change))
    }

    #[test]
    fn late_ownership_changes_are_ignored() {
        let release =
            |at, number| OwnershipChange::Release { map_version: at, token: token(number) };
        let acquire = |since| OwnershipChange::Acquire { map_version: since };
        let receive = |number| OwnershipChange::Receive { token: token(number) };
        let not_owned =
            |at, number| Some(Ownership::NotOwned { map_version: at, token: token(number) });

        // Released, and acquired again under a later map.
        assert_eq!(after_changes(&[release(3, 1), acquire(5)]), Some(Ownership::OwnedSince(5)));
        assert_eq!(
            after_changes(&[release(3, 1), acquire(5), release(3, 1)]),
            Some(Ownership::OwnedSince(5))
        );
        assert_eq!(
            after_changes(&[release(3, 1), acquire(5), receive(9)]),
            Some(Ownership::OwnedSince(5))
        );

        // A handoff is cancelled before its release arrives.
        assert_eq!(
            after_changes(&[acquire(2), acquire(5), release(3, 1)]),
            Some(Ownership::OwnedSince(5))
        );

        // Released once more, which outdates the first acquisition.
        let twice = [release(3, 1), acquire(5), release(7, 2)];
        assert_eq!(after_changes(&twice), not_owned(7, 2));
        assert_eq!(after_changes(&[&twice[..], &[acquire(5)]].concat()), not_owned(7, 2));
        assert_eq!(after_changes(&[&twice[..], &[receive(1)]].concat()), not_owned(7, 2));
        assert_eq!(after_changes(&[&twice[..], &[release(3, 1)]].concat()), not_owned(7, 2));
        assert_eq!(after_changes(&[&twice[..], &[receive(4)]].concat()), not_owned(7, 4));
    }

    #[test]
    fn writes_under_an_outdated_bucket_map_are_refused() {
        let ownership = BucketOwnership::default();
        let key = Bytes::from_static(b"key");
        let may_write =
            |map_version| ownership.may_write([&key].into_iter(), map_version).is_some();
        assert!(may_write(Some(MapVersion(1))));

        ownership.apply_change(
            bucket_of(&key),
            OwnershipChange::Release { map_version: 3, token: token(1) },
        );
        assert!(!may_write(Some(MapVersion(1))));
        assert!(!may_write(Some(MapVersion(9))));
        assert!(ownership.may_read(&key).is_none());

        ownership.apply_change(bucket_of(&key), OwnershipChange::Acquire { map_version: 5 });
        assert!(!may_write(Some(MapVersion(4))));
        assert!(may_write(Some(MapVersion(5))));
        assert!(may_write(None));
    }

    #[test]
    fn writes_are_refused_while_a_bucket_release_is_pending() {
        let ownership = BucketOwnership::default();
        let key = Bytes::from_static(b"key");
        let may_write =
            |map_version| ownership.may_write([&key].into_iter(), map_version).is_some();
        let release = |at| OwnershipChange::Release { map_version: at, token: token(at) };
        let freeze = |change| ownership.freeze([bucket_of(&key)], change);
        let first = freeze(release(3));
        let second = freeze(release(4));

        assert!(!may_write(None));
        assert!(!may_write(Some(MapVersion(9))));
        assert!(ownership.may_read(&key).is_some());

        // The first release could not be appended.
        drop(first);
        assert!(!may_write(None));
        assert!(ownership.clone().may_write([&key].into_iter(), None).is_some());

        ownership.apply_change(bucket_of(&key), release(4));
        drop(second);
        assert!(!may_write(None), "the release was applied");

        ownership.apply_change(bucket_of(&key), OwnershipChange::Acquire { map_version: 5 });

        // Outdated changes release nothing.
        let _late = (freeze(release(3)), freeze(OwnershipChange::Receive { token: token(9) }));
        assert!(may_write(Some(MapVersion(5))));

        let pending = freeze(release(7));
        assert!(!may_write(Some(MapVersion(5))));
        drop(pending);
        assert!(may_write(Some(MapVersion(5))));
    }

    #[test]
    fn exported_ownership_is_imported_and_malformed_pairs_are_refused() {
        let ownership = BucketOwnership::default();
        ownership.apply_change(7, OwnershipChange::Release { map_version: 3, token: token(1) });
        ownership.apply_change(1023, OwnershipChange::Acquire { map_version: 5 });

        let pairs = ownership.export();
        let replica = BucketOwnership::default();
        assert!(pairs.is_sorted());

        for (key, value) in &pairs {
            replica.import(key, value).unwrap();
            assert_eq!(replica.import(&key[..2], value), Err(OwnershipError::Malformed));
            for len in 0..value.len() {
                assert!(replica.import(key, &value[..len]).is_err());
            }
        }

        assert_eq!(replica.export(), pairs);
        assert_eq!(replica.drain_changed(), pairs);
        assert!(replica.drain_changed().is_empty());
    }

    #[test]
    fn writes_after_a_bucket_release_have_no_effect_and_no_status() {
        use super::super::{ClientId, ClientSessions, Op, Write, WriteStatus, decide};
        use outrigger_wal::{Record, RecordFlag};

        let ownership = BucketOwnership::default();
        let mut sessions = ClientSessions::default();
        let mut changes = Vec::new();
        let key = Bytes::from_static(b"key");
        let put = Op::Put { key: key.clone(), value: Bytes::new() };
        let write = Write { client: ClientId(1), sequence: 1, op: put };
        let change = OwnershipChange::Release { map_version: 3, token: token(1) };
        let release = Write::unnamed(Op::ChangeOwnership { bucket: bucket_of(&key), change });

        for (lsn, write) in [(10, release), (20, write)] {
            let body = write.encode().unwrap();
            let record =
                Record { lsn: Lsn(lsn), end: Lsn(lsn + 10), flag: RecordFlag::Record, body };
            decide(&mut sessions, &ownership, &[record], &mut changes).unwrap();
        }

        assert!(changes.is_empty());
        assert_eq!(sessions.status(ClientId(1), 1), WriteStatus::Unknown);
    }
}

//! Restore of the new store while ranges still arrive. A replica without any state gets them in key
//! order.
//!
//! The pairs are hashed on their way into the store. If a range does not follow the previous one,
//! this restore is abandoned, and the store is built from the stored chunks at the end.
//! [`RestoreSink`] inserts the pairs.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use crate::store::{KeyRange, Pair, StateStore, StoreError};

/// A store that receives pairs while others are still being fetched. If it is dropped early,
/// nothing of it is used.
pub trait RestoreSink: Send {
    /// Takes the next pairs, in key order. Blocks while too many pairs are queued. Returns `false`
    /// after a failure, which [`RestoreSink::finish`] then returns.
    fn take(&mut self, pairs: Vec<Pair>) -> bool;

    /// Returns the store with all pairs, which are durable.
    fn finish(self: Box<Self>) -> Result<Arc<dyn StateStore>, StoreError>;
}

/// A complete store.
pub(super) struct RestoredStore {
    pub(super) store: Arc<dyn StateStore>,
    /// Hash of everything that went into it.
    pub(super) hash: u128,
}

/// The restore of a store in progress.
pub(super) struct StreamingRestore {
    sink: Box<dyn RestoreSink>,
    /// Start of the next range; `None` after the last one.
    next: Option<Bytes>,
    hasher: Xxh3,
}

impl StreamingRestore {
    pub(super) fn new(sink: Box<dyn RestoreSink>) -> Self {
        Self { sink, next: Some(Bytes::new()), hasher: Xxh3::new() }
    }

    /// Takes the pairs of a range, and their encoded bytes. Returns `false` if the restore cannot
    /// be used any more.
    pub(super) fn take(&mut self, range: &KeyRange, pairs: Vec<Pair>, encoded: &[u8]) -> bool {
        if self.next.as_ref() != Some(&range.from) {
            return false;
        }
        self.next.clone_from(&range.to);
        self.hasher.update(encoded);
        pairs.is_empty() || self.sink.take(pairs)
    }

    /// Returns the store, or `None` if ranges are missing.
    pub(super) fn finish(self) -> Option<Result<RestoredStore, StoreError>> {
        if self.next.is_some() {
            return None;
        }

        let hash = self.hasher.digest128();
        Some(self.sink.finish().map(|store| RestoredStore { store, hash }))
    }
}

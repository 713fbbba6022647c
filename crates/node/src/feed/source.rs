//! What a feed needs from whoever runs the replica.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use outrigger_replica::Replica;
use outrigger_wal::{Lsn, Record};
use tokio::runtime::Handle;

use crate::Error;
use crate::overload::Limit;
use crate::process::BoxFuture;

/// The owner of a log whose changes have the type `T`. It may replace its replica at any time.
pub(crate) trait FeedSource<T>: Send + Sync {
    /// A rebuild waits for the holders of the result, so it must not be held during a long wait.
    fn open_log(&self) -> Option<Box<dyn OpenLog<T>>>;

    /// As [`StateHandle::changed`](crate::StateHandle::changed).
    fn changed(&self, seen: Lsn) -> BoxFuture<'_, Result<Lsn, Error>>;

    /// Waits until other replicas may have changes that this one will not get soon, and returns why.
    fn until_stale(&self) -> BoxFuture<'_, String>;

    /// Makes one attempt to learn an LSN that covers everything committed before this call.
    fn read_index(&self) -> BoxFuture<'_, Result<Lsn, Error>>;

    fn feeds(&self) -> &Arc<Limit>;

    /// Returns the runtime whose clock and timers serve the feeds.
    fn runtime(&self) -> &Handle;
}

/// An open replica, and the meaning of its records.
pub(crate) trait OpenLog<T>: Send {
    fn replica(&self) -> &Replica;

    /// Returns whether a batch in this log is a [part](crate::parts) of a large record. Otherwise
    /// batches are the embedder's own.
    fn has_parts(&self) -> bool;

    /// Returns the latest applied LSN that is not inside a record.
    fn last_whole(&self) -> Lsn {
        self.replica().applied_lsn()
    }

    /// Returns the lowest LSN after which [`Self::decode`] knows which records have taken effect.
    fn decodes_from(&self) -> Lsn {
        Lsn::ZERO
    }

    /// Returns whether decoding the records after `seen` may wait for the store.
    fn waits_for_store(&self, _seen: Lsn) -> bool {
        false
    }

    /// Turns whole, applied records after `seen` into the changes that have taken effect. Returns
    /// `None` if that is no longer known.
    fn decode(&self, records: Vec<Record>, seen: Lsn) -> Result<Option<Vec<Change<T>>>, Error>;
}

pub(crate) struct Change<T> {
    pub(crate) end: Lsn,
    /// If its record has no time, the scan fills in that of its block.
    pub(crate) time: Option<SystemTime>,
    pub(crate) value: T,
}

/// Returns a record for a subscriber. Its body is a copy, because a slice would keep the whole buffer
/// of its block in memory.
pub(crate) fn as_record(record: &Record) -> Record {
    Record { body: Bytes::copy_from_slice(&record.body), ..*record }
}

//! The key-value state: its records, which writes take effect, and its exported form.
//!
//! Both key-value stores share this code, so the same log gives the same state on every replica.
//! Nothing here depends on time, on the order of a hash map, or on when a checkpoint is made.
//! [`MemoryStore`] and [`crate::lsm`] keep the rows.
//!
//! # The exported state
//! Pairs in key order, which the stores save and their fingerprints cover. The first byte of a key
//! tells the kind of the pair:
//!
//! | first byte | rest of the key | value |
//! |---|---|---|
//! | `h` | bucket, 2 bytes big-endian | ownership of the bucket, if the log has changed it |
//! | `o` | 0, reserved client id | value of a follower's mark |
//! | `o` | as in [`outrigger_node::sessions`] | the client sessions |
//! | `r` | key of the row | value of the row |

mod bucket_ownership;
mod client_sessions;
pub(crate) mod codec;
mod decide;
mod follow_mark;
mod memory;

pub(crate) use bucket_ownership::{BucketOwnership, Ownership, OwnershipVersion};
pub use bucket_ownership::{MoveToken, OwnershipChange};
pub(crate) use client_sessions::ClientSessions;
pub use client_sessions::WriteStatus;
pub(crate) use codec::MAX_KEY_BYTES;
pub use codec::{ClientId, Op, Write};
pub(crate) use decide::{Change, decide};
pub use follow_mark::FOLLOW_MARKS;
pub(crate) use follow_mark::{client as mark_client, confirmation, is_confirmed, is_following};
pub use memory::MemoryStore;
pub use outrigger_node::internals::SessionLimits;

use bytes::{BufMut, Bytes, BytesMut};
use outrigger_replica::StoreError;

/// An exported key and its value.
pub(crate) type Pair = (Bytes, Bytes);

/// First byte of the exported key of a bucket's ownership.
pub(crate) const OWNERSHIP_PREFIX: u8 = b'h';
/// First byte of the exported key of a client session.
pub(crate) const SESSION_PREFIX: u8 = b'o';
/// First byte of the exported key of a row.
pub(crate) const ROW_PREFIX: u8 = b'r';

/// Returns the exported key of a row.
pub(crate) fn row_key(key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(key.len() + 1);
    out.put_u8(ROW_PREFIX);
    out.put_slice(key);
    out.freeze()
}

/// Read access to the rows of a key-value store, at its applied LSN.
pub trait Rows: Send + Sync {
    /// Returns the value of the row at `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Returns rows in key order, from the first key at or after `from`. There are at most `limit`
    /// rows, and none after the one that reaches `SCAN_BYTES`. The result is empty if there are
    /// no more rows, or if `limit` is 0.
    ///
    /// Each call sees the state of one moment. To continue, pass the last key with a zero byte
    /// appended.
    fn scan(&self, from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError>;

    /// Returns the number of rows. Reads all of them.
    fn count(&self) -> Result<u64, StoreError>;

    /// Returns the status of a named write.
    fn write_status(&self, client: ClientId, sequence: u64) -> WriteStatus;

    /// Returns which buckets the shard owns, at the applied LSN.
    fn bucket_ownership(&self) -> &BucketOwnership;
}

/// Size limit of a [`Rows::scan`], in bytes of keys and values: 4 MiB. The row that reaches the
/// limit is the last one.
pub(crate) const SCAN_BYTES: usize = 4 * 1024 * 1024;

/// Collects rows until one of the limits of [`Rows::scan`] is reached.
pub(crate) fn take_rows(
    rows: impl Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let mut taken = Vec::new();
    let mut bytes = 0_usize;
    for row in rows.take(limit) {
        let (key, value) = row?;
        bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
        taken.push((key, value));
        if bytes >= SCAN_BYTES {
            break;
        }
    }
    Ok(taken)
}

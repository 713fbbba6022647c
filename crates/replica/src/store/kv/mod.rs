//! The key-value state: its records, which writes take effect, and its exported form.
//!
//! Both key-value stores share this code, so the same log gives the same state on every replica.
//! Nothing here depends on time, on the order of a hash map, or on when a checkpoint is made.
//! [`super::memory`] and the store of the key-value server keep the rows.
//!
//! # The exported state
//! Pairs in key order. The first byte of a key tells the kind of the pair:
//!
//! | first byte | rest of the key | value |
//! |---|---|---|
//! | `h` | bucket, 2 bytes big-endian | ownership of the bucket, if the log has changed it |
//! | `o` | empty | number of clients that were evicted, if any |
//! | `o` | client id, 16 bytes big-endian | session of the client |
//! | `r` | key of the row | value of the row |

pub mod bucket_ownership;
mod client_sessions;
mod codec;
mod decide;
mod follow_mark;

pub use bucket_ownership::{
    BucketOwnership, MoveToken, Ownership, OwnershipChange, OwnershipError, OwnershipVersion,
    bucket_of,
};
pub use client_sessions::{ClientSessions, SessionError, SessionLimits, WriteStatus};
pub use codec::{ClientId, MAX_KEY_BYTES, Op, Write, WriteError};
pub use decide::{Change, decide};
pub use follow_mark::FollowMark;

use bytes::{BufMut, Bytes, BytesMut};
use outrigger_wal::Lsn;

use super::{KeyRange, StoreError};

/// First byte of the exported key of a bucket's ownership.
pub const OWNERSHIP_PREFIX: u8 = b'h';
/// First byte of the exported key of a client session.
pub const SESSION_PREFIX: u8 = b'o';
/// First byte of the exported key of a row.
pub const ROW_PREFIX: u8 = b'r';

/// Returns the exported key of a row.
#[must_use]
pub fn row_key(key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(key.len() + 1);
    out.put_u8(ROW_PREFIX);
    out.put_slice(key);
    out.freeze()
}

/// Returns the range of all rows in the exported state.
#[must_use]
pub fn row_range() -> KeyRange {
    KeyRange::prefix(ROW_PREFIX)
}

/// Returns the range of all client sessions in the exported state.
#[must_use]
pub fn session_range() -> KeyRange {
    KeyRange::prefix(SESSION_PREFIX)
}

/// Returns an error unless the store is empty, as a restore requires.
pub const fn check_empty(applied: Lsn, no_rows: bool) -> Result<(), StoreError> {
    if applied.0 == 0 && no_rows { Ok(()) } else { Err(StoreError::NotEmpty { applied }) }
}

/// Kind of an exported pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PairKind {
    /// Which buckets the shard owns.
    Ownership,
    /// The table of a client session.
    Session,
    /// A row.
    Row,
}

/// Checks that pairs to restore are in key order and of a known kind.
#[derive(Debug, Default)]
pub struct PairOrder {
    last: Option<Bytes>,
}

impl PairOrder {
    /// Checks the key of the next pair and returns the kind of the pair.
    pub fn check_next(&mut self, key: &Bytes) -> Result<PairKind, StoreError> {
        if self.last.as_ref().is_some_and(|last| last >= key) {
            return Err(StoreError::PairOrder);
        }
        self.last = Some(key.clone());
        match key.first().copied() {
            Some(ROW_PREFIX) if key.len() <= MAX_KEY_BYTES + 1 => Ok(PairKind::Row),
            Some(SESSION_PREFIX) => Ok(PairKind::Session),
            Some(OWNERSHIP_PREFIX) => Ok(PairKind::Ownership),
            first => Err(StoreError::ForeignPair { first }),
        }
    }
}

//! Decides which writes take effect: each named write at most once, and the puts and deletes of a
//! batch all together or not at all. The name of a write is its client and its sequence number.
//!
//! The decision depends on the client sessions, the bucket ownership and the batch alone. A name
//! may occur several times in one batch. All writes of a batch are decided before any of them takes
//! effect.
//!
//! The puts and deletes of a batch have no effect if one of them writes a row whose bucket is not
//! owned here. The sessions then do not remember them, as if they had never arrived.
//!
//! Settlements, changes of ownership and moved rows do not share the outcome of their batch. Each
//! has a condition of its own.

use bytes::Bytes;
use outrigger_replica::StoreError;
use outrigger_wal::{Lsn, Record};

use super::bucket_ownership::BucketOwnership;
use super::client_sessions::{ClientSessions, WriteOutcome, WriteStatus};
use super::codec::{ClientId, Op, Write};

/// A change of one row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Change {
    /// LSN of the record that makes the change.
    pub(crate) lsn: Lsn,
    pub(crate) key: Bytes,
    /// New value of the row; `None` if the row is deleted.
    pub(crate) value: Option<Bytes>,
}

/// Decides one batch or single record. Records the status of its writes in `sessions`, and appends
/// the changes that take effect to `changes`.
///
/// No put or delete has an effect if one of the named writes is already known, is older than what
/// its client session remembers, or belongs to a session that has ended. The other writes of the
/// batch are then refused. Settlements are processed after the writes.
///
/// # Errors
/// Fails if a record cannot be decoded. Nothing is recorded or appended then.
pub(crate) fn decide(
    sessions: &mut ClientSessions,
    ownership: &BucketOwnership,
    batch: &[Record],
    changes: &mut Vec<Change>,
) -> Result<(), StoreError> {
    let decode = |record: &Record| {
        Write::decode(&record.body).map_err(|error| {
            StoreError::other(format_args!(
                "cannot apply the record at LSN {}: {error}",
                record.lsn
            ))
        })
    };

    // Evaluated before the batch is recorded, so that a name which occurs twice in the batch does
    // not count as a duplicate.
    let is_new = |sessions: &ClientSessions, write: &Write| {
        write.client != ClientId::NONE && sessions.is_new(write.client, write.sequence)
    };

    // Most records stand alone and need no vector.
    if let [record] = batch {
        let write = decode(record)?;
        let are_new = [is_new(sessions, &write)];
        decide_all(sessions, ownership, batch, [write], &are_new, changes);
    } else {
        let writes = batch.iter().map(decode).collect::<Result<Vec<_>, _>>()?;
        let are_new: Vec<bool> = writes.iter().map(|write| is_new(sessions, write)).collect();
        decide_all(sessions, ownership, batch, writes, &are_new, changes);
    }
    Ok(())
}

/// Does the work of [`decide`]. `batch`, `decoded` and `are_new` have one entry for each record.
///
/// `decoded` is an array or a vector, so that a single record needs no allocation. It is first read
/// for the outcome, and then consumed for its keys and values.
fn decide_all<W: AsRef<[Write]> + IntoIterator<Item = Write>>(
    sessions: &mut ClientSessions,
    ownership: &BucketOwnership,
    batch: &[Record],
    decoded: W,
    are_new: &[bool],
    changes: &mut Vec<Change>,
) {
    let writes = decoded.as_ref();
    let keys = writes.iter().filter_map(|write| match &write.op {
        Op::Put { key, .. } | Op::Delete { key } => Some(key),
        _ => None,
    });
    let is_owned = ownership.owns_all(keys);

    let is_named = |write: &Write| write.client != ClientId::NONE && write.op != Op::Settle;
    let has_duplicate =
        writes.iter().zip(are_new).any(|(write, is_new)| is_named(write) && !is_new);
    let outcome =
        if is_owned && !has_duplicate { WriteOutcome::Applied } else { WriteOutcome::Refused };

    // A write for a bucket that has moved gets no status, because its client repeats it under the
    // same name at the new owner.
    if is_owned {
        for ((record, write), &is_new) in batch.iter().zip(writes).zip(are_new) {
            if is_named(write) && is_new {
                sessions.record(write.client, write.sequence, record.lsn, record.end, outcome);
            }
        }
    }

    for (record, write) in batch.iter().zip(decoded) {
        let lsn = record.lsn;
        match write.op {
            Op::Put { .. } | Op::Delete { .. } if outcome == WriteOutcome::Refused => {}
            Op::Put { key, value } => {
                ownership.record_row_change(&key, lsn);
                changes.push(Change { lsn, key, value: Some(value) });
            }
            Op::Delete { key } => {
                ownership.record_row_change(&key, lsn);
                changes.push(Change { lsn, key, value: None });
            }
            Op::Settle => {
                if sessions.status(write.client, write.sequence) == WriteStatus::Unknown {
                    sessions.record(
                        write.client,
                        write.sequence,
                        lsn,
                        record.end,
                        WriteOutcome::Refused,
                    );
                }
            }
            Op::ChangeOwnership { bucket, change } => {
                ownership.apply_change(bucket, change);
            }
            Op::MoveRow { token, key, value } => {
                if ownership.accepts_moved_row(&key, token) {
                    changes.push(Change { lsn, key, value });
                }
            }
        }
    }
}

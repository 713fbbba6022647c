//! Decides which writes take effect: each named write at most once, each batch completely or not at
//! all.
//!
//! The decision depends on the client sessions, the bucket ownership and the batch alone. A name
//! may occur several times in one batch. All writes of a batch are decided before any of them takes
//! effect.
//!
//! A batch has no effect if it writes a row whose bucket is not owned here. The sessions then do
//! not remember the batch, as if it had never arrived.

use bytes::Bytes;
use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use outrigger_wal::format::Record;

use super::bucket_ownership::BucketOwnership;
use super::client_sessions::{ClientSessions, WriteStatus};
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
/// A batch has no effect if one of its writes is already known, is older than what its session
/// remembers, or belongs to a session that has ended. The other writes of the batch are then
/// refused. Settlements are processed after the writes.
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

    // Evaluated before the batch is recorded, so a name that occurs twice in it is no duplicate.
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
    let takes_effect = is_owned && !has_duplicate;

    // A write for a bucket that has moved gets no status, because its client repeats it under the
    // same name at the new owner.
    if is_owned {
        for ((record, write), &is_new) in batch.iter().zip(writes).zip(are_new) {
            if is_named(write) && is_new {
                sessions.record(write.client, write.sequence, record.lsn, record.end, takes_effect);
            }
        }
    }
    for (record, write) in batch.iter().zip(decoded) {
        let (key, value) = match write.op {
            Op::Put { key, value } => (key, Some(value)),
            Op::Delete { key } => (key, None),
            Op::Settle => {
                if sessions.status(write.client, write.sequence) == WriteStatus::Unknown {
                    sessions.record(write.client, write.sequence, record.lsn, record.end, false);
                }
                continue;
            }
            Op::ChangeOwnership { bucket, change } => {
                ownership.apply_change(bucket, change);
                continue;
            }
            Op::MoveRow { token, key, value } => {
                if ownership.accepts_moved_row(&key, token) {
                    changes.push(Change { lsn: record.lsn, key, value });
                }
                continue;
            }
        };

        if takes_effect {
            ownership.record_row_change(&key, record.lsn);
            changes.push(Change { lsn: record.lsn, key, value });
        }
    }
}

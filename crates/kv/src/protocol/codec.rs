//! Encoding of fields that several messages of the key-value protocol share.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};

use super::{
    BucketSet, Change, CommitPosition, MAX_KEY_BYTES, MAX_ROWS, MAX_VALUE_BYTES, ReplicaJoin,
    Status, Truncation,
};

/// Encodes that no shard is named.
pub(super) const NO_SHARD: i32 = -1;
const KEY: &str = "a key's length";
const VALUE: &str = "a value's length";
const TEXT: &str = "a text's length";
const MAX_TEXT_BYTES: usize = 1024;
const ROWS: &str = "a row count";
/// The sizes of the smallest change and of the smallest row.
const CHANGE_BYTES: usize = 5;
const ROW_BYTES: usize = 8;

pub(super) fn put_key(put: &mut FieldWriter, key: &Bytes) {
    put.bytes(KEY, MAX_KEY_BYTES, key);
}

pub(super) fn take_key(take: &mut FieldReader<'_>) -> Result<Bytes, CodecError> {
    take.bytes(KEY, MAX_KEY_BYTES)
}

pub(super) fn put_value(put: &mut FieldWriter, value: &Bytes) {
    put.bytes(VALUE, MAX_VALUE_BYTES, value);
}

pub(super) fn take_value(take: &mut FieldReader<'_>) -> Result<Bytes, CodecError> {
    take.bytes(VALUE, MAX_VALUE_BYTES)
}

pub(super) fn put_text(put: &mut FieldWriter, text: &str) {
    put.truncated_text(TEXT, MAX_TEXT_BYTES, text);
}

pub(super) fn take_text(take: &mut FieldReader<'_>) -> Result<String, CodecError> {
    take.text(TEXT, MAX_TEXT_BYTES)
}

pub(super) fn put_changes(put: &mut FieldWriter, changes: &[Change]) {
    put.list(ROWS, MAX_ROWS, changes, |put, change| match change {
        Change::Put { key, value } => {
            put.u8(1);
            put_key(put, key);
            put_value(put, value);
        }
        Change::Delete { key } => {
            put.u8(2);
            put_key(put, key);
        }
    });
}

pub(super) fn take_changes(take: &mut FieldReader<'_>) -> Result<Vec<Change>, CodecError> {
    take.list(ROWS, MAX_ROWS, CHANGE_BYTES, |take| match take.u8()? {
        1 => Ok(Change::Put { key: take_key(take)?, value: take_value(take)? }),
        2 => Ok(Change::Delete { key: take_key(take)? }),
        _ => Err(CodecError::Malformed { what: "an unknown change" }),
    })
}

pub(super) fn put_rows(put: &mut FieldWriter, rows: &[(Bytes, Bytes)]) {
    put.list(ROWS, MAX_ROWS, rows, |put, (key, value)| {
        put_key(put, key);
        put_value(put, value);
    });
}

pub(super) fn take_rows(take: &mut FieldReader<'_>) -> Result<Vec<(Bytes, Bytes)>, CodecError> {
    take.list(ROWS, MAX_ROWS, ROW_BYTES, |take| Ok((take_key(take)?, take_value(take)?)))
}

/// Writes client id, sequence number and map version.
pub(super) fn put_write_id(put: &mut FieldWriter, client: u128, sequence: u64, map_version: u64) {
    put.u128(client);
    put.u64(sequence);
    put.u64(map_version);
}

pub(super) fn take_write_id(take: &mut FieldReader<'_>) -> Result<(u128, u64, u64), CodecError> {
    Ok((take.u128()?, take.u64()?, take.u64()?))
}

pub(super) fn put_buckets(put: &mut FieldWriter, buckets: Option<&BucketSet>) {
    put.option(buckets, |put, buckets| put.slice(&buckets.0));
}

pub(super) fn take_buckets(take: &mut FieldReader<'_>) -> Result<Option<BucketSet>, CodecError> {
    take.option(|take| {
        let mut set = BucketSet::EMPTY;
        let bits = take.slice(set.0.len())?;
        set.0.copy_from_slice(bits);
        Ok(set)
    })
}

pub(super) fn put_position(put: &mut FieldWriter, position: &CommitPosition) {
    put.i32(position.shard);
    for number in [position.epoch, position.lsn, position.end] {
        put.u64(number);
    }
}

pub(super) fn take_position(take: &mut FieldReader<'_>) -> Result<CommitPosition, CodecError> {
    Ok(CommitPosition {
        shard: take.i32()?,
        epoch: take.u64()?,
        lsn: take.u64()?,
        end: take.u64()?,
    })
}

pub(super) fn put_status(put: &mut FieldWriter, status: &Status) {
    put.flag(status.is_serving);
    for number in [status.epoch, status.commit, status.applied, status.durable, status.end] {
        put.u64(number);
    }
    put.option(status.last_truncation, |put, truncation| {
        for number in [truncation.from, truncation.to, truncation.saved_bytes] {
            put.u64(number);
        }
    });
    put.option(status.last_join, |put, join| {
        put.u128(join.instance);
        for number in [join.from, join.to, join.stored_bytes, join.wire_bytes] {
            put.u64(number);
        }
    });
}

pub(super) fn take_status(take: &mut FieldReader<'_>) -> Result<Status, CodecError> {
    Ok(Status {
        is_serving: take.flag()?,
        epoch: take.u64()?,
        commit: take.u64()?,
        applied: take.u64()?,
        durable: take.u64()?,
        end: take.u64()?,
        last_truncation: take.option(|take| {
            Ok(Truncation { from: take.u64()?, to: take.u64()?, saved_bytes: take.u64()? })
        })?,
        last_join: take.option(|take| {
            Ok(ReplicaJoin {
                instance: take.u128()?,
                from: take.u64()?,
                to: take.u64()?,
                stored_bytes: take.u64()?,
                wire_bytes: take.u64()?,
            })
        })?,
    })
}

//! The log record of a state machine command: a version byte, a header with metadata, and the
//! encoded command. The highest bit of the version byte is set if the command is CBOR.
//!
//! The record of a migration has a first byte of its own, and then a [`MigrationRecord`].

use std::time::{Duration, SystemTime};

use ciborium::Value;
use outrigger_net::CodecError;
use outrigger_replica::StoreError;
use outrigger_wal::Record;
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::codec::{CommandCodec, CommandEncoding, MessageError};
use super::replies::ReplyId;
use crate::sessions::WriteName;

const VERSION: u8 = 2;
const CBOR_FLAG: u8 = 0x80;
/// The first byte of a migration's record. Its lower bits are the version.
const MIGRATION: u8 = 0x41;
/// A record is at most this much larger than its command.
pub(super) const MAX_HEAD_BYTES: usize = 128;
const MAX_SHOWN_ITEMS: usize = 16;

/// What a record says of its command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(super) reply: ReplyId,
    pub(super) name: Option<WriteName>,
    pub(super) stamp: Stamp,
}

/// When a primary wrote a command.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(super) epoch: u64,
    /// Its clock, in microseconds since 1970.
    pub(super) micros: u64,
}

impl Stamp {
    pub(crate) fn new(epoch: u64, time: SystemTime) -> Self {
        let time = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self { epoch, micros: time.as_micros().try_into().unwrap_or(u64::MAX) }
    }
}

/// Tells every replica to run its migrations up to a schema version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MigrationRecord {
    pub(crate) stamp: Stamp,
    pub(crate) to: u32,
}

impl MigrationRecord {
    pub(crate) fn encode(&self) -> Result<Vec<u8>, MessageError> {
        let mut record = vec![MIGRATION];
        postcard::to_extend(self, &mut record)?;
        Ok(record)
    }

    /// Returns `None` for any other record.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body.strip_prefix(&[MIGRATION])?).ok()
    }
}

/// Returns the time and the contents of a record, for an administrator.
pub(super) fn describe<S: ReplicatedState + ?Sized>(record: &Record) -> (Option<u64>, String) {
    if let Some(MigrationRecord { stamp, to }) = MigrationRecord::decode(&record.body) {
        return (Some(stamp.micros), format!("the migration to schema version {to}"));
    }

    let Ok((head, command)) = decode(&S::CODEC, record) else {
        return (None, format!("{} bytes that cannot be decoded", record.body.len()));
    };
    let value = catch_panic(record, || Value::serialized(&command).ok()).ok().flatten();
    (Some(head.stamp.micros), value.as_ref().map(notation).unwrap_or_default())
}

/// Writes a value much as JSON would, with no more than the first items of a collection.
fn notation(value: &Value) -> String {
    let list = |items: &mut dyn ExactSizeIterator<Item = String>| {
        let rest = (items.len() > MAX_SHOWN_ITEMS).then(|| "...".to_owned());
        Vec::from_iter(items.take(MAX_SHOWN_ITEMS).chain(rest)).join(", ")
    };

    match value {
        Value::Integer(number) => i128::from(*number).to_string(),
        Value::Float(number) => number.to_string(),
        Value::Bool(flag) => flag.to_string(),
        Value::Text(text) => format!("{text:?}"),
        Value::Bytes(bytes) => format!("<{} bytes>", bytes.len()),
        Value::Tag(_, value) => notation(value),
        Value::Array(items) => format!("[{}]", list(&mut items.iter().map(notation))),
        Value::Map(entries) => {
            let entry = |(key, value): &_| format!("{}: {}", notation(key), notation(value));
            format!("{{{}}}", list(&mut entries.iter().map(entry)))
        }
        _ => "null".to_owned(),
    }
}

/// Encodes a record with an encoded command.
pub(super) fn encode(
    encoding: CommandEncoding,
    head: &Head,
    command: &[u8],
) -> Result<Vec<u8>, MessageError> {
    let mut record = Vec::with_capacity(MAX_HEAD_BYTES + command.len());
    record.push(match encoding {
        CommandEncoding::Postcard => VERSION,
        CommandEncoding::Cbor => VERSION | CBOR_FLAG,
    });
    postcard::to_extend(head, &mut record)?;
    record.extend_from_slice(command);
    Ok(record)
}

pub(crate) fn decode<C, R>(
    codec: &CommandCodec<C, R>,
    record: &Record,
) -> Result<(Head, C), StoreError> {
    let unreadable =
        |error: MessageError| failure(record, &format!("the command cannot be decoded: {error}"));
    let (first, body) =
        record.body.split_first().ok_or_else(|| failure(record, "the record is empty"))?;
    if *first == MIGRATION {
        return Err(failure(record, "it is a migration, which this program does not have"));
    }

    let version = first & !CBOR_FLAG;
    if version != VERSION {
        let error = CodecError::UnknownVersion { found: version, known: VERSION };
        return Err(failure(record, &error.to_string()));
    }

    let is_cbor = first & CBOR_FLAG != 0;
    let found = if is_cbor { CommandEncoding::Cbor } else { CommandEncoding::Postcard };
    codec.encoding.check(found).map_err(|error| failure(record, &error.to_string()))?;

    let (head, command) =
        postcard::take_from_bytes(body).map_err(|error| unreadable(error.into()))?;
    Ok((head, catch_panic(record, || codec.command.decode_logged(command))?.map_err(unreadable)?))
}

/// Returns the command of a record, and when the primary wrote it.
pub(crate) fn timed_command<C, R>(
    codec: &CommandCodec<C, R>,
    record: &Record,
) -> Result<(Option<SystemTime>, C), StoreError> {
    let (head, command) = decode(codec, record)?;
    Ok((SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(head.stamp.micros)), command))
}

/// Encodes the reply of a named write. The bytes are empty if the encoding would alter the
/// reply, so that a repeated write finds it lost. An error would stop every replica at this record.
pub(super) fn encode_reply<C, R>(
    codec: &CommandCodec<C, R>,
    record: &Record,
    reply: &R,
) -> Result<Vec<u8>, StoreError> {
    catch_panic(record, || codec.reply.encode(reply).unwrap_or_default())
}

/// Runs an embedder's `apply` or migration. A panic, or an error that does not blame the disk or the
/// operating system, becomes the failure of this record.
pub(super) fn attribute_failure<T>(
    record: &Record,
    apply: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    catch_panic(record, apply)?.map_err(|error| match error {
        StoreError::Io { .. }
        | StoreError::DiskFull { .. }
        | StoreError::TryAgain { .. }
        | StoreError::Corrupt { .. } => error,
        error => failure(record, &error.to_string()),
    })
}

/// Runs code of an embedder. A panic becomes an error that names the LSN.
pub(super) fn catch_panic<T>(record: &Record, apply: impl FnOnce() -> T) -> Result<T, StoreError> {
    outrigger_replica::internals::catch_panic(apply)
        .map_err(|text| failure(record, &format!("the state machine panicked: {text}")))
}

pub(super) fn failure(record: &Record, cause: &str) -> StoreError {
    StoreError::Command { lsn: record.lsn, cause: cause.to_owned() }
}

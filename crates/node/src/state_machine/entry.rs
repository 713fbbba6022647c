//! The log record of a state machine command: a version byte, a header with metadata, and the
//! encoded command. The highest bit of the version byte is set if the command is CBOR.

use std::time::SystemTime;

use outrigger_net::CodecError;
use outrigger_replica::StoreError;
use outrigger_wal::Record;
use serde::{Deserialize, Serialize};

use super::codec::{CommandCodec, CommandEncoding, MessageError};
use super::replies::ReplyId;
use crate::sessions::WriteName;

const VERSION: u8 = 2;
const CBOR_FLAG: u8 = 0x80;
/// A record is at most this much larger than its command.
pub(super) const MAX_HEAD_BYTES: usize = 128;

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

/// Encodes the reply of a named write. The bytes are empty if the encoding would alter the
/// reply, so that a repeated write finds it lost. An error would stop every replica at this record.
pub(super) fn encode_reply<C, R>(
    codec: &CommandCodec<C, R>,
    record: &Record,
    reply: &R,
) -> Result<Vec<u8>, StoreError> {
    catch_panic(record, || codec.reply.encode(reply).unwrap_or_default())
}

/// Runs code of an embedder. A panic becomes an error that names the LSN.
pub(super) fn catch_panic<T>(record: &Record, apply: impl FnOnce() -> T) -> Result<T, StoreError> {
    outrigger_replica::internals::catch_panic(apply)
        .map_err(|text| failure(record, &format!("the state machine panicked: {text}")))
}

fn failure(record: &Record, cause: &str) -> StoreError {
    StoreError::Command { lsn: record.lsn, cause: cause.to_owned() }
}

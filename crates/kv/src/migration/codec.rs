//! Encoding of migration requests and replies.
//!
//! They are bodies of [`Request`](outrigger_net::message::Message::Request) and
//! [`Response`](outrigger_net::message::Message::Response): `M`, version `u8` (1), kind `u8`, then
//! the fields in little-endian order. Buckets are `u16`; byte strings follow their length. Decoding
//! is total and allocates nothing for a length that it has not checked.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};

use super::{Changes, MigrationReply, MigrationRequest};
use crate::buckets::{BUCKETS, Bucket};
use crate::store::{MoveToken, OwnershipChange};

/// First byte, which distinguishes these requests from those of clients.
const MAGIC: u8 = b'M';
const VERSION: u8 = 1;
const MAX_ROWS: usize = 1 << 14;
const MAX_BYTES: usize = 1000 * 1024;
const MAX_TEXT_BYTES: usize = 4096;
const BUCKETS_TEXT: &str = "the number of buckets";
const ROWS: &str = "the number of rows";
const KEY: &str = "a key";
const VALUE: &str = "a value";
const TEXT: &str = "a text";
/// Size of the smallest encoded row.
const ROW_BYTES: usize = 5;

fn begin_message(kind: u8) -> FieldWriter {
    FieldWriter::with_head(&[MAGIC, VERSION, kind])
}

fn put_buckets(put: &mut FieldWriter, buckets: &[Bucket]) {
    put.list(BUCKETS_TEXT, BUCKETS, buckets, |put, bucket| put.u16(bucket.number()));
}

fn take_buckets(take: &mut FieldReader<'_>) -> Result<Vec<Bucket>, CodecError> {
    take.list(BUCKETS_TEXT, BUCKETS, 2, |take| {
        Bucket::new(take.u16()?).ok_or(CodecError::Malformed {
            what: "the bucket number is out of \
            range",
        })
    })
}

fn put_token(put: &mut FieldWriter, token: MoveToken) {
    put.u64(token.epoch);
    put.u64(token.number);
}

fn take_token(take: &mut FieldReader<'_>) -> Result<MoveToken, CodecError> {
    Ok(MoveToken { epoch: take.u64()?, number: take.u64()? })
}

fn put_key(put: &mut FieldWriter, key: &[u8]) {
    put.bytes(KEY, MAX_BYTES, key);
}

fn take_key(take: &mut FieldReader<'_>) -> Result<Bytes, CodecError> {
    take.bytes(KEY, MAX_BYTES)
}

fn put_changes(put: &mut FieldWriter, rows: &Changes) {
    put.list(ROWS, MAX_ROWS, rows, |put, (key, value)| {
        put_key(put, key);
        put.option(value.as_ref(), |put, value| put.bytes(VALUE, MAX_BYTES, value));
    });
}

fn take_changes(take: &mut FieldReader<'_>) -> Result<Changes, CodecError> {
    take.list(ROWS, MAX_ROWS, ROW_BYTES, |take| {
        let key = take_key(take)?;
        let value = take.option(|take| take.bytes(VALUE, MAX_BYTES))?;
        Ok((key, value))
    })
}

impl MigrationRequest {
    pub(crate) fn encode(&self) -> Result<Bytes, CodecError> {
        let put = match self {
            Self::SetOwnership { buckets, change } => {
                let mut put = begin_message(1);
                put_buckets(&mut put, buckets);
                match change {
                    OwnershipChange::Release { map_version: at, token } => {
                        put.u8(1);
                        put.u64(*at);
                        put_token(&mut put, *token);
                    }
                    OwnershipChange::Receive { token } => {
                        put.u8(2);
                        put_token(&mut put, *token);
                    }
                    OwnershipChange::Acquire { map_version: since } => {
                        put.u8(3);
                        put.u64(*since);
                    }
                }
                put
            }
            Self::DeleteRows { buckets, token, from } => {
                let mut put = begin_message(2);
                put_buckets(&mut put, buckets);
                put_token(&mut put, *token);
                put_key(&mut put, from);
                put
            }
            Self::TrackChanges { buckets, token } => {
                let mut put = begin_message(3);
                put_buckets(&mut put, buckets);
                put_token(&mut put, *token);
                put
            }
            Self::ReadRows { buckets, from } => {
                let mut put = begin_message(4);
                put_buckets(&mut put, buckets);
                put_key(&mut put, from);
                put
            }
            Self::ReadChanges { token } => {
                let mut put = begin_message(5);
                put_token(&mut put, *token);
                put
            }
            Self::WriteRows { token, rows } => {
                let mut put = begin_message(6);
                put_token(&mut put, *token);
                put_changes(&mut put, rows);
                put
            }
        };
        put.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::new(bytes);
        let request = match take.head(MAGIC, VERSION)? {
            1 => {
                let buckets = take_buckets(&mut take)?;
                let change = match take.u8()? {
                    1 => OwnershipChange::Release {
                        map_version: take.u64()?,
                        token: take_token(&mut take)?,
                    },
                    2 => OwnershipChange::Receive { token: take_token(&mut take)? },
                    3 => OwnershipChange::Acquire { map_version: take.u64()? },
                    found => return Err(CodecError::UnknownKind { found }),
                };
                Self::SetOwnership { buckets, change }
            }
            2 => Self::DeleteRows {
                buckets: take_buckets(&mut take)?,
                token: take_token(&mut take)?,
                from: take_key(&mut take)?,
            },
            3 => Self::TrackChanges {
                buckets: take_buckets(&mut take)?,
                token: take_token(&mut take)?,
            },
            4 => Self::ReadRows { buckets: take_buckets(&mut take)?, from: take_key(&mut take)? },
            5 => Self::ReadChanges { token: take_token(&mut take)? },
            6 => Self::WriteRows { token: take_token(&mut take)?, rows: take_changes(&mut take)? },
            found => return Err(CodecError::UnknownKind { found }),
        };
        take.expect_end()?;
        Ok(request)
    }
}

impl MigrationReply {
    pub(crate) fn encode(&self) -> Result<Bytes, CodecError> {
        let put = match self {
            Self::Done => begin_message(1),
            Self::Deleted { next } => {
                let mut put = begin_message(2);
                put.option(next.as_deref(), put_key);
                put
            }
            Self::Rows { rows, next } => {
                let mut put = begin_message(3);
                put.list(ROWS, MAX_ROWS, rows, |put, (key, value)| {
                    put_key(put, key);
                    put.bytes(VALUE, MAX_BYTES, value);
                });
                put.option(next.as_deref(), put_key);
                put
            }
            Self::Changes { rows, left } => {
                let mut put = begin_message(4);
                put_changes(&mut put, rows);
                put.u32(*left);
                put
            }
            Self::Failed { text } => {
                let mut put = begin_message(5);
                put.truncated_text(TEXT, MAX_TEXT_BYTES, text);
                put
            }
        };
        put.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::new(bytes);
        let reply = match take.head(MAGIC, VERSION)? {
            1 => Self::Done,
            2 => Self::Deleted { next: take.option(take_key)? },
            3 => Self::Rows {
                rows: take.list(ROWS, MAX_ROWS, 2 * 4, |take| {
                    let key = take_key(take)?;
                    Ok((key, take.bytes(VALUE, MAX_BYTES)?))
                })?,
                next: take.option(take_key)?,
            },
            4 => Self::Changes { rows: take_changes(&mut take)?, left: take.u32()? },
            5 => Self::Failed { text: take.text(TEXT, MAX_TEXT_BYTES)? },
            found => return Err(CodecError::UnknownKind { found }),
        };
        take.expect_end()?;
        Ok(reply)
    }
}

//! Binary format of the records of the key-value store.
//!
//! The write of a client is encoded by hand, because every replica decodes it without copying its
//! row, and clients compute its size. Integers are little-endian:
//!
//! | field | type | value |
//! |---|---|---|
//! | version | `u8` | 1 |
//! | operation | `u8` | 1 put, 2 delete, 3 settle |
//! | client id | `u128` | 0 if the write has no name |
//! | sequence | `u64` | |
//! | key length | `u16` | |
//! | key | bytes | |
//! | value | the rest | empty unless the operation is a put |
//!
//! The records that move rows between shards are [`MigrationRecord`]s. They use
//! [`crate::encoding`], whose version byte tells them apart. Decoding never panics.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use outrigger_net::CodecError;
use serde::{Deserialize, Serialize};

use super::bucket_ownership::{MoveToken, OwnershipChange};
use crate::bucket_hash::Bucket;
use crate::encoding::STORED;

/// Longest key of a row, in bytes.
pub(crate) const MAX_KEY_BYTES: usize = 32 * 1024;

const VERSION: u8 = 1;
const PUT: u8 = 1;
const DELETE: u8 = 2;
const SETTLE: u8 = 3;
const MIGRATION_VERSION: u8 = STORED.version;
const HEAD_BYTES: usize = 1 + 1 + 16 + 8 + 2;

/// Random identity that a client chooses for itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ClientId(pub u128);

impl ClientId {
    /// Stands for no client in a record. The write has no name, so it takes effect each time it is
    /// in the log, and it has no status.
    pub const NONE: Self = Self(0);

    /// The ids of [follow marks](super::FOLLOW_MARKS). They have no client sessions, and a server
    /// must refuse clients that use them.
    pub const RESERVED: std::ops::Range<Self> = {
        let prefix = u64::from_be_bytes(*b"\xFFfollow\0") as u128;
        Self(prefix << 64)..Self((prefix + 1) << 64)
    };

    /// Returns whether the id is in [`Self::RESERVED`].
    #[must_use]
    pub fn is_reserved(self) -> bool {
        Self::RESERVED.contains(&self)
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Operation of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Sets the value of the row at `key`.
    Put {
        /// Key of the row, at most [`crate::MAX_KEY_BYTES`] long.
        key: Bytes,
        /// New value of the row.
        value: Bytes,
    },
    /// Deletes the row at `key`, if it exists.
    Delete {
        /// Key of the row, at most [`crate::MAX_KEY_BYTES`] long.
        key: Bytes,
    },
    /// Settles the write of this name: if its status is unknown, it is refused from now on.
    Settle,
    /// Changes the ownership of a bucket. The record has no client id.
    ChangeOwnership {
        /// The number of the bucket.
        bucket: u16,
        change: OwnershipChange,
    },
    /// Transfers a row from another shard. It takes effect only while the row's bucket is not owned
    /// here and `token` is the latest one. The record has no client id.
    MoveRow {
        /// Token of the migration.
        token: MoveToken,
        /// Key of the row, at most [`crate::MAX_KEY_BYTES`] long.
        key: Bytes,
        /// Value of the row; `None` deletes it.
        value: Option<Bytes>,
    },
}

/// A record of the key-value store: an operation and its name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    /// The client that issued the write; [`ClientId::NONE`] if the write has no name.
    pub client: ClientId,
    /// The client's number for the write. The writes of one atomic batch may share a number.
    pub sequence: u64,
    pub op: Op,
}

/// The operations that have no client id, as the log has them.
#[derive(Serialize, Deserialize)]
pub(crate) enum MigrationRecord {
    ChangeOwnership { bucket: u16, change: OwnershipChange },
    MoveRow { token: MoveToken, key: Bytes, value: Option<Bytes> },
}

impl MigrationRecord {
    const fn check_limits(&self) -> Result<(), WriteError> {
        match self {
            Self::ChangeOwnership { bucket, .. } if Bucket::new(*bucket).is_none() => {
                Err(WriteError::InvalidBucket { bucket: *bucket })
            }
            Self::MoveRow { key, .. } if key.len() > MAX_KEY_BYTES => {
                Err(WriteError::KeyTooLong { bytes: key.len() })
            }
            _ => Ok(()),
        }
    }
}

/// An error of encoding or decoding a [`Write`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The record ends too early.
    #[error("the record is shorter than its fields")]
    TooShort,
    /// A newer release wrote the record.
    #[error(
        "record version {found} is newer than this release supports ({MIGRATION_VERSION}); upgrade \
         this replica"
    )]
    NewerFormat {
        /// Version of the record.
        found: u8,
    },
    /// The version or the operation is unknown.
    #[error("not a key-value record: version {version} with operation {op} is unknown")]
    Unknown {
        /// Version of the record.
        version: u8,
        /// Operation of the record.
        op: u8,
    },
    #[error("a key of {bytes} bytes is longer than the limit of {MAX_KEY_BYTES}")]
    KeyTooLong {
        /// Length of the key, in bytes.
        bytes: usize,
    },
    /// Bytes follow the last field.
    #[error("{bytes} bytes follow the last field")]
    TrailingBytes {
        /// Number of these bytes.
        bytes: usize,
    },
    #[error("there is no bucket {bucket}")]
    InvalidBucket { bucket: u16 },
    #[error("a record that moves rows cannot have a client id")]
    MigrationWithClient,
    #[error("cannot read a record that moves rows: {0}")]
    MalformedMigration(CodecError),
    /// A settlement has no client id.
    #[error("cannot settle a write that has no client id")]
    SettleWithoutClient,
}

impl Write {
    /// Returns the size of the record that puts or deletes a row, without encoding it.
    #[must_use]
    pub const fn row_bytes(key: &[u8], value: &[u8]) -> usize {
        HEAD_BYTES + key.len() + value.len()
    }

    /// Encodes the record.
    ///
    /// # Errors
    /// Fails if the key is too long, if a settlement has no client id, or if a bucket number is out
    /// of range.
    pub fn encode(&self) -> Result<Bytes, WriteError> {
        let (op, key, value): (u8, &[u8], &[u8]) = match &self.op {
            Op::Put { key, value } => (PUT, key, value),
            Op::Delete { key } => (DELETE, key, &[]),
            Op::Settle if self.client == ClientId::NONE => {
                return Err(WriteError::SettleWithoutClient);
            }
            Op::Settle => (SETTLE, &[], &[]),
            &Op::ChangeOwnership { bucket, change } => {
                return self.encode_migration(&MigrationRecord::ChangeOwnership { bucket, change });
            }
            Op::MoveRow { token, key, value } => {
                return self.encode_migration(&MigrationRecord::MoveRow {
                    token: *token,
                    key: key.clone(),
                    value: value.clone(),
                });
            }
        };

        let key_len = match u16::try_from(key.len()) {
            Ok(len) if key.len() <= MAX_KEY_BYTES => len,
            _ => return Err(WriteError::KeyTooLong { bytes: key.len() }),
        };
        let mut out = BytesMut::with_capacity(Self::row_bytes(key, value));
        out.put_u8(VERSION);
        out.put_u8(op);
        out.put_u128_le(self.client.0);
        out.put_u64_le(self.sequence);
        out.put_u16_le(key_len);
        out.put_slice(key);
        out.put_slice(value);
        Ok(out.freeze())
    }

    /// Decodes a record. The key and the value of a client's write are slices of `body`.
    ///
    /// # Errors
    /// Fails if the bytes are no key-value record, or one of a newer release.
    pub fn decode(body: &Bytes) -> Result<Self, WriteError> {
        let mut rest = body.clone();
        let version = rest.try_get_u8().map_err(|_| WriteError::TooShort)?;
        if version > MIGRATION_VERSION {
            return Err(WriteError::NewerFormat { found: version });
        }
        if version == MIGRATION_VERSION {
            return Self::decode_migration(body);
        }
        if body.len() < HEAD_BYTES {
            return Err(WriteError::TooShort);
        }

        let op = rest.get_u8();
        let client = ClientId(rest.get_u128_le());
        let sequence = rest.get_u64_le();
        let key_len = usize::from(rest.get_u16_le());
        if key_len > MAX_KEY_BYTES {
            return Err(WriteError::KeyTooLong { bytes: key_len });
        }
        if key_len > rest.len() {
            return Err(WriteError::TooShort);
        }

        let key = rest.split_to(key_len);
        let op = match (version, op) {
            (VERSION, PUT) => Op::Put { key, value: std::mem::take(&mut rest) },
            (VERSION, DELETE) => Op::Delete { key },
            (VERSION, SETTLE) if client == ClientId::NONE => {
                return Err(WriteError::SettleWithoutClient);
            }
            (VERSION, SETTLE) if key.is_empty() => Op::Settle,
            (VERSION, SETTLE) => return Err(WriteError::TrailingBytes { bytes: key_len }),
            (version, op) => return Err(WriteError::Unknown { version, op }),
        };

        if !rest.is_empty() {
            return Err(WriteError::TrailingBytes { bytes: rest.len() });
        }
        Ok(Self { client, sequence, op })
    }

    /// Creates a write without a client id, as migrations of rows use them.
    #[must_use]
    pub const fn unnamed(op: Op) -> Self {
        Self { client: ClientId::NONE, sequence: 0, op }
    }

    fn encode_migration(&self, record: &MigrationRecord) -> Result<Bytes, WriteError> {
        // The record has no field for the client id, so a write that has one would lose it.
        if self.client != ClientId::NONE || self.sequence != 0 {
            return Err(WriteError::MigrationWithClient);
        }

        record.check_limits()?;
        Ok(STORED.encode(record))
    }

    fn decode_migration(body: &[u8]) -> Result<Self, WriteError> {
        let record: MigrationRecord =
            STORED.decode(body).map_err(WriteError::MalformedMigration)?;
        record.check_limits()?;

        Ok(Self::unnamed(match record {
            MigrationRecord::ChangeOwnership { bucket, change } => {
                Op::ChangeOwnership { bucket, change }
            }
            MigrationRecord::MoveRow { token, key, value } => Op::MoveRow { token, key, value },
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: MoveToken = MoveToken { epoch: 4, number: 2 };

    fn samples() -> Vec<Write> {
        let key = Bytes::from_static(b"key");
        vec![
            Write {
                client: ClientId(7),
                sequence: 1,
                op: Op::Put { key: key.clone(), value: Bytes::from_static(b"value") },
            },
            Write {
                client: ClientId::NONE,
                sequence: 0,
                op: Op::Put { key: Bytes::new(), value: Bytes::new() },
            },
            Write {
                client: ClientId(u128::MAX),
                sequence: u64::MAX,
                op: Op::Delete { key: Bytes::from(vec![0xFF; MAX_KEY_BYTES]) },
            },
            Write { client: ClientId(9), sequence: 3, op: Op::Settle },
            Write::unnamed(Op::ChangeOwnership {
                bucket: 3,
                change: OwnershipChange::Acquire { map_version: 9 },
            }),
            Write::unnamed(Op::ChangeOwnership {
                bucket: 1023,
                change: OwnershipChange::Receive { token: TOKEN },
            }),
            Write::unnamed(Op::ChangeOwnership {
                bucket: 0,
                change: OwnershipChange::Release { map_version: 8, token: TOKEN },
            }),
            Write::unnamed(Op::MoveRow {
                token: TOKEN,
                key: Bytes::from_static(b"key"),
                value: Some(Bytes::from_static(b"value")),
            }),
            Write::unnamed(Op::MoveRow { token: TOKEN, key: Bytes::new(), value: None }),
        ]
    }

    #[test]
    fn encoding_round_trips() {
        for write in samples() {
            assert_eq!(Write::decode(&write.encode().unwrap()), Ok(write));
        }
    }

    #[test]
    fn each_decodable_prefix_has_one_encoding() {
        for write in samples() {
            let body = write.encode().unwrap();
            for len in 0..body.len().min(64) {
                let truncated = body.slice(..len);
                if let Ok(found) = Write::decode(&truncated) {
                    assert_eq!(found.encode().unwrap(), truncated, "a write has only one encoding");
                }
            }
        }
    }

    #[test]
    fn every_single_byte_change_is_refused_or_is_another_write() {
        for write in samples() {
            let body = write.encode().unwrap();
            for at in 0..body.len().min(64) {
                for bit in 0..8 {
                    let mut changed = body.to_vec();
                    changed[at] ^= 1 << bit;
                    let changed = Bytes::from(changed);
                    if let Ok(found) = Write::decode(&changed) {
                        assert_ne!(found, write);
                        assert_eq!(found.encode().unwrap(), changed);
                    }
                }
            }
        }
    }

    #[test]
    fn a_newer_version_is_distinguished_from_garbage() {
        assert_eq!(
            Write::decode(&Bytes::from_static(&[4])),
            Err(WriteError::NewerFormat { found: 4 })
        );
        assert_eq!(Write::decode(&Bytes::from_static(&[0])), Err(WriteError::TooShort));
        assert_eq!(
            Write::decode(&Bytes::from(vec![0; 40])),
            Err(WriteError::Unknown { version: 0, op: 0 })
        );
    }

    #[test]
    fn keys_over_the_limit_and_nameless_settlements_are_refused() {
        let key = Bytes::from(vec![0; MAX_KEY_BYTES + 1]);
        let write = Write { client: ClientId(1), sequence: 1, op: Op::Delete { key } };
        assert!(matches!(write.encode(), Err(WriteError::KeyTooLong { .. })));
        let write = Write { client: ClientId::NONE, sequence: 1, op: Op::Settle };
        assert_eq!(write.encode(), Err(WriteError::SettleWithoutClient));
    }
}

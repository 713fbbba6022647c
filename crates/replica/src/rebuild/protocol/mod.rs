//! Messages between a replica that is rebuilt and the source of its base backup. They are the
//! bodies of [`Request`](outrigger_net::message::Message::Request) and
//! [`Response`](outrigger_net::message::Message::Response).
//!
//! A message consists of [`MAGIC`], version `u8` (1), kind `u8`, and the fields in their order.
//! Integers are little-endian, and bytes follow their length (`u32`). Decoding never panics, clones
//! no bytes, and allocates nothing for an unverified length.
//!
//! Requests of clients and administrators begin with their version, 1. So the first byte of a
//! request identifies its protocol. `session` has the messages that open a session.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_wal::{Epoch, Lsn};

pub use crate::transfer::{BlockPart, RangeDigest, RangeHash};
use crate::transfer::{MAX_ITEMS, MAX_TEXT_BYTES};
mod session;

pub use session::{OpenParams, SessionInfo};
use session::{put_info, put_params, take_info, take_params};

/// First byte of every message: `R`.
pub const MAGIC: u8 = b'R';
/// Version of the messages that this release sends.
pub const VERSION: u8 = 1;
/// Maximum size of pairs or blocks in a response, in bytes. A longer range is sent in several
/// parts.
pub(super) const PART_BYTES: usize = 256 << 10;
/// Largest size that may be requested for ranges, in bytes. A single longer pair is still one
/// range.
pub(super) const MAX_CHUNK_BYTES: u64 = 4 << 20;
/// Maximum size of a range, in bytes: a pair of 64 MiB, which is four times the longest record.
pub(super) const MAX_RANGE_BYTES: u64 = 64 << 20;
/// Maximum number of ranges in a response.
pub(super) const MAX_RANGES: usize = 64;
/// Maximum size of a message, in bytes.
const MAX_BODY_BYTES: usize = 1 << 20;
const TEXT: &str = "a reason";
const PAIRS: &str = "the length of the pairs";
const RANGES: &str = "the number of ranges";
const PARTS: &str = "the number of parts";

/// A request to the source of a base backup.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum BackupRequest {
    /// Opens a session: takes a snapshot and retains the log from there on.
    Open(OpenParams),
    /// Returns the next ranges, with their hashes. The first window is 1, and each one replaces the
    /// previous one.
    ListRanges {
        /// The session.
        session: u64,
        /// Number of the window. The latest one may be requested again.
        window: u32,
    },
    /// Returns the pairs of a range of the latest window.
    ReadChunk {
        /// The session.
        session: u64,
        /// Number of the window.
        window: u32,
        /// Index of the range in the window.
        index: u16,
        /// Offset in the encoded pairs, in bytes.
        offset: u64,
    },
    /// Returns blocks of the log.
    ReadLog {
        /// The session.
        session: u64,
        /// Start of a block.
        from: Lsn,
        /// Number of stored bytes of that block to leave out, because the requester has them.
        skip: u32,
    },
    /// Releases the snapshot. The log is still retained until the replica streams it, except on a
    /// mirror.
    ReleaseSnapshot {
        /// The session.
        session: u64,
    },
    /// Asks the primary to grant a backup from a mirror, and to retain log for it.
    OpenGrant(OpenParams),
    /// As `Open`, for a mirror that follows the primary of this epoch.
    OpenMirror(OpenParams, Epoch),
    /// Asks the primary to retain the log from a position on.
    RetainLog {
        /// The session.
        session: u64,
        /// The position.
        from: Lsn,
    },
    /// As `Open`, or as `OpenMirror` if there is an epoch, but the state is sent as the files of
    /// its store. A range is then a chunk of a file.
    OpenFiles(OpenParams, Option<Epoch>),
}

/// A response of the source.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum BackupResponse {
    /// The session is open.
    SessionOpened(Box<SessionInfo>),
    /// Consecutive ranges.
    Ranges {
        /// Number of the window.
        window: u32,
        /// The ranges.
        ranges: Vec<RangeDigest>,
        /// Hash of the whole state, in the response with the last range.
        state_hash: Option<u128>,
    },
    /// A part of a range.
    ChunkPart {
        /// Number of the window.
        window: u32,
        /// Index of the range in the window.
        index: u16,
        /// Offset in the encoded pairs, in bytes.
        offset: u64,
        /// The encoded pairs from there on.
        bytes: Bytes,
    },
    /// Parts of blocks, in the order of the log.
    BlockParts {
        /// The parts.
        parts: Vec<BlockPart>,
    },
    /// The request is carried out, and the log is retained as requested.
    Done,
    /// The session or the requested data no longer exists. Open another session.
    SessionGone {
        /// The reason, for people.
        reason: String,
    },
    /// The request is refused.
    Refused {
        /// Whether the same request may succeed later.
        retryable: bool,
        /// The reason, for people.
        reason: String,
    },
}

/// Returns whether a request belongs to this protocol.
#[must_use]
pub fn is_request(body: &[u8]) -> bool {
    body.first() == Some(&MAGIC)
}

impl BackupRequest {
    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = FieldWriter::with_head(&[
            MAGIC,
            VERSION,
            match self {
                Self::Open(_) => 1,
                Self::ListRanges { .. } => 2,
                Self::ReadChunk { .. } => 3,
                Self::ReadLog { .. } => 4,
                Self::ReleaseSnapshot { .. } => 5,
                Self::OpenGrant(_) => 6,
                Self::OpenMirror(..) => 7,
                Self::RetainLog { .. } => 8,
                Self::OpenFiles(..) => 9,
            },
        ]);
        match self {
            Self::Open(params) | Self::OpenGrant(params) => put_params(&mut out, params),
            Self::OpenMirror(params, epoch) => {
                put_params(&mut out, params);
                out.epoch(*epoch);
            }
            Self::OpenFiles(params, under) => {
                put_params(&mut out, params);
                out.option(*under, FieldWriter::epoch);
            }
            Self::RetainLog { session, from } => {
                out.u64(*session);
                out.u64(from.0);
            }
            Self::ListRanges { session, window } => {
                out.u64(*session);
                out.u32(*window);
            }
            Self::ReadChunk { session, window, index, offset } => {
                out.u64(*session);
                out.u32(*window);
                out.u16(*index);
                out.u64(*offset);
            }
            Self::ReadLog { session, from, skip } => {
                out.u64(*session);
                out.u64(from.0);
                out.u32(*skip);
            }
            Self::ReleaseSnapshot { session } => out.u64(*session),
        }
        // Numbers always fit.
        out.finish().unwrap_or_default()
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails if the bytes are no request of this protocol.
    pub fn decode(body: Bytes) -> Result<Self, CodecError> {
        let mut take = FieldReader::from_bytes(&body);
        let kind = take.head(MAGIC, VERSION)?;
        let request = Self::decode_fields(kind, &mut take)?;
        take.expect_end()?;
        Ok(request)
    }

    fn decode_fields(kind: u8, take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        match kind {
            1 => return Ok(Self::Open(take_params(take)?)),
            6 => return Ok(Self::OpenGrant(take_params(take)?)),
            7 => return Ok(Self::OpenMirror(take_params(take)?, take.epoch()?)),
            9 => return Ok(Self::OpenFiles(take_params(take)?, take.option(FieldReader::epoch)?)),
            _ => {}
        }
        let session = take.u64()?;
        Ok(match kind {
            2 => Self::ListRanges { session, window: take.u32()? },
            3 => Self::ReadChunk {
                session,
                window: take.u32()?,
                index: take.u16()?,
                offset: take.u64()?,
            },
            4 => Self::ReadLog { session, from: take.lsn()?, skip: take.u32()? },
            5 => Self::ReleaseSnapshot { session },
            8 => Self::RetainLog { session, from: take.lsn()? },
            _ => return Err(CodecError::UnknownKind { found: kind }),
        })
    }
}

impl BackupResponse {
    /// Encodes the response.
    ///
    /// # Errors
    /// Returns [`CodecError::TooLong`] if the response cannot be sent.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut out = FieldWriter::with_head(&[
            MAGIC,
            VERSION,
            match self {
                Self::SessionOpened(_) => 1,
                Self::Ranges { .. } => 2,
                Self::ChunkPart { .. } => 3,
                Self::BlockParts { .. } => 4,
                Self::Done => 5,
                Self::SessionGone { .. } => 6,
                Self::Refused { .. } => 7,
            },
        ]);
        match self {
            Self::SessionOpened(opened) => put_info(&mut out, opened),
            Self::Ranges { window, ranges, state_hash: whole } => {
                out.u32(*window);
                out.option(*whole, FieldWriter::u128);
                out.list(RANGES, MAX_RANGES, ranges, |out, digest| digest.put(out));
            }
            Self::ChunkPart { window, index, offset, bytes } => {
                out.u32(*window);
                out.u16(*index);
                out.u64(*offset);
                out.bytes(PAIRS, usize::MAX, bytes);
            }
            Self::BlockParts { parts } => {
                out.list(PARTS, MAX_ITEMS, parts, |out, part| part.put(out));
            }
            Self::Done => {}
            Self::SessionGone { reason: text } => out.truncated_text(TEXT, MAX_TEXT_BYTES, text),
            Self::Refused { retryable: passing, reason: text } => {
                out.flag(*passing);
                out.truncated_text(TEXT, MAX_TEXT_BYTES, text);
            }
        }
        let body = out.finish()?;
        // The frame needs some bytes for itself.
        let (found, cap) = (body.len(), MAX_BODY_BYTES - 4096);
        if found > cap {
            return Err(CodecError::TooLong { what: "the length of a response", found, cap });
        }
        Ok(body)
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// Fails if the bytes are no response of this protocol.
    pub fn decode(body: Bytes) -> Result<Self, CodecError> {
        let mut take = FieldReader::from_bytes(&body);
        let kind = take.head(MAGIC, VERSION)?;
        let response = Self::decode_fields(kind, &mut take)?;
        take.expect_end()?;
        Ok(response)
    }

    fn decode_fields(kind: u8, take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        Ok(match kind {
            1 => Self::SessionOpened(Box::new(take_info(take)?)),
            2 => Self::Ranges {
                window: take.u32()?,
                state_hash: take.option(FieldReader::u128)?,
                ranges: take.list(RANGES, MAX_RANGES, RangeDigest::MIN_BYTES, RangeDigest::take)?,
            },
            3 => Self::ChunkPart {
                window: take.u32()?,
                index: take.u16()?,
                offset: take.u64()?,
                bytes: take.bytes(PAIRS, usize::MAX)?,
            },
            4 => Self::BlockParts {
                parts: take.list(PARTS, MAX_ITEMS, BlockPart::MIN_BYTES, BlockPart::take)?,
            },
            5 => Self::Done,
            6 => Self::SessionGone { reason: take.text(TEXT, MAX_TEXT_BYTES)? },
            7 => {
                Self::Refused { retryable: take.flag()?, reason: take.text(TEXT, MAX_TEXT_BYTES)? }
            }
            _ => return Err(CodecError::UnknownKind { found: kind }),
        })
    }
}

#[cfg(test)]
mod tests {
    use outrigger_net::shard_config::ConfigVersion;
    use outrigger_wal::format::EpochEntry;
    use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

    use super::*;
    use crate::store::KeyRange;

    fn sample_requests() -> Vec<BackupRequest> {
        let params = OpenParams {
            target: InstanceId(1),
            cluster: ClusterId(2),
            shard: ShardId(-1),
            log: LogId(4),
            chunk_bytes: 5,
        };
        vec![
            BackupRequest::Open(params),
            BackupRequest::ListRanges { session: 1, window: 2 },
            BackupRequest::ReadChunk { session: 1, window: 2, index: 3, offset: 4 },
            BackupRequest::ReadLog { session: 1, from: Lsn(4096), skip: 7 },
            BackupRequest::ReleaseSnapshot { session: 9 },
            BackupRequest::OpenGrant(params),
            BackupRequest::OpenMirror(params, Epoch { number: 3, nonce: 4 }),
            BackupRequest::RetainLog { session: 9, from: Lsn(8192) },
            BackupRequest::OpenFiles(params, None),
            BackupRequest::OpenFiles(params, Some(Epoch { number: 3, nonce: 4 })),
        ]
    }

    fn sample_responses() -> Vec<BackupResponse> {
        let epoch = Epoch { number: 3, nonce: 4 };
        let opened = SessionInfo {
            session: 1,
            state_lsn: Lsn(2),
            log_start: Lsn(0),
            log_end: Lsn(4096),
            segment_bytes: 1 << 20,
            epoch,
            version: ConfigVersion(5),
            coordinator_epoch: 6,
            epochs: vec![EpochEntry { epoch, start: Lsn(0), instance: InstanceId(7) }],
            approximate_bytes: 8,
        };
        let range = KeyRange { from: "a".into(), to: Some("b".into()) };
        let digest = RangeDigest { range, bytes: 1, hash: RangeHash([2; 32]) };
        let last = RangeDigest { range: KeyRange::all(), bytes: 0, hash: RangeHash::default() };
        vec![
            BackupResponse::SessionOpened(Box::new(opened)),
            BackupResponse::Ranges { window: 1, ranges: vec![digest, last], state_hash: Some(3) },
            BackupResponse::Ranges { window: 1, ranges: vec![], state_hash: None },
            BackupResponse::ChunkPart { window: 1, index: 2, offset: 3, bytes: "x".into() },
            BackupResponse::BlockParts {
                parts: vec![BlockPart { from: Lsn(4096), skip: 1, bytes: "yz".into() }],
            },
            BackupResponse::Done,
            BackupResponse::SessionGone { reason: "gone".to_owned() },
            BackupResponse::Refused { retryable: true, reason: "in sync".to_owned() },
        ]
    }

    #[test]
    fn messages_round_trip_and_truncated_ones_are_refused() {
        for request in sample_requests() {
            let bytes = request.encode();
            assert!(is_request(&bytes));
            assert_eq!(BackupRequest::decode(bytes.clone()), Ok(request));
            for len in 0..bytes.len() {
                assert!(BackupRequest::decode(bytes.slice(..len)).is_err());
            }
        }
        for response in sample_responses() {
            let bytes = response.encode().unwrap();
            assert_eq!(BackupResponse::decode(bytes.clone()), Ok(response));
            for len in 0..bytes.len() {
                assert!(BackupResponse::decode(bytes.slice(..len)).is_err());
            }
        }
    }

    #[test]
    fn hostile_lengths_and_flipped_bytes_never_panic() {
        let bodies: Vec<Bytes> = sample_requests()
            .iter()
            .map(BackupRequest::encode)
            .chain(sample_responses().iter().map(|response| response.encode().unwrap()))
            .collect();
        for body in bodies {
            for at in 0..body.len() {
                for flip in [0x01, 0x80, 0xFF] {
                    let mut bytes = body.to_vec();
                    bytes[at] ^= flip;
                    // The result does not matter, as long as nothing panics or allocates for a
                    // length alone.
                    drop(BackupRequest::decode(bytes.clone().into()));
                    drop(BackupResponse::decode(bytes.into()));
                }
            }
        }
    }

    #[test]
    fn another_version_is_reported_and_other_requests_are_not_claimed() {
        let newer = Bytes::from_static(&[MAGIC, 2, 1]);
        let refused = CodecError::UnknownVersion { found: 2, known: VERSION };
        assert_eq!(BackupRequest::decode(newer), Err(refused));
        assert!(!is_request(&[1, 1]) && !is_request(&[]));
    }
}

//! Messages to a replica that is compared with another one, or that helps to repair another one's
//! log. They are the bodies of [`Request`](outrigger_net::message::Message::Request) and
//! [`Response`](outrigger_net::message::Message::Response).
//!
//! A message consists of [`MAGIC`], version `u8` (1), kind `u8`, and the fields in their order.
//! Integers are little-endian, and bytes follow their length (`u32`). Decoding never panics, clones
//! no bytes, and allocates nothing for an unverified length.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_wal::{LogId, Lsn, RunningHash};

use crate::core::PauseAt;
use crate::transfer::{BlockPart, MAX_ITEMS, MAX_TEXT_BYTES, RangeDigest, UnrepairedRange};

/// First byte of every message: `A`.
pub const MAGIC: u8 = b'A';
/// Version of the messages that this release sends.
pub const VERSION: u8 = 1;
/// Maximum number of blocks in a response.
pub(super) const MAX_BLOCKS: usize = 8192;

const TEXT: &str = "a reason";
const PAIRS: &str = "the length of the pairs";
const BLOCKS: &str = "the number of blocks";
const RANGES: &str = "the number of ranges";
/// The sizes of the smallest digest of a block, and of the smallest corrupt range.
const DIGEST_BYTES: usize = 52;
const RANGE_BYTES: usize = 19;

/// A request to a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CompareRequest {
    /// Returns the positions of its log and its store.
    Summary,
    /// Returns digests of the blocks from `from` up to `to`, as many as fit into a response.
    BlockDigests {
        /// Start of the first block.
        from: Lsn,
        /// End of the last block.
        to: Lsn,
        /// How much of each block is read.
        depth: ReadDepth,
    },
    /// Returns stored bytes of blocks, for a replica that has lost them.
    BlockBytes {
        /// Start of a block.
        from: Lsn,
        /// Number of stored bytes of that block to leave out, because the requester has them.
        skip: u32,
        /// End of the last block that is needed.
        to: Lsn,
    },
    /// Returns the corrupt ranges of its log that are not repaired yet.
    CorruptRanges,
    /// Pauses the store at a position.
    PauseApply {
        /// The position.
        at: PauseAt,
        /// Maximum duration of the pause, in milliseconds.
        max_millis: u32,
    },
    /// Takes a snapshot of the state if it is at exactly this LSN. The pause of the store then
    /// ends.
    TakeSnapshot {
        /// The LSN.
        at: Lsn,
    },
    /// Returns the next range of a snapshot. The latest one may be requested again.
    NextRange {
        /// Session of the snapshot.
        session: u64,
        /// Number of the range, from 1.
        index: u32,
    },
    /// Returns the pairs of the latest range of a snapshot.
    RangePairs {
        /// Session of the snapshot.
        session: u64,
        /// Offset in the encoded pairs, in bytes.
        offset: u64,
    },
}

/// How much of a block is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadDepth {
    /// The header, which has the running hash.
    Headers,
    /// The whole block, whose checksum is then verified.
    FullBlocks,
}

/// A response of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CompareResponse {
    /// The positions of its log and its store.
    Summary(ReplicaSummary),
    /// Digests of consecutive blocks.
    BlockDigests {
        /// The digests.
        digests: Vec<BlockDigest>,
        /// The block behind them, if it cannot be read.
        unreadable: Option<UnreadableBlock>,
    },
    /// Parts of blocks, in the order of the log.
    BlockParts {
        /// The parts.
        parts: Vec<BlockPart>,
        /// The block behind them, if it cannot be read.
        unreadable: Option<UnreadableBlock>,
    },
    /// The corrupt ranges of the log.
    CorruptRanges {
        /// The ranges.
        ranges: Vec<UnrepairedRange>,
    },
    /// The requested part of the log was recycled.
    Recycled {
        /// Current start of the log.
        start: Lsn,
    },
    /// The store pauses.
    ApplyPaused {
        /// LSN at which it pauses.
        at: Lsn,
    },
    /// The state is not at the requested LSN: it has not reached it, or is past it.
    OtherState {
        /// Applied LSN of the state.
        applied: Lsn,
    },
    /// The snapshot is taken.
    SnapshotTaken {
        /// Session of the snapshot, for further requests.
        session: u64,
    },
    /// A range of the snapshot.
    Range {
        /// Keys, length and hash of the range.
        digest: RangeDigest,
        /// Hash of the whole state, in the response with the last range.
        state_hash: Option<u128>,
    },
    /// Pairs of a range.
    Pairs {
        /// Offset in the encoded pairs, in bytes.
        offset: u64,
        /// The encoded pairs from there on.
        bytes: Bytes,
    },
    /// The request is refused, or cannot be answered.
    Refused {
        /// The reason, for people.
        reason: String,
    },
}

/// Positions of the log and the store of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaSummary {
    /// Id of the log.
    pub log: LogId,
    /// Size of a segment of the log, in bytes.
    pub segment_bytes: u64,
    /// Start of the log.
    pub start: Lsn,
    /// The durable LSN.
    pub durable: Lsn,
    /// The commit LSN, as far as the replica knows it and has the log.
    pub commit: Lsn,
    /// The applied LSN of the store.
    pub applied: Lsn,
}

/// A block as one replica has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockDigest {
    /// Start of the block.
    pub from: Lsn,
    /// End of the block.
    pub to: Lsn,
    /// Number of the epoch in which it was sealed.
    pub epoch: u64,
    /// Running hash of the log up to the end of the block.
    pub hash: RunningHash,
    /// Number of stored bytes.
    pub stored_bytes: u32,
    /// XXH3-64 of the stored bytes if the whole block was read, otherwise 0.
    pub stored_hash: u64,
}

/// A position where a block should start, but cannot be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnreadableBlock {
    /// The position.
    pub at: Lsn,
    /// Why the block cannot be read.
    pub cause: String,
}

/// Returns whether a request belongs to this protocol.
#[must_use]
pub fn is_request(body: &[u8]) -> bool {
    body.first() == Some(&MAGIC)
}

impl CompareRequest {
    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = FieldWriter::with_head(&[
            MAGIC,
            VERSION,
            match self {
                Self::Summary => 1,
                Self::BlockDigests { .. } => 2,
                Self::PauseApply { .. } => 3,
                Self::TakeSnapshot { .. } => 4,
                Self::NextRange { .. } => 5,
                Self::RangePairs { .. } => 6,
                Self::BlockBytes { .. } => 7,
                Self::CorruptRanges => 8,
            },
        ]);
        match self {
            Self::Summary | Self::CorruptRanges => {}
            Self::BlockDigests { from, to, depth: look } => {
                out.u64(from.0);
                out.u64(to.0);
                out.flag(*look == ReadDepth::FullBlocks);
            }
            Self::PauseApply { at, max_millis: millis } => {
                let (kind, at) = match at {
                    PauseAt::Here => (0, Lsn::ZERO),
                    PauseAt::End => (1, Lsn::ZERO),
                    PauseAt::At(at) => (2, *at),
                };
                out.u8(kind);
                out.u64(at.0);
                out.u32(*millis);
            }
            Self::TakeSnapshot { at } => out.u64(at.0),
            Self::NextRange { session, index } => {
                out.u64(*session);
                out.u32(*index);
            }
            Self::RangePairs { session, offset } => {
                out.u64(*session);
                out.u64(*offset);
            }
            Self::BlockBytes { from, skip, to } => {
                out.u64(from.0);
                out.u32(*skip);
                out.u64(to.0);
            }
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
        Ok(match kind {
            1 => Self::Summary,
            2 => Self::BlockDigests {
                from: take.lsn()?,
                to: take.lsn()?,
                depth: if take.flag()? { ReadDepth::FullBlocks } else { ReadDepth::Headers },
            },
            3 => {
                let (kind, at) = (take.u8()?, take.lsn()?);
                let at = match kind {
                    0 => PauseAt::Here,
                    1 => PauseAt::End,
                    2 => PauseAt::At(at),
                    _ => return Err(CodecError::UnknownKind { found: kind }),
                };
                Self::PauseApply { at, max_millis: take.u32()? }
            }
            4 => Self::TakeSnapshot { at: take.lsn()? },
            5 => Self::NextRange { session: take.u64()?, index: take.u32()? },
            6 => Self::RangePairs { session: take.u64()?, offset: take.u64()? },
            7 => Self::BlockBytes { from: take.lsn()?, skip: take.u32()?, to: take.lsn()? },
            8 => Self::CorruptRanges,
            _ => return Err(CodecError::UnknownKind { found: kind }),
        })
    }
}

impl CompareResponse {
    /// Returns the requested block that cannot be read, if there is one.
    #[must_use]
    pub const fn unreadable(&self) -> Option<&UnreadableBlock> {
        match self {
            Self::BlockDigests { unreadable: bad, .. }
            | Self::BlockParts { unreadable: bad, .. } => bad.as_ref(),
            _ => None,
        }
    }

    /// Encodes the response.
    ///
    /// # Errors
    /// Fails if a list has too many items.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut out = FieldWriter::with_head(&[
            MAGIC,
            VERSION,
            match self {
                Self::Summary(_) => 1,
                Self::BlockDigests { .. } => 2,
                Self::Recycled { .. } => 3,
                Self::ApplyPaused { .. } => 4,
                Self::OtherState { .. } => 5,
                Self::SnapshotTaken { .. } => 6,
                Self::Range { .. } => 7,
                Self::Pairs { .. } => 8,
                Self::Refused { .. } => 9,
                Self::BlockParts { .. } => 10,
                Self::CorruptRanges { .. } => 11,
            },
        ]);
        match self {
            Self::Summary(stands) => {
                out.u128(stands.log.0);
                out.u64(stands.segment_bytes);
                for lsn in [stands.start, stands.durable, stands.commit, stands.applied] {
                    out.u64(lsn.0);
                }
            }
            Self::BlockDigests { digests: seen, unreadable: bad } => {
                out.list(BLOCKS, MAX_ITEMS, seen, put_digest);
                out.option(bad.as_ref(), put_unreadable);
            }
            Self::BlockParts { parts, unreadable: bad } => {
                out.list(BLOCKS, MAX_ITEMS, parts, |out, part| part.put(out));
                out.option(bad.as_ref(), put_unreadable);
            }
            Self::CorruptRanges { ranges: corruptions } => {
                out.list(RANGES, MAX_ITEMS, corruptions, |out, corruption| {
                    out.u64(corruption.from.0);
                    out.u64(corruption.to.0);
                    out.flag(corruption.is_lost_everywhere);
                    out.truncated_text(TEXT, MAX_TEXT_BYTES, &corruption.cause);
                });
            }
            Self::Recycled { start: at }
            | Self::ApplyPaused { at }
            | Self::OtherState { applied: at } => {
                out.u64(at.0);
            }
            Self::SnapshotTaken { session } => out.u64(*session),
            Self::Range { digest: listed, state_hash: whole } => {
                listed.put(&mut out);
                out.option(*whole, FieldWriter::u128);
            }
            Self::Pairs { offset, bytes } => {
                out.u64(*offset);
                out.bytes(PAIRS, usize::MAX, bytes);
            }
            Self::Refused { reason: text } => out.truncated_text(TEXT, MAX_TEXT_BYTES, text),
        }
        out.finish()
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
            1 => Self::Summary(ReplicaSummary {
                log: take.log()?,
                segment_bytes: take.u64()?,
                start: take.lsn()?,
                durable: take.lsn()?,
                commit: take.lsn()?,
                applied: take.lsn()?,
            }),
            2 => {
                let seen = take.list(BLOCKS, MAX_ITEMS, DIGEST_BYTES, take_digest)?;
                Self::BlockDigests { digests: seen, unreadable: take.option(take_unreadable)? }
            }
            3 => Self::Recycled { start: take.lsn()? },
            4 => Self::ApplyPaused { at: take.lsn()? },
            5 => Self::OtherState { applied: take.lsn()? },
            6 => Self::SnapshotTaken { session: take.u64()? },
            7 => Self::Range {
                digest: RangeDigest::take(take)?,
                state_hash: take.option(FieldReader::u128)?,
            },
            8 => Self::Pairs { offset: take.u64()?, bytes: take.bytes(PAIRS, usize::MAX)? },
            9 => Self::Refused { reason: take.text(TEXT, MAX_TEXT_BYTES)? },
            10 => {
                let parts = take.list(BLOCKS, MAX_ITEMS, BlockPart::MIN_BYTES, BlockPart::take)?;
                Self::BlockParts { parts, unreadable: take.option(take_unreadable)? }
            }
            11 => Self::CorruptRanges {
                ranges: take.list(RANGES, MAX_ITEMS, RANGE_BYTES, |take| {
                    Ok(UnrepairedRange {
                        from: take.lsn()?,
                        to: take.lsn()?,
                        is_lost_everywhere: take.flag()?,
                        cause: take.text(TEXT, MAX_TEXT_BYTES)?,
                    })
                })?,
            },
            _ => return Err(CodecError::UnknownKind { found: kind }),
        })
    }
}

fn put_unreadable(out: &mut FieldWriter, bad: &UnreadableBlock) {
    out.u64(bad.at.0);
    out.truncated_text(TEXT, MAX_TEXT_BYTES, &bad.cause);
}

fn take_unreadable(take: &mut FieldReader<'_>) -> Result<UnreadableBlock, CodecError> {
    Ok(UnreadableBlock { at: take.lsn()?, cause: take.text(TEXT, MAX_TEXT_BYTES)? })
}

fn put_digest(out: &mut FieldWriter, digest: &BlockDigest) {
    for number in [digest.from.0, digest.to.0, digest.epoch] {
        out.u64(number);
    }
    out.u128(digest.hash.0);
    out.u32(digest.stored_bytes);
    out.u64(digest.stored_hash);
}

fn take_digest(take: &mut FieldReader<'_>) -> Result<BlockDigest, CodecError> {
    Ok(BlockDigest {
        from: take.lsn()?,
        to: take.lsn()?,
        epoch: take.u64()?,
        hash: take.hash()?,
        stored_bytes: take.u32()?,
        stored_hash: take.u64()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::KeyRange;

    fn sample_requests() -> Vec<CompareRequest> {
        let mut asks = vec![
            CompareRequest::Summary,
            CompareRequest::CorruptRanges,
            CompareRequest::BlockDigests {
                from: Lsn(4096),
                to: Lsn(8192),
                depth: ReadDepth::Headers,
            },
            CompareRequest::BlockDigests {
                from: Lsn(4096),
                to: Lsn(8192),
                depth: ReadDepth::FullBlocks,
            },
            CompareRequest::TakeSnapshot { at: Lsn(1) },
            CompareRequest::NextRange { session: 1, index: 2 },
            CompareRequest::RangePairs { session: 1, offset: 3 },
            CompareRequest::BlockBytes { from: Lsn(4096), skip: 96, to: Lsn(8192) },
        ];
        let places = [PauseAt::Here, PauseAt::End, PauseAt::At(Lsn(7))];
        asks.extend(places.map(|at| CompareRequest::PauseApply { at, max_millis: 5 }));
        asks
    }

    fn sample_responses() -> Vec<CompareResponse> {
        let seen = BlockDigest {
            from: Lsn(0),
            to: Lsn(4096),
            epoch: 3,
            hash: RunningHash(4),
            stored_bytes: 5,
            stored_hash: 6,
        };
        let range = KeyRange { from: "a".into(), to: Some("b".into()) };
        let listed = RangeDigest { range, bytes: 1, hash: crate::transfer::RangeHash([2; 32]) };
        vec![
            CompareResponse::Summary(ReplicaSummary {
                log: LogId(1),
                start: Lsn(2),
                ..ReplicaSummary::default()
            }),
            CompareResponse::BlockDigests { digests: vec![seen, seen], unreadable: None },
            CompareResponse::BlockDigests {
                digests: Vec::new(),
                unreadable: Some(UnreadableBlock { at: Lsn(4096), cause: "checksum".to_owned() }),
            },
            CompareResponse::BlockParts {
                parts: vec![BlockPart { from: Lsn(4096), skip: 1, bytes: "yz".into() }],
                unreadable: Some(UnreadableBlock { at: Lsn(8192), cause: "checksum".to_owned() }),
            },
            CompareResponse::CorruptRanges {
                ranges: vec![UnrepairedRange {
                    from: Lsn(1),
                    to: Lsn(2),
                    cause: "checksum".to_owned(),
                    is_lost_everywhere: true,
                }],
            },
            CompareResponse::Recycled { start: Lsn(1) },
            CompareResponse::ApplyPaused { at: Lsn(2) },
            CompareResponse::OtherState { applied: Lsn(3) },
            CompareResponse::SnapshotTaken { session: 4 },
            CompareResponse::Range { digest: listed.clone(), state_hash: None },
            CompareResponse::Range { digest: listed, state_hash: Some(9) },
            CompareResponse::Pairs { offset: 1, bytes: "xyz".into() },
            CompareResponse::Refused { reason: "no".to_owned() },
        ]
    }

    #[test]
    fn messages_round_trip_and_corrupt_ones_never_panic() {
        let check = |bytes: &Bytes, decode: &dyn Fn(Bytes) -> bool| {
            assert!(is_request(bytes) && decode(bytes.clone()));
            for at in 0..bytes.len() {
                assert!(!decode(bytes.slice(..at)), "cut at {at}");
                for flip in [0x01, 0x80, 0xFF] {
                    let mut other = bytes.to_vec();
                    other[at] ^= flip;
                    // The result does not matter, as long as nothing panics or allocates for a
                    // length alone.
                    decode(other.into());
                }
            }
        };
        for request in sample_requests() {
            check(&request.encode(), &|bytes| CompareRequest::decode(bytes).is_ok());
            assert_eq!(CompareRequest::decode(request.encode()), Ok(request));
        }
        for response in sample_responses() {
            check(&response.encode().unwrap(), &|bytes| CompareResponse::decode(bytes).is_ok());
            assert_eq!(CompareResponse::decode(response.encode().unwrap()), Ok(response));
        }
    }
}

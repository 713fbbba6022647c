//! Requests and responses of the transfer service.
//!
//! Blocks and chunks bypass serialization, so that neither side has to copy them. A response
//! consists of the length of its encoded head (`u32`, little-endian), the head itself, and then the
//! raw data.

use bytes::{Buf, Bytes};
use outrigger_net::internals::rpc::{self, Call, Encoding, Service};
use outrigger_net::{CodecError, ConfigVersion};
use outrigger_wal::{ClusterId, Epoch, EpochEntry, InstanceId, LogId, Lsn, RunningHash, ShardId};
use serde::{Deserialize, Serialize};

use super::{ChunkHash, ChunkRange, ListedFile};
use crate::core::OldStore;
use crate::generation::PrimaryHistory;
use crate::runtime::{FingerprintRound, Join, UnrepairedRange};

/// Maximum size of the blocks in a response outside a base backup, in bytes. A longer block is sent
/// in parts.
pub(crate) const PART_BYTES: usize = 256 << 10;

/// A request to a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TransferRequest {
    /// Returns its role, and the positions of its log and its store.
    Summary,
    /// Returns the corrupt ranges of its log that are not repaired yet.
    CorruptRanges,
    /// Returns digests of blocks, as many as fit into a response.
    BlockDigests {
        /// Start of the first block.
        from: Lsn,
        /// End of the last block.
        to: Lsn,
        /// How much of each block is read.
        depth: ReadDepth,
    },
    /// Returns stored bytes of blocks, as many as fit into a response.
    ReadBlocks {
        /// The base backup that they belong to, if any.
        session: Option<u64>,
        /// The part of the log to read.
        range: BlockRange,
    },
    /// Makes a primary begin a round of fingerprints.
    RequestFingerprints,
    /// Returns its latest round of fingerprints.
    Fingerprint,
    /// Opens a session for a base backup: takes a snapshot, and retains the log that goes with it.
    OpenBackup(OpenParams),
    /// Returns files of the snapshot, as many as fit into a response.
    ListFiles {
        /// The base backup.
        session: u64,
        /// Index of the first one.
        from: usize,
    },
    /// Returns the hash of a chunk of the snapshot, and its bytes unless the requester has them.
    ReadChunk {
        /// The base backup.
        session: u64,
        /// Where the chunk is.
        range: ChunkRange,
        /// Hashes of the bytes that the requester has at this place.
        known: Vec<ChunkHash>,
    },
    /// Releases the snapshot of a base backup. Its log is retained until the replica streams it.
    ReleaseSnapshot {
        /// The id that the source has returned in [`SessionInfo`].
        session: u64,
    },
    /// Returns the history of a primary, for this stopped replica of another generation.
    History(InstanceId),
    /// Opens a session with a new checkpoint and without log, for a primary that takes none itself.
    OpenSnapshot {
        /// The instance that asks.
        target: InstanceId,
        /// The request is refused for the moment if the store has not applied the log up to here.
        applied: Lsn,
    },
    /// Makes a primary confirm its role, and return an LSN that covers every commit so far. Release
    /// 0.2 does not know this request.
    ReadIndex,
}

/// A response of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TransferResponse {
    /// Its role, and the positions of its log and its store.
    Summary(ReplicaSummary),
    /// The corrupt ranges of its log.
    CorruptRanges(Vec<UnrepairedRange>),
    /// Digests of consecutive blocks.
    BlockDigests {
        /// One for each block, in LSN order.
        digests: Vec<BlockDigest>,
        /// The block after them, if it cannot be read.
        unreadable: Option<UnreadableBlock>,
    },
    /// Stored bytes of consecutive blocks, without anything between them.
    Blocks {
        /// The bytes, in any number of buffers.
        #[serde(skip)]
        bytes: Vec<Bytes>,
        /// The block after them, if it cannot be read.
        unreadable: Option<UnreadableBlock>,
    },
    /// The requested part of the log was recycled.
    Recycled {
        /// Current start of the log.
        start: Lsn,
    },
    /// The replicas take their fingerprints at this LSN.
    FingerprintsRequested(Lsn),
    /// Its latest round of fingerprints.
    Fingerprint {
        /// The replica had acted on all requests up to this LSN when `round` was read.
        applied: Lsn,
        /// The round.
        round: FingerprintRound,
    },
    /// The session of a base backup is open.
    BackupOpened(Box<SessionInfo>),
    /// Consecutive files of the snapshot.
    Files(Vec<ListedFile>),
    /// A chunk of the snapshot.
    Chunk {
        /// Where it is.
        range: ChunkRange,
        /// Its hash.
        hash: ChunkHash,
        /// Its bytes; none if the requester has named this hash.
        #[serde(skip)]
        bytes: Bytes,
    },
    /// The snapshot is released.
    Done,
    /// The session or its snapshot no longer exists, for this reason.
    SessionGone(String),
    /// The request is refused, or cannot be answered.
    Refused {
        /// Whether the same request may succeed later.
        retryable: bool,
        /// Why it is refused.
        reason: String,
    },
    /// The history of the primary.
    History(PrimaryHistory),
    /// The session for a new checkpoint is open.
    SnapshotOpened {
        /// Id of the session, for further requests.
        session: u64,
        /// The first files of the snapshot, as many as fit into a response.
        files: Vec<ListedFile>,
    },
    /// Nothing after this LSN was committed when the request arrived.
    ReadIndex(Lsn),
}

impl TransferResponse {
    /// Returns a refusal that repeating the request does not change.
    pub fn refused(reason: impl ToString) -> Self {
        Self::Refused { retryable: false, reason: reason.to_string() }
    }

    /// Returns a refusal for the moment.
    pub fn retry_later(reason: impl ToString) -> Self {
        Self::Refused { retryable: true, reason: reason.to_string() }
    }

    /// Returns the requested block that cannot be read, if there is one.
    #[must_use]
    pub const fn unreadable(&self) -> Option<&UnreadableBlock> {
        match self {
            Self::BlockDigests { unreadable, .. } | Self::Blocks { unreadable, .. } => {
                unreadable.as_ref()
            }
            _ => None,
        }
    }

    pub(super) fn raw_bytes(&self) -> &[Bytes] {
        match self {
            Self::Blocks { bytes, .. } => bytes,
            Self::Chunk { bytes, .. } => std::slice::from_ref(bytes),
            _ => &[],
        }
    }

    /// Returns the buffers that together are the encoded response.
    #[must_use]
    pub fn encode_parts(&self) -> Vec<Bytes> {
        // Only addresses and configurations can fail to be encoded.
        let head = rpc::encode(self).unwrap_or_default();
        let len = u32::try_from(head.len()).unwrap_or(u32::MAX).to_le_bytes();

        let mut parts = vec![Bytes::from([&len[..], &head].concat())];
        parts.extend_from_slice(self.raw_bytes());
        parts
    }
}

outrigger_net::derive_encoding!(TransferRequest);

impl Call for TransferRequest {
    type Response = TransferResponse;

    const SERVICES: &'static [Service] = &[Service::ReplicaReads];

    fn service(&self) -> Service {
        Service::ReplicaReads
    }
}

impl Encoding for TransferResponse {
    fn encode(&self) -> Result<Bytes, CodecError> {
        Ok(self.encode_parts().concat().into())
    }

    fn decode(body: &Bytes) -> Result<Self, CodecError> {
        let mut body = body.clone();
        let len = body.try_get_u32_le().map_err(|_| CodecError::Short)?;
        let head = match usize::try_from(len) {
            Ok(len) if len <= body.len() => body.split_to(len),
            _ => return Err(CodecError::Short),
        };

        let mut response = rpc::decode(&head)?;
        match &mut response {
            Self::Blocks { bytes, .. } if !body.is_empty() => bytes.push(body),
            Self::Chunk { bytes, .. } => *bytes = body,
            _ => {}
        }
        Ok(response)
    }
}

/// The stored bytes of consecutive blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockRange {
    /// Start of the first block.
    pub from: Lsn,
    /// Number of stored bytes of that block to leave out, because the requester has them.
    pub skip: u32,
    /// End of the last block.
    pub to: Lsn,
}

/// The replica that requests a base backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpenParams {
    /// The instance that is rebuilt.
    pub target: InstanceId,
    /// Its cluster and generation, which must be those of the source.
    pub cluster: ClusterId,
    /// Its shard, which must be that of the source.
    pub shard: ShardId,
    /// The id of the log that it wants to replicate.
    pub log: LogId,
    /// What the base backup would replace.
    pub old_store: OldStore,
}

/// An open session: a snapshot, and the log that belongs to it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SessionInfo {
    /// Id of the session, for further requests.
    pub session: u64,
    /// The LSN of the snapshot, from which the new replica replays the log.
    pub state_lsn: Lsn,
    /// Start of the log that is sent: the start of the segment with the last byte before the LSN of
    /// the state, or of an earlier one if the source retains that for readers.
    pub log_start: Lsn,
    /// End of the log that is sent: a block boundary in the source's epoch.
    pub log_end: Lsn,
    /// How much of that log is committed, which is at least up to the LSN of the state.
    pub commit: Lsn,
    /// Size of a segment of the log, in bytes.
    pub segment_bytes: u64,
    /// Epoch in which the source serves.
    pub epoch: Epoch,
    /// Version of the configuration, in which the requesting replica is not in sync.
    pub version: ConfigVersion,
    /// Epoch of the coordinator that recorded this configuration.
    pub coordinator_epoch: u64,
    /// The epochs of the log.
    pub epochs: Vec<EpochEntry>,
    /// Number of files of the snapshot.
    pub file_count: usize,
    /// Their total size, in bytes.
    pub state_bytes: u64,
}

/// How much of a block is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReadDepth {
    /// The header, which has the running hash.
    Headers,
    /// The whole block, whose checksum is then verified.
    FullBlocks,
}

/// The role of a replica, and the positions of its log and its store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaSummary {
    /// The id of its log. Positions are comparable only between replicas with the same.
    pub log: LogId,
    /// Size of a segment of the log, in bytes.
    pub segment_bytes: u64,
    /// Whether it acts as the primary, and so can be the source of a base backup.
    pub is_primary: bool,
    /// Start of the log.
    pub start: Lsn,
    /// The LSN up to which the replica has synced its log.
    pub durable: Lsn,
    /// The commit LSN, as far as the replica knows it and has the log.
    pub commit: Lsn,
    /// The applied LSN of the store.
    pub applied: Lsn,
    /// On a primary, how the latest member caught up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_join: Option<Join>,
}

/// A block as one replica has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnreadableBlock {
    /// The LSN at which the block was expected.
    pub at: Lsn,
    /// Why the block cannot be read.
    pub cause: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(bytes: Bytes) -> TransferResponse {
        let range = ChunkRange { file: 1, offset: 2, len: 3 };
        TransferResponse::Chunk { range, hash: ChunkHash::of(4, &bytes), bytes }
    }

    #[test]
    fn responses_round_trip_and_corrupt_ones_never_panic() {
        let file = ListedFile { name: "a/b".to_owned(), bytes: 1, hash: Some(u128::MAX) };
        let unreadable = Some(UnreadableBlock { at: Lsn(8192), cause: "checksum".to_owned() });
        for response in [
            TransferResponse::BackupOpened(Box::default()),
            TransferResponse::Files(vec![file]),
            chunk("x".into()),
            TransferResponse::Blocks { bytes: vec!["yz".into()], unreadable },
            TransferResponse::Blocks { bytes: Vec::new(), unreadable: None },
        ] {
            let buffers = response.encode_parts();
            let body = Bytes::from(buffers.concat());
            assert_eq!(TransferResponse::decode(&body), Ok(response));

            for at in 0..buffers[0].len() {
                assert!(TransferResponse::decode(&body.slice(..at)).is_err());
                for flip in [0x01, 0x80, 0xFF] {
                    let mut flipped = body.to_vec();
                    flipped[at] ^= flip;
                    drop(TransferResponse::decode(&flipped.into()));
                }
            }
        }
    }

    #[test]
    fn raw_bytes_are_not_copied() {
        let bytes = Bytes::from(vec![1; 100]);
        let part = chunk(bytes);
        assert_eq!(part.encode_parts()[1].as_ptr(), part.raw_bytes()[0].as_ptr());
        let body = Bytes::from(part.encode_parts().concat());
        let decoded = TransferResponse::decode(&body).unwrap();
        assert_eq!(decoded.raw_bytes()[0].as_ptr_range().end, body.as_ptr_range().end);
    }
}

//! Key-value protocol: what clients ask a router or an instance, and the answers. These are the
//! bodies of [`Request`](outrigger_net::Message::Request) and
//! [`Response`](outrigger_net::Message::Response).
//!
//! # Encoding
//! A message is a version byte (3), then the [`Request`] or [`Answer`] in [`postcard`]. So the order
//! of variants and fields is part of the protocol. Bytes that are left over are an error, and a
//! length allocates nothing until its bytes are there.
//!
//! # Exactly-once writes
//! A write is identified by its client's id and a sequence number. The number is shared by all
//! shards, so that the pair identifies one write in the whole cluster, wherever its rows move. The
//! sessions of a single shard therefore have gaps, which they tolerate. A client keeps so few
//! writes open that no session forgets one of them.
//!
//! # Map versions
//! A routed write names the version of the bucket map that its client knew. A shard accepts the
//! write only if it owned the rows under that version or an earlier one, and still does.
//!
//! To settle a write, the client names the same version. A router that knows that map, or a later
//! one, asks every shard that ever owned the rows. So when a write is reported refused, every shard
//! that a late duplicate may reach has refused it.
//!
//! A client that chose the shard itself names no version. It asks the same shard later.

mod levels;
mod limits;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::internals::PeerIdentity;
use outrigger_replica::SyncLevel;
use outrigger_wal::{InstanceId, Lsn, ShardId};
use serde::{Deserialize, Serialize};

use crate::buckets::{Bucket, BucketCount, Buckets, MapVersion};
use crate::encoding::{self, PROTOCOL, bounded_list, truncated, truncated_option};
use crate::store::ClientId;

pub use levels::{InvalidConsistency, ReadConsistency, Token};

/// Longest value, in bytes. It fits into a message together with its key.
pub const MAX_VALUE_BYTES: usize = 960 * 1024;
/// Longest key, in bytes.
pub const MAX_KEY_BYTES: usize = crate::store::MAX_KEY_BYTES;
/// Most rows in one answer, and most changes in one write.
pub const MAX_ROWS: usize = encoding::MAX_LIST_ITEMS;
/// An answer to a scan takes no further rows when it has this many bytes.
pub(crate) const PAGE_BYTES: usize = 256 * 1024;
/// Longest body, in bytes. The message around it adds a few more.
pub(crate) const MAX_BODY_BYTES: usize = 1000 * 1024;

/// Change of one row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Inserts the row, or replaces its value.
    Put {
        /// At most [`MAX_KEY_BYTES`] long.
        key: Bytes,
        /// At most [`MAX_VALUE_BYTES`] long.
        value: Bytes,
    },
    /// Removes the row if it exists.
    Delete {
        /// At most [`MAX_KEY_BYTES`] long.
        key: Bytes,
    },
}

impl Change {
    /// Returns the key of the row.
    pub const fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }
}

/// Returns the smallest key that is greater than this one.
pub(crate) fn next_key(key: &[u8]) -> Bytes {
    [key, &b"\0"[..]].concat().into()
}

/// Request of a client to the router or to an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Makes all changes or none, exactly once for this client and sequence number.
    Write {
        /// Without an id, the write takes effect each time it arrives. The log cannot tell
        /// [`ClientId::NONE`] from `None`, so that id has the same effect.
        client: Option<ClientId>,
        /// Names this write of the client in all shards.
        sequence: u64,
        /// Bucket map version that the client used; `None` if it chose the shard itself.
        map_version: Option<MapVersion>,
        /// 1 to [`MAX_ROWS`] changes, all to rows of one shard.
        #[serde(deserialize_with = "bounded_list")]
        changes: Vec<Change>,
    },
    /// Like `Write`, but answered by `LevelReached` once the write has reached this sync level.
    WriteAtLevel {
        /// Sync level that the answer waits for.
        #[serde(with = "levels::SyncLevelDef")]
        level: SyncLevel,
        /// As in `Write`.
        client: Option<ClientId>,
        /// As in `Write`.
        sequence: u64,
        /// As in `Write`.
        map_version: Option<MapVersion>,
        /// As in `Write`.
        #[serde(deserialize_with = "bounded_list")]
        changes: Vec<Change>,
    },
    /// Reads a row on the primary.
    Get {
        /// At most [`MAX_KEY_BYTES`] long.
        key: Bytes,
    },
    /// Reads a row on any replica that is recent enough.
    Read {
        /// At most [`MAX_KEY_BYTES`] long.
        key: Bytes,
        /// How recent the replica's data must be.
        consistency: ReadConsistency,
        /// Longest time that the replica may wait for recent data.
        timeout_millis: u32,
    },
    /// Returns rows in key order.
    Scan {
        /// First key, inclusive.
        from: Bytes,
        /// Most rows to return. The answer may have fewer, even if more rows follow.
        limit: u32,
        /// Only rows in these buckets, all of which the shard must own; `None` for all its rows.
        buckets: Option<BucketSet>,
    },
    /// Counts rows.
    Count {
        /// As in `Scan`.
        buckets: Option<BucketSet>,
    },
    /// Asks for an instance's epoch and log positions.
    Status {
        /// Shard whose primary should answer; `None` for the instance that receives the request.
        shard: Option<ShardId>,
    },
    /// Asks what became of a write.
    WriteStatus {
        /// Client id that the write named.
        client: ClientId,
        /// Sequence number that the write named.
        sequence: u64,
        /// Map version that the write named.
        map_version: Option<MapVersion>,
        /// Key of the write's first change, which locates its shard; `None` if the client chose the
        /// shard itself.
        key: Option<Bytes>,
    },
    /// Decides a write: if it is unknown, it is refused from now on.
    Settle {
        /// Client id that the write named. A write without an id cannot be settled.
        client: ClientId,
        /// Sequence number that the write named.
        sequence: u64,
        /// Map version that the write named.
        map_version: Option<MapVersion>,
        /// As in `WriteStatus`.
        key: Option<Bytes>,
    },
    /// Asks for the version of the bucket map.
    BucketMap,
    /// Asks the router which shard owns each bucket.
    BucketOwners,
}

/// Set of buckets of one cluster, as a bitmap with one bit for each of them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketSet(#[serde(deserialize_with = "bounded_list")] Vec<u64>);

impl BucketSet {
    /// Set without any bucket.
    pub const EMPTY: Self = Self(Vec::new());

    /// Adds a bucket, unless the set has it already.
    pub fn insert(&mut self, bucket: Bucket) {
        self.0.resize(bucket.count().get() / 64, 0);
        self.0[bucket.index() / 64] |= 1 << (bucket.index() % 64);
    }

    /// Whether the bucket is in the set.
    pub fn contains(&self, bucket: Bucket) -> bool {
        self.count() == Some(bucket.count())
            && self.0[bucket.index() / 64] & (1 << (bucket.index() % 64)) != 0
    }

    /// Whether the row at `key` is in one of the buckets.
    pub fn contains_key(&self, key: &[u8]) -> bool {
        self.count().is_some_and(|count| self.contains(count.bucket_of(key)))
    }

    fn count(&self) -> Option<BucketCount> {
        BucketCount::new(self.0.len() * 64)
    }
}

impl std::fmt::Debug for BucketSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BucketSet({})", self.0.iter().map(|word| word.count_ones()).sum::<u32>())
    }
}

/// Shard of each bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BucketOwners(#[serde(deserialize_with = "encoding::bucket_list")] Vec<ShardId>);

impl BucketOwners {
    /// Lists the owners in the order of the buckets.
    pub(crate) fn new(map: &Buckets) -> Self {
        Self(map.iter().map(|(_, assignment)| assignment.owner).collect())
    }

    /// Returns the shard that owns the row at `key`.
    pub fn owner(&self, key: &[u8]) -> ShardId {
        let Some(count) = BucketCount::new(self.0.len()) else { return ShardId(0) };
        self.0[count.bucket_of(key).index()]
    }

    /// Returns the buckets of each shard.
    pub(crate) fn by_shard(&self) -> impl Iterator<Item = BucketSet> {
        let buckets = BucketCount::new(self.0.len()).into_iter().flat_map(BucketCount::buckets);
        let mut owned = std::collections::BTreeMap::new();
        for (bucket, owner) in buckets.zip(&self.0) {
            owned.entry(owner).or_insert(BucketSet::EMPTY).insert(bucket);
        }
        owned.into_values()
    }
}

/// Position of a committed write in the log of its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CommitPosition {
    /// Shard whose log has the write.
    pub shard: ShardId,
    /// Number of the epoch in which the write was appended; `None` if it is no longer known.
    pub epoch: Option<u64>,
    /// Start of the write's last record.
    pub lsn: Lsn,
    /// End of the write's last record.
    pub end: Lsn,
}

/// Answer of the router or of an instance to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The write took effect.
    Committed(CommitPosition),
    /// The request has no effect, even if it arrives again.
    Refused {
        /// The reason. Encoding truncates it to 1024 bytes.
        #[serde(serialize_with = "truncated")]
        text: String,
    },
    /// The epoch ended before the write was decided, or the router got no usable answer from the
    /// primary. The router does not know the position, and sends `None`.
    InDoubt(Option<CommitPosition>),
    /// This replica does not know the write.
    Unknown,
    /// The write is older than what the client's session remembers.
    TooOld,
    /// The client's session has ended, so this request had no effect. It is no longer known whether
    /// an earlier request with the same id and sequence number took effect. The client continues
    /// under a new id.
    SessionEnded,
    /// This replica does not serve, and nothing was done.
    NotPrimary {
        /// Address of the primary, or why there is none, if the server knows either.
        #[serde(serialize_with = "truncated_option")]
        hint: Option<String>,
    },
    /// Too many requests wait, and nothing was done.
    Busy,
    /// `None` if there is no such row.
    Value(Option<Bytes>),
    /// In key order.
    Rows(#[serde(deserialize_with = "bounded_list")] Vec<(Bytes, Bytes)>),
    /// Number of rows that a [`Request::Count`] found.
    Count(u64),
    /// State of the instance that a [`Request::Status`] asked.
    Status(Status),
    /// The request could not be carried out.
    Failed {
        /// The cause. Encoding truncates it to 1024 bytes.
        #[serde(serialize_with = "truncated")]
        text: String,
    },
    /// The shard does not own the rows, or did not under the map version that the request named.
    /// Nothing was done.
    Moved {
        /// Map version of the server that answers; `None` if it has no map.
        map_version: Option<MapVersion>,
    },
    /// The write has reached the sync level that the request named.
    LevelReached {
        /// Position of the write, even if it is not committed yet.
        position: CommitPosition,
        /// Nonce of the epoch in which the write was appended. Read tokens contain it.
        epoch_nonce: u128,
        /// Whether the write is committed and took effect. If not, it is in the log, and a failover
        /// may lose it.
        committed: bool,
    },
    /// The router's bucket map. Instances have none, and answer `Failed`.
    BucketMap {
        /// Version of the map; `None` if the router has none yet.
        version: Option<MapVersion>,
        /// Number of shards that own buckets.
        shards: u16,
    },
    /// `None` if the router has no bucket map yet.
    BucketOwners(Option<BucketOwners>),
    /// The write does not fit into a record of this shard's log, and has no effect.
    TooLong {
        /// The size and the limit.
        #[serde(serialize_with = "truncated")]
        text: String,
    },
}

/// State of an instance. All positions are LSNs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// Highest epoch that the replica has accepted.
    pub epoch: u64,
    /// Whether the instance is a primary that accepts requests.
    pub is_serving: bool,
    /// Commit LSN, as far as the replica knows it and has the log durably.
    pub commit: u64,
    /// Reads on this instance see everything before this LSN.
    pub applied: u64,
    /// The log is on this instance's disk up to this LSN.
    pub durable: u64,
    /// End of the log.
    pub end: u64,
    /// Last truncation since the replica was opened.
    pub last_truncation: Option<Truncation>,
    /// The last replica that joined the in-sync set of this primary.
    pub last_join: Option<ReplicaJoin>,
}

/// Truncation of a diverged log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Truncation {
    /// New end of the log.
    pub from: u64,
    /// Old end of the log.
    pub to: u64,
    /// Bytes that were saved to a file before they were removed.
    pub saved_bytes: u64,
}

/// How a replica caught up and joined the in-sync set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaJoin {
    /// Id of the instance that serves the replica.
    pub instance: InstanceId,
    /// Start of the stream to the replica: the divergence point, or the end of the replica's log.
    pub from: u64,
    /// Up to where the log had been sent.
    pub to: u64,
    /// Log bytes that were sent, as they are stored.
    pub stored_bytes: u64,
    /// Bytes on the wire, everything included.
    pub wire_bytes: u64,
}

impl Request {
    /// Whether the request appends to a log.
    pub(crate) const fn is_write(&self) -> bool {
        matches!(self, Self::Write { .. } | Self::WriteAtLevel { .. } | Self::Settle { .. })
    }

    /// Decodes a request, and checks that the sender's certificate allows it.
    pub(crate) fn accept(body: Bytes, sender: Option<&PeerIdentity>) -> Result<Self, Answer> {
        let request =
            Self::decode(body).map_err(|error| Answer::Failed { text: error.to_string() })?;
        match sender {
            Some(reader @ PeerIdentity::Reader(_)) if request.is_write() => {
                let text = format!("the certificate of {reader} allows no writes");
                Err(match request {
                    // `Refused` would claim that the write in question is settled.
                    Self::Settle { .. } => Answer::Failed { text },
                    _ => Answer::Refused { text },
                })
            }
            _ => Ok(request),
        }
    }

    /// Encodes the request.
    ///
    /// # Errors
    /// [`CodecError::TooLong`] if a key, a value, the number of changes or the body exceeds its
    /// limit.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        limits::check_request(self)?;
        encode_body(self)
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails if the body is malformed, exceeds a limit, or has another version.
    pub fn decode(body: Bytes) -> Result<Self, CodecError> {
        let request = PROTOCOL.decode(&body)?;
        limits::check_request(&request)?;
        Ok(request)
    }
}

impl Answer {
    /// Encodes the answer.
    ///
    /// # Errors
    /// [`CodecError::TooLong`] if a key, a value, the number of rows or the body exceeds its
    /// limit.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        limits::check_answer(self)?;
        encode_body(self)
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// Fails if the body is malformed, exceeds a limit, or has another version.
    pub fn decode(body: Bytes) -> Result<Self, CodecError> {
        let answer = PROTOCOL.decode(&body)?;
        limits::check_answer(&answer)?;
        Ok(answer)
    }
}

fn encode_body(message: &impl Serialize) -> Result<Bytes, CodecError> {
    let body = PROTOCOL.encode(message);
    limits::check_body(&body)?;
    Ok(body)
}

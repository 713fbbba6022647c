//! Messages between instances, the coordinator and clients.
//!
//! Every message travels in an [`Envelope`] with cluster, shard and epoch (S0). [`crate::frame`]
//! encodes them.

use outrigger_wal::{
    ClusterId, DurableMark, Epoch, EpochEntry, InstanceId, LogId, Lsn, RunningHash, ShardId,
};

use crate::service::Service;
use crate::shard_config::{ConfigVersion, ShardConfig};

/// Id of a connection between two peers: random, chosen by the side that opened it, never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct SessionId(pub u64);

/// Fields that every message carries (S0).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Envelope {
    /// The cluster; the receiver refuses another one.
    pub cluster: ClusterId,
    /// The shard; the receiver refuses another one.
    pub shard: ShardId,
    /// Highest epoch of the shard that the sender has accepted. In messages of the configuration
    /// store: the epoch of the configuration that they are about.
    pub epoch: Epoch,
    /// Epoch number of the coordinator as far as the sender knows; 0 if it knows none.
    pub coordinator_epoch: u64,
    /// Version of the configuration that the sender uses.
    pub version: ConfigVersion,
    /// The connection.
    pub session: SessionId,
}

/// Purpose of a connection, stated by the side that opens it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Role {
    /// A primary connects to one of its replicas.
    Primary,
    /// An instance connects to the coordinator.
    Instance,
    /// A client reads or writes data.
    Client,
    /// An administrator runs a command.
    Operator,
}

/// Protocol versions, features and limits of one side.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Capabilities {
    /// Lowest and highest supported protocol version.
    pub protocols: (u16, u16),
    /// Features that the sender requires; the other side refuses if it does not know one of them.
    pub required_features: u64,
    /// Features that the other side may ignore.
    pub optional_features: u64,
    /// Lowest and highest block format that it can read.
    pub block_formats: (u16, u16),
    /// Largest block that it accepts, in bytes.
    pub max_block_bytes: u32,
}

impl Capabilities {
    /// Optional feature: a replica answers [`Message::ReadIndex`].
    pub const READ_INDEX: u64 = 1;

    /// Optional feature: the sender stands in for a replica that is not open. It closes the
    /// connection when that replica opens, even if requests are under way.
    pub const STAND_IN: u64 = 2;

    /// Optional feature: a node of a group accepts several forwarded writes in one request.
    pub const WRITE_BATCHES: u64 = 4;

    /// Capabilities of this version, with the largest block of any log.
    pub const CURRENT: Self = Self {
        protocols: (1, 1),
        required_features: 0,
        optional_features: Self::READ_INDEX | Self::WRITE_BATCHES,
        block_formats: (1, 1),
        max_block_bytes: outrigger_wal::internals::format::MAX_BLOCK_BYTES,
    };
}

/// Epochs and watermarks of a replica's log.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct History {
    /// Recent epochs, oldest first.
    pub epochs: Vec<EpochEntry>,
    /// Start of the log; earlier segments were recycled.
    pub start: Lsn,
    /// End of the log. Everything before it is durable when this is sent.
    pub end: Lsn,
    /// Running hash at `end`.
    pub hash: RunningHash,
    /// Commit LSN of the replica.
    pub commit: Lsn,
    /// Number of the last epoch whose primary this log has followed. The log need not have a block
    /// of that epoch, so this says nothing about which log is the best one.
    pub followed_epoch: u64,
    /// Whether the replica may lack records that it has acknowledged (S6).
    pub is_lost: bool,
}

impl History {
    /// Returns the key by which an election ranks logs: the number of the last epoch that has a
    /// block in the log, then its end.
    #[doc(hidden)]
    #[must_use]
    pub fn rank(&self) -> DurableMark {
        let epoch = self.epochs.last().map_or(0, |entry| entry.epoch.number);
        DurableMark { epoch, lsn: self.end }
    }
}

/// Reason for refusing a peer; both sides log it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum RefusalReason {
    /// The peer belongs to another cluster.
    WrongCluster,
    /// The message is for another shard.
    WrongShard,
    /// The message is for another instance.
    WrongInstance,
    /// The message is for another log.
    WrongLog,
    /// The configuration does not contain the peer.
    NotInConfiguration,
    /// The two sides have no protocol version in common.
    NoCommonVersion,
    /// One side requires a feature that the other does not know.
    UnknownFeature,
    /// The two sides have no block format in common.
    NoCommonFormat,
    /// The sender's blocks can exceed the receiver's limit.
    BlocksTooLarge,
    /// The epoch is lower than the accepted one.
    StaleEpoch,
    /// The same epoch number with another nonce: two primaries claim one epoch number. This must
    /// never happen.
    EpochConflict,
    /// The configuration's version is lower than the accepted one.
    StaleVersion,
    /// The coordinator's epoch is lower than the accepted one.
    StaleCoordinator,
    /// The message is not allowed in this state of the connection.
    UnexpectedMessage,
    /// The log is corrupt, or ends below its durable floor.
    Corrupt,
    /// The instance is not ready, or does not have the role that the peer expects.
    NotReady,
    /// A promotion was refused, or an administrator's request is invalid.
    Denied,
    /// The process does not offer the requested service.
    NoSuchService,
    /// A code that only a newer peer knows; the refusal's text explains it.
    Other(u8),
}

/// Whether the data of a replica may be replaced by a base backup of its primary.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum RebuildRisk {
    /// The primary has every record that the replica knows to be committed.
    #[default]
    None,
    /// The replica seems to be only behind, but the primary has forgotten the epoch or cannot read
    /// the block that would prove it. The replica is rebuilt, and its old data is kept.
    Unproven,
    /// The replica has commits that the primary lacks, or may have them. It can be their last copy,
    /// so only an administrator may give it up.
    LosesCommits,
}

/// A message. Only `Data` is followed by blocks, exactly as they are on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Message {
    /// First message on a connection.
    Hello {
        /// Purpose of the connection.
        role: Role,
        /// The sender's instance; nil for clients.
        from: InstanceId,
        /// The addressed instance; nil if any instance may answer.
        to: InstanceId,
        /// The log; nil if the connection concerns none.
        log: LogId,
        /// Capabilities of the sender.
        capabilities: Capabilities,
        /// The sender's log history; empty if the connection concerns no log.
        history: History,
    },
    /// Accepts a `Hello`. A replica sends it only after all writes in flight have reached its disk
    /// and the epoch of the `Hello` is persisted (S5).
    Welcome {
        /// The sender's instance.
        from: InstanceId,
        /// The chosen protocol version.
        protocol: u16,
        /// Capabilities of the sender.
        capabilities: Capabilities,
        /// The sender's log history.
        history: History,
    },
    /// Refuses the peer and closes the connection. The envelope has the current epoch and version.
    Refuse {
        /// The cause, for the peer to act on.
        reason: RefusalReason,
        /// The details, for the peer's log.
        text: String,
    },
    /// A primary tells a replica where to continue. The replica truncates its log to `from` first.
    Start {
        /// Start of the stream.
        from: Lsn,
        /// The primary's running hash there. If the replica has another one, it needs a base
        /// backup.
        hash: RunningHash,
        /// Whether the replica is a member, or may be one by now. If not, it persists that before
        /// it writes the first block of the stream session.
        in_sync: bool,
        /// Whether the primary's store is known to be corrupt. A replica with a corrupt store then
        /// follows it, instead of asking for a base backup.
        is_store_corrupt: bool,
    },
    /// The replica is ready to receive blocks from `at` on.
    Ready {
        /// End of the replica's log.
        at: Lsn,
    },
    /// The two logs have no common point to continue from; the replica must be rebuilt from a base
    /// backup.
    NeedsBaseBackup {
        /// Why streaming cannot bring the replica up to date, for an administrator.
        text: String,
        /// What replacing the replica's data would cost.
        risk: RebuildRisk,
    },
    /// A restarted primary requests log that a replica has beyond the primary's own end (S5). The
    /// answer is `Data`.
    Fetch {
        /// Start of the range.
        from: Lsn,
        /// End of the range.
        to: Lsn,
    },
    /// Log blocks, which follow this message exactly as they are on disk.
    Data {
        /// LSN of the first block.
        start: Lsn,
        /// Commit LSN of the sender.
        commit: Lsn,
        /// LSN below which no replica needs the log any more.
        retain_from: Lsn,
        /// `true_len` and `stored_len` of each block, in bytes.
        lens: Vec<(u32, u32)>,
    },
    /// Advances the commit LSN when there is no block to send.
    Commit {
        /// Commit LSN of the sender.
        commit: Lsn,
        /// LSN below which no replica needs the log any more.
        retain_from: Lsn,
    },
    /// Progress of a replica; cumulative.
    Ack {
        /// LSN up to which it has received and verified the log.
        received: Lsn,
        /// LSN up to which its log is durable.
        durable: Lsn,
        /// Running hash at `durable`.
        hash: RunningHash,
        /// LSN up to which it has applied the log to its store.
        applied: Lsn,
    },
    /// Shows that the connection is alive.
    Keepalive,
    /// Requests the configuration of the envelope's shard from the configuration store.
    ReadConfig {
        /// Id of the request; the answer repeats it.
        op: u64,
    },
    /// The replica has caught up, and the commit LSN in every later block counts it. Before it
    /// answers, it persists that, and that it is no longer lost (S4, S6).
    Join,
    /// Answers `Join`.
    Joined,
    /// The replica lacks log that it is known to have held. It persists that it is lost (S6).
    Lost,
    /// Answers `ReadConfig`; also sent unasked at every change.
    ConfigUpdate {
        /// Id of the request; 0 if sent unasked.
        op: u64,
        /// `None` if the shard is unknown.
        config: Option<ShardConfig>,
    },
    /// Asks the configuration store to replace the configuration if its version is still
    /// `expected`.
    CompareAndSwap {
        /// Id of the request; the answer repeats it.
        op: u64,
        /// The version to replace.
        expected: ConfigVersion,
        /// The new configuration, with the version `expected.next()`.
        new: ShardConfig,
    },
    /// Answers `CompareAndSwap`.
    CompareAndSwapResult {
        /// Id of the request.
        op: u64,
        /// Whether the new configuration was stored.
        swapped: bool,
        /// The configuration that is stored now.
        current: ShardConfig,
    },
    /// Progress of an instance's replica. The configuration store keeps the highest durable LSN
    /// (S6); only `truncated_to` lowers it.
    Report {
        /// The number of the last epoch that has a block in the durable log.
        log_epoch: u64,
        /// The LSN up to which the replica has synced its log.
        durable: Lsn,
        /// The LSN up to which the replica knows the log to be committed.
        commit: Lsn,
        /// The LSN up to which the replica's store has applied the log.
        applied: Lsn,
        /// Set if the log was truncated to this divergence point in the envelope's epoch; the
        /// durable floor falls to it.
        truncated_to: Option<Lsn>,
    },
    /// Requests a switchover to `to` (S9). The coordinator sends it to the primary, or to the
    /// mirror `to`, which forwards it to the primary. The answer is `SteppedDown` or `Refuse`.
    Switchover {
        /// The replica that takes over.
        to: InstanceId,
        /// How long writes may wait for the switchover, in milliseconds. After that, the primary
        /// stays primary.
        timeout_millis: u64,
    },
    /// The primary has durably ended its epoch, and nothing after `at` was committed in it.
    /// After a `Switchover`, its log ends at `at`, and `to` has that log durable and applied (S9).
    /// The answer returns the way the request came.
    SteppedDown {
        /// The epoch that ended.
        epoch: Epoch,
        /// Upper bound of the commits in this epoch and in earlier ones.
        at: Lsn,
    },
    /// Forces a step-down: an administrator accepts the loss of everything that `to` lacks (S10).
    /// The coordinator sends it to the primary, which ends its epoch without waiting for
    /// anything. The answer is `SteppedDown`, or none.
    StepDown {
        /// The replica that takes over.
        to: InstanceId,
        /// Half the time in milliseconds after which the old primary takes a new epoch if nobody
        /// has taken over.
        timeout_millis: u64,
    },
    /// A primary asks a replica whether it still follows, to confirm the reads that arrived before
    /// this message. This is the leadership check of Raft's ReadIndex.
    ReadIndex {
        /// Number of the last of these reads, as the primary counts them.
        last_read: u64,
    },
    /// Confirms a `ReadIndex` in the epoch of the envelope.
    ReadIndexAck {
        /// The number in the `ReadIndex`.
        last_read: u64,
    },
    /// A request to a service of the process; see the `rpc` module.
    #[doc(hidden)]
    Request {
        /// Id of the request; the answer repeats it.
        op: u64,
        /// The service, which decides who may send the request and how it is encoded.
        service: Service,
        /// Bytes whose encoding is up to the service.
        body: bytes::Bytes,
    },
    /// Answers `Request`.
    #[doc(hidden)]
    Response {
        /// Id of the request.
        op: u64,
        /// Bytes whose encoding is up to the service.
        body: bytes::Bytes,
    },
}

//! Inputs and actions of the replica core, and the events it reports to administrators.
//!
//! The runtime and the simulator carry out the actions and feed their results back as inputs.

use bytes::Bytes;
use outrigger_net::{ConfigVersion, Envelope, Message, RebuildRisk, ShardConfig};
use outrigger_wal::internals::disk::{DiskOp, DiskOutput, OpId};
use outrigger_wal::{
    Block, DiskError, Epoch, Error, InstanceId, Lsn, RecoveredLog, RunningHash, SavedRange,
};

use super::fitness::HostFault;
use super::levels::SyncLevel;
use super::slots::Limit;
use super::switchover::SwitchoverRequest;

/// Identifies one connection to or from another replica. The core assigns odd numbers to
/// connections it dials, the driver even numbers to incoming ones. Numbers are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

/// An input of [`ReplicaCore::step`](super::ReplicaCore::step).
#[derive(Clone, Debug)]
pub enum Input {
    /// A disk operation ended.
    Io(OpId, Result<DiskOutput, DiskError>),
    /// Records were appended, or a deadline has passed.
    Tick,
    /// The failure detector has found that the disk of this mirror fails or hangs.
    MirrorDiskFailed(InstanceId),
    /// The host has found this fault of the replica, or no longer finds any.
    HostFault(Option<HostFault>),
    /// No majority of the voters answers the primary of this epoch, so it steps down.
    QuorumLost(Epoch),
    /// The store cannot go on in this epoch, so the primary ends it and proposes the next one.
    AbandonEpoch(Epoch),
    /// A dialled connection is established.
    Connected(LinkId),
    /// A message arrived.
    Frame {
        /// The connection it arrived on.
        link: LinkId,
        /// The envelope, with epoch and configuration version of the sender.
        envelope: Envelope,
        /// What the peer says, without the blocks that came with it.
        message: Message,
        /// The blocks that followed it, as one run of bytes.
        body: Bytes,
    },
    /// A connection closed or could not be established.
    Closed(LinkId),
    /// The configuration store answered or pushed its current configuration.
    Config {
        /// What the store has recorded. Configurations may arrive late or more than once.
        config: ShardConfig,
        /// The epoch of the coordinator that sent it.
        coordinator_epoch: u64,
    },
    /// The configuration store requests a switchover (S9), from the primary or from the mirror that
    /// is to take over. A mirror forwards the request to its primary. The answer is
    /// [`Action::SteppedDown`] or [`Action::SwitchoverFailed`]; a repeated request gets a repeated
    /// answer.
    Switchover(SwitchoverRequest),
    /// An administrator accepts the loss of commits that `to` lacks (S10). The primary steps down
    /// at once. The answer is [`Action::SteppedDown`] or [`Action::SwitchoverFailed`]; a repeated
    /// request gets a repeated answer.
    StepDown(SwitchoverRequest),
    /// The store has applied all records up to this LSN.
    Applied(Lsn),
    /// A writer waits for a sync level other than commit.
    /// [`ReplicaCore::levels`](super::ReplicaCore::levels) returns the progress. Commits need no
    /// such request.
    AwaitLevel {
        /// The epoch in which the records were appended.
        epoch: Epoch,
        /// How far the writer wants its record to have come.
        level: SyncLevel,
        /// The end of the last record.
        end: Lsn,
    },
    /// Somebody waits on a mirror for what is committed, so the commit LSN is announced at once.
    CommitAwaited,
    /// Linearizable reads arrived.
    /// [`ReplicaCore::confirmed_reads`](super::ReplicaCore::confirmed_reads) returns how many of
    /// them may be answered.
    LinearizableReads {
        /// The epoch in which this replica serves them.
        epoch: Epoch,
        /// The total number of linearizable reads in this epoch so far.
        count: u64,
    },
    /// The store's state is durable up to this LSN.
    Checkpointed(Lsn),
    /// The store has closed for [`Action::ReopenStore`], because its last user has left.
    StoreClosed,
    /// The store was reopened in response to [`Action::ReopenStore`], and needs the records from
    /// this LSN on again.
    StoreReopened(Lsn),
    /// The store failed permanently, with this cause. The replica applies and serves nothing more.
    StoreFailed(String),
    /// The store was found to be corrupt for this reason, or is sound again.
    StoreCorruption(Option<String>),
    /// What may keep the store from applying records.
    StoreLoad(super::StoreLoad),
    /// The log was truncated and opened again, in response to [`Action::TruncateLog`].
    LogTruncated(Box<Result<RecoveredLog, Error>>),
    /// Shut down in order: step down, write pending data, and persist the final state.
    Close,
}

/// An action that the driver must carry out.
#[derive(Debug)]
pub enum Action {
    /// Start a disk operation and report its result as [`Input::Io`].
    Io(OpId, DiskOp),
    /// Connect to another replica. Each address is tried once, in order. The answer is
    /// [`Input::Connected`] or [`Input::Closed`].
    Dial {
        /// The id of the new connection.
        link: LinkId,
        /// The replica to connect to.
        peer: InstanceId,
        /// Its addresses, `host:port`.
        addresses: Vec<String>,
        /// A silent connection to the same replica. The address that it uses is skipped.
        avoid: Option<LinkId>,
    },
    /// Close a connection. The driver reports nothing more from it.
    Hangup(LinkId),
    /// Send a message.
    Send {
        /// The connection to send it on.
        link: LinkId,
        /// The sender's epoch and version, by which a stale side is recognized.
        envelope: Envelope,
        /// What the frame says, without the blocks that follow it.
        message: Message,
        /// The blocks that follow it.
        body: Vec<Bytes>,
    },
    /// Ask the configuration store for the current configuration. The answer is [`Input::Config`].
    ReadConfig,
    /// Ask the configuration store to replace the configuration at version `expected`. The answer
    /// is [`Input::Config`] with the configuration recorded afterwards, whether the swap succeeded
    /// or not.
    SwapConfig {
        /// The version to replace.
        expected: ConfigVersion,
        /// The whole configuration as it shall be afterwards.
        new: ShardConfig,
    },
    /// Report progress to the configuration store.
    Report {
        /// The epoch that the log's history belongs to.
        epoch: Epoch,
        /// The number of the last epoch that has a block in the durable log.
        log_epoch: u64,
        /// The LSN up to which the replica has synced its log.
        durable: Lsn,
        /// The LSN up to which the replica knows the log to be committed.
        commit: Lsn,
        /// The LSN up to which the replica's store has applied the log.
        applied: Lsn,
        /// The divergence point, if the log was just truncated.
        truncated_at: Option<Lsn>,
        /// The highest coordinator epoch that this replica has durably accepted. It ignores
        /// coordinators with a lower epoch from then on.
        coordinator_epoch: u64,
    },
    /// Tell the configuration store that this epoch has durably ended and that nothing beyond `at`
    /// was committed in it. After a switchover (S9) the log ends at `at`, and the new primary holds
    /// and has applied all of it.
    SteppedDown {
        /// The epoch that ended.
        epoch: Epoch,
        /// Upper bound of what was committed in this epoch or before it.
        at: Lsn,
    },
    /// Tell the configuration store that a switchover or step-down was refused or failed. The
    /// primary continues to serve.
    SwitchoverFailed {
        /// The replica that was to take over.
        to: InstanceId,
        /// The explanation, for an administrator.
        reason: String,
    },
    /// Apply the records of these blocks in order. Report progress as [`Input::Applied`].
    Apply(Vec<Block>),
    /// Reopen the store from its checkpoint, because it has run ahead in an epoch that has ended.
    /// The answer is [`Input::StoreReopened`]. No blocks are being applied.
    ReopenStore,
    /// Truncate the log and open it again, provided that its running hash at the truncation point
    /// matches. The answer is [`Input::LogTruncated`]. No disk operation of the log is running.
    TruncateLog {
        /// The divergence point: everything from this LSN on is removed.
        at: Lsn,
        /// The expected running hash at that point, if it is known.
        hash: Option<RunningHash>,
    },
    /// Report an event to administrators.
    Event(Event),
    /// The shutdown is complete: everything is written.
    Closed,
}

/// An event that an administrator may want to know about.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub enum Event {
    /// This replica became primary. It serves once the first block of its epoch is committed.
    BecamePrimary {
        /// The epoch that it has begun.
        epoch: Epoch,
        /// The LSN at which the epoch begins.
        from: Lsn,
        /// The other intact members whose logs it has compared with its own.
        heard: Vec<InstanceId>,
    },
    /// This replica has given up the epoch that was recorded for it, before it began.
    ElectionFailed {
        /// The epoch that it has given up.
        epoch: Epoch,
        /// The explanation, for an administrator.
        reason: &'static str,
    },
    /// This primary now serves writes and reads.
    Serving {
        /// The epoch whose first block is now committed.
        epoch: Epoch,
    },
    /// This replica is no longer primary. The outcome of its uncommitted writes is in doubt.
    SteppedDown {
        /// The epoch that ended.
        epoch: Epoch,
        /// The end of the sealed log. Nothing beyond it left the process.
        sealed: Lsn,
        /// What ended its epoch, for an administrator.
        reason: &'static str,
    },
    /// This primary completed a switchover (S9).
    SwitchedOver {
        /// The epoch that ended.
        epoch: Epoch,
        /// The end of its log.
        at: Lsn,
        /// The replica that takes over.
        to: InstanceId,
    },
    /// This primary stepped down because an administrator forced the promotion of another replica
    /// (S10).
    ForcedStepDown {
        /// The epoch that ended.
        epoch: Epoch,
        /// Upper bound of what was committed in this epoch or before it.
        at: Lsn,
    },
    /// A replica joined the recorded set.
    JoinedInSync {
        /// The new member.
        replica: InstanceId,
        /// The connection over which it caught up.
        link: Option<LinkId>,
        /// Where streaming began when the replica first reconnected: the divergence point, or the
        /// end of its log.
        from: Lsn,
        /// The LSN up to which it had been sent log.
        to: Lsn,
        /// Stored bytes sent to it since then, over all connections.
        shipped_bytes: u64,
    },
    /// A replica left the recorded set.
    LeftInSync {
        /// The former member.
        replica: InstanceId,
    },
    /// A replica stopped answering at one address and answers at another. Its stream continues
    /// there.
    Rerouted {
        /// The mirror whose stream has moved.
        replica: InstanceId,
    },
    /// The log that a replica lacks is no longer retained. If the replica returns after that log
    /// was recycled, it needs a rebuild.
    SlotDropped {
        /// The replica for which the log was retained.
        replica: InstanceId,
        /// The LSN from which it lacks the log.
        needs: Lsn,
        /// The limit that was exceeded.
        limit: Limit,
    },
    /// Writes are paused until a replica has caught up or is removed from the configuration.
    WritesPaused {
        /// The replica for which writes wait.
        replica: InstanceId,
        /// The limit that was exceeded.
        limit: Limit,
    },
    /// The log was truncated. The removed bytes were saved to a file.
    LogTruncated(SavedRange),
    /// A connection or request was refused, by this replica or by its peer.
    Refused {
        /// The explanation, for an administrator.
        text: String,
    },
    /// A mirror sent an acknowledgement that contradicts what it holds.
    InvalidAck {
        /// The contradiction.
        text: String,
    },
    /// A replica cannot continue from its data and needs a base backup.
    NeedsBaseBackup {
        /// Why streaming cannot bring the replica up to date, for an administrator.
        text: String,
        /// What replacing its data would cost.
        risk: RebuildRisk,
    },
    /// Another replica lacks log that it is known to have held. It counts in no election until it
    /// has caught up.
    ReplicaLost {
        /// The replica that lacks the log.
        replica: InstanceId,
        /// The end of its log.
        end: Lsn,
    },
    /// The log of this replica ends below its durable floor. It becomes primary only if other
    /// members supply what it lacks.
    BelowDurableFloor {
        /// The end of its log.
        end: Lsn,
        /// The LSN up to which it is known to have been durable.
        floor: Lsn,
    },
    /// Two primaries used the same epoch number with different nonces.
    ForeignNonce {
        /// The epoch known here.
        ours: Epoch,
        /// The epoch of the other primary.
        theirs: Epoch,
    },
    /// A range of old log on this replica's disk is corrupt. The replica continues to serve.
    CorruptLog {
        /// The start of the first corrupt block.
        at: Lsn,
        /// What is wrong with the range, for an administrator.
        text: String,
    },
    /// Corrupt log was repaired from another replica.
    LogRepaired {
        /// The start of the range.
        from: Lsn,
        /// The end of the range.
        to: Lsn,
        /// Bytes received from the other replica.
        received_bytes: u64,
    },
    /// The log, the control file or the store failed permanently.
    Failed {
        /// The cause as a value, for programs.
        cause: FailureCause,
        /// The message of the error.
        text: String,
    },
}

/// Why a replica failed permanently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FailureCause {
    /// The store needs log that was recycled or lost.
    MissingLog,
    /// The store needs log that fails its checksums.
    CorruptLog,
    /// The store has found that its own data is corrupt.
    CorruptStore,
    /// The store cannot apply the command at this LSN, however often it tries.
    Command {
        /// The start of the command's record.
        lsn: Lsn,
    },
    /// Any other cause; the event's text describes it.
    Other,
}

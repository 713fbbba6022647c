//! The inputs and actions of a [`NodeCore`](super::NodeCore), and the requests that it answers.

use std::sync::Arc;
use std::time::Duration;

use outrigger_net::internals::rpc::RpcTarget;
use outrigger_net::{RebuildRisk, ShardConfig};
use outrigger_replica::internals::generation::{Fence, GenerationState, ReplicaReport};
use outrigger_replica::internals::voters::{
    self, Acceptor, MemberKind, ReplicaPosition, VoterRequest,
};
use outrigger_replica::internals::{HostFault, ServingBlocker, StoreLoad};
use outrigger_replica::{BaseBackupNeed, FailureCause, RetentionWarning, Role, StoreFault};
use outrigger_wal::{Epoch, Lsn};
use serde::{Deserialize, Serialize};

use super::conditions::ArchiveFault;
use super::copies::{Activity, CopyPurpose, Participants};
use super::description::{Description, StateHash};
use super::failed_command::SkipRecord;
use super::forced_recovery::{ForceRequest, NewGeneration};
use super::self_join::JoinDenial;
use super::tasks::QuestionId;
use crate::error::Error;
use crate::state_machine::{CommandId, CopyProgress, FailedCommand, SchemaView};

#[derive(Debug)]
pub enum Input {
    /// The deadline has come.
    Tick,
    /// The replica shows something new, or is about to.
    ReplicaChanged,
    ReplicaFailed {
        cause: FailureCause,
        text: String,
    },
    /// A request of the replica to its configuration store, or the answer of a voter.
    Voters(voters::Input),
    /// The node's vote was created, or has saved a promise or a value.
    VoteChanged(Box<Acceptor>),
    /// The answer to [`Action::CatchUpVote`].
    VoteCaughtUp,
    /// The vote could not be saved, and answers nobody from now on.
    VoteFailed(Error),
    /// A request of the embedder, of an administrator or of another node.
    Request {
        id: RequestId,
        request: Request,
    },
    /// Nobody waits for the response to this request any more.
    Abandoned(RequestId),
    /// The answer to [`Action::Ask`]; `None` if there was none in time.
    Answered {
        question: QuestionId,
        response: Option<Response>,
    },
    /// A member has described itself before the replica was opened for the first time.
    HeardOf(Box<Description>),
    /// A peer that this node has dialled was reached, or the two do not agree on TLS.
    Handshake {
        address: String,
        result: Result<(), Error>,
    },
    /// The answer to [`ReplicaOrder::ConfirmPrimary`].
    PrimaryConfirmed {
        id: RequestId,
        result: Result<(), Error>,
    },
    /// The answer to [`ReplicaOrder::TryClone`] or [`ReplicaOrder::LeadRound`].
    OrderDone {
        id: RequestId,
        response: Response,
    },
    /// What [`FileJob::StandDown`] has found. The end of that job follows.
    LogRead(Result<ReplicaReport, Error>),
    /// How far [`FileJob::FetchState`] has come.
    FetchProgress(CopyProgress),
    /// The operating system has refused the current job, which is repeated until it is done.
    FilesPaused(Error),
    /// The answer to [`Action::Files`].
    FilesDone {
        job: FileJob,
        result: Result<(), Error>,
    },
}

#[derive(Debug)]
pub enum Action {
    /// Send a request to another node. Each question gets exactly one [`Input::Answered`].
    Ask(Question),
    Respond {
        id: RequestId,
        response: Response,
    },
    /// Send a request to the voter at these addresses. The answer is an [`Input::Voters`].
    AskVoter {
        addresses: Vec<String>,
        request: VoterRequest,
    },
    /// Send a request to the vote of this node.
    AskOwnVoter(VoterRequest),
    /// Close the connections to the voters, so that they notice at once that this node has gone.
    DisconnectVoters,
    /// Let the vote adopt what these votes hold.
    CatchUpVote(Vec<Acceptor>),
    /// Write an event of the voters' client to the log.
    LogVoters(voters::Event),
    Replica(ReplicaOrder),
    /// Work on the node's files. Jobs run one at a time, in order.
    Files(FileJob),
    /// Let the last [`FileJob::FetchState`] fail as soon as it can. What it has fetched is kept.
    CancelFetch,
}

#[derive(Debug)]
pub struct Question {
    pub id: QuestionId,
    pub to: RpcTarget,
    pub request: Request,
    pub limit: Duration,
}

/// What the open replica has to learn or do.
#[derive(Debug)]
pub enum ReplicaOrder {
    Recorded(ShardConfig),
    QuorumLost(Epoch),
    HostFault(Option<HostFault>),
    StoreLoad(StoreLoad),
    /// Ask the primary for a switchover to this replica.
    RequestSwitchover {
        max_pause: Duration,
    },
    /// Try a linearizable read.
    ConfirmPrimary {
        id: RequestId,
        limit: Duration,
    },
    /// Answer [`Request::TryClone`].
    TryClone {
        id: RequestId,
    },
    /// Begin a round of fingerprints, and answer with [`Response::Compared`] once this replica has
    /// done its part.
    LeadRound {
        id: RequestId,
        participants: Participants,
    },
    /// Tell the replicas the hash on which the mirrors agree, in place of the primary's own.
    Announce(StateHash),
}

#[derive(Clone, Debug)]
pub enum FileJob {
    /// Import or restore the first state of a new group.
    StageFirstState,
    /// Create the vote in the place of any earlier generation's, and then the files of the replica.
    CreateVote(Box<Acceptor>),
    /// Fails with [`ErrorKind::OtherGeneration`](crate::ErrorKind::OtherGeneration) if the replica
    /// is not of the vote's generation.
    OpenReplica,
    /// Save this generation state, close the vote and the replica, and then fence and read the log.
    StandDown(GenerationState),
    /// Bring the closed replica into the vote's generation, whose primary is at these addresses.
    Admit { from: Vec<String> },
    /// Close the replica if it is open, and listen in its place. A state that was outvoted is
    /// marked, so that it does not open again.
    CloseReplica { outvoted_at: Option<Lsn> },
    /// Replace the files of the closed replica with the state of the primary at these addresses.
    FetchState {
        from: Vec<String>,
        /// Whether the replica has all the log that it acknowledged. Otherwise the new one counts in
        /// no election until it has caught up.
        is_log_intact: bool,
        /// Whether the old files are set aside instead of being deleted.
        keep_old: bool,
    },
    /// Forget that the state differed from the primary's at this LSN.
    ConfirmState { at: Lsn },
    /// Save this record. From then on, skip its commands and hold this one back.
    SaveSkips { record: Box<SkipRecord>, held: Option<CommandId> },
    /// As the primary, try the next migrations up to this schema version, and log them.
    LogMigration { limit: u32 },
    /// Run the local migrations that are due.
    MigrateLocally,
    /// Close the vote, the replica and the port.
    Withdraw,
    /// Close the vote, the replica and the port, and remove the vote.
    DiscardVote,
    /// Close everything and unlock the directory, for this request.
    Shut(RequestId),
}

impl FileJob {
    /// Returns whether the job is repeated in its place if the operating system refuses it. The
    /// core has its own pauses for opening and fetching, and a shutdown must end.
    pub(crate) const fn waits_out_refusal(&self) -> bool {
        matches!(
            self,
            Self::StageFirstState
                | Self::CreateVote(_)
                | Self::StandDown(_)
                | Self::Admit { .. }
                | Self::SaveSkips { .. }
                | Self::DiscardVote
        )
    }
}

/// Identifies a request. The caller chooses it, and never uses it twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RequestId(pub u64);

impl RequestId {
    /// The request with which a primary asks itself to record its own address or vote.
    pub(super) const OWN: Self = Self(u64::MAX);
    /// The comparison that the timer asks for. Nobody waits for its response.
    pub(super) const TIMER: Self = Self(u64::MAX - 1);
    /// The switchover back to a node that has left for a comparison. Nobody waits for this either.
    pub(super) const RETURN: Self = Self(u64::MAX - 2);
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    Describe,
    /// Describe the node that the receiver reaches at this address.
    DescribeAt {
        address: String,
    },
    /// Describe the node. The sender misses a voter at this address, so an empty node may find its
    /// group at the sender's address, and any other node a conflict.
    Introduce {
        address: String,
    },
    /// Bootstrap a group, unless the node is a member of one.
    Init,
    /// Change the members of the group, if the node is the primary.
    Change(MemberChange),
    /// Become the primary by a switchover.
    TakeOver,
    /// Force a recovery, which starts the next generation of the group.
    ForcePrimary(ForceRequest),
    /// Leave the present generation for one that is being started. The response is a description.
    Fence(Fence),
    /// Promise not to apply this command, which is skipped once all replicas have.
    Skip(Box<FailedCommand>),
    /// Take a snapshot or compare the replicas, if possible without holding up the writers.
    Copy(CopyPurpose),
    /// Find out whether a clone of the state is quick, in which case the response is `Done`.
    TryClone,
    /// Switch over to a mirror, if the node is the primary.
    Leave,
    /// Shut the node down.
    Close,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MemberChange {
    /// Add the new node at this address.
    Add { address: String, kind: MemberKind },
    /// Accept the node at this address, which is a member that lost its files, has moved, or has
    /// another version of the commands.
    Rejoin { address: String },
    /// Remove the node at this address.
    Remove { address: String },
    /// Take the next steps for the node at this address, if that node wants to add itself.
    Join { address: String },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    Description(Box<Description>),
    Done,
    Forced(NewGeneration),
    /// The replicas have hashed their states at this LSN or later, or are doing so.
    Compared(Lsn),
    /// The snapshot is to be taken by this mirror.
    FetchFrom(RpcTarget),
    /// Nothing was changed, and repeating the request does not help.
    Refused(String),
    /// The node that is to be removed is no member.
    NoMember,
    JoinDenied(JoinDenial),
    /// Nothing was changed, because the node lacks the role or the replica for it.
    Unavailable(String),
    /// The request may still take effect.
    InDoubt(String),
    /// The node has closed, but something could not be written.
    Failed(Error),
}

/// What an open replica and its host show at one moment.
#[derive(Clone, Debug)]
pub struct ReplicaView {
    pub role: Role,
    /// The highest epoch that the replica has accepted.
    pub epoch: Epoch,
    pub is_serving: bool,
    pub config: Option<Arc<ShardConfig>>,
    pub position: ReplicaPosition,
    pub commit: Lsn,
    pub applied: Lsn,
    /// How long ago it heard its primary; `None` if no primary streams to it.
    pub primary_heard_ago: Option<Duration>,
    /// How many members have caught up with it, if it is the primary.
    pub mirrors_in_sync: usize,
    /// Whether it has caught up since its primary last connected, if it is a mirror.
    pub has_caught_up: bool,
    pub rebuild_need: Option<RebuildNeed>,
    pub paused: Option<Error>,
    pub store_fault: Option<StoreFault>,
    pub retention: Option<RetentionWarning>,
    pub serving_blocker: Option<ServingBlocker>,
    /// For how long the disk probe is overdue.
    pub probe_delay: Duration,
    /// How long ago another process sent this node a request.
    pub asked_ago: Duration,
    pub is_store_busy: bool,
    pub activity: Activity,
    /// Whether commands wait for the copies of the state, as they do if it is in memory.
    pub is_cloned: bool,
    /// The build of this program, once the replica has led a round or taken part in one.
    pub build: u64,
    /// How far the time of the latest command is ahead of the wall clock.
    pub time_ahead: Duration,
    /// The result of the latest comparison of the states, once it is computed.
    pub state_hash: Option<StateHash>,
    /// Where the state differed from the primary's at the last complete comparison.
    pub differs_at: Option<Lsn>,
    /// `None` unless the state is on disk.
    pub schema: Option<SchemaView>,
    /// The latest command that has failed in this process.
    pub failed_command: Option<FailedCommand>,
    /// The copy that the store is making of itself.
    pub copy: Option<CopyProgress>,
    pub archive_fault: Option<ArchiveFault>,
    /// Why the node cannot reload its certificate files.
    pub certificate_fault: Option<String>,
}

impl ReplicaView {
    pub(super) fn is_store_corrupt(&self) -> bool {
        self.store_fault.as_ref().is_some_and(StoreFault::is_corruption)
    }
}

/// Why a mirror cannot follow the primary of an epoch with the data that it has.
#[derive(Clone, Debug)]
pub struct RebuildNeed {
    pub epoch: Epoch,
    pub reason: String,
    pub risk: RebuildRisk,
    pub is_store_corrupt: bool,
}

impl From<BaseBackupNeed> for RebuildNeed {
    fn from(need: BaseBackupNeed) -> Self {
        let BaseBackupNeed { epoch, reason, risk, is_store_corrupt, .. } = need;
        Self { epoch, reason, risk, is_store_corrupt }
    }
}

//! The scheduled events of the cluster simulator, and the inputs of its processes.

use outrigger_cluster::agent::{AgentRequest, AgentResponse, ExitCause};
use outrigger_cluster::catalog::tables::Dbid;
use outrigger_cluster::coordinator;
use outrigger_net::heartbeat::{Heartbeat, HeartbeatRequest};
use outrigger_replica::config::voters::{self, VoterId, VoterReply, VoterRequest};
use outrigger_replica::core::{Input, LinkId, SwitchoverRequest};
use outrigger_wal::recover::RecoveredLog;
use outrigger_wal::{Error, InstanceId, Lsn};

use crate::shard_sim::network::Packet;
use crate::shard_sim::queue::{ConnectionEvent, Life};

/// A scheduled event. `at`, `from` and `to` are numbers of nodes, `life` is the start of the
/// process that is meant.
#[derive(Debug)]
pub(super) enum Event {
    Connection(ConnectionEvent),
    /// The deadline of a replica core has passed.
    Deadline {
        at: usize,
        life: Life,
    },
    /// Operations on a disk are due.
    Disk {
        at: usize,
        life: Life,
    },
    /// A started process begins to read its log.
    OpenLog {
        at: usize,
        life: Life,
    },
    /// A replica has been rebuilt.
    Rebuilt {
        at: usize,
        life: Life,
    },
    /// A paused process resumes.
    Resume {
        at: usize,
    },
    Applied {
        at: usize,
        life: Life,
        to: Lsn,
    },
    Checkpoint {
        at: usize,
        life: Life,
    },
    Checkpointed {
        at: usize,
        life: Life,
    },
    LogTruncated {
        at: usize,
        life: Life,
        result: Box<Result<RecoveredLog, Error>>,
    },
    Dialled {
        from: usize,
        life: Life,
        link: LinkId,
        to: Option<usize>,
    },
    /// An instance checks its connection to the coordinator.
    CoordinatorLinkCheck {
        at: usize,
        life: Life,
    },
    /// The deadline of a coordinator or its quorum client has passed.
    CoordinatorDeadline {
        at: usize,
        life: Life,
    },
    /// A coordinator checks its connections to agents.
    AgentConnectionCheck {
        at: usize,
        life: Life,
    },
    /// A request reaches a voter.
    VoterRequest {
        host: usize,
        from: usize,
        life: Life,
        request: Box<VoterRequest>,
    },
    /// The reply of a voter arrives.
    VoterReply {
        host: usize,
        to: usize,
        life: Life,
        reply: Box<VoterReply>,
    },
    /// The other voters answer one that has started.
    VoterCatchUp {
        host: usize,
        life: Life,
    },
    /// A voter is unreachable.
    VoterUnreachable {
        to: usize,
        life: Life,
        voter: VoterId,
    },
    /// A request reaches an agent. `from` is the client and its connection.
    AgentRequest {
        host: usize,
        agent: Life,
        from: AgentClient,
        request: Box<AgentRequest>,
    },
    /// The response of an agent arrives.
    AgentResponse {
        host: usize,
        agent: Life,
        to: AgentClient,
        response: Box<AgentResponse>,
    },
    /// An agent notifies waiting clients.
    AgentTick {
        host: usize,
        life: Life,
    },
    AgentStart {
        host: usize,
    },
    /// A paused agent resumes.
    AgentResume {
        host: usize,
        life: Life,
    },
    /// The pause before an agent starts an instance again is over.
    StartAgain {
        host: usize,
        life: Life,
        dbid: Dbid,
    },
    /// An agent learns that a process has exited.
    ProcessExited {
        host: usize,
        dbid: Dbid,
        cause: ExitCause,
        text: String,
    },
    HostUp {
        host: usize,
    },
    HeartbeatRequest {
        from: usize,
        life: Life,
        request: HeartbeatRequest,
    },
    Heartbeat {
        to: usize,
        life: Life,
        from: InstanceId,
        heartbeat: Box<Heartbeat>,
    },
    ConnectionRefused {
        to: usize,
        life: Life,
        instance: InstanceId,
    },
    Client {
        client: usize,
    },
    Fault,
    OperatorCheck,
    /// A process is killed, if it is still the intended one.
    Kill {
        at: usize,
        life: Life,
        /// The row of the fault table that this kill counts for.
        row: Option<u8>,
    },
    /// One direction between two hosts works again.
    Unblock {
        from: usize,
        to: usize,
    },
    /// The traffic between two hosts is interrupted briefly, `left` more times.
    Flap {
        a: usize,
        b: usize,
        left: u32,
    },
    /// A late request to step down (S10).
    StepDown {
        at: usize,
        request: SwitchoverRequest,
    },
    /// A late switchover request.
    Switchover {
        at: usize,
        request: SwitchoverRequest,
    },
    /// A disk works normally again.
    RestoreDisk {
        at: usize,
    },
}

impl From<ConnectionEvent> for Event {
    fn from(wire: ConnectionEvent) -> Self {
        Self::Connection(wire)
    }
}

/// The client of a request to an agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AgentClient {
    /// A coordinator, on its connection.
    Coordinator { at: usize, life: Life, conn: u64, op: u64 },
    /// An administrator, or a client that no longer exists. Nobody receives the response.
    Administrator,
}

/// An input of a process. It waits while the process is paused.
#[derive(Debug)]
pub(super) enum NodeInput {
    Core(Input),
    /// A message between an instance and a coordinator.
    CoordinatorMessage(LinkId, Packet),
    /// The connection to a coordinator or an instance has ended.
    CoordinatorLinkClosed(LinkId),
    Coordinator(CoordinatorInput),
    HeartbeatRequest {
        from: usize,
        life: Life,
        request: HeartbeatRequest,
    },
}

/// An input of the state machines above the catalog's replica core.
#[derive(Debug)]
pub(super) enum CoordinatorInput {
    Quorum(voters::Input),
    Coordinator(coordinator::Input),
}

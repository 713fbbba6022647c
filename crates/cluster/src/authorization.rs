//! Authorization: which principal may send which request. Coordinator, agents and instances all ask
//! here.
//!
//! The functions are pure. The matches are exhaustive, so a new request does not compile without a
//! rule. The certificate identifies the principal; without TLS the claimed role of the handshake
//! does. The transport verifies that an instance is the one it claims to be
//! ([`PeerIdentity::check_greeting`]).

use outrigger_net::message::Role;
use outrigger_net::peer_identity::PeerIdentity;

use crate::admin::Request;
use crate::agent::AgentRequest;

/// The kind of peer, as far as authorization distinguishes them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Principal {
    /// An administrator.
    Operator,
    /// An instance of the cluster; the coordinator is one too.
    Instance,
    /// A client that reads and writes rows.
    Client,
    /// The agent of a host. It answers requests, and reads the votes of other agents.
    Agent,
}

/// A request, by its receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command<'a> {
    /// A request to the coordinator.
    Coordinator(&'a Request),
    /// A request to the agent of a host.
    Agent(&'a AgentRequest),
    /// Reads and writes of rows, at a primary or through the coordinator's port.
    Rows,
    /// Moving rows from a primary to another shard.
    Move,
    /// Taking a base backup from a primary.
    BaseBackup,
    /// Telling an instance the settings of the archive.
    Archive,
    /// Having an agent restore data directories.
    Restore,
    /// Asking an agent about its machine.
    DescribeMachine,
    /// Telling an agent that its machine has moved, or is a copy.
    MoveMachine,
}

impl Principal {
    /// Returns the principal behind a connection: by its certificate, or else by its claimed role.
    #[must_use]
    pub const fn identify(identity: Option<&PeerIdentity>, claimed: Role) -> Self {
        match identity {
            Some(PeerIdentity::Operator(_)) => Self::Operator,
            Some(PeerIdentity::Instance { .. }) => Self::Instance,
            Some(PeerIdentity::Host(_)) => Self::Agent,
            // Kinds that only a newer release knows get the fewest rights.
            Some(_) => Self::Client,
            None => Self::claimed(claimed),
        }
    }

    /// Returns the principal that a role claims to be.
    #[must_use]
    pub const fn claimed(role: Role) -> Self {
        match role {
            Role::Operator => Self::Operator,
            Role::Primary | Role::Instance => Self::Instance,
            // Roles that only a newer release knows get the fewest rights.
            _ => Self::Client,
        }
    }
}

/// Returns whether this principal may send this request.
///
/// ```
/// use outrigger_cluster::admin::Request;
/// use outrigger_cluster::authorization::{Command, Principal, is_allowed};
/// let stop = Request::Stop { host: None };
/// assert!(is_allowed(Principal::Operator, &Command::Coordinator(&stop)));
/// assert!(!is_allowed(Principal::Client, &Command::Coordinator(&stop)));
/// ```
#[must_use]
pub const fn is_allowed(principal: Principal, command: &Command<'_>) -> bool {
    let (operator, instance, client) = (
        matches!(principal, Principal::Operator),
        matches!(principal, Principal::Instance),
        matches!(principal, Principal::Client),
    );
    match command {
        Command::Rows => operator || instance || client,
        Command::Move | Command::BaseBackup | Command::Archive => operator || instance,
        Command::Restore | Command::MoveMachine => operator,
        Command::DescribeMachine => !client,
        Command::Coordinator(request) => match request {
            Request::State | Request::LookUp { .. } => operator || instance || client,
            Request::HeartbeatKey { .. } => instance,
            Request::Promote { .. }
            | Request::CreateCluster(_)
            | Request::RecoverReplicas { .. }
            | Request::Rebalance
            | Request::Switchover { .. }
            | Request::StopReplica { .. }
            | Request::Readdress { .. }
            | Request::Start
            | Request::Stop { .. }
            | Request::AddReplicas { .. }
            | Request::DropReplicas { .. }
            | Request::RemoveHost { .. }
            | Request::SetVote { .. }
            | Request::CheckVotes
            | Request::History { .. }
            | Request::Diagnostics
            | Request::Set { .. }
            | Request::SetArchiveSettings(_)
            | Request::CreateRestorePoint(_)
            | Request::RestorePartitionMap(_)
            | Request::Expand(_)
            | Request::Activate { .. }
            | Request::Restore { .. } => operator,
        },
        Command::Agent(ask) => match ask {
            AgentRequest::ReadVoter => !client,
            // The coordinator sends these, and so does a standby that is being activated.
            AgentRequest::SetDesiredStates { .. }
            | AgentRequest::CheckDataDirs
            | AgentRequest::LogEvent { .. }
            | AgentRequest::Certificate
            | AgentRequest::Vote { .. }
            | AgentRequest::Watch { .. }
            // For an agent whose machine was replaced.
            | AgentRequest::Claim { .. }
            | AgentRequest::CreateVoter { .. } => operator || instance,
            AgentRequest::SetRunning { .. }
            | AgentRequest::SurveyNetwork { .. }
            | AgentRequest::CheckNewDirs { .. }
            | AgentRequest::Inspect
            | AgentRequest::Forget { .. } => operator,
        },
    }
}

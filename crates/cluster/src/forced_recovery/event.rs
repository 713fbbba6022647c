//! The actions and inputs of a forced recovery.
//!
//! The recovery does no I/O itself. It returns one action at a time to its *driver*, which is the
//! command or the simulator. The driver carries the action out, and passes the result back in.

use std::collections::BTreeMap;

use outrigger_archive::Location;
use outrigger_replica::internals::generation::Unavailable;
use outrigger_wal::ShardId;

use super::{ArchivedContent, ForcedRecoveryPlan};
use crate::admin::Request;
use crate::agent::{AgentRequest, AgentResponse};
use crate::catalog::CatalogState;
use crate::catalog::tables::{Dbid, Host};

/// What the driver of a forced recovery has to do next.
#[derive(Clone, PartialEq, Debug)]
pub enum ForcedRecoveryAction {
    /// Send a request to the agents of all these hosts in parallel, and return
    /// [`ForcedRecoveryInput::Answers`]. If only the address of an agent is known, that address
    /// also serves as the host's name, and the agent there may have any name.
    AskAgents { hosts: Vec<Host>, request: AgentRequest },
    /// Read the manifests of the archive within a time limit, and return
    /// [`ForcedRecoveryInput::Archive`].
    ReadArchive(Location),
    /// Show the plan, and return [`ForcedRecoveryInput::Confirmed`] if the administrator agrees.
    Confirm(Box<ForcedRecoveryPlan>),
    /// Send `request`, which restores the catalog, to the new coordinator as soon as it serves.
    /// This is the last action, so no input follows.
    Restore { request: Request, outcome: Box<ForcedRecoveryOutcome> },
}

/// The result of the last [`ForcedRecoveryAction`].
#[derive(Clone, PartialEq, Debug)]
pub enum ForcedRecoveryInput {
    /// The answer of each agent, in the order of the hosts.
    Answers(Vec<Result<AgentResponse, Unavailable>>),
    /// The shards that the archive can restore.
    Archive(Result<BTreeMap<ShardId, ArchivedContent>, Unavailable>),
    /// The administrator agrees to the plan.
    Confirmed,
}

/// The result of a forced recovery: the state with which the new generation begins.
#[derive(Clone, PartialEq, Debug)]
pub struct ForcedRecoveryOutcome {
    /// The first catalog of the generation.
    pub catalog: CatalogState,
    /// The replicas that are left out, because they have commits which the chosen logs lack.
    pub diverged_replicas: Vec<Dbid>,
}

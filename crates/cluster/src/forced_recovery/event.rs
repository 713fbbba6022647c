//! What a forced recovery and its driver exchange: one action, then its result, and so on.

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
    /// [`ForcedRecoveryInput::Answers`]. A host whose name is one of its addresses stands for
    /// whichever agent answers there.
    AskAgents { hosts: Vec<Host>, request: AgentRequest },
    /// Read the manifests of the archive within a time limit, and return
    /// [`ForcedRecoveryInput::Archive`].
    ReadArchive(Location),
    /// Show the plan, and return [`ForcedRecoveryInput::Confirmed`] if the administrator agrees.
    Confirm(Box<ForcedRecoveryPlan>),
    /// Send a request to the new coordinator as soon as it serves. This is the last action.
    Restore { request: Request, outcome: Box<ForcedRecoveryOutcome> },
}

/// The result of the last [`ForcedRecoveryAction`].
#[derive(Clone, PartialEq, Debug)]
pub enum ForcedRecoveryInput {
    /// The answer of each agent, in the order of the hosts.
    Answers(Vec<Result<AgentResponse, Unavailable>>),
    /// The contents that the archive can restore.
    Archive(Result<BTreeMap<ShardId, ArchivedContent>, Unavailable>),
    /// The administrator agrees to the plan.
    Confirmed,
}

/// The state with which a generation begins.
#[derive(Clone, PartialEq, Debug)]
pub struct ForcedRecoveryOutcome {
    /// The first catalog of the generation.
    pub catalog: CatalogState,
    /// The replicas that are left out, because they have commits which the chosen logs lack.
    pub diverged_replicas: Vec<Dbid>,
}

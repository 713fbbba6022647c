//! The inputs and actions of [`Agent::step`](super::Agent::step).
//!
//! They pass between the agent and its driver, which is the daemon or the simulator.

use std::collections::BTreeMap;

use outrigger_replica::internals::generation::GenerationState;

use super::{AgentRequest, AgentResponse, AgentState, DataDirState, ExitCause, InstanceSpec};
use crate::catalog::tables::Dbid;

/// An event that the driver reports to the agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AgentInput {
    Request {
        /// Identifies the response.
        op: u64,
        request: AgentRequest,
    },
    /// A requested save is durable.
    Saved {
        /// The number of the save.
        number: u64,
    },
    /// The generation states of those [`AgentState::peers_to_ask`] that have answered.
    PeerGenerations(Vec<GenerationState>),
    /// A process was started.
    Started { dbid: Dbid, pid: u32 },
    /// A process exited, or could not be started.
    Exited {
        dbid: Dbid,
        cause: ExitCause,
        /// The message for administrators.
        text: String,
    },
    /// The pause after [`AgentAction::StartAgain`] is over.
    StartAgain { dbid: Dbid },
    /// A rebuild has started, or has made progress.
    RebuildProgress {
        dbid: Dbid,
        /// The number of bytes copied.
        done_bytes: u64,
        /// The number of bytes to copy.
        total_bytes: u64,
    },
    /// A data directory was removed.
    Removed { dbid: Dbid },
    /// The data directories were checked.
    DataDirsChecked {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        /// The instances that cannot be started, with reasons.
        unusable: BTreeMap<Dbid, String>,
    },
    /// The control files were read.
    DataDirsInspected {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        /// The state of each data directory.
        data: Vec<(Dbid, DataDirState)>,
    },
}

/// An action that the agent asks its driver to perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AgentAction {
    /// Save the persistent state durably. [`AgentInput::Saved`] follows.
    Save {
        /// The number of the save.
        number: u64,
        state: AgentState,
    },
    /// Start the process of an instance. [`AgentInput::Started`] follows, and later
    /// [`AgentInput::Exited`].
    Start {
        dbid: Dbid,
        /// Its specification. `desired_state` says whether to create the data directory first, or
        /// to rebuild it from the primary.
        spec: InstanceSpec,
    },
    /// Pause before an instance that has exited is started again. The driver chooses how long, and
    /// [`AgentInput::StartAgain`] follows.
    StartAgain { dbid: Dbid },
    /// Stop a process cleanly, with SIGTERM. [`AgentInput::Exited`] follows.
    Stop { dbid: Dbid },
    /// Remove a data directory. [`AgentInput::Removed`] follows.
    Remove {
        dbid: Dbid,
        /// Its specification, with the directory.
        spec: InstanceSpec,
    },
    /// Check these data directories. [`AgentInput::DataDirsChecked`] follows.
    CheckDataDirs {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        specs: Vec<(Dbid, InstanceSpec)>,
    },
    /// Read the control files in these data directories. [`AgentInput::DataDirsInspected`] follows.
    InspectDataDirs {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        specs: Vec<(Dbid, InstanceSpec)>,
        /// If present, all processes have exited. The driver then also fences the replicas that
        /// hold data with this state, and reads their logs.
        fenced: Option<GenerationState>,
    },
    /// Send a response.
    Respond {
        /// The `op` of the [`AgentInput::Request`] that this belongs to.
        op: u64,
        response: AgentResponse,
    },
}

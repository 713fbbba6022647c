//! The file in which an agent keeps its [`AgentState`].
//!
//! It has two slots that are written in turn, so a crash during a save leaves the previous state.

use std::path::Path;

use outrigger_net::internals::rpc::Encoding;
use outrigger_node::Error;
use outrigger_replica::internals::{ConfigError, DualSlotFile, FileKind, FileSlots};

use crate::agent::AgentState;

pub(super) struct StateFile(DualSlotFile);

impl StateFile {
    /// Opens the file and returns the state in it. A new agent has the default state.
    pub(super) fn open(dir: &Path) -> Result<(Self, AgentState), Error> {
        let advice =
            "move these two files away; the coordinator will then tell the agent again what to run";
        Self::read(dir).map_err(|error| Error::slots(dir, error, advice))
    }

    fn read(dir: &Path) -> Result<(Self, AgentState), ConfigError> {
        let slots = Box::new(FileSlots::new(dir, "agent"));
        let (file, body) = DualSlotFile::open(slots, FileKind::Agent)?;
        let state = match body {
            Some(body) => AgentState::decode(&body)
                .map_err(|cause| ConfigError::Unreadable { place: file.location(), cause })?,
            None => AgentState::default(),
        };
        Ok((Self(file), state))
    }

    /// Saves the state. It is durable when this returns.
    pub(super) fn save(&mut self, state: &AgentState) -> Result<(), Error> {
        self.write(state).map_err(|error| Error::at(self.location(), error))
    }

    fn write(&mut self, state: &AgentState) -> Result<(), ConfigError> {
        let body = state
            .encode()
            .map_err(|cause| ConfigError::Unwritable { place: self.location(), cause })?;
        self.0.save(&body)
    }

    pub(super) fn location(&self) -> String {
        self.0.location()
    }
}

//! Removes a stopped cluster from a host, after which its agent is like a new one.
//!
//! The stages are ordered so that a wipe that was interrupted can simply be repeated.

use std::path::Path;

use outrigger_node::Error;
use outrigger_node::internals::{Removal, remove_entry, remove_owned, vote_slots};

use super::machine::{self, Machine};
use super::restores::Restores;
use super::{AgentLoop, AgentVoter};
use crate::agent::{Agent, AgentResponse, AgentState};
use crate::catalog::tables::DesiredState;
use crate::daemon::known_addresses;

impl AgentLoop {
    pub(super) fn wipe(&mut self) -> Result<AgentResponse, Error> {
        if let Some(dbid) = self.children.any_running() {
            return Err(Error::refused(format!("dbid {dbid} is running; stop the cluster first")));
        }

        // ORDER: the instances are marked as down first, so that after an interruption none starts
        // on what is left.
        self.mark_instances_down()?;

        Restores::new(&self.config).discard()?;
        let kept = self.remove_data_dirs()?;
        self.remove_vote_and_addresses()?;

        // ORDER: the state goes last, because a repeated request finds the directories in it.
        self.replace_state(AgentState::default())?;
        tracing::info!("an administrator has wiped this host; the agent is in no cluster now");
        Ok(AgentResponse::Wiped { kept })
    }

    fn mark_instances_down(&mut self) -> Result<(), Error> {
        let mut state = self.agent.state().clone();
        for spec in state.specs.values_mut().filter(|spec| spec.desired_state.should_run()) {
            spec.desired_state = DesiredState::Down;
        }
        self.replace_state(state)
    }

    /// Removes what provably belongs to the instances, and returns the directories that remain.
    fn remove_data_dirs(&self) -> Result<Vec<String>, Error> {
        let mut kept = Vec::new();
        for spec in self.agent.state().specs.values() {
            // An earlier instance may have had the same directory, and left this one's files alone.
            kept.retain(|earlier| *earlier != spec.data_dir);

            let dir = Path::new(&spec.data_dir);
            let is_permitted = self.children.data_dirs.check_permitted(dir).is_ok();
            if !is_permitted || remove_owned(dir, spec.instance)? == Removal::OtherFilesRemain {
                kept.push(spec.data_dir.clone());
            }
        }
        Ok(kept)
    }

    fn remove_vote_and_addresses(&mut self) -> Result<(), Error> {
        let dir = &self.config.data_dir;
        for path in vote_slots(dir).files().iter() {
            remove_entry(path)?;
        }
        remove_entry(&dir.join(machine::FILE_NAME))?;
        known_addresses::forget_retired(dir)?;

        self.voter = AgentVoter::open(dir)?;
        self.machine =
            Machine::open(dir, &self.config.listen, &AgentState::default(), self.client.clone())?;
        Ok(())
    }

    /// Saves a state, and continues with a new step function that has it.
    fn replace_state(&mut self, state: AgentState) -> Result<(), Error> {
        self.save(&state)?;
        self.agent = Agent::new(state);
        Ok(())
    }
}

//! The removal of a stopped cluster from a host, after which its agent is like a new one.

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
            return Err(Error::refused(format!("dbid {dbid} runs; stop the cluster first")));
        }

        // ORDER: the instances are marked as down first, so that after an interruption none starts
        // on what is left.
        let mut state = self.agent.state().clone();
        for spec in state.specs.values_mut().filter(|spec| spec.desired_state.should_run()) {
            spec.desired_state = DesiredState::Down;
        }
        self.save(&state)?;
        self.agent = Agent::new(state);

        Restores::new(&self.config).discard()?;
        let mut kept = Vec::new();
        for spec in self.agent.state().specs.values() {
            let dir = Path::new(&spec.data_dir);

            // An earlier instance may have had the same directory.
            kept.retain(|earlier| *earlier != spec.data_dir);
            if self.children.data_dirs.check_permitted(dir).is_err() {
                kept.push(spec.data_dir.clone());
                continue;
            }

            let removal = remove_owned(dir, spec.instance)?;
            if removal == Removal::OtherFilesRemain {
                kept.push(spec.data_dir.clone());
            }
        }

        let dir = &self.config.data_dir;
        let new = AgentState::default();
        for path in vote_slots(dir).files().iter() {
            remove_entry(path)?;
        }
        remove_entry(&dir.join(machine::FILE_NAME))?;
        known_addresses::forget_retired(dir)?;
        self.voter = AgentVoter::open(dir);
        self.machine = Machine::open(dir, &self.config.listen, &new, self.client.clone())?;

        // ORDER: the state goes last, because a repeated request finds the directories in it.
        self.save(&new)?;
        self.agent = Agent::new(new);
        tracing::info!("an administrator has wiped this host; the agent is in no cluster now");
        Ok(AgentResponse::Wiped { kept })
    }
}

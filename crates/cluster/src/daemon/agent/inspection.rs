//! Inspection of the control files on a host, whether the instances run or not.
//!
//! Nothing is locked or written.

use std::path::Path;

use outrigger_node::{directory_entries, is_without_data};
use outrigger_replica::{ControlFile, Replica};

use crate::agent::{AgentState, ControlState, DataDirState, InstanceSpec};
use crate::archive::InstanceArchive;
use crate::catalog::tables::Dbid;

/// Both slots may be read in the middle of a write, one after the other. That is rare, and does not
/// happen this often in a row.
const MAX_ATTEMPTS: usize = 5;

pub(super) fn inspect(specs: &[(Dbid, InstanceSpec)]) -> Vec<(Dbid, DataDirState)> {
    specs.iter().map(|(dbid, spec)| (*dbid, inspect_dir(Path::new(&spec.data_dir)))).collect()
}

/// S0: returns the highest epoch of a coordinator that the agent or one of its instances has worked
/// under. The agent's own directory may have been rolled back to a disk snapshot.
pub(super) fn followed_epoch(agent: &AgentState) -> u64 {
    let data = agent.specs.values().filter(|spec| spec.shard.0 >= 0);
    let epochs = data.map(|spec| match inspect_dir(Path::new(&spec.data_dir)) {
        DataDirState::Replica(control) if control.identity.cluster == agent.cluster => {
            control.coordinator_epoch
        }
        _ => 0,
    });
    epochs.fold(agent.coordinator_epoch, u64::max)
}

fn inspect_dir(dir: &Path) -> DataDirState {
    match directory_entries(dir) {
        Ok(entries) if entries.iter().all(is_without_data) => {
            return DataDirState::Empty;
        }
        Ok(_) => {}
        Err(error) => {
            return DataDirState::Unreadable { reason: format!("{}: {error}", dir.display()) };
        }
    }

    let mut reason = String::new();
    for _ in 0..MAX_ATTEMPTS {
        match Replica::read_control(dir) {
            Ok(control) => return DataDirState::Replica(Box::new(accepted_state(dir, control))),
            Err(error) => reason = format!("{}: {error}", dir.display()),
        }
    }
    DataDirState::Unreadable { reason }
}

fn accepted_state(dir: &Path, control: ControlFile) -> ControlState {
    let ControlFile {
        identity, epoch, version, coordinator_epoch, durable, commit, config, ..
    } = control;
    let last_upload = InstanceArchive::saved(dir).last_upload;
    ControlState {
        identity,
        epoch,
        version,
        coordinator_epoch,
        durable,
        commit,
        config,
        last_upload,
    }
}

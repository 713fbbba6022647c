//! Inspection of the data directories on a host.
//!
//! Control files and the checkpoint of a catalog are read whether the instances run or not, and
//! nothing is locked or written for that. Only a fence changes the directories, after all processes
//! have exited.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

use outrigger_node::Error;
use outrigger_node::internals::{ReplicaDir, directory_entries, is_without_data};
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::{ControlFile, DataPart, check_volumes};
use outrigger_replica::{Identity, Replica};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{Block, BlockError, Dir, DurableMark, FileId, Lsn};

use crate::agent::{AgentState, ControlState, DataDirState, InstanceSpec};
use crate::archive::InstanceArchive;
use crate::catalog::Catalog;
use crate::catalog::tables::Dbid;
use crate::daemon::coordinator::catalog_slots;
use crate::placement::CATALOG;

/// Both file slots may be read in the middle of a write, one after the other. That is rare, and
/// does not happen this often in a row.
const MAX_ATTEMPTS: usize = 5;
/// How far the end of a log is searched for, so that a busy replica does not delay the answer.
const MAX_TAIL_BYTES: u64 = 16 << 20;

pub(super) fn inspect(specs: &[(Dbid, InstanceSpec)]) -> Vec<(Dbid, DataDirState)> {
    specs.iter().map(|(dbid, spec)| (*dbid, inspect_dir(Path::new(&spec.data_dir)))).collect()
}

/// S11: fences the replicas of data, and reads their logs.
pub(super) fn fence(
    specs: &[(Dbid, InstanceSpec)],
    generation_state: &GenerationState,
) -> Vec<(Dbid, DataDirState)> {
    let mut data = inspect(specs);
    for ((_, spec), (_, state)) in specs.iter().zip(&mut data) {
        if let DataDirState::Replica(control) = state
            && control.identity.instance == spec.instance
            && control.identity.shard != CATALOG
            && let Err(error) = fence_dir(Path::new(&spec.data_dir), generation_state, control)
        {
            *state = DataDirState::Unreadable { reason: error.to_string() };
        }
    }
    data
}

fn fence_dir(
    dir: &Path,
    generation_state: &GenerationState,
    control: &mut ControlState,
) -> Result<(), Error> {
    let report = ReplicaDir::lock_any_release(dir)?.fence(generation_state)?;
    control.identity.cluster = report.generation;
    control.log = report.log;
    Ok(())
}

/// S0: returns the highest epoch of a coordinator that the agent or one of its instances has worked
/// under. The agent's own directory may have been rolled back to a disk snapshot.
pub(super) fn followed_epoch(agent: &AgentState) -> u64 {
    let data = agent.specs.values().filter(|spec| spec.shard.0 >= 0);
    let epochs = data.map(|spec| match read_control(Path::new(&spec.data_dir)) {
        Ok(control) if control.identity.cluster == agent.cluster() => control.coordinator_epoch,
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

    match read_replica(dir) {
        Ok(control) => DataDirState::Replica(Box::new(accepted_state(dir, control))),
        Err(reason) => DataDirState::Unreadable { reason },
    }
}

/// Reads the control file of a replica that still has the log which that file describes.
pub(super) fn read_replica(dir: &Path) -> Result<ControlFile, String> {
    let control = read_control(dir)?;
    check_volumes(dir).map_err(|error| error.to_string())?;

    let log = DataPart::log(dir).path();
    let entries = directory_entries(&log).map_err(|error| format!("{}: {error}", log.display()))?;
    let mut files =
        entries.iter().filter_map(|entry| FileId::parse(Dir::Log, entry.file_name().to_str()?));
    if !files.any(|file| matches!(file, FileId::Segment(_))) {
        return Err(format!("{} holds no log", log.display()));
    }
    Ok(control)
}

fn read_control(dir: &Path) -> Result<ControlFile, String> {
    let mut reason = String::new();
    for _ in 0..MAX_ATTEMPTS {
        match Replica::read_control(dir) {
            Ok(control) => return Ok(control),
            Err(error) => reason = format!("{}: {error}", dir.display()),
        }
    }
    Err(reason)
}

fn accepted_state(dir: &Path, control: ControlFile) -> ControlState {
    // A forced recovery takes the layout from the agents' backups if no checkpoint can be read.
    let catalog_checkpoint = if control.identity.shard == CATALOG {
        Catalog::read_checkpoint(&mut catalog_slots(dir)).ok()
    } else {
        None
    };

    ControlState {
        identity: control.identity,
        epoch: control.epoch,
        coordinator_epoch: control.coordinator_epoch,
        is_lost: control.is_lost,
        end: log_end(dir, &control),
        log: None,
        catalog_checkpoint,
        config: control.config,
        // Without it, the upload is reported as unknown.
        last_upload: InstanceArchive::saved(dir).ok().and_then(|saved| saved.last_upload),
    }
}

/// Follows the blocks after the durable mark of a control file, which is up to a second old.
fn log_end(dir: &Path, control: &ControlFile) -> Option<DurableMark> {
    let start = control.durable.lsn;
    let last = control.epochs.iter().rfind(|entry| entry.start < start);
    let mut end = DurableMark { epoch: last.map_or(0, |entry| entry.epoch.number), lsn: start };

    while end.lsn.since(start) < MAX_TAIL_BYTES {
        match read_block(dir, control.identity, end.lsn) {
            Ok(Some(block)) => end = DurableMark { epoch: block.epoch(), lsn: block.end() },
            Ok(None) => return Some(end),
            Err(error) if error.kind() == ErrorKind::NotFound => return Some(end),
            Err(_) => return None,
        }
    }
    None
}

/// Returns the block at an LSN, if a valid one is there.
fn read_block(dir: &Path, identity: Identity, at: Lsn) -> io::Result<Option<Block>> {
    let segment = at.0.checked_div(identity.segment_bytes).ok_or(ErrorKind::InvalidData)?;
    let mut file = File::open(dir.join("wal").join(FileId::Segment(segment).name()))?;
    let mut open = |len| -> io::Result<_> {
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(at.0 % identity.segment_bytes))?;
        file.by_ref().take(len).read_to_end(&mut bytes)?;
        Ok(Block::open(bytes.into(), at, identity.log))
    };

    match open(PAGE_BYTES)? {
        Err(BlockError::TooShort { need }) => Ok(open(need)?.ok()),
        block => Ok(block.ok()),
    }
}

//! Reads the data directories of a host, to report what its replicas hold.
//!
//! Control files and the checkpoint of a catalog are read whether the instances run or not, and
//! nothing is locked or written for that. Only a [`fence`] changes the directories, after all
//! processes have exited.

use std::collections::BTreeMap;
use std::fs::{DirEntry, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use outrigger_node::internals::{ReplicaDir, directory_entries, is_without_data};
use outrigger_node::{Error, ErrorKind};
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::layout;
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

/// How often a control file is read before it counts as unreadable. A running instance may be
/// writing each of the two slots just as it is read, but not this often in a row.
const MAX_ATTEMPTS: usize = 5;
/// How far the end of a log is searched for, so that a busy replica does not delay the answer.
const MAX_TAIL_BYTES: u64 = 16 << 20;

/// Reports what each data directory holds.
pub(super) fn inspect(specs: &[(Dbid, InstanceSpec)]) -> Vec<(Dbid, DataDirState)> {
    specs.iter().map(|(dbid, spec)| (*dbid, inspect_dir(Path::new(&spec.data_dir)))).collect()
}

/// Returns the instances that could not start on their data directories, with the reasons.
pub(super) fn find_unusable(specs: &[(Dbid, InstanceSpec)]) -> BTreeMap<Dbid, String> {
    let mut unusable = BTreeMap::new();
    for (dbid, spec) in specs {
        if let Err(error) = check_usable(spec) {
            unusable.insert(*dbid, error.to_string());
        }
    }
    unusable
}

fn check_usable(spec: &InstanceSpec) -> Result<(), Error> {
    let dir = Path::new(&spec.data_dir);
    let found = read_replica(dir)?.identity.instance;
    if found != spec.instance {
        let message = format!("{} belongs to instance {found}", dir.display());
        return Err(Error::new(ErrorKind::InvalidData, message));
    }
    Ok(())
}

/// S11: like [`inspect`], but also fences the segments for a new generation and reads their logs.
pub(super) fn fence(
    specs: &[(Dbid, InstanceSpec)],
    generation_state: &GenerationState,
) -> Vec<(Dbid, DataDirState)> {
    let mut data = inspect(specs);
    for ((_, spec), (_, state)) in specs.iter().zip(&mut data) {
        if let DataDirState::Replica(control) = state
            && is_segment_of(control, spec)
            && let Err(error) = fence_dir(Path::new(&spec.data_dir), generation_state, control)
        {
            *state = DataDirState::Unreadable { reason: error.to_string() };
        }
    }
    data
}

/// Returns whether a directory holds the segment that its specification names.
fn is_segment_of(control: &ControlState, spec: &InstanceSpec) -> bool {
    control.identity.instance == spec.instance && control.identity.shard != CATALOG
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

/// S0: returns the highest epoch of a coordinator that the agent or one of its segments has worked
/// under. The segments count because the agent's own directory may have been rolled back to a disk
/// snapshot.
pub(super) fn followed_epoch(agent: &AgentState) -> u64 {
    let segments = agent.specs.values().filter(|spec| spec.is_segment());
    segments
        .filter_map(|spec| read_control(Path::new(&spec.data_dir)).ok())
        .filter(|control| control.identity.cluster == agent.cluster())
        .map(|control| control.coordinator_epoch)
        .fold(agent.coordinator_epoch, u64::max)
}

fn inspect_dir(dir: &Path) -> DataDirState {
    read_dir_state(dir)
        .unwrap_or_else(|error| DataDirState::Unreadable { reason: error.to_string() })
}

fn read_dir_state(dir: &Path) -> Result<DataDirState, Error> {
    if list_dir(dir)?.iter().all(is_without_data) {
        return Ok(DataDirState::Empty);
    }

    let control = read_replica(dir)?;
    Ok(DataDirState::Replica(Box::new(control_state(dir, control))))
}

/// Reads the control file of a replica, and checks that the replica still has its volumes and a log.
fn read_replica(dir: &Path) -> Result<ControlFile, Error> {
    let control = read_control(dir)?;
    check_volumes(dir).map_err(|error| Error::new(ErrorKind::System, error))?;

    let log = DataPart::log(dir).path();
    if !list_dir(&log)?.iter().any(is_log_segment) {
        return Err(Error::new(ErrorKind::CorruptLog, format!("{} holds no log", log.display())));
    }
    Ok(control)
}

fn list_dir(dir: &Path) -> Result<Vec<DirEntry>, Error> {
    directory_entries(dir).map_err(|error| Error::at(dir, Error::new(ErrorKind::System, error)))
}

fn is_log_segment(entry: &DirEntry) -> bool {
    let file = entry.file_name().to_str().and_then(|name| FileId::parse(Dir::Log, name));
    matches!(file, Some(FileId::Segment(_)))
}

fn read_control(dir: &Path) -> Result<ControlFile, Error> {
    let mut result = Replica::read_control(dir);
    for _ in 1..MAX_ATTEMPTS {
        result = result.or_else(|_| Replica::read_control(dir));
    }
    result.map_err(|error| Error::at(dir, Error::new(ErrorKind::InvalidData, error)))
}

/// Adds to a control file what else the directory shows without being locked.
fn control_state(dir: &Path, control: ControlFile) -> ControlState {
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
        // If that file cannot be read, the upload is reported as unknown.
        last_upload: InstanceArchive::saved(dir).ok().and_then(|saved| saved.last_upload),
    }
}

/// Finds the end of a log. The durable mark in the control file is up to a second old, so this
/// follows the blocks after it. Returns `None` if they cannot be read, or there are too many.
fn log_end(dir: &Path, control: &ControlFile) -> Option<DurableMark> {
    let start = control.durable.lsn;
    let last = control.epochs.iter().rfind(|entry| entry.start < start);
    let mut end = DurableMark { epoch: last.map_or(0, |entry| entry.epoch.number), lsn: start };

    while end.lsn.since(start) < MAX_TAIL_BYTES {
        match read_block(dir, control.identity, end.lsn) {
            Ok(Some(block)) => end = DurableMark { epoch: block.epoch(), lsn: block.end() },
            Ok(None) => return Some(end),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Some(end),
            Err(_) => return None,
        }
    }
    None
}

/// Returns the block at an LSN, if a valid one is there.
fn read_block(dir: &Path, identity: Identity, at: Lsn) -> io::Result<Option<Block>> {
    let segment = at.0.checked_div(identity.segment_bytes).ok_or(io::ErrorKind::InvalidData)?;
    let offset = at.0 % identity.segment_bytes;
    let mut file = File::open(dir.join(layout::LOG).join(FileId::Segment(segment).name()))?;

    // Only the block's header, in its first page, says how long the block is.
    let first_page = read_at(&mut file, offset, PAGE_BYTES)?;
    match Block::open(first_page.into(), at, identity.log) {
        Err(BlockError::TooShort { need }) => {
            let whole = read_at(&mut file, offset, need)?;
            Ok(Block::open(whole.into(), at, identity.log).ok())
        }
        block => Ok(block.ok()),
    }
}

/// Reads `len` bytes, or fewer if the file ends before.
fn read_at(file: &mut File, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(len).read_to_end(&mut bytes)?;
    Ok(bytes)
}

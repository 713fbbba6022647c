//! Fences a stopped replica during a forced recovery, by writing the new cluster id into its
//! control file, and reports the history of its log.

use outrigger_net::{ConfigVersion, History};
use outrigger_wal::internals::disk::{Disk, DiskExt};
use outrigger_wal::{ClusterId, Lsn, Micros};
use serde::{Deserialize, Serialize};

use super::generation_state::GenerationState;
use crate::control::{ControlError, ControlFile};
use crate::core::{CoreOptions, ReplicaCore};
use crate::log_recovery::{LogCheck, recover_log};
use crate::rules::Rules;

/// Stands for the checkpoint of a store that is not open, so that only the control file decides
/// which segments are leftovers.
const UNKNOWN_CHECKPOINT: Lsn = Lsn(u64::MAX);

/// What a host reports about one of its replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The id in its control file.
    pub generation: ClusterId,
    /// Whether it may lack records that it has acknowledged (S6).
    pub is_lost: bool,
    /// Its log, once it is fenced into the new generation.
    pub log: Option<FencedLog>,
}

/// A log that grows no more in its old generation, and the highest numbers that its replica knows.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct FencedLog {
    /// The epochs and positions by which this log is compared with others.
    pub history: History,
    /// The highest number of an epoch of the shard.
    pub epoch: u64,
    /// The highest version of the shard's configuration.
    pub version: ConfigVersion,
    /// The highest epoch of a coordinator.
    pub coordinator_epoch: u64,
}

/// The reason why the files of a stopped replica cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum LogFilesError {
    /// The control file cannot be read or written.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// The log cannot be opened, recovered or changed.
    #[error(transparent)]
    Log(#[from] outrigger_wal::Error),
    /// The directory has a control file, but the log is gone.
    #[error("the directory has a control file, but no log")]
    NoLog,
}

impl LogFilesError {
    /// Returns whether the replica has lost data. Any other error may pass.
    #[must_use]
    pub const fn is_corruption(&self) -> bool {
        match self {
            Self::Control(ControlError::Io(_) | ControlError::UnknownVersion(_)) => false,
            Self::Control(_) | Self::NoLog => true,
            Self::Log(error) => error.is_corruption(),
        }
    }
}

impl From<&ControlFile> for ReplicaReport {
    fn from(control: &ControlFile) -> Self {
        Self { generation: control.identity.cluster, is_lost: control.is_lost, log: None }
    }
}

/// Gives a stopped replica the id that the last fence of its host has for it, and reads its log if
/// that is the new generation's. [`Replica::with_files`](crate::Replica::with_files) supplies the
/// disk.
///
/// # Errors
/// The control file or the log cannot be read, or the control file cannot be written. A replica
/// whose log cannot be read keeps its id.
///
/// # Durability
/// The id is durable when this returns.
pub fn fence_log(
    disk: &mut dyn Disk,
    generation_state: &GenerationState,
    rules: Rules,
) -> Result<ReplicaReport, LogFilesError> {
    let (slot_generation, mut control) = ControlFile::open(&mut disk.blocking())?;
    let identity = control.identity;
    let label = generation_state.fenced_label(identity.instance, identity.cluster);

    let mut log = None;
    if generation_state.last_fence().is_some_and(|fence| fence.generation == label) {
        let history = read_history(disk, &mut control, None, rules)?;
        let known_version = control.config.as_ref().map(|config| config.version);
        log = Some(FencedLog {
            epoch: control.accepted_epoch().number.max(history.followed_epoch),
            version: control.version.max(known_version.unwrap_or_default()),
            coordinator_epoch: control.coordinator_epoch,
            history,
        });
    }

    if label != identity.cluster {
        control.identity.cluster = label;
        control.replace(&mut disk.blocking(), slot_generation)?;
    }
    Ok(ReplicaReport { log, ..ReplicaReport::from(&control) })
}

/// Recovers a log, and returns what its replica would tell a candidate about it. `checkpointed` is
/// the LSN up to which its store is durable, if that is known.
pub(super) fn read_history(
    disk: &mut dyn Disk,
    control: &mut ControlFile,
    checkpointed: Option<Lsn>,
    rules: Rules,
) -> Result<History, LogFilesError> {
    let retained = checkpointed.unwrap_or(UNKNOWN_CHECKPOINT);
    let log = recover_log(disk, control, retained, LogCheck::Whole, rules, None)?
        .ok_or(LogFilesError::NoLog)?;

    let applied = checkpointed.unwrap_or(log.start).min(log.end);
    let options = CoreOptions::default();
    let core = ReplicaCore::new(log, (0, control.clone()), applied, 0, rules, options, Micros(0));
    Ok(core.history())
}

//! Checks before a rebuild: the directory must not belong to another replica, and the source's
//! description of the base backup and its files must be consistent.

use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::{Disk, DiskExt};
use outrigger_wal::internals::format::is_segment_bytes;
use outrigger_wal::internals::scan_blocks;

use super::RebuildError;
use super::staging::Staging;
use crate::control::{ControlError, ControlFile, Identity};
use crate::core::OldStore;
use crate::store::files::is_safe_name;
use crate::transfer::{ListedFile, SessionInfo};

/// LIMIT: the files of a snapshot, because their list is held in memory. With files of only 4 MiB,
/// this is a store of 64 TiB.
const MAX_FILES: usize = 1 << 24;

/// Reads the old control file. A corrupt or missing one counts as none.
pub(super) fn read_old_control(
    staging: &mut dyn Staging,
) -> Result<Option<ControlFile>, RebuildError> {
    match ControlFile::read(&mut staging.instance_dir().blocking()) {
        Ok((_, control)) => Ok(Some(control)),
        Err(error @ (ControlError::Io(_) | ControlError::UnknownVersion(_))) => Err(error.into()),
        Err(ControlError::Missing) => Ok(None),
        Err(error) => {
            tracing::warn!(%error, "the old control file cannot be read; continuing without it");
            Ok(None)
        }
    }
}

impl OldStore {
    /// Classifies the store of the stopped replica whose log is on `disk`. `control` is its control
    /// file, if that can be read. In case of doubt, the store counts as existing.
    #[must_use]
    pub fn of(disk: &mut dyn Disk, control: Option<&ControlFile>, has_files: bool) -> Self {
        let records_no_log = control.is_some_and(|control| {
            control.durable.lsn.0 == 0 && control.commit.lsn.0 == 0 && control.epochs.is_empty()
        });

        // The control file is written lazily, so only the log can prove that nothing was applied.
        let has_no_log = records_no_log
            && scan_blocks(disk, Lsn::ZERO).is_ok_and(|mut blocks| blocks.next().is_none());
        if has_no_log || !has_files { Self::Empty } else { Self::Existing }
    }
}

/// Returns an error if the directory belongs to another replica.
pub(super) fn check_identity(found: &Identity, expected: &Identity) -> Result<(), RebuildError> {
    let is_same_replica = Identity { segment_bytes: expected.segment_bytes, ..*found } == *expected;
    let is_size_unknown = found.segment_bytes == 0 || expected.segment_bytes == 0;
    if is_same_replica && (is_size_unknown || found.segment_bytes == expected.segment_bytes) {
        return Ok(());
    }

    let found = Box::new(*found);
    let expected = Box::new(*expected);
    Err(RebuildError::IdentityMismatch { found, expected })
}

/// Returns an error if the description of a backup is not consistent.
pub(super) fn check_session(info: &SessionInfo, identity: &Identity) -> Result<(), RebuildError> {
    if info.file_count > MAX_FILES {
        let what = format!("a snapshot of {} files, and the limit is {MAX_FILES}", info.file_count);
        return Err(RebuildError::InvalidResponse(what));
    }

    let SessionInfo { state_lsn, log_start, log_end, segment_bytes, ref epochs, .. } = *info;
    let is_size_valid = is_segment_bytes(segment_bytes)
        && (identity.segment_bytes == 0 || identity.segment_bytes == segment_bytes);
    let epochs_ascend = epochs.is_sorted_by(|earlier, later| {
        earlier.epoch.number < later.epoch.number && earlier.start <= later.start
    });

    // Everything that this instance ever sealed lies before the source's epoch. So the fetched log
    // has all durable marks of this instance. None of them can appear after the end of a log that
    // lost acknowledged blocks.
    let epoch_continues =
        epochs.last().is_some_and(|last| last.epoch == info.epoch && last.start < log_end);
    let is_aligned = log_start.0.checked_rem(segment_bytes) == Some(0);
    let log_covers_state = log_start <= state_lsn && (state_lsn..=log_end).contains(&info.commit);

    if is_size_valid && epochs_ascend && epoch_continues && is_aligned && log_covers_state {
        return Ok(());
    }

    Err(RebuildError::InvalidResponse(format!(
        "a state at LSN {state_lsn}, with the log from {log_start} to {log_end} in segments of \
         {segment_bytes} bytes"
    )))
}

/// Returns an error if `more` cannot follow the files that were `listed` so far.
pub(super) fn check_listed_files(
    info: &SessionInfo,
    listed: &[ListedFile],
    more: &[ListedFile],
) -> Result<(), RebuildError> {
    let SessionInfo { file_count, state_bytes, .. } = *info;
    let count = listed.len().saturating_add(more.len());
    if more.is_empty() || count > file_count {
        let what = format!("a list of {count} files instead of {file_count}");
        return Err(RebuildError::InvalidResponse(what));
    }

    // This also bounds the length of a name before it is kept.
    if let Some(file) = more.iter().find(|file| !is_safe_name(&file.name)) {
        let what = format!("the invalid file name {:?}", file.name);
        return Err(RebuildError::InvalidResponse(what));
    }

    if count < file_count {
        return Ok(());
    }

    // The disk is known to have room only for the announced size.
    let bytes = listed.iter().chain(more).map(|file| file.bytes).fold(0, u64::saturating_add);
    if bytes > state_bytes {
        let what = format!("files of {bytes} bytes instead of {state_bytes}");
        return Err(RebuildError::InvalidResponse(what));
    }
    Ok(())
}

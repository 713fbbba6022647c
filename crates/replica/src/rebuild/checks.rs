//! Checks before a rebuild: the identity of the directory, and whether the source may be used.
//!
//! A source that may be deposed is refused, and so is one whose log cannot be continued.

use outrigger_wal::disk::DiskExt;
use outrigger_wal::format::is_segment_bytes;

use super::RebuildError;
use super::staging::Staging;
use crate::control::{ControlError, ControlFile, Identity};
use crate::transfer::SessionInfo;

/// Returns why a source cannot be used that is behind what this replica has accepted (S0, S7). It
/// may be a deposed primary.
pub(super) fn staleness(
    old: &ControlFile,
    info: &SessionInfo,
) -> Result<Option<String>, RebuildError> {
    if old.epoch.number == info.epoch.number && old.epoch.nonce != info.epoch.nonce {
        let ours = old.epoch;
        let theirs = info.epoch;
        return Err(RebuildError::EpochConflict { ours, theirs });
    }

    let ours = (old.coordinator_epoch, old.epoch.number, old.version);
    let theirs = (info.coordinator_epoch, info.epoch.number, info.version);
    if theirs.0 < ours.0 || theirs.1 < ours.1 || theirs.2 < ours.2 {
        return Ok(Some(format!(
            "the source has (coordinator epoch, epoch, configuration version) {theirs:?}, but \
             this replica has accepted {ours:?}"
        )));
    }

    let committed = old.commit.valid_up_to(&info.epochs);
    Ok((committed > info.log_end).then(|| {
        format!(
            "the source's log is committed up to {}, but this replica's up to {committed}",
            info.log_end
        )
    }))
}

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

/// Returns an error if the directory belongs to another replica.
pub(super) fn check_identity(found: &Identity, expected: &Identity) -> Result<(), RebuildError> {
    let same = Identity { segment_bytes: expected.segment_bytes, ..*found } == *expected;
    let sizes = [found.segment_bytes, expected.segment_bytes];
    if same && (sizes.contains(&0) || found.segment_bytes == expected.segment_bytes) {
        return Ok(());
    }

    let found = Box::new(*found);
    let expected = Box::new(*expected);
    Err(RebuildError::IdentityMismatch { found, expected })
}

/// Returns an error if the description of a backup is not consistent.
pub(super) fn check_session(info: &SessionInfo, identity: &Identity) -> Result<(), RebuildError> {
    let SessionInfo {
        state_lsn: at, log_start: from, log_end: to, segment_bytes, ref epochs, ..
    } = *info;
    let size = is_segment_bytes(segment_bytes)
        && (identity.segment_bytes == 0 || identity.segment_bytes == segment_bytes);
    let grows = epochs.windows(2).all(|pair| match pair {
        [a, b] => a.epoch.number < b.epoch.number && a.start <= b.start,
        _ => true,
    });

    // Everything that this instance ever sealed lies before the source's epoch. So the fetched log
    // has all durable marks of this instance. None of them can appear after the end of a log that
    // lost acknowledged blocks.
    let epoch_continues =
        epochs.last().is_some_and(|last| last.epoch == info.epoch && last.start < to);
    let aligned = from.0.checked_rem(segment_bytes) == Some(0);
    if size && grows && epoch_continues && aligned && from <= at && (at..=to).contains(&info.commit)
    {
        return Ok(());
    }

    Err(RebuildError::InvalidResponse(format!(
        "a state at LSN {at}, with the log from {from} to {to} in segments of {segment_bytes} \
         bytes"
    )))
}

//! Ensures that a rebuild preserves the replica's accepted epoch, and accounts for the records that
//! the replica has acknowledged (S6).
//!
//! These functions do no I/O, so that the simulator can run them too.

use outrigger_wal::DurableMark;

use super::RebuildError;
use crate::control::{ControlFile, Identity};
use crate::rules::{Rule, Rules};
use crate::transfer::SessionInfo;

/// Returns why a source cannot be used that is behind what this replica has accepted (S0, S7). It
/// may be a deposed primary.
///
/// # Errors
/// [`RebuildError::EpochConflict`] if two epochs have the same number.
pub fn stale_source(
    old: &ControlFile,
    info: &SessionInfo,
    rules: Rules,
) -> Result<Option<String>, RebuildError> {
    if !rules.enforces(Rule::S6Source) {
        return Ok(None);
    }
    if old.epoch.number == info.epoch.number && old.epoch.nonce != info.epoch.nonce {
        return Err(RebuildError::EpochConflict { ours: old.epoch, theirs: info.epoch });
    }

    if info.coordinator_epoch < old.coordinator_epoch
        || info.epoch.number < old.epoch.number
        || info.version < old.version
    {
        let ours = (old.coordinator_epoch, old.epoch.number, old.version);
        let theirs = (info.coordinator_epoch, info.epoch.number, info.version);
        return Ok(Some(format!(
            "the source has (coordinator epoch, epoch, configuration version) {theirs:?}, but \
             this replica has accepted {ours:?}"
        )));
    }

    let committed = old.commit.valid_up_to(&info.epochs);
    if committed > info.log_end {
        return Ok(Some(format!(
            "the source's log is committed up to {}, but this replica's up to {committed}",
            info.log_end
        )));
    }
    Ok(None)
}

/// Returns the control file of the new replica: it has the log up to `log_end`, and has yet to
/// join. See [`RebuildPlan::is_log_intact`](super::RebuildPlan::is_log_intact).
#[must_use]
pub fn rebuilt_control(
    identity: Identity,
    old: Option<&ControlFile>,
    info: &SessionInfo,
    is_log_intact: bool,
) -> ControlFile {
    let epochs: Vec<_> =
        info.epochs.iter().filter(|entry| entry.start < info.log_end).copied().collect();

    // The durable mark covers the whole log, in the last epoch of its history (S6).
    let epoch = epochs.last().map_or(0, |entry| entry.epoch.number);
    let durable = DurableMark { epoch, lsn: info.log_end };

    // S6: a replica whose log is intact gives up nothing. It keeps its promise, since the source
    // is not stale, and the grant covers all that it has acknowledged. It has to count, or the loss
    // of the primary would now stop a set of three.
    let keeps_promises = is_log_intact && old.is_some_and(|old| !old.is_lost);

    ControlFile {
        stepped_down_epoch: outrigger_wal::Epoch::NONE,
        identity: Identity { segment_bytes: info.segment_bytes, ..identity },
        epoch: info.epoch,
        coordinator_epoch: old.map_or(0, |old| old.coordinator_epoch).max(info.coordinator_epoch),
        version: info.version,
        durable,
        commit: DurableMark { epoch, lsn: info.commit },
        has_joined: false,
        is_lost: !keeps_promises,
        truncation: None,
        slots: Vec::new(),
        retain_from: info.log_start,
        epochs,
        config: old.and_then(|old| old.config.clone()),
    }
}

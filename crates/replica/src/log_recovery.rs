//! Runs log recovery with the information in a replica's control file.
//!
//! If the control file records an unfinished truncation, recovery completes it, with the same check
//! of the running hash as in a running replica. If the truncation is refused, the log is left
//! untruncated. This is safe because the next primary compares the two logs again.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use outrigger_wal::internals::disk::Disk;
use outrigger_wal::internals::recover;
use outrigger_wal::{Error, Lsn, RecoveredLog};

use crate::control::ControlFile;
use crate::rules::Rules;

/// Recovers the log that `control` describes. The store must be durable up to `checkpointed`. If a
/// marked truncation cannot be made, its mark is removed from `control`.
///
/// `rules` are the safety rules to enforce. `progress` receives the LSN up to which the log has
/// been read.
///
/// # Errors
/// The errors of [`recover()`].
pub fn recover_log(
    disk: &mut dyn Disk,
    control: &mut ControlFile,
    checkpointed: Lsn,
    rules: Rules,
    progress: Option<&Arc<AtomicU64>>,
) -> Result<Option<RecoveredLog>, Error> {
    let options = |control: &ControlFile| {
        control
            .recover_options(checkpointed)
            .with_progress(progress.cloned())
            .with_corruption_policy(rules.recovery_test_switch())
    };

    let read = recover(disk, &options(control));
    match read {
        Err(error) if control.truncation.is_some() && is_truncation_refused(&error) => {
            tracing::warn!(%error, "cannot complete a truncation of the log; leaving the log \
                                    unchanged, because the primary decides again");
            control.truncation = None;
            recover(disk, &options(control))
        }
        other => other,
    }
}

/// Returns whether a truncation was refused before anything was changed.
pub(crate) const fn is_truncation_refused(error: &Error) -> bool {
    matches!(
        error,
        Error::BelowCommit { .. }
            | Error::NotABoundary { .. }
            | Error::DivergedHistory { .. }
            | Error::Recycled { .. }
    )
}

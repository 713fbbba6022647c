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

/// How much log before the store's checkpoint counts as recent. Mirrors are most likely to need it.
const RECENT_BYTES: u64 = 64 << 20;

/// How much of a cleanly closed log is read. After a crash, all of it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogCheck {
    /// All of it, because somebody is about to rely on this copy.
    Whole,
    /// The recent part, so that a restart does not take as long as the retained log is.
    Recent,
}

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
    check: LogCheck,
    rules: Rules,
    progress: Option<&Arc<AtomicU64>>,
) -> Result<Option<RecoveredLog>, Error> {
    let read_from = match check {
        LogCheck::Whole => Lsn::ZERO,
        LogCheck::Recent => Lsn(checkpointed.0.saturating_sub(RECENT_BYTES)),
    };
    let options = |control: &ControlFile| {
        control
            .recover_options(checkpointed)
            .with_read_from(read_from)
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

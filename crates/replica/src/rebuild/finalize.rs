//! Last steps of a rebuild: store, control file and log of the new replica are assembled and
//! verified.
//!
//! Nothing of the old replica is touched before all three are complete, verified and durable.
//! `staging` then moves the files into place.

use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::DiskExt;

use super::RebuildError;
use super::file_receiver::FileReceiver;
use super::log_receiver::LogReceiver;
use super::plan::{RebuildAction, RebuildPlan};
use super::promises::rebuilt_control;
use super::staging::Staging;
use super::state_file::RebuildStep;
use super::target::{Phase, RebuildTarget};
use crate::log_recovery::{LogCheck, recover_log};
use crate::rules::Rules;

impl RebuildTarget {
    /// Verifies the new store and the log before anything of the old replica is touched.
    pub(super) fn verify(
        &mut self,
        staging: &mut dyn Staging,
    ) -> Result<RebuildAction, RebuildError> {
        self.set_step(RebuildStep::Verifying, staging)?;
        let Some((info, files)) = self.session.clone().zip(self.files.take()) else {
            self.phase = Phase::Open;
            return Ok(RebuildAction::Continue);
        };
        verify_store(staging, files, info.state_lsn)?;

        let RebuildPlan { identity, is_log_intact, .. } = self.plan;
        let mut control =
            rebuilt_control(identity, self.old_control.as_ref(), &info, is_log_intact);
        control.create(&mut staging.staging_dir().blocking())?;
        let found = recover_log(
            staging.staging_dir(),
            &mut control,
            info.state_lsn,
            LogCheck::Whole,
            Rules::all(),
            None,
        )?;

        // A source that was deposed meanwhile may have replaced the blocks after its commit LSN.
        let is_expected = found.is_some_and(|log| {
            let ends_in_epoch = log.epochs.last().is_some_and(|last| last.epoch == info.epoch);
            log.start == info.log_start
                && log.end == info.log_end
                && (info.commit == info.log_end || ends_in_epoch)
        });

        if !is_expected {
            self.count_failed_verification("the fetched log")?;
            LogReceiver::remove_log(staging.staging_dir())?;
            self.phase = Phase::Open;
            return Ok(RebuildAction::Continue);
        }

        // ORDER: the new replica is complete, verified and durable before the old files move.
        self.set_step(RebuildStep::Placing, staging)?;
        self.phase = Phase::ReleaseSnapshot { verified: true };
        Ok(RebuildAction::Continue)
    }
}

/// Checks that the received files open as the store at `at`. They equal the source's, so a failure
/// ends the rebuild: fetching them again would not help.
fn verify_store(
    staging: &mut dyn Staging,
    mut files: FileReceiver,
    at: Lsn,
) -> Result<(), RebuildError> {
    // ORDER: the files are durable, read back and closed before the store is opened, because it may
    // change or lock them.
    files.finish()?;
    let has_all_hashes = files.has_all_hashes();
    let is_marked_corrupt = files.is_marked_corrupt();
    drop(files);

    let store = staging.open_staged_store()?;
    if store.applied() != at {
        let what = format!("a snapshot at LSN {at} that opens at LSN {}", store.applied());
        return Err(RebuildError::InvalidResponse(what));
    }

    // A file without a hash may have been corrupt on the source, which only the store can tell.
    if !has_all_hashes && !is_marked_corrupt {
        store.verify(&mut |_| true)?;
    }
    Ok(())
}

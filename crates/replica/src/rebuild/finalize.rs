//! Last steps of a rebuild: store, control file and log of the new replica are assembled and
//! verified.
//!
//! Nothing of the old replica is touched before all three are complete, verified and durable.
//! `staging` then moves the files into place.

use outrigger_wal::Lsn;
use outrigger_wal::disk::{DiskExt, FileId};
use xxhash_rust::xxh3::Xxh3;

use super::RebuildError;
use super::file_receiver::FileReceiver;
use super::log_receiver::LogReceiver;
use super::overlay::{Overlay, View};
use super::plan::{RebuildAction, RebuildMode, RebuildPlan};
use super::promises::rebuilt_control;
use super::staging::Staging;
use super::state_file::RebuildStep;
use super::streaming_restore::StreamingRestore;
use super::target::{Phase, RebuildTarget};
use crate::log_recovery::recover_log;
use crate::rules::Rules;
use crate::store::{KeyRange, StateStore, StoreError, hash_pair};

impl RebuildTarget {
    /// Assembles the new store, and verifies it and the log before anything of the old replica is
    /// touched.
    pub(super) fn verify(
        &mut self,
        staging: &mut dyn Staging,
    ) -> Result<RebuildAction, RebuildError> {
        self.set_step(RebuildStep::Verifying, staging)?;
        let Some(session) = &self.session else {
            self.phase = Phase::Open;
            return Ok(RebuildAction::Continue);
        };

        let info = session.info.clone();
        let expected_hash = session.state_hash;
        if !self.restore_store(staging, info.state_lsn, expected_hash)? {
            self.phase = Phase::Open;
            return Ok(RebuildAction::Continue);
        }

        let RebuildPlan { identity, is_only_behind, .. } = self.plan;
        let mut control =
            rebuilt_control(identity, self.old_control.as_ref(), &info, is_only_behind);
        control.create(&mut staging.staging_dir().blocking())?;
        let found =
            recover_log(staging.staging_dir(), &mut control, info.state_lsn, Rules::all(), None)?;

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

    /// Builds the new store. Returns `false` if the fetched data does not match the digests and
    /// must be fetched again.
    fn restore_store(
        &mut self,
        staging: &mut dyn Staging,
        at: Lsn,
        expected_hash: Option<u128>,
    ) -> Result<bool, RebuildError> {
        if let Some(receiver) = self.file_receiver.take() {
            return self.restore_from_files(receiver, at, expected_hash);
        }

        if let Some(restored) = self.restore.take().and_then(StreamingRestore::finish) {
            match restored {
                Ok(restored) => {
                    return self.verify_store(&*restored.store, restored.hash, at, expected_hash);
                }
                Err(error) => tracing::warn!(%error, "building the new store during the transfer \
                                                      failed; building it again from the fetched \
                                                      data"),
            }
        }

        let store = staging.create_store()?;
        let mut disk = staging.staging_dir().blocking();
        let base = self.old_store.as_deref();
        let mut view = View::new(&self.overlay, &mut disk, base, &KeyRange::all());

        // This hash proves what goes in. The checksums of the new store are verified afterwards.
        let mut hasher = Xxh3::new();
        let mut pairs = (&mut view).inspect(|pair| {
            // An error goes on to the store, whose restore then fails.
            if let Ok((key, value)) = pair {
                hash_pair(|bytes| hasher.update(bytes), key, value);
            }
        });

        let restored = store.restore(at, &mut pairs);
        let unreadable_file = view.unreadable_file;
        match restored {
            Ok(()) => {}
            Err(error @ (StoreError::Source { .. } | StoreError::PairOrder)) => {
                self.count_failed_verification(&error.to_string())?;
                if let Some(number) = unreadable_file {
                    disk.remove(FileId::Chunk(number))?;
                    self.overlay = Overlay::load(&mut disk)?;
                }
                return Ok(false);
            }
            Err(error) if self.old_store.is_some() => {
                // The old store may be the one that cannot be read. Without it, everything is
                // fetched.
                tracing::warn!(%error, "building the new store from the old one failed; fetching \
                                        the whole state from the source");
                self.count_failed_verification(&error.to_string())?;
                self.old_store = None;
                self.state.mode = RebuildMode::Full;
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        }

        self.verify_store(&*store, hasher.digest128(), at, expected_hash)
    }

    /// Opens a store that was sent as files. If they do not have the right state, the source is
    /// asked for pairs instead.
    fn restore_from_files(
        &mut self,
        mut receiver: FileReceiver,
        at: Lsn,
        expected_hash: Option<u128>,
    ) -> Result<bool, RebuildError> {
        // A disk error ends the rebuild here. The files stay, and the next attempt continues with
        // them.
        receiver.finalize()?;
        self.wants_files = match receiver.open_store() {
            Ok(restored) => {
                self.verify_store(&*restored.store, restored.hash, at, expected_hash)?
            }
            Err(error) => {
                self.count_failed_verification(&error.to_string())?;
                false
            }
        };
        Ok(self.wants_files)
    }

    /// Returns whether the new store has the source's state, and whether the device returns it as
    /// it was written.
    fn verify_store(
        &mut self,
        store: &dyn StateStore,
        found_hash: u128,
        at: Lsn,
        expected_hash: Option<u128>,
    ) -> Result<bool, RebuildError> {
        if store.applied() != at || Some(found_hash) != expected_hash {
            self.count_failed_verification("the new state")?;
            return Ok(false);
        }

        // A device that corrupts what was just written is an error. Fetching the data again would
        // not help.
        store.verify(&mut |_| true)?;
        Ok(true)
    }
}

//! The replica that is rebuilt, as a state machine: it returns requests, handles responses, and
//! works on the given storage. It uses no clock, no thread and no socket.
//!
//! If a session ends, the next one has a state at another LSN. The data that is present is then
//! compared by hash, and only the differences are fetched again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use outrigger_net::rpc::Encoding;
use outrigger_wal::disk::DiskExt;
use outrigger_wal::{Lsn, Micros};

use super::RebuildError;
use super::checks::{check_identity, check_session, read_old_control};
use super::file_receiver::FileReceiver;
use super::log_receiver::LogReceiver;
use super::overlay::Overlay;
use super::plan::{Progress, RebuildAction, RebuildMode, RebuildPlan};
use super::promises::stale_source;
use super::staging::Staging;
use super::state_file::{RebuildState, RebuildStep};
use super::streaming_restore::StreamingRestore;
use crate::control::{ControlFile, Identity};
use crate::rules::Rules;
use crate::store::StateStore;
use crate::transfer::{
    OpenParams, RangeDigest, SessionInfo, StateForm, TransferRequest, TransferResponse,
    UnreadableBlock,
};

/// Delay before the next attempt after a temporary refusal or a broken connection.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Interval between two checks of a full disk.
const FULL_DISK_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of failed verifications after which the rebuild ends.
const MAX_MISMATCHES: u32 = 5;

/// A replica that is being rebuilt.
pub struct RebuildTarget {
    pub(super) plan: RebuildPlan,
    pub(super) state: RebuildState,
    pub(super) old_control: Option<ControlFile>,
    has_started: bool,
    pub(super) old_store: Option<Arc<dyn StateStore>>,
    pub(super) overlay: Overlay,
    pub(super) phase: Phase,
    /// A range that has arrived and is not verified yet.
    pub(super) pending_chunk: Option<(u16, RangeDigest, Bytes)>,
    /// The new store, if everything that belongs into it arrives in order.
    pub(super) restore: Option<StreamingRestore>,
    /// Whether to ask the source for the files of its store, because there is no local state to
    /// compare.
    pub(super) wants_files: bool,
    /// Whether an earlier attempt may have left some of these files.
    has_staged_files: bool,
    /// Receiver for these files.
    pub(super) file_receiver: Option<FileReceiver>,
    pub(super) session: Option<Session>,
    received_bytes: u64,
    not_before: Micros,
    /// When the progress was last written to the directory.
    pub(super) last_progress_write: Micros,
    /// Number of consecutive ranges that did not match their digest.
    pub(super) mismatches: u32,
    /// How often the log or the whole state failed its verification.
    failed_verifications: u32,
    waiting_for: Option<String>,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) info: SessionInfo,
    pub(super) state_hash: Option<u128>,
    pub(super) listed_bytes: u64,
    pub(super) present_bytes: u64,
}

#[derive(Debug)]
pub(super) enum Phase {
    Open,
    List(u32),
    Fetch {
        window: u32,
        todo: VecDeque<(u16, RangeDigest)>,
        part: BytesMut,
        last: bool,
    },
    Log(Box<LogReceiver>),
    /// Tells the source that only its log is still needed. This happens before the new store is
    /// built, and again afterwards.
    ReleaseSnapshot {
        verified: bool,
    },
    Verify,
    Install,
    CleanUp,
    Ready,
}

impl std::fmt::Debug for RebuildTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Target").field("state", &self.state).field("phase", &self.phase).finish()
    }
}

impl RebuildTarget {
    /// Starts a rebuild, or continues the one that was started in this directory.
    ///
    /// # Errors
    /// Fails if the directory belongs to another replica, or if the disk fails. Also fails if the
    /// old store is required and cannot be opened.
    pub fn open(staging: &mut dyn Staging, plan: RebuildPlan) -> Result<Self, RebuildError> {
        let begun = RebuildState::read(&mut staging.instance_dir().blocking())?;
        let identity = plan.identity;
        let phase = match begun.map(|state| state.step) {
            Some(RebuildStep::Placing) => Phase::Install,
            Some(RebuildStep::Clearing | RebuildStep::Ready) => Phase::CleanUp,
            _ => Phase::Open,
        };

        let mut target = Self {
            state: begun.unwrap_or(RebuildState {
                step: RebuildStep::Planned,
                mode: plan.mode.unwrap_or(RebuildMode::Differential),
                keep_old: false,
                identity,
                state_lsn: Lsn::ZERO,
                done_bytes: 0,
                total_bytes: 0,
            }),
            plan,
            old_control: None,
            has_started: false,
            old_store: None,
            overlay: Overlay::default(),
            phase,
            pending_chunk: None,
            restore: None,
            wants_files: false,
            has_staged_files: begun.is_some_and(|state| state.step > RebuildStep::Planned),
            file_receiver: None,
            session: None,
            received_bytes: 0,
            not_before: Micros(0),
            last_progress_write: Micros(0),
            mismatches: 0,
            failed_verifications: 0,
            waiting_for: None,
        };
        check_identity(&target.state.identity, &identity)?;
        target.state.keep_old |= target.plan.keep_old;

        if matches!(target.phase, Phase::Open) {
            target.old_control = read_old_control(staging)?;
            if let Some(old) = &target.old_control {
                check_identity(&old.identity, &identity)?;
            }

            // A rebuild that is only planned has nothing to continue with.
            if begun.is_some_and(|state| state.step > RebuildStep::Planned) {
                target.load_staged(staging)?;
            }
        }

        Ok(target)
    }

    /// Returns the identity of the directory, from a rebuild in progress or from the control file.
    ///
    /// # Errors
    /// Fails if a file cannot be read. A corrupt control file counts as missing.
    pub fn directory_identity(staging: &mut dyn Staging) -> Result<Option<Identity>, RebuildError> {
        if let Some(state) = RebuildState::read(&mut staging.instance_dir().blocking())? {
            return Ok(Some(state.identity));
        }
        Ok(read_old_control(staging)?.map(|control| control.identity))
    }

    /// Prepares the directory, after a source has granted the backup. Nothing was changed before
    /// that, so a replica whose rebuild is refused can still start.
    fn start(&mut self, staging: &mut dyn Staging) -> Result<(), RebuildError> {
        if self.has_started {
            return Ok(());
        }

        // The rebuild ends here if the old store is required and cannot be opened.
        self.open_old_store(staging)?;
        self.state.step = RebuildStep::Planned;

        // ORDER: from here on the instance does not start. Only then is anything of an earlier
        // rebuild deleted.
        self.state.write(&mut staging.instance_dir().blocking())?;
        staging.reset()?;
        self.load_staged(staging)
    }

    fn load_staged(&mut self, staging: &mut dyn Staging) -> Result<(), RebuildError> {
        self.open_old_store(staging)?;
        self.overlay = Overlay::load(&mut staging.staging_dir().blocking())?;
        self.wants_files = self.old_store.is_none() && self.overlay.bytes == 0;
        self.has_started = true;
        Ok(())
    }

    fn open_old_store(&mut self, staging: &mut dyn Staging) -> Result<(), RebuildError> {
        if self.old_store.is_some() {
            return Ok(());
        }

        let old_store = match self.plan.mode {
            Some(RebuildMode::Full) => None,
            Some(RebuildMode::Differential) => staging.old_store()?,
            None => staging.old_store().unwrap_or_else(|error| {
                tracing::warn!(%error, "the old store cannot be opened; fetching the whole state \
                                        from the source");
                None
            }),
        };

        // An empty store has nothing to compare.
        self.old_store =
            old_store.filter(|store| store.applied() > Lsn::ZERO && store.restores_from_pairs());

        self.state.mode = match (&self.old_store, self.plan.mode) {
            (None, None) | (_, Some(RebuildMode::Full)) => RebuildMode::Full,
            _ => RebuildMode::Differential,
        };
        Ok(())
    }

    /// Returns the next step of the caller. Local work is done right here.
    ///
    /// # Errors
    /// Returns a [`RebuildError`] if the rebuild ends. Opening it again continues it.
    pub fn next(
        &mut self,
        now: Micros,
        staging: &mut dyn Staging,
    ) -> Result<RebuildAction, RebuildError> {
        let session = self.session.as_ref().map_or(0, |session| session.info.session);
        let Identity { cluster, shard, log, instance, .. } = self.plan.identity;
        let chunk_bytes = self.plan.chunk_bytes;
        let files = StateForm::Files { is_resumed: self.has_staged_files };
        let form = if self.wants_files { files } else { StateForm::Pairs };
        let request = match &self.phase {
            Phase::Open => TransferRequest::OpenBackup(OpenParams {
                target: instance,
                cluster,
                shard,
                log,
                chunk_bytes,
                form,
            }),
            Phase::List(window) => TransferRequest::ListRanges { session, window: *window },
            Phase::Fetch { window, todo, part, .. } => {
                let index = todo.front().map_or(0, |(index, _)| *index);
                TransferRequest::ReadChunk {
                    session,
                    window: *window,
                    index,
                    offset: part.len() as u64,
                }
            }
            Phase::Log(receiver) => match receiver.blocks.missing() {
                Some(range) => TransferRequest::ReadBlocks { session: Some(session), range },
                None => {
                    receiver.sync(staging.staging_dir())?;
                    self.phase = Phase::ReleaseSnapshot { verified: false };
                    return Ok(RebuildAction::Continue);
                }
            },
            Phase::ReleaseSnapshot { .. } => TransferRequest::ReleaseSnapshot { session },
            Phase::Verify => return self.verify(staging),
            Phase::Install => {
                // The old store must close its files before they move.
                self.old_store = None;
                if !staging.install_next()? {
                    self.set_step(RebuildStep::Clearing, staging)?;
                    self.phase = Phase::CleanUp;
                }
                return Ok(RebuildAction::Continue);
            }
            Phase::CleanUp => {
                staging.clean_up(self.state.keep_old)?;
                // ORDER: this is the last change, because the replica can start from here on.
                staging.instance_dir().blocking().remove(outrigger_wal::disk::FileId::Rebuild)?;
                self.state.step = RebuildStep::Ready;
                self.phase = Phase::Ready;
                return Ok(RebuildAction::Continue);
            }
            Phase::Ready => return Ok(RebuildAction::Ready),
        };

        if now < self.not_before {
            return Ok(RebuildAction::Wait(self.not_before));
        }
        Ok(RebuildAction::Send(request))
    }

    /// Handles the response to the latest request.
    ///
    /// # Errors
    /// Returns a [`RebuildError`] if the rebuild ends. Opening it again continues it.
    pub fn handle_response(
        &mut self,
        now: Micros,
        staging: &mut dyn Staging,
        body: Bytes,
    ) -> Result<(), RebuildError> {
        self.process_pending(staging)?;
        let bytes = body.len() as u64;
        self.received_bytes = self.received_bytes.saturating_add(bytes);
        if let Some(rate) = self.plan.bytes_per_second {
            let micros = u128::from(bytes).saturating_mul(1_000_000) / u128::from(rate.max(1));
            let pause = Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX));
            self.not_before = self.not_before.max(now).plus(pause);
        }

        let response = TransferResponse::decode(&body)?;
        match (response, &mut self.phase) {
            (TransferResponse::Refused { retryable: false, reason }, Phase::Open)
                if self.wants_files =>
            {
                // If the source refuses everything, the next request gets the same answer.
                tracing::info!(%reason, "the source cannot send the files of its store; fetching \
                                         pairs instead");
                self.wants_files = false;
                Ok(())
            }
            (TransferResponse::Refused { retryable: false, reason }, _) => {
                Err(RebuildError::Refused(reason))
            }
            (
                TransferResponse::SessionGone(reason) | TransferResponse::Refused { reason, .. },
                Phase::ReleaseSnapshot { .. },
            ) => {
                // All data is here. At worst the replica has to be rebuilt once more.
                tracing::warn!(%reason, "the source no longer retains the log for this replica; \
                                         the replica may need another rebuild");
                self.after_release();
                Ok(())
            }
            (
                TransferResponse::SessionGone(reason) | TransferResponse::Refused { reason, .. },
                _,
            ) => {
                self.retry_later(now, reason);
                self.phase = Phase::Open;
                Ok(())
            }
            (TransferResponse::Recycled { start }, Phase::Log(_)) => {
                self.retry_later(now, format!("the source has recycled its log up to LSN {start}"));
                self.phase = Phase::Open;
                Ok(())
            }
            (TransferResponse::BackupOpened(info), Phase::Open) => {
                self.handle_session(now, staging, *info)
            }
            (TransferResponse::Ranges { window, ranges, state_hash }, Phase::List(asked))
                if window == *asked =>
            {
                self.handle_ranges(now, staging, window, state_hash, ranges)
            }
            (TransferResponse::ChunkPart { window, index, offset, bytes }, Phase::Fetch { .. }) => {
                self.handle_part(now, staging, window, index, offset, &bytes)
            }
            (TransferResponse::Blocks { unreadable: Some(block), .. }, Phase::Log(_)) => {
                let UnreadableBlock { at, cause } = block;
                Err(RebuildError::Refused(format!(
                    "the block of the log at LSN {at} is corrupt: {cause}"
                )))
            }
            (TransferResponse::Blocks { bytes, .. }, Phase::Log(receiver)) if !bytes.is_empty() => {
                let invalid = receiver.receive(staging.staging_dir(), &bytes)?;
                self.state.done_bytes = self.done_bytes();
                let Some(at) = invalid else { return Ok(()) };

                // The log in the directory may have been truncated at the source since, so all of
                // it is fetched again.
                self.count_failed_verification(&format!("the block of the log at LSN {at}"))?;
                LogReceiver::remove_log(staging.staging_dir())?;
                self.start_log(staging)
            }
            (TransferResponse::Done, Phase::ReleaseSnapshot { .. }) => {
                self.after_release();
                Ok(())
            }
            (response, phase) => {
                Err(RebuildError::InvalidResponse(format!("{response:?} in {phase:?}")))
            }
        }
    }

    /// Handles a broken connection. The latest request is sent again on the next one, unless the
    /// rebuild can continue without its response.
    pub fn connection_lost(&mut self, now: Micros) {
        self.after_release();
        self.not_before = self.not_before.max(now.plus(RETRY_DELAY));
    }

    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress {
            mode: self.state.mode,
            step: self.state.step,
            done_bytes: self.state.done_bytes,
            total_bytes: self.state.total_bytes.max(self.state.done_bytes),
            received_bytes: self.received_bytes,
            state_lsn: self.state.state_lsn,
        }
    }

    /// Returns why the rebuild is waiting, if the source refuses for now.
    #[must_use]
    pub fn waiting_for(&self) -> Option<&str> {
        self.waiting_for.as_deref()
    }

    fn after_release(&mut self) {
        match self.phase {
            Phase::ReleaseSnapshot { verified: true } => self.phase = Phase::Install,
            Phase::ReleaseSnapshot { verified: false } => {
                // This step takes a while, so the progress shows it from the beginning.
                self.state.step = RebuildStep::Verifying;
                self.phase = Phase::Verify;
            }
            _ => {}
        }
    }

    fn retry_later(&mut self, now: Micros, reason: String) {
        self.not_before = self.not_before.max(now.plus(RETRY_DELAY));
        self.waiting_for = Some(reason);
    }

    fn handle_session(
        &mut self,
        now: Micros,
        staging: &mut dyn Staging,
        info: SessionInfo,
    ) -> Result<(), RebuildError> {
        check_session(&info, &self.plan.identity)?;
        if let Some(old) = &self.old_control
            && let Some(reason) = stale_source(old, &info, Rules::all())?
        {
            self.retry_later(now, reason);
            return Ok(());
        }

        // ORDER: before anything is changed. Other replicas may use the same disk, and would run
        // out of space as well.
        let needed_bytes =
            info.approximate_bytes.saturating_add(info.log_end.0.saturating_sub(info.log_start.0));
        if let Some(free) = staging.available_bytes()
            && free < needed_bytes
        {
            let reason = format!(
                "the new replica needs about {needed_bytes} bytes, but its disk has room for \
                 {free}; free some space"
            );
            self.retry_later(now, reason);
            self.not_before = now.plus(FULL_DISK_POLL_INTERVAL);
            return Ok(());
        }

        self.waiting_for = None;
        let by_files = self.wants_files;
        self.start(staging)?;

        // ORDER: the receivers of an earlier session close their files first.
        self.restore = None;
        self.file_receiver = None;
        if self.wants_files {
            self.file_receiver =
                staging.file_sink()?.map(|sink| FileReceiver::new(sink, self.has_staged_files));
            self.wants_files = self.file_receiver.is_some();
        }

        if self.wants_files != by_files {
            // The data in the directory decides whether files or ranges are fetched. This session
            // was opened for the other form, before that data was known.
            return Ok(());
        }

        self.has_staged_files |= by_files;
        if !by_files && self.old_store.is_none() && self.overlay.bytes == 0 {
            self.restore = staging.start_restore(info.state_lsn)?.map(StreamingRestore::new);
        }

        let log_bytes = info.log_end.0.saturating_sub(info.log_start.0);
        self.state.identity.segment_bytes = info.segment_bytes;
        self.state.state_lsn = info.state_lsn;
        self.state.done_bytes = 0;
        self.state.total_bytes = info.approximate_bytes.saturating_add(log_bytes);

        self.session = Some(Session { info, state_hash: None, listed_bytes: 0, present_bytes: 0 });
        self.phase = Phase::List(1);
        self.set_step(RebuildStep::Fetching, staging)
    }

    pub(super) fn start_log(&mut self, staging: &mut dyn Staging) -> Result<(), RebuildError> {
        let Some(session) = &self.session else { return Ok(()) };
        let SessionInfo { log_start, log_end, .. } = session.info;
        let receiver =
            LogReceiver::resume(staging.staging_dir(), &self.state.identity, log_start, log_end)?;
        self.phase = Phase::Log(Box::new(receiver));
        self.state.done_bytes = self.done_bytes();
        Ok(())
    }

    pub(super) fn done_bytes(&self) -> u64 {
        let state_bytes = self.session.as_ref().map_or(0, |session| session.present_bytes);
        match &self.phase {
            Phase::Log(receiver) => state_bytes.saturating_add(receiver.done_bytes()),
            _ => state_bytes,
        }
    }

    /// Counts a range that did not match its digest.
    pub(super) fn count_mismatch(&mut self, what: &str) -> Result<(), RebuildError> {
        self.mismatches = self.mismatches.saturating_add(1);
        check_attempts(self.mismatches, what)
    }

    /// Counts a failed verification of data that must be fetched again. Valid ranges in between do
    /// not reset this counter, because they do not explain the failure.
    pub(super) fn count_failed_verification(&mut self, what: &str) -> Result<(), RebuildError> {
        self.failed_verifications = self.failed_verifications.saturating_add(1);
        check_attempts(self.failed_verifications, what)
    }

    pub(super) fn set_step(
        &mut self,
        step: RebuildStep,
        staging: &mut dyn Staging,
    ) -> Result<(), RebuildError> {
        self.state.step = step;
        self.state.write(&mut staging.instance_dir().blocking())
    }
}

fn check_attempts(times: u32, what: &str) -> Result<(), RebuildError> {
    tracing::warn!(%what, times, "fetched data failed its verification; fetching it again");
    if times >= MAX_MISMATCHES {
        Err(RebuildError::ChecksumMismatch(what.to_owned()))
    } else {
        Ok(())
    }
}

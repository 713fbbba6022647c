//! The receiving side of a rebuild, as a state machine that emits requests, handles responses and
//! writes to the given storage. It uses no clock, thread or socket.
//!
//! If the transfer session is lost, the next session may offer a snapshot at another LSN. Only the
//! chunks that differ are then fetched again.

use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::Encoding;
use outrigger_wal::internals::disk::DiskExt;
use outrigger_wal::{Lsn, Micros};

use super::RebuildError;
use super::checks::{check_identity, check_listed_files, check_session, read_old_control};
use super::file_receiver::FileReceiver;
use super::log_receiver::LogReceiver;
use super::plan::{Progress, RebuildAction, RebuildPlan};
use super::promises::stale_source;
use super::staging::Staging;
use super::state_file::{RebuildState, RebuildStep};
use crate::control::{ControlFile, Identity};
use crate::rules::Rules;
use crate::transfer::{
    ListedFile, OpenParams, SessionInfo, TransferRequest, TransferResponse, UnreadableBlock,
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
    pub(super) phase: Phase,
    pub(super) session: Option<SessionInfo>,
    /// The files of that transfer session, once all of them are listed.
    pub(super) files: Option<FileReceiver>,
    received_bytes: u64,
    not_before: Micros,
    /// Number of consecutive chunks that did not match their hash.
    mismatches: u32,
    /// How often the log has failed its verification.
    failed_verifications: u32,
    waiting_for: Option<String>,
}

#[derive(Debug)]
pub(super) enum Phase {
    Open,
    /// The files that were listed so far.
    List(Vec<ListedFile>),
    Fetch,
    Log(Box<LogReceiver>),
    /// Tells the source that only its log is still needed. This happens before the new store is
    /// verified, and again afterwards. The first answer is required, because with it the source
    /// confirms that it has found no corruption meanwhile (S13).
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
    /// Fails if the directory belongs to another replica, or if the disk fails.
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
                keep_old: false,
                identity,
                state_lsn: Lsn::ZERO,
                done_bytes: 0,
                total_bytes: 0,
            }),
            plan,
            old_control: None,
            // A rebuild that is only planned has nothing to continue with.
            has_started: begun.is_some_and(|state| state.step > RebuildStep::Planned),
            phase,
            files: None,
            session: None,
            received_bytes: 0,
            not_before: Micros(0),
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

        self.state.step = RebuildStep::Planned;

        // ORDER: from here on the instance does not start. Only then is anything of an earlier
        // rebuild deleted.
        self.state.write(&mut staging.instance_dir().blocking())?;
        staging.reset()?;
        self.has_started = true;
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
        let session = self.session.as_ref().map_or(0, |info| info.session);
        let file_count = self.session.as_ref().map_or(0, |info| info.file_count);
        let Identity { cluster, shard, log, instance, .. } = self.plan.identity;
        let request = match &mut self.phase {
            Phase::Open => {
                let old_store = staging.old_store(self.old_control.as_ref());
                let params = OpenParams { target: instance, cluster, shard, log, old_store };
                TransferRequest::OpenBackup(params)
            }
            Phase::List(files) if files.len() < file_count => {
                TransferRequest::ListFiles { session, from: files.len() }
            }
            Phase::List(files) => {
                let files = std::mem::take(files);
                self.files =
                    Some(FileReceiver::new(staging, session, files, self.plan.chunk_bytes)?);
                self.phase = Phase::Fetch;
                return Ok(RebuildAction::Continue);
            }
            Phase::Fetch => match self.files.as_ref().and_then(|files| files.requests().next()) {
                Some(request) => request,
                None => {
                    self.set_step(RebuildStep::FetchingLog, staging)?;
                    self.start_log(staging)?;
                    return Ok(RebuildAction::Continue);
                }
            },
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
                if !staging.install_next()? {
                    self.set_step(RebuildStep::Clearing, staging)?;
                    self.phase = Phase::CleanUp;
                }
                return Ok(RebuildAction::Continue);
            }
            Phase::CleanUp => {
                staging.clean_up(self.state.keep_old)?;
                // ORDER: this is the last change, because the replica can start from here on.
                staging.instance_dir().blocking().remove(outrigger_wal::FileId::Rebuild)?;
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
        let bytes = body.len() as u64;
        self.received_bytes = self.received_bytes.saturating_add(bytes);
        if let Some(rate) = self.plan.bytes_per_second {
            let micros = u128::from(bytes).saturating_mul(1_000_000) / u128::from(rate.max(1));
            let pause = Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX));
            self.not_before = self.not_before.max(now).plus(pause);
        }

        let response = TransferResponse::decode(&body)?;
        match (response, &mut self.phase) {
            (TransferResponse::Refused { retryable: false, reason }, _) => {
                Err(RebuildError::Refused(reason))
            }
            (
                TransferResponse::SessionGone(reason) | TransferResponse::Refused { reason, .. },
                Phase::ReleaseSnapshot { verified: true },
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
            (TransferResponse::Files(more), Phase::List(files)) => {
                let Some(info) = &self.session else { return Ok(()) };
                check_listed_files(info, files, &more)?;
                files.extend(more);
                Ok(())
            }
            (TransferResponse::Chunk { range, hash, bytes }, Phase::Fetch) => {
                let Some(files) = &mut self.files else { return Ok(()) };
                if !files.receive(range, hash, &bytes)? {
                    self.mismatches = self.mismatches.saturating_add(1);
                    return check_attempts(self.mismatches, "a chunk of the store's files");
                }

                self.mismatches = 0;
                self.state.done_bytes = self.done_bytes();
                Ok(())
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
        if matches!(self.phase, Phase::ReleaseSnapshot { verified: true }) {
            self.after_release();
        }
        self.not_before = self.not_before.max(now.plus(RETRY_DELAY));
    }

    /// Returns how far the rebuild has come, for display.
    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress {
            step: self.state.step,
            done_bytes: self.state.done_bytes,
            total_bytes: self.state.total_bytes.max(self.state.done_bytes),
            received_bytes: self.received_bytes,
            state_lsn: self.state.state_lsn,
        }
    }

    /// Returns requests that [`next`](Self::next) will make after the current one, if all responses
    /// are as expected. A caller that sends them ahead does not wait for a round trip between two
    /// chunks. Ignore the response to a request that `next` does not make after all.
    #[must_use]
    pub fn upcoming_requests(&self) -> Vec<TransferRequest> {
        match (&self.phase, &self.files) {
            // The rate limit works by sending requests later.
            _ if self.plan.bytes_per_second.is_some() => Vec::new(),
            (Phase::Fetch, Some(files)) => files.requests().skip(1).collect(),
            _ => Vec::new(),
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

        if let Some(expected) = self.plan.source_epoch
            && expected != info.epoch
        {
            return Err(RebuildError::OtherEpoch { expected, found: info.epoch });
        }

        // ORDER: before anything is changed. Other replicas may use the same disk, and would run
        // out of space as well.
        let log_bytes = info.log_end.0.saturating_sub(info.log_start.0);
        if let Some(reason) =
            staging.room().and_then(|room| room.shortage(log_bytes, info.state_bytes))
        {
            self.retry_later(now, reason);
            self.not_before = now.plus(FULL_DISK_POLL_INTERVAL);
            return Ok(());
        }

        self.waiting_for = None;
        self.files = None;
        self.start(staging)?;

        self.state.identity.segment_bytes = info.segment_bytes;
        self.state.state_lsn = info.state_lsn;
        self.state.done_bytes = 0;
        self.state.total_bytes = info.state_bytes.saturating_add(log_bytes);

        self.session = Some(info);
        self.phase = Phase::List(Vec::new());
        self.set_step(RebuildStep::Fetching, staging)
    }

    fn start_log(&mut self, staging: &mut dyn Staging) -> Result<(), RebuildError> {
        let Some(SessionInfo { log_start, log_end, .. }) = self.session else { return Ok(()) };
        let receiver =
            LogReceiver::resume(staging.staging_dir(), &self.state.identity, log_start, log_end)?;
        self.phase = Phase::Log(Box::new(receiver));
        self.state.done_bytes = self.done_bytes();
        Ok(())
    }

    fn done_bytes(&self) -> u64 {
        let state_bytes = self.files.as_ref().map_or(0, |files| files.done_bytes);
        match &self.phase {
            Phase::Log(receiver) => state_bytes.saturating_add(receiver.done_bytes()),
            _ => state_bytes,
        }
    }

    /// Counts a failed verification of data that must be fetched again. Valid chunks in between do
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

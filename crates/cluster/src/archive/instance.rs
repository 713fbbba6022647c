//! An instance's part of the archive: its archiver and, on a second site, its follower.
//!
//! The coordinator sends an [`Order`] with the settings about once a second, and gets the status in
//! return. The instance saves the settings in a file, so that it archives from its start, also
//! while no coordinator runs. Each order retries what has failed to start; the instance serves
//! regardless.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrigger_archive::internals::{
    Archive, ArchiveInitializer, Follower, Position, StoredMarks, confirmed_position,
};
use outrigger_archive::{ArchiveError, Failure};
use outrigger_net::derive_encoding;
use outrigger_net::internals::rpc::{Call, Reply, Service};
use outrigger_node::internals::ReplicaHost;
use outrigger_replica::internals::RetainReason;
use outrigger_replica::internals::layout::{ARCHIVE_SETTINGS, LOG};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::settings::{ArchiveSettings, FollowSettings, ShardReport};
use crate::agent::LastUpload;
use crate::small_file::{load, save};

/// The contents of [`ARCHIVE_SETTINGS`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) settings: ArchiveSettings,
    pub(crate) last_upload: Option<LastUpload>,
}

/// The request that the coordinator sends in each survey.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(super) coordinator_epoch: u64,
    /// With `None`, the settings stay as they are, and the primary uploads its log at once.
    pub(super) settings: Option<ArchiveSettings>,
    /// Whether the archive knows the present layout. No instance writes to it until then.
    pub(super) is_claimed: bool,
}

/// An instance's answer to an [`Order`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// A position after all commits that preceded the order. Only a primary reports one.
    pub(super) position: Option<Position>,
    pub(super) report: ShardReport,
    /// Whether the instance writes to the URL of the order, so that an archive must exist there.
    pub(super) has_archive: bool,
}

derive_encoding!(Order, Outcome);

impl Call for Order {
    type Response = Outcome;

    const SERVICES: &'static [Service] = &[Service::Archive];

    fn service(&self) -> Service {
        Service::Archive
    }
}

#[derive(Default)]
struct State {
    /// The highest epoch of any order.
    coordinator_epoch: u64,
    settings: ArchiveSettings,
    /// Whether the last attempt to save the settings has failed.
    is_unsaved: bool,
    follower: Option<Follower>,
    /// Why the follower did not start.
    follow_failure: Option<Failure>,
    /// Why the archiver did not start.
    archive_failure: Option<Failure>,
}

pub(crate) struct InstanceArchive {
    path: PathBuf,
    host: Arc<ReplicaHost>,
    marks: Option<Arc<dyn StoredMarks>>,
    /// `None` once the instance stops.
    state: Mutex<Option<State>>,
}

impl InstanceArchive {
    /// Returns what the last run has left in a data directory.
    pub(crate) fn saved(dir: &Path) -> Result<Saved, outrigger_node::Error> {
        Ok(load(&dir.join(ARCHIVE_SETTINGS))?.unwrap_or_default())
    }

    /// Durably resets the settings in the data directory of a stopped instance.
    pub(crate) fn forget_settings(dir: &Path) -> Result<(), outrigger_node::Error> {
        save(&dir.join(ARCHIVE_SETTINGS), &Saved::default())
    }

    /// Starts what the saved `settings` ask for.
    pub(crate) fn start(
        dir: &Path,
        host: Arc<ReplicaHost>,
        marks: Option<Arc<dyn StoredMarks>>,
        settings: ArchiveSettings,
    ) -> Arc<Self> {
        let service =
            Self { path: dir.join(ARCHIVE_SETTINGS), host, marks, state: Mutex::default() };
        let mut state = State { settings, ..State::default() };
        service.start_missing(&mut state);
        Arc::new(Self { state: Mutex::new(Some(state)), ..service })
    }

    /// Closes the replica, calls `on_closed`, and gives a primary `max_wait` to upload its last
    /// commits. All further orders are ignored.
    pub(crate) fn close(
        &self,
        max_wait: Duration,
        on_closed: impl FnOnce(),
    ) -> Result<(), outrigger_node::Error> {
        // ORDER: the follower appends to the log, so it exits before the log is closed.
        let settings = self.state.lock().take().map(|state| state.settings).unwrap_or_default();

        // Only a primary that archives has commits to upload.
        let Some(epoch) = self.host.replica().serving_epoch() else { return self.host.close() };
        let Some(archiver) = self.host.archiver() else { return self.host.close() };

        let mut closed = Ok(());
        let status = archiver.finish(&self.path.with_file_name(LOG), max_wait, || {
            closed = self.host.close();
            on_closed();
        });

        let last_upload = Some(LastUpload { epoch, status });
        if let Err(error) = save(&self.path, &Saved { settings, last_upload }) {
            tracing::warn!(
                %error,
                "the result of the last upload to the archive cannot be saved; check the disk"
            );
        }
        closed
    }

    /// Answers an order in the background.
    pub(crate) fn request(self: Arc<Self>, order: Order, reply: Reply<Order>) {
        self.host.replica().clone().spawn(async move {
            // ORDER: an upload that the order asks for includes this position.
            let position = confirmed_position(self.host.replica()).await;
            match tokio::task::spawn_blocking(move || self.execute_order(order)).await {
                Ok(Some(outcome)) => reply.send(&Outcome { position, ..outcome }),
                _ => reply.caller().hang_up(),
            }
        });
    }

    /// Returns `None` if the instance is stopping, or the order is from a deposed coordinator.
    fn execute_order(&self, order: Order) -> Option<Outcome> {
        let mut state = self.state.lock();
        let state = state.as_mut()?;
        if order.coordinator_epoch < state.coordinator_epoch {
            return None;
        }
        state.coordinator_epoch = order.coordinator_epoch;

        let Some(wanted) = order.settings else {
            self.upload_now();
            return Some(Outcome::default());
        };

        // The old location stays in use until the coordinator has claimed the new one.
        let mut settings = wanted.clone();
        if wanted.location.is_some() && !order.is_claimed {
            settings.location.clone_from(&state.settings.location);
        }
        self.set_settings(state, settings);
        self.start_missing(state);

        let has_archive = match (&state.settings.location, &wanted.location) {
            (Some(current), Some(wanted)) => current.url == wanted.url,
            _ => false,
        };
        Some(Outcome { position: None, report: self.report(state, &wanted), has_archive })
    }

    fn upload_now(&self) {
        if let Some(archiver) = self.host.archiver()
            && self.host.replica().status().serving_epoch.is_some()
        {
            archiver.flush();
        }
    }

    fn report(&self, state: &State, wanted: &ArchiveSettings) -> ShardReport {
        let mut report = ShardReport::default();

        // The progress in an old location must not be taken for that in the wanted one.
        if state.settings.location == wanted.location {
            match self.host.archiver() {
                Some(archiver) => report.archive = archiver.status(),
                None => report.archive.failure.clone_from(&state.archive_failure),
            }
        }

        match &state.follower {
            Some(follower) => report.follow = follower.status(),
            None => report.follow.failure.clone_from(&state.follow_failure),
        }
        report
    }

    /// Saves new settings, and stops the archiver and the follower if theirs have changed.
    fn set_settings(&self, state: &mut State, new: ArchiveSettings) {
        if state.settings.follow != new.follow {
            state.follower = None;
            state.follow_failure = None;
        }

        if state.settings.location != new.location || state.settings.options != new.options {
            self.host.stop_archiver();
            state.archive_failure = None;

            // Without an archive, no log needs to be retained for uploading.
            if new.location.is_none() {
                self.host.replica().retain_log(RetainReason::Archive, None);
            }
        }

        if state.settings != new || state.is_unsaved {
            let saved = save(&self.path, &Saved { settings: new.clone(), last_upload: None });
            if let Err(error) = &saved {
                tracing::warn!(
                    %error,
                    "the settings of the archive are not saved yet; check the free space of the \
                     data directory"
                );
            }
            state.is_unsaved = saved.is_err();
            state.settings = new;
        }
    }

    /// Starts the archiver and the follower, if the settings ask for them and they do not run.
    fn start_missing(&self, state: &mut State) {
        let is_closed = self.host.store().is_none();
        if is_closed {
            return;
        }

        let ArchiveSettings { location, options, follow, .. } = state.settings.clone();
        if let Some(location) = location
            && self.host.archiver().is_none()
        {
            let archiver = Archive::open(&location).and_then(|archive| {
                self.host.start_archiver(archive, options, ArchiveInitializer::Coordinator)
            });
            record_start(archiver, &mut state.archive_failure);
        }

        if let Some(FollowSettings { location, source, mode }) = follow
            && state.follower.is_none()
        {
            let follower = Archive::open(&location).and_then(|archive| {
                let marks = require_marks(self.marks.clone())?;
                Follower::start(self.host.replica(), marks, archive, source, mode)
            });
            state.follower = record_start(follower, &mut state.follow_failure);
        }
    }
}

/// Fails if the program has no follow marks, which a second site needs to record its position.
pub(super) fn require_marks<T>(marks: Option<T>) -> Result<T, ArchiveError> {
    marks.ok_or_else(|| ArchiveError::Config("this program cannot run a second site".to_owned()))
}

/// Notes in `failure` whether a start has succeeded, and returns what was started.
fn record_start<T>(result: Result<T, ArchiveError>, failure: &mut Option<Failure>) -> Option<T> {
    Failure::record(failure, "opening the archive", result.as_ref().err());
    result.ok()
}

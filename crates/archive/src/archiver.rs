//! The archiver of a replica: background threads that upload the log, take snapshots, apply
//! retention and report the archive's lag. Without a coordinator, they also check its health.
//!
//! Commits never wait for these threads. The replica itself enforces the limits of the archive's
//! replication slot, so they hold even if the archiver hangs.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_replica::{Replica, StateStore};
use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::{PlainDisk, PlainOptions};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::cluster_manifest::{ConsistentCut, Layout, RestorePoint};
use crate::error::{ArchiveError, Result};
use crate::maintenance::Maintenance;
use crate::manifest::Manifest;
use crate::options::ArchiveOptions;
use crate::replica_source::ReplicaSource;
use crate::skipped::SkippedCommands;
use crate::source::Source;
use crate::target::Time;
use crate::uploader::Uploader;
use crate::worker::{Failure, spawn};

/// How often the growth of the log is checked.
const TICK: Duration = Duration::from_millis(100);
/// The upload interval during an archive's first rounds. It is short so that the archive soon
/// becomes restorable.
const START_INTERVAL: Duration = Duration::from_millis(250);
const START_TIME: Duration = Duration::from_secs(10);
/// The longest pause after a failed round, so that a long interval does not prolong an outage.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The longest pause between attempts when maintenance keeps failing.
const MAX_PAUSE: Duration = Duration::from_secs(60);
const GAUGE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the final check that a replica is the primary is attempted. No later round repeats
/// that check, so a slow mirror is given more time.
const CONFIRM_ATTEMPTS: u32 = 3;
/// Time limit of the last upload.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The status of a shard's archive, as one replica sees it.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ArchiveStatus {
    /// Committed log that is not known to be archived, in bytes of log space. While nothing can be
    /// restored, that is the whole log.
    pub lag_bytes: u64,
    /// The newest restorable moment; `None` before the first snapshot.
    pub restorable_until: Option<Time>,
    /// The last error since the archiver started.
    pub failure: Option<Failure>,
    /// Whether the replica is closed and its last commit is known to be restorable.
    pub is_complete: bool,
}

/// Who writes the cluster manifest.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ArchiveInitializer {
    /// The replica itself, as in a group. It creates a missing archive only after
    /// [`Archiver::permit_creation`].
    Replica,
    /// The coordinator of the cluster.
    Coordinator,
}

#[derive(Clone, Copy)]
struct ClosedReplica {
    /// When it was last confirmed as primary; `None` if it was not the primary.
    primary_at: Option<Time>,
}

#[derive(Default)]
struct State {
    manifest: Option<Arc<Manifest>>,
    log_failure: Option<Failure>,
    maintenance_failure: Option<Failure>,
    check_failure: Option<Failure>,
    /// The number of upload rounds. Failed rounds count too, because retention must still run when
    /// the store is full.
    rounds: u64,
    is_urgent: bool,
    /// See [`Archiver::permit_creation`].
    may_create: bool,
    /// The skipped commands that the archive may lack.
    unrecorded_skips: Option<SkippedCommands>,
    closed: Option<ClosedReplica>,
    is_complete: bool,
    is_stopping: bool,
    has_stopped: bool,
}

/// What callers have requested of one round, copied from [`State`] when the round begins.
struct RoundRequest {
    is_urgent: bool,
    is_stopping: bool,
    closed: Option<ClosedReplica>,
}

struct Shared {
    archive: Archive,
    options: ArchiveOptions,
    source: ReplicaSource,
    state: Mutex<State>,
    changed: Condvar,
}

/// The continuous archiving of one replica. Run one beside every replica of a shard.
///
/// Drop it before the replica is closed. That uploads the rest of the log, for at most 3 s.
///
/// ```no_run
/// # use outrigger_archive::ArchiveError;
/// # use outrigger_archive::internals::{Archive, ArchiveOptions, Archiver};
/// # fn run(replica: outrigger_replica::Replica, archive: Archive,
/// #        store: std::sync::Arc<dyn outrigger_replica::StateStore>)
/// #        -> Result<(), ArchiveError> {
/// let archiver = Archiver::start(&replica, store, archive, ArchiveOptions::default())?;
/// let newest = archiver.status().restorable_until;
/// # Ok(()) }
/// ```
pub struct Archiver {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl std::fmt::Debug for Archiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Archiver").field("status", &self.status()).finish()
    }
}

impl Archiver {
    /// Starts to archive a replica and its store, and creates the archive if it is missing. Open the
    /// replica with `is_archived`, and give the archiver a handle that is not a clone: dropping it
    /// interrupts all requests.
    ///
    /// # Errors
    /// The options are invalid, or no thread starts. Errors of the archive show in the status.
    pub fn start(
        replica: &Replica,
        store: Arc<dyn StateStore>,
        archive: Archive,
        options: ArchiveOptions,
    ) -> Result<Self> {
        let archiver =
            Self::start_with(replica, store, archive, options, ArchiveInitializer::Replica)?;
        archiver.permit_creation();
        Ok(archiver)
    }

    /// As [`Self::start`], with a choice of who writes the cluster's manifest.
    #[doc(hidden)]
    pub fn start_with(
        replica: &Replica,
        store: Arc<dyn StateStore>,
        archive: Archive,
        options: ArchiveOptions,
        initializer: ArchiveInitializer,
    ) -> Result<Self> {
        options.check()?;
        let source = ReplicaSource {
            first_end: replica.status().end,
            replica: replica.clone(),
            store,
            reopened: OnceLock::new(),
        };
        source.retain(Lsn::ZERO);
        let shared = Arc::new(Shared {
            archive,
            options,
            source,
            state: Mutex::default(),
            changed: Condvar::new(),
        });

        // If a thread cannot be started, dropping the archiver stops the earlier ones.
        let uploader = Arc::clone(&shared);
        let thread = spawn("archive-log", move || uploader.upload(initializer))?;
        let mut archiver = Self { shared, threads: vec![thread] };
        archiver.spawn("archive-state", Shared::maintain)?;
        archiver.spawn("archive-lag", Shared::measure)?;
        if initializer == ArchiveInitializer::Replica {
            archiver.spawn("archive-check", Shared::keep_checking)?;
        }
        Ok(archiver)
    }

    fn spawn(&mut self, name: &str, work: fn(&Shared)) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let thread = spawn(name, move || {
            shared.source.replica.fail_on_panic(|| work(&shared));
        })?;
        self.threads.push(thread);
        Ok(())
    }

    /// Returns the status, without a request to the archive.
    #[must_use]
    pub fn status(&self) -> ArchiveStatus {
        self.shared.status()
    }

    /// Begins to upload the committed log, without waiting for the interval.
    pub fn flush(&self) {
        self.shared.notify(|state| state.is_urgent = true);
    }

    /// Lets the archiver create the archive of a new group, as soon as the store allows it.
    pub fn permit_creation(&self) {
        self.shared.notify(|state| state.may_create = true);
    }

    /// Creates the archive of a group now, because an administrator has asked for it.
    ///
    /// # Errors
    /// The location has an archive already, or cannot be written.
    pub fn create_archive(&self) -> Result<()> {
        let Shared { source, archive, .. } = &*self.shared;
        let identity = source.identity();
        match archive.check_owner(identity.cluster) {
            Err(ArchiveError::NoArchive) => {}
            Err(error) => return Err(error),
            Ok(()) => return Err(ArchiveError::Config("the archive exists already".to_owned())),
        }

        archive.claim(identity.cluster, identity.shard.0)?;
        self.flush();
        Ok(())
    }

    /// Records in the archive that these commands are skipped, before any further log is uploaded.
    pub fn record_skips(&self, commands: SkippedCommands) {
        self.shared.notify(|state| {
            state.unrecorded_skips = Some(commands);
            state.is_urgent = true;
        });
    }

    /// Calls `close` to close the replica, whose log is in `log_dir`, and then uploads what it has
    /// committed. In that order no commit can follow the last upload, and no failover waits for the
    /// archive.
    ///
    /// Retries the upload for up to `max_wait`, and returns the last status.
    pub fn finish(
        self: Arc<Self>,
        log_dir: &Path,
        max_wait: Duration,
        close: impl FnOnce(),
    ) -> ArchiveStatus {
        let shared = Arc::clone(&self.shared);
        let now = Time::now();
        let is_primary = (0..CONFIRM_ATTEMPTS).any(|_| shared.source.confirm().is_some());

        // Until the files can be opened, the uploads fail and report that the log cannot be read.
        // The cause may be a shortage, so each attempt below tries again.
        let reopen_log = || {
            if shared.source.reopened.get().is_none()
                && let Ok(files) = PlainDisk::open(PlainOptions::new(log_dir))
            {
                shared.source.reopened.get_or_init(|| files);
            }
        };
        reopen_log();

        close();
        shared.notify(|state| {
            state.closed = Some(ClosedReplica { primary_at: is_primary.then_some(now) });
        });

        let began = Instant::now();
        while !shared.status().is_complete && began.elapsed() < max_wait {
            reopen_log();
            self.flush();
            drop(shared.wait_until(TICK, |state| state.is_complete));
        }

        drop(self);
        shared.status()
    }

    /// Creates a named restore point at the commit LSN, and waits until it can be restored.
    ///
    /// # Errors
    /// This replica is not the primary, the name is taken, or the archive lags after `max_wait`.
    pub fn create_restore_point(&self, name: &str, max_wait: Duration) -> Result<()> {
        let Shared { source, archive, .. } = &*self.shared;
        // Wait for the first snapshot, because the point cannot be restored from a later one.
        let has_snapshot = |state: &State| {
            state.manifest.as_ref().is_some_and(|manifest| !manifest.current.snapshots.is_empty())
        };
        drop(self.shared.wait_until(max_wait, has_snapshot));

        let identity = source.identity();
        let began = Time::now();
        let position = source
            .confirm()
            .ok_or_else(|| ArchiveError::local("only the primary creates restore points"))?;
        let cut = ConsistentCut {
            began,
            ended: Time::now(),
            positions: [(identity.shard.0, position)].into(),
        };
        let layout = Layout { shards: [identity.shard.0].into(), ..Layout::default() };
        let point = RestorePoint { name: name.to_owned(), layout, cut };

        self.flush();
        archive.create_point(identity.cluster, &point, max_wait)
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        let shared = &self.shared;
        shared.notify(|state| state.is_stopping = true);
        // The last round gets some time before its requests are interrupted.
        drop(shared.wait_until(STOP_TIMEOUT, |state| state.has_stopped));
        shared.archive.interrupt();

        // A panic has already been reported.
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
    }
}

impl Shared {
    fn notify(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    fn wait_until(&self, limit: Duration, holds: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| !holds(state), limit);
        state
    }

    fn status(&self) -> ArchiveStatus {
        let view = self.source.view();
        let state = self.state.lock();
        let manifest = state.manifest.as_deref();
        let failures = [&state.check_failure, &state.log_failure, &state.maintenance_failure];
        let restorable_until = manifest.and_then(Manifest::restorable_until);

        // Without a snapshot, the archived log restores nothing.
        let useful = manifest.filter(|_| restorable_until.is_some());
        let archived = useful.map_or(view.start, |manifest| Lsn(manifest.current.tip.lsn));
        ArchiveStatus {
            lag_bytes: view.commit.since(archived),
            restorable_until,
            failure: Failure::most_relevant(failures.into_iter().flatten()).cloned(),
            is_complete: state.is_complete,
        }
    }

    /// Runs a round of the uploader after each interval, or sooner if the log has grown by a whole
    /// object or a caller waits.
    fn upload(&self, initializer: ArchiveInitializer) {
        let mut must_claim = initializer == ArchiveInitializer::Replica;
        let mut uploader = Uploader::new(self.archive.clone(), self.options.clone());
        let started = Instant::now();
        let mut due_at = started;
        let mut due_lsn: Option<Lsn> = None;
        let mut last_epoch = None;

        loop {
            let request = self.wait_for_round(due_at);
            let began = Instant::now();
            let commit = self.source.view().commit;

            // A new primary runs a round at once, to record that the log is no longer closed.
            let epoch = self.source.replica.serving_epoch();
            if epoch != last_epoch {
                last_epoch = epoch;
                due_at = began;
            }

            // A witness has no log, so it has nothing to upload.
            let has_log = commit > Lsn::ZERO;
            let has_whole_object = due_lsn.is_some_and(|due_lsn| commit >= due_lsn);
            if has_log && (request.is_urgent || began >= due_at || has_whole_object) {
                let result = match self.upload_round(&mut uploader, &mut must_claim, &request) {
                    Err(ArchiveError::NoArchive) => {
                        self.on_missing(initializer, &uploader, started)
                    }
                    result => result,
                };
                self.publish(&uploader, result.as_ref().err());

                due_at = began + self.pause_after(&uploader, &result, started);
                due_lsn = if result.is_ok() && self.has_uploaded_last(&uploader) {
                    Some(commit.saturating_add(self.options.object_bytes))
                } else {
                    None
                };

                let has_more = matches!(result, Ok(true));
                if has_more {
                    due_at = began;
                    self.state.lock().is_urgent |= request.is_urgent;
                    continue;
                }
            }

            if request.is_stopping {
                self.notify(|state| state.has_stopped = true);
                return;
            }
        }
    }

    /// Returns the result of a round that has found no archive.
    fn on_missing(
        &self,
        initializer: ArchiveInitializer,
        uploader: &Uploader,
        started: Instant,
    ) -> Result<bool> {
        let has_seen_archive = uploader.manifest.is_some();
        if initializer == ArchiveInitializer::Coordinator {
            let error =
                if has_seen_archive { ArchiveError::Vanished } else { ArchiveError::NoArchive };
            return Err(error);
        }

        // The first node of a new group is about to create it. Until then the status shows that
        // nothing can be restored.
        let is_new_group =
            self.source.replica.status().epoch.number <= 1 && started.elapsed() < START_TIME;
        if is_new_group && !has_seen_archive { Ok(false) } else { Err(ArchiveError::Missing) }
    }

    /// Waits until `due_at`, for one tick at most, or until a caller needs a round.
    fn wait_for_round(&self, due_at: Instant) -> RoundRequest {
        let mut pause = due_at.saturating_duration_since(Instant::now()).min(TICK);
        // A replica without log runs no round, so it stays due and would spin.
        if pause.is_zero() && self.source.view().commit == Lsn::ZERO {
            pause = TICK;
        }

        // ORDER: the lock is released before the replica is queried again, because a query may call
        // a listener that asks for the status.
        let mut state = self.wait_until(pause, |state| state.is_urgent || state.is_stopping);
        RoundRequest {
            is_urgent: std::mem::take(&mut state.is_urgent) || state.is_stopping,
            is_stopping: state.is_stopping,
            closed: state.closed,
        }
    }

    /// Returns whether the next round should follow at once.
    fn upload_round(
        &self,
        uploader: &mut Uploader,
        must_claim: &mut bool,
        request: &RoundRequest,
    ) -> Result<bool> {
        let identity = self.source.identity();
        let may_create = self.state.lock().may_create;
        if may_create {
            self.archive.begin(identity.cluster)?;
            self.state.lock().may_create = false;
        }

        if *must_claim {
            self.archive.claim_existing(identity.cluster, identity.shard.0)?;
            *must_claim = false;
        }

        let skips = self.state.lock().unrecorded_skips.clone();
        if let Some(skips) = skips {
            // Nothing is written where the archive is missing.
            self.archive.cluster_manifest()?;
            self.archive.add_skipped_commands(&skips)?;
            self.state.lock().unrecorded_skips.take_if(|unrecorded| *unrecorded == skips);
        }

        let has_more = uploader.round(&self.source, request.is_urgent)?;
        if let Some(closed) = request.closed
            && uploader.record_close(&self.source, closed.primary_at)?
        {
            self.state.lock().is_complete = true;
        }
        Ok(has_more)
    }

    fn pause_after(&self, uploader: &Uploader, round: &Result<bool>, started: Instant) -> Duration {
        let interval = self.options.interval;
        if uploader.restorable_until().is_none() && started.elapsed() < START_TIME {
            interval.min(START_INTERVAL)
        } else if round.is_err() {
            interval.min(RETRY_INTERVAL)
        } else {
            interval
        }
    }

    fn has_uploaded_last(&self, uploader: &Uploader) -> bool {
        let instance = self.source.identity().instance;
        uploader.manifest.as_ref().is_some_and(|manifest| manifest.uploader == Some(instance))
    }

    /// Makes the result of a round visible in the status, and wakes the maintenance.
    fn publish(&self, uploader: &Uploader, error: Option<&ArchiveError>) {
        self.notify(|state| {
            let old = state.manifest.take();
            state.manifest = uploader.manifest.clone().map(Arc::new);
            if let (Some(old), Some(new)) = (old, &state.manifest)
                && old.current.number != new.current.number
            {
                let gap = ArchiveError::Local(format!(
                    "log was lost, or recycled before it was archived, or a clock jumped; moments \
                     between {} and the next snapshot cannot be restored",
                    new.earlier.last().unwrap_or(&old.current).complete
                ));

                tracing::warn!(
                    %gap,
                    "the archive continues with a new timeline; moments in the gap cannot be \
                     restored"
                );
                state.log_failure =
                    Some(Failure { cause: gap.to_string(), since: Time::now(), is_over: true });
            }

            Failure::record(&mut state.log_failure, "archiving the log", error);
            state.rounds += 1;
        });
    }

    /// Updates the lag gauge, even while the other two threads are blocked in requests.
    fn measure(&self) {
        loop {
            let labels = self.source.replica.metric_labels().iter();
            metrics::gauge!("outrigger_archive_lag_bytes", labels)
                .set(self.status().lag_bytes as f64);
            if self.wait_until(GAUGE_INTERVAL, |state| state.is_stopping).is_stopping {
                return;
            }
        }
    }

    /// Checks that the objects of the archive exist, while this replica is the one that uploads.
    /// Uploads alone would go on succeeding in an archive from which nothing can be restored.
    fn keep_checking(&self) {
        let mut pause = self.options.interval;
        loop {
            let state = self.wait_until(pause, |state| state.is_stopping);
            if state.is_stopping {
                return;
            }

            let manifest = state.manifest.clone();
            drop(state);
            let identity = self.source.identity();
            let is_responsible = manifest.is_some_and(|manifest| {
                manifest.uploader == Some(identity.instance)
                    && manifest.restorable_until().is_some()
            });

            let began = Instant::now();
            let check = || {
                self.archive.check_owner(identity.cluster)?;
                self.archive.check_health()
            };
            pause = self.options.interval.min(RETRY_INTERVAL);
            let error = match is_responsible.then(check) {
                Some(Ok(health)) => {
                    pause = health.next_check_in(self.options.interval, began.elapsed());
                    health.losses.into_iter().next()
                }
                Some(Err(ArchiveError::NoArchive)) => Some(ArchiveError::Missing),
                Some(Err(error)) => Some(error),
                None => None,
            };

            self.notify(|state| {
                let error = error.as_ref().filter(|_| !state.is_stopping);
                Failure::record(&mut state.check_failure, "checking the archive", error);
            });
        }
    }

    /// Looks for work after each round of the uploader.
    fn maintain(&self) {
        let mut maintenance = Maintenance::new(self.archive.clone(), self.options.clone());
        let mut due_round = 1;
        let mut due_at = Instant::now();
        loop {
            let mut state = self.state.lock();
            self.changed.wait_while_until(&mut state, |state| !state.is_stopping, due_at);
            self.changed
                .wait_while(&mut state, |state| state.rounds < due_round && !state.is_stopping);

            if state.is_stopping {
                return;
            }

            let round = state.rounds;
            let began = Instant::now();
            let manifest = state.manifest.clone();
            drop(state);

            let is_due =
                manifest.is_some_and(|manifest| maintenance.is_due(&self.source, &manifest));
            let result = if is_due { maintenance.round(&self.source) } else { Ok(false) };

            // A failed attempt may have read the whole state, or listed every object.
            if result.is_err() {
                due_round = round;
                due_at = Instant::now() + began.elapsed().clamp(RETRY_INTERVAL, MAX_PAUSE);
            } else {
                due_round = round + 1;
            }

            self.notify(|state| {
                state.is_urgent |= matches!(result, Ok(true));

                // Stopping interrupts the requests, which is not a failure of the archive.
                let error = if state.is_stopping { None } else { result.as_ref().err() };
                Failure::record(&mut state.maintenance_failure, "archiving the state", error);
            });
        }
    }
}

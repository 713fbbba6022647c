//! The coordinator's part of the archive.
//!
//! While this process is the coordinator and the catalog has archive settings, four tasks run:
//!
//! - one [surveys](super::survey) the instances, which also brings them the settings;
//! - one [records the layout](super::layout_recorder) that each survey has found;
//! - one [verifies](super::verification) the archived objects;
//! - on a [second site](super::second_site), one follows the expansions of the source.
//!
//! They start anew when the epoch or the settings change. No failover waits for any of them. Only
//! an expansion does: its rows move once the archive knows that they may, and leave their old shard
//! once the archive can restore them on the new one.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use outrigger_archive::internals::{
    Archive, FollowMode, Inventory, RestorePoint, SourceActivity, detached,
};
use outrigger_archive::{ArchiveError, Failure, Location, Target, Time};
use outrigger_net::internals::rpc::{self, RpcClient};
use outrigger_wal::ClusterId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::instance::Order;
use super::layout_recorder::LayoutRecorder;
use super::relay::RelayServer;
use super::settings::{ArchiveReport, ArchiveSettings, FollowSettings};
use super::survey::{Survey, Surveyor, layout};
use super::verification::Verifier;
use crate::admin::ArchiveRequest;
use crate::catalog::{Catalog, CatalogState, Change};
use crate::config::settings::{self, RESTORED_EPOCH, RESTORED_SHARDS};

/// The longest time between two surveys.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The first surveys follow each other faster, because the command that has changed the settings
/// waits for their result.
const START_INTERVAL: Duration = Duration::from_millis(100);
const START_ROUNDS: u32 = 30;
/// Time limit for the cut of a restore point, and again for its uploads.
const POINT_TIMEOUT: Duration = Duration::from_secs(25);

/// Returns the entry among the catalog's settings which records that the cluster has created an
/// archive at this location. It stays for good, because the URL may be configured again while its
/// disk is unmounted. The name is a format.
fn created_mark(location: &Location) -> String {
    format!("archive_created.{:016x}", location.url_hash())
}

/// Submits a change to the catalog. It may be lost.
type Submit = Arc<dyn Fn(Change) + Send + Sync>;

/// The archive's tasks of a coordinator process.
pub(crate) struct ClusterArchive {
    client: RpcClient,
    submit: Submit,
    is_client_write: fn(&Bytes) -> bool,
    running: Option<Running>,
}

struct Running {
    tasks: Arc<ArchiveTasks>,
    handle: AbortHandle,
}

impl Running {
    fn stop(self) {
        self.handle.abort();

        // Reads run on threads of their own, which the abort does not reach.
        if let Some(reader) = self.tasks.reader.get() {
            reader.interrupt();
        }
    }
}

/// What the tasks share during one coordinator epoch and one value of the settings.
pub(super) struct ArchiveTasks {
    pub(super) client: RpcClient,
    submit: Submit,
    pub(super) catalog: Arc<Catalog>,
    pub(super) cluster: ClusterId,
    /// The coordinator's epoch, as [`ClusterArchive::move_epoch`] counts it.
    pub(super) epoch: u64,
    pub(super) settings: ArchiveSettings,
    /// The settings as the catalog stores them, to notice a change.
    encoded_settings: Bytes,
    pub(super) report: Mutex<ArchiveReport>,
    /// The number of shards to which the archive lets rows move; `None` until it knows the layout.
    pub(super) recorded_shards: Mutex<Option<usize>>,
    /// See [`ClusterArchive::archived_version`].
    pub(super) archived_version: Mutex<u64>,
    /// The handle for verification and commands, whose long reads must not delay the layout.
    reader: OnceLock<Archive>,
    verifier: Verifier,
    relay: RelayServer,
    /// Only counts: each restore point that waits for its cut holds a receiver.
    waiting_points: watch::Sender<()>,
}

/// The epoch and the settings under which the tasks should run.
struct Assignment {
    epoch: u64,
    encoded_settings: Bytes,
}

impl Assignment {
    /// Returns `None` if no tasks should run.
    fn of(state: &CatalogState, cluster: ClusterId, serving_epoch: Option<u64>) -> Option<Self> {
        // The catalog of a copied cluster names the archive of its original until it records its
        // own id.
        if state.cluster != Some(cluster) {
            return None;
        }

        let epoch = ClusterArchive::move_epoch(state, serving_epoch?);
        Some(Self { epoch, encoded_settings: state.archive_settings.clone()? })
    }

    fn is_that_of(&self, tasks: &ArchiveTasks) -> bool {
        self.epoch == tasks.epoch && self.encoded_settings == tasks.encoded_settings
    }
}

impl ClusterArchive {
    pub(crate) fn new(
        client: RpcClient,
        submit: Submit,
        is_client_write: fn(&Bytes) -> bool,
    ) -> Self {
        Self { client, submit, is_client_write, running: None }
    }

    /// Returns the epoch for moves of rows. It exceeds those that restored stores have seen.
    pub(crate) fn move_epoch(state: &CatalogState, epoch: u64) -> u64 {
        epoch.saturating_add(settings::mark(state, RESTORED_EPOCH))
    }

    /// Starts or ends the tasks. `epoch` is the one in which this process serves.
    pub(crate) fn update(
        &mut self,
        catalog: &Arc<Catalog>,
        cluster: ClusterId,
        epoch: Option<u64>,
    ) {
        let wanted = catalog.read(|state| Assignment::of(state, cluster, epoch));
        if let (Some(wanted), Some(tasks)) = (&wanted, self.tasks())
            && wanted.is_that_of(tasks)
        {
            return;
        }

        if let Some(running) = self.running.take() {
            running.stop();
        }
        if let Some(wanted) = wanted {
            self.start(catalog, cluster, wanted);
        }
    }

    fn start(&mut self, catalog: &Arc<Catalog>, cluster: ClusterId, assignment: Assignment) {
        let Assignment { epoch, encoded_settings } = assignment;
        let settings = match ArchiveSettings::decode(&encoded_settings) {
            Ok(settings) => settings,
            Err(error) => {
                outrigger_net::limited!(tracing::warn!(
                    %error,
                    "the archive's settings in the catalog cannot be read, so the coordinator \
                     neither archives nor follows a source"
                ));
                return;
            }
        };

        let report = Mutex::new(ArchiveReport {
            settings: settings.clone(),
            since: Time::now(),
            ..ArchiveReport::default()
        });

        let tasks = Arc::new(ArchiveTasks {
            client: self.client.clone(),
            submit: Arc::clone(&self.submit),
            catalog: Arc::clone(catalog),
            cluster,
            epoch,
            settings,
            encoded_settings,
            report,
            recorded_shards: Mutex::default(),
            archived_version: Mutex::default(),
            reader: OnceLock::new(),
            verifier: Verifier::default(),
            relay: RelayServer::default(),
            waiting_points: watch::Sender::default(),
        });

        let handle = tokio::spawn(Arc::clone(&tasks).run()).abort_handle();
        self.running = Some(Running { tasks, handle });
    }

    fn tasks(&self) -> Option<&Arc<ArchiveTasks>> {
        self.running.as_ref().map(|running| &running.tasks)
    }

    /// Returns whether the service may create a partition map, or begin to move rows.
    pub(crate) fn permits_new_map(&self, state: &CatalogState) -> bool {
        if state.partition_map.is_none() {
            // A restored cluster gets the map of its archive, not a new one.
            return settings::mark(state, RESTORED_SHARDS) == 0;
        }

        let Some(encoded) = &state.archive_settings else { return true };
        let Some(tasks) = self.tasks() else { return false };
        tasks.encoded_settings == *encoded
            && *tasks.recorded_shards.lock() == Some(state.shards.len())
    }

    /// Returns the version of the newest partition map with moves that the archive is known to
    /// restore, or `u64::MAX` if the cluster has no archive.
    pub(crate) fn archived_version(&self, state: &CatalogState) -> u64 {
        let Some(encoded) = &state.archive_settings else { return u64::MAX };
        match self.tasks().filter(|tasks| tasks.encoded_settings == *encoded) {
            Some(tasks) if tasks.settings.location.is_none() => u64::MAX,
            Some(tasks) => *tasks.archived_version.lock(),
            None => 0,
        }
    }

    /// Returns whether further moves of rows should wait for a restore point. Its cut needs a
    /// survey during which the partition map does not change, and steady moves could prevent that.
    pub(crate) fn awaits_cut(&self) -> bool {
        self.tasks().is_some_and(|tasks| tasks.waiting_points.receiver_count() > 0)
    }

    pub(crate) fn is_following(&self) -> bool {
        self.tasks().is_some_and(|tasks| tasks.settings.follow.is_some())
    }

    /// Reads from the archive at `location` how active the source of this second site is.
    pub(crate) fn read_source(
        &self,
        location: Location,
    ) -> Option<impl Future<Output = Result<SourceActivity, ArchiveError>> + use<>> {
        let ArchiveTasks { settings, catalog, .. } = &**self.tasks()?;
        let follow = settings.follow.clone()?;
        let shards = catalog.read(|state| state.shards.len());

        Some(detached(move || {
            let source = Inventory::read(&Archive::open(&location)?)?;
            let mut activity = follow.source.activity(&source)?;
            activity.obstacle =
                follow.next_source(shards, &source).err().map(|error| error.to_string());
            Ok(activity)
        }))
    }

    /// Counts the commits in the source's archive that a promotion of this second site leaves out.
    pub(crate) fn count_unfollowed(
        &self,
    ) -> Option<impl Future<Output = Result<u64, ArchiveError>> + use<>> {
        let ArchiveTasks { settings, catalog, .. } = &**self.tasks()?;
        let follow = settings.follow.clone()?;
        let shards = catalog.read(|state| state.shards.len());
        let is_client_write = self.is_client_write;

        Some(detached(move || {
            let inventory = Inventory::read(&Archive::open(&follow.location)?)?;

            // A site that cannot cross an expansion is promoted with the layout that it has.
            let expanded = follow.next_source(shards, &inventory).unwrap_or_default();
            expanded.unwrap_or(follow.source).count_unfollowed(&inventory, is_client_write)
        }))
    }

    /// Returns the encoded [`ArchiveReport`], or `None` without settings.
    pub(crate) fn report(&self) -> Option<Bytes> {
        let tasks = self.tasks()?;
        match rpc::encode(&tasks.report()) {
            Ok(encoded) => Some(encoded),
            Err(error) => {
                outrigger_net::limited!(tracing::warn!(
                    %error,
                    "the report on the archive cannot be encoded, so the cluster's state omits it"
                ));
                None
            }
        }
    }

    /// Serves the request of a command. Returns `None` if the cluster has no archive.
    pub(crate) fn serve(
        &self,
        request: ArchiveRequest,
    ) -> Option<impl Future<Output = Result<Bytes, ArchiveError>> + use<>> {
        let tasks = Arc::clone(self.tasks().filter(|tasks| tasks.settings.location.is_some())?);
        Some(async move {
            let shared = Arc::clone(&tasks);
            let is_change = matches!(request, ArchiveRequest::Change(_));
            let answer = detached(move || shared.relay.serve(&shared.reader()?, request)).await?;

            // The command that follows should see the effect of this change in the report.
            if is_change {
                tasks.verifier.recheck().await;
            }
            Ok(answer)
        })
    }

    /// Creates a restore point and yields its time. Returns `None` if the cluster has no archive.
    pub(crate) fn create_point(
        &self,
        name: String,
    ) -> Option<impl Future<Output = Result<Time, ArchiveError>> + use<>> {
        let tasks = Arc::clone(self.tasks()?);
        let location = tasks.settings.location.clone()?;
        Some(async move {
            Target::check_name(&name)?;
            tasks.verifier.recheck().await;

            let cause = "a content (shard) has no primary, or has no snapshot in the archive yet; \
                         see `outrigger state -e`";
            let point = timeout(POINT_TIMEOUT, tasks.wait_for_cut(name))
                .await
                .map_err(|_elapsed| ArchiveError::NotRestorable(cause.to_owned()))?;

            let cluster = tasks.cluster;
            let time = point.cut.began;
            detached(move || {
                Archive::open(&location)?.create_point(cluster, &point, POINT_TIMEOUT)
            })
            .await?;
            Ok(time)
        })
    }
}

impl ArchiveTasks {
    async fn run(self: Arc<Self>) {
        let (surveys, latest) = watch::channel(Survey::default());
        tokio::join!(
            self.keep_surveying(surveys),
            self.keep_following(latest.clone()),
            LayoutRecorder::new(&self).run(latest),
            self.keep_verifying()
        );
    }

    fn report(&self) -> ArchiveReport {
        let verification = self.verifier.report();
        ArchiveReport { now: Time::now(), verification, ..self.report.lock().clone() }
    }

    /// Returns whether the catalog records that the archive of these settings has been created.
    pub(super) fn is_url_in_use(&self) -> bool {
        let Some(location) = &self.settings.location else { return false };
        self.catalog.read(|state| settings::mark(state, &created_mark(location))) != 0
    }

    /// Records that in the catalog, which outlasts the disks of all instances.
    pub(super) fn record_url_in_use(&self) {
        if let Some(location) = &self.settings.location
            && !self.is_url_in_use()
        {
            (self.submit)(Change::Set { key: created_mark(location), value: 1 });
        }
    }

    /// Returns the handle for reads. The first call opens it, and may block.
    fn reader(&self) -> Result<Archive, ArchiveError> {
        let location = self.settings.location.as_ref().ok_or(ArchiveError::NoArchive)?;
        if let Some(archive) = self.reader.get() {
            return Ok(archive.clone());
        }

        let archive = Archive::open(location)?;
        Ok(self.reader.get_or_init(|| archive).clone())
    }

    async fn keep_verifying(self: &Arc<Self>) {
        if self.settings.location.is_none() {
            return;
        }

        let archive = self.wait_until_restorable().await;
        let options = &self.settings.options;
        tokio::join!(
            self.verifier.keep_checking(&archive, self.cluster, options.interval, || {
                self.expected_shards()
            }),
            self.verifier.keep_reading(&archive, self.cluster, options.verify_interval),
        );
    }

    /// Returns the archive once it has something to verify.
    async fn wait_until_restorable(self: &Arc<Self>) -> Archive {
        loop {
            // If the archive cannot be opened, this only tries again, because the layout recorder
            // meets the same error and reports it.
            let tasks = Arc::clone(self);
            if self.report().restorable_until().is_some()
                && let Ok(archive) = detached(move || tasks.reader()).await
            {
                return archive;
            }
            sleep(START_INTERVAL).await;
        }
    }

    fn expected_shards(&self) -> BTreeSet<i32> {
        self.report.lock().layout_shards.iter().map(|shard| shard.0).collect()
    }

    async fn keep_surveying(&self, surveys: watch::Sender<Survey>) {
        let mut surveyor = Surveyor::new(&self.client);
        let interval = SURVEY_INTERVAL.min(self.settings.options.interval / 2);
        let first_pauses = (0..START_ROUNDS).map(|_| START_INTERVAL);

        for pause in first_pauses.chain(std::iter::repeat(interval)) {
            let survey = surveyor.ask(&self.catalog, &self.settings_order()).await;
            self.report.lock().note_survey(&survey);
            surveys.send_replace(survey);
            sleep(pause).await;
        }
    }

    /// Returns the order that brings the instances their settings.
    fn settings_order(&self) -> Order {
        let is_claimed = self.recorded_shards.lock().is_some();
        let mut settings = self.settings.clone();

        // A second site is not promoted between two layouts, so its instances keep following.
        let own_layout = self.catalog.read(layout);
        if let Some(follow) = &mut settings.follow
            && follow.is_in_transit(&own_layout)
        {
            follow.mode = FollowMode::Follow;
        }

        Order { coordinator_epoch: self.epoch, settings: Some(settings), is_claimed }
    }

    /// Changes the catalog of a second site as its source expands, or as it is promoted.
    async fn keep_following(&self, mut surveys: watch::Receiver<Survey>) {
        let Some(follow) = &self.settings.follow else { return };
        while surveys.changed().await.is_ok() {
            let survey = surveys.borrow_and_update().clone();
            let change = self.next_follow_change(follow, &survey).await;

            let error = change.as_ref().err();
            Failure::record(&mut self.report.lock().source_failure, "following the source", error);

            // An error is in the report now, and the next survey brings another attempt.
            if let Ok(Some(change)) = change {
                (self.submit)(change);
                sleep(SURVEY_INTERVAL).await;
            }
        }
    }

    async fn next_follow_change(
        &self,
        follow: &FollowSettings,
        survey: &Survey,
    ) -> Result<Option<Change>, ArchiveError> {
        let Survey { layout, shards, .. } = survey;
        if !follow.is_change_due(layout, shards) {
            return Ok(None);
        }

        let location = follow.location.clone();
        let source = detached(move || Inventory::read(&Archive::open(&location)?)).await?;
        let may_move = *self.recorded_shards.lock() == Some(shards.len());
        follow.next_change(&self.settings, layout, shards, may_move, &source)
    }

    /// Returns the order that has every primary upload its log at once.
    pub(super) const fn upload_order(&self) -> Order {
        Order { coordinator_epoch: self.epoch, settings: None, is_claimed: false }
    }

    /// Surveys the instances until that yields a cut. The same order has the primaries upload it.
    async fn wait_for_cut(&self, name: String) -> RestorePoint {
        let order = self.upload_order();
        let mut surveyor = Surveyor::new(&self.client);
        let _waiting = self.waiting_points.subscribe();
        loop {
            if self.can_restore_new_cut()
                && let Survey { layout, cut: Some(mut cut), .. } =
                    surveyor.ask(&self.catalog, &order).await
            {
                cut.positions.retain(|shard, _| layout.shards.contains(shard));
                return RestorePoint { name, layout, cut };
            }
            sleep(START_INTERVAL).await;
        }
    }

    /// A cut can be restored only from a sound snapshot that was taken before it.
    fn can_restore_new_cut(&self) -> bool {
        let report = self.report();
        report.restorable_until().is_some() && !report.verification.is_broken
    }
}

//! The coordinator's part of the archive: it surveys the instances, records the distribution of the
//! rows, verifies the objects, and creates restore points.
//!
//! No failover waits for any of this. Only an expansion does: its rows move once the archive knows
//! that they may.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use outrigger_archive::internals::{
    Archive, FollowMode, Inventory, RestorePoint, SourceActivity, detached,
};
use outrigger_archive::{ArchiveError, Failure, Location, Target, Time};
use outrigger_net::internals::rpc::{self, RpcClient};
use outrigger_wal::{ClusterId, ShardId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::instance::Order;
use super::relay::RelayServer;
use super::settings::{ArchiveReport, ArchiveSettings, OPEN_ENDED};
use super::survey::{Survey, Surveyor, layout};
use super::verification::Verifier;
use crate::admin::ArchiveRequest;
use crate::catalog::{Catalog, CatalogState, Change};
use crate::config::settings::{self, RESTORED_EPOCH, RESTORED_SHARDS};

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of the first surveys, for which a command waits.
const START_INTERVAL: Duration = Duration::from_millis(100);
const START_ROUNDS: u32 = 30;
/// How often a cut is recorded while no rows move.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Time limit for the cut of a restore point, and again for its uploads.
const POINT_TIMEOUT: Duration = Duration::from_secs(25);

/// Submits a change to the catalog. It may be lost.
type Submit = Arc<dyn Fn(Change) + Send + Sync>;

/// The archive's tasks of a coordinator process.
pub(crate) struct ClusterArchive {
    client: RpcClient,
    submit: Submit,
    running: Option<(Arc<Term>, AbortHandle)>,
}

/// The work under one coordinator epoch and one value of the settings.
struct Term {
    client: RpcClient,
    submit: Submit,
    catalog: Arc<Catalog>,
    cluster: ClusterId,
    /// The coordinator's epoch, as [`ClusterArchive::move_epoch`] counts it.
    epoch: u64,
    encoded: Bytes,
    settings: ArchiveSettings,
    report: Mutex<ArchiveReport>,
    /// The number of shards to which the archive lets rows move; `None` until it knows the layout.
    recorded_shards: Mutex<Option<usize>>,
    /// The handle for verification and commands, whose long reads must not delay the layout.
    reader: OnceLock<Archive>,
    verifier: Verifier,
    relay: RelayServer,
    /// Has a receiver for each restore point that waits for its cut.
    cuts: watch::Sender<()>,
}

impl ClusterArchive {
    pub(crate) fn new(client: RpcClient, submit: Submit) -> Self {
        Self { client, submit, running: None }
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
        let (encoded, epoch) = catalog.read(|state| {
            // The catalog of a copy has the archive of its original until it records its own id.
            let epoch = match epoch {
                Some(epoch) if state.cluster == Some(cluster) => {
                    Some(Self::move_epoch(state, epoch))
                }
                _ => None,
            };
            (state.archive_settings.clone(), epoch)
        });

        if let Some((term, task)) = self.running.take_if(|(term, _)| {
            Some(term.epoch) != epoch || Some(&term.encoded) != encoded.as_ref()
        }) {
            task.abort();
            if let Some(reader) = term.reader.get() {
                reader.interrupt();
            }
        }

        if self.running.is_some() {
            return;
        }
        let Some(encoded) = encoded else { return };
        let Some(epoch) = epoch else { return };
        let settings = match ArchiveSettings::decode(&encoded) {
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

        let term = Arc::new(Term {
            client: self.client.clone(),
            submit: Arc::clone(&self.submit),
            catalog: Arc::clone(catalog),
            cluster,
            epoch,
            encoded,
            settings,
            report,
            recorded_shards: Mutex::default(),
            reader: OnceLock::new(),
            verifier: Verifier::default(),
            relay: RelayServer::default(),
            cuts: watch::Sender::default(),
        });
        self.running = Some((Arc::clone(&term), tokio::spawn(term.run()).abort_handle()));
    }

    fn term(&self) -> Option<&Arc<Term>> {
        self.running.as_ref().map(|(term, _)| term)
    }

    /// Returns whether the service may create a partition map, or begin to move rows.
    pub(crate) fn permits_new_map(&self, state: &CatalogState) -> bool {
        if state.partition_map.is_none() {
            return settings::mark(state, RESTORED_SHARDS) == 0;
        }
        let Some(encoded) = &state.archive_settings else { return true };

        let Some(term) = self.term() else { return false };
        term.encoded == *encoded && *term.recorded_shards.lock() == Some(state.shards.len())
    }

    /// Returns whether further moves of rows should wait for a restore point. Its cut needs a
    /// survey during which the partition map does not change, and steady moves could prevent that.
    pub(crate) fn awaits_cut(&self) -> bool {
        self.term().is_some_and(|term| term.cuts.receiver_count() > 0)
    }

    pub(crate) fn is_following(&self) -> bool {
        self.term().is_some_and(|term| term.settings.follow.is_some())
    }

    /// Reads from the archive at `location` how active the source of this second site is.
    pub(crate) fn read_source(
        &self,
        location: Location,
    ) -> Option<impl Future<Output = Result<SourceActivity, ArchiveError>> + use<>> {
        let Term { settings, catalog, .. } = &**self.term()?;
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

    /// Returns the encoded [`ArchiveReport`], or `None` without settings.
    pub(crate) fn report(&self) -> Option<Bytes> {
        let term = self.term()?;
        match rpc::encode(&term.report()) {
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
        let term = Arc::clone(self.term().filter(|term| term.settings.location.is_some())?);
        Some(async move {
            let shared = Arc::clone(&term);
            let is_change = matches!(request, ArchiveRequest::Change(_));
            let answer = detached(move || shared.relay.serve(&shared.reader()?, request)).await?;
            if is_change {
                term.verifier.recheck().await;
            }
            Ok(answer)
        })
    }

    /// Creates a restore point and yields its time. Returns `None` if the cluster has no archive.
    pub(crate) fn create_point(
        &self,
        name: String,
    ) -> Option<impl Future<Output = Result<Time, ArchiveError>> + use<>> {
        let term = Arc::clone(self.term()?);
        let location = term.settings.location.clone()?;
        Some(async move {
            Target::check_name(&name)?;
            term.verifier.recheck().await;

            let cause =
                "a content has no primary, or no snapshot in the archive; see `outrigger state -e`";
            let point = timeout(POINT_TIMEOUT, term.cut(name))
                .await
                .map_err(|_elapsed| ArchiveError::NotRestorable(cause.to_owned()))?;

            let cluster = term.cluster;
            let time = point.cut.began;
            detached(move || {
                Archive::open(&location)?.create_point(cluster, &point, POINT_TIMEOUT)
            })
            .await?;
            Ok(time)
        })
    }
}

impl Term {
    async fn run(self: Arc<Self>) {
        let (surveys, latest) = watch::channel(Survey::default());
        tokio::join!(
            self.keep_surveying(surveys),
            self.keep_following(latest.clone()),
            self.keep_recording(latest),
            self.keep_verifying()
        );
    }

    fn report(&self) -> ArchiveReport {
        let verification = self.verifier.report();
        ArchiveReport { now: Time::now(), verification, ..self.report.lock().clone() }
    }

    fn reader(&self) -> Result<Archive, ArchiveError> {
        let location = self.settings.location.as_ref().ok_or(ArchiveError::NoArchive)?;
        if let Some(archive) = self.reader.get() {
            return Ok(archive.clone());
        }

        let archive = Archive::open(location)?;
        Ok(self.reader.get_or_init(|| archive).clone())
    }

    async fn keep_verifying(self: &Arc<Self>) {
        let Self { verifier, cluster, settings, .. } = &**self;
        let interval = settings.options.interval;
        let expected = || self.report.lock().layout_shards.iter().map(|shard| shard.0).collect();
        while settings.location.is_some() {
            // If the archive cannot be opened, this only tries again, because `keep_recording`
            // meets the same error and reports it.
            let term = Arc::clone(self);
            if self.report().restorable_until().is_some()
                && let Ok(archive) = detached(move || term.reader()).await
            {
                tokio::join!(
                    verifier.keep_checking(&archive, *cluster, interval, expected),
                    verifier.keep_reading(&archive, *cluster, settings.options.verify_interval),
                );
            }
            sleep(START_INTERVAL).await;
        }
    }

    async fn keep_surveying(&self, surveys: watch::Sender<Survey>) {
        let mut surveyor = Surveyor::new(&self.client);
        let interval = SURVEY_INTERVAL.min(self.settings.options.interval / 2);
        let first_pauses = (0..START_ROUNDS).map(|_| START_INTERVAL);

        for pause in first_pauses.chain(std::iter::repeat(interval)) {
            let is_claimed = self.recorded_shards.lock().is_some();
            let mut settings = self.settings.clone();
            let own_layout = self.catalog.read(layout);
            if let Some(follow) = &mut settings.follow
                && follow.is_in_transit(&own_layout)
            {
                follow.mode = FollowMode::Follow;
            }

            let order =
                Order { coordinator_epoch: self.epoch, settings: Some(settings), is_claimed };
            let survey = surveyor.ask(&self.catalog, &order).await;
            self.report.lock().note_survey(&survey);
            surveys.send_replace(survey);
            sleep(pause).await;
        }
    }

    async fn keep_following(&self, mut latest: watch::Receiver<Survey>) {
        let Some(follow) = &self.settings.follow else { return };
        while latest.changed().await.is_ok() {
            let Survey { layout, shards, .. } = latest.borrow_and_update().clone();
            let mut change = Ok(None);
            if follow.is_change_due(&layout, &shards) {
                let location = follow.location.clone();
                let source = detached(move || Inventory::read(&Archive::open(&location)?)).await;
                let may_move = *self.recorded_shards.lock() == Some(shards.len());
                change = source.and_then(|inventory| {
                    follow.next_change(&self.settings, &layout, &shards, may_move, &inventory)
                });
            }

            let error = change.as_ref().err();
            Failure::record(&mut self.report.lock().source_failure, "following the source", error);

            // An error is in the report now, and the next survey brings another attempt.
            if let Ok(Some(change)) = change {
                (self.submit)(change);
                sleep(SURVEY_INTERVAL).await;
            }
        }
    }

    async fn keep_recording(&self, mut latest: watch::Receiver<Survey>) {
        let mut handle: Option<Archive> = None;
        // When the open period was recorded, and the fingerprint of its layout.
        let mut open_period: Option<(Instant, u64)> = None;
        // The fingerprint of the settled layout, once the shards have uploaded its first cut.
        let mut uploaded: Option<u64> = None;
        let mut admitted = BTreeSet::new();

        while latest.changed().await.is_ok() {
            let mut survey = latest.borrow_and_update().clone();
            let ready = self.count_ready_shards(&survey);
            survey.admit_new_shards(ready, &mut admitted);

            let Survey { layout, cut, is_settled, has_archive, .. } = survey;
            let Some(has_archive) = has_archive else { continue };

            let cluster = self.cluster;
            let epoch = self.epoch;
            let fingerprint = layout.fingerprint();
            let is_current = is_settled
                && open_period.is_some_and(|(recorded_at, recorded)| {
                    recorded == fingerprint && recorded_at.elapsed() < REFRESH_INTERVAL
                });
            uploaded = uploaded.filter(|uploaded| is_settled && *uploaded == fingerprint);

            if !is_current && let Some(location) = self.settings.location.clone() {
                let until =
                    cut.as_ref().map(|cut| if uploaded.is_some() { OPEN_ENDED } else { cut.began });
                let shards = layout.shards.clone();
                let known = handle.take();
                let record = move || {
                    let archive = match known {
                        Some(archive) => archive,
                        None => Archive::open(&location)?,
                    };
                    if has_archive {
                        check_still_owned(&archive, cluster)?;
                    }

                    archive.record_layout(cluster, epoch, &layout, is_settled, cut.as_ref())?;
                    Ok(archive)
                };

                let result = detached(record).await;
                let mut report = self.report.lock();
                Failure::record(&mut report.failure, "archiving the layout", result.as_ref().err());
                let is_open = result.is_ok() && is_settled && until.is_some();
                open_period = if is_open { Some((Instant::now(), fingerprint)) } else { None };

                let Ok(archive) = result else { continue };
                handle = Some(archive);
                if until.is_some() {
                    report.layout_until = until;
                    report.layout_shards = shards.into_iter().map(ShardId).collect();
                }
            }

            // ORDER: the archive has closed its period before rows may move to new shards, and lists
            // those of an embedder's program before its clients are shown them.
            *self.recorded_shards.lock() = Some(ready);

            if uploaded.is_none()
                && open_period.is_some()
                && let Some(archive) = &handle
                && self.upload_first_cut(archive.clone()).await
            {
                uploaded = Some(fingerprint);
                self.report.lock().layout_until = Some(OPEN_ENDED);
            }
        }
    }

    /// Returns whether the archive has the log up to the first cut of its newest layout. If not, the
    /// primaries upload it now, because their next regular upload may be an hour away.
    async fn upload_first_cut(&self, archive: Archive) -> bool {
        let awaits = detached(move || Ok(Inventory::read(&archive)?.awaits_first_cut())).await;
        let error = awaits.as_ref().err();
        Failure::record(&mut self.report.lock().failure, "archiving the layout", error);

        let Ok(awaits) = awaits else { return false };
        if awaits {
            Surveyor::new(&self.client).ask(&self.catalog, &self.upload_order()).await;
        }
        !awaits
    }

    const fn upload_order(&self) -> Order {
        Order { coordinator_epoch: self.epoch, settings: None, is_claimed: false }
    }

    /// Returns how many shards may receive rows. A new shard needs an archived position before its
    /// first row, because a second site follows it from there.
    fn count_ready_shards(&self, survey: &Survey) -> usize {
        let Survey { layout, cut, shards, .. } = survey;
        if self.settings.location.is_none() {
            return shards.len();
        }

        let is_cut = |shard| cut.as_ref().is_some_and(|cut| cut.positions.contains_key(shard));
        let ready = shards.iter().filter(|report| {
            layout.shards.contains(&report.shard.0)
                || (report.archive.restorable_until.is_some() && is_cut(&report.shard.0))
        });
        ready.count()
    }

    /// Waits for a cut, and has the primaries upload it.
    async fn cut(&self, name: String) -> RestorePoint {
        let order = self.upload_order();
        let mut surveyor = Surveyor::new(&self.client);
        let _waiting = self.cuts.subscribe();
        loop {
            // A first snapshot that is taken later could not restore the point.
            let report = self.report();
            if report.restorable_until().is_some()
                && !report.verification.is_broken
                && let Survey { layout, cut: Some(mut cut), .. } =
                    surveyor.ask(&self.catalog, &order).await
            {
                cut.positions.retain(|shard, _| layout.shards.contains(shard));
                return RestorePoint { name, layout, cut };
            }
            sleep(START_INTERVAL).await;
        }
    }
}

/// Checks that an archive which `cluster` has written to still exists and belongs to it.
fn check_still_owned(archive: &Archive, cluster: ClusterId) -> Result<(), ArchiveError> {
    match archive.check_owner(cluster) {
        Err(ArchiveError::NoArchive) => Err(ArchiveError::Vanished),
        checked => checked,
    }
}

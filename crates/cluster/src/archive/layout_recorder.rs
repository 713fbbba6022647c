//! Records in the archive how the rows are distributed over the shards, and when.
//!
//! The shards upload their logs independently, so a restore must know which partition map goes with
//! which positions in them. After each survey, the recorder writes the layout together with a
//! *cut*: a position in each shard's log, all taken while the partition map did not change.
//!
//! While rows move, all shards can be restored to one moment only up to the latest cut, and a
//! second site follows each shard only up to its last recorded position. Once the layout is
//! settled, its *period* stays open: as soon as the shards have uploaded its first cut, their
//! further uploads alone extend it. The period must be closed before rows move again, so an
//! expansion waits for the recorder.
//!
//! The recorder also creates the archive, but only at a URL that the cluster does not use yet.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_archive::internals::{Archive, Inventory, detached};
use outrigger_archive::{ArchiveError, Failure, Location, Time};
use outrigger_wal::ShardId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::coordinator::ArchiveTasks;
use super::settings::{OPEN_ENDED, ShardReport};
use super::survey::{Survey, Surveyor};

/// How often a cut is recorded while no rows move.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The name under which errors are reported.
const TASK: &str = "archiving the layout";

pub(super) struct LayoutRecorder<'a> {
    tasks: &'a ArchiveTasks,
    /// The handle of the last write, if that has succeeded.
    archive: Option<Archive>,
    /// Whether the archive has been created, so that its absence is a fault.
    is_begun: bool,
    open_period: Option<OpenPeriod>,
    /// The fingerprint of the settled layout, once the shards have uploaded its first cut.
    uploaded: Option<u64>,
    /// See [`Survey::admit_new_shards`].
    admitted: BTreeSet<i32>,
}

/// The last record of a settled layout.
struct OpenPeriod {
    fingerprint: u64,
    recorded_at: Instant,
}

impl<'a> LayoutRecorder<'a> {
    pub(super) const fn new(tasks: &'a ArchiveTasks) -> Self {
        Self {
            tasks,
            archive: None,
            is_begun: false,
            open_period: None,
            uploaded: None,
            admitted: BTreeSet::new(),
        }
    }

    pub(super) async fn run(mut self, mut surveys: watch::Receiver<Survey>) {
        while surveys.changed().await.is_ok() {
            let survey = surveys.borrow_and_update().clone();
            self.on_survey(survey).await;
        }
    }

    async fn on_survey(&mut self, mut survey: Survey) {
        let ready_shards = self.count_ready_shards(&survey);
        survey.admit_new_shards(ready_shards, &mut self.admitted);

        // Release 0.2 has not recorded its URL in the catalog. Until an instance answers, a new
        // archive cannot be told from one that has vanished.
        let Some(has_archive) = survey.has_archive else { return };
        self.is_begun |= has_archive || self.tasks.is_url_in_use();
        if self.is_begun {
            self.tasks.record_url_in_use();
        }

        let fingerprint = survey.layout.fingerprint();
        self.uploaded =
            self.uploaded.filter(|uploaded| survey.is_settled && *uploaded == fingerprint);

        let moving_map = survey.layout.map.as_ref().filter(|map| map.moves.is_some());
        let moving_version = moving_map.filter(|_| survey.cut.is_some()).map(|map| map.version);

        let is_up_to_date = survey.is_settled && self.is_recently_recorded(fingerprint);
        if !is_up_to_date && let Some(location) = self.tasks.settings.location.clone() {
            // An error is in the report now, and the next survey brings another attempt.
            if self.record(location, survey).await.is_err() {
                return;
            }
        }

        // ORDER: the archive has closed its period before rows may move to new shards, and lists
        // those of an embedder's program before its clients are shown them.
        *self.tasks.recorded_shards.lock() = Some(ready_shards);

        let archived_version = *self.tasks.archived_version.lock();
        if let Some(version) = moving_version
            && version > archived_version
            && self.upload_first_cut().await
        {
            *self.tasks.archived_version.lock() = version;
        }

        let awaits_upload = self.open_period.is_some() && self.uploaded.is_none();
        if awaits_upload && self.upload_first_cut().await {
            self.uploaded = Some(fingerprint);
            self.tasks.report.lock().layout_until = Some(OPEN_ENDED);
        }
    }

    /// Returns how many shards may receive rows. Without an archive, all of them may.
    fn count_ready_shards(&self, survey: &Survey) -> usize {
        if self.tasks.settings.location.is_none() {
            return survey.shards.len();
        }
        survey.shards.iter().filter(|shard| may_receive_rows(shard, survey)).count()
    }

    fn is_recently_recorded(&self, fingerprint: u64) -> bool {
        self.open_period.as_ref().is_some_and(|period| {
            period.fingerprint == fingerprint && period.recorded_at.elapsed() < REFRESH_INTERVAL
        })
    }

    /// Writes the layout and the cut of a survey to the archive, and notes the result in the
    /// report.
    async fn record(&mut self, location: Location, survey: Survey) -> Result<(), ArchiveError> {
        let fingerprint = survey.layout.fingerprint();
        let shards = survey.layout.shards.iter().copied().map(ShardId).collect();
        let known_until = self.known_until(&survey);
        let opens_period = survey.is_settled && survey.cut.is_some();

        let result = self.write(location, survey).await;
        let mut report = self.tasks.report.lock();
        Failure::record(&mut report.failure, TASK, result.as_ref().err());
        self.open_period = (result.is_ok() && opens_period)
            .then(|| OpenPeriod { fingerprint, recorded_at: Instant::now() });

        self.archive = Some(result?);
        self.is_begun = true;
        if known_until.is_some() {
            report.layout_until = known_until;
            report.layout_shards = shards;
        }
        Ok(())
    }

    /// Returns the time up to which the archive knows the layout, once this survey is recorded.
    fn known_until(&self, survey: &Survey) -> Option<Time> {
        let cut = survey.cut.as_ref()?;
        Some(if self.uploaded.is_some() { OPEN_ENDED } else { cut.began })
    }

    /// Returns the handle that has written, for the next write.
    async fn write(&mut self, location: Location, survey: Survey) -> Result<Archive, ArchiveError> {
        let ArchiveTasks { cluster, epoch, .. } = *self.tasks;
        let Survey { layout, cut, partial_cut, is_settled, .. } = survey;
        let handle = self.archive.take();
        let is_begun = self.is_begun;

        detached(move || {
            let archive = match handle {
                Some(archive) => archive,
                None => Archive::open(&location)?,
            };
            if !is_begun {
                archive.begin(cluster)?;
            }

            match archive.record_layout(cluster, epoch, &layout, is_settled, cut.as_ref()) {
                Err(ArchiveError::NoArchive) => return Err(ArchiveError::Vanished),
                recorded => recorded?,
            }
            if !is_settled && !partial_cut.is_empty() {
                archive.record_positions(cluster, epoch, &layout, &partial_cut)?;
            }
            Ok(archive)
        })
        .await
    }

    /// Returns whether the archive has the log up to the first cut of its newest layout. If not,
    /// the primaries upload it now, because their next regular upload may be an hour away.
    async fn upload_first_cut(&self) -> bool {
        let tasks = self.tasks;
        let Some(archive) = self.archive.clone() else { return false };

        let is_missing = detached(move || Ok(Inventory::read(&archive)?.awaits_first_cut())).await;
        Failure::record(&mut tasks.report.lock().failure, TASK, is_missing.as_ref().err());

        let Ok(is_missing) = is_missing else { return false };
        if is_missing {
            Surveyor::new(&tasks.client).ask(&tasks.catalog, &tasks.upload_order()).await;
        }
        !is_missing
    }
}

/// A new shard needs an archived position before its first row, because a second site follows it
/// from there.
fn may_receive_rows(report: &ShardReport, survey: &Survey) -> bool {
    let shard = report.shard.0;
    let is_in_use = survey.layout.shards.contains(&shard);
    let is_in_cut = survey.cut.as_ref().is_some_and(|cut| cut.positions.contains_key(&shard));
    is_in_use || (is_in_cut && report.archive.restorable_until.is_some())
}

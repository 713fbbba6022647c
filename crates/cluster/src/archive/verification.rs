//! The coordinator's scheduled verification of its archive.
//!
//! Two loops run side by side. A *check* lists the objects and finds those that are missing; it is
//! cheap, and runs often. *Reading back* downloads every object to find corrupt ones, once in each
//! `verify_interval`. A check follows each reading, and brings its findings into the report.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use outrigger_archive::internals::{Archive, Health, detached};
use outrigger_archive::{ArchiveError, Failure, Time};
use outrigger_wal::ClusterId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::settings::VerificationReport;

/// The pause after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long a command waits for a fresh check. The check of a large archive may take longer.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Verifier {
    report: Mutex<VerificationReport>,
    read_failure: Mutex<Option<Failure>>,
    /// Ends the pause before the next check.
    wake: Notify,
    /// When the last finished check began.
    checked: watch::Sender<Option<Instant>>,
}

impl Verifier {
    pub(super) fn report(&self) -> VerificationReport {
        let report = self.report.lock().clone();
        let read_failure = self.read_failure.lock();
        let failure = Failure::most_relevant(report.failure.iter().chain(&*read_failure)).cloned();
        VerificationReport { failure, ..report }
    }

    /// Brings the report up to date, if that is quick.
    pub(super) async fn recheck(&self) {
        let now = Some(Instant::now());
        let mut checked = self.checked.subscribe();
        self.wake.notify_one();
        drop(timeout(RECHECK_TIMEOUT, checked.wait_for(|began| *began >= now)).await);
    }

    /// Checks the archive again and again. It must have the shards that `expected` returns.
    pub(super) async fn keep_checking(
        &self,
        archive: &Archive,
        cluster: ClusterId,
        interval: Duration,
        expected: impl Fn() -> BTreeSet<i32>,
    ) {
        loop {
            // ORDER: the archive that is read is no older than what is expected of it.
            let shards = expected();
            let archive = archive.clone();
            let began = Instant::now();
            let now = Time::now();
            let result = detached(move || {
                archive.check_owner(cluster)?;
                archive.check_health()
            })
            .await;

            self.report.lock().record(&result, &shards, now);
            self.checked.send_replace(Some(began));

            let pause = match result {
                Ok(health) if health.shards.is_superset(&shards) => {
                    health.next_check_in(interval, began.elapsed())
                }
                // A shard is missing, and its first upload may come at any moment.
                Ok(_) => RETRY_PAUSE + began.elapsed(),
                Err(_) => RETRY_PAUSE,
            };
            // The next check follows after the pause or on request, whichever comes first.
            drop(timeout(pause, self.wake.notified()).await);
        }
    }

    /// Reads every object back, once in each `interval`.
    pub(super) async fn keep_reading(
        &self,
        archive: &Archive,
        cluster: ClusterId,
        interval: Duration,
    ) {
        // What has been read is remembered, so that an attempt after an error need not repeat it.
        let done = Arc::<Mutex<BTreeSet<u64>>>::default();
        loop {
            let archive = archive.clone();
            let shared = Arc::clone(&done);
            let result = detached(move || {
                archive.check_owner(cluster)?;
                archive.read_back(Time::now(), interval, &mut shared.lock())
            })
            .await;

            let error = result.as_ref().err();
            Failure::record(&mut self.read_failure.lock(), "reading the archive back", error);
            if result.is_ok() {
                done.lock().clear();
                self.wake.notify_one();
            }

            // A reading returns the time until the next one is due.
            sleep(result.unwrap_or(RETRY_PAUSE)).await;
        }
    }
}

impl VerificationReport {
    /// Records the result of a check that `began` at this time.
    fn record(
        &mut self,
        result: &Result<Health, ArchiveError>,
        expected: &BTreeSet<i32>,
        began: Time,
    ) {
        Failure::record(&mut self.failure, "verifying the archive", result.as_ref().err());
        let Ok(health) = result else { return };

        Failure::record(&mut self.loss, "finding every object", health.losses.first());
        self.loss.take_if(|loss| loss.is_over);
        self.lost_objects = health.losses.len() as u64;
        self.is_broken = health.is_broken;
        self.read_at = health.read_at;
        self.restorable_from = health.restorable.first().map(|range| *range.start());
        self.sound_until = health.restorable.last().map(|range| *range.end());

        let missing = expected.difference(&health.shards).next().map(|shard| {
            ArchiveError::NotRestorable(format!("content {shard} is not in the archive"))
        });
        Failure::record(&mut self.missing_shard, "finding every content", missing.as_ref());
        self.missing_shard.take_if(|missing| missing.is_over);

        if missing.is_none() && health.losses.is_empty() && !health.restorable.is_empty() {
            self.verified_at = Some(began);
        }
    }
}

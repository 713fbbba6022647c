//! The work that the event loop does ten times a second, and the pace of the loop.
//!
//! The replica of the catalog announces few of its changes, so the loop polls its status. It passes
//! what it finds on to the coordinator, the voters, the event log and the monitoring.

use std::time::{Duration, Instant};

use outrigger_node::internals::HANG_LIMIT;
use outrigger_replica::Status;
use outrigger_replica::internals::{StreamState, StreamStatus};
use outrigger_wal::{DiskError, Micros};

use super::event_log::first_address;
use super::event_loop::{EventLoop, LAST_EVENTS_TIME};
use crate::admin::Diagnostics;
use crate::coordinator::Input;
use crate::daemon::monitoring::{ClusterReport, HISTORY_ENTRIES};

/// Time between two rounds of the periodic work.
const INTERVAL: Duration = Duration::from_millis(100);

/// Time between two scans for events that nothing has announced. A scan visits all instances, so a
/// pause that grows with their number keeps its share of the processor the same in every cluster.
const SCAN_PAUSE_PER_INSTANCE: Duration = Duration::from_micros(500);

/// Time in which events gather before the next batch. In a large cluster, waking up for each
/// heartbeat would cost more than handling it.
const GATHERING_TIME_PER_INSTANCE: Duration = Duration::from_micros(5);
/// Tokio's timers cannot sleep for less than this.
const MIN_GATHERING_TIME: Duration = Duration::from_millis(1);
/// This is well below what the failure detector takes for a stall of the coordinator.
const MAX_GATHERING_TIME: Duration = Duration::from_millis(10);

/// When the event loop next has work that no event brings.
pub(super) struct Schedule {
    next_round: Micros,
    next_scan: Micros,
    gathering_time: Duration,
}

impl Schedule {
    pub(super) const fn starting_at(now: Micros) -> Self {
        Self { next_round: now, next_scan: now, gathering_time: Duration::ZERO }
    }

    pub(super) fn is_due(&self, now: Micros) -> bool {
        now >= self.next_round
    }

    /// Returns the time of the next round, or the coordinator's `deadline` if that comes first.
    pub(super) fn wake_up_time(&self, deadline: Option<Micros>) -> Micros {
        deadline.map_or(self.next_round, |deadline| deadline.min(self.next_round))
    }

    /// Pauses between two batches, if the cluster is large enough to profit from that.
    pub(super) async fn let_events_gather(&self) {
        if self.gathering_time >= MIN_GATHERING_TIME {
            tokio::time::sleep(self.gathering_time).await;
        }
    }
}

impl EventLoop {
    /// Does one round of the periodic work, and schedules the next one.
    pub(super) fn do_periodic_work(&mut self, status: &Status, schedule: &mut Schedule) {
        schedule.next_round = self.now.plus(INTERVAL);

        self.event_log.set_config(status.config.as_deref());
        self.event_log.is_below_floor = self.is_below_durable_floor(status);
        self.report_primary_silence(status);
        self.report_catalog_progress(status);
        self.check_disk(status);

        if self.reporter.is_due() {
            let cluster = if self.is_serving() {
                Some(self.active_report())
            } else {
                self.standby_report(status)
            };
            self.reporter.report(&self.host, status, cluster);
        }

        let instances = self.catalog.read(|state| state.instances.len());
        self.expected_peers.set(instances);

        let instances = u32::try_from(instances).unwrap_or(u32::MAX);
        schedule.gathering_time =
            GATHERING_TIME_PER_INSTANCE.saturating_mul(instances).min(MAX_GATHERING_TIME);
        if self.event_log.is_stale || self.now >= schedule.next_scan {
            schedule.next_scan = self.now.plus(SCAN_PAUSE_PER_INSTANCE.saturating_mul(instances));
            self.report_events();
        }

        // Routes also depend on things that are not in the catalog, such as the archive's progress.
        self.publish();
    }

    /// Returns whether this process's log lacks records that the voters know it once had.
    fn is_below_durable_floor(&self, status: &Status) -> bool {
        let own = status.config.as_ref().and_then(|config| config.replica(self.identity.instance));
        own.is_some_and(|own| status.durable < own.durable.lsn)
    }

    /// Tells the voters' client for how long this standby has not heard the coordinator. With
    /// automatic takeover, a long silence starts an activation.
    fn report_primary_silence(&mut self, status: &Status) {
        let silence = self.primary_silence.measure(status, self.identity.instance);
        self.voter_client.report_primary_silence(silence);
    }

    /// Tells the coordinator how far the replicas of the catalog are: this one and its standby.
    fn report_catalog_progress(&mut self, status: &Status) {
        self.tell_coordinator(Input::CatalogReplicaProgress {
            instance: self.identity.instance,
            connected: true,
            durable: status.durable,
            commit: status.commit,
            applied: status.applied,
        });

        for StreamStatus { replica, state, durable, applied, .. } in self.replica.streams() {
            self.tell_coordinator(Input::CatalogReplicaProgress {
                instance: replica,
                connected: matches!(state, StreamState::Catchup | StreamState::InSync),
                durable,
                commit: durable.min(status.commit),
                applied,
            });
        }
    }

    /// Records the state of this process's disk, and exits if it hangs and the standby can take
    /// over. The standby replaces only a silent coordinator, and a clean shutdown would wait for
    /// the disk.
    fn check_disk(&mut self, status: &Status) {
        let delay = self.host.probe_delay();
        self.event_log.set_disk_state(delay, status.paused.as_ref().and_then(DiskError::shortage));

        // The extra time lets the event about the disk reach the agents first.
        let is_hanging = delay > HANG_LIMIT + LAST_EVENTS_TIME;
        if is_hanging && self.would_standby_take_over(status) {
            std::process::exit(2);
        }
    }

    fn would_standby_take_over(&self, status: &Status) -> bool {
        self.has_automatic_takeover
            && status.serving_epoch.is_some()
            && self.replica.streams().iter().any(|stream| stream.state == StreamState::InSync)
    }

    fn active_report(&self) -> ClusterReport {
        let history = self.catalog.read(|state| {
            let older = state.history.len().saturating_sub(HISTORY_ENTRIES.into());
            state.history.iter().skip(older).cloned().collect()
        });
        let diagnostics = self.diagnostics();
        let state = Box::new(self.coordinator.cluster_state());
        ClusterReport::Active { at: Instant::now(), state, diagnostics, history }
    }

    /// Returns `None` unless another process is known to be the coordinator.
    fn standby_report(&self, status: &Status) -> Option<ClusterReport> {
        let own = self.identity.instance;
        let config = status.config.as_deref().filter(|config| config.primary != own)?;
        let silence = status.primary_heard_at.map(|heard_at| status.taken_at.since(heard_at));

        Some(ClusterReport::Standby {
            coordinator: first_address(config, config.primary)?.to_owned(),
            is_heard: silence.is_some_and(|silence| silence <= HANG_LIMIT),
            own_address: first_address(config, own)?.to_owned(),
            cluster_name: self.catalog.read(|state| state.name.clone()),
        })
    }

    pub(super) fn diagnostics(&self) -> Diagnostics {
        self.catalog.read(|state| self.event_log.diagnostics(state, self.archive.report()))
    }
}

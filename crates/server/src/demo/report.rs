//! Result of the demo, as text and as JSON.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Serialize;

use super::verification::Verification;
use super::victim::Kill;
use super::writers::WriteReport;
use crate::Error;
use crate::output::{print_json, print_line};

/// Replicas that missed less than this would not show that recovery sends only what they missed.
pub(super) const MIN_MISSED_BYTES: u64 = 1 << 20;

/// Measurements of a run. Times are in milliseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Observations {
    pub(super) acked_before_kill: u64,
    pub(super) detect_ms: Option<u64>,
    pub(super) failover_ms: Option<u64>,
    pub(super) stall_p99_ms: Option<u64>,
    pub(super) rebalance_pause_ms: Option<u64>,
    pub(super) recover_mode: Option<&'static str>,
    pub(super) recover_bytes: u64,
    pub(super) truncated_bytes: u64,
    /// Shards whose primary is not the preferred one at the end.
    pub(super) out_of_role: u64,
    /// Why a start was refused while a shard had no valid replica.
    pub(super) start_refused: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Summary {
    kill: &'static str,
    mirroring: &'static str,
    hosts: u8,
    segments_per_host: u8,
    rows_acked: u64,
    acked_before_kill: u64,
    rows_lost: u64,
    requests_failed: u64,
    in_doubt: u64,
    detect_ms: Option<u64>,
    failover_ms: Option<u64>,
    stall_p99_ms: Option<u64>,
    rebalance_pause_ms: Option<u64>,
    recover_mode: Option<&'static str>,
    recover_bytes: u64,
    /// Stored bytes that replicas missed.
    missed_bytes: u64,
    truncated_bytes: u64,
    logs_identical: bool,
    divergences_compared: bool,
    out_of_role: u64,
    start_refused: Option<String>,
    commit_p50_us: u64,
    commit_p99_us: u64,
    peak_memory_bytes: BTreeMap<&'static str, u64>,
    losses: Vec<String>,
    first_failure: Option<String>,
    /// Addresses of the coordinator and its standby, if the cluster is kept running.
    coordinator: Option<String>,
    dir: Option<String>,
    /// Folder with an administrator's certificate; `None` if the cluster runs in plaintext.
    tls: Option<String>,
    #[serde(skip)]
    killed: Kill,
}

impl Summary {
    pub(super) fn new(
        (kill, hosts): (Kill, super::cluster::ClusterSize),
        verification: Verification,
        observed: Observations,
        written: &WriteReport,
        peak_memory_bytes: BTreeMap<&'static str, u64>,
    ) -> Self {
        Self {
            kill: kill.as_str(),
            mirroring: hosts.mirroring.as_str(),
            hosts: hosts.hosts,
            segments_per_host: hosts.segments_per_host,
            rows_acked: verification.rows_acked,
            acked_before_kill: observed.acked_before_kill,
            rows_lost: verification.rows_lost,
            requests_failed: written.failed,
            in_doubt: written.in_doubt,
            detect_ms: observed.detect_ms,
            failover_ms: observed.failover_ms,
            stall_p99_ms: observed.stall_p99_ms,
            rebalance_pause_ms: observed.rebalance_pause_ms,
            recover_mode: observed.recover_mode,
            recover_bytes: observed.recover_bytes,
            missed_bytes: verification.missed_bytes,
            truncated_bytes: observed.truncated_bytes,
            logs_identical: verification.logs_identical,
            divergences_compared: verification.divergences_compared,
            out_of_role: observed.out_of_role,
            start_refused: observed.start_refused,
            commit_p50_us: written.latency.value_at_quantile(0.5),
            commit_p99_us: written.latency.value_at_quantile(0.99),
            peak_memory_bytes,
            losses: verification.losses,
            first_failure: written.first_failure.clone(),
            coordinator: None,
            dir: None,
            tls: None,
            killed: kill,
        }
    }

    /// Adds where a cluster that is kept running can be reached.
    pub(super) fn set_kept_cluster(&mut self, coordinator: String, dir: &Path, tls: Option<&Path>) {
        self.tls = tls.map(|tls| tls.display().to_string());
        self.coordinator = Some(coordinator);
        self.dir = Some(dir.display().to_string());
    }

    /// Whether nothing was lost, and a loss would have shown.
    pub(super) fn is_good(&self) -> bool {
        self.failure().is_none() && self.inconclusive().is_none()
    }

    fn has_mirrors(&self) -> bool {
        self.start_refused.is_none()
    }

    /// Returns what went wrong, if anything did.
    fn failure(&self) -> Option<&'static str> {
        let checks = [
            (self.rows_lost == 0, "acknowledged rows are lost"),
            (self.logs_identical, "the logs of replicas differ"),
            // Without mirrors requests fail, because a part of the data is not served.
            (self.requests_failed == 0 || !self.has_mirrors(), "requests failed"),
            (self.out_of_role == 0, "not every instance has its preferred role again"),
        ];
        checks.into_iter().find_map(|(holds, why)| (!holds).then_some(why))
    }

    /// Returns why this run could not have shown a loss, if that is so.
    fn inconclusive(&self) -> Option<&'static str> {
        let recovered = self.has_mirrors() && self.killed.affects_data();
        let checks = [
            (self.rows_acked > 0 && self.acked_before_kill > 0, "no row was acknowledged"),
            (self.rows_acked > self.acked_before_kill, "nothing was acknowledged after the kill"),
            (
                self.divergences_compared,
                "the logs were not compared on both sides of the divergence \
                                   point",
            ),
            (
                self.failover_ms.is_some() || !self.has_mirrors(),
                "no shard was seen to continue after the kill",
            ),
            (
                self.detect_ms.is_some() || self.killed == Kill::Coordinator,
                "the kill is not in the coordinator's history",
            ),
            (!recovered || self.recover_mode.is_some(), "no replica was recovered"),
            (
                !recovered || self.missed_bytes >= MIN_MISSED_BYTES,
                "the killed replicas missed less than 1 MiB",
            ),
        ];
        checks.into_iter().find_map(|(holds, why)| (!holds).then_some(why))
    }

    pub(super) fn print(&self, json: bool) -> Result<(), Error> {
        if json {
            return print_json(self);
        }
        let line = |name: &str, value: String| print_line(format_args!("  {name:<22} {value}"));
        let millis = |value: Option<u64>| value.map_or("-".to_owned(), |at| format!("{at} ms"));
        print_line(format_args!(""))?;
        line("rows acknowledged", self.rows_acked.to_string())?;
        line("before the kill", self.acked_before_kill.to_string())?;
        line("rows lost", self.rows_lost.to_string())?;
        line("requests failed", format!("{}, {} in doubt", self.requests_failed, self.in_doubt))?;
        if let Some(why) = &self.first_failure {
            line("first failure", why.clone())?;
        }
        line("detected after", millis(self.detect_ms))?;
        if self.has_mirrors() {
            let failover = millis(self.failover_ms);
            line(
                "failover",
                format!(
                    "{failover} from the last write before the kill to the \
                                      first after it"
                ),
            )?;
            line(
                "writes stalled",
                format!("{} at most, for 99 of 100 writes", millis(self.stall_p99_ms)),
            )?;
            line("missed by replicas", format!("{} bytes", self.missed_bytes))?;
            let mode = self.recover_mode.unwrap_or("nothing to recover");
            line("recovered", format!("{mode}, {} bytes on the wire", self.recover_bytes))?;
            line("truncated old log", format!("{} bytes", self.truncated_bytes))?;
            line("rebalanced", format!("{} longest pause", millis(self.rebalance_pause_ms)))?;
        }
        if let Some(why) = &self.start_refused {
            line("start was refused", why.clone())?;
        }
        line("logs", if self.logs_identical { "identical" } else { "DIFFERENT" }.to_owned())?;
        let (p50, p99) = (self.commit_p50_us, self.commit_p99_us);
        line("commit", format!("p50 {p50} us, p99 {p99} us"))?;
        for (name, bytes) in &self.peak_memory_bytes {
            line("peak memory", format!("{name} {} MiB", bytes >> 20))?;
        }
        for loss in &self.losses {
            print_line(format_args!("  LOST: {loss}"))?;
        }
        print_line(format_args!(""))?;
        match (self.failure(), self.inconclusive()) {
            (Some(why), _) => print_line(format_args!("FAILED: {why}.")),
            (_, Some(why)) => {
                print_line(format_args!("This run is inconclusive: {why}. Run it again."))
            }
            _ => print_line(format_args!("No acknowledged row was lost.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Summary {
        Summary {
            kill: "host",
            mirroring: "group",
            hosts: 4,
            segments_per_host: 2,
            rows_acked: 1000,
            acked_before_kill: 600,
            rows_lost: 0,
            requests_failed: 0,
            in_doubt: 0,
            detect_ms: Some(20),
            failover_ms: Some(50),
            stall_p99_ms: Some(50),
            rebalance_pause_ms: Some(10),
            recover_mode: Some("incremental"),
            recover_bytes: MIN_MISSED_BYTES,
            missed_bytes: MIN_MISSED_BYTES,
            truncated_bytes: 0,
            logs_identical: true,
            divergences_compared: true,
            out_of_role: 0,
            start_refused: None,
            commit_p50_us: 1,
            commit_p99_us: 1,
            peak_memory_bytes: BTreeMap::new(),
            losses: Vec::new(),
            first_failure: None,
            coordinator: None,
            dir: None,
            tls: None,
            killed: Kill::Host,
        }
    }

    #[test]
    fn a_run_with_a_failure_is_not_good() {
        assert!(good().is_good());
        for failed in [
            Summary { rows_lost: 1, ..good() },
            Summary { logs_identical: false, ..good() },
            Summary { requests_failed: 1, ..good() },
            Summary { out_of_role: 1, ..good() },
        ] {
            assert!(failed.failure().is_some() && !failed.is_good(), "{failed:?}");
        }
    }

    #[test]
    fn a_run_that_could_not_have_shown_a_loss_is_inconclusive() {
        for (inconclusive, why) in [
            (Summary { rows_acked: 0, ..good() }, "no row"),
            (Summary { acked_before_kill: 0, ..good() }, "no row"),
            (Summary { rows_acked: 600, ..good() }, "nothing was acknowledged after"),
            (Summary { divergences_compared: false, ..good() }, "both sides"),
            (Summary { failover_ms: None, ..good() }, "to continue"),
            (Summary { detect_ms: None, ..good() }, "history"),
            (Summary { recover_mode: None, ..good() }, "was recovered"),
            (Summary { missed_bytes: MIN_MISSED_BYTES - 1, ..good() }, "less than 1 MiB"),
        ] {
            assert!(!inconclusive.is_good(), "{why}");
            assert!(inconclusive.inconclusive().unwrap().contains(why), "{why}");
        }
    }

    #[test]
    fn a_killed_coordinator_needs_no_detection_time_or_recovery() {
        let found = Summary {
            killed: Kill::Coordinator,
            detect_ms: None,
            missed_bytes: 0,
            recover_mode: None,
            ..good()
        };
        assert!(found.is_good());
        assert!(!Summary { failover_ms: None, ..found }.is_good());
    }

    #[test]
    fn without_mirrors_a_refused_start_is_required_and_requests_may_fail() {
        let found = Summary {
            killed: Kill::Primary,
            requests_failed: 9,
            failover_ms: None,
            missed_bytes: 0,
            recover_mode: None,
            start_refused: Some("content 1".to_owned()),
            ..good()
        };
        assert!(found.is_good());
        assert!(!Summary { start_refused: None, ..found }.is_good());
    }
}

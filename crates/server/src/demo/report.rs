//! Result of the demo, as text and as JSON.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use outrigger_testkit::{Ack, Failures, Verification};
use serde::Serialize;

use super::victim::Kill;

/// Replicas that missed less than this would not show that recovery sends only what they missed.
pub(super) const MIN_MISSED_BYTES: u64 = 1 << 20;

/// What a run has found. `docs/design/performance.md` describes the fields.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Summary {
    pub(super) kill: Kill,
    pub(super) mirroring: &'static str,
    pub(super) hosts: u8,
    pub(super) segments_per_host: u8,
    pub(super) rows_acked: usize,
    pub(super) acked_before_kill: usize,
    pub(super) rows_lost: usize,
    pub(super) requests_failed: u64,
    pub(super) in_doubt: u64,
    pub(super) detect_ms: Option<u64>,
    pub(super) failover_ms: Option<u64>,
    pub(super) stall_p99_ms: Option<u64>,
    pub(super) rebalance_pause_ms: Option<u64>,
    pub(super) recover_mode: Option<&'static str>,
    pub(super) recover_bytes: u64,
    pub(super) missed_bytes: u64,
    pub(super) truncated_bytes: u64,
    pub(super) logs_identical: bool,
    pub(super) divergences_compared: bool,
    pub(super) out_of_role: usize,
    pub(super) start_refused: Option<String>,
    pub(super) commit_p50_us: u128,
    pub(super) commit_p99_us: u128,
    pub(super) peak_memory_bytes: BTreeMap<&'static str, u64>,
    pub(super) losses: Vec<String>,
    pub(super) first_failure: Option<String>,
    pub(super) coordinator: Option<String>,
    pub(super) dir: Option<PathBuf>,
    pub(super) tls: Option<PathBuf>,
    /// Since the load began.
    #[serde(skip)]
    pub(super) killed_at: Duration,
}

impl Summary {
    pub(super) fn add_load(&mut self, acks: &[Ack], failures: Failures) {
        self.commit_p50_us = percentile(acks.iter(), 50).unwrap_or_default().as_micros();
        self.commit_p99_us = percentile(acks.iter(), 99).unwrap_or_default().as_micros();
        self.requests_failed = failures.requests;
        self.in_doubt = failures.in_doubt;
        self.first_failure = failures.first;
    }

    pub(super) fn add_verification(&mut self, found: &Verification) {
        self.rows_acked = found.acked;
        self.rows_lost = found.lost;
        self.logs_identical = found.logs_identical;
        self.losses.clone_from(&found.problems);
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
        if self.rows_lost > 0 {
            Some("acknowledged rows are lost")
        } else if !self.logs_identical {
            Some("the logs of replicas differ")
        } else if !self.losses.is_empty() {
            Some("the verification has found other problems")
        } else if self.requests_failed > 0 && self.has_mirrors() {
            // Without mirrors requests must fail, because a part of the data is not served.
            Some("requests failed")
        } else if self.out_of_role > 0 {
            Some("not every instance has its preferred role again")
        } else {
            None
        }
    }

    /// Returns why this run could not have shown a loss, if that is so.
    fn inconclusive(&self) -> Option<&'static str> {
        let recovered = self.has_mirrors() && self.kill.affects_data();

        if self.rows_acked == 0 || self.acked_before_kill == 0 {
            Some("no row was acknowledged")
        } else if self.rows_acked <= self.acked_before_kill {
            Some("nothing was acknowledged after the kill")
        } else if !self.divergences_compared {
            Some("the logs were not compared on both sides of the divergence point")
        } else if self.failover_ms.is_none() && self.has_mirrors() {
            Some("no shard was seen to continue after the kill")
        } else if self.detect_ms.is_none() && self.kill != Kill::Coordinator {
            Some("the kill is not in the coordinator's history")
        } else if recovered && self.recover_mode.is_none() {
            Some("no replica was recovered")
        } else if recovered && self.missed_bytes < MIN_MISSED_BYTES {
            Some("the killed replicas missed less than 1 MiB")
        } else {
            None
        }
    }

    /// Returns the figures that the story does not tell.
    pub(super) fn measurements(&self) -> String {
        let p50 = self.commit_p50_us;
        let p99 = self.commit_p99_us;
        let memory = self.peak_memory_bytes.iter();
        let memory: Vec<_> =
            memory.map(|(name, bytes)| format!("{name} {} MiB", bytes >> 20)).collect();
        let lines = [
            ("detected after", millis_or_dash(self.detect_ms)),
            ("p99 around the kill", millis_or_dash(self.stall_p99_ms)),
            ("commit", format!("p50 {p50} us, p99 {p99} us")),
            ("missed by replicas", format!("{} bytes", self.missed_bytes)),
            ("sent to recover", format!("{} bytes", self.recover_bytes)),
            ("truncated old log", format!("{} bytes", self.truncated_bytes)),
            ("requests in doubt", self.in_doubt.to_string()),
            ("first failure", self.first_failure.as_deref().unwrap_or("-").to_owned()),
            ("peak memory", memory.join(", ")),
        ];
        lines.map(|(name, value)| format!("  {name:<20} {value}")).join("\n")
    }

    /// Returns the end of the story.
    pub(super) fn proof(&self) -> String {
        let mut lines = vec![format!(
            "  {} rows acknowledged, {} missing in a log or a store, {} requests failed",
            self.rows_acked, self.rows_lost, self.requests_failed
        )];

        if self.logs_identical && self.has_mirrors() {
            lines.push(
                "  the logs of primaries and mirrors are identical, byte for byte".to_owned(),
            );
        }

        lines.extend(self.losses.iter().map(|problem| format!("  {problem}")));
        lines.push(match (self.failure(), self.inconclusive()) {
            (Some(reason), _) => format!("FAILED: {reason}."),
            (_, Some(reason)) => format!("This run is inconclusive: {reason}. Run it again."),
            _ => "No acknowledged row was lost.".to_owned(),
        });
        lines.join("\n")
    }
}

/// Returns a percentile of the time that these rows waited for their acknowledgement.
pub(super) fn percentile<'a>(acks: impl Iterator<Item = &'a Ack>, rank: usize) -> Option<Duration> {
    let mut times: Vec<_> = acks.map(|ack| ack.acked_at - ack.started_at).collect();
    times.sort_unstable();
    times.get((times.len() * rank).div_ceil(100).checked_sub(1)?).copied()
}

fn millis_or_dash(millis: Option<u64>) -> String {
    millis.map_or("-".to_owned(), |millis| format!("{millis} ms"))
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Summary {
        Summary {
            rows_acked: 1000,
            acked_before_kill: 600,
            detect_ms: Some(20),
            failover_ms: Some(50),
            recover_mode: Some("incremental"),
            missed_bytes: MIN_MISSED_BYTES,
            logs_identical: true,
            divergences_compared: true,
            ..Summary::default()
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
        for (inconclusive, reason) in [
            (Summary { rows_acked: 0, ..good() }, "no row"),
            (Summary { acked_before_kill: 0, ..good() }, "no row"),
            (Summary { rows_acked: 600, ..good() }, "nothing was acknowledged after"),
            (Summary { divergences_compared: false, ..good() }, "both sides"),
            (Summary { failover_ms: None, ..good() }, "to continue"),
            (Summary { detect_ms: None, ..good() }, "history"),
            (Summary { recover_mode: None, ..good() }, "was recovered"),
            (Summary { missed_bytes: MIN_MISSED_BYTES - 1, ..good() }, "less than 1 MiB"),
        ] {
            assert!(!inconclusive.is_good(), "{reason}");
            assert!(inconclusive.inconclusive().unwrap().contains(reason), "{reason}");
        }
    }

    #[test]
    fn a_killed_coordinator_needs_no_detection_time_or_recovery() {
        let found = Summary {
            kill: Kill::Coordinator,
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
            kill: Kill::Primary,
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

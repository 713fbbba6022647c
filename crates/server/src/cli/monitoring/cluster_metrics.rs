//! The metrics of the whole cluster, which only the active coordinator serves.
//!
//! Each page is made from one state alone. So a removed instance or a deposed coordinator leaves
//! no series behind.

use std::time::SystemTime;

use metrics::gauge;
use metrics_exporter_prometheus::PrometheusBuilder;
use outrigger_archive::{Failure, Time};
use outrigger_cluster::internals::ArchiveReport;
use outrigger_cluster::internals::admin::{ClusterState, Diagnostics};

use super::process_metrics::describe;
use crate::cli::state::findings::Assessment;
use crate::cli::state::replicas::pairs;
use crate::cli::state::{archive, certificate_files};

/// Returns the metrics in the text format of Prometheus.
pub(super) fn render(state: &ClusterState, diagnostics: &Diagnostics) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        describe();
        record(state);

        let assessment = Assessment::new(state, diagnostics, Vec::new(), SystemTime::now());
        set("outrigger_cluster_needs_attention", &[], assessment.is_wrong());

        let lists = certificate_files::revocation_lists(state, diagnostics);
        set("outrigger_cluster_revocation_lists", &[], lists.len() as u64);

        if let Some(report) = ArchiveReport::of(diagnostics) {
            record_archive(&report);
        }
    });
    recorder.handle().render()
}

fn record(state: &ClusterState) {
    set("outrigger_coordinator_epoch", &[], state.coordinator_epoch);
    let votes = state.vote_count();
    set("outrigger_cluster_voters", &[], votes.voters as u64);
    set("outrigger_cluster_votes", &[], votes.voting as u64);

    for host in &state.hosts {
        set("outrigger_host_up", &[("host", host.host.name.clone())], host.agent_connected);
    }

    for pair in pairs(state) {
        let labels = [("content", pair.shard.to_string())];
        if !pair.is_unused {
            set("outrigger_content_available", &labels, pair.is_available());
            set("outrigger_content_writable", &labels, pair.takes_writes());
        }
        if let Some(shard) = pair.state {
            set("outrigger_content_epoch", &labels, shard.epoch.number);
        }

        for replica in pair.remaining() {
            let labels = [
                ("content", pair.shard.to_string()),
                ("dbid", replica.dbid().map_or_else(|| replica.name(), |dbid| dbid.to_string())),
                ("host", replica.host().to_owned()),
            ];
            set("outrigger_instance_up", &labels, replica.is_alive());
            set("outrigger_instance_primary", &labels, replica.is_primary());
            set("outrigger_instance_preferred_primary", &labels, replica.prefers_primary());
            set("outrigger_instance_in_sync", &labels, replica.in_sync());
            set("outrigger_instance_state_differs", &labels, replica.differs_at.is_some());
            set("outrigger_instance_lag_bytes", &labels, replica.lag_bytes());
        }
    }
}

fn record_archive(report: &ArchiveReport) {
    set("outrigger_archive_needs_attention", &[], !archive::problems(report).is_empty());
    let verified = &report.verification;

    if report.settings.location.is_some() {
        record_progress(report, "written", report.restorable_until(), report.archive_failure());
        set("outrigger_archive_lost_objects", &[], verified.lost_objects);
        for (name, time) in [
            ("outrigger_archive_verified_timestamp_seconds", verified.verified_at),
            ("outrigger_archive_read_timestamp_seconds", verified.read_at),
            ("outrigger_archive_oldest_restorable_timestamp_seconds", verified.restorable_from),
            ("outrigger_archive_newest_restorable_timestamp_seconds", report.restorable_until()),
        ] {
            set(name, &[], time.unwrap_or_default().0 / 1_000_000);
        }
    }

    if report.settings.follow.is_some() {
        record_progress(report, "followed", report.followed_until(), report.follow_failure());
    }
}

/// Records the age and the last error of the archive that the cluster writes, or follows.
fn record_progress(
    report: &ArchiveReport,
    archive: &str,
    complete_until: Option<Time>,
    failure: Option<&Failure>,
) {
    let labels = [("archive", archive.to_owned())];
    gauge!("outrigger_archive_age_seconds", &labels).set(report.age(complete_until));

    let since = failure.map_or(0, |failure| failure.since.0 / 1_000_000);
    set("outrigger_archive_last_error_timestamp_seconds", &labels, since);
}

fn set(name: &'static str, labels: &[(&'static str, String)], value: impl Into<u64>) {
    gauge!(name, labels).set(value.into() as f64);
}

#[cfg(test)]
mod tests {
    use outrigger_cluster::internals::admin::{Incident, Subject};

    use super::*;
    use crate::cli::state::tests::sample_clusters::{healthy, with_differing_mirror};

    #[test]
    fn a_mirror_that_differs_needs_attention() {
        let metrics = render(&with_differing_mirror(), &Diagnostics::default());
        let series = "\noutrigger_instance_state_differs{content=\"0\",dbid=";
        assert!(metrics.contains(&format!("{series}\"4\",host=\"sdw2\"}} 1")), "{metrics}");
        assert!(metrics.contains(&format!("{series}\"2\",host=\"sdw1\"}} 0")), "{metrics}");
        assert!(metrics.contains("\noutrigger_cluster_needs_attention 1"));
    }

    #[test]
    fn a_cluster_whose_coordinator_cannot_write_needs_attention() {
        let mut diagnostics = Diagnostics::default();
        assert!(render(&healthy(), &diagnostics).contains("\noutrigger_cluster_needs_attention 0"));
        let incident = Incident { since_seconds: 1, is_inherited: false, cause: None };
        diagnostics.incidents.insert(Subject::CoordinatorDisk, incident);
        assert!(render(&healthy(), &diagnostics).contains("\noutrigger_cluster_needs_attention 1"));
    }
}

//! The labels and histograms of a node. docs/embedding/groups.md lists all metrics.

use metrics::{Histogram, Label, counter, histogram};
use outrigger_replica::internals::ReplicaMetrics;
use outrigger_wal::ClusterId;

pub(super) fn of_replica(group: ClusterId) -> ReplicaMetrics {
    let labels = vec![Label::new("group", group.to_string())];

    // These counters start at zero, because an alert on an increase would miss the event that
    // creates a counter.
    counter!("outrigger_replica_repaired_ranges_total", labels.iter()).increment(0);
    counter!("outrigger_wal_scrub_corrupt_ranges_total").increment(0);

    ReplicaMetrics {
        fsync_seconds: histogram!("outrigger_fsync_seconds", labels.iter()),
        apply_seconds: histogram!("outrigger_apply_seconds", labels.iter()),
        commit_seconds: commit_seconds(&labels),
        labels,
    }
}

pub(super) fn commit_seconds(labels: &[Label]) -> Histogram {
    histogram!("outrigger_commit_seconds", labels.iter())
}

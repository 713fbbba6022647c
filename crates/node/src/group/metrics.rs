//! The metrics of a node. docs/embedding/reference.md lists them all.

use metrics::{Histogram, Label, counter, gauge, histogram};
use outrigger_replica::internals::ReplicaMetrics;
use outrigger_wal::ClusterId;

use crate::node_core::{Condition, NodeStatus};

/// Sets the gauges that follow from the status. Their label is the node's address, because an empty
/// node has no group.
pub(super) fn publish(address: &str, status: &NodeStatus) {
    let node = || address.to_owned();
    gauge!("outrigger_ready", "node" => node()).set(u8::from(status.readiness.is_ready()));
    gauge!("outrigger_state_mismatch", "node" => node())
        .set(u8::from(status.state_mismatch.is_some()));

    let conditions = status.conditions();
    let faults = conditions.iter().filter(|condition| condition.is_fault());
    gauge!("outrigger_faults", "node" => node()).set(faults.count() as f64);
    for kind in Condition::KINDS {
        let is_present = conditions.iter().any(|condition| condition.kind() == kind);
        gauge!("outrigger_condition", "node" => node(), "kind" => kind).set(u8::from(is_present));
    }

    let program = &status.program;
    let labels = [
        ("node", node()),
        ("build", program.build.clone().unwrap_or_default()),
        ("command_version", program.command_version.to_string()),
        ("state_version", program.state_version.to_string()),
        ("migrations", program.migrations.to_string()),
    ];
    gauge!("outrigger_program_info", &labels).set(1);
    if let Some(version) = status.schema_version {
        gauge!("outrigger_schema_version", "node" => node()).set(version);
    }
}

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

//! Thread that monitors the free disk space of the log and the store, and exports metrics for
//! replication slots and for the log that the state retains.
//!
//! The checks need their own thread because a call to a hung file system may never return. The
//! thread exits with the replica.

use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use metrics::{Label, counter, gauge};
use outrigger_wal::internals::disk::free_bytes;

use super::driver::Shared;
use super::{Role, Status};
use crate::core::Retention;
use crate::data_part::DataPart;

/// Interval of the checks. A fast log writes a quarter of a gigabyte in this time.
const INTERVAL: Duration = Duration::from_millis(250);
/// The interval while the log does not grow.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the thread.
pub(super) fn watch(data_dir: &Path, weak: Weak<Shared>) -> std::io::Result<()> {
    let [log_dir, store_dir] = DataPart::both(data_dir).map(DataPart::path);
    let run = move || {
        let mut last_end = None;
        let mut last_warning = None;
        loop {
            let log_free_bytes = free_bytes(&log_dir);
            // A store may keep its files elsewhere, or have none.
            let store_free_bytes = free_bytes(&store_dir).or(log_free_bytes);

            // The thread must not keep the replica alive while it sleeps.
            let Some(shared) = weak.upgrade() else { return };
            shared.set_store_free_bytes(store_free_bytes);
            if let Some(free) = log_free_bytes {
                shared.set_free_bytes(free);
            }

            let status = shared.status();
            report_status(&status, &shared.metrics.labels);
            report_retention(status.retention, &shared.metrics.labels);
            let warning = status.retention.and_then(|retention| retention.warning);
            if std::mem::replace(&mut last_warning, warning) != warning
                && let Some(reason) = warning
            {
                tracing::warn!(%reason, "this replica cannot keep all retained log");
            }

            for stream in shared.streams() {
                let mut labels = shared.metrics.labels.clone();
                labels.push(Label::new("replica", stream.replica.to_string()));
                let behind = number(stream.slot.behind_bytes);
                gauge!("outrigger_slot_behind_bytes", labels.iter()).set(behind);
                let left = stream.slot.time_left.map_or(f64::INFINITY, |left| left.as_secs_f64());
                gauge!("outrigger_slot_left_seconds", labels).set(left);
            }

            drop(shared);
            let is_idle = last_end.replace(status.end) == Some(status.end);
            std::thread::sleep(if is_idle { IDLE_INTERVAL } else { INTERVAL });
        }
    };
    std::thread::Builder::new().name("disk-space".to_owned()).spawn(run)?;
    Ok(())
}

fn report_status(status: &Status, labels: &[Label]) {
    let labels = || labels.iter();
    let members = status.config.as_ref().map_or(0, |config| config.members().count());
    gauge!("outrigger_replica_members", labels()).set(number(members as u64));
    gauge!("outrigger_replica_epoch", labels()).set(number(status.epoch.number));
    let is_primary = status.role == Role::Primary;
    gauge!("outrigger_replica_primary", labels()).set(if is_primary { 1.0 } else { 0.0 });

    counter!("outrigger_replica_log_bytes_total", labels()).absolute(status.durable.0);
    counter!("outrigger_replica_writes_total", labels()).absolute(status.writes);
    gauge!("outrigger_replica_uncommitted_bytes", labels())
        .set(number(status.end.since(status.commit)));
    gauge!("outrigger_replica_unapplied_bytes", labels())
        .set(number(status.commit.since(status.applied)));
    if let Some(free) = status.least_free_bytes() {
        gauge!("outrigger_replica_free_bytes", labels()).set(number(free));
    }
}

fn report_retention(retention: Option<Retention>, labels: &[Label]) {
    let bytes = retention.map_or(0.0, |retention| number(retention.bytes));
    gauge!("outrigger_retention_bytes", labels.iter()).set(bytes);
    let limit = retention.map_or(f64::INFINITY, |retention| number(retention.limit_bytes));
    gauge!("outrigger_retention_limit_bytes", labels.iter()).set(limit);
}

#[expect(clippy::cast_precision_loss, reason = "a gauge")]
const fn number(value: u64) -> f64 {
    value as f64
}

//! Metrics of a running log, reported through the `metrics` facade. Their names begin with
//! `outrigger_wal_`.
//!
//! Metrics are updated once per write, never once per record. Without a recorder, each update costs
//! a branch. The recorder must be installed before the log is opened.

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

use crate::disk::method::WriteMethod;
use crate::disk::{DiskOp, FileId, OpId};
use crate::format::Block;
use crate::lsn::Micros;

/// A durable write that takes longer is logged.
const SLOW_WRITE: Duration = Duration::from_secs(1);

/// Handles of the metrics, and the writes in flight.
pub(super) struct WalMetrics {
    records: Counter,
    stored_bytes: Counter,
    writes: Counter,
    records_per_write: Histogram,
    write_seconds: Histogram,
    sync_seconds: Histogram,
    stalls: Counter,
    stall_seconds: Histogram,
    pending_bytes: Gauge,
    segments_ready: Gauge,
    in_flight: Vec<TimedOp>,
    sealed_records: u64,
}

/// A write or a sync of a segment.
struct TimedOp {
    op: OpId,
    began: Micros,
    is_sync: bool,
}

impl WalMetrics {
    pub(super) fn new(method: WriteMethod) -> Self {
        counter!("outrigger_wal_openings_total", "method" => method.to_string()).increment(1);
        Self {
            records: counter!("outrigger_wal_records_total"),
            stored_bytes: counter!("outrigger_wal_stored_bytes_total"),
            writes: counter!("outrigger_wal_writes_total"),
            records_per_write: histogram!("outrigger_wal_records_per_write"),
            write_seconds: histogram!("outrigger_wal_write_seconds"),
            sync_seconds: histogram!("outrigger_wal_sync_seconds"),
            stalls: counter!("outrigger_wal_stalls_total"),
            stall_seconds: histogram!("outrigger_wal_stall_seconds"),
            pending_bytes: gauge!("outrigger_wal_pending_bytes"),
            segments_ready: gauge!("outrigger_wal_segments_ready"),
            in_flight: Vec::new(),
            sealed_records: 0,
        }
    }

    pub(super) fn record_sealed(&mut self, block: &Block) {
        let records = u64::from(block.header().record_count);
        self.records.increment(records);
        self.stored_bytes.increment(block.stored().len() as u64);
        self.sealed_records = self.sealed_records.saturating_add(records);
    }

    pub(super) fn record_started(&mut self, now: Micros, op: OpId, io: &DiskOp) {
        match io {
            DiskOp::Sync(FileId::Segment(_)) => {
                self.in_flight.push(TimedOp { op, began: now, is_sync: true });
            }
            DiskOp::Write { file: FileId::Segment(_), .. } => {
                let records = std::mem::take(&mut self.sealed_records);
                self.writes.increment(1);
                self.records_per_write.record(u32::try_from(records).unwrap_or(u32::MAX));
                self.in_flight.push(TimedOp { op, began: now, is_sync: false });
            }
            _ => {}
        }
    }

    pub(super) fn record_completed(&mut self, now: Micros, op: OpId) {
        let Some(at) = self.in_flight.iter().position(|timed| timed.op == op) else {
            return;
        };

        let TimedOp { began, is_sync, .. } = self.in_flight.swap_remove(at);
        let took = now.since(began);
        let histogram = if is_sync { &self.sync_seconds } else { &self.write_seconds };
        histogram.record(took);

        if took > SLOW_WRITE {
            tracing::warn!(
                took_ms = took.as_millis(),
                "a durable write took longer than a second; check the disk"
            );
        }
    }

    /// Sets the log space that was appended and is not durable yet, in bytes.
    pub(super) fn set_pending_bytes(&self, bytes: u64) {
        self.pending_bytes.set(f64::from(u32::try_from(bytes).unwrap_or(u32::MAX)));
    }

    /// Sets the number of segment files that are ready for later blocks.
    pub(super) fn set_segments_ready(&self, files: usize) {
        self.segments_ready.set(f64::from(u32::try_from(files).unwrap_or(u32::MAX)));
    }

    pub(super) fn record_stall(&self, waited: Duration) {
        self.stalls.increment(1);
        self.stall_seconds.record(waited);
    }
}

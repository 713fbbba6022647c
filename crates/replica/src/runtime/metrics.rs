//! The metric labels and latency histograms that an embedder can configure for a replica.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use metrics::{Histogram, Label};
use outrigger_wal::internals::disk::{DiskOp, OpId};
use outrigger_wal::{FileId, Micros};

/// How a replica reports through the `metrics` crate. The default has no labels, and records no
/// histograms, because exporters keep their samples until somebody collects them.
#[derive(Clone, Debug)]
pub struct ReplicaMetrics {
    /// Labels of its gauges and counters, which tell the replicas of one process apart.
    pub labels: Vec<Label>,
    /// Gets the duration of each disk operation that makes log durable.
    pub fsync_seconds: Histogram,
    /// Gets the time that the store takes for each batch of committed records.
    pub apply_seconds: Histogram,
    /// Gets the time from [`Replica::append_or_wait`](crate::Replica::append_or_wait) until its
    /// caller learns of the commit.
    pub commit_seconds: Histogram,
}

impl Default for ReplicaMetrics {
    fn default() -> Self {
        Self {
            labels: Vec::new(),
            fsync_seconds: Histogram::noop(),
            apply_seconds: Histogram::noop(),
            commit_seconds: Histogram::noop(),
        }
    }
}

/// Measures one commit, however often its caller waits for it.
#[derive(Debug)]
pub(super) struct CommitTimer {
    began: Instant,
    is_stopped: AtomicBool,
}

impl CommitTimer {
    pub(super) fn start() -> Self {
        Self { began: Instant::now(), is_stopped: AtomicBool::new(false) }
    }

    pub(super) fn stop(&self, histogram: &Histogram) {
        if !self.is_stopped.swap(true, Ordering::Relaxed) {
            histogram.record(self.began.elapsed());
        }
    }
}

impl Clone for CommitTimer {
    fn clone(&self) -> Self {
        Self { began: self.began, is_stopped: self.is_stopped.load(Ordering::Relaxed).into() }
    }
}

/// The syncs and synchronous writes of the log that are in flight, and when each has begun.
#[derive(Default)]
pub(super) struct SyncTimer(Vec<(OpId, Micros)>);

impl SyncTimer {
    pub(super) fn start(&mut self, op: OpId, io: &DiskOp, now: Micros) {
        if let DiskOp::Sync(FileId::Segment(_))
        | DiskOp::Write { file: FileId::Segment(_), dsync: true, .. } = io
        {
            self.0.push((op, now));
        }
    }

    pub(super) fn stop(&mut self, op: OpId, now: Micros) -> Option<Duration> {
        let index = self.0.iter().position(|(running, _)| *running == op)?;
        let (_, started_at) = self.0.swap_remove(index);
        Some(now.since(started_at))
    }
}

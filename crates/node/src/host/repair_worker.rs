//! The repair worker: a thread that scrubs sealed log segments, and repairs corrupt ranges with
//! blocks from another replica.
//!
//! Scrubbing is rate-limited, and bypasses the page cache where possible. Commits wait only for the
//! final rename of a repaired segment. A failed repair is reported and retried. If a range is
//! corrupt on every replica, the instance is read-only until the range is repaired or recycled.
//!
//! [`outrigger_wal::internals::Scrub`] schedules the reads, and [`outrigger_replica::repair`] verifies the
//! fetched blocks.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_net::internals::rpc::{RpcClient, RpcError, RpcTarget};
use outrigger_net::{ReplicaInfo, Role, Tls};
use outrigger_replica::internals::layout;
use outrigger_replica::internals::{
    ControlFile, RepairError, RepairJob, RetainReason, TransferRequest, UnrepairedRange,
    find_corrupt_ranges,
};
use outrigger_replica::{ControlError, Identity, Replica};
use outrigger_wal::internals::disk::{Disk, DiskExt, InlineDisk, PlainDisk, PlainOptions};
use outrigger_wal::internals::{Scrub, ScrubStep};
use outrigger_wal::{DiskError, Lsn, Micros};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::error::Error;

/// Time limit of one answer from another replica.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time until a failed repair is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Longest pause before the worker looks for newly sealed segments.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Reports blocks that could not be read to the repair worker.
#[derive(Clone, Debug)]
pub(crate) struct RepairQueue(Sender<RepairCommand>);

#[derive(Debug)]
enum RepairCommand {
    CheckBlock(Lsn),
    Stop,
}

impl RepairQueue {
    /// Has the block that starts at this LSN checked soon.
    pub(crate) fn check_block(&self, at: Lsn) {
        // If the thread has exited, the log is not scrubbed; its panic has been reported.
        drop(self.0.send(RepairCommand::CheckBlock(at)));
    }
}

/// The thread that scrubs and repairs the log of an instance. It stops when this is dropped.
#[derive(Debug)]
pub(crate) struct RepairWorker {
    queue: RepairQueue,
    stop: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for RepairWorker {
    fn drop(&mut self) {
        // ORDER: set before the thread wakes up, or it would start with another range.
        self.stop.send_replace(true);
        drop(self.queue.0.send(RepairCommand::Stop));
        if let Some(thread) = self.thread.take() {
            // A panic has already been reported.
            drop(thread.join());
        }
    }
}

impl RepairWorker {
    /// Starts the thread. With a rate of 0 it scrubs nothing.
    pub(crate) fn start(
        replica: &Replica,
        bytes_per_second: u64,
        tls: Option<&Tls>,
    ) -> Result<Self, Error> {
        let (sender, receiver) = channel();
        let (stop, stopping) = watch::channel(false);
        let identity = replica.identity();
        let repair_loop = RepairLoop {
            tls: tls.cloned(),
            scrub: Scrub::new(identity.log, identity.segment_bytes, bytes_per_second),
            disk: replica.log_files(),
            replica: replica.clone(),
            started: Instant::now(),
            suspects: BTreeSet::new(),
            retry_at: None,
            runtime: crate::process::build_runtime()?,
            stopping,
        };
        let thread = crate::process::spawn_thread("repair", move || repair_loop.run(&receiver))?;
        Ok(Self { queue: RepairQueue(sender), stop, thread: Some(thread) })
    }

    /// Returns the queue for blocks that could not be read.
    pub(crate) fn queue(&self) -> RepairQueue {
        self.queue.clone()
    }
}

/// Why a range was not repaired.
struct RepairFailure {
    reason: String,
    /// Whether the range is corrupt on every other replica, too.
    is_lost_everywhere: bool,
}

impl RepairFailure {
    fn new(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), is_lost_everywhere: false }
    }
}

struct RepairLoop {
    tls: Option<Tls>,
    scrub: Scrub,
    disk: InlineDisk,
    replica: Replica,
    started: Instant,
    /// Reported blocks that were not checked yet, because their segment is still being written.
    suspects: BTreeSet<Lsn>,
    /// When failed repairs are tried again.
    retry_at: Option<Instant>,
    runtime: Runtime,
    /// Whether the instance is stopping. No repair starts after that.
    stopping: watch::Receiver<bool>,
}

impl RepairLoop {
    fn run(mut self, commands: &Receiver<RepairCommand>) {
        while !*self.stopping.borrow() {
            let due = self.step();
            match commands.recv_timeout(due) {
                Ok(RepairCommand::CheckBlock(at)) => {
                    self.suspects.insert(at);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Ok(RepairCommand::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn now(&self) -> Micros {
        Micros::from_elapsed(self.started.elapsed())
    }

    /// Returns the range of the sealed segments.
    fn sealed_range(&self) -> Range<Lsn> {
        let durable = self.replica.status().durable.0;
        let size = self.replica.identity().segment_bytes.max(1);
        self.replica.log_start()..Lsn(durable - durable % size)
    }

    /// Scrubs what is due and repairs what is corrupt. Returns how long there is nothing to do.
    fn step(&mut self) -> Duration {
        let sealed = self.sealed_range();
        let still_written = self.suspects.split_off(&sealed.end);
        for at in std::mem::replace(&mut self.suspects, still_written) {
            self.scrub.add_suspect(at);
        }

        let now = self.now();
        let due = match self.scrub.next_step(now, &sealed) {
            ScrubStep::Wait { until } => until.since(now),
            ScrubStep::Read { file, at, len } => {
                let read = match self.disk.blocking().read_device(file, at, len) {
                    // The page cache stands in for the device, but not because of a shortage.
                    read @ (Ok(_) | Err(DiskError::Refused { .. })) => read,
                    Err(_) => self.disk.blocking().read(file, at, len),
                };

                // ORDER: read after the disk, so that a segment that was recycled meanwhile is
                // recognized.
                let start = self.replica.log_start();
                let known = self.scrub.corrupt_ranges().len();
                self.scrub.complete_read(now, start, read.as_ref());
                if self.scrub.corrupt_ranges().len() > known {
                    self.retry_at = None;
                }
                Duration::ZERO
            }
        };

        let is_due = self.retry_at.is_none_or(|retry_at| Instant::now() >= retry_at);
        let known = self.replica.corrupt_ranges().len();
        if is_due && (!self.scrub.corrupt_ranges().is_empty() || known > 0) {
            self.repair_all();
        }

        let pause = due.min(MAX_PAUSE);
        match self.retry_at {
            Some(retry_at) => pause.min(retry_at.saturating_duration_since(Instant::now())),
            None => pause,
        }
    }

    fn repair_all(&mut self) {
        let mut ranges: Vec<_> = self
            .scrub
            .corrupt_ranges()
            .iter()
            .map(|found| (found.from..found.to, found.cause.clone()))
            .collect();

        // The last range first: the log after a range proves what the range contained.
        ranges.sort_by_key(|(range, _)| std::cmp::Reverse(range.start));
        let identity = self.replica.identity();
        let config = self.replica.status().config;
        let mut peers = peers(config.iter().flat_map(|config| &config.replicas), &identity);
        let mut corrupt_ranges = Vec::new();

        for (range, cause) in ranges {
            if *self.stopping.borrow() {
                return;
            }

            match self.repair(&range, &mut peers) {
                Ok(moved_bytes) => {
                    self.scrub.mark_repaired(range.start);
                    self.replica.report_repaired(&range, moved_bytes);
                }
                Err(RepairFailure { reason, is_lost_everywhere }) => {
                    let cause = format!("{cause}; {reason}");
                    tracing::error!(
                        from = %range.start, to = %range.end, %cause,
                        "a corrupt range of the log could not be repaired; retrying later"
                    );
                    corrupt_ranges.push(UnrepairedRange {
                        from: range.start,
                        to: range.end,
                        cause,
                        is_lost_everywhere,
                    });
                }
            }
        }

        self.retry_at =
            if corrupt_ranges.is_empty() { None } else { Some(Instant::now() + RETRY_INTERVAL) };
        self.replica.set_corrupt_ranges(corrupt_ranges);
    }

    /// Repairs a range and returns the bytes that were transferred.
    fn repair(&mut self, range: &Range<Lsn>, peers: &mut [Peer]) -> Result<u64, RepairFailure> {
        let size = self.replica.identity().segment_bytes.max(1);
        let segment = Lsn(range.start.0 - range.start.0 % size);
        if self.replica.retain_log(RetainReason::Repair, Some(segment)) > segment {
            self.replica.retain_log(RetainReason::Repair, None);
            return Ok(0);
        }

        let repaired = self.fetch_and_replace(range, peers);
        if repaired.is_err() {
            // A partial segment only takes space, so a failed cleanup is ignored.
            drop(RepairJob::discard(&mut self.disk));
        }

        self.replica.retain_log(RetainReason::Repair, None);
        repaired
    }

    fn fetch_and_replace(
        &mut self,
        range: &Range<Lsn>,
        peers: &mut [Peer],
    ) -> Result<u64, RepairFailure> {
        let identity = self.replica.identity();
        let generation = self.replica.log_generation();
        let job = fetch_from_peers(self.tls.as_ref(), &mut self.disk, &identity, range, peers);
        let Some(fetched) = self.runtime.block_on(until_stopped(&mut self.stopping, job)) else {
            return Err(RepairFailure::new("the instance is stopping"));
        };

        let repaired = fetched?;
        repaired.sync(&mut self.disk).map_err(RepairFailure::new)?;

        match self.replica.replace_segment(generation, repaired.segment()) {
            Ok(true) => Ok(repaired.received_bytes()),
            Ok(false) => Err(RepairFailure::new("the log was truncated meanwhile")),
            Err(error) => Err(RepairFailure::new(error)),
        }
    }
}

/// Returns the result of `work`, or `None` if the instance is stopping.
async fn until_stopped<T>(
    stopping: &mut watch::Receiver<bool>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        _ = stopping.wait_for(|stopping| *stopping) => None,
        done = work => Some(done),
    }
}

/// Another replica, which may have the lost range.
struct Peer {
    target: RpcTarget,
    /// Why this replica cannot be reached. It is remembered, because each further attempt would
    /// delay a range.
    unreachable: Option<String>,
}

/// Returns the other replicas of the shard.
fn peers<'a>(replicas: impl Iterator<Item = &'a ReplicaInfo>, identity: &Identity) -> Vec<Peer> {
    let peers = replicas.filter(|replica| replica.instance != identity.instance);
    peers
        .map(|replica| RpcTarget {
            addresses: replica.addresses.clone(),
            cluster: identity.cluster,
            shard: identity.shard,
            instance: replica.instance,
            role: Role::Operator,
        })
        .map(|target| Peer { target, unreachable: None })
        .collect()
}

/// Fetches a range from the first replica that has it.
async fn fetch_from_peers(
    tls: Option<&Tls>,
    disk: &mut dyn Disk,
    identity: &Identity,
    range: &Range<Lsn>,
    peers: &mut [Peer],
) -> Result<RepairJob, RepairFailure> {
    let client = RpcClient::new(tls.cloned()).for_cluster(identity.cluster);
    let mut job = RepairJob::start(disk, identity.log, identity.segment_bytes, range.clone())
        .map_err(RepairFailure::new)?;
    let mut lost = 0;
    let mut reasons = Vec::new();

    for peer in peers.iter_mut() {
        match fetch_from(&client, &mut job, disk, peer).await {
            Ok(()) => return Ok(job),
            Err(error) => {
                if matches!(error, RepairError::AlsoCorrupt { .. }) {
                    lost += 1;
                }
                reasons.push(error.to_string());
            }
        }
        job.restart(disk).map_err(RepairFailure::new)?;
    }

    if reasons.is_empty() {
        reasons.push("there is no other replica".to_owned());
    }

    let is_lost_everywhere = lost > 0 && lost == peers.len();
    Err(RepairFailure { reason: reasons.join("; "), is_lost_everywhere })
}

async fn fetch_from(
    client: &RpcClient,
    job: &mut RepairJob,
    disk: &mut dyn Disk,
    peer: &mut Peer,
) -> Result<(), RepairError> {
    let Peer { target, unreachable } = peer;
    if let Some(reason) = unreachable {
        return Err(RepairError::Refused(reason.clone()));
    }

    let mut mark_unreachable = |cause: RpcError| {
        let reason = format!("another replica cannot be reached: {cause}");
        *unreachable = Some(reason.clone());
        RepairError::Refused(reason)
    };

    let connection = client.connect(target).await.map_err(&mut mark_unreachable)?;
    while let Some(range) = job.missing() {
        let request = TransferRequest::ReadBlocks { session: None, range };
        let answer = timeout(RESPONSE_TIMEOUT, connection.call(&request)).await;
        let answer = answer.unwrap_or(Err(RpcError::Timeout { limit: RESPONSE_TIMEOUT }));
        job.handle_response(disk, answer.map_err(&mut mark_unreachable)?)?;
    }
    Ok(())
}

/// The result of repairing the log of a stopped instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OfflineRepair {
    /// Ranges that were repaired.
    pub repaired_ranges: usize,
    /// Ranges that could not be repaired. Log recovery decides whether they held acknowledged data.
    pub unrepaired_ranges: usize,
    /// Bytes received from other replicas.
    pub moved_bytes: u64,
}

/// Why the log of a stopped instance was not repaired.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OfflineRepairError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Control(#[from] ControlError),
    #[error(transparent)]
    Repair(#[from] RepairError),
    #[error(transparent)]
    Log(#[from] outrigger_wal::Error),
    #[error("the log from LSN {} to {}: {reason}", range.start, range.end)]
    Unrepaired { range: Range<Lsn>, reason: String },
}

/// Repairs the log of a stopped instance from the replicas at `sources`, or from those that its
/// control file names. The caller must hold the lock of the data directory.
///
/// # Errors
/// Nothing could be repaired, or the disk failed.
pub(crate) async fn repair_offline(
    dir: &Path,
    sources: &[String],
    tls: Option<&Tls>,
) -> Result<OfflineRepair, OfflineRepairError> {
    let mut options = PlainOptions::new(dir.join(layout::LOG));
    options.instance_dir = Some(dir.to_owned());
    options.threads = 1;

    let mut disk = PlainDisk::open(options)?;
    let (_, control) = ControlFile::read(&mut disk.blocking())?;
    let identity = control.identity;
    let mut peers = peers(control.config.iter().flat_map(|config| &config.replicas), &identity);

    if !sources.is_empty() {
        let target = RpcTarget {
            addresses: sources.to_vec(),
            cluster: identity.cluster,
            shard: identity.shard,
            instance: outrigger_wal::InstanceId::default(),
            role: Role::Operator,
        };
        peers = vec![Peer { target, unreachable: None }];
    }

    let ranges = find_corrupt_ranges(&mut disk, identity.segment_bytes)?;
    let mut done = OfflineRepair { repaired_ranges: 0, unrepaired_ranges: 0, moved_bytes: 0 };
    let mut last_failure = None;

    for range in ranges {
        match fetch_from_peers(tls, &mut disk, &identity, &range, &mut peers).await {
            Ok(job) => {
                job.install(&mut disk)?;
                tracing::info!(from = %range.start, to = %range.end, "repaired a corrupt range of \
                                                                      the log");
                done.repaired_ranges += 1;
                done.moved_bytes += job.received_bytes();
            }
            Err(RepairFailure { reason, .. }) => {
                // A partial segment only takes space, so a failed cleanup is ignored.
                drop(RepairJob::discard(&mut disk));

                // An unacknowledged write may have left a hole in the torn tail, which no other
                // replica can fill. The ranges before it are repaired nevertheless.
                tracing::warn!(
                    from = %range.start, to = %range.end, %reason,
                    "a corrupt range of the log could not be repaired; start a replica that has \
                     it, or rebuild this one"
                );
                last_failure = Some(OfflineRepairError::Unrepaired { range, reason });
                done.unrepaired_ranges += 1;
            }
        }
    }

    if done.repaired_ranges == 0
        && let Some(failure) = last_failure
    {
        return Err(failure);
    }
    Ok(done)
}

/// Returns whether, as far as this directory knows, no other replica can take over from this
/// primary. Its log is then repaired before anything else. Otherwise an in-sync replica takes over,
/// and this log is repaired when the instance returns as a mirror.
pub(crate) fn is_sole_in_sync(dir: &Path) -> bool {
    let Ok(ControlFile { identity, config: Some(config), .. }) = Replica::read_control(dir) else {
        return false;
    };
    config.primary == identity.instance && config.members().count() <= 1
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    /// If only the current range were cancelled, an unresponsive mirror would delay each further
    /// one by seconds, and the instance would be killed.
    #[test]
    fn stopping_cancels_every_repair() -> Result<(), Error> {
        let runtime = crate::process::build_runtime()?;
        let (end, mut stopping) = watch::channel(false);
        assert_eq!(runtime.block_on(until_stopped(&mut stopping, ready(7))), Some(7));

        end.send_replace(true);
        for _ in 0..3 {
            let ended = runtime.block_on(async {
                tokio::select! {
                    biased;
                    done = until_stopped(&mut stopping, pending::<()>()) => done.is_none(),
                    () = ready(()) => false,
                }
            });
            assert!(ended, "the stop did not cancel the repair");
        }

        Ok(())
    }
}

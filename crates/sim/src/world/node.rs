//! A simulated instance: a disk and a store that survive crashes, and a process that does not.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use outrigger_replica::internals::{
    ControlFile, LinkId, LogCheck, ReplicaCore, Rules, recover_log,
};
use outrigger_replica::{ControlError, Identity};
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOutput, OpId};
use outrigger_wal::internals::{CreateOptions, create, recover};
use outrigger_wal::{
    ClusterId, DiskError, Error, InstanceId, LogId, Lsn, Micros, RecoveredLog, RunningHash, ShardId,
};

use super::clients::PendingWrite;
use super::plan::Plan;
use super::reads::PendingRead;
use super::rows::LibraryRows;
use super::slow_store::StoreDelays;
use super::store::Store;
use crate::checker::{Shadow, Verdict};
use crate::clock::NodeClock;
use crate::disk::{SimDisk, SimDiskOptions};

pub(crate) const CLUSTER: ClusterId = ClusterId(0xC1);
/// The shard of a world that has only one.
pub(crate) const SHARD: ShardId = ShardId(0);
pub(crate) const LOG: LogId = LogId(0x106);
pub(crate) const SEGMENT_BYTES: u64 = 1 << 20;

/// The ids of operations from synchronous callers start here.
const BLOCKING_OPS: u64 = u64::MAX / 2;

/// A completed disk operation.
pub(super) type Completion = (OpId, Result<DiskOutput, DiskError>);

pub(crate) const fn instance(node: usize) -> InstanceId {
    InstanceId(node as u128 + 1)
}

/// Identifies one process of a node, so that its events do not reach the next process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProcessId {
    pub(crate) node: usize,
    pub(crate) process_number: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NodeState {
    /// Its process runs, although it may not have opened its log yet.
    Up,
    /// Its process has exited and can start again.
    Down,
    /// It found corruption and refuses to start.
    Corrupt,
    /// It was not added to its group yet, or it is gone for good.
    Absent,
}

/// Disk operations whose interruptions are counted separately in the statistics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiskActivity {
    /// A segment is created, renamed or removed.
    SegmentFiles,
    ControlFile,
}

/// A process that has opened its log.
pub(crate) struct Process {
    pub(crate) core: ReplicaCore,
    /// When the scheduled events for the deadline of the core and for its disk are due.
    pub(super) deadline_at: Option<Micros>,
    pub(super) disk_at: Option<Micros>,
    pub(super) disk_activity: BTreeMap<OpId, DiskActivity>,
    pub(super) is_checkpointing: bool,
    pub(super) store_delays: StoreDelays,
    last_incoming: u64,
    /// Writes that are not committed yet.
    pub(super) writes: VecDeque<PendingWrite>,
    /// Committed writes that are not applied yet.
    pub(super) committed: VecDeque<PendingWrite>,
    pub(super) reads: VecDeque<PendingRead>,
}

impl Process {
    pub(super) fn new(core: ReplicaCore) -> Self {
        Self {
            core,
            deadline_at: None,
            disk_at: None,
            disk_activity: BTreeMap::new(),
            is_checkpointing: false,
            store_delays: StoreDelays::default(),
            last_incoming: 0,
            writes: VecDeque::new(),
            committed: VecDeque::new(),
            reads: VecDeque::new(),
        }
    }

    pub(super) const fn incoming_link(&mut self) -> LinkId {
        self.last_incoming += 2;
        LinkId(self.last_incoming)
    }
}

pub(crate) struct Node {
    pub(crate) identity: Identity,
    pub(crate) shard: usize,
    pub(crate) host: usize,
    pub(crate) disk: SimDisk,
    pub(crate) clock: NodeClock,
    pub(crate) store: Store,
    pub(crate) shadow: Shadow,
    /// The parent of each forced recovery, and the log that its fence has read. The disk may lose
    /// some of that afterwards.
    pub(crate) fenced_logs: BTreeMap<ClusterId, (ClusterId, Shadow)>,
    /// Whether its disk has ever gone back to an earlier state.
    pub(super) was_rolled_back: bool,
    /// Counts the exits of its process.
    pub(super) process_number: u64,
    pub(crate) state: NodeState,
    pub(crate) process: Option<Process>,
    pub(super) is_start_scheduled: bool,
}

/// An earlier state of a node's disk and store, with the checker's record of it.
pub(crate) struct DiskSnapshot {
    pub(crate) node: usize,
    pub(super) disk: SimDisk,
    pub(super) store: Store,
    pub(crate) shadow: Shadow,
}

/// Why a process did not open its log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    /// The disk failed or crashed. The node can try again.
    #[error("{0}")]
    Disk(DiskError),
    /// The node has found corruption that an injected fault explains.
    #[error("{0}")]
    Corrupt(String),
    /// Recovery broke a guarantee.
    #[error("{0}")]
    Violation(String),
}

/// The result of a truncation.
pub(super) struct Truncated {
    pub(super) log: Result<RecoveredLog, Error>,
    /// The operations of the core that completed meanwhile, such as those of the control file.
    pub(super) completions: Vec<Completion>,
    pub(super) verdict: Verdict,
}

impl Node {
    pub(super) fn new(identity: Identity, shard: usize, host: usize, disk_seed: u64) -> Self {
        Self {
            identity,
            shard,
            host,
            disk: SimDisk::new(SimDiskOptions::new(disk_seed)),
            clock: NodeClock::default(),
            store: Store::for_rows(LibraryRows::default()),
            shadow: Shadow::default(),
            fenced_logs: BTreeMap::new(),
            was_rolled_back: false,
            process_number: 0,
            state: NodeState::Down,
            process: None,
            is_start_scheduled: false,
        }
    }

    pub(super) fn create_files(&mut self, has_joined: bool) -> Verdict {
        let control = ControlFile { identity: self.identity, has_joined, ..ControlFile::default() };
        let disk = &mut self.disk;
        disk.set_immediate(true);
        let Identity { shard, log, segment_bytes, .. } = self.identity;
        create(disk, &CreateOptions::new(log, shard, segment_bytes))
            .map_err(|error| error.to_string())?;

        control.create(&mut disk.blocking()).map_err(|error| error.to_string())?;
        self.disk.set_immediate(false);
        Ok(())
    }

    /// Recovers the log. Returns the new core, and whether a torn tail was truncated.
    pub(super) fn open(
        &mut self,
        now: Micros,
        seed: u64,
        plan: &Plan,
    ) -> Result<(ReplicaCore, bool), OpenError> {
        self.disk = self.disk.reopen();
        self.disk.set_immediate(true);
        let opened = self.read_and_recover(plan.rules);
        self.disk.set_immediate(false);

        let ((generation, control), recovered) = opened?;
        self.check_recovered(&control, &recovered).map_err(OpenError::Violation)?;
        let mut options = plan.core.clone();
        options.store_runs_ahead &= self.store.has_rows();
        if options.store_runs_ahead {
            self.store.add_engine().map_err(OpenError::Violation)?;
        }

        let applied = self.store.checkpoint();
        let persisted = control.commit.lsn;
        let now = self.clock.node_now(now);
        let has_torn_tail = recovered.torn_tail.is_some();
        let control = (generation, control);
        let core = ReplicaCore::new(recovered, control, applied, seed, plan.rules, options, now);
        if core.commit() < persisted.min(core.log().end()) {
            return Err(OpenError::Violation(format!(
                "the commit LSN was {persisted}, but is {} after a restart",
                core.commit()
            )));
        }
        Ok((core, has_torn_tail))
    }

    fn read_and_recover(
        &mut self,
        rules: Rules,
    ) -> Result<((u64, ControlFile), RecoveredLog), OpenError> {
        let may_refuse = self.shadow.corrupt_block.is_some() || self.shadow.had_disk_errors;
        let (generation, mut control) =
            ControlFile::open(&mut self.disk.blocking()).map_err(|error| match error {
                ControlError::Io(fault) => OpenError::Disk(fault),
                other if may_refuse => OpenError::Corrupt(other.to_string()),
                other => OpenError::Violation(other.to_string()),
            })?;

        match recover_log(
            &mut self.disk,
            &mut control,
            self.store.checkpoint(),
            LogCheck::Recent,
            rules,
            None,
        ) {
            Ok(Some(recovered)) => Ok(((generation, control), recovered)),
            Ok(None) => Err(OpenError::Violation("the directory contains no log".to_owned())),
            Err(Error::Io(fault)) => Err(OpenError::Disk(fault)),
            Err(error)
                if may_refuse || (error.is_corruption() && self.lacks_acknowledged_log()) =>
            {
                Err(OpenError::Corrupt(error.to_string()))
            }
            Err(error) => Err(OpenError::Violation(format!("recovery failed: {error}"))),
        }
    }

    /// Returns whether its disk was rolled back and has not yet regained all of the lost log. A
    /// torn write of that log can reveal the loss to recovery, which then correctly reports
    /// corruption.
    pub(crate) fn lacks_acknowledged_log(&self) -> bool {
        self.was_rolled_back && self.shadow.durable < self.shadow.rolled_back_from
    }

    /// Checks the recovered state against the checker's record.
    fn check_recovered(&mut self, control: &ControlFile, recovered: &RecoveredLog) -> Verdict {
        let shadow = &mut self.shadow;
        if control.accepted_epoch().number < shadow.answered_epoch {
            return Err(format!(
                "the replica answered in epoch {}, but its control file has {} after a restart",
                shadow.answered_epoch,
                control.accepted_epoch()
            ));
        }

        if control.stepped_down_epoch.number < shadow.stepped_down_epoch {
            return Err(format!(
                "the replica stepped down in epoch {}, but its control file has {} after a restart",
                shadow.stepped_down_epoch, control.stepped_down_epoch
            ));
        }

        let durable = control.durable;
        let durable_floor =
            durable.valid_up_to(&control.epochs).min(durable.valid_up_to(&recovered.epochs));
        shadow.check_recovered(
            recovered,
            Lsn::ZERO,
            control.truncation.map(|pending| pending.to),
            durable_floor,
        )
    }

    /// Truncates the log of the running process and opens it again.
    pub(super) fn truncate_log(&mut self, at: Lsn, hash: Option<RunningHash>) -> Option<Truncated> {
        let core = &self.process.as_ref()?.core;
        let options = core.truncation_options(at, hash);

        let (log, completions) = ExclusiveDisk::run(&mut self.disk, |disk| recover(disk, &options));
        let log = log.and_then(|found| {
            found.ok_or_else(|| Error::NoLog { directory: "the simulated disk".to_owned() })
        });

        let verdict = match &log {
            Ok(recovered) => {
                let durable_floor = core.control().durable.valid_up_to(&recovered.epochs);
                let last_kept = at.min(recovered.end).0.saturating_sub(1);
                let read_from = Lsn(last_kept - last_kept % SEGMENT_BYTES);
                self.shadow.check_recovered(recovered, read_from, Some(at), durable_floor)
            }
            Err(_) => Ok(()),
        };
        Some(Truncated { log, completions, verdict })
    }
}

/// Collects the completions of other operations while one caller uses the disk synchronously.
pub(super) struct ExclusiveDisk<'a> {
    disk: &'a mut SimDisk,
    other_completions: Vec<Completion>,
}

impl ExclusiveDisk<'_> {
    /// Returns the result of `work`, and the operations of the core that completed meanwhile.
    pub(super) fn run<T>(
        disk: &mut SimDisk,
        work: impl FnOnce(&mut ExclusiveDisk<'_>) -> T,
    ) -> (T, Vec<Completion>) {
        disk.set_immediate(true);
        let mut exclusive = ExclusiveDisk { disk, other_completions: Vec::new() };
        let result = work(&mut exclusive);
        exclusive.disk.set_immediate(false);
        (result, exclusive.other_completions)
    }
}

impl Disk for ExclusiveDisk<'_> {
    fn submit(&mut self, op: OpId, io: outrigger_wal::internals::disk::DiskOp) {
        self.disk.submit(op, io);
    }

    fn reap(&mut self, wait: Option<Duration>, done: &mut Vec<Completion>) {
        let mut all = Vec::new();
        self.disk.reap(wait, &mut all);
        for (op, result) in all {
            if op.0 >= BLOCKING_OPS {
                done.push((op, result));
            } else {
                self.other_completions.push((op, result));
            }
        }
    }
}

//! A simulated instance: a disk and a store that survive crashes, and a process that does not.
//!
//! `actions` executes the actions of its replica core, `faults` injects its faults.

use std::collections::VecDeque;

use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::control::{ControlError, ControlFile, Identity};
use outrigger_replica::core::{CoreOptions, Input, LinkId, ReplicaCore};
use outrigger_replica::log_recovery::recover_log;
use outrigger_replica::rules::Rules;
use outrigger_wal::disk::{Disk, DiskError, DiskExt, DiskOutput, OpId};
use outrigger_wal::recover::{DurableMark, RecoverOptions, RecoveredLog, recover};
use outrigger_wal::{
    ClusterId, CreateOptions, Error, InstanceId, LogId, Lsn, Micros, RunningHash, ShardId, create,
};

use super::clients::PendingWrite;
use super::plan::Plan;
use super::queue::Life;
use super::store::Store;
use crate::checker::{Shadow, Verdict};
use crate::clock::NodeClock;
use crate::disk::SimDisk;

pub(crate) const CLUSTER: ClusterId = ClusterId(0xC1);
pub(crate) const SHARD: ShardId = ShardId(0);
pub(crate) const LOG: LogId = LogId(0x106);
pub(crate) const SEGMENT_BYTES: u64 = 1 << 20;

/// A completed disk operation.
type Completion = (OpId, Result<DiskOutput, DiskError>);

/// The ids of operations from synchronous callers start here.
const BLOCKING_OPS: u64 = u64::MAX / 2;

/// The state of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    /// Its process runs.
    Up,
    /// Its process has ended and can start again.
    Down,
    /// It found corruption and refuses to start.
    Corrupt,
    /// It was not added to its group yet, or it is gone for good.
    Absent,
}

/// A running process.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) core: ReplicaCore,
    pub(crate) deadline_at: Option<Micros>,
    pub(crate) disk_at: Option<Micros>,
    pub(crate) is_checkpointing: bool,
    next_incoming: u64,
    /// Writes that are not committed yet.
    pub(crate) writes: VecDeque<PendingWrite>,
    /// Committed writes that are not applied yet.
    pub(crate) committed: VecDeque<PendingWrite>,
    /// Inputs that arrived while the node was paused.
    pub(crate) inbox: VecDeque<Input>,
}

impl Process {
    pub(crate) fn incoming_link(&mut self) -> LinkId {
        self.next_incoming += 2;
        LinkId(self.next_incoming)
    }
}

/// The store of a simulated replica.
pub(crate) trait SimStore {
    /// Returns the LSN of its last checkpoint.
    fn checkpoint(&self) -> Lsn;
}

impl SimStore for Store {
    fn checkpoint(&self) -> Lsn {
        Self::checkpoint(self)
    }
}

/// A simulated instance.
pub(crate) struct Node<S = Store> {
    pub(crate) instance: InstanceId,
    pub(crate) identity: Identity,
    options: CoreOptions,
    pub(crate) disk: SimDisk,
    pub(crate) clock: NodeClock,
    pub(crate) store: S,
    pub(crate) shadow: Shadow,
    pub(crate) life: Life,
    pub(crate) state: NodeState,
    pub(crate) process: Option<Process>,
    pub(crate) is_start_scheduled: bool,
    /// An earlier state of disk and store, with the checker's record of it.
    pub(crate) snapshot: Option<(SimDisk, S, Shadow)>,
}

/// The result of starting a process.
pub(crate) enum OpenResult {
    /// The process runs. The flag tells whether a torn tail was truncated.
    Core(Box<ReplicaCore>, bool),
    /// The disk failed or crashed. The node can try again.
    DiskError(String),
    /// The log or control file is corrupt, and the node refuses to start.
    Corrupt(String),
    /// Recovery broke a guarantee.
    Violation(String),
}

pub(crate) fn instance(node: usize) -> InstanceId {
    InstanceId(node as u128 + 1)
}

pub(crate) fn core_options() -> CoreOptions {
    let mut options = CoreOptions::default();
    // Log that no consumer retains is removed at once, to exercise recycling.
    options.retain_bytes = 0;
    options.log.target_block_bytes = 64 << 10;
    options.log.max_write_bytes = 256 << 10;
    options.log.max_pending_bytes = 1 << 20;
    options.log.max_writes_in_flight = 4;
    options.log.tail_bytes = 256 << 10;
    options.join_lag_bytes = 128 << 10;
    options.window_bytes = 512 << 10;
    options.apply_bytes = 256 << 10;
    options
}

impl Node {
    pub(crate) fn new(node: usize, disk: SimDisk, plan: &Plan) -> Self {
        let identity = Identity {
            cluster: CLUSTER,
            shard: SHARD,
            instance: instance(node),
            log: LOG,
            segment_bytes: SEGMENT_BYTES,
        };
        let mut options = core_options();
        options.log.compress = plan.compress;
        if plan.group.is_some() {
            // Without base backups, a new node streams the log from its beginning.
            options.retain_bytes = u64::MAX / 4;
            options.startup_grace_millis = options.replica_grace_millis;
        }
        if plan.backlogs {
            options.log.max_write_bytes = u64::from(options.log.target_block_bytes);
        }
        Self::with_store(identity, options, disk, Store::new())
    }
}

impl<S: SimStore> Node<S> {
    /// Creates a node with this identity and store.
    pub(crate) fn with_store(
        identity: Identity,
        options: CoreOptions,
        disk: SimDisk,
        store: S,
    ) -> Self {
        Self {
            instance: identity.instance,
            identity,
            options,
            disk,
            clock: NodeClock::default(),
            store,
            shadow: Shadow::default(),
            life: 0,
            state: NodeState::Down,
            process: None,
            is_start_scheduled: false,
            snapshot: None,
        }
    }

    /// Creates the log and the control file.
    pub(crate) fn create_files(&mut self, in_sync: bool) -> Result<(), String> {
        let disk = &mut self.disk;
        disk.set_immediate(true);
        let Identity { shard, log, segment_bytes, .. } = self.identity;
        create(disk, &CreateOptions { log, shard, segment_bytes })
            .map_err(|error| error.to_string())?;
        let control = ControlFile { identity: self.identity, in_sync, ..ControlFile::default() };
        control.create(&mut disk.blocking()).map_err(|error| error.to_string())?;
        self.disk.set_immediate(false);
        Ok(())
    }

    /// Starts the process.
    pub(crate) fn open(&mut self, now: Micros, seed: u64, rules: Rules) -> OpenResult {
        self.disk = self.disk.reopen();
        self.disk.set_immediate(true);
        let opened = self.read_and_recover(rules);
        self.disk.set_immediate(false);
        let (control, recovered) = match opened {
            Ok(opened) => opened,
            Err(refused) => return refused,
        };
        if let Err(text) = self.check_recovered(&control.1, &recovered) {
            return OpenResult::Violation(text);
        }
        let applied = self.store.checkpoint();
        let persisted = control.1.commit.lsn;
        let now = self.clock.node_now(now);
        let torn = recovered.torn_tail.is_some();
        let options = self.options.clone();
        let core = ReplicaCore::new(recovered, control, applied, seed, rules, options, now);
        if core.commit() < persisted.min(core.log().end()) {
            return OpenResult::Violation(format!(
                "the commit LSN was {persisted}, but is {} after a restart",
                core.commit()
            ));
        }
        OpenResult::Core(Box::new(core), torn)
    }

    const fn may_refuse_to_open(&self) -> bool {
        self.shadow.corrupt_block.is_some() || self.shadow.had_disk_errors
    }

    fn read_and_recover(
        &mut self,
        rules: Rules,
    ) -> Result<((u64, ControlFile), RecoveredLog), OpenResult> {
        let mut control =
            ControlFile::open(&mut self.disk.blocking()).map_err(|error| match error {
                ControlError::Io(fault) => OpenResult::DiskError(fault.to_string()),
                other if self.may_refuse_to_open() => OpenResult::Corrupt(other.to_string()),
                other => OpenResult::Violation(other.to_string()),
            })?;
        match recover_log(&mut self.disk, &mut control.1, self.store.checkpoint(), rules, None) {
            Ok(Some(recovered)) => Ok((control, recovered)),
            Ok(None) => Err(OpenResult::Violation("the directory contains no log".to_owned())),
            Err(Error::Io(fault)) => Err(OpenResult::DiskError(fault.to_string())),
            Err(error) if self.may_refuse_to_open() => Err(OpenResult::Corrupt(error.to_string())),
            Err(error) => Err(OpenResult::Violation(format!("recovery failed: {error}"))),
        }
    }

    /// Checks the recovered state against the checker's record.
    fn check_recovered(
        &mut self,
        control: &ControlFile,
        recovered: &RecoveredLog,
    ) -> Result<(), String> {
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
        let promised =
            durable.valid_up_to(&control.epochs).min(durable.valid_up_to(&recovered.epochs));
        shadow.check_recovered(recovered, control.truncation.map(|cut| cut.to), promised)
    }

    pub(crate) fn start(&mut self, core: ReplicaCore) {
        self.shadow.commit = core.commit();
        self.process = Some(Process {
            core,
            deadline_at: None,
            disk_at: None,
            is_checkpointing: false,
            next_incoming: 0,
            writes: VecDeque::new(),
            committed: VecDeque::new(),
            inbox: VecDeque::new(),
        });
        self.state = NodeState::Up;
    }

    /// Truncates the log at `truncate_at` and opens it again. Returns completions of other
    /// operations, such as those of the control file, for the core.
    pub(crate) fn truncate_log(
        &mut self,
        truncate_at: Lsn,
        hash: Option<RunningHash>,
    ) -> (Result<RecoveredLog, Error>, Vec<Completion>, Verdict) {
        let Some(process) = &self.process else { return (Err(Error::Closed), Vec::new(), Ok(())) };
        let core = &process.core;
        let options = RecoverOptions {
            truncate_at: Some(truncate_at),
            truncate_hash: hash,
            ..core.control().recover_options(core.checkpointed())
        };
        self.disk.set_immediate(true);
        let mut exclusive = ExclusiveDisk { disk: &mut self.disk, other_completions: Vec::new() };
        let result = recover(&mut exclusive, &options);
        let kept = exclusive.other_completions;
        self.disk.set_immediate(false);
        let result = result.and_then(|found| {
            found.ok_or_else(|| Error::NoLog { folder: "the simulated disk".to_owned() })
        });
        let verdict = result.as_ref().map_or(Ok(()), |recovered| {
            let promised = self.durable_mark().valid_up_to(&recovered.epochs);
            self.shadow.check_recovered(recovered, Some(truncate_at), promised)
        });
        (result, kept, verdict)
    }

    pub(crate) fn is_serving(&self) -> bool {
        let core = self.process.as_ref().map(|process| &process.core);
        !self.clock.is_paused() && core.is_some_and(|core| core.serving_epoch().is_some())
    }

    /// Returns the durable mark in the current control file.
    fn durable_mark(&self) -> DurableMark {
        self.process.as_ref().map_or(DurableMark::default(), |p| p.core.control().durable)
    }

    pub(crate) fn config(&self) -> Option<&ShardConfig> {
        self.process.as_ref().and_then(|process| process.core.config()).map(AsRef::as_ref)
    }
}

/// Collects the completions of other operations while one caller uses the disk synchronously.
struct ExclusiveDisk<'a> {
    disk: &'a mut SimDisk,
    other_completions: Vec<Completion>,
}

impl Disk for ExclusiveDisk<'_> {
    fn submit(&mut self, op: OpId, io: outrigger_wal::disk::DiskOp) {
        self.disk.submit(op, io);
    }

    fn reap(
        &mut self,
        wait: Option<Micros>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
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

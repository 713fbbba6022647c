//! One replica of the model: the production core, and a disk of whole blocks and whole control
//! files.
//!
//! A crash leaves a prefix of the blocks, and the production recovery reads it back. `world`
//! delivers its messages.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use outrigger_replica::internals::{
    ControlFile, CoreOptions, LinkId, LogCheck, ReplicaCore, Rules, recover_log,
};
use outrigger_replica::{ControlError, Identity};
use outrigger_wal::internals::disk::{DiskExt, DiskOp, MemoryDisk, OpId};
use outrigger_wal::internals::{CreateOptions, RecoverOptions, create, recover};
use outrigger_wal::{
    Block, ClusterId, Error, FileId, InstanceId, LogId, Lsn, Micros, RecoveredLog, RunningHash,
    ShardId,
};

pub(super) const CLUSTER: ClusterId = ClusterId(0xC1);
pub(super) const SHARD: ShardId = ShardId(0);
const LOG: LogId = LogId(0x106);
const SEGMENT_BYTES: u64 = 1 << 20;
/// The constant time of the model.
pub(super) const NOW: Micros = Micros(1 << 40);
const INSTANCES: [InstanceId; 3] = [InstanceId(1), InstanceId(2), InstanceId(3)];

pub(super) fn instance(node: usize) -> InstanceId {
    INSTANCES.get(node).copied().unwrap_or_default()
}

pub(super) fn node_of(instance: InstanceId) -> Option<usize> {
    INSTANCES.iter().position(|known| *known == instance)
}

/// A disk operation in flight.
#[derive(Clone, Debug)]
pub(super) enum Pending {
    /// Consecutive blocks.
    Blocks(OpId, Vec<Block>),
    /// A control file for one slot.
    ControlSlot(OpId, Bytes),
    /// A truncation of the log, followed by its recovery.
    TruncateLog(Lsn, Option<RunningHash>),
}

/// The data that survives a crash.
#[derive(Clone, Debug)]
pub(super) struct DurableState {
    /// The newest complete control file.
    control: Bytes,
    /// The fingerprint of the control file.
    control_fingerprint: u64,
    pub(super) blocks: Vec<Block>,
}

impl DurableState {
    pub(super) fn write_control(&mut self, bytes: Bytes) {
        // The fingerprint leaves out the generation, which only grows, and the slots, which only
        // retain log.
        if let Ok((_, mut control)) = ControlFile::decode(&bytes) {
            control.slots.clear();
            // The copy of the configuration in the control file influences no decision of the core.
            control.config = None;
            let mut hasher = DefaultHasher::new();
            control.encode(0).hash(&mut hasher);
            self.control_fingerprint = hasher.finish();
        }
        self.control = bytes;
    }
}

/// One replica.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) core: Option<ReplicaCore>,
    pub(super) durable: DurableState,
    pub(super) pending: VecDeque<Pending>,
    /// The number of process starts.
    pub(super) starts: u64,
    /// The connections that the replica is dialling, by the node at their other end.
    pub(super) dialling: [Option<LinkId>; INSTANCES.len()],
    last_incoming_link: u64,
    /// The fingerprint of all fields above.
    pub(super) fingerprint: u64,
}

impl Clone for Node {
    fn clone(&self) -> Self {
        Self {
            core: self.core.as_ref().map(ReplicaCore::duplicate),
            durable: self.durable.clone(),
            pending: self.pending.clone(),
            ..*self
        }
    }
}

/// The description of a violation.
pub(super) type ModelError = String;

/// A selection among the two kinds of writes: blocks of the log, and the control file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WriteKinds {
    pub(super) blocks: bool,
    pub(super) control: bool,
}

impl Node {
    pub(super) fn new(node: usize) -> Self {
        let identity = Identity {
            cluster: CLUSTER,
            shard: SHARD,
            instance: instance(node),
            log: LOG,
            segment_bytes: SEGMENT_BYTES,
        };

        let control =
            ControlFile { identity, has_joined: true, ..ControlFile::default() }.encode(1);
        Self {
            core: None,
            durable: DurableState { control, control_fingerprint: 0, blocks: Vec::new() },
            pending: VecDeque::new(),
            starts: 0,
            dialling: Default::default(),
            last_incoming_link: 0,
            fingerprint: 0,
        }
    }

    pub(super) fn incoming_link(&mut self) -> LinkId {
        self.last_incoming_link += 2;
        LinkId(self.last_incoming_link)
    }

    /// Starts the process on the durable data.
    pub(super) fn start(&mut self, rules: Rules) -> Result<(), ModelError> {
        let mut disk = self.disk(None)?;
        let (generation, mut control) = ControlFile::open(&mut disk.blocking())
            .map_err(|error: ControlError| error.to_string())?;
        let recovered =
            recover_log(&mut disk, &mut control, Lsn::ZERO, LogCheck::Recent, rules, None);
        let recovered = recovered.map_err(|error| error.to_string())?.ok_or("no log")?;
        self.durable.blocks.retain(|block| block.end() <= recovered.end);
        self.starts += 1;

        let control = (generation, control);
        let core = ReplicaCore::new(recovered, control, Lsn::ZERO, 0, rules, core_options(), NOW);
        self.core = Some(core);
        Ok(())
    }

    /// Truncates the log and recovers it again.
    pub(super) fn truncate_log(
        &mut self,
        truncate_at: Lsn,
        hash: Option<RunningHash>,
    ) -> Result<Result<RecoveredLog, Error>, ModelError> {
        let Some(core) = &self.core else { return Ok(Err(Error::Closed)) };
        let options = core
            .control()
            .recover_options(core.checkpointed())
            .with_truncate_at(Some(truncate_at))
            .with_truncate_hash(hash);

        let mut disk = self.disk(Some(&options))?;
        let recovered = recover(&mut disk, &options);
        let recovered = recovered.and_then(|found| {
            found.ok_or_else(|| Error::NoLog { directory: "the disk of the model".to_owned() })
        });
        if let Ok(recovered) = &recovered {
            self.durable.blocks.retain(|block| block.end() <= recovered.end);
        }
        Ok(recovered)
    }

    /// Creates a disk with all durable data for the production recovery.
    fn disk(&self, truncating: Option<&RecoverOptions>) -> Result<MemoryDisk, ModelError> {
        let mut disk = MemoryDisk::new();
        let options = CreateOptions::new(LOG, SHARD, SEGMENT_BYTES);
        create(&mut disk, &options).map_err(|error| error.to_string())?;

        let mut blocking = disk.blocking();
        let mut write = |file, at, part: &Bytes| {
            let io = DiskOp::Write { file, at, parts: vec![part.clone()], dsync: true };
            blocking.run(io).map_err(|error| error.to_string())
        };
        for block in &self.durable.blocks {
            write(FileId::Segment(0), block.lsn().0, block.stored())?;
        }

        if truncating.is_none() {
            for slot in [FileId::Control(0), FileId::Control(1)] {
                blocking
                    .replace(FileId::ControlNew, slot, self.durable.control.clone())
                    .map_err(|error| error.to_string())?;
            }
        }
        Ok(disk)
    }

    /// Crashes the process. Of the writes in flight, only those that are `kept` become durable.
    pub(super) fn crash(&mut self, kept: WriteKinds) {
        for pending in std::mem::take(&mut self.pending) {
            match pending {
                Pending::Blocks(_, blocks) if kept.blocks => self.durable.blocks.extend(blocks),
                Pending::ControlSlot(_, bytes) if kept.control => self.durable.write_control(bytes),
                _ => {}
            }
        }

        self.core = None;
        self.dialling = Default::default();
    }

    /// Returns the kinds of writes that are in flight.
    pub(super) fn unsynced(&self) -> WriteKinds {
        let any = |which: fn(&Pending) -> bool| self.pending.iter().any(which);
        WriteKinds {
            blocks: any(|pending| matches!(pending, Pending::Blocks(..))),
            control: any(|pending| matches!(pending, Pending::ControlSlot(..))),
        }
    }

    /// Returns the blocks in a write.
    pub(super) fn blocks_of(
        segment: u64,
        at: u64,
        parts: &[Bytes],
    ) -> Result<Vec<Block>, ModelError> {
        let mut lsn = Lsn(segment * SEGMENT_BYTES + at);
        let mut blocks: Vec<Block> = Vec::new();
        for part in parts {
            // Padding, and the zeros that prepare the pages after a write, can be parts of their own.
            if part.iter().all(|byte| *byte == 0) {
                continue;
            }

            let block =
                Block::open(part.clone(), lsn, LOG).map_err(|error| format!("{error:?}"))?;
            lsn = block.end();
            blocks.push(block);
        }

        Ok(blocks)
    }

    /// Returns up to `len` stored bytes from an LSN on.
    pub(super) fn bytes(&self, from: u64, len: u32) -> Bytes {
        let mut bytes = BytesMut::new();
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        for block in self.durable.blocks.iter().filter(|block| block.lsn().0 >= from) {
            if bytes.len() >= len {
                break;
            }
            let extent = usize::try_from(block.end().0 - block.lsn().0).unwrap_or(0);
            let end = bytes.len() + extent;
            bytes.extend_from_slice(block.stored());
            bytes.resize(end, 0);
        }

        bytes.truncate(len);
        bytes.freeze()
    }

    /// Returns the running hash of the durable log at a block boundary.
    pub(super) fn hash_at(&self, lsn: Lsn) -> Option<RunningHash> {
        if lsn == Lsn::ZERO {
            return Some(RunningHash::default());
        }
        let found = self.durable.blocks.iter().rev().find(|block| block.end() == lsn);
        found.map(Block::hash_after)
    }

    pub(super) fn durable_end(&self) -> Lsn {
        self.durable.blocks.last().map_or(Lsn::ZERO, Block::end)
    }

    /// Updates the fingerprint of everything that determines the future of this replica.
    pub(super) fn update_fingerprint(&mut self) {
        let mut hasher = DefaultHasher::new();
        self.starts.hash(&mut hasher);
        for dial in &mut self.dialling {
            dial.take_if(|link| self.core.as_ref().is_none_or(|core| core.link_kind(*link) != 1));
            dial.is_some().hash(&mut hasher);
        }

        for pending in &self.pending {
            match pending {
                Pending::Blocks(_, blocks) => {
                    blocks.last().map(|block| block.hash_after().0).hash(&mut hasher);
                }
                Pending::ControlSlot(_, bytes) => bytes.hash(&mut hasher),
                Pending::TruncateLog(truncation, hash) => {
                    (truncation, hash.map(|hash| hash.0)).hash(&mut hasher)
                }
            }
        }

        match &self.core {
            Some(core) => core.fingerprint(&mut hasher),
            None => self.durable.blocks.last().map(|block| block.hash_after().0).hash(&mut hasher),
        }

        self.durable.control_fingerprint.hash(&mut hasher);
        self.fingerprint = hasher.finish();
    }
}

/// Commits are sent at once. All other timers wait until the model lets them expire.
fn core_options() -> CoreOptions {
    let mut options = CoreOptions::default();
    options.commit_notice_delay = Duration::ZERO;
    options.log.idle_time = Duration::from_micros(u64::MAX / 4);
    options
}

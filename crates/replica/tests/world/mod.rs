//! Test support: a single replica over a disk in memory, stepped by the test.
#![allow(dead_code, reason = "each test file uses its part")]

use std::time::Duration;

use bytes::Bytes;
use outrigger_net::{
    Capabilities, ConfigVersion, Envelope, History, Message, MinInSync, ReplicaInfo, ReplicaKind,
    Role as PeerRole, ShardConfig,
};
use outrigger_replica::internals::{
    Action, ControlFile, CoreOptions, Input, LinkId, ReplicaCore, Rules,
};
use outrigger_replica::{Identity, Role};
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, MemoryDisk, OpId};
use outrigger_wal::internals::{CreateOptions, create, recover};
use outrigger_wal::{
    ClusterId, DurableMark, Epoch, FileId, InstanceId, LogId, Lsn, Micros, ShardId,
};

pub(crate) const CLUSTER: ClusterId = ClusterId(9);
pub(crate) const SHARD: ShardId = ShardId(0);
pub(crate) const LOG: LogId = LogId(77);
pub(crate) const ME: InstanceId = InstanceId(1);
pub(crate) const PEER: InstanceId = InstanceId(2);

/// The peer connects as the primary.
pub(crate) fn hello() -> Message {
    Message::Hello {
        role: PeerRole::Primary,
        from: PEER,
        to: ME,
        log: LOG,
        capabilities: Capabilities::CURRENT,
        history: History::default(),
    }
}

/// A replica over a disk in memory. Its actions towards others are recorded.
pub(crate) struct World {
    pub(crate) core: ReplicaCore,
    disk: MemoryDisk,
    now: u64,
    pub(crate) actions: Vec<Action>,
    /// Reads are held back in `held`.
    pub(crate) delays_reads: bool,
    /// Writes of the control file are held back in `held`.
    pub(crate) delays_slots: bool,
    pub(crate) held: Vec<(OpId, DiskOp)>,
    /// Number of writes to slots of the control file.
    pub(crate) slots_written: usize,
}

impl World {
    /// Returns a replica that has just started. Written blocks do not stay in memory.
    pub(crate) fn started() -> Self {
        Self::started_with_tail(0)
    }

    /// Returns a replica that has just started. The last `tail_bytes` of its log stay in memory.
    pub(crate) fn started_with_tail(tail_bytes: u64) -> Self {
        let mut disk = MemoryDisk::new();
        let segment_bytes = 1 << 20;
        create(&mut disk, &CreateOptions::new(LOG, SHARD, segment_bytes)).unwrap();

        let identity =
            Identity { cluster: CLUSTER, shard: SHARD, instance: ME, log: LOG, segment_bytes };
        let control = ControlFile { identity, has_joined: true, ..ControlFile::default() };
        control.create(&mut disk.blocking()).unwrap();
        Self::opened(disk, tail_bytes)
    }

    /// Kills the process, and starts another one with the same disk.
    pub(crate) fn restarted(self) -> Self {
        Self::opened(self.disk, 0)
    }

    fn opened(mut disk: MemoryDisk, tail_bytes: u64) -> Self {
        let control = ControlFile::open(&mut disk.blocking()).unwrap();
        let options = control.1.recover_options(Lsn::ZERO);
        let recovered = recover(&mut disk, &options).unwrap().unwrap();
        let mut options = CoreOptions::default();
        options.log.tail_bytes = tail_bytes;

        let core =
            ReplicaCore::new(recovered, control, Lsn::ZERO, 3, Rules::all(), options, Micros(1));
        Self {
            core,
            disk,
            now: 1,
            actions: Vec::new(),
            delays_reads: false,
            delays_slots: false,
            held: Vec::new(),
            slots_written: 0,
        }
    }

    /// Makes the replica the primary, so that it proposes an epoch. Returns the proposal.
    pub(crate) fn propose_epoch(&mut self) -> ShardConfig {
        self.propose_epoch_at(&[])
    }

    /// Does the same, with replicas at these addresses.
    fn propose_epoch_at(&mut self, addresses: &[&str]) -> ShardConfig {
        let replica = |instance| ReplicaInfo {
            instance,
            addresses: addresses.iter().map(|at| (*at).to_owned()).collect(),
            is_member: instance == ME,
            excluded: false,
            kind: ReplicaKind::Full,
            durable: DurableMark::NONE,
            command_version: 0,
        };

        let config = ShardConfig {
            version: ConfigVersion(1),
            epoch: Epoch::NONE,
            primary: ME,
            replicas: vec![replica(ME), replica(PEER)],
            min_in_sync: MinInSync::One,
            recheck_epoch: 0,
            accepted_loss: None,
            commit: DurableMark::NONE,
        };
        self.give(Input::Config { config, coordinator_epoch: 1 });

        let asked = self.actions.iter().find_map(|out| match out {
            Action::SwapConfig { new, .. } => Some(new.clone()),
            _ => None,
        });
        asked.unwrap()
    }

    /// Returns a primary. Its log has some blocks of three pages each, none of them in memory.
    pub(crate) fn primary_with_blocks() -> Self {
        let mut world = Self::started();
        let asked = world.propose_epoch();
        world.give(Input::Config { config: asked, coordinator_epoch: 1 });
        assert_eq!(world.core.role(), Role::Primary);

        for _ in 0..4 {
            assert!(world.core.appender().append_batch(&[&[7; 9_000]]).is_ok());
            world.give(Input::Tick);
        }

        assert!(world.core.serving_epoch().is_some());
        world
    }

    /// Returns a primary whose replicas have two addresses each.
    pub(crate) fn primary_with_two_paths() -> Self {
        let mut world = Self::started_with_tail(8 << 20);
        let asked = world.propose_epoch_at(&["10.0.0.2:1", "10.0.1.2:1"]);
        world.give(Input::Config { config: asked, coordinator_epoch: 1 });
        assert!(world.core.serving_epoch().is_some());
        world
    }

    /// Lets time pass.
    pub(crate) const fn pass(&mut self, span: Duration) {
        self.now = Micros(self.now).plus(span).0;
    }

    /// Passes an event to the replica, and performs the resulting work on the disk and in the
    /// store.
    pub(crate) fn give(&mut self, event: Input) {
        let mut events = vec![event];
        let mut steps = 0;
        while let Some(event) = events.pop() {
            self.now += 10;
            steps += 1;
            assert!(steps < 10_000, "the replica never becomes idle");

            let mut out = Vec::new();
            self.core.step(Micros(self.now), event, &mut out);
            for out in out {
                match out {
                    Action::Io(op, io @ DiskOp::Read { .. }) if self.delays_reads => {
                        self.held.push((op, io));
                    }
                    Action::Io(op, io) => {
                        let is_slot = matches!(&io, DiskOp::Write { file: FileId::Control(_), .. });
                        self.slots_written += usize::from(is_slot);
                        if is_slot && self.delays_slots {
                            self.held.push((op, io));
                        } else {
                            self.disk.submit(op, io);
                        }
                    }
                    Action::Apply(blocks) => {
                        events.extend(blocks.last().map(|block| Input::Applied(block.end())));
                    }
                    other => self.actions.push(other),
                }
            }

            let mut done = Vec::new();
            self.disk.reap(None, &mut done);
            events.extend(done.into_iter().map(|(op, result)| Input::Io(op, result)));
        }
    }

    /// Performs everything that was held back.
    pub(crate) fn release(&mut self) {
        self.delays_reads = false;
        self.delays_slots = false;
        self.held.drain(..).for_each(|(op, io)| self.disk.submit(op, io));
        self.give(Input::Tick);
    }

    /// Carries out the truncation that the replica has marked in its control file.
    pub(crate) fn truncate(&mut self) {
        let options = self.core.control().recover_options(Lsn::ZERO);
        let recovered = recover(&mut self.disk, &options).unwrap().unwrap();
        assert!(recovered.truncated.is_some());
        self.give(Input::LogTruncated(Box::new(Ok(recovered))));
    }

    pub(crate) fn hear(&mut self, link: LinkId, envelope: Envelope, message: Message) {
        self.give(Input::Frame { link, envelope, message, body: Bytes::new() });
    }

    /// Returns a position inside the last block.
    pub(crate) fn within(&self) -> Lsn {
        Lsn(self.core.log().end().0 - 8192)
    }

    pub(crate) fn history(&self, end: Lsn) -> History {
        History { epochs: self.core.log().epochs().to_vec(), end, ..History::default() }
    }
}

//! Test support: two replicas over disks in memory, with a configuration store and a network. A
//! test can stall a disk, a store or a connection.
#![allow(dead_code, reason = "each test file uses its part")]

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use outrigger_net::{ConfigVersion, Message, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::Identity;
use outrigger_replica::internals::{
    Action, ControlFile, CoreOptions, Event, Input, LinkId, ReplicaCore, Rules,
};
use outrigger_wal::internals::disk::{Disk, DiskExt, MemoryDisk};
use outrigger_wal::internals::{CreateOptions, RecoverOptions, create, recover};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, LogId, Lsn, Micros, ShardId};

const CLUSTER: ClusterId = ClusterId(9);
const SHARD: ShardId = ShardId(0);
const LOG: LogId = LogId(77);
const SEGMENT_BYTES: u64 = 1 << 20;

/// Index of the first primary.
pub(crate) const A: usize = 0;
/// Index of its mirror.
pub(crate) const B: usize = 1;

const fn instance(at: usize) -> InstanceId {
    InstanceId(at as u128 + 1)
}

/// A replica, and the state of its environment.
pub(crate) struct Side {
    pub(crate) core: ReplicaCore,
    disk: MemoryDisk,
    /// Completions of its disk are held back.
    pub(crate) disk_stalled: bool,
    /// Its store applies nothing.
    pub(crate) store_stalled: bool,
    /// It cannot reach the configuration store, and gets no configuration.
    pub(crate) config_store_unreachable: bool,
    /// It can reach the configuration store, but gets no configuration.
    pub(crate) deaf: bool,
    /// Messages of the other replica are held back.
    pub(crate) late: bool,
    coming: VecDeque<Input>,
    held: VecDeque<Input>,
    pub(crate) events: Vec<Event>,
    pub(crate) actions: Vec<Action>,
}

impl Side {
    /// Returns the messages that are held back.
    pub(crate) fn coming(&self) -> impl Iterator<Item = &Message> {
        self.coming.iter().filter_map(|event| match event {
            Input::Frame { message, .. } => Some(message),
            _ => None,
        })
    }
}

/// Two replicas of one shard.
pub(crate) struct Pair {
    pub(crate) sides: [Side; 2],
    pub(crate) config: ShardConfig,
    now: u64,
    next_link: u64,
    /// Maps each end of a connection to the other end.
    ends: BTreeMap<(usize, LinkId), (usize, LinkId)>,
    due: VecDeque<(usize, Input)>,
    /// Messages between the two are lost, without an error.
    pub(crate) cut: bool,
}

fn side(at: usize) -> Side {
    let mut disk = MemoryDisk::new();
    create(&mut disk, &CreateOptions::new(LOG, SHARD, SEGMENT_BYTES)).unwrap();

    let identity = Identity {
        cluster: CLUSTER,
        shard: SHARD,
        instance: instance(at),
        log: LOG,
        segment_bytes: SEGMENT_BYTES,
    };

    let control = ControlFile { identity, ..ControlFile::default() };
    control.create(&mut disk.blocking()).unwrap();
    let control = ControlFile::open(&mut disk.blocking()).unwrap();
    let options = RecoverOptions::default()
        .with_log(Some(LOG))
        .with_shard(Some(SHARD))
        .with_segment_bytes(Some(SEGMENT_BYTES))
        .with_instance(instance(at))
        .with_evidence(control.1.durability_evidence());

    let recovered = recover(&mut disk, &options).unwrap().unwrap();
    let seed = at as u64 + 3;
    let rules = Rules::all();
    let options = CoreOptions::default();
    let core = ReplicaCore::new(recovered, control, Lsn::ZERO, seed, rules, options, Micros(1));
    Side {
        core,
        disk,
        disk_stalled: false,
        store_stalled: false,
        config_store_unreachable: false,
        deaf: false,
        late: false,
        coming: VecDeque::new(),
        held: VecDeque::new(),
        events: Vec::new(),
        actions: Vec::new(),
    }
}

impl Pair {
    /// Returns a pair with A as the primary, and B in sync.
    pub(crate) fn in_sync() -> Self {
        let mut pair = Self::apart();
        pair.cut = false;
        pair.until(|pair| {
            // A knows that B is in sync.
            let known = pair.sides[A].core.config().cloned();
            known.is_some_and(|config| config.is_member(instance(B)))
        });
        pair
    }

    /// Returns a pair with A as the primary, alone and without a connection to B.
    pub(crate) fn apart() -> Self {
        let replica = |at| ReplicaInfo {
            instance: instance(at),
            addresses: vec![at.to_string()],
            is_member: at == A,
            excluded: false,
            kind: ReplicaKind::Full,
            durable: DurableMark::NONE,
            command_version: 0,
        };

        let config = ShardConfig {
            version: ConfigVersion(1),
            epoch: Epoch::NONE,
            primary: instance(A),
            replicas: vec![replica(A), replica(B)],
            min_in_sync: MinInSync::One,
            recheck_epoch: 0,
            accepted_loss: None,
            commit: DurableMark::NONE,
        };

        let mut pair = Self {
            sides: [side(A), side(B)],
            config,
            now: 1,
            next_link: 2,
            ends: BTreeMap::new(),
            due: VecDeque::new(),
            cut: true,
        };
        pair.tell();
        pair.until(|pair| pair.sides[A].core.serving_epoch().is_some());
        pair
    }

    /// Sends the current configuration to all replicas that can be reached.
    pub(crate) fn tell(&mut self) {
        self.push_config();
        self.run();
    }

    /// Makes B the primary in the configuration, and waits until it serves.
    pub(crate) fn promote_b(&mut self) {
        self.config.version = self.config.version.next();
        self.config.epoch = Epoch { number: self.config.epoch.number + 1, nonce: 22 };
        self.config.primary = instance(B);
        self.tell();
        self.until(|pair| pair.sides[B].core.serving_epoch().is_some());
    }

    /// Appends a record on one side. Returns its end.
    pub(crate) fn append(&mut self, at: usize) -> Lsn {
        let appended = self.sides[at].core.appender().append_batch(&[&[7; 100]]).unwrap();
        self.give(at, Input::Tick);
        appended.end
    }

    /// Ends the stall of a disk or a store.
    pub(crate) fn resume(&mut self, at: usize) {
        let side = &mut self.sides[at];
        side.disk_stalled = false;
        side.store_stalled = false;
        let held = std::mem::take(&mut side.held);
        self.due.extend(held.into_iter().map(|event| (at, event)));
        self.run();
    }

    pub(crate) fn give(&mut self, at: usize, event: Input) {
        self.due.push_back((at, event));
        self.run();
    }

    /// Lets time pass in steps of a millisecond.
    pub(crate) fn pass(&mut self, span: Duration) {
        for _ in 0..span.as_millis() {
            self.now += 1000;
            for at in [A, B] {
                self.due.push_back((at, Input::Tick));
            }
            self.run();
        }
    }

    pub(crate) fn until(&mut self, done: impl Fn(&Self) -> bool) {
        for _ in 0..20_000 {
            if done(self) {
                return;
            }
            self.pass(Duration::from_millis(1));
        }
        panic!("the condition is never met: {:?}", self.sides.each_ref().map(|side| &side.events));
    }

    fn push_config(&mut self) {
        for at in [A, B] {
            let config = self.config.clone();
            if !self.sides[at].config_store_unreachable && !self.sides[at].deaf {
                self.due.push_back((at, Input::Config { config, coordinator_epoch: 1 }));
            }
        }
    }

    fn arrive(&mut self, at: usize, event: Input) {
        if self.sides[at].late {
            self.sides[at].coming.push_back(event);
        } else {
            self.due.push_back((at, event));
        }
    }

    /// Delivers the messages that were held back, in their order.
    pub(crate) fn deliver(&mut self, at: usize) {
        self.sides[at].late = false;
        let coming = std::mem::take(&mut self.sides[at].coming);
        self.due.extend(coming.into_iter().map(|event| (at, event)));
        self.run();
    }

    fn run(&mut self) {
        while let Some((at, event)) = self.due.pop_front() {
            self.now += 1;
            let mut out = Vec::new();
            self.sides[at].core.step(Micros(self.now), event, &mut out);

            for action in out {
                self.carry_out(at, action);
            }

            let side = &mut self.sides[at];
            let mut done = Vec::new();
            side.disk.reap(None, &mut done);

            for (op, result) in done {
                if side.disk_stalled {
                    side.held.push_back(Input::Io(op, result));
                } else {
                    self.due.push_back((at, Input::Io(op, result)));
                }
            }
        }
    }

    fn carry_out(&mut self, at: usize, action: Action) {
        let other = 1 - at;
        match action {
            Action::Io(op, io) => self.sides[at].disk.submit(op, io),
            Action::Apply(blocks) => {
                let Some(last) = blocks.last() else { return };
                let applied = Input::Applied(last.end());
                if self.sides[at].store_stalled {
                    self.sides[at].held.push_back(applied);
                } else {
                    self.due.push_back((at, applied));
                }
            }
            Action::Dial { link, .. } if self.cut => self.due.push_back((at, Input::Closed(link))),
            Action::Dial { link, .. } => {
                let theirs = LinkId(self.next_link);
                self.next_link += 2;
                self.ends.insert((at, link), (other, theirs));
                self.ends.insert((other, theirs), (at, link));
                self.due.push_back((at, Input::Connected(link)));
            }
            Action::Send { link, envelope, message, body } => {
                if !self.cut
                    && let Some((to, link)) = self.ends.get(&(at, link))
                {
                    let mut bytes = BytesMut::new();
                    body.iter().for_each(|part| bytes.extend_from_slice(part));
                    let to = *to;
                    let link = *link;
                    let body: Bytes = bytes.freeze();
                    self.arrive(to, Input::Frame { link, envelope, message, body });
                }
            }
            Action::Hangup(link) => {
                if let Some(end) = self.ends.remove(&(at, link)) {
                    self.ends.remove(&end);
                    if !self.cut {
                        self.arrive(end.0, Input::Closed(end.1));
                    }
                }
            }
            Action::ReadConfig
                if !self.sides[at].config_store_unreachable && !self.sides[at].deaf =>
            {
                let config = self.config.clone();
                self.due.push_back((at, Input::Config { config, coordinator_epoch: 1 }));
            }
            Action::SwapConfig { expected, new } if !self.sides[at].config_store_unreachable => {
                if self.config.version == expected {
                    self.config = new;
                }
                self.push_config();
            }
            Action::Event(event) => self.sides[at].events.push(event),
            other => self.sides[at].actions.push(other),
        }
    }
}

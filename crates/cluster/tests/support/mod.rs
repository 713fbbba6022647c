//! Shared helpers: ids, configurations, a log in memory, and a coordinator with its catalog.

#![allow(dead_code, reason = "each test uses a part of it")]

#[path = "../../../replica/tests/configs/mod.rs"]
mod configs;
pub(crate) mod fleet;
pub(crate) mod operations;

pub(crate) use self::configs::{
    A, B, C, CLUSTER, epoch, in_sync_replica, next, out_of_sync_replica, pair,
};

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::admin::{Answer, Request};
use outrigger_cluster::internals::{
    Action, CATALOG, Catalog, Change, Coordinator, CoordinatorIdentity, CoordinatorOptions, Event,
    Input, Record, Ticket,
};
use outrigger_net::internals::rpc::{Call, Encoding};
use outrigger_net::{
    Capabilities, ConfigVersion, Envelope, History, Message, RefusalReason, Role, SessionId,
    ShardConfig,
};
use outrigger_replica::StateStore;
use outrigger_replica::internals::{Denial, LinkId, MemorySlots, Rules};
use outrigger_wal::{
    Epoch, InstanceId, LogId, Lsn, Micros, Record as LogRecord, RecordFlag, ShardId,
};

pub(crate) const COORDINATOR: InstanceId = InstanceId(0xC0);
pub(crate) const SHARD: ShardId = ShardId(0);

pub(crate) fn log_record(start: u64, body: Bytes) -> LogRecord {
    let end = Lsn(start + 10 + body.len() as u64);
    LogRecord { lsn: Lsn(start), end, flag: RecordFlag::Record, body }
}

/// A log in memory.
#[derive(Default, Clone)]
pub(crate) struct Log {
    pub(crate) records: Vec<LogRecord>,
}

impl Log {
    pub(crate) fn end(&self) -> Lsn {
        self.records.last().map_or(Lsn(4096), |last| last.end)
    }

    pub(crate) fn push(&mut self, body: Bytes) {
        self.records.push(log_record(self.end().0, body));
    }

    pub(crate) fn change(&mut self, number: u64, change: Change) {
        let ticket = Ticket { epoch: 1, number };
        self.push(Record { ticket, at: number, change }.encode().unwrap());
    }
}

pub(crate) fn catalog(slots: &MemorySlots) -> Catalog {
    Catalog::open(Box::new(slots.clone()), Rules::all()).unwrap()
}

/// Creates a shard with this first configuration.
pub(crate) fn create(config: ShardConfig) -> Change {
    Change::CreateShard { shard: SHARD, log: LogId(0x106), segment_bytes: 1 << 20, config }
}

/// A coordinator with its catalog and the log between them.
pub(crate) struct World {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) coordinator: Coordinator,
    pub(crate) log: Log,
    pub(crate) now: Micros,
    /// Appended records that are not applied yet.
    pub(crate) waiting: Vec<Bytes>,
    pub(crate) out: Vec<Action>,
    pub(crate) op: u64,
}

pub(crate) const OPERATOR: LinkId = LinkId(900);

impl World {
    /// Creates a coordinator that does not serve yet, with these changes in its catalog.
    pub(crate) fn not_serving(changes: Vec<Change>) -> Self {
        let catalog = Arc::new(catalog(&MemorySlots::default()));
        let mut log = Log::default();
        for (number, change) in changes.into_iter().enumerate() {
            log.change(number as u64, change);
        }

        catalog.apply(&log.records).unwrap();
        let identity = CoordinatorIdentity {
            cluster: CLUSTER,
            instance: COORDINATOR,
            log: LogId(0xCA7),
            segment_bytes: 1 << 20,
        };

        let options = CoordinatorOptions::default();
        let now = Micros(1_000_000_000);
        let coordinator = Coordinator::new(identity, Arc::clone(&catalog), 42, options, now);
        Self { catalog, coordinator, log, now, waiting: Vec::new(), out: Vec::new(), op: 0 }
    }

    /// Starts another process on the same catalog; it does not serve yet.
    pub(crate) fn restart(&mut self, seed: u64) {
        let identity = CoordinatorIdentity {
            cluster: CLUSTER,
            instance: COORDINATOR,
            log: LogId(0xCA7),
            segment_bytes: 1 << 20,
        };

        let options = CoordinatorOptions::default();
        let catalog = Arc::clone(&self.catalog);
        self.coordinator = Coordinator::new(identity, catalog, seed, options, self.now);
        self.out.clear();
    }

    /// The voters have recorded this epoch, and the coordinator's own replica is its primary.
    pub(crate) fn begin(&mut self, number: u64) {
        let own =
            ShardConfig { version: ConfigVersion(number), epoch: epoch(number), ..fleet::own() };
        self.step(Input::CatalogConfig { config: own });
        self.step(Input::Serving(Some(epoch(number))));
    }

    /// Creates a coordinator that has served longer than any timeout.
    pub(crate) fn new(changes: Vec<Change>) -> Self {
        let mut world = Self::not_serving(changes);
        world.begin(3);
        world.apply();
        world.pass(Duration::from_secs(10));
        world.out.clear();
        world
    }

    pub(crate) fn with_pair() -> Self {
        Self::new(vec![create(pair())])
    }

    pub(crate) fn step(&mut self, event: Input) {
        let mut out = Vec::new();
        self.coordinator.step(self.now, event, &mut out);
        for out in &out {
            if let Action::Append { record, .. } = out {
                self.waiting.push(record.clone());
            }
        }
        self.out.extend(out);
    }

    pub(crate) fn pass(&mut self, span: Duration) {
        self.now = self.now.plus(span);
        self.step(Input::Tick);
    }

    /// Commits and applies all appended records.
    pub(crate) fn apply(&mut self) {
        while !self.waiting.is_empty() {
            self.apply_waiting();
        }
    }

    /// Applies the records that wait now, but not those that follow from them.
    pub(crate) fn apply_waiting(&mut self) {
        for record in std::mem::take(&mut self.waiting) {
            self.log.push(record);
        }
        self.catalog.apply(&self.log.records).unwrap();
        self.step(Input::Applied);
    }

    pub(crate) fn config(&self) -> ShardConfig {
        self.catalog.read(|state| state.shards[&SHARD].register.config().cloned().unwrap())
    }

    pub(crate) fn envelope(&self, link: LinkId) -> Envelope {
        Envelope {
            cluster: CLUSTER,
            shard: if link == OPERATOR { CATALOG } else { SHARD },
            session: SessionId(link.0),
            ..Envelope::default()
        }
    }

    pub(crate) fn frame(&mut self, link: LinkId, envelope: Envelope, message: Message) {
        self.step(Input::Frame { link, envelope, message });
    }

    pub(crate) fn say(&mut self, link: LinkId, message: Message) {
        self.frame(link, self.envelope(link), message);
    }

    pub(crate) fn hello(&mut self, link: LinkId, role: Role, from: InstanceId) {
        self.say(link, hello(role, from));
    }

    /// Connects an instance, on a link with the same number.
    pub(crate) fn connect(&mut self, instance: InstanceId) -> LinkId {
        let link = LinkId(u64::try_from(instance.0).unwrap());
        self.hello(link, Role::Instance, instance);
        link
    }

    pub(crate) fn report(
        &mut self,
        instance: InstanceId,
        epoch: Epoch,
        durable: u64,
        truncated_to: Option<u64>,
    ) {
        let link = LinkId(u64::try_from(instance.0).unwrap());
        let envelope = Envelope { epoch, ..self.envelope(link) };
        let durable = Lsn(durable);
        let truncated_to = truncated_to.map(Lsn);
        self.frame(
            link,
            envelope,
            Message::Report {
                log_epoch: 1,
                durable,
                commit: durable,
                applied: durable,
                truncated_to,
            },
        );
    }

    /// Returns the epoch number of the coordinator, or 0.
    pub(crate) fn serving(&self) -> u64 {
        self.coordinator.serving().map_or(0, |epoch| epoch.number)
    }

    /// Sends a report on this link, under this configuration.
    pub(crate) fn report_on(
        &mut self,
        link: LinkId,
        shard: ShardId,
        config: &ShardConfig,
        durable: u64,
    ) {
        let envelope = Envelope {
            cluster: CLUSTER,
            shard,
            epoch: config.epoch,
            version: config.version,
            session: SessionId(link.0),
            coordinator_epoch: self.serving(),
        };

        let durable = Lsn(durable);
        let commit = durable;
        let applied = durable;
        self.frame(
            link,
            envelope,
            Message::Report { log_epoch: 1, durable, commit, applied, truncated_to: None },
        );
    }

    pub(crate) fn ask(&mut self, request: &Request) -> Answer {
        if !self.is_greeted(OPERATOR) {
            self.hello(OPERATOR, Role::Operator, InstanceId::default());
        }

        self.op += 1;
        let op = self.op;
        self.say(OPERATOR, request_message(op, request));
        self.apply();
        self.answer(op).expect("an answer")
    }

    fn is_greeted(&self, link: LinkId) -> bool {
        self.sent(link).iter().any(|message| matches!(message, Message::Welcome { .. }))
    }

    pub(crate) fn answer(&self, op: u64) -> Option<Answer> {
        self.sent(OPERATOR).into_iter().find_map(|message| match message {
            Message::Response { op: of, body } if of == op => Some(Answer::decode(&body).unwrap()),
            _ => None,
        })
    }

    pub(crate) fn denied(&mut self, request: &Request) -> String {
        match self.ask(request) {
            Answer::Denied(Denial { text, .. }) => text,
            other => panic!("not denied: {other:?}"),
        }
    }

    /// Returns all messages sent on a link so far.
    pub(crate) fn sent(&self, link: LinkId) -> Vec<Message> {
        let sent = self.out.iter().filter_map(|out| match out {
            Action::Send { link: to, message, .. } if *to == link => Some(message.clone()),
            _ => None,
        });
        sent.collect()
    }

    pub(crate) fn refusal(&self, link: LinkId) -> Option<RefusalReason> {
        self.sent(link).into_iter().find_map(|message| match message {
            Message::Refuse { reason, .. } => Some(reason),
            _ => None,
        })
    }

    pub(crate) fn is_closed(&self, link: LinkId) -> bool {
        self.out.contains(&Action::CloseLink(link))
    }

    pub(crate) fn alarms(&self) -> usize {
        let alarm = |out: &&Action| matches!(out, Action::Event(Event::Alarm { .. }));
        self.out.iter().filter(alarm).count()
    }

    /// Returns the configuration versions pushed on a link.
    pub(crate) fn pushed(&self, link: LinkId) -> Vec<u64> {
        let versions = self.sent(link).into_iter().filter_map(|message| match message {
            Message::ConfigUpdate { op: 0, config: Some(config) } => Some(config.version.0),
            _ => None,
        });
        versions.collect()
    }

    pub(crate) fn swapped(&self, link: LinkId, op: u64) -> Option<(bool, ShardConfig)> {
        self.sent(link).into_iter().find_map(|message| match message {
            Message::CompareAndSwapResult { op: of, swapped: won, current } if of == op => {
                Some((won, current))
            }
            _ => None,
        })
    }
}

pub(crate) fn hello(role: Role, from: InstanceId) -> Message {
    Message::Hello {
        role,
        from,
        to: InstanceId::default(),
        log: LogId::default(),
        capabilities: Capabilities::CURRENT,
        history: History::default(),
    }
}

/// Returns the message that carries a request to the coordinator.
pub(crate) fn request_message(op: u64, request: &Request) -> Message {
    Message::Request { op, service: request.service(), body: request.encode().unwrap() }
}

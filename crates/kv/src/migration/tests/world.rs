//! Shards with the shipped store, clients and coordinators that migrate buckets, all stepped by the
//! test.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::{PartitionMap, PartitionMapError};
use outrigger_replica::StateStore;
use outrigger_wal::{ClusterId, Lsn, Micros, Record, RecordFlag, ShardId};

use super::super::handler::ownership_reply;
use super::super::{
    BucketMigration, MigrationAction, MigrationReply, MigrationRequest, Rechecks, RecordError,
};
use crate::buckets::{Bucket, BucketCount, BucketMove, Buckets, MapVersion, MoveState, MoveStep};
use crate::store::{
    ClientId, MemoryStore, MoveToken, Op, Ownership, OwnershipChange, Rows, Write, WriteStatus,
    confirmation, is_confirmed,
};

const CLUSTER: ClusterId = ClusterId(7);
/// Rows in one page; small, to get many pages.
const PAGE: usize = 3;

/// Fault during a migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    NewCoordinator,
    SourceFailover,
    TargetFailover,
    ReplyLost,
    RequestDelayed,
    All,
}

/// Waits for a record to be applied.
#[derive(Clone, Debug)]
enum Waiter {
    Client { key: Bytes, sequence: u64, end: Lsn },
    Mover { asked: PendingRequest, check: Check, reply: MigrationReply },
    Nobody,
}

#[derive(Clone, Debug)]
enum Check {
    Ownership(Vec<Bucket>, OwnershipChange),
    RowsWritten(Vec<Bytes>, MoveToken),
    None,
}

/// A request in flight, with its migration and number.
#[derive(Clone, Debug)]
struct PendingRequest {
    mover: u64,
    number: u64,
    shard: usize,
    ask: MigrationRequest,
}

struct Shard {
    store: MemoryStore,
    recheck_epoch: u64,
    epoch: u64,
    end: Lsn,
    /// Appended records that are not applied yet.
    log: VecDeque<(Vec<Record>, Waiter)>,
}

#[derive(Clone, Debug)]
enum Busy {
    /// A write is in flight, or waits to be sent.
    Sent,
    Settling {
        left: Vec<usize>,
        applied: bool,
    },
}

/// A client; the only writer of its row.
struct Client {
    id: ClientId,
    sequence: u64,
    map: u64,
    value: Option<Bytes>,
    busy: Option<Busy>,
    /// Value of the row after all acknowledged writes.
    acked: Option<Bytes>,
}

#[derive(Clone, Copy)]
enum WriteKind {
    Put,
    Delete,
}

/// The version of the bucket map that a router has.
#[derive(Clone, Copy)]
enum RouterMap {
    Newest,
    Any,
}

/// A write in flight, which may arrive late or never.
struct WriteInFlight {
    key: Bytes,
    sequence: u64,
    map: u64,
    value: Option<Bytes>,
    shard: usize,
}

struct Zombie {
    mover: BucketMigration,
    id: u64,
    map: Buckets,
    number: u64,
    waits: bool,
}

pub(crate) struct World {
    rng: fastrand::Rng,
    shards: Vec<Shard>,
    map: Buckets,
    maps: Vec<Buckets>,
    is_map_inherited: bool,
    mover: BucketMigration,
    mover_id: u64,
    asks: u64,
    /// Number of the current request.
    pending_request: u64,
    waits: bool,
    zombies: Vec<Zombie>,
    requests: Vec<PendingRequest>,
    clients: BTreeMap<Bytes, Client>,
    writes_in_flight: Vec<WriteInFlight>,
    now: Micros,
    written: u64,
    pub(crate) ready: bool,
    pub(crate) moved: u64,
    pub(crate) committed: u64,
    pub(crate) settled: u64,
    pub(crate) redirected: u64,
    pub(crate) faults: u64,
}

fn bucket_of(key: &[u8]) -> Bucket {
    BucketCount::MIN.bucket_of(key)
}

fn successor(key: &[u8]) -> Bytes {
    [key, &b"\0"[..]].concat().into()
}

impl Shard {
    fn accepts_write(&self, key: &Bytes, map_version: Option<MapVersion>) -> bool {
        let ownership = self.store.bucket_ownership();
        (self.recheck_epoch == 0 || is_confirmed(CLUSTER, &self.store, self.recheck_epoch))
            && ownership.may_write([key].into_iter(), map_version).is_some()
    }

    fn append(&mut self, writes: &[Write], waits: impl FnOnce(Lsn) -> Waiter) {
        let last = writes.len() - 1;
        let records = writes.iter().enumerate().map(|(at, write)| {
            let lsn = self.end;
            self.end = Lsn(lsn.0 + 10);
            let flag = if at == last { RecordFlag::Record } else { RecordFlag::BatchContinues };
            Record { lsn, end: self.end, flag, body: write.encode().unwrap() }
        });

        let records = records.collect();
        let waits = waits(self.end);
        self.log.push_back((records, waits));
    }

    fn held(&self, bucket: Bucket) -> Option<Ownership> {
        self.store.bucket_ownership().get(bucket.number())
    }
}

impl World {
    pub(crate) fn new(seed: u64, rows: usize) -> Self {
        let shards = (0..3).map(|_| Shard {
            store: MemoryStore::default(),
            recheck_epoch: 0,
            epoch: 1,
            end: Lsn(100),
            log: VecDeque::new(),
        });

        let map = Buckets::even(&[ShardId(0), ShardId(1)]).unwrap();
        let mut world = Self {
            rng: fastrand::Rng::with_seed(seed),
            shards: shards.collect(),
            is_map_inherited: false,
            maps: vec![map.clone()],
            map,
            mover: BucketMigration::new(1, 0),
            mover_id: 1,
            asks: 0,
            pending_request: 0,
            waits: false,
            zombies: Vec::new(),
            requests: Vec::new(),
            clients: BTreeMap::new(),
            writes_in_flight: Vec::new(),
            now: Micros(1),
            written: 0,
            ready: true,
            moved: 0,
            committed: 0,
            settled: 0,
            redirected: 0,
            faults: 0,
        };

        for number in 0..rows {
            let key = Bytes::from(format!("row {number}"));
            let id = ClientId(number as u128 + 1);
            let client = Client { id, sequence: 0, map: 1, value: None, busy: None, acked: None };
            world.clients.insert(key.clone(), client);
            world.begin_write(&key, WriteKind::Put);
            world.send(&key, RouterMap::Newest);
        }

        while let Some(wire) = world.writes_in_flight.pop() {
            world.arrive(wire);
        }

        world.settle_shards();
        world
    }

    fn random(&mut self, below: usize) -> usize {
        self.rng.usize(..below.max(1))
    }

    /// Starts to migrate buckets to other shards.
    pub(crate) fn begin_moves(&mut self, most: usize) {
        if !self.is_finished() {
            return;
        }

        let keys: Vec<_> = self.clients.keys().cloned().collect();
        let mut seen = BTreeSet::new();
        let mut moves = Vec::new();
        for key in keys.into_iter().take(most) {
            let bucket = bucket_of(&key);
            let from = self.map.shard_of(&key);
            if seen.insert(bucket) {
                let to = ShardId((from.0 + 1 + i32::try_from(self.random(2)).unwrap()) % 3);
                moves.push(BucketMove { bucket, from, to });
            }
        }
        self.record(MoveStep::Begin, &moves, 1).unwrap();
    }

    /// Starts to migrate all buckets with rows to the shard that has none.
    pub(crate) fn begin_expansion(&mut self) {
        let buckets: BTreeSet<_> = self.clients.keys().map(|key| bucket_of(key)).collect();
        let moves = buckets.into_iter().map(|bucket| BucketMove {
            bucket,
            from: self.map.assignment(bucket).owner,
            to: ShardId(2),
        });
        self.record(MoveStep::Begin, &moves.collect::<Vec<_>>(), 1).unwrap();
    }

    pub(crate) fn has_handoff(&self) -> bool {
        self.map.moves().any(|(_, state)| state == MoveState::Handoff)
    }

    /// Cancels that expansion. Requests that are in flight may still arrive.
    pub(crate) fn cancel_expansion(&mut self) {
        self.lose_reply();
        if self.mover.task.is_some() {
            // A low rate limit must not delay the cancellation.
            self.mover.not_before = self.now.plus(Duration::from_secs(3600));
        }

        self.mover.is_cancelled = true;
        self.begin_action();
        assert!(self.is_finished());
    }

    pub(crate) fn remove_new_shard(&mut self) {
        self.shards.pop();
    }

    fn record(
        &mut self,
        step: MoveStep,
        moves: &[BucketMove],
        epoch: u64,
    ) -> Result<(), RecordError> {
        let mut map = self.map.clone();
        map.take_step(step, moves, MapVersion(epoch << 32))?;
        assert!(map.version() > self.map.version());

        if step == MoveStep::FinishHandoff {
            self.moved += moves.len() as u64;
        }

        self.map = map.clone();
        self.maps.push(map);
        Ok(())
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.map.moves().next().is_none()
    }

    pub(crate) fn pass(&mut self, span: Duration) {
        self.now = self.now.plus(span);
    }

    /// Lets the archive restore the present map, and no later one.
    pub(crate) const fn archive_map(&mut self) {
        self.mover.archived_version = self.map.version();
    }

    pub(crate) fn migration_deadline(&self) -> Option<Micros> {
        self.mover.deadline()
    }

    pub(crate) fn next_action(&mut self) -> Option<MigrationAction> {
        let epochs = (0..).map(ShardId).zip(self.shards.iter().map(|shard| shard.recheck_epoch));
        let epochs = epochs.filter(|(_, epoch)| *epoch > 0).collect();
        self.mover.set_rechecks(Rechecks { epochs, is_map_inherited: self.is_map_inherited });

        let ready = self.ready;
        let epoch_of = |shard: ShardId| self.shards[usize::try_from(shard.0).unwrap()].epoch;
        self.mover.next_action(self.now, &self.map, |_| ready, epoch_of)
    }

    /// The current coordinator takes its next step, and its request arrives.
    pub(crate) fn step_migration(&mut self) {
        self.begin_action();
        if let Some(at) = self.requests.iter().position(|asked| asked.mover == self.mover_id) {
            let asked = self.requests.swap_remove(at);
            self.carry_out(asked);
        }
    }

    fn begin_action(&mut self) {
        if self.waits {
            return;
        }

        self.pass(Duration::from_secs(1));
        match self.next_action() {
            None => {}
            Some(MigrationAction::Send(shard, ask)) => {
                self.waits = true;
                self.asks += 1;
                self.pending_request = self.asks;
                let shard = usize::try_from(shard.0).unwrap();
                let asked = PendingRequest { mover: self.mover_id, number: self.asks, shard, ask };
                self.requests.push(asked);
            }
            Some(MigrationAction::Record(step, moves)) => {
                let done = self.record(step, &moves, self.mover_id);
                self.mover.on_recorded(self.now, done);
            }
        }
    }

    /// A deposed coordinator continues without knowing it; it cannot record anything.
    fn step_zombie(&mut self, at: usize) {
        let Some(zombie) = self.zombies.get_mut(at) else { return };
        if zombie.waits {
            return;
        }

        self.now = self.now.plus(Duration::from_secs(1));
        match zombie.mover.next_action(self.now, &zombie.map, |_| true, |_| 1) {
            None => {}
            Some(MigrationAction::Send(shard, ask)) => {
                zombie.waits = true;
                self.asks += 1;
                zombie.number = self.asks;

                let shard = usize::try_from(shard.0).unwrap();
                self.requests.push(PendingRequest {
                    mover: zombie.id,
                    number: self.asks,
                    shard,
                    ask,
                });
            }
            Some(MigrationAction::Record(..)) => {
                zombie.mover.on_recorded(self.now, Err(PartitionMapError::EpochEnded.into()))
            }
        }
    }

    fn reply(&mut self, asked: &PendingRequest, reply: MigrationReply) {
        if asked.mover == self.mover_id {
            if self.waits && asked.number == self.pending_request {
                self.waits = false;
                self.mover.on_reply(self.now, reply);
            }
            return;
        }

        let now = self.now;
        let zombie = self.zombies.iter_mut().find(|zombie| zombie.id == asked.mover);
        if let Some(zombie) = zombie.filter(|zombie| zombie.waits && zombie.number == asked.number)
        {
            zombie.waits = false;
            zombie.mover.on_reply(now, reply);
        }
    }

    /// Handles a request like an instance: appends it, and replies once it is applied.
    fn carry_out(&mut self, asked: PendingRequest) {
        let at = asked.shard;
        let of = |buckets: &[Bucket], key: &[u8]| buckets.contains(&bucket_of(key));
        match asked.ask.clone() {
            MigrationRequest::SetOwnership { buckets, change } => {
                let tell =
                    |bucket: &Bucket| Op::ChangeOwnership { bucket: bucket.number(), change };
                let writes: Vec<_> = buckets.iter().map(tell).map(Write::unnamed).collect();
                let check = Check::Ownership(buckets, change);
                self.shards[at].append(&writes, |_| Waiter::Mover {
                    asked,
                    check,
                    reply: MigrationReply::Done,
                });
            }
            MigrationRequest::TrackChanges { buckets, token } => {
                let shard = &mut self.shards[at];
                shard
                    .store
                    .bucket_ownership()
                    .track_changes(token, buckets.iter().map(|at| at.number()).collect());

                let mark = Write::unnamed(Op::MoveRow { token, key: Bytes::new(), value: None });
                shard.append(&[mark], |_| Waiter::Mover {
                    asked,
                    check: Check::None,
                    reply: MigrationReply::Done,
                });
            }
            MigrationRequest::ReadRows { buckets, from } => {
                self.apply_some(at);
                let rows = self.shards[at].store.scan(&from, PAGE).unwrap();
                let next = rows.last().map(|(key, _)| successor(key));
                let rows = rows.into_iter().filter(|(key, _)| of(&buckets, key)).collect();
                self.reply(&asked, MigrationReply::Rows { rows, next });
            }
            MigrationRequest::ReadChanges { token } => {
                self.apply_some(at);
                let store = &self.shards[at].store;
                let reply =
                    match store.bucket_ownership().take_changed(token, store.applied(), PAGE) {
                        Ok((keys, left)) => {
                            let row = |key: Bytes| {
                                let value = store.get(&key).unwrap();
                                (key, value)
                            };
                            let rows = keys.into_iter().map(row).collect();
                            MigrationReply::Changes { rows, left: u32::try_from(left).unwrap() }
                        }
                        Err(error) => MigrationReply::Failed { text: error.to_string() },
                    };
                self.reply(&asked, reply);
            }
            MigrationRequest::DeleteRows { buckets, token, from } => {
                let rows = self.shards[at].store.scan(&from, PAGE).unwrap();
                let next = rows.last().map(|(key, _)| successor(key));
                let rows = rows.into_iter().filter(|(key, _)| of(&buckets, key));
                let rows = rows.map(|(key, _)| (key, None)).collect();
                self.fill(asked, token, rows, MigrationReply::Deleted { next });
            }
            MigrationRequest::WriteRows { token, rows } => {
                self.fill(asked, token, rows, MigrationReply::Done)
            }
            MigrationRequest::Confirm { recheck_epoch } => {
                let waiter =
                    Waiter::Mover { asked, check: Check::None, reply: MigrationReply::Done };
                self.shards[at].append(&[confirmation(CLUSTER, recheck_epoch)], |_| waiter);
            }
            MigrationRequest::ReadOwnership => {
                self.apply_some(at);
                let reply = ownership_reply(self.shards[at].store.bucket_ownership());
                self.reply(&asked, reply);
            }
        }
    }

    fn fill(
        &mut self,
        asked: PendingRequest,
        token: MoveToken,
        rows: Vec<(Bytes, Option<Bytes>)>,
        reply: MigrationReply,
    ) {
        let at = asked.shard;
        let keys: Vec<_> = rows.iter().map(|(key, _)| key.clone()).collect();
        let Some(last) = rows.len().checked_sub(1) else { return self.reply(&asked, reply) };

        for (number, (key, value)) in rows.into_iter().enumerate() {
            let write = Write::unnamed(Op::MoveRow { token, key, value });
            let waits = if number == last {
                let check = Check::RowsWritten(keys.clone(), token);
                Waiter::Mover { asked: asked.clone(), check, reply: reply.clone() }
            } else {
                Waiter::Nobody
            };
            self.shards[at].append(&[write], |_| waits);
        }
    }

    /// Applies some of the committed records.
    fn apply_some(&mut self, at: usize) {
        for _ in 0..self.random(3) {
            self.apply_one(at);
        }
    }

    fn apply_all(&mut self, at: usize) {
        while self.apply_one(at) {}
    }

    pub(crate) fn settle_shards(&mut self) {
        for at in 0..self.shards.len() {
            self.apply_all(at);
        }
    }

    fn apply_one(&mut self, at: usize) -> bool {
        let Some((records, waits)) = self.shards[at].log.pop_front() else { return false };
        self.shards[at].store.apply(&records).unwrap();
        let shard = &self.shards[at];
        match waits {
            Waiter::Nobody => {}
            Waiter::Mover { asked, check, reply } => {
                let is_so = match &check {
                    Check::None => true,
                    Check::Ownership(buckets, hold) => {
                        buckets.iter().all(|bucket| match (shard.held(*bucket), hold) {
                            (
                                Some(Ownership::NotOwned { token: had, .. }),
                                OwnershipChange::Release { token, .. }
                                | OwnershipChange::Receive { token },
                            ) => had == *token,
                            (Some(Ownership::OwnedSince(_)), OwnershipChange::Acquire { .. }) => {
                                true
                            }
                            _ => false,
                        })
                    }
                    Check::RowsWritten(keys, token) => keys
                        .iter()
                        .all(|key| shard.store.bucket_ownership().accepts_moved_row(key, *token)),
                };
                let text = "the shard refused the request".to_owned();
                self.reply(&asked, if is_so { reply } else { MigrationReply::Failed { text } });
            }
            Waiter::Client { key, sequence, end } => {
                let client = &self.clients[&key];
                match shard.store.write_status(client.id, sequence) {
                    WriteStatus::Applied { end: of } if of == end => {
                        self.on_result(&key, sequence, true)
                    }
                    WriteStatus::Unknown => self.resend(&key, sequence),
                    _ => {}
                }
            }
        }

        true
    }

    /// Fails over to another replica. Some records that were not applied are lost, and nobody gets
    /// a reply.
    fn fail_over(&mut self, at: usize) {
        let kept = {
            let open = self.shards[at].log.len();
            self.random(open + 1)
        };
        let shard = &mut self.shards[at];
        let lost = shard.log.split_off(kept);

        for (records, _) in std::mem::take(&mut shard.log) {
            shard.store.apply(&records).unwrap();
        }

        drop(lost);

        // The other replica was once rebuilt from a snapshot.
        shard.store = copy_through_snapshot(&shard.store);
        shard.epoch += 1;
        shard.end = Lsn(shard.end.0 + 1_000);
    }

    /// Starts a new generation whose map lacks up to `lost_steps`, but still has the moves planned.
    pub(crate) fn start_generation(&mut self, lost_steps: usize) {
        self.start_generation_on_maps(self.maps.len().saturating_sub(lost_steps).max(2));
    }

    /// Starts a new generation that has heard of the first `kept` maps. Nothing of the old
    /// generation reaches a shard any more.
    pub(crate) fn start_generation_on_maps(&mut self, kept: usize) {
        self.settle_shards();
        self.requests.clear();
        self.zombies.clear();
        self.waits = false;
        self.mover_id += 1;
        self.mover = BucketMigration::new(self.mover_id, 0);

        self.is_map_inherited = true;
        for shard in &mut self.shards {
            shard.epoch += 1;
            shard.recheck_epoch = shard.epoch;
        }

        let mut map = self.maps[kept - 1].to_partition_map(0);
        map.version = PartitionMap::first_version(self.mover_id) - 1;
        self.map = Buckets::from_partition_map(&map).unwrap();
        self.maps.push(self.map.clone());
    }

    /// Returns a copy of each shard's store.
    pub(crate) fn states(&self) -> Vec<MemoryStore> {
        self.shards.iter().map(|shard| copy_through_snapshot(&shard.store)).collect()
    }

    /// Promotes a replica of a shard that has only this earlier state.
    pub(crate) fn accept_loss(&mut self, at: usize, stale: MemoryStore) {
        let shard = &mut self.shards[at];
        stale.advance(shard.store.applied());
        shard.store = stale;
        shard.epoch += 1;
        shard.recheck_epoch = shard.epoch;
    }

    /// Lets a shard begin empty. The rows that only it has are given up.
    pub(crate) fn begin_empty(&mut self, at: usize, lost_steps: usize) {
        for (key, client) in &mut self.clients {
            if usize::try_from(self.map.shard_of(key).0) == Ok(at)
                && self.map.assignment_of(key).past_owners.is_empty()
            {
                client.acked = None;
            }
        }

        self.start_generation(lost_steps);
        self.accept_loss(at, MemoryStore::default());
    }

    /// Lets the disks of a shard forget every commit, so that nobody knows of a loss.
    pub(crate) fn lose_commits(&mut self, at: usize) {
        self.start_generation(0);
        self.accept_loss(at, MemoryStore::default());
        for shard in &mut self.shards {
            shard.recheck_epoch = 0;
        }
    }

    /// Gives every other row a new value.
    pub(crate) fn overwrite_some_rows(&mut self) {
        let keys: Vec<_> = self.clients.keys().step_by(2).cloned().collect();
        for key in &keys {
            self.begin_write(key, WriteKind::Put);
            self.send(key, RouterMap::Newest);
        }

        while let Some(wire) = self.writes_in_flight.pop() {
            self.arrive(wire);
        }
        self.settle_shards();
    }

    /// Returns whether a shard accepts a direct write of a row that has moved away from it.
    pub(crate) fn accepts_stray_write(&self) -> bool {
        self.clients.keys().any(|key| {
            self.map.assignment_of(key).past_owners.iter().any(|past| {
                let shard = &self.shards[usize::try_from(past.0).unwrap()];
                shard.accepts_write(key, None)
            })
        })
    }

    /// Returns for each row how many shards accept a direct write, of those that have ever owned it.
    pub(crate) fn writers(&self) -> impl Iterator<Item = usize> {
        self.clients.keys().map(|key| {
            let owned = |number| self.maps.iter().any(|map| map.shard_of(key) == ShardId(number));
            let shards = (0..).zip(&self.shards);
            shards
                .filter(|(number, shard)| owned(*number) && shard.accepts_write(key, None))
                .count()
        })
    }

    /// Returns whether the owner of each row, according to the map, accepts reads of it.
    pub(crate) fn serves_every_row(&self) -> bool {
        self.clients.keys().all(|key| {
            let owner = &self.shards[usize::try_from(self.map.shard_of(key).0).unwrap()];
            owner.store.bucket_ownership().may_read(key).is_some()
        })
    }

    pub(crate) fn inject(&mut self, trouble: Fault) {
        self.faults += 1;
        let sides = self.map.moves().next().map(|(moving, _)| moving);
        let number = |shard: ShardId| usize::try_from(shard.0).unwrap();
        match trouble {
            Fault::NewCoordinator => {
                let id = self.mover_id + 1;
                let mover = std::mem::replace(&mut self.mover, BucketMigration::new(id, 0));
                let map = self.map.clone();
                let number = self.pending_request;
                let waits = self.waits;
                let old = Zombie { mover, id: self.mover_id, map, number, waits };
                self.zombies.push(old);
                self.mover_id = id;
                self.waits = false;
            }
            Fault::SourceFailover => {
                if let Some(one) = sides {
                    self.fail_over(number(one.from));
                }
                self.lose_reply();
            }
            Fault::TargetFailover => {
                if let Some(one) = sides {
                    self.fail_over(number(one.to));
                }
                self.lose_reply();
            }
            Fault::ReplyLost => {
                if let Some(at) =
                    self.requests.iter().position(|request| request.mover == self.mover_id)
                {
                    let asked = self.requests.swap_remove(at);
                    self.lose_reply();
                    self.carry_out(asked);
                } else {
                    self.lose_reply();
                }
            }
            Fault::RequestDelayed => {
                self.begin_action();
                self.lose_reply();
            }
            Fault::All => {
                for each in [
                    Fault::RequestDelayed,
                    Fault::NewCoordinator,
                    Fault::SourceFailover,
                    Fault::TargetFailover,
                    Fault::ReplyLost,
                ] {
                    self.inject(each);
                }
            }
        }
    }

    fn lose_reply(&mut self) {
        if std::mem::take(&mut self.waits) {
            self.pending_request = 0;
            self.mover.on_reply(self.now, MigrationReply::Failed { text: "no answer".to_owned() });
        }
    }

    fn begin_write(&mut self, key: &Bytes, kind: WriteKind) {
        self.written += 1;
        let value = match kind {
            WriteKind::Put => Some(Bytes::from(format!("value {}", self.written))),
            WriteKind::Delete => None,
        };
        let map = self.map.version().0;
        let client = self.clients.get_mut(key).unwrap();
        assert!(client.busy.is_none());

        client.sequence += 1;
        client.value = value;
        client.map = map;
        client.busy = Some(Busy::Sent);
    }

    /// Sends a write through a router, which may have an old map.
    fn send(&mut self, key: &Bytes, router_map: RouterMap) {
        let at = match router_map {
            RouterMap::Any => self.random(self.maps.len()),
            RouterMap::Newest => self.maps.len() - 1,
        };
        let Client { sequence, map, ref value, .. } = self.clients[key];
        let known = &self.maps[at];
        let value = value.clone();
        let holder = known.assignment(bucket_of(key));
        let moving = holder.moving.map(|moving| moving.state);

        if known.version().0 < map {
            return;
        }
        if holder.since.0 > map {
            return self.resend(key, sequence);
        }
        if moving == Some(MoveState::Handoff) {
            return;
        }

        let shard = usize::try_from(holder.owner.0).unwrap();
        self.writes_in_flight.push(WriteInFlight { key: key.clone(), sequence, map, value, shard });
    }

    /// The write had no effect: sends it again under the same id, with the newest map.
    fn resend(&mut self, key: &Bytes, sequence: u64) {
        let map = self.map.version().0;
        let client = self.clients.get_mut(key).unwrap();
        if client.sequence != sequence || !matches!(client.busy, Some(Busy::Sent)) {
            return;
        }

        self.redirected += 1;
        client.map = map;
        self.send(key, RouterMap::Newest);
    }

    fn arrive(&mut self, wire: WriteInFlight) {
        let WriteInFlight { key, sequence, map, value, shard } = wire;
        let id = self.clients[&key].id;
        if !self.shards[shard].accepts_write(&key, Some(MapVersion(map))) {
            return self.resend(&key, sequence);
        }

        let op = match value {
            Some(value) => Op::Put { key: key.clone(), value },
            None => Op::Delete { key: key.clone() },
        };
        let write = Write { client: id, sequence, op };
        self.shards[shard].append(&[write], |end| Waiter::Client { key, sequence, end });
    }

    fn on_result(&mut self, key: &Bytes, sequence: u64, committed: bool) {
        let client = self.clients.get_mut(key).unwrap();
        if client.sequence != sequence || client.busy.is_none() {
            return;
        }

        if committed {
            client.acked.clone_from(&client.value);
            self.committed += 1;
        }
        client.busy = None;
    }

    /// The client got no reply for too long. It settles the write on every shard that may have
    /// received it.
    fn begin_settlement(&mut self, key: &Bytes) {
        let holder = self.map.assignment(bucket_of(key));
        let all = std::iter::once(holder.owner).chain(holder.past_owners.iter().copied());
        let left = all.map(|at| usize::try_from(at.0).unwrap()).collect();
        let client = self.clients.get_mut(key).unwrap();
        if let Some(busy @ Busy::Sent) = &mut client.busy {
            *busy = Busy::Settling { left, applied: false };
        }
    }

    fn continue_settlement(&mut self, key: &Bytes) {
        let client = self.clients.get_mut(key).unwrap();
        let id = client.id;
        let sequence = client.sequence;
        let Some(Busy::Settling { left, applied }) = &mut client.busy else { return };
        let Some(at) = left.pop() else {
            let committed = *applied;
            self.settled += 1;
            return self.on_result(key, sequence, committed);
        };

        let settle = Write { client: id, sequence, op: Op::Settle };
        self.shards[at].append(&[settle], |_| Waiter::Nobody);
        self.apply_all(at);

        match self.shards[at].store.write_status(id, sequence) {
            WriteStatus::Applied { .. } => {
                if let Some(Busy::Settling { applied, .. }) =
                    &mut self.clients.get_mut(key).unwrap().busy
                {
                    *applied = true;
                }
            }
            WriteStatus::Refused { .. } => {}
            other => panic!("settled, and {other:?}"),
        }
    }

    /// Takes random steps of all kinds.
    pub(crate) fn run_random_steps(&mut self, steps: usize) {
        let keys: Vec<_> = self.clients.keys().cloned().collect();
        for _ in 0..steps {
            let key = keys[self.random(keys.len())].clone();
            match self.random(100) {
                0..25 => self.begin_action(),
                25..40 => {
                    let at = self.random(self.requests.len());
                    if at < self.requests.len() {
                        let asked = self.requests.swap_remove(at);
                        self.carry_out(asked);
                    }
                }
                40..60 => {
                    let at = self.random(self.shards.len());
                    self.apply_one(at);
                }
                60..75 => match self.clients[&key].busy.clone() {
                    None => {
                        let kind =
                            if self.random(4) == 0 { WriteKind::Delete } else { WriteKind::Put };
                        self.begin_write(&key, kind);
                        let map =
                            if self.random(4) == 0 { RouterMap::Any } else { RouterMap::Newest };
                        self.send(&key, map);
                    }
                    Some(Busy::Sent) if self.random(6) == 0 => self.begin_settlement(&key),
                    Some(Busy::Sent) => {}
                    Some(Busy::Settling { .. }) => self.continue_settlement(&key),
                },
                75..93 => {
                    let at = self.random(self.writes_in_flight.len());
                    if at < self.writes_in_flight.len() {
                        let wire = self.writes_in_flight.swap_remove(at);
                        self.arrive(wire);
                    }
                }
                93..97 => {
                    let at = self.random(self.zombies.len());
                    self.step_zombie(at);
                }
                _ if self.random(4) == 0 => {
                    let trouble = [
                        Fault::NewCoordinator,
                        Fault::SourceFailover,
                        Fault::TargetFailover,
                        Fault::ReplyLost,
                        Fault::RequestDelayed,
                    ][self.random(5)];
                    self.inject(trouble);
                }
                _ => {}
            }
        }
    }

    /// Completes everything in progress, late messages included.
    pub(crate) fn run_to_completion(&mut self, steps: usize) {
        for step in 0..steps {
            if step % 3 == 0 && !self.requests.is_empty() {
                // A late request of an earlier attempt.
                let at = self.random(self.requests.len());
                let asked = self.requests.swap_remove(at);
                self.carry_out(asked);
            }

            self.step_migration();
            self.settle_shards();
            if self.is_finished() {
                break;
            }
        }

        assert!(self.is_finished(), "the migration does not finish: {:?}", self.mover.last_error());
        let keys: Vec<_> = self.clients.keys().cloned().collect();
        for key in &keys {
            self.begin_settlement(key);
            while self.clients[key].busy.is_some() {
                self.continue_settlement(key);
            }
        }

        while let Some(asked) = self.requests.pop() {
            self.carry_out(asked);
        }

        while let Some(wire) = self.writes_in_flight.pop() {
            self.arrive(wire);
        }
        self.settle_shards();
    }

    /// Checks that each row has its last acknowledged value, on its owner alone.
    pub(crate) fn check(&self) {
        let mut count = 0;
        for (key, client) in &self.clients {
            let owner = usize::try_from(self.map.shard_of(key).0).unwrap();
            for (at, shard) in self.shards.iter().enumerate() {
                let found = shard.store.get(key).unwrap();
                if found.is_some() {
                    count += 1;
                }

                let wanted = if at == owner { client.acked.clone() } else { None };
                assert_eq!(found, wanted, "{key:?} on content {at}, owner {owner}");
                if at != owner {
                    continue;
                }

                let held = shard.held(bucket_of(key));
                assert!(
                    !matches!(held, Some(Ownership::NotOwned { .. })),
                    "the owner must not have \
                     released it: {held:?}"
                );
            }
        }

        let there = self.clients.values().filter(|client| client.acked.is_some()).count();
        assert_eq!(count, there);
    }
}

fn copy_through_snapshot(store: &MemoryStore) -> MemoryStore {
    store.checkpoint().unwrap();
    MemoryStore::from_files(&store.snapshot().unwrap().into_memory().unwrap()).unwrap()
}

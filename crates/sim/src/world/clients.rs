//! Simulated clients, and the stages of their writes: committed, applied, answered, in doubt, or
//! resent.
//!
//! A write is answered when the node that committed it has applied it. The answer is the status
//! that the store has for its [`WriteId`]. After an interruption the client asks for the status,
//! sends the write again, or settles it (gives it up for good), at whichever node serves then. Some
//! answered writes are sent again too. The checker verifies the answers.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::Role;
use outrigger_replica::internals::Input;
use outrigger_wal::{Epoch, Lsn};
use xxhash_rust::xxh3::xxh3_64;

use super::node::Process;
use super::rows::Write;
use super::{ControlPlane, World};
use crate::effects::{WriteEffect, WriteId, WriteStatus};
use crate::rng::Rng;

/// The number of rows that clients write.
const ROWS: u64 = 40;
const KIB: u64 = 1 << 10;
/// With this many requests in flight, a client usually waits for their answers.
const USUAL_IN_FLIGHT: usize = 7;
/// With this many it always waits, because the store remembers only 64 records of a client, and a
/// request may have several.
const MAX_IN_FLIGHT: usize = 24;

#[derive(Clone, Debug)]
struct ClientRecord {
    write_id: WriteId,
    body: Bytes,
}

/// The records that a client appends as one batch.
#[derive(Clone, Debug)]
struct Request {
    records: Vec<ClientRecord>,
    attempt: Attempt,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Attempt {
    First,
    /// The request was sent before, so the log may already contain it or the session table may have
    /// forgotten it.
    Resend,
    /// The client gives up a request that it sent before. It appends the same ids without rows, so
    /// that a write which has not taken effect yet never will.
    Settle,
}

impl Request {
    const fn new(records: Vec<ClientRecord>) -> Self {
        Self { records, attempt: Attempt::First }
    }

    fn was_sent_before(&self) -> bool {
        self.attempt != Attempt::First
    }

    /// Returns whether all of its records took effect in a run with these `effects`.
    fn is_among(&self, effects: &[WriteEffect]) -> bool {
        self.records.iter().all(|record| {
            effects.iter().any(|write| write.write_id == record.write_id && write.effect.is_some())
        })
    }

    fn bodies(&self) -> Vec<Bytes> {
        let body = |record: &ClientRecord| {
            if self.attempt == Attempt::Settle {
                Write { id: record.write_id, row: None }.encode()
            } else {
                record.body.clone()
            }
        };
        self.records.iter().map(body).collect()
    }
}

/// An appended request without an answer.
pub(super) struct PendingWrite {
    client: usize,
    start: Lsn,
    end: Lsn,
    epoch: Epoch,
    /// The digest of its first record.
    digest: u64,
    request: Request,
}

pub(crate) struct Client {
    last_write: WriteId,
    pub(super) in_flight: usize,
    /// The node that the client believes to be the primary of its shard.
    target: usize,
    rng: Rng,
    /// Requests whose commit status is unknown.
    in_doubt: VecDeque<Request>,
    /// Whether it writes only for [`World::append_probe`].
    is_probe: bool,
    /// Whether its next step is scheduled. A second chain of steps would double its load.
    is_running: bool,
}

impl Client {
    /// Returns the next request: one record, or a batch.
    fn next_request(&mut self) -> Request {
        let count = if self.rng.chance_per_mille(100) { self.rng.range(2..6) } else { 1 };
        Request::new((0..count).map(|_| self.random_record()).collect())
    }

    fn random_record(&mut self) -> ClientRecord {
        let bytes = match self.rng.below(1000) {
            0..5 => self.rng.range(64 * KIB..200 * KIB),
            5..50 => self.rng.range(2 * KIB..64 * KIB),
            50..100 => 0,
            _ => self.rng.range(0..2 * KIB),
        };
        self.put(usize::try_from(bytes).unwrap_or(0))
    }

    fn put(&mut self, bytes: usize) -> ClientRecord {
        self.last_write.sequence += 1;
        let write_id = self.last_write;
        let key = Bytes::copy_from_slice(&self.rng.below(ROWS).to_be_bytes());

        // Each value is unique to one write.
        let mut value = [write_id.client.to_le_bytes(), write_id.sequence.to_le_bytes()].concat();
        let filler = self.rng.next_u64().to_le_bytes().repeat(bytes.div_ceil(8));
        value.extend_from_slice(&filler[..bytes]);
        let write = Write { id: write_id, row: Some((key, value.into())) };
        ClientRecord { write_id, body: write.encode() }
    }
}

impl<C: ControlPlane> World<C> {
    /// Adds the clients of a shard. They write nothing until they are started.
    pub(crate) fn add_clients(&mut self, shard: usize) {
        for _ in 0..self.plan.clients {
            let number = self.clients.len() as u64;
            self.clients.push(Client {
                last_write: WriteId { client: number + 1, sequence: 0 },
                in_flight: 0,
                target: self.shards[shard].nodes.start,
                rng: Rng::new(self.rng.fork("clients").next_u64() ^ number),
                in_doubt: VecDeque::new(),
                is_probe: false,
                is_running: false,
            });
        }
    }

    pub(crate) fn start_clients(&mut self) {
        self.are_clients_stopped = false;
        for client in 0..self.clients.len() {
            if !self.clients[client].is_probe && !self.clients[client].is_running {
                self.clients[client].is_running = true;
                self.after(Duration::from_millis(10), move |world| world.run_client(client));
            }
        }
    }

    /// Appends a record of `bytes` bytes at a node on behalf of the first client. Returns `false`
    /// if the node refuses it.
    pub fn append(&mut self, node: usize, bytes: usize) -> bool {
        let Some(client) = self.clients.first_mut() else { return false };
        let request = Request::new(vec![client.put(bytes)]);
        self.append_request(0, node, request).is_ok()
    }

    /// Appends a small record on behalf of a client that does nothing else, so that earlier writes
    /// cannot hold it back. Returns its epoch and its end, unless the node refuses it.
    pub(crate) fn append_probe(&mut self, node: usize) -> Option<(Epoch, Lsn)> {
        let known = self.clients.iter().position(|client| client.is_probe && client.target == node);
        let client = known.unwrap_or(self.clients.len());
        if known.is_none() {
            self.clients.push(Client {
                last_write: WriteId { client: client as u64 + 1, sequence: 0 },
                in_flight: 0,
                target: node,
                rng: Rng::new(client as u64),
                in_doubt: VecDeque::new(),
                is_probe: true,
                is_running: false,
            });
        }

        let request = Request::new(vec![self.clients[client].put(0)]);
        self.append_request(client, node, request).ok()
    }

    /// Lets a client write, resolve a write in doubt, or wait.
    fn run_client(&mut self, number: usize) {
        if self.are_clients_stopped {
            self.clients[number].is_running = false;
            return;
        }

        let delay = self.clients[number].rng.micros(self.plan.think_micros.clone());
        self.after(delay, move |world| world.run_client(number));
        if self.clients[number].rng.chance_per_mille(100) {
            self.begin_read(self.clients[number].target);
        }

        // A client keeps using a host that was declared lost for a while, but eventually moves on.
        let target = self.clients[number].target;
        if !self.is_of_latest_generation(target) && self.clients[number].rng.chance_per_mille(30) {
            let nodes = self.shard_of(target).nodes.clone();
            self.clients[number].target = nodes.start + self.clients[number].rng.index(nodes.len());
        }

        let client = &mut self.clients[number];
        if client.in_flight >= MAX_IN_FLIGHT {
            return;
        }
        // Now and then a client does not wait for its writes, so that a primary that was cut off
        // and replaced still gets some.
        if client.in_flight >= USUAL_IN_FLIGHT && !client.rng.chance_per_mille(50) {
            return;
        }

        let target = client.target;
        let in_doubt =
            if client.rng.chance_per_mille(400) { client.in_doubt.pop_front() } else { None };
        let request = match in_doubt {
            None => Some(client.next_request()),
            Some(in_doubt) => self.resolve_in_doubt(number, in_doubt),
        };

        let Some(request) = request else { return };

        if let Err(refused) = self.append_request(number, target, request) {
            let nodes = self.shard_of(target).nodes.clone();
            let client = &mut self.clients[number];
            if refused.was_sent_before() {
                client.in_doubt.push_back(refused);
            }
            client.target = nodes.start + client.rng.index(nodes.len());
        }
    }

    /// Returns the next request for a write in doubt, or `None` if its status is known.
    fn resolve_in_doubt(&mut self, client: usize, in_doubt: Request) -> Option<Request> {
        let target = self.clients[client].target;
        if self.clients[client].rng.chance_per_mille(600) && self.is_serving(target) {
            let status = self.check_write_status(target, &in_doubt);
            if status != WriteStatus::Unknown && !self.clients[client].rng.chance_per_mille(150) {
                return None;
            }
        }

        let gives_up = self.clients[client].rng.chance_per_mille(200);
        let attempt = if gives_up { Attempt::Settle } else { Attempt::Resend };
        Some(Request { attempt, ..in_doubt })
    }

    /// Appends the records of a client at a node. Returns their epoch and their end, or the request
    /// if the node refuses it.
    fn append_request(
        &mut self,
        client: usize,
        node: usize,
        request: Request,
    ) -> Result<(Epoch, Lsn), Request> {
        // An engine gets its guard only when its primary serves.
        let lacks_guard = self.plan.core.store_runs_ahead && !self.is_serving(node);
        if self.is_paused(node) || lacks_guard {
            return Err(request);
        }

        let recorded = self.shard_of(node).config.epoch;
        let Some(process) = &mut self.nodes[node].process else {
            return Err(request);
        };

        let bodies = request.bodies();
        let batch: Vec<&[u8]> = bodies.iter().map(Bytes::as_ref).collect();
        let Ok(appended) = process.core.appender().append_batch(&batch) else {
            return Err(request);
        };

        let start = appended.start;
        let end = appended.end;
        let epoch = process.core.epoch();
        match request.attempt {
            Attempt::First => {}
            Attempt::Resend => self.stats.resent += 1,
            Attempt::Settle => self.stats.settled += 1,
        }

        if recorded.number > epoch.number {
            self.stats.stale_appends += 1;
        }

        let digest = bodies.first().map_or(0, |body| xxh3_64(body));
        process.writes.push_back(PendingWrite { client, start, end, epoch, digest, request });
        self.clients[client].in_flight += 1;

        if let Some(engine) = &self.nodes[node].store.engine {
            let executed = engine.execute(epoch, start, &batch);
            self.record_verdict(executed.map_err(|error| format!("node {node}: {error}")));
        }
        self.deliver(node, Input::Tick);
        Ok((epoch, end))
    }

    /// Moves committed writes to the queue of writes that are not applied yet.
    pub(super) fn acknowledge_committed(&mut self, node: usize) {
        while let Some(Process { core, writes, committed, .. }) = &mut self.nodes[node].process
            && let Some(&PendingWrite { start, end, epoch, digest, .. }) = writes.front()
            && core.role() == Role::Primary
            && core.epoch() == epoch
            && core.commit() >= end
            && let Some(write) = writes.pop_front()
        {
            committed.push_back(write);
            self.stats.commits += 1;
            self.shard_of_mut(node).commits += 1;
            self.check(node, |checker, shadow| {
                checker.record_acknowledged(node, shadow, start, end, digest)
            });
        }
    }

    /// Answers the writes that are committed and applied. `effects` are those of the last run.
    pub(super) fn answer_applied(&mut self, node: usize, effects: &[WriteEffect]) {
        let applied = self.nodes[node].store.applied();
        let loss = self.shard_of(node).config.accepted_loss;
        while let Some(Process { committed, .. }) = &mut self.nodes[node].process
            && committed.front().is_some_and(|write| write.end <= applied)
            && let Some(PendingWrite { client, end, epoch, request, .. }) = committed.pop_front()
        {
            self.clients[client].in_flight -= 1;

            // The write was committed before its primary stepped down, and then accepted as lost.
            if loss.is_some_and(|loss| epoch.number < loss.epoch && end > loss.end) {
                continue;
            }

            let status = self.check_write_status(node, &request);

            // A real node keeps the reply when it applies the record. By the end of a long run, the
            // client's later writes through another primary may have displaced it from the session.
            let took_effect = match status {
                WriteStatus::Applied => true,
                WriteStatus::Forgotten => request.is_among(effects),
                WriteStatus::Unknown | WriteStatus::Refused => false,
            };

            // A write that was sent only once must have taken effect. For every other one the
            // status must be known by now.
            if status == WriteStatus::Unknown || (!request.was_sent_before() && !took_effect) {
                self.record_violation(format!(
                    "node {node} reports {status:?} for write {:?}, which it committed ({:?})",
                    request.records.last().map(|record| record.write_id),
                    request.attempt
                ));
            }

            if request.was_sent_before() && self.clients[client].rng.chance_per_mille(100) {
                self.clients[client].in_doubt.push_back(request);
            }
        }
    }

    /// Checks the status of all writes in a request and returns that of the last one.
    fn check_write_status(&mut self, node: usize, request: &Request) -> WriteStatus {
        let mut status = WriteStatus::Unknown;
        for &ClientRecord { write_id, .. } in &request.records {
            status = self.nodes[node].store.write_status(write_id);
            self.check(node, |checker, shadow| {
                checker.check_write_status(node, shadow, write_id, status)
            });
        }
        status
    }

    /// At the end of an epoch, writes that were not sealed are refused and the others are in doubt.
    pub(super) fn fail_pending_writes(&mut self, node: usize, sealed: Lsn) {
        let Some(process) = &mut self.nodes[node].process else { return };
        for write in std::mem::take(&mut process.writes) {
            if write.start >= sealed {
                self.stats.refused += 1;
            } else {
                self.stats.in_doubt += 1;
            }
            self.retry_later(write);
        }
    }

    /// A process that exits answers no request, not even a committed one.
    pub(super) fn fail_all_writes(&mut self, node: usize) {
        self.fail_pending_writes(node, Lsn(u64::MAX));
        let Some(process) = &mut self.nodes[node].process else { return };
        for write in std::mem::take(&mut process.committed) {
            self.retry_later(write);
        }
    }

    fn retry_later(&mut self, write: PendingWrite) {
        let client = &mut self.clients[write.client];
        client.in_flight -= 1;
        client.in_doubt.push_back(Request { attempt: Attempt::Resend, ..write.request });
    }
}

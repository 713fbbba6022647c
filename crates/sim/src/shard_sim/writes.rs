//! Client requests and their progress: committed, applied, answered, in doubt, or sent again.
//!
//! A write is answered when the node that committed it has applied it. The answer is the status
//! that the store has for its name. After an interruption the client asks for the status, sends the
//! write again, or settles its name, at whichever node serves then. Some answered writes are sent
//! again too. The checker verifies the answers.

use bytes::Bytes;
use outrigger_kv::store::WriteStatus;
use outrigger_net::shard_config::AcceptedDataLoss;
use outrigger_replica::core::{Input, Role};
use outrigger_wal::Lsn;
use xxhash_rust::xxh3::xxh3_64;

use super::ShardSim;
use super::clients::{PendingWrite, Request};

impl ShardSim {
    /// Lets a client write, resolve a write in doubt, or wait.
    pub(super) fn run_client(&mut self, at: usize) {
        let think = self.plan.think_micros.clone();
        let client = &mut self.clients[at];
        let micros = client.rng.range(think);
        let retries = !client.in_doubt.is_empty() && client.rng.chance(400);
        let free = client.in_flight < 8;
        let in_doubt = if retries && free { client.in_doubt.pop_front() } else { None };
        self.schedule_in(micros, super::Event::Client { client: at });
        if !free {
            return;
        }
        let request = match in_doubt {
            None => self.clients[at].next_request(),
            Some(in_doubt) => match self.resolve_in_doubt(at, in_doubt) {
                None => return,
                Some(request) => request,
            },
        };
        let target = self.clients[at].target;
        if let Err(request) = self.append_request(at, target, request) {
            if request.is_resend {
                self.clients[at].in_doubt.push_back(request);
            }
            let nodes = self.nodes.len() as u64;
            let next = self.clients[at].rng.below(nodes);
            self.clients[at].target = usize::try_from(next).unwrap_or(0);
        }
    }

    /// Returns the next request for a write in doubt, or `None` if its status is known.
    fn resolve_in_doubt(&mut self, at: usize, in_doubt: Request) -> Option<Request> {
        let target = self.clients[at].target;
        let asks = self.clients[at].rng.chance(600);
        if asks && self.nodes[target].is_serving() {
            let status = self.check_write_status(target, &in_doubt);
            let again = self.clients[at].rng.chance(150);
            if status != Some(WriteStatus::Unknown) && !again {
                return None;
            }
        }
        let settles = self.clients[at].rng.chance(200);
        Some(Request { is_resend: true, is_settle: settles, ..in_doubt })
    }

    /// Appends the records of a client at a node. Returns the request if the node refuses it.
    pub(super) fn append_request(
        &mut self,
        client: usize,
        node: usize,
        request: Request,
    ) -> Result<(), Request> {
        if self.nodes[node].clock.is_paused() {
            return Err(request);
        }
        let Some(process) = self.nodes[node].process.as_mut() else { return Err(request) };
        let bodies = request.bodies();
        let batch: Vec<&[u8]> = bodies.iter().map(Bytes::as_ref).collect();
        let Ok(appended) = process.core.appender().append_batch(&batch) else {
            return Err(request);
        };
        self.stats.settled += u64::from(request.is_settle);
        self.stats.resent += u64::from(request.is_resend && !request.is_settle);
        process.writes.push_back(PendingWrite {
            client,
            start: appended.start,
            end: appended.end,
            epoch: process.core.epoch(),
            digest: bodies.first().map_or(0, |body| xxh3_64(body)),
            request,
        });
        self.clients[client].in_flight += 1;
        self.deliver(node, Input::Tick);
        Ok(())
    }

    /// Moves committed writes to the queue of writes that are not applied yet.
    pub(super) fn acknowledge_committed(&mut self, node: usize) {
        while let Some(process) = self.nodes[node].process.as_mut() {
            let core = &process.core;
            let is_primary = core.role() == Role::Primary;
            let (commit, epoch) = (core.commit(), core.epoch());
            let committed =
                |write: &PendingWrite| is_primary && epoch == write.epoch && commit >= write.end;
            if !process.writes.front().is_some_and(committed) {
                return;
            }
            let Some(write) = process.writes.pop_front() else { return };
            self.stats.commits += 1;
            let (start, end, digest) = (write.start, write.end, write.digest);
            process.committed.push_back(write);
            let shadow = &self.nodes[node].shadow;
            let verdict = self.checker.record_acknowledged(node, shadow, start, end, digest);
            self.record_verdict(verdict);
        }
    }

    /// Answers the writes that are committed and applied.
    pub(super) fn complete_applied(&mut self, node: usize) {
        let applied = self.nodes[node].store.applied();
        while let Some(process) = self.nodes[node].process.as_mut() {
            if process.committed.front().is_none_or(|write| write.end > applied) {
                return;
            }
            let Some(write) = process.committed.pop_front() else { return };
            let accepted = self.config_store.config().accepted_loss;
            let lost =
                |loss: AcceptedDataLoss| write.epoch.number < loss.epoch && write.end > loss.end;
            let is_lost = accepted.is_some_and(lost);
            let PendingWrite { client, request, .. } = write;
            self.clients[client].in_flight -= 1;
            // The write was committed before its primary stepped down, and then accepted as lost.
            if is_lost {
                continue;
            }
            let status = self.check_write_status(node, &request);
            let took_effect = matches!(status, Some(WriteStatus::Applied { .. }));
            // A write that was sent only once must have taken effect. For every other one the
            // status must be known by now.
            if status == Some(WriteStatus::Unknown) || !request.is_resend && !took_effect {
                self.record_violation(format!(
                    "node {node} reports {status:?} for write {:?}, which it committed (sent \
                     before: {}, settles: {})",
                    request.records.last().map(|record| record.write_id),
                    request.is_resend,
                    request.is_settle
                ));
            }
            let late = request.is_resend && self.clients[client].rng.chance(100);
            if late {
                self.clients[client].in_doubt.push_back(request);
            }
        }
    }

    /// Checks the status of all writes in a request and returns the last one.
    fn check_write_status(&mut self, node: usize, request: &Request) -> Option<WriteStatus> {
        let mut last = None;
        for record in &request.records {
            let status = self.nodes[node].store.write_status(record.write_id);
            let shadow = &self.nodes[node].shadow;
            let verdict = self.checker.check_write_status(node, shadow, record.write_id, status);
            self.record_verdict(verdict);
            last = Some(status);
        }
        last
    }

    /// Ends an epoch: writes that were not sealed are refused, and the others are in doubt.
    pub(super) fn fail_pending_writes(&mut self, node: usize, sealed: Lsn) {
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        for write in std::mem::take(&mut process.writes) {
            if write.start >= sealed {
                self.stats.refused += 1;
            } else {
                self.stats.in_doubt += 1;
            }
            self.retry_later(write);
        }
    }

    /// Ends a process, which answers no more requests.
    pub(super) fn fail_all_writes(&mut self, node: usize) {
        self.fail_pending_writes(node, Lsn(u64::MAX));
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        for write in std::mem::take(&mut process.committed) {
            self.retry_later(write);
        }
    }

    fn retry_later(&mut self, write: PendingWrite) {
        let client = &mut self.clients[write.client];
        client.in_flight -= 1;
        client.in_doubt.push_back(Request { is_resend: true, is_settle: false, ..write.request });
    }
}

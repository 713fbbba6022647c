//! Clients of the cluster simulator. They write to the current primaries and resolve writes in
//! doubt, as in `shard_sim::writes`.

use bytes::Bytes;
use outrigger_kv::store::WriteStatus;
use outrigger_replica::core::{Input, Role};
use outrigger_wal::Lsn;
use xxhash_rust::xxh3::xxh3_64;

use super::ClusterSim;
use super::event::{Event, NodeInput};
use crate::shard_sim::clients::{Client, PendingWrite, Request};

/// A client and the shard that it writes to.
#[derive(Debug)]
pub(super) struct ShardClient {
    pub(super) client: Client,
    pub(super) group: usize,
}

impl ClusterSim {
    pub(super) fn resume_clients(&mut self) {
        self.clients_stopped = false;
        for client in 0..self.clients.len() {
            self.schedule_in(10_000, Event::Client { client });
        }
    }

    /// Lets a client write, resolve a write in doubt, or wait.
    pub(super) fn run_client(&mut self, at: usize) {
        if self.clients_stopped {
            return;
        }
        let think = self.plan.think_micros.clone();
        let group = self.clients[at].group;
        let client = &mut self.clients[at].client;
        let micros = client.rng.range(think);
        let retries = !client.in_doubt.is_empty() && client.rng.chance(400);
        // Now and then a client does not wait for its writes. So a primary that was cut off and
        // replaced still gets some. The store remembers 64 records of a client.
        let free = client.in_flight < 6 || client.in_flight < 30 && client.rng.chance(50);
        let in_doubt = if retries && free { client.in_doubt.pop_front() } else { None };
        let slot = client.target;
        self.schedule_in(micros, Event::Client { client: at });
        if !free {
            return;
        }
        let target = self.groups[group].members[slot];
        let request = match in_doubt {
            None => self.clients[at].client.next_request(),
            Some(in_doubt) => match self.resolve_in_doubt(at, target, in_doubt) {
                None => return,
                Some(request) => request,
            },
        };
        if let Err(request) = self.append_request(at, target, request) {
            let members = self.groups[group].members.len() as u64;
            let client = &mut self.clients[at].client;
            if request.is_resend {
                client.in_doubt.push_back(request);
            }
            client.target = usize::try_from(client.rng.below(members)).unwrap_or(0);
        }
    }

    /// Returns the next request for a write in doubt, or `None` if its status is known.
    fn resolve_in_doubt(&mut self, at: usize, target: usize, in_doubt: Request) -> Option<Request> {
        let asks = self.clients[at].client.rng.chance(600);
        if asks && self.nodes[target].replica.is_serving() {
            let outcome = self.check_write_status(target, &in_doubt);
            let again = self.clients[at].client.rng.chance(150);
            if outcome != Some(WriteStatus::Unknown) && !again {
                return None;
            }
        }
        let settles = self.clients[at].client.rng.chance(200);
        Some(Request { is_resend: true, is_settle: settles, ..in_doubt })
    }

    /// Appends the records of a client. Returns the request if the node refuses it.
    fn append_request(
        &mut self,
        client: usize,
        at: usize,
        request: Request,
    ) -> Result<(), Request> {
        if self.nodes[at].replica.clock.is_paused() {
            return Err(request);
        }
        let group = self.nodes[at].group;
        let Some(process) = self.nodes[at].replica.process.as_mut() else { return Err(request) };
        let bodies = request.bodies();
        let batch: Vec<&[u8]> = bodies.iter().map(Bytes::as_ref).collect();
        let Ok(appended) = process.core.appender().append_batch(&batch) else {
            return Err(request);
        };
        let epoch = process.core.epoch();
        process.writes.push_back(PendingWrite {
            client,
            start: appended.start,
            end: appended.end,
            epoch,
            digest: bodies.first().map_or(0, |body| xxh3_64(body)),
            request,
        });
        self.clients[client].client.in_flight += 1;
        let recorded = self.groups[group].config.as_ref();
        if recorded.is_some_and(|config| config.epoch.number > epoch.number) {
            self.counts.count_row(42);
        }
        self.deliver(at, NodeInput::Core(Input::Tick));
        Ok(())
    }

    /// Moves committed writes to the queue of writes that are not applied yet.
    pub(super) fn acknowledge_committed(&mut self, at: usize) {
        let (group, slot) = (self.nodes[at].group, self.nodes[at].slot);
        while let Some(process) = self.nodes[at].replica.process.as_mut() {
            let core = &process.core;
            let is_primary = core.role() == Role::Primary;
            let (commit, epoch) = (core.commit(), core.epoch());
            let committed =
                |write: &PendingWrite| is_primary && epoch == write.epoch && commit >= write.end;
            if !process.writes.front().is_some_and(committed) {
                return;
            }
            let Some(write) = process.writes.pop_front() else { return };
            self.counts.count("commits");
            self.groups[group].commits += 1;
            let (start, end, digest) = (write.start, write.end, write.digest);
            process.committed.push_back(write);
            let (checker, shadow) =
                (&mut self.groups[group].checker, &self.nodes[at].replica.shadow);
            let verdict = checker.record_acknowledged(slot, shadow, start, end, digest);
            self.record_verdict(group, verdict);
        }
    }

    /// Answers the writes that are committed and applied.
    pub(super) fn complete_applied(&mut self, at: usize) {
        let applied = self.nodes[at].replica.store.applied();
        while let Some(process) = self.nodes[at].replica.process.as_mut() {
            if process.committed.front().is_none_or(|write| write.end > applied) {
                return;
            }
            let Some(PendingWrite { client, request, .. }) = process.committed.pop_front() else {
                return;
            };
            self.clients[client].client.in_flight -= 1;
            let outcome = self.check_write_status(at, &request);
            let took_effect = matches!(outcome, Some(WriteStatus::Applied { .. }));
            if outcome == Some(WriteStatus::Unknown) || !request.is_resend && !took_effect {
                self.record_violation(format!(
                    "p{at} reports {outcome:?} for a write that it committed"
                ));
            }
            if request.is_resend && self.clients[client].client.rng.chance(100) {
                self.clients[client].client.in_doubt.push_back(request);
            }
        }
    }

    /// Checks the status of all writes in a request and returns the last one.
    fn check_write_status(&mut self, at: usize, request: &Request) -> Option<WriteStatus> {
        let (group, slot) = (self.nodes[at].group, self.nodes[at].slot);
        let mut last = None;
        for record in &request.records {
            let outcome = self.nodes[at].replica.store.as_rows()?.write_status(record.write_id);
            let (checker, shadow) =
                (&mut self.groups[group].checker, &self.nodes[at].replica.shadow);
            let verdict = checker.check_write_status(slot, shadow, record.write_id, outcome);
            self.record_verdict(group, verdict);
            last = Some(outcome);
        }
        last
    }

    /// Ends an epoch: writes that were not sealed are refused, and the others are in doubt.
    pub(super) fn fail_pending_writes(&mut self, at: usize, sealed: Lsn) {
        let Some(process) = self.nodes[at].replica.process.as_mut() else { return };
        for write in std::mem::take(&mut process.writes) {
            self.counts.count(if write.start >= sealed {
                "writes refused"
            } else {
                "writes in doubt"
            });
            self.retry_later(write);
        }
    }

    /// Ends a process, which answers no more requests.
    pub(super) fn fail_all_writes(&mut self, at: usize) {
        self.fail_pending_writes(at, Lsn(u64::MAX));
        let Some(process) = self.nodes[at].replica.process.as_mut() else { return };
        for write in std::mem::take(&mut process.committed) {
            self.retry_later(write);
        }
    }

    fn retry_later(&mut self, write: PendingWrite) {
        let client = &mut self.clients[write.client].client;
        client.in_flight -= 1;
        client.in_doubt.push_back(Request { is_resend: true, is_settle: false, ..write.request });
    }
}

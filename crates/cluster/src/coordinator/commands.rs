//! Requests of administrators and clients.
//!
//! A request is decoded, checked against the role of its sender, and then handled in one of three
//! ways. A question is answered at once. A single change is answered when the catalog has decided
//! it. Work of several steps becomes an operation ([`super::operations`]), whose id is the answer.

use bytes::Bytes;
use outrigger_net::internals::rpc::{Call, Encoding, Principal, Service};
use outrigger_net::{Message, Role};
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::ShardId;

use super::change_batches::BatchOrder;
use super::connections::Requester;
use super::event::{Action, Event};
use super::operations::Command;
use super::{Coordinator, min_in_sync};
use crate::admin::{Answer, Request, Task};
use crate::catalog::tables::DesiredState;
use crate::catalog::{CatalogError, CatalogState, Change};
use crate::service::announcer::check_client_addresses;

impl Coordinator {
    pub(super) fn handle_request(
        &mut self,
        requester: Requester,
        role: Role,
        service: Service,
        body: &Bytes,
        out: &mut Vec<Action>,
    ) {
        let request = match Request::decode_for(service, body) {
            Ok(request) => request,
            Err(error) => {
                self.deny(requester, format!("cannot read the request: {error}"), out);
                return;
            }
        };

        if !service.permits(Principal::identify(None, role)) {
            self.deny(requester, "only an administrator may send this request".to_owned(), out);
            return;
        }

        let history_entry = match request {
            // Only an empty catalog can be restored, so nothing may be added before that. An
            // operation makes its own entry in the history.
            Request::Restore { .. } | Request::Submit(_) => None,
            _ => self.connections.administrator(requester).zip(request.change()),
        };

        let denials_before = self.counters.denials;
        self.carry_out(requester, request, out);
        let was_denied = self.counters.denials != denials_before;

        // The history records the request, not its outcome, which another coordinator may decide.
        if !was_denied && let Some((name, change)) = history_entry {
            self.add_history(None, format!("{name} asked to {change}"), out);
        }
    }

    fn carry_out(&mut self, requester: Requester, request: Request, out: &mut Vec<Action>) {
        match request {
            Request::Promote { shard, loss } => {
                if let Err(denial) = self.promote(requester, shard, loss, out) {
                    self.deny(requester, denial, out);
                }
            }
            Request::State => {
                let answer = Answer::State(self.cluster_state());
                self.respond(requester, &answer, out);
            }
            Request::LookUp { shard } => match self.catalog.location(shard) {
                Some(location) => self.respond(requester, &Answer::Location(location), out),
                None => self.deny(requester, no_shard(shard), out),
            },
            Request::Announce { addresses } => match check_client_addresses(&addresses) {
                Ok(()) => {
                    self.connections.set_client_addresses(requester.link, addresses);
                    self.respond_done(requester, String::new(), out);
                }
                Err(error) => self.deny(requester, error.to_string(), out),
            },
            Request::CreateCluster(spec) => self.create_cluster(requester, spec, out),
            Request::Submit(task) => {
                self.readmit_hosts(&task, out);

                let administrator = self.connections.administrator(requester).unwrap_or_default();
                self.operations.enqueue(requester, Command::Submit { task, administrator });
            }
            Request::Check(task) => {
                match self.catalog.shared().read(|state| self.plan(state, task)) {
                    Ok(_) => self.respond_done(requester, String::new(), out),
                    Err(denial) => self.deny(requester, denial, out),
                }
            }
            Request::CompareStates { mirror, since } => {
                match self.compare_on_request(mirror, since) {
                    Ok(answer) => self.respond(requester, &answer, out),
                    Err(denial) => self.deny(requester, denial, out),
                }
            }
            Request::Cancel(id) => self.operations.enqueue(requester, Command::Cancel(id)),
            Request::Operations => self.respond(requester, &self.list_operations(), out),
            Request::Readdress { hosts } => {
                self.operations.enqueue(requester, Command::Readdress(hosts))
            }
            Request::RemoveHost { host } => self.remove_host(requester, &host, out),
            Request::SetVote { host, votes } => self.set_vote(requester, &host, votes, out),
            Request::CheckVotes => match self.pending_vote_change() {
                Some(text) => {
                    self.deny(requester, Denial { reason: DenialReason::NotReady, text }, out);
                }
                None => self.respond_done(requester, "no vote is moving".to_owned(), out),
            },
            Request::History { limit } => {
                let limit = usize::try_from(limit).unwrap_or(usize::MAX);
                self.respond(requester, &self.recent_history(limit), out);
            }
            Request::Set { key, value } => {
                if let Err(denial) = self.change_setting(requester, key, value, out) {
                    self.deny(requester, denial, out);
                }
            }
            Request::Restore { body } => {
                let text = "the catalog is restored".to_owned();
                self.submit_and_answer(vec![Change::Restore { body }], requester, text, out);
            }
            Request::SetArchiveSettings { expected, value } => {
                let text = "the settings of the archive are recorded".to_owned();
                let change = Change::SetArchiveSettings { expected, value };
                self.submit_and_answer(vec![change], requester, text, out);
            }
            Request::RestorePartitionMap(map) => {
                let text = "the rows are assigned to their contents".to_owned();
                if self.catalog.read(|state| state.partition_map.is_some()) {
                    return self.respond_done(requester, text, out);
                }
                let change = Change::SetPartitionMap { expected: None, map: map.into() };
                self.submit_and_answer(vec![change], requester, text, out);
            }

            // The event loop answers the remaining requests itself. They arrive here only if it
            // lacks what they need, such as an archive, or if this coordinator is not a standby.
            Request::Activate => self.deny(requester, "this is the acting coordinator", out),
            Request::Diagnostics => self.deny(requester, "this coordinator has no journal", out),
            Request::CreateRestorePoint(_) | Request::Archive(_) => {
                let text =
                    "the cluster has no archive; run `outrigger backup configure --archive URL`";
                self.deny(requester, text, out);
            }
            Request::ReadSource(_) => self.deny(requester, "this cluster follows no archive", out),
            Request::Introduce { .. } => {
                let text = "this coordinator does not record the names of administrators";
                self.deny(requester, text, out);
            }
            Request::HeartbeatKey { .. } => self.deny(requester, "heartbeat keys require TLS", out),
        }
    }

    fn list_operations(&self) -> Answer {
        let mut operations: Vec<_> = self
            .catalog
            .read(|state| state.operations.iter().map(|row| self.operation_state(row)).collect());
        operations.sort_by_key(|operation| operation.id);
        Answer::Operations(operations)
    }

    /// Returns the last `limit` entries of the history, oldest first.
    fn recent_history(&self, limit: usize) -> Answer {
        self.catalog.read(|state| {
            let older = state.history.len().saturating_sub(limit);
            Answer::History(state.history.iter().skip(older).cloned().collect())
        })
    }

    /// S11: readmits hosts that have returned after a forced recovery. A host is normally
    /// readmitted when one of its instances is ordered to run. That never happens to a host without
    /// instances, so any recovery readmits it here.
    fn readmit_hosts(&self, task: &Task, out: &mut Vec<Action>) {
        let cluster = self.catalog.identity().cluster;
        match task {
            Task::Recover(_) => self.agents.readmit_returned(cluster, |_| true, out),
            Task::ChangeReplicas(plan)
                if !plan.recovered.is_empty() || !plan.replaced.is_empty() =>
            {
                self.catalog.read(|state| {
                    self.agents.readmit_returned(cluster, |host| is_empty_host(state, host), out);
                });
            }
            _ => {}
        }
    }

    fn change_setting(
        &mut self,
        requester: Requester,
        key: String,
        value: u64,
        out: &mut Vec<Action>,
    ) -> Result<(), Denial> {
        crate::config::settings::check(&key, value)?;
        let mut changes = match key.as_str() {
            min_in_sync::SETTING => {
                self.catalog.read(|state| min_in_sync::changes(state, value))?
            }
            _ => Vec::new(),
        };

        // ORDER: the setting comes last, so that it is shown only when it holds for every shard.
        let text = format!("{key} is now {value}");
        changes.push(Change::Set { key, value });

        let id = self.batches.insert(BatchOrder::Sequential, changes, Some(requester), text);
        self.advance_batch(id, out);
        Ok(())
    }

    pub(super) fn respond_done(
        &mut self,
        requester: Requester,
        text: String,
        out: &mut Vec<Action>,
    ) {
        self.respond(requester, &Answer::Done { text }, out);
    }

    pub(super) fn deny(
        &mut self,
        requester: Requester,
        denial: impl Into<Denial>,
        out: &mut Vec<Action>,
    ) {
        self.counters.denials = self.counters.denials.saturating_add(1);
        self.respond(requester, &Answer::Denied(denial.into()), out);
    }

    pub(super) fn respond(&mut self, requester: Requester, answer: &Answer, out: &mut Vec<Action>) {
        let Requester { link, op } = requester;
        match answer.encode() {
            Ok(body) => self.send(link, Message::Response { op, body }, out),
            Err(error) => {
                out.push(Action::Event(Event::Refused { text: error.to_string() }));
                self.close_link(link, out);
            }
        }
    }
}

/// Returns whether a host has no instances, except those that are being removed.
fn is_empty_host(state: &CatalogState, host: &str) -> bool {
    let mut rows = state.instances.values().filter(|row| row.host == host);
    rows.all(|row| row.desired_state == DesiredState::Removed)
}

pub(super) fn no_shard(shard: ShardId) -> Denial {
    CatalogError::NoShard { shard }.to_string().into()
}

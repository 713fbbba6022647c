//! Requests of administrators and clients.
//!
//! A promotion is refused while the primary responds, and while it is too early to tell. Refusals
//! name their reason.

use bytes::Bytes;
use outrigger_net::internals::rpc::{Call, Encoding, Principal, Service};
use outrigger_net::{Message, Role, ShardConfig};
use outrigger_replica::Initiator;
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::{InstanceId, ShardId};

use super::change_batches::BatchOrder;
use super::connections::Requester;
use super::event::{Action, Event};
use super::handshake::OUTDATED_CATALOG;
use super::operations::Command;
use super::served_catalog::ServedCatalog;
use super::{CATALOG, Coordinator, PendingRecord, min_in_sync};
use crate::admin::{Answer, LossPolicy, Request, Task};
use crate::catalog::tables::DesiredState;
use crate::catalog::{CatalogError, Change};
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

        let entry = match request {
            // Only an empty catalog can be restored, so nothing may be added before that. An
            // operation makes its own entry in the history.
            Request::Restore { .. } | Request::Submit(_) => None,
            _ => self.connections.administrator(requester).zip(request.change()),
        };

        let denials_before = self.counters.denials;
        self.carry_out(requester, request, out);
        let was_denied = self.counters.denials != denials_before;

        // The entry does not wait for the outcome, which may come under another coordinator.
        if !was_denied && let Some((name, change)) = entry {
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
                    Err(text) => self.deny(requester, text, out),
                }
            }
            Request::Cancel(id) => self.operations.enqueue(requester, Command::Cancel(id)),
            Request::Operations => {
                let mut operations: Vec<_> = self.catalog.read(|state| {
                    state.operations.iter().map(|row| self.operation_state(row)).collect()
                });
                operations.sort_by_key(|operation| operation.id);
                self.respond(requester, &Answer::Operations(operations), out);
            }
            // The driver answers this itself, if it has a journal.
            Request::Diagnostics => self.deny(requester, "this coordinator has no journal", out),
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
                let rows = self.catalog.read(|state| {
                    let skip = state.history.len().saturating_sub(limit);
                    state.history.iter().skip(skip).cloned().collect()
                });
                self.respond(requester, &Answer::History(rows), out);
            }
            Request::Set { key, value } => {
                if let Err(text) = self.change_setting(requester, key, value, out) {
                    self.deny(requester, text, out);
                }
            }
            Request::Activate => self.deny(requester, "this is the acting coordinator", out),
            Request::Restore { body } => {
                let text = "the catalog is restored".to_owned();
                self.submit_changes(vec![Change::Restore { body }], Some(requester), text, out);
            }
            Request::SetArchiveSettings { expected, value } => {
                let text = "the settings of the archive are recorded".to_owned();
                let change = Change::SetArchiveSettings { expected, value };
                self.submit_changes(vec![change], Some(requester), text, out);
            }
            // The driver answers this itself, if it has an archive.
            Request::CreateRestorePoint(_) | Request::Archive(_) => {
                let text =
                    "the cluster has no archive; run `outrigger backup configure --archive URL`";
                self.deny(requester, text, out);
            }
            Request::ReadSource(_) => self.deny(requester, "this cluster follows no archive", out),
            Request::RestorePartitionMap(map) => {
                let text = "the rows are assigned to their contents".to_owned();
                if self.catalog.read(|state| state.partition_map.is_some()) {
                    return self.respond_done(requester, text, out);
                }
                let change = Change::SetPartitionMap { expected: None, map: map.into() };
                self.submit_changes(vec![change], Some(requester), text, out);
            }
            // The driver answers this itself, because a certificate takes precedence.
            Request::Introduce { .. } => self.deny(requester, "no names are recorded", out),
            Request::HeartbeatKey { .. } => {
                let text = "heartbeat keys require TLS".to_owned();
                self.deny(requester, text, out);
            }
        }
    }

    /// Lets any recovery readmit a returned host without instances, because no step would do that.
    fn readmit_hosts(&self, task: &Task, out: &mut Vec<Action>) {
        let cluster = self.catalog.identity().cluster;
        let is_empty = |host: &str| {
            self.catalog.read(|state| {
                let mut rows = state.instances.values().filter(|row| row.host == host);
                rows.all(|row| row.desired_state == DesiredState::Removed)
            })
        };

        match task {
            Task::Recover(_) => self.agents.readmit_returned(cluster, |_| true, out),
            Task::ChangeReplicas(plan)
                if !plan.recovered.is_empty() || !plan.replaced.is_empty() =>
            {
                self.agents.readmit_returned(cluster, is_empty, out);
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
    ) -> Result<(), String> {
        crate::config::settings::check(&key, value).map_err(|error| error.to_string())?;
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

    /// S3: checks a promotion as far as possible before the catalog decides it.
    fn promote(
        &mut self,
        requester: Requester,
        shard: ShardId,
        loss: LossPolicy,
        out: &mut Vec<Action>,
    ) -> Result<(), Denial> {
        if shard == CATALOG {
            return Err("use `outrigger standby activate` to activate a standby".into());
        }
        if self.is_outdated {
            return Err(OUTDATED_CATALOG.into());
        }
        if loss != LossPolicy::None {
            return self.promote_with_loss(requester, shard, loss, None, out);
        }

        let register =
            self.reports.register(shard, &self.catalog).ok_or_else(|| no_shard(shard))?;
        let config = register.config().ok_or_else(|| no_shard(shard))?.clone();
        let primary = config.primary;
        if self.detection.is_up(primary) || self.is_reachable(shard, primary) {
            return Err(format!(
                "the primary of content {shard}, {}, is alive and in touch with the coordinator; \
                 stop it first",
                self.catalog.name_of(primary)
            )
            .into());
        }

        let served = self.catalog.served_for(self.now);
        if served < self.options.silence {
            return Err(format!(
                "the coordinator has served for only {} ms, and a running primary may take {} ms \
                 to connect; ask again then",
                served.as_millis(),
                self.options.silence.as_millis()
            )
            .into());
        }

        let is_reachable = |instance| self.is_reachable(shard, instance);
        let to = register
            .candidate(is_reachable)
            .ok_or_else(|| no_candidate(&self.catalog, shard, &config, is_reachable))?;
        let nonce = self.random.u128(..);
        let new = register.promotion(to, nonce).map_err(|conflict| conflict.to_string())?;

        // The register checks this again when the change is applied.
        let seen = config.version;
        let rules = self.catalog.rules();
        register
            .decide(seen, &new, Initiator::Coordinator, rules)
            .map_err(|conflict| conflict.to_string())?;

        let reports = self.reports.take_unrecorded(shard);
        let change =
            Change::SwapConfig { shard, seen, new, proposer: Initiator::Coordinator, reports };
        if self.append(change, PendingRecord::Promote { requester, shard, to }, out) {
            Ok(())
        } else {
            let limit = self.options.max_pending;
            Err(format!("too many changes are pending (the limit is {limit}); try again").into())
        }
    }

    pub(super) fn promotion_decided(
        &mut self,
        requester: Requester,
        shard: ShardId,
        to: InstanceId,
        result: Result<(), CatalogError>,
        out: &mut Vec<Action>,
    ) {
        // Later changes may already be applied. The configuration tells whether the instance is
        // still primary.
        match (result, self.catalog.config(shard)) {
            (Ok(()), Some(ShardConfig { primary, epoch, version, .. })) if primary == to => {
                self.respond(requester, &Answer::Promoted { shard, primary, epoch, version }, out);
            }
            (Err(refused), _) => {
                let text = format!("the configuration changed meanwhile: {refused}; try again");
                self.deny(requester, Denial { reason: DenialReason::Conflict, text }, out);
            }
            (Ok(()), _) => {
                let text =
                    format!("{to} was promoted, but another instance has become primary since");
                self.deny(requester, text, out);
            }
        }
    }
}

/// Explains why no replica can be promoted.
fn no_candidate(
    catalog: &ServedCatalog,
    shard: ShardId,
    config: &ShardConfig,
    is_reachable: impl Fn(InstanceId) -> bool,
) -> Denial {
    let others = config.replicas.iter().filter(|replica| replica.instance != config.primary);
    let reasons: Vec<_> = others
        .map(|replica| {
            let condition = match (replica.is_member, is_reachable(replica.instance)) {
                (false, _) => "not in sync and may lack commits",
                (true, false) => "in sync and not in touch: start it",
                (true, true) => "in sync and in touch",
            };
            format!("{} is {condition}", catalog.name_of(replica.instance))
        })
        .collect();

    let reasons =
        if reasons.is_empty() { "it has no other replica".to_owned() } else { reasons.join("; ") };
    let text =
        format!("no replica of content {shard} can be promoted without data loss: {reasons}");
    Denial { reason: DenialReason::DataLoss, text }
}

pub(super) fn no_shard(shard: ShardId) -> String {
    CatalogError::NoShard { shard }.to_string()
}

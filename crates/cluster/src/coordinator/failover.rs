//! Automatic failover: from the health of a shard's replicas to a new primary.
//!
//! 1. [`super::detection`] declares the primary dead, which makes its shard due for a decision.
//! 2. [`Coordinator::decide`] collects what is known about the replicas, and the pure function
//!    [`decide_failover`] chooses a mirror of the in-sync set. Every commit has waited for that
//!    mirror, so it has them all (S3).
//! 3. [`Coordinator::fail_over`] proposes a configuration with the next epoch and that mirror as
//!    primary. The catalog commits the proposal, and checks it again when it applies it, because
//!    the old primary may have removed the mirror from the in-sync set just before.
//! 4. [`super::connections`] sends the recorded configuration to the instances of the shard. The
//!    mirror persists the new epoch and becomes primary, as `core/election.rs` in
//!    [`outrigger_replica`] describes.
//!
//! The old primary need not be dead for this to be safe. To commit, it needs either the mirror's
//! acknowledgement, which a mirror in a later epoch refuses, or the mirror's removal from the
//! in-sync set, which the catalog refuses.
//!
//! A decision that cannot be recorded now is made again later. Instances without agents have no
//! rows in the catalog, so they are not watched, and an administrator fails them over.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_net::internals::rpc::{Encoding, Service};
use outrigger_net::{Message, ShardConfig};
use outrigger_node::internals::settings::millis;
use outrigger_replica::{Conflict, Initiator};
use outrigger_wal::{InstanceId, ShardId};

use super::catalog_writes::RETRY_PAUSE;
use super::change_batches::BatchOrder;
use super::event::{Action, AlarmKind, Event};
use super::replica_changes::with_exclusion;
use super::served_catalog::ServedCatalog;
use super::{Coordinator, PendingRecord};
use crate::catalog::tables::ClusterRunState;
use crate::catalog::{CatalogError, Change};
use crate::failover::detect::{DetectorInput, DiskVerdict, FailureReason, Health};
use crate::failover::heartbeat::InstancePhase;
use crate::failover::{
    Decision, PrimaryChange, ReplicaFault, ShardView, SwitchoverAnswer, decide_failover,
};

impl Coordinator {
    /// Watches the instances that should run, decides about the shards that are due, and carries
    /// the decisions out.
    pub(super) fn settle_failover(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return;
        }

        let catalog_has_changed = self.primary_changes.observe(&self.catalog);
        if catalog_has_changed {
            self.detection.set_options(self.catalog.detect_options());
            self.detection.watch(&self.connections, &self.catalog, self.now, out);
        }

        self.detect(DetectorInput::Tick, out);
        let due = self.take_due_shards(catalog_has_changed);

        // The instances of a stopped cluster are down on purpose. An outdated catalog may name a
        // mirror as in sync that no longer is.
        if !self.catalog.is_running() || self.is_outdated {
            self.primary_changes.clear();
            return;
        }

        for shard in due {
            let decision = self.decide(shard);
            self.counters.evaluations = self.counters.evaluations.saturating_add(1);
            self.primary_changes.expire(shard, &self.catalog, self.now);
            self.execute(shard, &decision, out);
            self.note_below_floor(shard, &decision, out);
            self.primary_changes.set_decision(shard, decision);
        }
    }

    /// Returns the shards whose decision may have changed, through news of an instance, a change of
    /// the catalog, or the passing of time.
    fn take_due_shards(&mut self, catalog_has_changed: bool) -> BTreeSet<ShardId> {
        let mut due = self.detection.take_due();
        if catalog_has_changed {
            self.catalog.read(|state| due.extend(state.shards.keys().copied()));
        }
        due.extend(self.primary_changes.unsettled());
        due
    }

    /// Collects what is known about the replicas of a shard, and decides what to do about them.
    fn decide(&mut self, shard: ShardId) -> Decision {
        // S6: a report that is not recorded yet already raises the durable floor of its replica.
        let Some(register) = self.reports.register(shard, &self.catalog) else {
            return Decision::Nothing;
        };
        let Some(config) = register.config() else { return Decision::Nothing };

        self.detection.track_links(config);
        let mut replicas = self.detection.replica_views(shard, config, &register);
        let isolated_for = self.detection.isolated_for(shard, self.is_isolated(shard, config));
        for replica in &mut replicas {
            if replica.instance == config.primary {
                replica.isolated_for = isolated_for;
            }
            replica.may_be_rebuilding = self.primary_changes.may_be_rebuilding(replica.instance);
            replica.differs = self.differs(config, replica.instance);
            replica.outage = self.detection.clock.outage(replica.instance, self.now);
        }

        let view = ShardView {
            config,
            replicas: &replicas,
            pending_change: self.primary_changes.pending(shard, config.epoch),
            mirrors: self.primary_changes.mirrors(),
            now: self.now,
        };
        decide_failover(&view, self.detection.options())
    }

    /// Returns whether a primary serves according to its heartbeats, but hears neither this
    /// coordinator nor a healthy mirror over TCP. It can then neither commit nor remove the mirror.
    fn is_isolated(&self, shard: ShardId, config: &ShardConfig) -> bool {
        let is_cut_off =
            !self.is_reachable(shard, config.primary) || self.removal_awaits_primary(shard);
        let heartbeat = self.detection.last_heartbeat(config.primary);
        let claims_to_serve = heartbeat.is_some_and(|last| last.phase == InstancePhase::Primary);

        is_cut_off
            && claims_to_serve
            && self.healthy_mirrors(shard, config).any(|mirror| self.detection.lacks_stream(mirror))
    }

    fn execute(&mut self, shard: ShardId, decision: &Decision, out: &mut Vec<Action>) {
        match decision {
            Decision::Promote { to } => self.fail_over(shard, *to, out),
            Decision::SwitchoverThrough { mirror } => {
                self.request_switchover(shard, *mirror, *mirror, out);
            }
            Decision::Shutdown { instance, reason } => {
                self.shut_down(shard, *instance, *reason, out)
            }
            Decision::MirrorDown { mirrors } => self.report_failed_disks(shard, mirrors, out),
            Decision::DropMirror { mirror, attempts } => {
                self.drop_mirror(shard, *mirror, *attempts, out);
            }
            Decision::DoubleFault { replicas } => self.note_double_fault(shard, replicas, out),
            Decision::Nothing | Decision::WaitFor { .. } => {}
        }
    }

    /// Adds a double fault to the history when it begins.
    fn note_double_fault(
        &mut self,
        shard: ShardId,
        replicas: &[ReplicaFault],
        out: &mut Vec<Action>,
    ) {
        // A shard without an epoch has never served, and `init` reports why.
        let has_served = self.catalog.config(shard).is_some_and(|config| config.epoch.number > 0);
        let last_decision = self.primary_changes.decision(shard);
        if !has_served || matches!(last_decision, Some(Decision::DoubleFault { .. })) {
            return;
        }

        let faults: Vec<_> =
            replicas.iter().map(|fault| describe_fault(&self.catalog, shard, fault)).collect();
        let text = format!("double fault of contentid {shard}: {}", faults.join("; "));
        self.add_history(self.catalog.primary_dbid(shard), text, out);
    }

    /// Tells the primary about in-sync mirrors whose disk has failed. They stay connected, so it
    /// would wait longer for them than for dead ones.
    fn report_failed_disks(
        &mut self,
        shard: ShardId,
        mirrors: &[InstanceId],
        out: &mut Vec<Action>,
    ) {
        let Some(config) = self.catalog.config(shard) else { return };
        let Some(link) = self.connections.to(shard, config.primary) else { return };

        for mirror in mirrors.iter().filter(|mirror| config.is_member(**mirror)) {
            if let Some(Health::Dead { reason, .. }) = self.detection.health(*mirror)
                && matches!(reason, FailureReason::Disk | FailureReason::DiskError)
            {
                let body = DiskVerdict(*mirror).encode().unwrap_or_default();
                let verdict = Message::Request { op: 0, service: Service::DiskVerdict, body };
                self.send(link, verdict, out);
            }
        }
    }

    /// Excludes a mirror that never catches up, after its primary has removed it from the in-sync
    /// set (S2). The change is proposed again if the catalog fails to record it.
    fn drop_mirror(
        &mut self,
        shard: ShardId,
        mirror: InstanceId,
        attempts: u32,
        out: &mut Vec<Action>,
    ) {
        let Some(config) = self.catalog.config(shard) else { return };
        if config.is_member(mirror) || config.is_excluded(mirror) {
            return;
        }
        if !self.primary_changes.may_propose_exclusion(shard, &self.batches, self.now) {
            return;
        }

        let seen = config.version;
        let replicas = with_exclusion(&config, mirror, true);
        let new = ShardConfig { version: seen.next(), replicas, ..config };

        let dbid = self.catalog.printed_dbid(mirror);
        let until = if self.outages.is_rejoining(mirror) {
            "its next attempt"
        } else {
            "`outrigger recover`"
        };
        let text = format!(
            "dbid {dbid} connected {attempts} times and never caught up, which can happen when \
             the network drops large packets (check the MTU); it stays excluded until {until}"
        );
        let reports = self.reports.take_unrecorded(shard);
        let swap = Change::SwapConfig { shard, seen, new, proposer: Initiator::Operator, reports };
        let note = Change::Note { dbid: self.catalog.dbid_of(mirror), text };

        // The history must not get an entry for a proposal that fails.
        let id = self.batches.insert(BatchOrder::Sequential, vec![swap, note], None, String::new());
        self.primary_changes.exclusion_proposed(shard, id, self.now);
        self.advance_batch(id, out);
    }

    /// S3: proposes a configuration with the next epoch and `to` as primary. No instance learns of
    /// it before the catalog has recorded it.
    fn fail_over(&mut self, shard: ShardId, to: InstanceId, out: &mut Vec<Action>) {
        if self.records.has_failover(shard) || self.primary_changes.is_backing_off(shard, self.now)
        {
            return;
        }

        // The nonce tells this epoch from any other that gets the same number, as one could after
        // the catalog has been restored from a disk snapshot.
        let nonce = self.random.u128(..);
        let Some(register) = self.reports.register(shard, &self.catalog) else { return };
        let Some(config) = register.config() else { return };

        let completes_switchover = self.primary_changes.has_stepped_down(shard, config.epoch);
        let proposal = if completes_switchover {
            register.switchover(to, nonce)
        } else {
            register.promotion(to, nonce)
        };
        let new = match proposal {
            Ok(new) => new,
            Err(conflict) => {
                tracing::debug!(%shard, %to, %conflict, "the register does not allow a promotion");
                return;
            }
        };

        // The record carries the reports that the proposal is based on, so that the catalog checks
        // it against the same durable floors (S6).
        let reports = self.reports.take_unrecorded(shard);
        let seen = config.version;
        let change =
            Change::SwapConfig { shard, seen, new, proposer: Initiator::Coordinator, reports };
        if !self.append(change, PendingRecord::FailOver { shard }, out) {
            self.primary_changes.back_off(shard, self.now.plus(RETRY_PAUSE));
            return;
        }

        if !completes_switchover {
            let change = PrimaryChange::Promotion { to, since: self.now };
            self.primary_changes.start(shard, config.epoch, change);
        }
        out.push(Action::Event(Event::FailoverStarted { shard, to }));
    }

    /// Handles the catalog's decision about a failover. If another change of the shard came first,
    /// the shard is decided again at once. Any other refusal would only repeat itself, so the next
    /// attempt waits.
    pub(super) fn failover_decided(&mut self, shard: ShardId, result: &Result<(), CatalogError>) {
        let pause = match result {
            Ok(()) => {
                self.primary_changes.complete(shard);
                return;
            }
            Err(CatalogError::Conflict(Conflict::VersionMoved { .. })) => Duration::ZERO,
            Err(_) => self.detection.options().timeout(),
        };
        self.primary_changes.back_off(shard, self.now.plus(pause));
    }

    /// S9: asks the primary to switch over to `to`. The request is sent to `through`, which is
    /// either the primary itself or a mirror that forwards it.
    pub(super) fn request_switchover(
        &mut self,
        shard: ShardId,
        to: InstanceId,
        through: InstanceId,
        out: &mut Vec<Action>,
    ) {
        let Some(link) = self.connections.to(shard, through) else { return };
        let Some(config) = self.catalog.config(shard) else { return };

        let timeout_millis = millis(self.catalog.settings().switchover_timeout);
        let answer = SwitchoverAnswer::Awaited;
        let change = PrimaryChange::Switchover { to, since: self.now, answer };
        self.primary_changes.start(shard, config.epoch, change);
        self.send(link, Message::Switchover { to, timeout_millis }, out);
    }

    /// Stops a cluster without mirrors after an instance has failed, so that it never serves only a
    /// part of the data.
    fn shut_down(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        reason: FailureReason,
        out: &mut Vec<Action>,
    ) {
        if self.records.has_shutdown() || self.primary_changes.is_backing_off(shard, self.now) {
            return;
        }

        let (dbid, host) = self.catalog.read(|state| {
            state.row_of(instance).map(|(dbid, row)| (dbid, row.host.clone())).unwrap_or_default()
        });
        let reason = format!(
            "instance {dbid} on host {host}, the only replica of content {shard}, has failed: \
             {}",
            reason.as_str()
        );

        let text = format!("the cluster is shutting down: {reason}");
        out.push(Action::Event(Event::Alarm { kind: AlarmKind::Other, text }));

        let change = Change::SetRunState(ClusterRunState::ShutDown { reason });
        if !self.append(change, PendingRecord::ShutDown, out) {
            self.primary_changes.back_off(shard, self.now.plus(RETRY_PAUSE));
        }
    }
}

/// Describes one replica of a shard in a double fault, for the history.
fn describe_fault(catalog: &ServedCatalog, shard: ShardId, replica: &ReplicaFault) -> String {
    let dbid = catalog.printed_dbid(replica.instance);
    let floor = catalog
        .read(|state| Some(state.shards.get(&shard)?.register.durable_floor(replica.instance).lsn));
    let durable = replica.durable.max(floor).unwrap_or_default();
    let sync = if replica.is_member { "in sync" } else { "not in sync" };

    let condition = match replica.health {
        Some(Health::Dead { reason, .. }) => reason.as_str(),
        Some(Health::Up) if catalog.is_primary(shard, replica.instance) => {
            FailureReason::NotServing.as_str()
        }
        _ if replica.differs => "its state differs",
        _ => "not up",
    };
    format!("dbid {dbid}, {sync}, durable to {durable}: {condition}")
}

//! Failure detection and failover of all shards.
//!
//! # Guarantees
//! - Every action follows from [`crate::failover::decide_failover`]. The register checks it again when it is
//!   applied (S3, S9), and epochs fence it.
//! - A decision that cannot be recorded now is made again later.
//!
//! Instances without agents have no rows in the catalog. Their shards are watched through
//! connections only, and an administrator fails them over.

use std::time::Duration;

use outrigger_net::internals::rpc::{Encoding, Service};
use outrigger_net::{Message, ShardConfig};
use outrigger_node::internals::settings::millis;
use outrigger_replica::{Conflict, Initiator};
use outrigger_wal::{InstanceId, ShardId};

use super::catalog_writes::RETRY_PAUSE;
use super::event::{Action, AlarmKind, Event};
use super::served_catalog::ServedCatalog;
use super::{Coordinator, PendingRecord};
use crate::catalog::tables::ClusterRunState;
use crate::catalog::{CatalogError, Change};
use crate::failover::heartbeat::InstancePhase;
use crate::failover::{
    Decision, PrimaryChange, ReplicaFault, ShardView, SwitchoverAnswer, decide_failover, detect,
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

        self.detect(detect::DetectorInput::Tick, out);

        let mut due = self.detection.take_due();
        if catalog_has_changed {
            due.extend(self.catalog.read(|state| state.shards.keys().copied().collect::<Vec<_>>()));
        }
        due.extend(self.primary_changes.unsettled());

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

    fn decide(&mut self, shard: ShardId) -> Decision {
        // Reports count before they are recorded (S6).
        let Some(register) = self.reports.register(shard, &self.catalog) else {
            return Decision::Nothing;
        };
        let Some(config) = register.config() else { return Decision::Nothing };

        self.detection.track_links(config);
        let mut replicas = self.detection.replica_views(shard, config, &register);
        let isolated_for = self.detection.isolated_for(shard, self.is_isolated(shard, config));
        for primary in replicas.iter_mut().filter(|replica| replica.instance == config.primary) {
            primary.isolated_for = isolated_for;
        }

        for replica in &mut replicas {
            replica.may_be_rebuilding = self.primary_changes.may_be_rebuilding(replica.instance);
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
        let heartbeat_of = |instance| self.detection.observation(instance)?.last_heartbeat;
        let grace = self.detection.options().mirror_grace();
        let lacks_stream = |mirror| {
            let Some(heartbeat) = heartbeat_of(mirror) else { return false };
            heartbeat.stream_age_micros.is_none_or(|age| Duration::from_micros(age) >= grace)
        };

        let is_cut_off = !self.is_reachable(shard, config.primary) || self.awaits_answer(shard);
        let claims_to_serve = heartbeat_of(config.primary)
            .is_some_and(|heartbeat| heartbeat.phase == InstancePhase::Primary);
        is_cut_off && claims_to_serve && self.healthy_mirrors(shard, config).any(lacks_stream)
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
            let health = self.detection.observation(*mirror).map(|observation| observation.health);
            if let Some(detect::Health::Dead { reason, .. }) = health
                && matches!(reason, detect::FailureReason::Disk | detect::FailureReason::DiskError)
            {
                let body = detect::DiskVerdict(*mirror).encode().unwrap_or_default();
                let verdict = Message::Request { op: 0, service: Service::DiskVerdict, body };
                self.send(link, verdict, out);
            }
        }
    }

    /// Excludes a mirror that never catches up, after its primary has removed it from the in-sync
    /// set (S2).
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
        if !self.primary_changes.propose_exclusion(shard, config.version) {
            return;
        }

        let seen = config.version;
        let mut new = ShardConfig { version: seen.next(), ..config };
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == mirror) {
            replica.excluded = true;
        }

        let dbid = self.catalog.printed_dbid(mirror);
        let until = if self.outages.is_rejoining(mirror) {
            "its next attempt"
        } else {
            "`outrigger recover`"
        };
        let text = format!(
            "dbid {dbid} connected {attempts} times and never caught up, as when large packets are \
             lost (MTU); it stays excluded until {until}"
        );
        let reports = self.reports.take_unrecorded(shard);
        let swap = Change::SwapConfig { shard, seen, new, proposer: Initiator::Operator, reports };
        let note = Change::Note { dbid: self.catalog.dbid_of(mirror), text };
        self.submit_changes(vec![swap, note], None, String::new(), out);
    }

    /// S3: proposes a configuration with the next epoch and this primary. The primary is notified
    /// after it is recorded.
    fn fail_over(&mut self, shard: ShardId, to: InstanceId, out: &mut Vec<Action>) {
        if self.records.has_failover(shard) || self.primary_changes.is_backing_off(shard, self.now)
        {
            return;
        }

        let nonce = self.random.u128(..);
        let Some(register) = self.reports.register(shard, &self.catalog) else { return };
        let Some(config) = register.config() else { return };

        let stepped_down = matches!(
            self.primary_changes.pending(shard, config.epoch),
            Some(PrimaryChange::Switchover { answer: SwitchoverAnswer::SteppedDown, .. })
        );
        let new = if stepped_down {
            register.switchover(to, nonce)
        } else {
            register.promotion(to, nonce)
        };
        let new = match new {
            Ok(new) => new,
            Err(conflict) => {
                tracing::debug!(%shard, %to, %conflict, "the register does not allow a promotion");
                return;
            }
        };

        let seen = config.version;
        let epoch = config.epoch;
        let reports = self.reports.take_unrecorded(shard);
        let change =
            Change::SwapConfig { shard, seen, new, proposer: Initiator::Coordinator, reports };

        if self.append(change, PendingRecord::FailOver { shard }, out) {
            if !stepped_down {
                let change = PrimaryChange::Promotion { to, since: self.now };
                self.primary_changes.start(shard, epoch, change);
            }
            out.push(Action::Event(Event::FailoverStarted { shard, to }));
        } else {
            self.primary_changes.back_off(shard, self.now.plus(RETRY_PAUSE));
        }
    }

    /// Handles the catalog's decision about a failover. After a concurrent change a new decision
    /// follows at once. Any other refusal would repeat itself, so a pause follows.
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

    /// S9: asks the primary, directly or through its mirror, to switch over to `to`.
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

    /// Stops the whole cluster: without mirrors it never serves only a part of the data.
    fn shut_down(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        reason: detect::FailureReason,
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

fn describe_fault(catalog: &ServedCatalog, shard: ShardId, replica: &ReplicaFault) -> String {
    let dbid = catalog.printed_dbid(replica.instance);
    let floor = catalog
        .read(|state| Some(state.shards.get(&shard)?.register.durable_floor(replica.instance).lsn));
    let durable = replica.durable.max(floor).unwrap_or_default();
    let sync = if replica.is_member { "in sync" } else { "not in sync" };

    let condition = match replica.health {
        Some(detect::Health::Dead { reason, .. }) => reason.as_str(),
        Some(detect::Health::Up) if catalog.is_primary(shard, replica.instance) => {
            detect::FailureReason::NotServing.as_str()
        }
        _ => "not up",
    };
    format!("dbid {dbid}, {sync}, durable to {durable}: {condition}")
}

//! Failure detection: which instances are watched, and what is known about each of them.
//!
//! The [`Detector`] judges the health of single instances. It asks each one for a heartbeat at a
//! fixed interval, and declares it dead if it stays silent, if its host refuses the request, if its
//! agent saw it exit, or if its heartbeats show a failed disk or stuck threads.
//!
//! This module tells the detector whom to watch, and turns its requests into actions. Any news of
//! an instance makes its shard *due*, and [`super::failover`] then decides about that shard.
//!
//! Some faults show only if heartbeats are compared with the catalog, so they are tracked here:
//! - an *idle* primary answers, but does not start to serve
//! - an *isolated* primary answers datagrams, but hears nobody over TCP
//! - an *unlinked* mirror is up, but has no stream from its primary
//! - a *flapping* mirror connects again and again, but never catches up
//! - a replica *below its floor* has less log than it once reported as durable (S6)
//!
//! Their durations are measured with [`Detector::awake`], which stands still while the coordinator
//! is suspended, so that its own pause makes no instance look faulty.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::Register;
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, Micros, ShardId};

use super::connections::Connections;
use super::event::{Action, AlarmKind, Event};
use super::outage_clock::OutageClock;
use super::served_catalog::ServedCatalog;
use crate::catalog::CatalogState;
use crate::failover::ReplicaView;
use crate::failover::detect::{
    DetectOptions, Detector, DetectorAction, DetectorInput, FailureReason, Health, Observation,
};
use crate::failover::heartbeat::{
    FlappingReplica, Heartbeat, HeartbeatRequest, InstancePhase, ReplicaProgress, StoreFaultSummary,
};
use crate::failover::readiness::{Readiness, WaitReason};

/// After this many answers in a row over the connection alone, the state of the cluster reports
/// that the network drops datagrams.
const CONNECTION_ONLY_ANSWERS: u32 = 10;
/// A primary dials its mirror at least once a second, so no working link is without a stream for
/// this long.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// The watched instances, and what is known about them.
#[derive(Debug)]
pub(super) struct Detection {
    detector: Detector,
    pub(super) clock: OutageClock,
    watched: BTreeMap<InstanceId, ShardId>,
    /// The shards whose decision may have changed.
    due: BTreeSet<ShardId>,
    /// The durable floor of each replica.
    floors: BTreeMap<(ShardId, InstanceId), Learned<DurableMark>>,
    /// The epoch of each shard.
    epochs: BTreeMap<ShardId, Learned<Epoch>>,
    /// Addresses at which instances do not answer, although they answer at others. They are shown,
    /// and have no other effect.
    unreachable_addresses: BTreeMap<InstanceId, Vec<String>>,
    /// How often in a row an instance answered over its connection, and to no datagram.
    connection_only: BTreeMap<InstanceId, u32>,
    /// Since when the primary of a shard has had no connection to the coordinator or its mirrors.
    isolated_since: BTreeMap<ShardId, Micros>,
    /// Since when a mirror has not heard its primary, although both are up.
    unlinked_since: BTreeMap<InstanceId, Micros>,
    /// Attempts of a mirror to connect that no longer count, because it was readmitted since.
    forgotten_attempts: BTreeMap<InstanceId, u32>,
}

/// A value, and when this coordinator learned it. Only later heartbeats are judged by the value.
#[derive(Clone, Copy, Debug)]
struct Learned<T> {
    value: T,
    at: Micros,
}

impl Detection {
    pub(super) const fn new(cluster: ClusterId, options: DetectOptions, now: Micros) -> Self {
        Self {
            detector: Detector::new(cluster, options, now),
            clock: OutageClock::new(now),
            watched: BTreeMap::new(),
            due: BTreeSet::new(),
            floors: BTreeMap::new(),
            epochs: BTreeMap::new(),
            unreachable_addresses: BTreeMap::new(),
            connection_only: BTreeMap::new(),
            isolated_since: BTreeMap::new(),
            unlinked_since: BTreeMap::new(),
            forgotten_attempts: BTreeMap::new(),
        }
    }

    /// Passes an event to the detector, and carries out its actions.
    pub(super) fn step(
        &mut self,
        event: DetectorInput,
        catalog: &ServedCatalog,
        now: Micros,
        out: &mut Vec<Action>,
    ) {
        // A decision also depends on what heartbeats say, so the shard is due even if the health of
        // the instance stays the same.
        if let DetectorInput::Heartbeat { from: instance, .. }
        | DetectorInput::ConnectionRefused { instance }
        | DetectorInput::Disconnected { instance } = &event
        {
            self.due.extend(self.watched.get(instance));
        }

        // A refusal comes from the instance's host, so it too shows that the network works.
        let heard = match event {
            DetectorInput::Heartbeat { from: instance, .. }
            | DetectorInput::ConnectionRefused { instance } => Some(instance),
            _ => None,
        };
        self.clock.advance(heard, now, self.options().timeout());

        let mut actions = Vec::new();
        self.detector.step(now, event, &mut actions);
        for action in actions {
            self.perform(action, catalog, now, out);
        }
    }

    fn perform(
        &mut self,
        action: DetectorAction,
        catalog: &ServedCatalog,
        now: Micros,
        out: &mut Vec<Action>,
    ) {
        match action {
            DetectorAction::Ping { instance, shard, counter } => {
                out.extend(ping(instance, shard, counter, catalog));
            }
            DetectorAction::HealthChanged { instance, shard, health } => {
                self.due.insert(shard);
                self.clock.record_health(instance, health, now);
                out.push(Action::Event(Event::HealthChanged { shard, instance, health }));
            }
            DetectorAction::IdentityMismatch { instance, answer } => {
                let text = format!(
                    "instance {} of cluster {} answers at the address of instance {instance}: two \
                     processes have the same identity or address; stop one of them",
                    answer.instance, answer.cluster
                );
                out.push(Action::Event(Event::Alarm { kind: AlarmKind::DuplicateIdentity, text }));
            }
        }
    }

    /// Watches exactly the instances that should run and have a replica.
    pub(super) fn watch(
        &mut self,
        connections: &Connections,
        catalog: &ServedCatalog,
        now: Micros,
        out: &mut Vec<Action>,
    ) {
        let wanted = catalog.read(|state| instances_to_watch(catalog, state));
        if wanted == self.watched {
            return;
        }

        let gone: Vec<_> = self
            .watched
            .keys()
            .filter(|instance| !wanted.contains_key(*instance))
            .copied()
            .collect();
        for instance in gone {
            self.step(DetectorInput::Unwatch { instance }, catalog, now, out);
            self.clock.forget(instance);
            self.unlinked_since.remove(&instance);
        }

        catalog.read(|state| self.clock.set_remote(&remote_instances(catalog, state, &wanted)));

        for (&instance, &shard) in &wanted {
            if self.watched.contains_key(&instance) {
                continue;
            }

            self.step(DetectorInput::Watch { instance, shard }, catalog, now, out);
            if connections.is_reachable(shard, instance, now) {
                self.step(DetectorInput::Connected { instance }, catalog, now, out);
            }
        }

        self.watched = wanted;
    }

    pub(super) fn set_options(&mut self, options: DetectOptions) {
        self.detector.set_options(options);
    }

    pub(super) const fn options(&self) -> &DetectOptions {
        self.detector.options()
    }

    /// Returns the shards whose decision may have changed since the last call.
    pub(super) fn take_due(&mut self) -> BTreeSet<ShardId> {
        std::mem::take(&mut self.due)
    }

    pub(super) fn observation(&self, instance: InstanceId) -> Option<Observation> {
        self.detector.observation(instance)
    }

    pub(super) fn health(&self, instance: InstanceId) -> Option<Health> {
        Some(self.observation(instance)?.health)
    }

    /// Returns the last heartbeat of an instance, even if it has died since.
    pub(super) fn last_heartbeat(&self, instance: InstanceId) -> Option<Heartbeat> {
        self.observation(instance)?.last_heartbeat
    }

    /// Returns the last heartbeat of an instance that is up.
    fn live_heartbeat(&self, instance: InstanceId) -> Option<Heartbeat> {
        if self.is_up(instance) { self.last_heartbeat(instance) } else { None }
    }

    pub(super) fn is_up(&self, instance: InstanceId) -> bool {
        self.health(instance).is_some_and(|health| health.is_up())
    }

    pub(super) fn store_fault(&self, instance: InstanceId) -> Option<StoreFaultSummary> {
        self.live_heartbeat(instance)?.store_fault
    }

    /// Returns whether an instance serves, and what it waits for; `None` if it is dead or was never
    /// heard.
    ///
    /// It counts as serving only in the recorded `epoch`. Every busy replica waits now and then, so
    /// a wait is reported only after it has lasted for the heartbeat timeout.
    pub(super) fn readiness(&self, instance: InstanceId, epoch: Epoch) -> Option<Readiness> {
        let observation = self.observation(instance).filter(|known| !known.health.is_dead())?;
        let Heartbeat { readiness, progress, .. } = observation.last_heartbeat?;

        let is_current = progress.is_some_and(|progress| progress.epoch == epoch);
        let has_lasted = observation.waited_for >= self.options().timeout();
        Some(Readiness {
            is_serving: readiness.is_serving && is_current,
            waits_for: readiness.waits_for.filter(|_| has_lasted),
        })
    }

    /// Returns why a mirror could not serve if it became primary now. A mirror that its store holds
    /// up is reported at once, because a switchover would pause writes until the store lets go.
    pub(super) fn why_unready(&self, mirror: InstanceId, epoch: Epoch) -> Option<WaitReason> {
        let latest = self.last_heartbeat(mirror)?.readiness;
        if latest.is_held_up() {
            latest.waits_for
        } else {
            self.readiness(mirror, epoch)?.waits_for
        }
    }

    /// Returns whether an instance reports a store that is corrupt or supplies no snapshot.
    pub(super) fn is_unsound(&self, instance: InstanceId) -> bool {
        self.store_fault(instance).is_some_and(|fault| fault.calls_for_switchover)
    }

    pub(super) fn is_dead(&self, instance: InstanceId) -> bool {
        self.health(instance).is_some_and(|health| health.is_dead())
    }

    pub(super) fn has_failed_on_full_disk(&self, instance: InstanceId) -> bool {
        let Some(Observation { health, last_heartbeat, .. }) = self.observation(instance) else {
            return false;
        };
        matches!(health, Health::Dead { reason: FailureReason::DiskError, .. })
            && last_heartbeat.is_some_and(|heartbeat| heartbeat.free_mib == Some(0))
    }

    /// Returns whether an instance must be asked over its connection too, because it has missed a
    /// datagram or has answered only there.
    pub(super) fn must_ask_over_connection(&self, instance: InstanceId, now: Micros) -> bool {
        let last_heard = self.observation(instance).and_then(|observation| observation.last_heard);
        let limit = self.options().interval().saturating_mul(3) / 2;
        self.connection_only.contains_key(&instance)
            || last_heard.is_none_or(|heard_at| now.since(heard_at) > limit)
    }

    /// Returns the shard of a watched instance.
    pub(super) fn shard_of(&self, instance: InstanceId) -> Option<ShardId> {
        self.watched.get(&instance).copied()
    }

    pub(super) fn heard_over_connection(&mut self, instance: InstanceId) {
        let answers = self.connection_only.entry(instance).or_default();
        *answers = answers.saturating_add(1);
    }

    pub(super) fn heard_by_datagram(&mut self, instance: InstanceId) {
        self.connection_only.remove(&instance);
    }

    /// Returns whether an instance answers over its connection, and to no datagram. A few lost
    /// datagrams, as while it starts, do not count.
    pub(super) fn is_connection_only(&self, instance: InstanceId) -> bool {
        self.is_up(instance)
            && self
                .connection_only
                .get(&instance)
                .is_some_and(|answers| *answers >= CONNECTION_ONLY_ANSWERS)
    }

    pub(super) fn set_unreachable_addresses(
        &mut self,
        instance: InstanceId,
        addresses: Vec<String>,
    ) {
        self.unreachable_addresses.insert(instance, addresses);
    }

    pub(super) fn unreachable_addresses(&self, instance: InstanceId) -> Vec<String> {
        if !self.watched.contains_key(&instance) {
            return Vec::new();
        }
        self.unreachable_addresses.get(&instance).cloned().unwrap_or_default()
    }

    /// Returns what a failover decision needs to know about each replica of a shard.
    pub(super) fn replica_views(
        &mut self,
        shard: ShardId,
        config: &ShardConfig,
        register: &Register,
    ) -> Vec<ReplicaView> {
        let mut replicas = ReplicaView::of_shard(&self.detector, config);
        let idle_for = self.idle_for(shard, config);
        let flapping = self.flapping_mirror(config);
        for replica in &mut replicas {
            if replica.instance == config.primary {
                replica.idle_for = idle_for;
            }
            if let Some(flapping) = flapping
                && flapping.replica == replica.instance
            {
                replica.attempts = self.new_attempts(flapping);
            }

            let floor = register.durable_floor(replica.instance);
            replica.below_floor = self.is_below_floor(shard, replica.instance, floor);
            // A replica that has sent no progress is described by its last recorded report.
            replica.durable = replica.durable.or(Some(floor.lsn));
        }

        replicas
    }

    /// Returns whether too few in-sync mirrors are up and linked to satisfy `min_in_sync`.
    pub(super) fn lacks_min_in_sync(&self, config: &ShardConfig) -> bool {
        let copies = config.members().filter(|&member| {
            member == config.primary || (self.is_up(member) && !self.is_unlinked(member))
        });
        copies.count() < config.required_copies()
    }

    /// Returns how long the recorded primary has answered without starting to serve. The time
    /// before it became primary does not count, nor does that in which it waits for mirrors.
    fn idle_for(&mut self, shard: ShardId, config: &ShardConfig) -> Duration {
        let latest = Learned { value: config.epoch, at: self.detector.awake() };
        let waits_for_mirrors = self.lacks_min_in_sync(config);
        let epoch = self.epochs.entry(shard).or_insert(latest);
        if epoch.value != latest.value || waits_for_mirrors {
            *epoch = latest;
        }

        self.detector.idle_for(config.primary, epoch.at)
    }

    /// Records whether the primary of a shard is isolated, and returns for how long it has been.
    pub(super) fn isolated_for(&mut self, shard: ShardId, is_isolated: bool) -> Duration {
        let now = self.detector.awake();
        if !is_isolated {
            self.isolated_since.remove(&shard);
            return Duration::ZERO;
        }
        now.since(*self.isolated_since.entry(shard).or_insert(now))
    }

    /// Returns whether an instance is the recorded primary and answers, but does not start to
    /// serve.
    pub(super) fn is_idle(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        config: &ShardConfig,
    ) -> bool {
        let limit = self.options().serve_within();
        config.primary == instance && self.idle_for(shard, config) >= limit
    }

    /// Records which mirrors of a shard should have a stream from their primary, and have none.
    pub(super) fn track_links(&mut self, config: &ShardConfig) {
        let now = self.detector.awake();

        // A primary dials only the mirrors that its own configuration admits, so a missing stream
        // means nothing until it has the recorded one.
        let is_dialling = self.is_up_as(config.primary, InstancePhase::Primary)
            && self.progress(config.primary).is_some_and(|known| known.version == config.version);

        for replica in &config.replicas {
            let mirror = replica.instance;
            let should_have_stream =
                is_dialling && !replica.excluded && self.is_up_as(mirror, InstancePhase::Mirror);

            if should_have_stream && self.lacks_stream(mirror) {
                self.unlinked_since.entry(mirror).or_insert(now);
            } else {
                self.unlinked_since.remove(&mirror);
            }
        }
    }

    /// Returns whether a mirror has reported that it does not hear its primary.
    pub(super) fn lacks_stream(&self, mirror: InstanceId) -> bool {
        let Some(heartbeat) = self.last_heartbeat(mirror) else { return false };
        let grace = self.options().mirror_grace();
        heartbeat.stream_age_micros.is_none_or(|age| Duration::from_micros(age) >= grace)
    }

    fn is_up_as(&self, instance: InstanceId, phase: InstancePhase) -> bool {
        self.live_heartbeat(instance).is_some_and(|heartbeat| heartbeat.phase == phase)
    }

    fn progress(&self, instance: InstanceId) -> Option<ReplicaProgress> {
        self.last_heartbeat(instance)?.progress
    }

    /// Returns whether the link between a mirror and its primary is broken.
    pub(super) fn is_unlinked(&self, instance: InstanceId) -> bool {
        let since = self.unlinked_since.get(&instance);
        since.is_some_and(|since| self.detector.awake().since(*since) >= LINK_TIMEOUT)
    }

    /// Begins a new count of the attempts of a mirror to connect.
    pub(super) fn forget_flapping(&mut self, config: &ShardConfig) {
        if let Some(flapping) = self.flapping_mirror(config) {
            self.forgotten_attempts.insert(flapping.replica, flapping.attempts);
        }
    }

    /// Returns the attempts since the mirror was readmitted.
    fn new_attempts(&mut self, flapping: FlappingReplica) -> u32 {
        let forgotten = self.forgotten_attempts.get(&flapping.replica).copied().unwrap_or(0);
        if let Some(attempts) = flapping.attempts.checked_sub(forgotten) {
            return attempts;
        }

        // The primary has begun a new count, which does not include the forgotten attempts.
        self.forgotten_attempts.remove(&flapping.replica);
        flapping.attempts
    }

    /// Returns the mirror that, according to the primary, connects again and again. The primary
    /// must be in the recorded epoch.
    fn flapping_mirror(&self, config: &ShardConfig) -> Option<FlappingReplica> {
        let heartbeat = self.last_heartbeat(config.primary)?;
        if heartbeat.progress?.epoch == config.epoch { heartbeat.flapping } else { None }
    }

    /// S6: returns whether a replica reports that it may lack log that it has acknowledged.
    pub(super) fn is_lost(&self, instance: InstanceId) -> bool {
        self.progress(instance).is_some_and(|progress| progress.is_lost)
    }

    /// S6: returns whether a replica is lost, or reports a log end below its durable floor. Reports
    /// from before that durable floor was known do not count.
    pub(super) fn is_below_floor(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        floor: DurableMark,
    ) -> bool {
        if self.is_lost(instance) {
            return true;
        }

        let latest = Learned { value: floor, at: self.detector.awake() };
        let known = self.floors.entry((shard, instance)).or_insert(latest);
        if known.value != floor {
            *known = latest;
        }
        if !self.detector.was_heard_after(instance, known.at) {
            return false;
        }

        // LSNs can be compared only within one epoch, because a new one may truncate the log.
        let Some(progress) = self.progress(instance) else { return false };
        progress.epoch.number == floor.epoch && progress.durable < floor.lsn
    }

    /// Returns when the detector must run again.
    pub(super) fn deadline(&self) -> Option<Micros> {
        self.detector.deadline()
    }
}

/// Returns the instances that should run and are part of their shard's configuration. The replicas
/// of the catalog are left out, because the coordinator cannot fail itself over
/// ([`super::standby`]).
fn instances_to_watch(
    catalog: &ServedCatalog,
    state: &CatalogState,
) -> BTreeMap<InstanceId, ShardId> {
    let running = state.instances.values().filter(|row| {
        state.run_state.is_running() && row.shard.0 >= 0 && row.desired_state.should_run()
    });
    let configured = running.filter(|row| {
        let config = catalog.config_in(state, row.shard);
        config.is_some_and(|config| config.replica(row.instance).is_some())
    });
    configured.map(|row| (row.instance, row.shard)).collect()
}

/// Returns the watched instances that are not on the coordinator's host, each with its host.
fn remote_instances<'a>(
    catalog: &ServedCatalog,
    state: &'a CatalogState,
    watched: &BTreeMap<InstanceId, ShardId>,
) -> Vec<(InstanceId, &'a str)> {
    let own_host = state.row_of(catalog.identity().instance).map(|(_, row)| &row.host);
    let rows = state.instances.values().filter(|row| watched.contains_key(&row.instance));
    let remote = rows.filter(|row| Some(&row.host) != own_host);
    remote.map(|row| (row.instance, row.host.as_str())).collect()
}

/// Returns the heartbeat request to an instance, unless its address is unknown.
fn ping(
    instance: InstanceId,
    shard: ShardId,
    counter: u64,
    catalog: &ServedCatalog,
) -> Option<Action> {
    let address = catalog.read(|state| {
        catalog.config_in(state, shard)?.replica(instance)?.addresses.first().cloned()
    })?;
    Some(Action::Ping { address, ping: heartbeat_request(instance, shard, counter, catalog) })
}

pub(super) fn heartbeat_request(
    instance: InstanceId,
    shard: ShardId,
    counter: u64,
    catalog: &ServedCatalog,
) -> HeartbeatRequest {
    HeartbeatRequest {
        cluster: catalog.identity().cluster,
        shard,
        from: catalog.identity().instance,
        to: instance,
        counter,
        coordinator_epoch: catalog.epoch_number(),
    }
}

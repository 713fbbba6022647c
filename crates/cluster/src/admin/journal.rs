//! The journal: a step function that turns successive states of a cluster into events and causes.
//!
//! For each new state it does three things:
//!
//! 1. It opens an [`Incident`] for everything that is wrong, and closes those that are over.
//! 2. It keeps the most telling cause of each instance's incident. A cause outlives its symptom: a
//!    killed primary runs again a second later, and the journal still knows the signal.
//! 3. It compares the state with the previous one to find failovers and changes of the in-sync
//!    sets. Each waits a moment for its cause, and then becomes a [`Notice`].
//!
//! The journal only observes, so no failover depends on it.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_wal::{InstanceId, Micros, ShardId};

use super::problem::Cause;
use super::{
    ClusterState, Incident, InstanceCondition, InstanceState, ReplicaState, ShardCondition,
    ShardState, Subject, VoteStatus,
};
use crate::agent::ProcessState;
use crate::catalog::tables::{Dbid, DesiredState};
use crate::failover::readiness::Readiness;
use crate::placement::{CATALOG, Role};

/// How long an event waits for its cause. A failover is often faster than the agent's report.
const CAUSE_WAIT: Duration = Duration::from_millis(300);
/// How long after the death of a primary its replacement counts as a failover.
const DEATH_WINDOW: Duration = Duration::from_secs(2);

/// An event for the logs and the history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Notice {
    /// The instance that it is about.
    pub dbid: Dbid,
    /// The hosts that have a replica of its shard.
    pub hosts: Vec<String>,
    /// One line that describes it.
    pub text: String,
}

/// The events and the open incidents of one coordinator's epoch.
#[derive(Debug, Default)]
pub struct Journal {
    previous: Option<ClusterState>,
    incidents: BTreeMap<Subject, Incident>,
    /// The most telling cause so far of each instance's incident.
    causes: BTreeMap<Dbid, Cause>,
    /// The events that still wait for their causes, oldest first.
    pending: Vec<PendingEvent>,
    /// When primaries were declared dead, if that was recently.
    deaths: BTreeMap<InstanceId, Micros>,
}

/// Something that has happened to an instance, and whose cause may not be known yet.
#[derive(Debug)]
struct PendingEvent {
    due_at: Micros,
    shard: ShardId,
    kind: EventKind,
    dbid: Dbid,
    /// The name of the instance in messages.
    label: String,
    /// The hosts that have a replica of its shard.
    hosts: Vec<String>,
    cause: Option<Cause>,
}

#[derive(PartialEq, Eq, Debug)]
enum EventKind {
    /// The instance was replaced as primary by the one with this label.
    Replaced { by: String },
    /// The instance has left the in-sync set.
    Left,
    /// The instance has returned to the in-sync set.
    Joined,
    /// The instance is a failed primary that no mirror can replace.
    DoubleFault,
}

impl EventKind {
    const fn is_replacement(&self) -> bool {
        matches!(self, Self::Replaced { .. })
    }
}

impl Journal {
    /// Takes the present state, at a time since the Unix epoch. Returns the events that are due.
    pub fn observe(&mut self, state: ClusterState, utc: Micros) -> Vec<Notice> {
        let previous = self.previous.take();
        let before = previous.as_ref().map(Index::new);
        let now = Index::new(&state);

        let new_incident = Incident {
            since_seconds: utc.since(Micros(0)).as_secs(),
            is_inherited: previous.is_none(),
            cause: None,
        };
        self.update_incidents(problems(&state, &now), &new_incident);
        self.update_causes(&state, &now, before.as_ref());

        self.deaths.retain(|_, died_at| utc.since(*died_at) < DEATH_WINDOW);
        if let Some(before) = &before {
            for shard in &state.shards {
                self.queue_events(shard, before, &now, utc.plus(CAUSE_WAIT));
            }
        }
        self.explain_pending_events();

        self.previous = Some(state);
        let due = self.pending.partition_point(|event| event.due_at <= utc);
        let due: Vec<_> = self.pending.drain(..due).collect();
        due.into_iter().filter_map(|event| self.finish(event)).collect()
    }

    /// Returns whether an event still waits for its cause.
    #[must_use]
    pub const fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Records why an instance is not in sync, if the state does not show it.
    pub fn set_cause(&mut self, dbid: Dbid, cause: String) {
        self.causes.insert(dbid, Cause::Process(cause));
    }

    /// Records that an instance was declared dead. It may answer again before a state shows that.
    pub fn record_death(&mut self, instance: InstanceId, utc: Micros) {
        // The death of a mirror must not turn a later switchover into a failover. It may be
        // restarted, serve as primary and step down, all within a second.
        let mut shards = self.previous.iter().flat_map(|state| &state.shards);
        if shards.any(|shard| shard.primary == instance) {
            self.deaths.insert(instance, utc);
        }
    }

    /// Returns the open incidents.
    #[must_use]
    pub fn incidents(&self) -> BTreeMap<Subject, Incident> {
        let mut incidents = self.incidents.clone();
        for (dbid, cause) in &self.causes {
            if let Some(incident) = incidents.get_mut(&Subject::Instance(*dbid)) {
                incident.cause = Some(cause.to_string());
            }
        }
        incidents
    }

    /// Keeps the incidents of these subjects, opens the missing ones, and closes all others.
    fn update_incidents(&mut self, subjects: Vec<Subject>, new_incident: &Incident) {
        let mut known = std::mem::take(&mut self.incidents);
        for subject in subjects {
            let incident = known.remove(&subject).unwrap_or_else(|| new_incident.clone());
            self.incidents.insert(subject, incident);
        }
    }

    /// Keeps the most telling cause for each instance that has an incident.
    fn update_causes(&mut self, state: &ClusterState, now: &Index<'_>, before: Option<&Index<'_>>) {
        self.causes.retain(|dbid, _| self.incidents.contains_key(&Subject::Instance(*dbid)));

        for instance in &state.instances {
            let dbid = instance.dbid;
            let id = instance.row.instance;
            if !self.incidents.contains_key(&Subject::Instance(dbid)) {
                continue;
            }

            // The cause of an exclusion no longer explains the state of a readmitted replica.
            if before.is_some_and(|before| before.is_excluded(id)) && !now.is_excluded(id) {
                self.causes.remove(&dbid);
            }

            let host = self.incidents.get(&Subject::Host(instance.row.host.clone()));
            if let Some(cause) = present_cause(instance, host)
                && self.causes.get(&dbid).is_none_or(|known| known.rank() <= cause.rank())
            {
                self.causes.insert(dbid, cause);
            }
        }
    }

    /// Queues what has happened to a shard since the previous state.
    fn queue_events(
        &mut self,
        shard: &ShardState,
        before: &Index<'_>,
        now: &Index<'_>,
        due_at: Micros,
    ) {
        for (id, kind) in shard_events(shard, before, now) {
            let Some(instance) = now.instances.get(&id) else { continue };
            let cause =
                if kind.is_replacement() { self.past_symptom(instance, before) } else { None };

            self.pending.push(PendingEvent {
                due_at,
                shard: shard.shard,
                kind,
                dbid: instance.dbid,
                label: instance.label(),
                hosts: now.hosts_of(shard),
                cause,
            });
        }
    }

    /// Returns what was wrong with a primary just before it was replaced. It may look healthy again
    /// by now, and its failover would then pass for a switchover.
    fn past_symptom(&mut self, primary: &InstanceState, before: &Index<'_>) -> Option<Cause> {
        let id = primary.row.instance;
        let was_dead = self.deaths.remove(&id).is_some();
        let was_disconnected = before.replica(id).is_some_and(|replica| !replica.is_reachable);

        if !primary.row.desired_state.should_run() {
            None
        } else if was_dead {
            Some(Cause::BrieflyDead)
        } else if was_disconnected {
            Some(Cause::BrieflyDisconnected)
        } else {
            None
        }
    }

    /// Gives each pending event the cause that is known by now, if that is more telling.
    fn explain_pending_events(&mut self) {
        for event in &mut self.pending {
            let Some(cause) = self.causes.get(&event.dbid) else { continue };

            // A primary that is stopped after its switchover has not failed.
            if event.kind.is_replacement() && matches!(cause, Cause::Stopped | Cause::Removed) {
                continue;
            }
            if event.cause.as_ref().is_none_or(|known| known.rank() <= cause.rank()) {
                event.cause = Some(cause.clone());
            }
        }
    }

    /// Turns an event into a notice, unless it has turned out to be harmless.
    fn finish(&mut self, event: PendingEvent) -> Option<Notice> {
        let shard = event.shard;

        // While a cluster starts, its shards seem to have a double fault for a moment.
        let has_recovered = !self.incidents.contains_key(&Subject::Shard(shard));
        if event.kind == EventKind::DoubleFault && has_recovered {
            return None;
        }

        // A change of primary is also the reason why the shard is not in its preferred roles.
        let text = event.describe();
        if event.kind.is_replacement()
            && let Some(roles) = self.incidents.get_mut(&Subject::Roles(shard))
        {
            roles.cause = Some(text.clone());
        }

        let about =
            if shard == CATALOG { "standby".to_owned() } else { format!("content {shard}") };
        Some(Notice { dbid: event.dbid, hosts: event.hosts, text: format!("{about}: {text}") })
    }
}

impl PendingEvent {
    /// Describes the event. A change of primary without a cause is a switchover.
    fn describe(&self) -> String {
        let subject = &self.label;
        let cause = self.cause.as_ref().map(Cause::to_string);
        let cause = cause.as_deref();
        match &self.kind {
            EventKind::Replaced { by } => match cause {
                Some(cause) => format!("failover from {subject} to {by}: {cause}"),
                None => format!("switchover from {subject} to {by}"),
            },
            EventKind::Left => {
                let cause = cause.unwrap_or("it did not answer its primary in time");
                format!("{subject} left the in-sync set: {cause}")
            }
            EventKind::Joined => format!("{subject} is back in the in-sync set"),
            EventKind::DoubleFault => {
                let cause = cause.unwrap_or("it does not serve");
                format!("no mirror can replace the primary {subject}: {cause}")
            }
        }
    }
}

/// Returns what has happened to which replica of a shard since the previous state.
fn shard_events(
    shard: &ShardState,
    before: &Index<'_>,
    now: &Index<'_>,
) -> Vec<(InstanceId, EventKind)> {
    let mut events = Vec::new();
    let Some(old) = before.shards.get(&shard.shard) else { return events };

    if old.primary != shard.primary
        && let Some(new) = now.instances.get(&shard.primary)
    {
        events.push((old.primary, EventKind::Replaced { by: new.label() }));
    }

    let is_new_fault =
        shard.condition == ShardCondition::DoubleFault && old.condition != shard.condition;
    let has_served = shard.epoch.number > 0;
    if is_new_fault && has_served {
        events.push((shard.primary, EventKind::DoubleFault));
    }

    for replica in &shard.replicas {
        let id = replica.instance;
        let Some(earlier) = before.replica(id) else { continue };

        // A replica that joins for the first time is not "back".
        let was_new = before
            .instances
            .get(&id)
            .is_some_and(|instance| instance.row.desired_state == DesiredState::New);

        if earlier.in_sync && !replica.in_sync {
            events.push((id, EventKind::Left));
        } else if !earlier.in_sync && replica.in_sync && !was_new {
            events.push((id, EventKind::Joined));
        }
    }

    events
}

/// Returns what the present state says about the cause of an instance's incident. `host` is the
/// incident of its host, if that has one.
fn present_cause(instance: &InstanceState, host: Option<&Incident>) -> Option<Cause> {
    let row = &instance.row;
    let is_dead = instance.condition == InstanceCondition::Dead;

    // Commands stop a standby through its agent, so the catalog does not know of that.
    let is_stopped_standby = row.shard == CATALOG
        && row.desired_state == DesiredState::Up
        && matches!(instance.process, Some(ProcessState::Stopped));
    if row.desired_state == DesiredState::Down || is_stopped_standby {
        return Some(Cause::Stopped);
    }
    if row.desired_state == DesiredState::Removed {
        return Some(Cause::Removed);
    }
    if let Some(ProcessState::Exited { text, .. }) = &instance.process {
        return Some(Cause::Process(text.clone()));
    }

    // An agent that is not connected is not always to blame. That of a new host connects only after
    // its first instances have their rows, and a new coordinator has not reached any agent yet.
    let is_being_built = matches!(row.desired_state, DesiredState::New | DesiredState::Rebuild(_));
    let is_host_down = host.is_some_and(|incident| is_dead || !incident.is_inherited);
    if is_host_down && !is_being_built {
        return Some(Cause::HostDown(row.host.clone()));
    }

    if is_dead {
        let text = instance.health_text.clone();
        return Some(if instance.is_silent { Cause::Silent(text) } else { Cause::Symptom(text) });
    }

    let readiness = instance.readiness.filter(Readiness::is_held_up)?;
    Some(Cause::Waiting(readiness.waits_for?))
}

/// Returns whether an instance is in sync, answers, and waits for nothing.
fn is_healthy(instance: &InstanceState, index: &Index<'_>) -> bool {
    let Some(replica) = index.replica(instance.row.instance) else { return false };
    let has_exited = matches!(instance.process, Some(ProcessState::Exited { .. }));
    let is_waiting = instance.readiness.is_some_and(|readiness| readiness.waits_for.is_some());
    let answers = replica.is_reachable && instance.condition == InstanceCondition::Other;
    replica.in_sync && answers && !is_waiting && !has_exited
}

/// Returns everything that is not as it should be.
fn problems(state: &ClusterState, index: &Index<'_>) -> Vec<Subject> {
    let mut found = Vec::new();
    for host in state.hosts.iter().filter(|host| !host.agent_connected) {
        found.push(Subject::Host(host.host.name.clone()));
    }
    for vote in state.votes.iter().filter(|vote| vote.status != VoteStatus::Voting) {
        found.push(Subject::Vote(vote.host.clone()));
    }
    if !state.run_state.is_running() {
        found.push(Subject::Cluster);
    }

    for instance in &state.instances {
        if !is_healthy(instance, index) {
            found.push(Subject::Instance(instance.dbid));
        }
        if !instance.unreachable_addresses.is_empty() {
            found.push(Subject::Network(instance.dbid));
        }
    }

    for shard in &state.shards {
        let role = index.instances.get(&shard.primary).map(|primary| primary.row.preferred_role);
        if role == Some(Role::Mirror) {
            found.push(Subject::Roles(shard.shard));
        }
        if shard.condition != ShardCondition::Steady {
            found.push(Subject::Shard(shard.shard));
        }
    }

    found
}

/// The parts of a state, by their ids.
struct Index<'a> {
    shards: BTreeMap<ShardId, &'a ShardState>,
    instances: BTreeMap<InstanceId, &'a InstanceState>,
}

impl<'a> Index<'a> {
    fn new(state: &'a ClusterState) -> Self {
        Self {
            shards: state.shards.iter().map(|shard| (shard.shard, shard)).collect(),
            instances: state
                .instances
                .iter()
                .map(|instance| (instance.row.instance, instance))
                .collect(),
        }
    }

    fn replica(&self, id: InstanceId) -> Option<&'a ReplicaState> {
        let shard = self.shards.get(&self.instances.get(&id)?.row.shard)?;
        shard.replicas.iter().find(|replica| replica.instance == id)
    }

    fn is_excluded(&self, id: InstanceId) -> bool {
        self.replica(id).is_some_and(|replica| replica.excluded)
    }

    /// Returns the hosts that have a replica of this shard.
    fn hosts_of(&self, shard: &ShardState) -> Vec<String> {
        let instances =
            shard.replicas.iter().filter_map(|replica| self.instances.get(&replica.instance));
        instances.map(|instance| instance.row.host.clone()).collect()
    }
}

//! The journal: a step function that turns successive states of a cluster into events and causes.
//!
//! It only observes, so no failover depends on it. A cause outlives its symptom: a killed primary
//! runs again a second later, and the journal still knows the signal.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_wal::{InstanceId, Micros, ShardId};

use super::{
    ClusterState, Incident, InstanceCondition, InstanceState, ReplicaState, ShardCondition,
    ShardState, Subject, VoteStatus,
};
use crate::agent::ProcessState;
use crate::catalog::tables::{Dbid, DesiredState};
use crate::failover::readiness::Readiness;
use crate::placement::CATALOG;
use crate::placement::Role;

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
    causes: BTreeMap<Dbid, Cause>,
    pending: Vec<PendingEvent>,
    /// When primaries were declared dead, if that was recently.
    deaths: BTreeMap<InstanceId, Micros>,
}

/// Where a cause comes from. A later variant says more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Source {
    PastSymptom,
    Symptom,
    /// A machine that was paused is silent, and then reports an overdue write for a moment. That
    /// must not put the blame on its disk.
    Silence,
    Host,
    Order,
    Process,
}

type Cause = (Source, String);

#[derive(Debug)]
struct PendingEvent {
    due_at: Micros,
    shard: ShardId,
    kind: EventKind,
    /// The notice; its text is the name of the instance so far.
    notice: Notice,
    cause: Option<Cause>,
}

#[derive(PartialEq, Eq, Debug)]
enum EventKind {
    /// The instance was replaced as primary by the one with this name.
    Replaced(String),
    Left,
    Joined,
    DoubleFault,
}

impl Journal {
    /// Takes the present state, at a time since the Unix epoch. Returns the events that are due.
    pub fn observe(&mut self, state: ClusterState, utc: Micros) -> Vec<Notice> {
        let previous = self.previous.take();
        let now = Index::new(&state);
        let subjects = subjects(&state, &now);

        let mut known = std::mem::take(&mut self.incidents);
        for subject in subjects {
            let incident = known.remove(&subject).unwrap_or_else(|| Incident {
                since_seconds: utc.since(Micros(0)).as_secs(),
                is_inherited: previous.is_none(),
                cause: None,
            });
            self.incidents.insert(subject, incident);
        }

        self.deaths.retain(|_, died_at| utc.since(*died_at) < DEATH_WINDOW);
        let before = previous.as_ref().map(Index::new);
        self.find_causes(&state, &now, before.as_ref());
        if let Some(before) = &before {
            for shard in &state.shards {
                self.find_events(shard, before, &now, utc.plus(CAUSE_WAIT));
            }
        }

        for event in &mut self.pending {
            // A primary that is stopped after its switchover has not failed.
            let is_replacement = matches!(event.kind, EventKind::Replaced(_));
            let cause = match self.causes.get(&event.notice.dbid) {
                Some((Source::Order, _)) if is_replacement => None,
                cause => cause.cloned(),
            };
            event.cause = event.cause.take().max(cause);
        }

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
        self.causes.insert(dbid, (Source::Process, cause));
    }

    /// Records that an instance was declared dead. It may answer again before a state shows that.
    pub fn record_death(&mut self, instance: InstanceId, utc: Micros) {
        // A mirror may be restarted, serve as primary and step down, all within a second.
        let mut shards = self.previous.iter().flat_map(|state| &state.shards);
        if shards.any(|shard| shard.primary == instance) {
            self.deaths.insert(instance, utc);
        }
    }

    /// Returns the open incidents.
    #[must_use]
    pub fn incidents(&self) -> BTreeMap<Subject, Incident> {
        let mut incidents = self.incidents.clone();
        for (dbid, (_, cause)) in &self.causes {
            if let Some(incident) = incidents.get_mut(&Subject::Instance(*dbid)) {
                incident.cause = Some(cause.clone());
            }
        }
        incidents
    }

    fn find_causes(&mut self, state: &ClusterState, now: &Index<'_>, before: Option<&Index<'_>>) {
        self.causes.retain(|dbid, _| self.incidents.contains_key(&Subject::Instance(*dbid)));
        for instance in &state.instances {
            let dbid = instance.dbid;
            let id = instance.row.instance;
            if !self.incidents.contains_key(&Subject::Instance(dbid)) {
                continue;
            }

            // The cause of an exclusion no longer explains the state of a readmitted replica.
            let is_excluded =
                |index: &Index<'_>| index.replica(id).is_some_and(|replica| replica.excluded);
            if before.is_some_and(is_excluded) && !is_excluded(now) {
                self.causes.remove(&dbid);
            }

            let host = self.incidents.get(&Subject::Host(instance.row.host.clone()));
            if let Some((source, text)) = cause(instance, host)
                && self.causes.get(&dbid).is_none_or(|(known_source, _)| *known_source <= source)
            {
                self.causes.insert(dbid, (source, text));
            }
        }
    }

    fn find_events(
        &mut self,
        shard: &ShardState,
        before: &Index<'_>,
        now: &Index<'_>,
        due_at: Micros,
    ) {
        let Some(old) = before.shards.get(&shard.shard) else { return };
        let mut add = |id: InstanceId, kind| {
            let Some(instance) = now.instances.get(&id) else { return };
            let rows =
                shard.replicas.iter().filter_map(|replica| now.instances.get(&replica.instance));
            let hosts = rows.map(|replica| replica.row.host.clone()).collect();
            let notice = Notice { dbid: instance.dbid, hosts, text: instance.label() };

            let mut symptom = None;
            if matches!(kind, EventKind::Replaced(_)) {
                let was_dead = self.deaths.remove(&id).is_some();
                let was_disconnected =
                    before.replica(id).is_some_and(|replica| !replica.is_reachable);
                let should_run = instance.row.desired_state.should_run();
                if should_run && was_dead {
                    symptom = Some("it counted as dead for a moment");
                } else if should_run && was_disconnected {
                    symptom = Some("it had no connection to the coordinator");
                }
            }

            let cause = symptom.map(|text| (Source::PastSymptom, text.to_owned()));
            self.pending.push(PendingEvent { due_at, shard: shard.shard, kind, notice, cause });
        };

        if old.primary != shard.primary
            && let Some(new) = now.instances.get(&shard.primary)
        {
            add(old.primary, EventKind::Replaced(new.label()));
        }

        let is_new_fault =
            shard.condition == ShardCondition::DoubleFault && old.condition != shard.condition;

        // A shard without an epoch has never served.
        if is_new_fault && shard.epoch.number > 0 {
            add(shard.primary, EventKind::DoubleFault);
        }

        for replica in &shard.replicas {
            let id = replica.instance;
            let wanted = before.instances.get(&id).map(|earlier| earlier.row.desired_state);
            match (before.replica(id).map(|earlier| earlier.in_sync), replica.in_sync) {
                (Some(true), false) => add(id, EventKind::Left),
                (Some(false), true) if wanted != Some(DesiredState::New) => {
                    add(id, EventKind::Joined);
                }
                _ => {}
            }
        }
    }

    fn finish(&mut self, event: PendingEvent) -> Option<Notice> {
        let PendingEvent { shard, kind, notice, cause, .. } = event;
        let subject = &notice.text;
        let text = match (&kind, cause.map(|(_, text)| text)) {
            (EventKind::Replaced(by), Some(cause)) => {
                format!("failover from {subject} to {by}: {cause}")
            }
            (EventKind::Replaced(by), None) => format!("switchover from {subject} to {by}"),
            (EventKind::Left, cause) => {
                let cause = cause.as_deref().unwrap_or("it did not answer its primary in time");
                format!("{subject} left the in-sync set: {cause}")
            }
            (EventKind::Joined, _) => format!("{subject} is back in the in-sync set"),
            (EventKind::DoubleFault, cause) => {
                // While a cluster starts, its shards look like this for a moment.
                if !self.incidents.contains_key(&Subject::Shard(shard)) {
                    return None;
                }
                let cause = cause.as_deref().unwrap_or("it does not serve");
                format!("no mirror can replace the primary {subject}: {cause}")
            }
        };

        if let (EventKind::Replaced(_), Some(roles)) =
            (&kind, self.incidents.get_mut(&Subject::Roles(shard)))
        {
            roles.cause = Some(text.clone());
        }

        let about =
            if shard == CATALOG { "standby".to_owned() } else { format!("content {shard}") };
        Some(Notice { text: format!("{about}: {text}"), ..notice })
    }
}

/// Returns what the state says about the cause of an instance's incident.
fn cause(instance: &InstanceState, host: Option<&Incident>) -> Option<Cause> {
    let is_dead = instance.condition == InstanceCondition::Dead;

    // The agent of a new host connects only after its first instances have their rows.
    let is_new = matches!(instance.row.desired_state, DesiredState::New | DesiredState::Rebuild(_));

    match (&instance.process, instance.row.desired_state) {
        (_, DesiredState::Down) => Some((Source::Order, "an administrator stopped it".to_owned())),
        (_, DesiredState::Removed) => Some((Source::Order, "it is being removed".to_owned())),
        (Some(ProcessState::Exited { text, .. }), _) => Some((Source::Process, text.clone())),
        // Commands stop a standby through its agent, so the catalog does not know of that.
        (Some(ProcessState::Stopped), DesiredState::Up) if instance.row.shard == CATALOG => {
            Some((Source::Order, "an administrator stopped it".to_owned()))
        }
        // A new coordinator has not reached any agent yet.
        _ if !is_new && host.is_some_and(|host| is_dead || !host.is_inherited) => {
            Some((Source::Host, format!("host {} stopped answering", instance.row.host)))
        }
        _ if is_dead && instance.is_silent => Some((Source::Silence, instance.health_text.clone())),
        _ if is_dead => Some((Source::Symptom, instance.health_text.clone())),
        _ => {
            let readiness = instance.readiness.filter(Readiness::is_held_up)?;
            Some((Source::Symptom, readiness.waits_for?.to_string()))
        }
    }
}

/// Returns everything that is not as it should be.
fn subjects(state: &ClusterState, index: &Index<'_>) -> Vec<Subject> {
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
        let replica = index.replica(instance.row.instance);
        let is_healthy = replica.is_some_and(|replica| replica.in_sync && replica.is_reachable)
            && instance.condition == InstanceCondition::Other
            && instance.readiness.is_none_or(|readiness| readiness.waits_for.is_none())
            && !matches!(instance.process, Some(ProcessState::Exited { .. }));
        if !is_healthy {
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
}

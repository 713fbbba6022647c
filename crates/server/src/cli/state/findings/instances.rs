//! Findings about single instances on hosts that are otherwise in service: one that is down, lags
//! or is cut off from its primary, and a store that fails or differs.

use outrigger_cluster::internals::ProcessState;
use outrigger_cluster::internals::admin::{InstanceCondition, InstanceState, Subject};
use outrigger_replica::StoreCall;

use super::Finding;
use super::evidence::Evidence;
use super::wording::WAIT;
use crate::cli::state::replicas::{CATALOG, ReplicaEntry};

/// Replicas of one host that are absent for the same reason, as after a reboot.
struct AbsentGroup<'a> {
    host: &'a str,
    /// The finding about the first of them.
    finding: Finding,
    replicas: Vec<&'a ReplicaEntry<'a>>,
}

impl AbsentGroup<'_> {
    fn has_same_cause(&self, host: &str, finding: &Finding) -> bool {
        self.host == host && self.finding.what == finding.what && self.finding.why == finding.why
    }
}

impl Evidence<'_> {
    /// Returns one finding for each host and reason for which replicas do not take part.
    pub(super) fn absent_instances(&self) -> Vec<Finding> {
        let mut groups: Vec<AbsentGroup<'_>> = Vec::new();
        for replica in self.replicas().filter(|replica| !self.is_out_of_service(replica.host())) {
            let Some(finding) = self.absent_instance(replica) else { continue };

            let host = replica.host();
            match groups.iter_mut().find(|group| group.has_same_cause(host, &finding)) {
                Some(group) => group.replicas.push(replica),
                None => groups.push(AbsentGroup { host, finding, replicas: vec![replica] }),
            }
        }

        groups.into_iter().map(|group| self.merge(group)).collect()
    }

    fn merge(&self, group: AbsentGroup<'_>) -> Finding {
        let AbsentGroup { finding, replicas, .. } = group;
        let places: Vec<_> = replicas.iter().map(|replica| replica.place()).collect();
        let what = match replicas.len() {
            1 => finding.what,
            count => {
                format!("{}, and the same is true of {} more on that host", finding.what, count - 1)
            }
        };
        Finding { what, place: places.join("; "), effects: self.effects(&replicas), ..finding }
    }

    fn absent_instance(&self, replica: &ReplicaEntry<'_>) -> Option<Finding> {
        if replica.is_unlinked() {
            return self.broken_link(replica);
        }

        let host = replica.host();
        let name = match (replica.shard, replica.is_primary()) {
            // The coordinator has just answered.
            (CATALOG, true) => return None,
            (CATALOG, false) => "the standby coordinator".to_owned(),
            (_, true) => format!("a primary on {host}"),
            (_, false) => format!("a replica on {host}"),
        };

        let (what, next) = if replica.is_down() {
            self.describe_down(replica)
        } else if !replica.is_member() || replica.is_recovering() {
            ("is catching up", WAIT.to_owned())
        } else if replica.condition() == InstanceCondition::Suspect {
            ("is late with its heartbeats", WAIT.to_owned())
        } else {
            return None;
        };

        let what = format!("{name} {what}");
        let finding = Finding::new(what, replica.place(), replica.symptom(), next);
        Some(self.with_incident(&Subject::Instance(replica.dbid().unwrap_or_default()), finding))
    }

    /// Returns in what way a replica is down, and what to do about it.
    fn describe_down(&self, replica: &ReplicaEntry<'_>) -> (&'static str, String) {
        if replica.pid().is_none() || replica.condition() == InstanceCondition::Dead {
            return ("is down", self.recovery_advice(replica));
        }

        // A segment that is still in the in-sync set has nothing to recover.
        if replica.is_member() && replica.shard != CATALOG {
            let host = replica.host();
            let next = format!("if it lasts, check that {host} reaches the coordinator's TCP port");
            return ("has no connection to the coordinator", next);
        }

        ("runs, but takes no part in replication", self.recovery_advice(replica))
    }

    fn recovery_advice(&self, replica: &ReplicaEntry<'_>) -> String {
        let host = replica.host();
        let first = if self.lacks_agent(host) {
            format!("start the agent of {host}, then ")
        } else if matches!(replica.process(), Some(ProcessState::Exited { .. })) {
            format!("remove the cause on {host}, then ")
        } else {
            String::new()
        };
        if replica.shard != CATALOG {
            return format!("{first}`outrigger recover`");
        }

        let replace = "`outrigger standby remove`, then `outrigger standby init --host HOST`";
        if replica.pid().is_some() {
            format!("`outrigger recover`; if it does not get back in sync: {replace}")
        } else {
            format!("{first}`outrigger start`; or {replace}")
        }
    }

    fn broken_link(&self, mirror: &ReplicaEntry<'_>) -> Option<Finding> {
        let primary = self.pairs.iter().find(|pair| pair.shard == mirror.shard)?.primary()?;
        let from = primary.host();
        let to = mirror.host();

        let what = format!("the link from a primary on {from} to its mirror on {to} is broken");
        let why = "both answer the coordinator, but the mirror hears nothing from its primary";
        let next = format!(
            "check that {from} reaches the mirror's TCP port on {to}; the mirror then catches up \
             by itself"
        );

        // The cause that the coordinator remembers may be that of an earlier outage, so only the
        // time is taken from the incident.
        let since = self.incident_start(&Subject::Instance(mirror.dbid()?));
        Some(Finding { since, ..Finding::new(what, mirror.place(), why, next) })
    }
}

/// Reports a mirror whose state differs from that of its primary.
pub(super) fn state_mismatch(mirror: &ReplicaEntry<'_>) -> Option<Finding> {
    let at = mirror.differs_at?;
    let shard = mirror.shard;
    let what = format!("the mirror of content {shard} has another state than its primary");
    let why = format!(
        "their fingerprints differ at LSN {at}: a store is damaged, or the program does not apply \
         its records deterministically"
    );

    let next = "`outrigger recover` rebuilds the mirror from its primary";
    let effects = vec![format!("content {shard} cannot fail over or switch over")];
    Some(Finding { effects, ..Finding::new(what, mirror.place(), why, next) })
}

/// Reports a store that fails while its instance is up. A heartbeat names only the failing call.
pub(super) fn store_fault(instance: &InstanceState) -> Option<Finding> {
    let fault = instance.store_fault?;
    let what = format!("the store of dbid {} cannot {}", instance.dbid, fault.call);
    let why = match fault.call {
        StoreCall::Verify if fault.calls_for_switchover => "its files are corrupt",
        StoreCall::Apply => "its disk is full",
        _ => "see the instance's log or its `/health` page for the error",
    };

    let next = if fault.calls_for_switchover {
        "an intact mirror that is in sync takes over by itself, and `outrigger recover` then \
         rebuilds this replica; if every replica is damaged, all keep their files: restore a \
         backup, or repair one store and delete its file `outrigger-damaged`"
    } else {
        "remove the cause; the instance tries again by itself"
    };
    Some(Finding::new(what, instance.label(), why, next))
}

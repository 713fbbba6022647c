//! Findings about shards that do not serve as they should, although no absent replica explains it.

use outrigger_cluster::internals::WaitReason;
use outrigger_cluster::internals::admin::{InstanceCondition, Subject};

use super::Finding;
use super::evidence::Evidence;
use super::wording::{ONE_DISK, WAIT, contents, list};
use crate::cli::state::replicas::{Pair, ReplicaEntry};

impl Evidence<'_> {
    /// Reports the condition of a shard as a whole.
    pub(super) fn shard(&self, pair: &Pair<'_>) -> Option<Finding> {
        let shard = pair.shard;
        let (what, next) = if pair.is_double_fault() {
            // A double fault has two causes, and a remedy that neither of them has alone.
            let last = format!("`outrigger promote --content {shard} --accept-data-loss`");
            let next = format!(
                "`outrigger recover`; only if no in-sync replica will ever return: {last}; if all \
                 its replicas are lost: `outrigger standby activate --lost [HOST,...] --dry-run`"
            );
            ("serves no requests", next)
        } else if !pair.is_complete() {
            // The finding about the absent replica has the rest among its effects.
            return None;
        } else if pair.is_below_min_in_sync() {
            ("takes no writes", format!("`outrigger recover`; {ONE_DISK}"))
        } else if pair.is_changing() {
            let next = format!("{WAIT}; if it lasts, check the votes and the coordinator's disk");
            ("has a change in progress", next)
        } else {
            return None;
        };

        let place = list(pair.replicas.iter().map(ReplicaEntry::label));
        let finding = Finding::new(format!("content {shard} {what}"), place, pair.note(), next);
        Some(self.with_incident(&Subject::Shard(shard), finding))
    }

    /// Returns a finding for each replica that answers, but reports that it cannot do its work.
    pub(super) fn unready_replicas(&self, pair: &Pair<'_>) -> Vec<Finding> {
        pair.remaining()
            .filter(|replica| is_unready(replica) && !is_explained_elsewhere(pair, replica))
            .filter_map(|replica| self.unready_replica(pair, replica))
            .collect()
    }

    fn unready_replica(&self, pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> Option<Finding> {
        let shard = pair.shard;
        let what = if !replica.is_primary() {
            format!("the mirror of content {shard} could not take over")
        } else if !replica.is_serving() {
            format!("content {shard} does not serve")
        } else {
            format!("content {shard} takes no writes")
        };

        // What the replica reports now is more exact than the cause in the coordinator's incident.
        let why = match replica.readiness().waits_for {
            Some(reason) => reason.to_string(),
            None => pair.note().to_owned(),
        };

        let since = self.incident_start(&Subject::Instance(replica.dbid()?));
        let next = self.advice_for_unready(replica);
        Some(Finding { since, ..Finding::new(what, replica.place(), why, next) })
    }

    fn advice_for_unready(&self, replica: &ReplicaEntry<'_>) -> String {
        let readiness = replica.readiness();
        if readiness.is_held_by_old_store() {
            let has_mirrors = self.data_pairs().any(|pair| pair.replicas.len() > 1);
            let restart = if has_mirrors {
                "let `outrigger recover` restart the instance"
            } else {
                "run `outrigger restart`"
            };
            return format!("end the work that uses the old store, or {restart}");
        }

        let host = replica.host();
        match readiness.waits_for {
            Some(WaitReason::Repair) => {
                format!("`outrigger wal salvage DATADIR` on {host} shows what is readable")
            }
            Some(WaitReason::Shortage) => format!("free disk space or file descriptors on {host}"),
            _ => format!("{WAIT}; if it lasts, see the instance's log on {host}"),
        }
    }

    /// Reports shards that their mirror serves. Until the preferred primary is ready to take its
    /// role back, that is only an effect of whatever keeps it away.
    pub(super) fn switched_roles(&self) -> Option<Finding> {
        let switched: Vec<_> = self
            .pairs
            .iter()
            .filter(|pair| {
                pair.is_served_by_mirror() && pair.is_ready() && !pair.has_state_mismatch()
            })
            .collect();
        let subject = Subject::Roles(switched.first()?.shard);
        let contents = contents(switched.iter().copied())?;

        let what = format!("the primary and the mirror of {contents} have switched roles");
        let place = list(switched.into_iter().filter_map(Pair::primary).map(ReplicaEntry::label));
        let why = "see `outrigger catalog gp_configuration_history`";
        Some(self.with_incident(&subject, Finding::new(what, place, why, "`outrigger recover -r`")))
    }
}

/// Returns whether a replica's heartbeats arrive on time, and say that it waits or does not serve.
fn is_unready(replica: &ReplicaEntry<'_>) -> bool {
    let is_heard = replica.is_alive() && replica.condition() != InstanceCondition::Suspect;
    let is_starting = replica.is_primary() && !replica.is_serving();
    is_heard && (replica.is_waiting() || is_starting)
}

/// Returns whether another finding names the cause of a replica's wait: a missing mirror, a failing
/// store, or a change of primary.
fn is_explained_elsewhere(pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> bool {
    match replica.readiness().waits_for {
        Some(WaitReason::Mirror) => !pair.is_complete() || pair.is_below_min_in_sync(),
        Some(WaitReason::Apply) => {
            replica.instance.is_some_and(|instance| instance.store_fault.is_some())
        }
        Some(_) => false,
        None => !pair.is_complete() || pair.is_changing() || pair.is_double_fault(),
    }
}

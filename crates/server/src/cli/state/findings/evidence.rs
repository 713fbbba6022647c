//! What the coordinator has reported, and the order in which findings are drawn from it.
//!
//! The order is the one in which an administrator should act: first whatever keeps the coordinator
//! from deciding, then hosts, shards and single instances, and switched roles last.

use std::time::{Duration, SystemTime};

use outrigger_cluster::internals::admin::{ClusterState, Diagnostics, Subject};

use super::Finding;
use super::instances::{state_mismatch, store_fault};
use super::wording::{ONE_DISK, contents, single_copies, unix_moment};
use crate::cli::state::replicas::{CATALOG, Pair, ReplicaEntry};

/// The coordinator's view of the cluster at one time.
pub(super) struct Evidence<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) diagnostics: &'a Diagnostics,
    /// The shards of `state` that are in use, including the catalog.
    pub(super) pairs: &'a [Pair<'a>],
    /// The shards that an expansion has added, and that serve no rows yet.
    pub(super) unused_pairs: &'a [Pair<'a>],
    pub(super) now: SystemTime,
}

impl Evidence<'_> {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let state = self.state;
        let mut findings = Vec::new();

        // ORDER: consistency warnings come first, because a recovery may discard what they are
        // about.
        let warnings = state.consistency_warnings.iter();
        findings.extend(warnings.filter_map(|warning| self.consistency_warning(warning)));
        findings.extend(self.lost_majority());
        findings.extend(self.coordinator_disk());
        findings.extend(self.stalled_expansion());

        let hosts = state.hosts.iter().filter(|host| !self.is_awaited_by_expansion(host));
        findings.extend(hosts.filter_map(|host| self.host(host)));
        findings.extend(state.votes.iter().filter_map(|vote| self.vote(vote)));

        // Every instance of a cluster that is down would get a finding, and all for one cause.
        if let Some(finding) = self.cluster_down() {
            findings.push(finding);
            return findings;
        }

        findings.extend(self.data_pairs().filter_map(|pair| self.shard(pair)));
        findings.extend(self.data_pairs().flat_map(|pair| self.unready_replicas(pair)));
        findings.extend(self.replicas().filter_map(state_mismatch));
        findings.extend(self.absent_instances());
        findings.extend(state.instances.iter().filter_map(store_fault));
        findings.extend(state.hosts.iter().filter_map(|host| self.network(&host.host.name)));
        findings.extend(self.switched_roles());
        findings
    }

    /// Returns all shards but the catalog.
    pub(super) fn data_pairs(&self) -> impl Iterator<Item = &Pair<'_>> {
        self.pairs.iter().filter(|pair| pair.shard != CATALOG)
    }

    /// Returns the coordinator and its standby.
    pub(super) fn catalog_pair(&self) -> Option<&Pair<'_>> {
        self.pairs.iter().find(|pair| pair.shard == CATALOG)
    }

    /// Returns the replicas of all shards, except those that are being removed.
    pub(super) fn replicas(&self) -> impl Iterator<Item = &ReplicaEntry<'_>> {
        self.pairs.iter().flat_map(Pair::remaining)
    }

    /// Returns whether a forced recovery has started the current generation of the cluster.
    pub(super) fn is_after_forced_recovery(&self) -> bool {
        self.state.cluster != self.state.cluster.first_generation()
    }

    /// Adds what the coordinator remembers of an incident: when it began, and perhaps a better
    /// cause than can be seen now.
    pub(super) fn with_incident(&self, subject: &Subject, finding: Finding) -> Finding {
        let Some(incident) = self.diagnostics.incident(subject) else { return finding };
        let why = incident.cause.clone().unwrap_or(finding.why);
        Finding { since: self.incident_start(subject), why, ..finding }
    }

    pub(super) fn incident_start(&self, subject: &Subject) -> Option<String> {
        let incident = self.diagnostics.incident(subject)?;
        let since = unix_moment(Duration::from_secs(incident.since_seconds), self.now);
        let earlier = if incident.is_inherited { " or earlier" } else { "" };
        Some(since + earlier)
    }

    /// Returns what follows from the absence of these replicas, the worst first.
    pub(super) fn effects(&self, absent: &[&ReplicaEntry<'_>]) -> Vec<String> {
        let affected: Vec<_> = self
            .data_pairs()
            .filter(|pair| absent.iter().any(|replica| replica.shard == pair.shard))
            .collect();

        let mut effects = Vec::new();
        for Pair { shard, .. } in affected.iter().filter(|pair| pair.is_below_min_in_sync()) {
            effects.push(format!("content {shard} takes no writes; {ONE_DISK}"));
        }

        effects.extend(single_copies(affected.iter().copied()));
        for pair in affected.iter().filter(|pair| pair.is_changing()) {
            effects.push(format!("content {}: {}", pair.shard, pair.note()));
        }

        // A mirror that was promoted has not taken over until it reports that it serves.
        let taken_over =
            affected.into_iter().filter(|pair| pair.is_served_by_mirror() && pair.is_available());
        if let Some(contents) = contents(taken_over) {
            let back = "`outrigger recover -r` switches back once the replicas are in sync again";
            effects.push(format!("the mirror has taken over in {contents}; {back}"));
        }

        if absent.iter().any(|replica| replica.shard == CATALOG) {
            effects.push("no standby can replace the coordinator".to_owned());
        }
        effects
    }
}

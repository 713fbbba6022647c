//! Findings about the cluster as a whole: its history, its votes, its coordinator, and whether it
//! runs at all.

use std::time::Duration;

use outrigger_cluster::internals::ClusterRunState;
use outrigger_cluster::internals::admin::{
    ConsistencyWarning, ConsistencyWarningKind, Subject, VoteState, VoteStatus,
};

use super::Finding;
use super::evidence::Evidence;
use super::wording::{REPEAT_FORCED_RECOVERY, contents, list, unix_moment};
use crate::cli::state::replicas::{Pair, ReplicaEntry};
use crate::cli::votes::status_text;

const KEEP_AND_REBUILD: &str =
    "move that replica's data directory aside and keep it, then `outrigger recover -F`";

impl Evidence<'_> {
    /// Reports a replica whose log contradicts what the catalog has recorded.
    pub(super) fn consistency_warning(&self, warning: &ConsistencyWarning) -> Option<Finding> {
        let (what, next) = match warning.kind {
            // This follows every activation with a lost host and calls for no action, so it is
            // only recorded in the history.
            ConsistencyWarningKind::NotCompared => return None,
            ConsistencyWarningKind::BelowFloor => {
                ("a replica lacks commits", "start the host that has the content's other replica")
            }
            ConsistencyWarningKind::HasLostCommits => {
                ("a replica has acknowledged writes that its primary lacks", KEEP_AND_REBUILD)
            }
            ConsistencyWarningKind::EpochConflict => {
                ("two primaries have served in the same epoch", KEEP_AND_REBUILD)
            }
            ConsistencyWarningKind::AheadOfCatalog => (
                "this coordinator is out of date",
                "start the host of the newer coordinator; if there is none, `outrigger standby \
                 activate --lost` with the hosts that are off for good",
            ),
        };

        let replica = warning
            .dbid
            .and_then(|dbid| self.replicas().find(|replica| replica.dbid() == Some(dbid)));
        let place = replica.map(ReplicaEntry::place).unwrap_or_default();
        let since = unix_moment(Duration::from_micros(warning.since_micros), self.now);
        Some(Finding { since: Some(since), ..Finding::new(what, place, &warning.text, next) })
    }

    /// Reports that too few agents can vote to replace the coordinator or to remove its standby.
    pub(super) fn lost_majority(&self) -> Option<Finding> {
        let votes = self.state.vote_count();
        if votes.voters == 0 || votes.spare().is_some() {
            return None;
        }

        let silent = self.state.hosts.iter().filter(|host| !host.agent_connected);
        let silent: Vec<_> = silent.map(|host| host.host.name.as_str()).collect();

        let what = "too few agents can vote to form a majority";
        let next = format!(
            "start the missing agents; if their hosts are off for good: `outrigger standby \
             activate --lost {}`",
            silent.join(",")
        );
        let effects = self.blocked_changes();
        Some(Finding {
            effects,
            ..Finding::new(what, list(silent.iter()), votes.to_string(), next)
        })
    }

    /// Names the shards that have a sound replica, but cannot go on with it. Without a majority,
    /// the catalog can change only as long as its standby answers.
    fn blocked_changes(&self) -> Vec<String> {
        if !self.catalog_pair().is_some_and(Pair::has_dead_member) {
            return Vec::new();
        }

        let mut effects =
            vec!["the catalog cannot change, because its standby is down too".to_owned()];
        let usable = || self.data_pairs().filter(|pair| pair.is_usable());
        if let Some(contents) = contents(usable().filter(|pair| pair.has_dead_member())) {
            effects.push(format!(
                "writes to {contents} wait, because a dead mirror cannot be marked as down"
            ));
        }
        if let Some(contents) = contents(usable().filter(|pair| pair.is_changing())) {
            effects.push(format!("no mirror can take over in {contents}"));
        }
        effects
    }

    /// Reports an agent that cannot cast its vote.
    pub(super) fn vote(&self, vote: &VoteState) -> Option<Finding> {
        let host = &vote.host;
        let next = match vote.status {
            VoteStatus::Voting => return None,
            // The finding about the host has the missing vote among its effects.
            _ if self.lacks_agent(host) => return None,
            VoteStatus::Lost => {
                "wait for the agent to get a new vote; if it does not, its log says why".to_owned()
            }
            VoteStatus::Unreachable => {
                format!("start its agent, or `outrigger votes --take {host}`")
            }
        };

        let what = self.state.vote_count().to_string();
        let finding = Finding::new(what, format!("host {host}"), status_text(vote.status), next);
        Some(self.with_incident(&Subject::Vote(host.clone()), finding))
    }

    /// Reports that the coordinator cannot write its catalog. Only the incident has the cause.
    pub(super) fn coordinator_disk(&self) -> Option<Finding> {
        self.diagnostics.incident(&Subject::CoordinatorDisk)?;
        let catalog = self.catalog_pair()?;

        let mut next = "check the disk and its free space".to_owned();
        if let Some(address) = in_sync_standby_address(catalog) {
            next +=
                &format!("; if that takes long: `outrigger standby activate --standby {address}`");
        }

        let what = "the coordinator's disk accepts no writes, so failovers wait";
        let finding = Finding::new(what, catalog.primary()?.place(), "", next);
        Some(self.with_incident(&Subject::CoordinatorDisk, finding))
    }

    /// Reports a cluster that is stopped, has shut itself down, or was never completed.
    pub(super) fn cluster_down(&self) -> Option<Finding> {
        let (why, next) = match &self.state.run_state {
            ClusterRunState::Creating if self.is_after_forced_recovery() => {
                ("its forced recovery was interrupted".to_owned(), REPEAT_FORCED_RECOVERY)
            }
            ClusterRunState::Creating if !self.state.instances.is_empty() => {
                ("`outrigger init` has not finished".to_owned(), "`outrigger init FILE.toml`")
            }
            ClusterRunState::Stopped => {
                ("an administrator stopped it".to_owned(), "`outrigger start`")
            }
            ClusterRunState::ShutDown { reason } => {
                (format!("it shut down automatically: {reason}"), "`outrigger start`")
            }
            ClusterRunState::Creating | ClusterRunState::Running => return None,
        };

        let finding = Finding::new("the cluster is down", "all hosts", why, next);
        Some(self.with_incident(&Subject::Cluster, finding))
    }
}

fn in_sync_standby_address<'a>(catalog: &Pair<'a>) -> Option<&'a String> {
    let standby = catalog.mirrors().find(|mirror| mirror.is_member())?;
    standby.instance?.row.addresses.first()
}

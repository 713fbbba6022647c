//! The finding about an expansion that cannot go on.
//!
//! Until the first rows have moved, the old shards have them all. The loss of a new shard is then
//! no outage, and the remedies for one, which give up data, do not apply. So this is the only
//! finding about the new shards.

use outrigger_cluster::internals::ArchiveReport;
use outrigger_cluster::internals::admin::{ExpansionState, HostState, InstanceCondition};

use super::Finding;
use super::evidence::Evidence;
use super::wording::{WAIT, contents, list};
use crate::cli::state::replicas::{Pair, ReplicaEntry};

const STALLED: &str = "the expansion has stalled";

impl Evidence<'_> {
    pub(super) fn stalled_expansion(&self) -> Option<Finding> {
        let expansion = self.state.expansion.as_ref()?;
        let awaited: Vec<_> = self.unused_pairs.iter().filter(|pair| !pair.is_ready()).collect();
        let Some(contents) = contents(awaited.iter().copied()) else {
            return self.stalled_by_archive(expansion);
        };
        let replicas = awaited.iter().flat_map(|pair| &pair.replicas);
        let failed: Vec<_> = replicas.clone().filter(|replica| self.has_failed(replica)).collect();
        if failed.is_empty() {
            let what = format!("the expansion waits for {contents}");
            let place = list(replicas.map(ReplicaEntry::label));
            return Some(Finding::new(what, place, "the new replicas are not in sync yet", WAIT));
        }

        let place = list(failed.iter().map(|replica| replica.label()));
        let mut causes: Vec<_> = failed.iter().map(|replica| self.cause(replica)).collect();
        causes.sort();
        causes.dedup();

        let why = causes.join("; ");
        let mut effects = vec!["the old contents still have all data".to_owned()];
        if self.state.expansion_progress.is_some() {
            effects.push("requests wait only for rows that were just being handed over".to_owned());
        }
        Some(Finding { effects, ..Finding::new(STALLED, place, why, advice(expansion)) })
    }

    /// Rows move only as far as the archive can follow them.
    fn stalled_by_archive(&self, expansion: &ExpansionState) -> Option<Finding> {
        let report = ArchiveReport::of(self.diagnostics)?;
        let location = report.settings.location.as_ref()?;
        let failure = report.archive_failure().filter(|failure| !failure.is_over)?;

        // Some failures, such as those of the retention, delay no upload.
        if report.age(report.uploaded_until()) <= report.settings.options.interval.saturating_mul(3)
        {
            return None;
        }

        let mut next = "remove the cause, and it goes on".to_owned();
        if expansion.is_cancellable {
            next.push_str(&format!("; or `outrigger operations cancel {}`", expansion.operation));
        }
        let why = format!("it waits for the archive: {}", failure.cause);
        Some(Finding::new(STALLED, &location.url, why, next))
    }

    /// Returns whether a host is silent, and only has replicas that the expansion waits for.
    pub(super) fn is_awaited_by_expansion(&self, host: &HostState) -> bool {
        let is_here = |replica: &ReplicaEntry<'_>| replica.host() == host.host.name;
        let awaited = self.unused_pairs.iter().filter(|pair| !pair.is_ready());
        !host.agent_connected
            && host.refusal.is_none()
            && awaited.flat_map(Pair::remaining).any(is_here)
            && !self.replicas().any(is_here)
    }

    fn has_failed(&self, replica: &ReplicaEntry<'_>) -> bool {
        self.lacks_agent(replica.host())
            || replica.is_excluded()
            || replica.condition() == InstanceCondition::Dead
    }

    fn cause(&self, replica: &ReplicaEntry<'_>) -> String {
        let host = replica.host();
        if self.lacks_agent(host) {
            format!("the agent of {host} does not answer")
        } else {
            format!("{}: {}", replica.name(), replica.symptom())
        }
    }
}

fn advice(expansion: &ExpansionState) -> String {
    let give_up = if expansion.is_cancellable {
        format!("outrigger operations cancel {}", expansion.operation)
    } else {
        // The new shards then start out empty.
        "outrigger standby activate --lost HOST,... --dry-run".to_owned()
    };
    format!("remove the cause, then `outrigger recover`; if the new hosts are lost: `{give_up}`")
}

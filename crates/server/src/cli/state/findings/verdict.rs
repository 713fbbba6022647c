//! The first line of `outrigger state`: the worst fact about a cluster.
//!
//! A cluster is called healthy only if a write to any shard would succeed, with the promised number
//! of copies.

use outrigger_cluster::internals::ClusterRunState;

use super::evidence::Evidence;
use super::wording::{contents, single_copies};
use super::{Finding, Level};
use crate::cli::state::replicas::Pair;

impl Evidence<'_> {
    /// Returns the level, and the words that follow the name of the cluster.
    pub(super) fn verdict(&self, findings: &[Finding]) -> (Level, String) {
        // A stopped cluster takes no writes either, but somebody has asked for that.
        if self.state.run_state == ClusterRunState::Stopped {
            (Level::Warning, "is stopped".to_owned())
        } else if let Some(contents) = self.contents_without_writes() {
            (Level::Critical, format!("is failing: no writes to {contents}"))
        } else if let Some(warning) = self.worst_warning(findings) {
            (Level::Warning, format!("needs attention: {warning}"))
        } else {
            (Level::Ok, "is healthy".to_owned())
        }
    }

    fn contents_without_writes(&self) -> Option<String> {
        // Commits wait for a dead mirror until the catalog records that it has left the in-sync
        // set. That takes only a moment, unless the catalog itself cannot change.
        let is_catalog_stuck = self.is_catalog_stuck();
        contents(
            self.data_pairs().filter(|pair| {
                !pair.takes_writes() || (is_catalog_stuck && pair.has_dead_member())
            }),
        )
    }

    /// Returns whether no configuration can change. The catalog's commits wait for a dead standby
    /// until the voters have removed it, which takes a majority of them.
    fn is_catalog_stuck(&self) -> bool {
        let lacks_majority = self.state.vote_count().spare().is_none();
        let waits_for_standby = self.catalog_pair().is_some_and(Pair::has_dead_member);
        self.state.is_outdated || (lacks_majority && waits_for_standby)
    }

    fn worst_warning(&self, findings: &[Finding]) -> Option<String> {
        // One more fault would lose data, which matters more than whatever has caused it.
        if let Some(warning) = single_copies(self.data_pairs()) {
            return Some(warning);
        }
        if let Some(finding) = findings.first() {
            return Some(finding.what.clone());
        }

        // A replica that has not reported yet has no finding, but is not known to be ready either.
        let unhealthy = self.state.unhealthy_shards();
        let unready = contents(self.data_pairs().filter(|pair| unhealthy.contains(&pair.shard)))?;
        Some(format!("not every replica of {unready} is ready"))
    }
}

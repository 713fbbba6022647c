//! The warning in a plan that would delete the last copy of some commits.

use outrigger_cluster::internals::Dbid;
use outrigger_cluster::internals::admin::{ClusterState, ConsistencyWarningKind};

use crate::cli::page::Page;

/// The warnings which mean that a replica may have commits that its primary lacks.
const MAY_HAVE_ONLY_COPY: [ConsistencyWarningKind; 3] = [
    ConsistencyWarningKind::HasLostCommits,
    ConsistencyWarningKind::EpochConflict,
    ConsistencyWarningKind::AheadOfCatalog,
];

/// Adds a line to a plan for each of these replicas that may have the last copy of some commits.
pub(in crate::cli) fn warn_of_lost_commits(
    plan: &mut Page,
    state: &ClusterState,
    replaced: impl Iterator<Item = Dbid>,
) {
    for dbid in replaced {
        let own = state.consistency_warnings.iter().filter(|warning| warning.dbid == Some(dbid));
        for warning in own.filter(|warning| MAY_HAVE_ONLY_COPY.contains(&warning.kind)) {
            plan.line(format!(
                "WARNING: {}. If dbid {dbid} is rebuilt or removed, the commits that only it has \
                 are no longer served, and may be deleted; copy its data directory first",
                warning.text
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use outrigger_cluster::internals::admin::ConsistencyWarning;

    use super::*;
    use crate::cli::state::tests::sample_clusters;

    #[test]
    fn a_plan_names_a_replica_whose_commits_would_be_deleted() {
        let mut state = sample_clusters::healthy();
        let kind = ConsistencyWarningKind::HasLostCommits;
        let text = "it has commits".to_owned();
        state.consistency_warnings.push(ConsistencyWarning {
            kind,
            dbid: Some(Dbid(4)),
            since_micros: 0,
            text,
        });

        let warns = |dbid| {
            let mut plan = Page::default();
            warn_of_lost_commits(&mut plan, &state, [Dbid(dbid)].into_iter());
            format!("{plan:?}").contains("it has commits")
        };
        assert_eq!((warns(4), warns(5)), (true, false));
    }
}

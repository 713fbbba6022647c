//! An expansion whose new hosts are lost.

use outrigger_cluster::internals::admin::{
    ClusterState, ExpansionState, OperationId, ShardCondition,
};
use outrigger_wal::ShardId;

use super::sample_clusters::{instance, mark_dead, with_contents};
use super::{assess, problems_of};
use crate::cli::state::findings::Level;

/// Returns a cluster whose content 2 is on the silent host sdw3.
fn stalled(unused_shards: &[ShardId], is_cancellable: bool) -> ClusterState {
    let mut state = with_contents(3);
    let mut host = state.hosts[0].clone();
    host.host.name = "sdw3".to_owned();
    host.agent_connected = false;
    state.hosts.push(host);

    for dbid in [7, 8] {
        mark_dead(&mut state, dbid);
        instance(&mut state, dbid).row.host = "sdw3".to_owned();
    }
    state.shards[3].condition = ShardCondition::DoubleFault;

    let unused_shards = unused_shards.iter().copied().collect();
    state.expansion =
        Some(ExpansionState { operation: OperationId(4), unused_shards, is_cancellable });
    state
}

#[test]
fn the_loss_of_contents_that_no_client_uses_is_a_stalled_expansion_and_no_outage() {
    let state = stalled(&[ShardId(2)], true);
    let assessment = assess(&state);
    assert_eq!(assessment.level, Level::Warning);
    assert_eq!(assessment.verdict, "Cluster sales needs attention: the expansion has stalled");
    assert!(problems_of(&state)["banners"].is_null());

    let [finding] = &assessment.findings[..] else { panic!("{assessment:#?}") };
    assert_eq!(finding.why, "the agent of sdw3 does not answer");
    assert!(finding.next.ends_with("`outrigger operations cancel 4`"), "{finding:#?}");
}

#[test]
fn a_cancellation_is_not_suggested_if_it_would_be_refused() {
    for unused_shards in [&[ShardId(2)][..], &[]] {
        let found = problems_of(&stalled(unused_shards, false)).to_string();
        assert!(!found.contains("operations cancel"), "{found}");
    }
}

#[test]
fn the_loss_of_a_new_content_that_has_rows_is_an_outage() {
    let assessment = assess(&stalled(&[], false));
    assert_eq!(assessment.verdict, "Cluster sales is failing: no writes to content 2");
}

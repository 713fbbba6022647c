//! An expansion whose new hosts are lost, or whose archive fails.

use outrigger_archive::{Failure, Location, Time};
use outrigger_cluster::internals::ArchiveReport;
use outrigger_cluster::internals::admin::{
    ClusterState, Diagnostics, ExpansionState, OperationId, ShardCondition,
};
use outrigger_net::internals::rpc;
use outrigger_wal::ShardId;

use super::sample_clusters::{instance, mark_dead, with_contents};
use super::{assess, problems_of};
use crate::cli::state::findings::{Assessment, Level};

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

#[test]
fn an_expansion_has_stalled_once_the_archive_has_failed_for_several_intervals() {
    let mut state = with_contents(3);
    let unused_shards = [ShardId(2)].into_iter().collect();
    state.expansion =
        Some(ExpansionState { operation: OperationId(4), unused_shards, is_cancellable: true });

    let stall_after = |seconds: u64| {
        let failure = Failure { cause: "no space".to_owned(), since: Time(0), is_over: false };
        let now = Time(seconds * 1_000_000);
        let mut report = ArchiveReport { now, failure: Some(failure), ..ArchiveReport::default() };
        report.settings.location = Some(Location::new("file:///backups"));

        let archive = Some(rpc::encode(&report).unwrap());
        let diagnostics = Diagnostics { archive, ..Diagnostics::default() };
        let assessment = Assessment::new(&state, &diagnostics, Vec::new(), std::time::UNIX_EPOCH);
        assessment.findings.into_iter().find(|it| it.what == "the expansion has stalled")
    };

    assert!(stall_after(1).is_none());
    let finding = stall_after(3_600).unwrap();
    assert_eq!(finding.why, "it waits for the archive: no space");
    assert!(finding.next.ends_with("`outrigger operations cancel 4`"), "{finding:#?}");
}

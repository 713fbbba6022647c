//! Tests that the verdict follows what instances report, and not their recorded roles.

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::Role;
use outrigger_cluster::internals::{Readiness, WaitReason};
use outrigger_replica::internals::ServingBlocker;

use super::assess;
use super::sample_clusters::{failed_over, healthy, instance, with_replica};
use crate::cli::state::findings::Level;
use crate::cli::state::replicas::data_pairs;

const HELD: Readiness = Readiness {
    is_serving: false,
    waits_for: Some(WaitReason::ServingBlocker(ServingBlocker::StoreInUse)),
};

fn reporting(mut state: ClusterState, dbid: u16, readiness: Readiness) -> ClusterState {
    instance(&mut state, dbid).readiness = Some(readiness);
    state
}

#[test]
fn a_content_whose_primary_takes_no_writes_is_failing() {
    let waiting = |reason| Readiness { waits_for: Some(reason), ..Readiness::SERVING };
    for (readiness, what, why) in [
        (HELD, "does not serve", "still uses it"),
        (Readiness::default(), "does not serve", "does not serve yet"),
        (waiting(WaitReason::Mirror), "takes no writes", "waits for a mirror"),
        (waiting(WaitReason::Apply), "takes no writes", "does not apply"),
        (waiting(WaitReason::Shortage), "takes no writes", "disk is full"),
        (waiting(WaitReason::Disk), "takes no writes", "disk is late"),
    ] {
        let mut state = reporting(healthy(), 2, readiness);
        state.shards[1].note = "dbid 2 does not serve yet".to_owned();
        let assessment = assess(&state);
        assert_eq!(assessment.verdict, "Cluster sales is failing: no writes to content 0");
        assert_eq!(data_pairs(&state)[0].is_available(), readiness.is_serving);

        let [finding] = &assessment.findings[..] else { panic!("{assessment:#?}") };
        assert_eq!(finding.what, format!("content 0 {what}"));
        assert!(finding.why.contains(why), "{finding:#?}");
    }
}

#[test]
fn no_finding_says_that_a_mirror_which_does_not_serve_has_taken_over() {
    let says_taken_over = |state| format!("{:?}", assess(&state).findings).contains("taken over");
    assert!(says_taken_over(failed_over()));
    assert!(!says_taken_over(reporting(failed_over(), 4, HELD)));
}

#[test]
fn a_held_mirror_is_reported_instead_of_the_advice_to_switch_back_to_it() {
    let mut state = healthy();
    with_replica(&mut state, 2, |replica| replica.role = Role::Mirror);
    with_replica(&mut state, 4, |replica| replica.role = Role::Primary);

    let assessment = assess(&reporting(state, 2, HELD));
    assert_eq!(assessment.level, Level::Warning);
    let [finding] = &assessment.findings[..] else { panic!("{assessment:#?}") };
    assert_eq!(finding.what, "the mirror of content 0 could not take over");
    assert!(finding.next.contains("`outrigger recover`"), "{finding:#?}");
}

#[test]
fn a_cluster_is_not_healthy_while_a_replica_has_not_reported() {
    let mut state = healthy();
    instance(&mut state, 4).readiness = None;
    assert_eq!(assess(&state).level, Level::Warning);
}

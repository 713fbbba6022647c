//! Tests of the verdict, and that one cause gives one finding.

use std::time::UNIX_EPOCH;

use outrigger_archive::{Failure, Location, Time};
use outrigger_cluster::internals::admin::{
    ClusterState, Diagnostics, InstanceCondition, ShardCondition, VoteState, VoteStatus,
};
use outrigger_cluster::internals::placement::Role;
use outrigger_cluster::internals::{ArchiveReport, DesiredState, FollowSettings};

use super::sample_clusters::{catching_up, healthy, instance, mark_dead, with_replica};
use super::{Assessment, View, assess, details};
use crate::cli::state::tables::CheckedPage;

/// Both segments of sdw2 are excluded, and the mirror of content 1 has taken over.
fn after_reboot() -> ClusterState {
    let mut state = healthy();
    for dbid in [3, 4] {
        with_replica(&mut state, dbid, |replica| {
            replica.role = Role::Mirror;
            replica.in_sync = false;
            replica.excluded = true;
        });
    }

    with_replica(&mut state, 5, |replica| replica.role = Role::Primary);
    state
}

fn with_archive(report: &ArchiveReport) -> Assessment {
    let archive = outrigger_net::internals::rpc::encode(report).unwrap();
    let diagnostics = Diagnostics { archive: Some(archive), ..Diagnostics::default() };
    Assessment::new(&healthy(), &diagnostics, Vec::new(), UNIX_EPOCH)
}

#[test]
fn a_lost_host_is_one_finding_with_its_effects() {
    let mut state = after_reboot();
    state.hosts[1].agent_connected = false;
    let vote = |host: &str, status| VoteState { host: host.to_owned(), status };
    state.votes = vec![
        vote("sdw1", VoteStatus::Voting),
        vote("sdw2", VoteStatus::Unreachable),
        vote("sdw3", VoteStatus::Voting),
    ];
    for dbid in [3, 4, 6] {
        with_replica(&mut state, dbid, |replica| replica.is_reachable = false);
    }
    let Assessment { verdict, findings, .. } = assess(&state);
    assert_eq!(verdict, "Cluster sales needs attention: contents 0 and 1 have only one copy");
    let [host] = &findings[..] else { panic!("{findings:#?}") };
    assert_eq!(host.what, "host sdw2 does not answer");
    let effects = [
        "contents 0 and 1 have only one copy",
        "taken over in content 1",
        "no standby",
        "agents vote",
    ];
    assert_eq!(host.effects.len(), effects.len());
    assert!(host.effects.iter().zip(effects).all(|(found, it)| found.contains(it)), "{host:#?}");

    state.shards[1].condition = ShardCondition::BelowMinInSync;
    let Assessment { verdict, findings, .. } = assess(&state);
    assert_eq!(
        (&*verdict, findings.len()),
        ("Cluster sales is failing: no writes to content 0", 1)
    );
}

#[test]
fn a_lost_majority_names_the_contents_that_it_blocks() {
    let mut state = healthy();
    state.hosts[1].agent_connected = false;
    let vote = |host: &str, status| VoteState { host: host.to_owned(), status };
    state.votes = vec![vote("sdw1", VoteStatus::Voting), vote("sdw2", VoteStatus::Unreachable)];
    let majority_effects = |state: &ClusterState| {
        let mut findings = assess(state).findings.into_iter();
        findings.find(|finding| finding.what.contains("too few agents")).unwrap().effects
    };

    // While its standby answers, the coordinator needs no votes to change the catalog.
    for dbid in [3, 4] {
        mark_dead(&mut state, dbid);
    }
    state.shards[2].condition = ShardCondition::Changing;
    assert_eq!(majority_effects(&state), [""; 0]);

    mark_dead(&mut state, 6);
    let blocked = [
        "the catalog cannot change, because its standby is down too",
        "writes to content 0 wait, because a dead mirror cannot be marked as down",
        "no mirror can take over in content 1",
    ];
    assert_eq!(majority_effects(&state), blocked);
}

#[test]
fn a_host_that_is_back_stays_one_finding_until_its_roles_are_restored() {
    let steps =
        |state: &_| Vec::from_iter(assess(state).findings.into_iter().map(|finding| finding.next));
    let mut state = after_reboot();
    assert_eq!(steps(&state), ["`outrigger recover`"]);
    for dbid in [3, 4] {
        with_replica(&mut state, dbid, |replica| {
            replica.in_sync = true;
            replica.excluded = false;
        });
    }
    assert_eq!(steps(&state), ["`outrigger recover -r`"]);
}

#[test]
fn a_broken_link_is_named_with_both_hosts() {
    let mut out_of_sync = catching_up();
    instance(&mut out_of_sync, 2).condition = InstanceCondition::Unlinked;

    // With `min_in_sync = 2` the mirror stays in the in-sync set.
    let mut kept = healthy();
    instance(&mut kept, 5).condition = InstanceCondition::Unlinked;
    kept.shards[2].condition = ShardCondition::BelowMinInSync;

    for (state, effect) in [(out_of_sync, "content 0 has only one copy"), (kept, "takes no writes")]
    {
        let found = assess(&state);
        let [link] = &found.findings[..] else { panic!("{found:#?}") };
        assert_eq!(link.what, "the link from a primary on sdw2 to its mirror on sdw1 is broken");
        assert!(link.effects[0].contains(effect), "{link:#?}");
        assert!(!super::problems::page(&state, &found).text().contains("Segments in recovery"));
    }
}

#[test]
fn a_host_in_maintenance_is_one_finding() {
    let mut state = after_reboot();
    for dbid in [3, 4, 6] {
        instance(&mut state, dbid).row.desired_state = DesiredState::Down;
        with_replica(&mut state, dbid, |replica| replica.is_reachable = false);
    }

    for is_on in [true, false] {
        state
            .hosts
            .iter_mut()
            .for_each(|member| member.agent_connected = is_on || member.host.name != "sdw2");
        let steps = Vec::from_iter(assess(&state).findings.into_iter().map(|finding| finding.next));
        assert_eq!(steps, ["`outrigger start --host sdw2`"]);
    }

    // A recovery that was given up stops only its own instance, and must not hide a lost host.
    instance(&mut state, 3).row.desired_state = DesiredState::Up;
    assert_eq!(assess(&state).findings[0].what, "host sdw2 does not answer");
}

#[test]
fn nothing_looks_healthy_while_only_the_archive_is_broken() {
    let failure = Some(Failure { cause: "denied".to_owned(), since: Time(0), is_over: false });
    let mut report = ArchiveReport { failure, ..ArchiveReport::default() };
    report.settings.location = Some(Location::new("file:///backups"));

    let found = with_archive(&report);
    assert_eq!(found.verdict, "Cluster sales needs attention: archiving fails or lags");
    for view in [View::Problems, View::Segments] {
        let CheckedPage { page, is_wrong: wrong } = view.page(&healthy(), &found);
        assert!(wrong);
        assert!(!page.text().contains("normally"));
    }
}

#[test]
fn a_second_site_says_that_it_is_read_only() {
    let mut report = ArchiveReport::default();
    let location = Location::new("file:///backups");
    let source = serde_json::from_str(r#"{"layout": 1, "shards": {}}"#).unwrap();
    report.settings.follow = Some(FollowSettings { location, source, mode: Default::default() });
    let found = with_archive(&report);
    assert_eq!(found.verdict, "Cluster sales, a read-only second site, is healthy");
    assert!(!found.is_wrong());
}

#[test]
fn only_the_coordinator_is_called_active() {
    assert_eq!(details::brief(&healthy()).text().matches(", active").count(), 1);
}

//! Tests of which excluded replicas rejoin by themselves, and which wait for an administrator.

use std::time::Duration;

use outrigger_cluster::internals::FlappingReplica;
use outrigger_cluster::internals::admin::{LossPolicy, RecoverMode, Request, Task};
use outrigger_cluster::internals::placement::Role::{self, Mirror, Primary};
use outrigger_wal::ShardId;

use crate::support::fleet::{Fleet, dbid_of, instance_of};

const SECOND: Duration = Duration::from_secs(1);

fn silence(fleet: &mut Fleet, role: Role, seconds: u32) {
    fleet.fake(0, role).silent = true;
    fleet.run(SECOND * seconds);
    fleet.fake(0, role).silent = false;
}

fn stall(fleet: &mut Fleet, role: Role, seconds: u32) {
    fleet.fake(0, role).disk_is_late = true;
    fleet.run(SECOND * seconds);
    fleet.fake(0, role).disk_is_late = false;
}

/// Lets all instances of these hosts be silent, and all others answer.
fn run_without(fleet: &mut Fleet, hosts: &[&str], seconds: u32) {
    for dbid in Vec::from_iter(fleet.fakes.keys().copied()) {
        let is_silent = hosts.contains(&fleet.host_of(dbid).as_str());
        fleet.fakes.get_mut(&dbid).unwrap().silent = is_silent;
    }
    fleet.run(SECOND * seconds);
}

fn is_excluded(fleet: &Fleet, role: Role) -> bool {
    fleet.config(0).is_excluded(instance_of(0, role))
}

#[track_caller]
fn assert_waits_for_recover(fleet: &mut Fleet, role: Role) {
    fleet.run(SECOND * 10);
    assert!(is_excluded(fleet, role));
    assert_eq!(fleet.failures_of(Task::Recover(RecoverMode::Auto)), "");
    assert_eq!(fleet.note(0), "ok");
}

#[test]
fn a_replica_rejoins_at_once_after_each_short_outage() {
    let mut fleet = Fleet::mirrored(1, 2);
    for seconds in [2, 29, 2, 2, 2] {
        for role in [Mirror, Primary] {
            silence(&mut fleet, role, seconds);
            assert!(is_excluded(&fleet, role), "the shard does not wait for it");
            fleet.run(SECOND);
            assert_eq!(fleet.note(0), "ok");
        }
    }

    assert_eq!(fleet.history("rejoins by itself"), 10);
    assert_eq!(fleet.fake(0, Mirror).starts, 1);
}

#[test]
fn a_replica_that_stayed_away_longer_waits_for_recover() {
    for (limit_millis, seconds) in [(30_000, 31), (0, 1)] {
        let mut fleet = Fleet::mirrored(1, 2);
        fleet.done(&Request::Set { key: "short_outage".to_owned(), value: limit_millis });
        silence(&mut fleet, Mirror, seconds);
        assert_waits_for_recover(&mut fleet, Mirror);
    }
}

#[test]
fn a_replica_whose_process_exited_unseen_waits_for_recover() {
    let mut fleet = Fleet::mirrored(1, 2);
    silence(&mut fleet, Mirror, 2);
    fleet.fake(0, Mirror).start();
    assert_waits_for_recover(&mut fleet, Mirror);

    // Once it is recovered, its failure no longer counts.
    silence(&mut fleet, Mirror, 2);
    fleet.run(SECOND);
    assert_eq!(fleet.note(0), "ok");
}

#[test]
fn a_replica_whose_disk_hangs_for_a_minute_waits_for_recover() {
    let mut fleet = Fleet::mirrored(1, 2);
    silence(&mut fleet, Mirror, 2);
    fleet.fake(0, Mirror).disk_hangs = true;
    fleet.run(SECOND * 3);
    fleet.fake(0, Mirror).disk_hangs = false;
    assert_waits_for_recover(&mut fleet, Mirror);
}

#[test]
fn a_replica_whose_disk_was_only_late_rejoins_by_itself() {
    for role in [Mirror, Primary] {
        for seconds in [1, 20] {
            let mut fleet = Fleet::mirrored(1, 2);
            stall(&mut fleet, role, seconds);
            assert!(is_excluded(&fleet, role), "the shard does not wait for it");
            fleet.run(SECOND);
            assert_eq!(fleet.note(0), "ok");
        }
    }
}

#[test]
fn a_replica_whose_disk_rejects_writes_waits_for_recover() {
    for is_full in [false, true] {
        let mut fleet = Fleet::mirrored(1, 2);
        fleet.fake(0, Mirror).has_probe_failed = !is_full;
        fleet.fake(0, Mirror).free_mib = is_full.then_some(0);
        stall(&mut fleet, Mirror, 1);

        fleet.fake(0, Mirror).has_probe_failed = false;
        fleet.fake(0, Mirror).free_mib = None;
        assert_waits_for_recover(&mut fleet, Mirror);
    }
}

#[test]
fn a_disk_that_keeps_stalling_waits_for_recover() {
    let mut fleet = Fleet::mirrored(1, 2);
    for round in 1..=2 {
        for _ in 0..4 {
            stall(&mut fleet, Mirror, 1);
            fleet.run(SECOND * 20);
            assert_eq!(fleet.note(0), "ok");
        }

        stall(&mut fleet, Mirror, 1);
        assert_waits_for_recover(&mut fleet, Mirror);
        assert_eq!(fleet.history("keeps stalling"), round);
    }
}

#[test]
fn time_in_which_the_coordinator_hears_nobody_is_no_outage() {
    const ALL: &[&str] = &["sdw1", "sdw2", "sdw3"];

    // The mirror of content 0 is on sdw2.
    for (before, deaf, after, rejoins) in [(15, 21, 0, true), (5, 60, 5, true), (20, 21, 15, false)]
    {
        let mut fleet = Fleet::mirrored(3, 3);
        run_without(&mut fleet, &["sdw2"], before);
        run_without(&mut fleet, ALL, deaf);
        run_without(&mut fleet, &["sdw2"], after);
        run_without(&mut fleet, &[], 5);
        assert_eq!(fleet.note(0) == "ok", rejoins, "{before} s, {deaf} s, {after} s");
    }
}

#[test]
fn without_mirrors_neither_a_late_disk_nor_a_coordinator_that_is_cut_off_shuts_the_cluster_down() {
    let mut fleet = Fleet::unmirrored(2, 2);
    stall(&mut fleet, Primary, 20);
    fleet.run(SECOND);
    assert!(fleet.run_state().is_running());

    run_without(&mut fleet, &["sdw1", "sdw2"], 60);
    run_without(&mut fleet, &["sdw2"], 25);
    assert!(fleet.run_state().is_running());

    run_without(&mut fleet, &["sdw2"], 10);
    assert!(!fleet.run_state().is_running());
}

#[test]
fn without_mirrors_silent_instances_shut_the_cluster_down_while_their_agents_answer() {
    let mut fleet = Fleet::unmirrored(2, 2);
    for second in 1..=32 {
        assert!(second > 30 || fleet.run_state().is_running(), "{second} s");
        run_without(&mut fleet, &["sdw1", "sdw2"], 1);
        fleet.status("sdw2");
    }
    assert!(!fleet.run_state().is_running());
}

#[test]
fn a_write_that_is_overdue_after_a_pause_is_no_failed_disk() {
    for mut fleet in [Fleet::mirrored(1, 2), Fleet::unmirrored(1, 2)] {
        silence(&mut fleet, Primary, 10);
        fleet.fake(0, Primary).disk_hangs = true;
        fleet.run(SECOND);
        fleet.fake(0, Primary).disk_hangs = false;
        fleet.run(SECOND);

        assert!(fleet.run_state().is_running());
        assert_eq!(fleet.note(0), "ok");
    }
}

#[test]
fn the_next_coordinator_tells_a_short_outage_from_a_failure() {
    for (seconds, exits, rejoins) in [(5, false, true), (5, true, false), (40, false, false)] {
        let mut fleet = Fleet::mirrored(1, 2);
        silence(&mut fleet, Mirror, seconds);
        if exits {
            fleet.fake(0, Mirror).start();
        }

        fleet.restart(4);
        fleet.settle();
        assert_eq!(fleet.note(0) == "ok", rejoins, "{seconds} s, exits: {exits}");
    }
}

#[test]
fn a_replica_that_exits_while_it_rejoins_waits_for_recover() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.grows = false;
    silence(&mut fleet, Mirror, 2);
    fleet.run(SECOND);
    assert!(!is_excluded(&fleet, Mirror));

    fleet.kill(dbid_of(0, Mirror));
    fleet.grows = true;
    assert_waits_for_recover(&mut fleet, Mirror);
}

#[test]
fn the_pause_grows_only_while_rejoins_fail_before_the_replica_is_in_sync() {
    let mut fleet = Fleet::mirrored(1, 2);
    let replica = instance_of(0, Mirror);
    let mut attempts = 0;

    for _ in 0..2 {
        fleet.grows = false;
        silence(&mut fleet, Mirror, 2);
        fleet.run(SECOND);

        for pause in [1, 2, 4, 8] {
            attempts += 11;
            fleet.fake(0, Primary).flapping = Some(FlappingReplica { replica, attempts });
            fleet.run(SECOND * pause);
            assert!(is_excluded(&fleet, Mirror), "{pause} s");
            fleet.run(SECOND / 2);
            assert!(!is_excluded(&fleet, Mirror), "{pause} s");
        }

        fleet.grows = true;
        fleet.run(SECOND);
        assert_eq!(fleet.note(0), "ok");
    }
}

#[test]
fn a_replica_whose_commits_were_given_up_never_rejoins_by_itself() {
    let mut fleet = Fleet::mirrored(1, 2);
    silence(&mut fleet, Mirror, 2);
    fleet.fake(0, Primary).silent = true;
    fleet.settle();
    fleet.ask(&Request::Promote { shard: ShardId(0), loss: LossPolicy::AcceptedAndFenced });
    assert!(fleet.config(0).accepted_loss.is_some());

    fleet.fake(0, Primary).silent = false;
    assert_waits_for_recover(&mut fleet, Primary);
}

#[test]
fn without_mirrors_only_a_long_silence_shuts_the_cluster_down() {
    for (limit_millis, seconds, runs) in [(30_000, 29, true), (30_000, 31, false), (0, 2, false)] {
        let mut fleet = Fleet::unmirrored(1, 2);
        fleet.done(&Request::Set { key: "short_outage".to_owned(), value: limit_millis });
        silence(&mut fleet, Primary, seconds);
        assert_eq!(fleet.run_state().is_running(), runs, "{seconds} s of {limit_millis} ms");
    }
}

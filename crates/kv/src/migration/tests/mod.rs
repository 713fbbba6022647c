//! Tests of bucket migration while clients write and everything fails.
//!
//! No row is lost, duplicated or resurrected, and no acknowledged write is lost. The shards use the
//! shipped store. The test simulates the log between append and apply, the network and the
//! coordinators.

mod world;

use std::time::Duration;

use self::world::{Fault, World};
use super::{MigrationAction, MigrationRequest};
use crate::store::OwnershipChange;

/// More steps than any migration takes.
const STEPS: usize = 4_000;

#[test]
fn an_undisturbed_migration_leaves_rows_only_on_the_new_owner() {
    let mut world = World::new(1, 40);
    world.begin_moves(20);
    world.run_to_completion(STEPS);
    world.check();
    assert!(world.moved > 0);
}

#[test]
fn a_migration_survives_any_fault_at_every_sixth_step() {
    inject_faults_at_steps(6);
}

#[test]
#[ignore = "slow"]
fn a_migration_survives_any_fault_at_any_step() {
    inject_faults_at_steps(1);
}

fn inject_faults_at_steps(stride: usize) {
    let mut steps = 0;
    let mut world = World::new(2, 24);
    world.begin_moves(12);

    while !world.is_finished() {
        world.step_migration();
        world.settle_shards();
        steps += 1;
    }

    assert!(steps > 20, "{steps}");
    for fault in [
        Fault::NewCoordinator,
        Fault::SourceFailover,
        Fault::TargetFailover,
        Fault::ReplyLost,
        Fault::RequestDelayed,
        Fault::All,
    ] {
        for at in (0..steps).step_by(stride) {
            let mut world = World::new(3 + at as u64, 24);
            world.begin_moves(12);
            for _ in 0..at {
                world.step_migration();
                world.settle_shards();
            }

            world.inject(fault);

            // A second fault, early in the next attempt.
            for _ in 0..at % 7 {
                world.step_migration();
            }

            world.inject(fault);
            world.run_to_completion(STEPS);
            world.check();
        }
    }
}

#[test]
fn concurrent_writes_get_correct_outcomes_during_a_migration() {
    write_during_migrations(40);
}

#[test]
#[ignore = "slow"]
fn concurrent_writes_get_correct_outcomes_during_a_migration_with_many_seeds() {
    write_during_migrations(400);
}

fn write_during_migrations(seeds: u64) {
    let mut committed = 0;
    let mut settled = 0;
    let mut redirected = 0;
    let mut faults = 0;

    for seed in 0..seeds {
        let mut world = World::new(1_000 + seed, 16);
        // Move back and forth, so that shards own buckets again that they owned before.
        for _ in 0..2 {
            world.begin_moves(10);
            world.run_random_steps(1_500);
        }

        world.run_to_completion(STEPS);
        world.check();
        committed += world.committed;
        settled += world.settled;
        redirected += world.redirected;
        faults += world.faults;
    }

    // Make sure that the races happened.
    let counts = format!(
        "{committed} committed, {settled} settled, {redirected} redirected, {faults} faults"
    );
    assert!(committed > 25 * seeds, "{counts}");
    assert!(settled > 5 * seeds / 4, "{counts}");
    assert!(redirected > seeds / 4, "{counts}");
    assert!(faults > 5 * seeds / 2, "{counts}");
}

#[test]
fn a_migration_waits_until_its_target_is_in_sync() {
    let mut world = World::new(7, 16);
    world.begin_moves(8);
    world.ready = false;

    // The logs of the three targets are compared with the map first.
    for _ in 0..3 {
        world.step_migration();
    }
    world.pass(Duration::from_secs(1));
    assert_eq!(world.next_action(), None);
    assert!(world.migration_deadline().is_some(), "it checks again by itself");

    world.ready = true;
    world.pass(Duration::from_secs(1));
    assert!(matches!(world.next_action(), Some(MigrationAction::Send(..))));
}

#[test]
fn a_source_deletes_no_moved_row_before_the_archive_can_restore_the_target() {
    let mut world = World::new(7, 40);
    world.begin_moves(8);
    world.archive_map();

    for _ in 0..200 {
        world.step_migration();
        world.settle_shards();
    }
    world.pass(Duration::from_secs(1));
    assert_eq!(world.next_action(), None);
    assert!(!world.is_finished());
    assert!(world.migration_deadline().is_some(), "it checks again by itself");

    world.archive_map();
    world.pass(Duration::from_secs(1));
    let Some(MigrationAction::Send(_, request)) = world.next_action() else { panic!("it waits") };
    assert!(
        matches!(
            request,
            MigrationRequest::SetOwnership { change: OwnershipChange::Release { .. }, .. }
        ),
        "{request:?}"
    );
}

#[test]
fn a_migration_ends_in_a_generation_whose_map_is_older_than_the_logs() {
    for steps in (0..400).step_by(7) {
        for lost_steps in [1, 2, 5, usize::MAX] {
            let mut world = World::new(steps, 24);
            world.begin_moves(12);
            for _ in 0..steps {
                world.step_migration();
                world.settle_shards();
            }

            world.start_generation(lost_steps);
            world.run_to_completion(STEPS);
            world.check();
        }
    }
}

#[test]
fn a_target_that_has_lost_its_acquisition_serves_its_buckets_again() {
    let mut world = World::new(1, 24);
    world.begin_moves(12);

    let mut before_acquisition = None;
    while !world.is_finished() {
        world.step_migration();
        world.settle_shards();
        if world.moved > 0 {
            before_acquisition.get_or_insert_with(|| world.states());
        }
    }

    for (shard, state) in before_acquisition.unwrap().into_iter().enumerate() {
        world.accept_loss(shard, state);
    }
    assert!(!world.serves_every_row());

    for _ in 0..20 {
        world.step_migration();
        world.settle_shards();
    }
    assert!(world.serves_every_row());
}

#[test]
fn a_cancelled_expansion_leaves_every_row_with_its_owner_even_in_a_handoff() {
    for seed in 0..60 {
        let mut world = World::new(seed, 8);
        world.begin_expansion();
        while !world.has_handoff() {
            world.run_random_steps(1);
        }

        // The release is not sent yet, is on its way, or is applied.
        match seed % 3 {
            0 => {}
            1 => world.inject(Fault::RequestDelayed),
            _ => world.step_migration(),
        }
        world.cancel_expansion();

        world.run_random_steps(300);
        world.inject(Fault::ReplyLost);
        for _ in 0..10 {
            world.run_to_completion(STEPS);
        }
        world.remove_new_shard();
        world.check();
    }
}

#[test]
fn a_target_that_begins_empty_gets_the_rows_left_on_the_source_and_keeps_newer_ones() {
    for (steps, is_emptied) in (0..40).flat_map(|steps| [(steps, false), (steps, true)]) {
        let mut world = World::new(steps, 24);
        world.begin_expansion();
        while world.moved == 0 {
            world.step_migration();
            world.settle_shards();
        }

        if is_emptied {
            world.begin_empty(2, 0);
        } else {
            world.lose_commits(2);
            world.overwrite_some_rows();
        }
        for _ in 0..steps {
            world.step_migration();
            world.settle_shards();
        }

        world.inject(Fault::All);
        world.run_to_completion(STEPS);
        world.check();
    }
}

#[test]
fn a_past_owner_that_has_lost_its_release_takes_no_write() {
    for earlier_moves in [0, 12] {
        let mut world = World::new(1, 24);
        world.begin_moves(earlier_moves);
        world.run_to_completion(STEPS);

        let stale = [world.states(), world.states()];
        world.begin_moves(12);
        world.run_to_completion(STEPS);

        // The second loss also removes the corrections that followed the first.
        for mut states in stale {
            world.accept_loss(0, states.remove(0));
            for step in 0..40 {
                assert!(!world.accepts_stray_write(), "step {step}");
                world.step_migration();
                world.settle_shards();
            }
            assert!(world.writers().all(|count| count == 1));
        }
    }
}

#[test]
fn writes_wait_for_the_plan_of_an_inherited_expansion_only_if_rows_have_moved() {
    for have_moved in [false, true] {
        let mut world = World::new(1, 24);
        let stale = world.states().remove(0);
        if have_moved {
            world.begin_expansion();
            world.run_to_completion(STEPS);
        }

        world.start_generation_on_maps(1);
        world.accept_loss(0, stale);
        for _ in 0..20 {
            world.step_migration();
            world.settle_shards();
        }
        assert!(world.writers().all(|count| count == usize::from(!have_moved)));

        world.begin_expansion();
        world.run_to_completion(STEPS);
        world.check();
        assert!(world.writers().all(|count| count == 1));
    }
}

#[test]
fn no_row_has_two_writers_after_a_forced_recovery_on_stale_logs() {
    for lost_steps in [0, 2, usize::MAX] {
        for stale_shards in [&[0][..], &[0, 2]] {
            let mut world = World::new(1, 24);
            let states = world.states();
            world.begin_expansion();
            world.run_to_completion(STEPS);

            world.start_generation(lost_steps);
            for (shard, state) in states.into_iter().enumerate() {
                if stale_shards.contains(&shard) {
                    world.accept_loss(shard, state);
                }
            }

            for step in 0..40 {
                assert!(world.writers().all(|count| count <= 1), "step {step}");
                world.step_migration();
                world.settle_shards();
            }
            world.run_to_completion(STEPS);
            assert!(world.writers().all(|count| count == 1));
        }
    }
}

#[test]
fn a_source_that_begins_empty_neither_takes_nor_clears_the_writes_of_its_target() {
    for lost_steps in [0, 1, 2, usize::MAX] {
        for lost_reply in 0..8 {
            let mut world = World::new(lost_reply, 24);
            world.begin_expansion();
            while world.moved == 0 || !world.serves_every_row() {
                world.step_migration();
                world.settle_shards();
            }
            world.overwrite_some_rows();

            world.begin_empty(0, lost_steps);
            for step in 0..40 {
                assert!(world.writers().all(|count| count <= 1), "step {step}");
                if step == lost_reply {
                    world.inject(Fault::RequestDelayed);
                }
                world.step_migration();
                world.settle_shards();
            }

            world.run_to_completion(STEPS);
            world.check();
            assert!(world.writers().all(|count| count == 1));
        }
    }
}

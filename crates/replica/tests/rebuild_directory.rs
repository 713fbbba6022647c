//! Rebuild in a real directory, with a store in files. It is killed between any two renames, and an
//! incomplete replica never opens.

use outrigger_replica::{RebuildMode, RebuildStep, RebuildTarget, Replica, ReplicaError};

use crate::rebuild_support::directory::{check, run_until};
use crate::rebuild_support::{Primary, Wire, plan};

#[test]
fn a_rebuild_killed_between_any_two_renames_never_opens_half_done() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let mut primary = Primary::new(1);
    primary.fill(100);

    // First into an empty directory, then over the result.
    for (round, mode) in [(1, RebuildMode::Full), (2, RebuildMode::Differential)] {
        primary.put("row-00001", format!("round {round}").as_bytes());
        let mut wire = Wire::new(100 * round);
        let placing = |target: &RebuildTarget| target.progress().step >= RebuildStep::Placing;
        assert!(!run_until(dir, &mut wire, &mut primary, &plan(), placing));

        let asked = wire.asked.clone();
        let mut runs = 0;
        loop {
            for refused in [Replica::lock(dir).err(), Replica::read_identity(dir).err()] {
                assert!(matches!(refused, Some(ReplicaError::Rebuilding { .. })), "{refused:?}");
            }

            runs += 1;
            let ended = run_until(dir, &mut wire, &mut primary, &plan(), |target| {
                assert!(placing(target), "the rebuild started again from the beginning");
                target.progress().step < RebuildStep::Ready
            });
            if ended {
                break;
            }
        }

        assert!(runs >= 5, "{runs} renames");
        assert_eq!(wire.asked, asked, "the remaining steps need no source");
        check(dir, &primary);

        let chunks = wire.asked["chunk"];
        let differential = mode == RebuildMode::Differential;
        assert!(if differential { chunks <= 3 } else { chunks > 5 }, "{mode:?}: {chunks}");
    }
}

#[test]
fn a_rebuild_interrupted_after_each_step_reaches_the_same_state() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let mut primary = Primary::new(1);
    primary.fill(30);

    let mut wire = Wire::new(1);
    for steps in 1.. {
        let mut left = steps;
        let ended = run_until(dir, &mut wire, &mut primary, &plan(), |_| {
            left -= 1;
            left == 0
        });
        if ended {
            break;
        }

        // A replica that would start must be complete.
        if Replica::read_identity(dir).is_ok() {
            break;
        }
        primary.put("row-00002", format!("after {steps} steps").as_bytes());
    }

    check(dir, &primary);
}

//! Rebuild in a real directory, with a store in files. It is killed between any two renames, and an
//! incomplete replica never opens.

use outrigger_replica::{RebuildStep, RebuildTarget, Replica, ReplicaError};

use crate::rebuild_support::directory::{check, run_until};
use crate::rebuild_support::{Primary, Wire, plan};

#[test]
fn a_rebuild_killed_between_any_two_renames_never_opens_half_done() {
    let home = tempfile::tempdir().unwrap();
    let dir = &home.path().join("copy");
    let mut primary = Primary::new(1).with_files(&home.path().join("source"));
    primary.fill(100);

    // First into an empty directory, then over the result.
    for round in [1, 2] {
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

        assert_eq!(wire.asked.contains_key("chunk"), round == 1, "{:?}", wire.asked);
    }
}

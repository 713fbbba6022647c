//! Rebuild in a real directory, with a store in files. It is killed between any two renames, and an
//! incomplete replica never opens.

use std::path::Path;

use outrigger_replica::internals::{RebuildStep, RebuildTarget};
use outrigger_replica::{Replica, ReplicaError};

use crate::rebuild_support::directory::{check, run_until};
use crate::rebuild_support::{Primary, Wire, plan};

#[test]
fn a_rebuild_killed_between_any_two_renames_never_opens_half_done() {
    let home = tempfile::tempdir().unwrap();
    kill_between_renames(&home.path().join("copy"));
}

#[test]
fn a_rebuild_killed_at_any_step_keeps_the_volumes_in_place() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("copy");
    std::fs::create_dir(&dir).unwrap();
    for name in ["wal", "store"] {
        std::fs::create_dir_all(home.path().join(name).join("lost+found")).unwrap();
        std::os::unix::fs::symlink(home.path().join(name), dir.join(name)).unwrap();
    }

    kill_between_renames(&dir);
    for path in [dir.join("wal"), dir.join("store")] {
        assert!(path.is_symlink() && path.join("lost+found").exists());
        assert_eq!(path.join("outrigger-volume").read_dir().unwrap().count(), 2, "id and owner");
    }
}

fn kill_between_renames(dir: &Path) {
    let mut primary = Primary::new(1).with_files(&dir.with_file_name("source"));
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

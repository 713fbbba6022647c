//! Test support: a rebuild in a real directory, with a store in files.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::internals::{
    RebuildAction, RebuildError, RebuildPlan, RebuildTarget, StagingDir,
};
use outrigger_replica::{Replica, StateStore, StoreError};
use outrigger_wal::internals::disk::{PlainDisk, PlainOptions};
use outrigger_wal::internals::{VerifyOptions, verify};

use super::{FileStore, Primary, REPLICA, Wire, identity};

pub fn open_store(path: &Path) -> Result<Arc<dyn StateStore>, StoreError> {
    FileStore::open(path).map(|store| Arc::new(store) as Arc<dyn StateStore>)
}

/// Runs a rebuild in one process, until `ends` returns true or the replica is ready.
pub fn run_until(
    dir: &Path,
    wire: &mut Wire,
    primary: &mut Primary,
    plan: &RebuildPlan,
    ends: impl FnMut(&RebuildTarget) -> bool,
) -> bool {
    let mut ground = StagingDir::new(dir, open_store).unwrap();
    run_in(&mut ground, wire, primary, plan, |_, answer| answer, ends).unwrap()
}

/// Does the same with this storage. `between` sees each response first.
pub fn run_in(
    ground: &mut StagingDir,
    wire: &mut Wire,
    primary: &mut Primary,
    plan: &RebuildPlan,
    mut between: impl FnMut(&mut Primary, Bytes) -> Bytes,
    mut ends: impl FnMut(&RebuildTarget) -> bool,
) -> Result<bool, RebuildError> {
    let mut target = RebuildTarget::open(ground, plan.clone())?;
    loop {
        match target.next(wire.now, ground)? {
            RebuildAction::Ready => return Ok(true),
            RebuildAction::Continue => {}
            RebuildAction::Wait(until) => wire.now = until,
            RebuildAction::Send(body) => {
                let answer = wire.carry(primary, body);
                let answer = between(primary, answer);
                target.handle_response(wire.now, ground, answer)?;
            }
        }

        if ends(&target) {
            return Ok(false);
        }
    }
}

/// Checks that the replica is complete, and has a state that its primary had.
pub fn check(dir: &Path, primary: &Primary) {
    assert_eq!(Replica::read_identity(dir).unwrap(), identity(REPLICA));
    for gone in ["rebuild", "rebuilding", "set-aside"] {
        assert!(!dir.join(gone).exists(), "{gone} was not deleted");
    }

    let store = FileStore::open(&dir.join("store")).unwrap();
    assert!(primary.states[&store.applied()] == store.pairs.pairs(), "not the primary's state");

    let mut disk = PlainDisk::open(PlainOptions::new(dir.join("wal"))).unwrap();
    let report = verify(&mut disk, &VerifyOptions::default()).unwrap();
    assert!(report.is_sound(), "{report:?}");
    assert!(report.end >= store.applied(), "{report:?}");
}

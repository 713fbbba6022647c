//! Both stores pass the whole conformance suite. The store on disk also passes with a tiny
//! memtable. It then makes checkpoints on its own, in the middle of runs, and compacts all the
//! time.

use outrigger_kv::LsmOptions;
use outrigger_replica::conformance::{self, StoreFactory};

use crate::store_support::{Lsm, Memory};

fn passes(factory: &mut dyn StoreFactory) {
    let report = conformance::run(factory);
    assert!(report.is_conformant(), "{report}");
    assert_eq!(report.passed.len(), conformance::checks().len());
}

#[test]
fn the_store_in_memory_conforms() {
    passes(&mut Memory::default());
}

#[test]
fn the_store_on_disk_conforms() {
    passes(&mut Lsm::new(LsmOptions::default()));
}

#[test]
#[ignore = "slow"]
fn the_store_on_disk_conforms_when_it_flushes_all_the_time() {
    passes(&mut Lsm::new(LsmOptions { memtable_bytes: 6000, ..LsmOptions::default() }));
}

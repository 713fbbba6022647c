//! Given long runs of records, the store on disk reaches the same state as the store in memory.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use outrigger_kv::internals::{
    ClientId, LsmOptions, LsmStore, MemoryStore, Op, Rows, SessionLimits, Write,
};
use outrigger_replica::StateStore;
use outrigger_wal::{Lsn, Record, RecordFlag};

use crate::store_support::{record, state_of};

/// Puts, deletes, settlements and batches of a few clients with a few keys. Many names occur twice.
fn history(seed: u64, records: u64) -> Vec<Record> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut log = Vec::new();
    while (log.len() as u64) < records {
        // Clients come and go, because most writes would otherwise belong to ended sessions.
        let client = ClientId(u128::from(match random.u64(..5) {
            0 => 0,
            client => client + log.len() as u64 / 100,
        }));
        let sequence = 1 + random.u64(..300);
        let several = random.u64(..50) == 0;

        for left in (0..if several { 3 } else { 1 }).rev() {
            let key = Bytes::from(format!("key-{}", random.u64(..60)));
            let op = match random.u64(..12) {
                0 if client != ClientId::NONE && !several => Op::Settle,
                1 | 2 => Op::Delete { key },
                _ => Op::Put { key, value: Bytes::from(random.u64(..1 << 40).to_string()) },
            };

            let made = record(log.len() as u64, Write { client, sequence, op }.encode().unwrap());
            let flag = if left > 0 { RecordFlag::BatchContinues } else { RecordFlag::Record };
            log.push(Record { flag, ..made });
        }
    }

    log
}

#[test]
fn long_runs_give_the_same_state_on_disk_as_in_memory() {
    let outcomes = SessionLimits::default().with_writes_per_client(16).with_clients(3);
    let small = LsmOptions::default()
        .with_memtable_bytes(200_000)
        .with_cache_bytes(64 * 1024)
        .with_sessions(outcomes);
    for seed in 1..=6 {
        let log = history(seed, 12_000);
        let dir = tempfile::tempdir().unwrap();
        let model = MemoryStore::new(outcomes);
        let store = LsmStore::open(dir.path(), small).unwrap();
        let mut random = fastrand::Rng::with_seed(seed);
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            // The applied LSN that a reader sees never goes back.
            scope.spawn(|| {
                let mut last = Lsn::ZERO;
                while !done.load(Ordering::Relaxed) {
                    let at = store.applied();
                    assert!(at >= last);
                    last = at;
                    store.get(b"key-1").unwrap();
                }
            });

            let mut from = 0;
            while from < log.len() {
                let mut to = (from + 1 + random.usize(..5000)).min(log.len());
                while log[to - 1].flag == RecordFlag::BatchContinues {
                    to += 1;
                }

                model.apply(&log[from..to]).unwrap();
                store.apply(&log[from..to]).unwrap();
                let expected = state_of(&model);
                let found = state_of(&store);
                done.store(expected != found, Ordering::Relaxed);
                assert_eq!(found, expected, "seed {seed}, records {from} to {to}");
                from = to;
            }

            done.store(true, Ordering::Relaxed);
        });

        // After a kill the store has the state of a checkpoint. A replay from there reaches the
        // same state.
        let expected = state_of(&model);
        drop(store);

        let store = LsmStore::open(dir.path(), small).unwrap();
        store.apply(&log).unwrap();
        assert_eq!(state_of(&store), expected, "seed {seed}, after replay");
    }
}

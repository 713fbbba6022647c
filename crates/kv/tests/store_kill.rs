//! A process that writes to a store is killed with SIGKILL at random moments. The store must then
//! have the state of one of its checkpoints, no older than the last one reported. It must contain
//! exactly the rows of that prefix of the log.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use outrigger_kv::internals::{LsmOptions, LsmStore, MemoryStore};
use outrigger_replica::StateStore;
use outrigger_testkit::Process;
use outrigger_wal::Record;

use crate::store_support::{put, record, state_of};

const DIR: &str = "OUTRIGGER_TEST_STORE_DIR";

fn nth(n: u64) -> Record {
    record(n, put(format!("key-{}", n % 97), format!("value-{n}")))
}

fn options() -> LsmOptions {
    LsmOptions::default().with_memtable_bytes(20_000)
}

/// The child process. It continues from the applied LSN and reports each checkpoint, until it is
/// killed.
fn write_until_killed(dir: &Path) {
    let store = LsmStore::open(dir, options()).unwrap();
    let mut out = std::io::stdout().lock();
    let first = store.applied().0.saturating_sub(4096).div_ceil(1024);
    for n in first..u64::MAX {
        store.apply(&[nth(n)]).unwrap();
        if n % 50 == 0 {
            writeln!(out, "checkpoint {}", store.checkpoint().unwrap().0).unwrap();
            out.flush().unwrap();
        }
    }
}

#[test]
fn a_kill_at_any_moment_falls_back_to_a_checkpoint() {
    if let Some(dir) = std::env::var_os(DIR) {
        return write_until_killed(Path::new(&dir));
    }

    let dir = tempfile::tempdir().unwrap();
    for round in 1..=8 {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--include-ignored", "--nocapture", "a_kill_at_any_moment_falls_back"]);
        let mut child = Process::capture(command.env(DIR, dir.path())).unwrap();
        let lines = std::iter::from_fn(|| child.next_line());
        let told = lines.filter_map(|line| {
            line.split_once("checkpoint ").map(|(_, lsn)| lsn.parse::<u64>().unwrap())
        });
        let told = told.take(round * 3).last();
        child.kill();

        let told = told.expect("the child reported checkpoints before it was killed");
        let store = LsmStore::open(dir.path(), options()).unwrap();
        let applied = store.applied();
        assert!(applied.0 >= told, "{applied} was found, but {told} was reported");
        let memory = MemoryStore::default();
        let log: Vec<_> = (0..).map(nth).take_while(|record| record.end <= applied).collect();
        memory.apply(&log).unwrap();
        assert_eq!(memory.applied(), applied, "the applied LSN is the end of a record");
        assert_eq!(state_of(&store), state_of(&memory), "round {round}");
    }
}

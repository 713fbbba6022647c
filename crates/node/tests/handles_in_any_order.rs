//! Threads that use, drop, close and reopen nodes in random order, with real disks and sockets.
//!
//! Nothing may hang, and no acknowledged write may be lost.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use outrigger_node::{Node, NodeConfig, StateMachine};
use outrigger_replica::ReadLevel;
use outrigger_sim::Rng;
use outrigger_testkit::eventually;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const STEPS: u32 = 25;
/// Time limit of one step.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, (): ()) -> u64 {
        self.0 += 1;
        self.0
    }
}

/// Three places for nodes. A place is empty while its node is closed.
struct Group<'a> {
    dir: &'a Path,
    peers: Vec<String>,
    nodes: Vec<Mutex<Option<Node<Counter>>>>,
}

impl Group<'_> {
    fn open(&self, at: usize) {
        let mut config =
            NodeConfig::new(self.dir.join(at.to_string()), &self.peers[at], &self.peers);
        config.write_timeout = Duration::from_millis(500);
        config.init = !config.data_dir.exists();

        // A dropped node may still hold its files for a moment.
        let node = eventually("the node opens", || Node::open_blocking(config.clone()));
        *self.nodes[at].lock() = Some(node);
    }

    fn node(&self, at: usize) -> Option<Node<Counter>> {
        self.nodes[at].lock().clone()
    }
}

/// Draws the place of a node.
fn place(rng: &mut Rng) -> usize {
    usize::try_from(rng.below(3)).unwrap()
}

/// Writes, reads and listens through handles that may be closed at any moment.
fn use_handles(group: &Group<'_>, mut rng: Rng, stop: &AtomicBool, acked: &AtomicU64) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    while !stop.load(Ordering::Relaxed) {
        let Some(node) = group.node(place(&mut rng)) else { continue };
        runtime.block_on(async {
            match rng.below(4) {
                0 => drop(node.read(ReadLevel::Linearizable, |state| state.0).await),
                1 => {
                    let mut status = node.status();
                    drop(tokio::time::timeout(Duration::from_millis(20), status.changed()).await);
                }
                _ => {
                    if node.write(()).await.is_ok() {
                        acked.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        });
    }
}

#[test]
fn no_write_is_lost_however_handles_are_dropped_and_closed() {
    let seed = u64::from(std::process::id());
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng::new(seed);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let peers = (1..=3).map(|node| format!("127.8{node}.{high}.{low}:7400")).collect();
    let nodes = (0..3).map(|_| Mutex::default()).collect();
    let group = Group { dir: dir.path(), peers, nodes };
    for at in 0..3 {
        group.open(at);
    }

    eventually("the group is bootstrapped", || group.node(0).unwrap().blocking().init());

    let stop = AtomicBool::new(false);
    let acked = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..4_u64 {
            let rng = Rng::new(seed.wrapping_add(thread + 1));
            scope.spawn(|| use_handles(&group, rng, &stop, &acked));
        }

        for _ in 0..STEPS {
            let at = place(&mut rng);
            let node = group.nodes[at].lock().take().unwrap();
            if rng.chance_per_mille(500) {
                let runtime =
                    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                let closed = async { tokio::time::timeout(TIMEOUT, node.shutdown()).await };
                runtime.block_on(closed).unwrap().unwrap();
            } else {
                drop(node);
            }
            group.open(at);
        }

        // The steps can follow each other so fast that the group never serves between them.
        let waiter = scope
            .spawn(|| eventually("a write is acknowledged", || acked.load(Ordering::Relaxed) > 0));
        // The writers have to stop even if the wait fails, or the scope would never end.
        let waited = waiter.join();
        stop.store(true, Ordering::Relaxed);
        waited.unwrap();
    });

    let last = group.node(0).unwrap();
    let total =
        eventually(&format!("a write succeeds with seed {seed}"), || last.blocking().write(()));
    let acked = acked.into_inner();
    assert!(total > acked && acked > 0, "seed {seed}: {total} of {acked} acknowledged writes");
}

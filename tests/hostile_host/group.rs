//! The group in the hostile host: its writers and readers, its restarts, and the final check.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread::{self, Scope};
use std::time::Duration;

use outrigger::{Engine, ErrorKind, Node, NodeConfig, PrimaryGuard, ReadLevel, Readiness};
use outrigger_testkit::{TIMEOUT, eventually};
use parking_lot::Mutex;

use super::host::Host;
use super::ledger::Ledger;
use crate::support::{NODES, unused_addresses};

type LedgerNode = Node<Engine<Ledger>>;

const PAUSE: Duration = Duration::from_millis(5);
const CHECKPOINT_BYTES: u64 = 1 << 20;
/// Small enough that segments are recycled in a long run.
const RETAINED_BYTES: u64 = 32 << 20;

/// The nodes that are shut down in a round.
#[derive(Clone, Copy)]
pub(super) enum Victims {
    Primary,
    Mirror,
    /// The primary closes last, so that no switchover ends its epoch first.
    All,
}

pub(super) struct Group {
    peers: Vec<String>,
    nodes: Mutex<Vec<LedgerNode>>,
    last_id: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    /// What each successful read has returned.
    seen: Mutex<Vec<u64>>,
}

impl Group {
    pub(super) fn open(host: &Host) -> Self {
        let peers = unused_addresses().to_vec();
        let nodes = Vec::from_iter((0..NODES).map(|at| open(host, &peers, at)));
        nodes[0].blocking().init().unwrap();

        Self {
            peers,
            nodes: nodes.into(),
            last_id: AtomicU64::new(0),
            acknowledged: Mutex::default(),
            seen: Mutex::default(),
        }
    }

    pub(super) fn start_load<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        goes_on: &'scope (impl Fn() -> bool + Sync),
    ) {
        for blocks_after_append in [false, true] {
            scope.spawn(move || {
                while goes_on() {
                    self.write(blocks_after_append);
                    thread::sleep(PAUSE);
                }
            });
        }

        for at in 0..NODES {
            for level in [ReadLevel::Linearizable, ReadLevel::Local] {
                scope.spawn(move || {
                    while goes_on() {
                        let read = self.node(at).blocking().read(level, Ledger::last);
                        self.seen.lock().extend(read.ok().flatten());
                        thread::sleep(PAUSE);
                    }
                });
            }
        }
    }

    /// A snapshot may fail for lack of descriptors, but its node may not.
    pub(super) fn take_snapshots(&self) {
        for at in 0..NODES {
            self.node(at).blocking().take_snapshot().ok();
        }
    }

    /// Waits until all nodes are ready, and a new transaction has committed.
    pub(super) fn wait_for_progress(&self) {
        let before = self.last_id.load(Ordering::Relaxed);
        eventually("the group commits and is ready", || {
            for at in 0..NODES {
                let status = self.node(at).status().borrow().clone();
                assert_eq!(status.failed, None, "node {at}");
                if status.readiness != Readiness::Ready {
                    return Err(format!("node {at}: {status:?}"));
                }
            }

            let has_committed = self.acknowledged.lock().last().is_some_and(|id| *id > before);
            if has_committed { Ok(()) } else { Err("nothing commits".to_owned()) }
        });
    }

    /// Gives `fault` a function that shuts the victims down and returns them. Meanwhile a
    /// transaction holds a change that is in no log, and readers wait for its lock.
    pub(super) fn during_long_transaction(
        &self,
        victims: Victims,
        fault: impl FnOnce(&dyn Fn() -> Vec<usize>),
    ) {
        let (has_begun, begun) = mpsc::channel();
        let (end, is_ended) = mpsc::channel::<()>();

        thread::scope(|scope| {
            scope.spawn(move || {
                let transaction = || {
                    let (primary, guard) = self.primary()?;
                    let mut has_run = false;
                    let work = || {
                        has_run = true;
                        has_begun.send(primary).unwrap();
                        while guard.store().is_ok() && is_ended.try_recv().is_err() {
                            thread::sleep(Duration::from_micros(100));
                        }
                    };
                    drop(Ledger::add(&guard, self.next_id(), work));
                    has_run.then_some(())
                };
                eventually("a long transaction has run", transaction);
            });

            let primary = begun.recv().unwrap();
            let mirrors = (1..NODES).map(|step| (primary + step) % NODES);
            let victims: Vec<_> = match victims {
                Victims::Primary => vec![primary],
                Victims::Mirror => mirrors.take(1).collect(),
                Victims::All => mirrors.chain([primary]).collect(),
            };
            fault(&|| {
                victims.iter().for_each(|at| self.shut_down(*at));
                victims.clone()
            });
            end.send(()).ok();
        });
    }

    pub(super) fn restart(&self, host: &Host, stopped: &[usize]) {
        for &at in stopped {
            let node = open(host, &self.peers, at);
            self.nodes.lock()[at] = node;
        }
    }

    /// Restarts the group, and checks that each node has every id that was acknowledged or read.
    /// Returns the numbers of transactions and of reads.
    pub(super) fn check(self, host: &Host) -> (usize, usize) {
        let all = Vec::from_iter(0..NODES);
        for &at in &all {
            self.node(at).blocking().shutdown().unwrap();
        }
        self.restart(host, &all);

        let read = |at| self.node(at).blocking().read(ReadLevel::Linearizable, Ledger::ids);
        let ids = eventually("the first node answers", || read(0));
        for at in 1..NODES {
            assert!(eventually("a node answers", || read(at)) == ids, "node {at} differs");
        }

        let kept = BTreeSet::from_iter(ids.iter().copied());
        assert_eq!(kept.len(), ids.len(), "a record was applied twice");

        let acknowledged = self.acknowledged.lock();
        let seen = self.seen.lock();
        assert_eq!(acknowledged.difference(&kept).next(), None, "a commit is lost");
        assert_eq!(seen.iter().find(|id| !kept.contains(id)), None, "a read was dirty");
        (acknowledged.len(), seen.len())
    }

    fn write(&self, blocks_after_append: bool) {
        let Some((_, guard)) = self.primary() else { return };
        let id = self.next_id();
        let Ok(commit) = Ledger::add(&guard, id, || {}) else { return };

        let is_committed = if blocks_after_append {
            // Dropping a handle starts the write, which then has to end without this thread.
            drop(commit.clone());
            eventually("a write ends without its thread", || {
                commit.is_committed() || guard.store().is_err()
            });
            commit.is_committed()
        } else {
            commit.wait().is_committed()
        };
        if is_committed {
            self.acknowledged.lock().insert(id);
        }
    }

    fn shut_down(&self, at: usize) {
        let node = self.node(at);
        assert_eq!(node.status().borrow().failed, None, "node {at}");

        // Without descriptors it cannot save its state, which only makes the next start longer.
        if let Err(error) = node.blocking().shutdown() {
            assert_ne!(error.kind(), ErrorKind::InUse, "{error}");
        }
    }

    fn primary(&self) -> Option<(usize, PrimaryGuard<Engine<Ledger>>)> {
        (0..NODES).find_map(|at| Some((at, self.node(at).try_primary()?)))
    }

    fn node(&self, at: usize) -> LedgerNode {
        self.nodes.lock()[at].clone()
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }
}

fn open(host: &Host, peers: &[String], at: usize) -> LedgerNode {
    host.open_relative(&format!("node-{at}"), |dir| {
        let mut config = NodeConfig::new(dir, &peers[at], peers).with_write_timeout(TIMEOUT);
        config.settings.checkpoint_bytes = CHECKPOINT_BYTES;
        config.settings.retain_bytes = RETAINED_BYTES;
        Node::open_with_blocking(config, Engine::new(Ledger::open)).unwrap()
    })
}

//! Checks any kind of state across epochs, in a group of three replicas.
//!
//! A busy machine may cause extra failovers at any time. No step therefore assumes which node is
//! the primary, and a step that fails because its epoch has ended is retried.

use std::fmt::Debug;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_replica::ReadLevel;

use super::{PATIENCE, Verdict, expect_equal, wait_for};
use crate::group::replica::running::Running;
use crate::host::store_check::is_marked_corrupt;
use crate::node_core::{Failure, Request};
use crate::{Node, NodeConfig, ReplicatedState};

const TAKEOVER: Duration = Duration::from_secs(2);

pub(super) struct Group<'a, S: ReplicatedState, T> {
    /// Called for each start of a node.
    options: &'a dyn Fn() -> Verdict<S::Options>,
    observe: &'a dyn Fn(&S::View) -> T,
    nodes: Vec<Node<S>>,
}

impl<'a, S: ReplicatedState, T: PartialEq + Debug> Group<'a, S, T> {
    pub(super) fn start(
        dir: &Path,
        peers: &[String],
        options: &'a dyn Fn() -> Verdict<S::Options>,
        observe: &'a dyn Fn(&S::View) -> T,
    ) -> Verdict<Self> {
        let mut group = Self { options, observe, nodes: Vec::new() };
        for (index, address) in peers.iter().enumerate() {
            let config = NodeConfig::new(dir.join(format!("node-{index}")), address, peers)
                .with_init(true)
                .with_replicas(peers.len())
                .with_takeover(TAKEOVER)
                .with_write_timeout(PATIENCE);
            group.open(config)?;
        }
        Ok(group)
    }

    /// Compares the nodes after a failover, a restart and a rebuild. `commit` changes the state, and
    /// returns it.
    pub(super) fn check_failovers(&mut self, commit: impl Fn(&Self) -> Verdict<T>) -> Verdict {
        let committed = commit(self)?;
        let old_primary = self.lose_primary()?;
        self.expect_everywhere("a node after a failover", &committed)?;

        let committed = commit(self)?;
        let node = self.open(old_primary.with_init(false))?;
        self.expect_everywhere("a node after the return of the old primary", &committed)?;

        self.rebuild(&node)?;
        self.expect_everywhere("a node after a rebuild", &committed)?;

        let address = &node.shared.local.config.address;
        self.wait_for("a switchover to the rebuilt node", || {
            node.blocking().switch_over(address).ok()
        })?;
        let committed = commit(self)?;
        self.expect_everywhere("a mirror of the rebuilt node", &committed)
    }

    pub(super) fn nodes(&self) -> &[Node<S>] {
        &self.nodes
    }

    fn open(&mut self, config: NodeConfig) -> Verdict<Node<S>> {
        let node = Node::open_with_blocking(config, (self.options)()?)?;
        self.nodes.push(node.clone());
        Ok(node)
    }

    /// Closes the primary without a switchover, and returns its configuration.
    fn lose_primary(&mut self) -> Verdict<NodeConfig> {
        let index = self.wait_for("all nodes to be ready", || {
            let are_ready =
                self.nodes.iter().all(|node| node.status().borrow().readiness.is_ready());
            self.nodes.iter().position(|node| are_ready && node.try_primary().is_some())
        })?;

        let node = self.nodes.remove(index);
        let config = node.shared.local.config.clone();
        let store = node.shared.running().map(|running| Arc::downgrade(&running.store));
        close(&node);
        drop(node);

        // Many databases cannot be opened twice.
        self.wait_for("the old store to close", || {
            store.as_ref().is_none_or(|store| store.strong_count() == 0).then_some(())
        })?;
        Ok(config)
    }

    /// Reports the node's store as corrupt, and waits until the node has replaced it.
    fn rebuild(&self, node: &Node<S>) -> Verdict {
        let dir = &node.shared.local.config.data_dir;
        let old = self.wait_for("a replica to open", || current_replica(node))?;

        node.handle().report_corruption("the conformance test asks for a rebuild");
        self.wait_for("a rebuild", || {
            current_replica(node).filter(|new| !new.ptr_eq(&old) && !is_marked_corrupt(dir))
        })?;
        Ok(())
    }

    pub(super) fn expect_everywhere(&self, what: &str, committed: &T) -> Verdict {
        for node in &self.nodes {
            expect_equal(what, &self.read(node)?, committed)?;
        }
        Ok(())
    }

    pub(super) fn read(&self, node: &Node<S>) -> Verdict<T> {
        let read = |level| node.blocking().read(level, self.observe);
        self.wait_for("a read", || match read(ReadLevel::Linearizable) {
            // The node knows that its state differs, and the test is to show how.
            Err(error) if error.kind() == crate::ErrorKind::CorruptState => {
                read(ReadLevel::Local).ok()
            }
            state => state.ok(),
        })
    }

    /// Repeats `attempt` until it returns a value, but fails at once if a node fails.
    pub(super) fn wait_for<R>(&self, what: &str, attempt: impl Fn() -> Option<R>) -> Verdict<R> {
        let outcome = wait_for(what, || match self.failure() {
            Some(failure) => Err(format!("a node has failed: {failure}").into()),
            None => Ok(attempt()),
        });
        outcome.map_err(|error| format!("{error}; the nodes are {:#?}", self.nodes).into())
    }

    fn failure(&self) -> Option<Failure> {
        self.nodes.iter().find_map(|node| node.status().borrow().failed.clone())
    }
}

impl<S: ReplicatedState, T> Drop for Group<'_, S, T> {
    fn drop(&mut self) {
        self.nodes.iter().for_each(close);
    }
}

/// The reference is weak, because a rebuild waits until the old store is no longer in use.
fn current_replica<S: ReplicatedState>(node: &Node<S>) -> Option<Weak<Running<S>>> {
    node.shared.running().as_ref().map(Arc::downgrade)
}

/// Closes a node without the switchover that [`Node::shutdown`] performs.
fn close<S: ReplicatedState>(node: &Node<S>) {
    node.shared.closing.send_replace(true);
    node.block_on(node.shared.local.inbox.request(Request::Close));
}

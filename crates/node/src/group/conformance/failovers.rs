//! Checks an engine across epochs, in a group of three replicas.
//!
//! A busy machine may cause extra failovers at any time. No step therefore assumes which node is
//! the primary, and a step that fails because its epoch has ended is retried.

use std::fmt::Debug;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_replica::StateStore;

use super::{PATIENCE, Subject, Verdict, expect_equal, wait_for};
use crate::group::replica::running::Running;
use crate::host::store_check::is_marked_corrupt;
use crate::node_core::{Failure, Request};
use crate::{Engine, Node, NodeConfig, PrimaryGuard, StoreRef};

const TAKEOVER: Duration = Duration::from_secs(2);

pub(super) fn check<S: StateStore, T: PartialEq + Debug>(
    subject: &Subject<'_, S, T>,
    dir: &Path,
    peers: &[String],
) -> Verdict {
    let mut group = Group { subject, nodes: Vec::new() };
    for (index, address) in peers.iter().enumerate() {
        let config = NodeConfig::new(dir.join(format!("node-{index}")), address, peers)
            .with_init(true)
            .with_replicas(peers.len())
            .with_takeover(TAKEOVER)
            .with_write_timeout(PATIENCE);
        group.open(config)?;
    }

    let committed = group.commit()?;
    group.interrupt_transaction()?;
    group.expect_everywhere("a node after an interrupted transaction", &committed)?;

    let committed = group.commit()?;
    let old_primary = group.lose_primary()?;
    group.expect_everywhere("a node after a failover", &committed)?;

    let committed = group.commit()?;
    let node = group.open(old_primary)?;
    group.expect_everywhere("a node after the return of the old primary", &committed)?;

    group.rebuild(&node)?;
    group.expect_everywhere("a node after a rebuild", &committed)?;

    let address = &node.shared.local.config.address;
    group.wait_for("a switchover to the rebuilt node", || {
        node.blocking().switch_over(address).ok()
    })?;
    let committed = group.commit()?;
    group.expect_everywhere("a mirror of the rebuilt node", &committed)
}

struct Group<'a, S: StateStore + 'static, T> {
    subject: &'a Subject<'a, S, T>,
    nodes: Vec<Node<Engine<S>>>,
}

impl<S: StateStore, T: PartialEq + Debug> Group<'_, S, T> {
    fn open(&mut self, config: NodeConfig) -> Verdict<Node<Engine<S>>> {
        let node = Node::open_with_blocking(config, self.subject.engine.clone())?;
        self.nodes.push(node.clone());
        Ok(node)
    }

    fn commit(&self) -> Verdict<T> {
        self.on_primary(|guard| self.subject.commit(guard))
    }

    /// Ends the epoch while a transaction has made its changes, and waits in its append.
    fn interrupt_transaction(&self) -> Verdict {
        let (outcome, ()) =
            self.on_primary(|guard| self.subject.during_transaction(guard, || guard.step_down()))?;
        match outcome {
            Ok(()) => Err("`execute` has succeeded, although its append has failed".into()),
            Err(_) => Ok(()),
        }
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
    fn rebuild(&self, node: &Node<Engine<S>>) -> Verdict {
        let dir = &node.shared.local.config.data_dir;
        let old = self.wait_for("a replica to open", || current_replica(node))?;

        node.handle().report_corruption("`check_engine` asks for a rebuild");
        self.wait_for("a rebuild", || {
            current_replica(node).filter(|new| !new.ptr_eq(&old) && !is_marked_corrupt(dir))
        })?;
        Ok(())
    }

    fn expect_everywhere(&self, what: &str, committed: &T) -> Verdict {
        for node in &self.nodes {
            let found = self.wait_for("a read", || self.subject.read(node).ok())?;
            expect_equal(what, &found, committed)?;
        }
        Ok(())
    }

    /// Runs `step` on the primary, and again on the next primary if a failover made it fail.
    fn on_primary<R>(&self, step: impl Fn(&PrimaryGuard<Engine<S>>) -> Verdict<R>) -> Verdict<R> {
        self.wait_for("a primary that commits", || {
            let guard = self.nodes.iter().find_map(Node::try_primary)?;
            let outcome = step(&guard);
            (outcome.is_ok() || !has_epoch_ended(&guard)).then_some(outcome)
        })?
    }

    /// Repeats `attempt` until it returns a value, but fails at once if a node fails.
    fn wait_for<R>(&self, what: &str, attempt: impl Fn() -> Option<R>) -> Verdict<R> {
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

impl<S: StateStore, T> Drop for Group<'_, S, T> {
    fn drop(&mut self) {
        self.nodes.iter().for_each(close);
    }
}

/// The reference is weak, because a rebuild waits until the old store is no longer in use.
fn current_replica<S: StateStore + 'static>(
    node: &Node<Engine<S>>,
) -> Option<Weak<Running<Engine<S>>>> {
    node.shared.running().as_ref().map(Arc::downgrade)
}

fn has_epoch_ended<S: StateStore + 'static>(guard: &PrimaryGuard<Engine<S>>) -> bool {
    let Ok((store, replica)) = guard.store_and_replica() else { return true };
    StoreRef::last_append(&store, &replica, guard.epoch).is_none()
}

/// Closes a node without the switchover that [`Node::shutdown`] performs.
fn close<S: StateStore + 'static>(node: &Node<Engine<S>>) {
    node.shared.closing.send_replace(true);
    node.block_on(node.shared.local.inbox.request(Request::Close));
}

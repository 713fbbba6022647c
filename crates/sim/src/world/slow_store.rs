//! Stores that are slow but have not failed: a long transaction or checkpoint, a long reader, and
//! an engine that is slow to open. Each delay ends when its process exits, if not before.

use std::time::Duration;

use outrigger_wal::Micros;

use super::{ControlPlane, World};

/// Until when the store of a process is slow in each way.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct StoreDelays {
    pub(super) locked_until: Micros,
    pub(super) read_until: Micros,
    pub(super) opens_at: Micros,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Slowness {
    /// A transaction or a checkpoint holds the lock that `apply` and `advance` need.
    Lock,
    /// A reader keeps the store from being closed.
    Reader,
    /// The store cannot be opened again any sooner.
    Opening,
}

impl<C: ControlPlane> World<C> {
    pub(super) fn slow_down_random_store(&mut self, duration: Duration) {
        let node = self.random_data_node();
        let slowness = [Slowness::Lock, Slowness::Reader, Slowness::Opening][self.faults.index(3)];
        self.slow_down_store(node, slowness, duration);
    }

    pub(crate) fn slow_down_store(&mut self, node: usize, slowness: Slowness, duration: Duration) {
        self.trace(|| format!("the store of n{node} is slow for {duration:?}: {slowness:?}"));
        let Some(process) = &mut self.nodes[node].process else { return };
        self.stats.slow_stores += 1;

        let until = match slowness {
            Slowness::Lock => &mut process.store_delays.locked_until,
            Slowness::Reader => &mut process.store_delays.read_until,
            Slowness::Opening => &mut process.store_delays.opens_at,
        };
        *until = self.now.plus(duration).max(*until);
    }

    pub(super) fn store_delays(&self, node: usize) -> StoreDelays {
        self.nodes[node].process.as_ref().map(|process| process.store_delays).unwrap_or_default()
    }

    /// Runs an event of a node's present process at a later time.
    pub(super) fn postpone(
        &mut self,
        node: usize,
        until: Micros,
        event: impl FnOnce(&mut Self) + 'static,
    ) {
        self.after_if_alive(until.since(self.now), self.process_id(node), event);
    }

    pub(crate) fn is_store_busy(&self, node: usize) -> bool {
        self.nodes[node].store.engine.as_ref().is_some_and(|engine| engine.is_busy())
    }
}

//! Scheduled events, ordered by time and then by the order in which they were scheduled.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use outrigger_replica::core::{LinkId, SwitchoverRequest};
use outrigger_wal::recover::RecoveredLog;
use outrigger_wal::{Error, Lsn, Micros};

use super::config_store::{ConfigStoreRequest, EpochConfig};
use super::group::GroupEvent;

/// Counts the starts of a node's process. Events for an earlier process are ignored.
pub(crate) type Life = u64;

/// An event on a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ConnectionEvent {
    /// The next packet of one direction arrives.
    Arrive { conn: usize, side: usize },
    /// One end learns that the connection has ended.
    Closed { conn: usize, side: usize },
    /// The next packet of one direction arrives after the connection has ended.
    Stale { conn: usize, side: usize },
}

impl From<ConnectionEvent> for Event {
    fn from(wire: ConnectionEvent) -> Self {
        Self::Connection(wire)
    }
}

impl From<GroupEvent> for Event {
    fn from(event: GroupEvent) -> Self {
        Self::Group(event)
    }
}

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// The deadline of a replica core has passed.
    Deadline { node: usize, life: Life },
    /// Operations on a node's disk are due.
    Disk { node: usize, life: Life },
    /// A process starts.
    Start { node: usize },
    /// A paused node resumes.
    Resume { node: usize },
    /// The store has applied records.
    Applied { node: usize, life: Life, to: Lsn },
    /// The store begins a checkpoint.
    Checkpoint { node: usize, life: Life },
    /// The checkpoint is durable.
    Checkpointed { node: usize, life: Life },
    /// The log was truncated and opened again.
    LogTruncated { node: usize, life: Life, result: Box<Result<RecoveredLog, Error>> },
    /// An attempt to connect has succeeded or failed.
    Dialled { from: usize, life: Life, link: LinkId, to: usize },
    /// An event on a connection.
    Connection(ConnectionEvent),
    /// An event of a shard that governs itself.
    Group(GroupEvent),
    /// A request reaches the configuration store.
    ConfigStoreRequest { from: usize, request: Box<ConfigStoreRequest> },
    /// A configuration reaches a node.
    RecordedConfig { node: usize, config: Box<EpochConfig> },
    /// A configuration that only a deposed coordinator has recorded reaches a node.
    DeposedConfig { node: usize, config: Box<EpochConfig> },
    /// The oldest waiting record of a coordinator is durable.
    Decide { epoch: u64 },
    /// The coordinator starts again.
    CoordinatorStart,
    /// The configuration store sends the recorded configuration again.
    BroadcastConfig,
    /// A client acts.
    Client { client: usize },
    /// The next faults are drawn.
    Fault,
    /// The operator checks the shard.
    OperatorCheck,
    /// A switchover request reaches a node.
    Switchover { node: usize, request: Box<SwitchoverRequest> },
    /// A request to step down reaches a node. The intended primary may lack commits.
    StepDown { node: usize, request: Box<SwitchoverRequest> },
    /// One direction between two nodes works again.
    Unblock { from: usize, to: usize },
}

#[derive(Debug)]
struct Entry<E> {
    at: Micros,
    order: u64,
    event: E,
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<E> Eq for Entry<E> {}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// The scheduled events.
#[derive(Debug)]
pub(crate) struct Queue<E = Event> {
    heap: BinaryHeap<Reverse<Entry<E>>>,
    order: u64,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), order: 0 }
    }
}

impl<E> Queue<E> {
    pub(crate) fn push(&mut self, at: Micros, event: impl Into<E>) {
        self.order += 1;
        self.heap.push(Reverse(Entry { at, order: self.order, event: event.into() }));
    }

    /// When the next event happens.
    pub(crate) fn next_at(&self) -> Option<Micros> {
        self.heap.peek().map(|Reverse(entry)| entry.at)
    }

    pub(crate) fn pop(&mut self) -> Option<(Micros, E)> {
        self.heap.pop().map(|Reverse(entry)| (entry.at, entry.event))
    }
}

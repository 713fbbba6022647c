//! The change feed: committed commands, read from the log of this node.
//!
//! A feed reads the log without registering with the replica, so a slow subscriber delays neither
//! commits nor the recycling of the log. One that keeps up finds the blocks in memory, and needs no
//! other thread.

use std::collections::VecDeque;
use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use outrigger_replica::Replica;
use outrigger_replica::internals::batches;
use outrigger_wal::{Block, Lsn, Record};
use tokio::time::{Instant, timeout};

use super::replica::running::Running;
use super::{Node, blocking_task};
use crate::node_core::Timeouts;
use crate::overload::Permit;
use crate::parts::{Assembly, is_last_part, records_of};
use crate::process::on_runtime;
use crate::state_machine::{ReplicatedState, entry};
use crate::{Error, ErrorKind};

/// How long a feed waits before it reports a stale node, so that a subscriber that retries at once
/// does not spin.
const STALE_PAUSE: Duration = Duration::from_secs(1);

/// The commands of a group with their LSNs, in the order of `apply`, from [`Node::subscribe`].
///
/// As a `Stream` it yields the results of [`recv`](Self::recv), and ends after the first error.
/// Like a clone of its node, a feed keeps the node open.
pub struct ChangeFeed<S: ReplicatedState> {
    pub(super) node: Node<S>,
    batch: Batch<S::Command>,
    next_batch: Option<PendingBatch<S::Command>>,
    has_ended: bool,
    /// Taken by the first `recv` that finds room.
    permit: Option<Permit>,
}

type PendingBatch<C> = Pin<Box<dyn Future<Output = Result<Batch<C>, Error>> + Send>>;

struct Batch<C> {
    commands: VecDeque<(Lsn, C)>,
    next: Position,
}

#[derive(Clone)]
struct Position {
    /// The feed skips the commands that end up to this LSN.
    seen: Lsn,
    /// `None` until the feed has begun to read.
    scan: Option<Scan>,
}

/// One pass over the log, from a start that may lie inside a large command.
#[derive(Clone)]
struct Scan {
    start: Lsn,
    /// The start of the next block to read, at or before [`Position::seen`].
    block: Lsn,
    assembly: Assembly,
}

impl Scan {
    /// Begins shortly before `at`, or with the log if that is later. Bytes within a command may look
    /// like a block, so reading starts at a known block boundary.
    fn before(at: Lsn, replica: &Replica) -> Self {
        let start = replica.block_start_before(at);
        Self { start, block: start, assembly: Assembly::default() }
    }
}

impl<S: ReplicatedState> Node<S> {
    /// Returns a feed of all commands after the LSN `from`, both past and future. Pass `Lsn::ZERO`
    /// to start at the beginning. To resume, on any node that holds the data, pass the LSN of the
    /// last command received.
    ///
    /// A command is delivered once this node has applied it, so no failover can undo it. A retried
    /// [named write](super::WriteOptions::once) is delivered once, and a skipped command never.
    #[must_use]
    pub fn subscribe(&self, from: Lsn) -> ChangeFeed<S> {
        let next = Position { seen: from, scan: None };
        let batch = Batch { commands: VecDeque::new(), next };
        ChangeFeed { node: self.clone(), batch, next_batch: None, has_ended: false, permit: None }
    }
}

impl<S: ReplicatedState> ChangeFeed<S> {
    /// Waits for the next command, without a time limit.
    ///
    /// # Errors
    /// - [`ErrorKind::Stale`] if no command arrives while the node is
    ///   [stale](crate::NodeStatus::stale), or is not [ready](crate::Readiness) for as long as it
    ///   takes to become stale. Another node may have newer commands then
    /// - [`ErrorKind::NotRetained`] if this node no longer has the command
    /// - [`ErrorKind::CorruptLog`] if it cannot be read
    /// - [`ErrorKind::Refused`] for an [`Engine`](crate::Engine), which has no commands
    /// - [`ErrorKind::Overloaded`] while the node has [too many](crate::NodeConfig::max_feeds) others
    /// - an error of [`Node::changed`]
    ///
    /// After an error, the next call retries from the same position.
    ///
    /// # Cancel safety
    /// No command is lost if the future is dropped.
    pub async fn recv(&mut self) -> Result<(Lsn, S::Command), Error> {
        std::future::poll_fn(|context| self.poll_recv(context)).await
    }

    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Result<(Lsn, S::Command), Error>> {
        if !S::HAS_COMMANDS {
            let message = "an engine has no change feed, because its log holds no commands";
            return Poll::Ready(Err(Error::new(ErrorKind::Refused, message)));
        }

        if self.permit.is_none() {
            self.permit = Some(self.node.shared.local.feeds.admit().ok_or_else(too_many_feeds)?);
        }

        loop {
            if let Some(command) = self.batch.commands.pop_front() {
                return Poll::Ready(Ok(command));
            }

            // The feed owns the pending read, so a cancelled `recv` loses no progress.
            let pending = self.next_batch.get_or_insert_with(|| {
                Box::pin(next_batch(self.node.clone(), self.batch.next.clone()))
            });
            let batch = ready!(pending.as_mut().poll(context));
            self.next_batch = None;
            self.batch = batch?;
        }
    }
}

impl<S: ReplicatedState> Stream for ChangeFeed<S> {
    type Item = Result<(Lsn, S::Command), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }

        let item = ready!(self.poll_recv(context));
        self.has_ended = item.is_err();
        Poll::Ready(Some(item))
    }
}

impl<S: ReplicatedState> Unpin for ChangeFeed<S> {}

impl<S: ReplicatedState> fmt::Debug for ChangeFeed<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeFeed").field("seen", &self.batch.next.seen).finish_non_exhaustive()
    }
}

/// Waits until the node has applied the log past `from`, and reads the next commands.
async fn next_batch<S: ReplicatedState>(
    node: Node<S>,
    from: Position,
) -> Result<Batch<S::Command>, Error> {
    loop {
        let stale = pin!(staleness(&node));
        tokio::select! {
            biased;
            changed = node.changed(from.seen) => changed?,
            error = on_runtime(node.shared.control.handle(), stale) => return Err(error),
        };
        let Some(running) = node.shared.running() else { continue };

        if let Some(blocks) = quick_blocks(&running, &from) {
            let batch = read_batch(&running, from, Some(blocks));
            drop(running);

            // A subscriber that never catches up would otherwise keep its thread for itself.
            tokio::task::coop::consume_budget().await;
            return batch;
        }

        // A strong reference in a feed that nobody polls would keep the store from being rebuilt.
        let source = Arc::downgrade(&running);
        let position = from.clone();
        let batch = blocking_task(move || read_batch(&running, position, None)).await;

        // A node closes its replica without waiting for feeds, so an error from a closed replica
        // does not mean that the log is corrupt. On the next pass, `changed` waits for a new
        // replica, or fails if there will be none.
        let current = node.shared.running();
        let is_current = current.is_some_and(|current| Arc::as_ptr(&current) == source.as_ptr());
        if batch.is_ok() || is_current {
            return batch;
        }
    }
}

/// Waits until the node is stale, or has not been ready for longer than a failover takes, and
/// returns the error for the subscriber.
async fn staleness<S: ReplicatedState>(node: &Node<S>) -> Error {
    let limit = Timeouts::new(node.shared.local.config.takeover).stale;
    let mut status = node.status();
    loop {
        // The sender lives as long as the node.
        status.wait_for(|status| !status.readiness.is_ready()).await.ok();
        let since = Instant::now();

        while timeout(STALE_PAUSE, status.wait_for(|status| status.readiness.is_ready()))
            .await
            .is_err()
        {
            let status = status.borrow();
            let reason = match (status.stale, &status.waiting) {
                (Some(staleness), _) => staleness.to_string(),
                _ if since.elapsed() < limit => continue,
                (None, Some(waiting)) => waiting.to_string(),
                (None, None) => status.readiness.to_string(),
            };
            return Error::new(ErrorKind::Stale, format!("this node may miss commands: {reason}"))
                .with_advice("subscribe on another node, or try again later");
        }
    }
}

/// Returns the next blocks if decoding them waits for neither the disk nor the store, and is quick.
fn quick_blocks<S: ReplicatedState>(running: &Running<S>, from: &Position) -> Option<Vec<Block>> {
    let scan = from.scan.as_ref().filter(|scan| !scan.assembly.is_incomplete())?;
    if S::replies(&running.store).latest_skipped() > from.seen {
        return None;
    }

    // ORDER: blocks beyond this LSN may be truncated, and others be applied in their place.
    let replica = running.member.replica();
    let applied = replica.applied_lsn();
    let mut blocks = replica.blocks_in_memory(scan.block)?;
    blocks.retain(|block| block.end() <= applied);
    Some(blocks)
}

/// Decodes the next applied commands. Unless it is given their blocks, this blocks on the disk.
fn read_batch<S: ReplicatedState>(
    running: &Running<S>,
    Position { seen, scan }: Position,
    blocks: Option<Vec<Block>>,
) -> Result<Batch<S::Command>, Error> {
    let replica = running.member.replica();
    let start = replica.log_start();
    if seen < start {
        return Err(not_retained(seen));
    }

    let scan = scan.filter(|scan| scan.block >= start);
    let mut scan = scan.unwrap_or_else(|| Scan::before(seen, replica));
    let applied = replica.applied_lsn();
    let mut blocks = match blocks {
        Some(blocks) => blocks,
        None => replica.read_blocks(scan.block).map_err(|error| match error {
            outrigger_wal::Error::Recycled { .. } => not_retained(seen),
            error => unreadable(scan.block, error),
        })?,
    };

    blocks.retain(|block| block.end() <= applied);
    let logged = records_of(&blocks).map_err(|error| unreadable(scan.block, error))?;
    scan.block = blocks.last().map_or(scan.block, Block::end);

    let mut records = Vec::new();
    for batch in batches(&logged, Lsn::ZERO)? {
        let end = batch.last().map_or(Lsn::ZERO, |last| last.end);
        if !scan.assembly.lacks_start_of(batch) {
            let complete = scan.assembly.push(batch)?;
            records.extend(complete.filter(|_| end > seen).map(Record::from));
        } else if is_last_part(batch) && end > seen {
            // The command began before this scan. The next one covers twice as much log.
            if scan.start <= start {
                return Err(not_retained(seen));
            }
            let earlier = Lsn(scan.start.0.saturating_sub(end.since(scan.start)));
            let next = Position { seen, scan: Some(Scan::before(earlier, replica)) };
            return Ok(Batch { commands: VecDeque::new(), next });
        }
    }

    records.retain(|record| entry::MigrationRecord::decode(&record.body).is_none());
    running.member.local.command_filter.remove_skipped(&mut records);

    // A retried named write may be logged twice, and only the store knows which record it skipped.
    let skipped = if S::replies(&running.store).latest_skipped() > seen {
        let ends: Vec<_> = records.iter().map(|record| record.end).collect();
        S::were_skipped(&running.store, &ends).ok_or_else(|| not_retained(seen))?
    } else {
        vec![false; records.len()]
    };

    let mut commands = VecDeque::new();
    for (record, is_skipped) in records.iter().zip(skipped) {
        if !is_skipped {
            let (_, command) = entry::decode(&S::CODEC, record)?;
            commands.push_back((record.end, command));
        }
    }
    Ok(Batch { commands, next: Position { seen: seen.max(scan.block), scan: Some(scan) } })
}

fn too_many_feeds() -> Error {
    Error::new(ErrorKind::Overloaded, "this node has too many change feeds")
        .with_advice("drop one, subscribe on another node, or raise `max_feeds`")
}

fn not_retained(after: Lsn) -> Error {
    let message = format!("this node no longer has the commands after LSN {after}");
    Error::new(ErrorKind::NotRetained, message)
        .with_advice("read the state, and subscribe from its position")
}

fn unreadable(at: Lsn, cause: impl fmt::Display) -> Error {
    Error::new(ErrorKind::CorruptLog, format_args!("cannot read the log at LSN {at}: {cause}"))
}

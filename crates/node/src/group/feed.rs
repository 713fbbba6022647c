//! The change feed: committed commands, read from the log of this node.
//!
//! A feed reads the log's files without registering with the replica. It therefore adds no work to
//! a write, and a slow subscriber delays neither commits nor the recycling of the log.

use std::collections::VecDeque;
use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use outrigger_replica::Replica;
use outrigger_replica::internals::{
    BlockRange, ReplicaSource, TransferResponse, batches, read_blocks,
};
use outrigger_wal::{Block, BlockError, Lsn, Record, RecordFlag};
use tokio::time::{Instant, timeout};

use super::replica::running::Running;
use super::{Node, blocking_task};
use crate::node_core::Timeouts;
use crate::overload::Permit;
use crate::parts::{Assembly, is_last_part};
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
    /// Begins with the segment of `at`, or with the log if that is later. Bytes within a command
    /// may look like a block, so reading starts at a known block boundary.
    fn from_segment_of(at: Lsn, replica: &Replica) -> Self {
        let segment = Lsn(at.0 - at.0 % replica.identity().segment_bytes);
        let start = segment.max(replica.log_start());
        Self { start, block: start, assembly: Assembly::default() }
    }
}

impl<S: ReplicatedState> Node<S> {
    /// Returns a feed of all commands after the LSN `from`, both past and future. Pass `Lsn::ZERO`
    /// to start at the beginning. To resume, on any node that holds the data, pass the LSN of the
    /// last command received.
    ///
    /// A command is delivered once this node has applied it, so no failover can undo it. A retried
    /// [named write](super::WriteOptions::once) is delivered once.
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

        // A strong reference in a feed that nobody polls would keep the store from being rebuilt.
        let source = Arc::downgrade(&running);
        let position = from.clone();
        let batch = blocking_task(move || read_batch(&running, position)).await;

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

/// Reads and decodes the next applied commands. This blocks on the disk.
fn read_batch<S: ReplicatedState>(
    running: &Running<S>,
    Position { seen, scan }: Position,
) -> Result<Batch<S::Command>, Error> {
    let replica = running.member.replica();
    let start = replica.log_start();
    if seen < start {
        return Err(not_retained(seen));
    }

    let scan = scan.filter(|scan| scan.block >= start);
    let mut scan = scan.unwrap_or_else(|| Scan::from_segment_of(seen, replica));
    let logged = read_records(running, &mut scan.block)?;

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
            let next = Position { seen, scan: Some(Scan::from_segment_of(earlier, replica)) };
            return Ok(Batch { commands: VecDeque::new(), next });
        }
    }

    // A retried named write may be logged twice, and only the store knows which record it skipped.
    let ends: Vec<_> = records.iter().map(|record| record.end).collect();
    let skipped = S::were_skipped(&running.store, &ends).ok_or_else(|| not_retained(seen))?;

    let mut commands = VecDeque::new();
    for (record, is_skipped) in records.iter().zip(skipped) {
        if !is_skipped {
            let (_, command) = entry::decode(&S::CODEC, record)?;
            commands.push_back((record.end, command));
        }
    }
    Ok(Batch { commands, next: Position { seen: seen.max(scan.block), scan: Some(scan) } })
}

/// Returns the records of the next applied blocks, and moves `at` past those blocks.
fn read_records<S: ReplicatedState>(
    running: &Running<S>,
    at: &mut Lsn,
) -> Result<Vec<Record>, Error> {
    let mut records = Vec::new();
    for block in applied_blocks(running, *at)? {
        for record in block.records().map_err(|error| unreadable(*at, error))? {
            let record = record.map_err(|error| unreadable(*at, error))?;
            if record.flag != RecordFlag::Void {
                records.push(record);
            }
        }
        *at = block.end();
    }
    Ok(records)
}

/// Reads a batch of applied blocks, starting with the block at `from`.
fn applied_blocks<S: ReplicatedState>(
    running: &Running<S>,
    from: Lsn,
) -> Result<Vec<Block>, Error> {
    let replica = running.member.replica();
    let mut source = ReplicaSource::new(replica.clone(), Arc::clone(&running.store) as _);
    let to = replica.status().applied;
    let log = replica.identity().log;

    // A large block arrives in several parts, which accumulate here.
    let mut partial = Bytes::new();
    let mut blocks = Vec::new();
    while blocks.is_empty() && from < to {
        let range = BlockRange { from, skip: partial.len().try_into().unwrap_or(u32::MAX), to };
        let parts = match read_blocks(&mut source, range) {
            TransferResponse::Blocks { bytes, .. } if !bytes.is_empty() => bytes,
            TransferResponse::Blocks { unreadable: block, .. } => {
                let cause = block.map_or("it ends there".into(), |block| block.cause);
                return Err(unreadable(from, cause));
            }
            _ => return Err(not_retained(from)),
        };

        for part in parts {
            let at = blocks.last().map_or(from, Block::end);
            let stored = Bytes::from([std::mem::take(&mut partial), part].concat());
            match Block::open(stored.clone(), at, log) {
                Ok(block) => blocks.push(block),
                Err(BlockError::TooShort { .. }) => partial = stored,
                // The segment was recycled during the read, so this is not corruption.
                Err(_) if at < replica.log_start() => return Err(not_retained(at)),
                Err(error) => return Err(unreadable(at, error)),
            }
        }
    }
    Ok(blocks)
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

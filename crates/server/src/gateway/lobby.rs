//! The connections that have been accepted, but have no place in the gateway yet.
//!
//! A connection gets a place only once it has sent something. Until then it costs a descriptor and
//! no buffer, so silent connections delay nobody. If there are too many, the oldest one is closed.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::io::AsyncWriteExt;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use super::listener::Stream;
use super::reply::closing_answer;

const MAX_WAITING: u64 = 4096;
const MIN_WAITING: u64 = 64;
/// For the connections that have a place, and for those to the cluster.
const RESERVED_DESCRIPTORS: u64 = 512;
/// A connection is not taken for silent before its request can have been noticed.
const MIN_SILENCE: Duration = Duration::from_millis(40);
/// How long another user's connection stays open, so that it can read why it is refused.
const REFUSAL_TIME: Duration = Duration::from_secs(1);

pub(super) struct Lobby {
    capacity: usize,
    /// Each task returns its connection when that has something to read.
    tasks: JoinSet<Option<Box<dyn Stream>>>,
    oldest_first: VecDeque<(Instant, AbortHandle)>,
}

impl Lobby {
    pub(super) fn new() -> Self {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let capacity =
            descriptors.saturating_sub(RESERVED_DESCRIPTORS).clamp(MIN_WAITING, MAX_WAITING);
        Self {
            capacity: usize::try_from(capacity).unwrap_or(usize::MAX),
            tasks: JoinSet::new(),
            oldest_first: VecDeque::new(),
        }
    }

    /// Returns whether another connection fits, if necessary in place of a silent one.
    pub(super) fn has_room(&mut self) -> bool {
        while self.oldest_first.front().is_some_and(|(_, task)| task.is_finished()) {
            self.oldest_first.pop_front();
        }
        self.tasks.len() < self.capacity
            || self.oldest_first.front().is_some_and(|(since, _)| since.elapsed() >= MIN_SILENCE)
    }

    /// Adds a connection, for which there must be room. `admission` says whether it will be served.
    pub(super) fn add(&mut self, stream: Box<dyn Stream>, admission: io::Result<()>) {
        // LIMIT: the descriptors of the process.
        if self.tasks.len() >= self.capacity
            && let Some((_, oldest)) = self.oldest_first.pop_front()
        {
            oldest.abort();
        }
        if self.oldest_first.len() > 2 * self.capacity {
            self.oldest_first.retain(|(_, task)| !task.is_finished());
        }

        let task = self.tasks.spawn(wait_for_request(stream, admission));
        self.oldest_first.push_back((Instant::now(), task));
    }

    /// Waits for a connection that has something to read. This is cancel safe.
    pub(super) async fn next(&mut self) -> Box<dyn Stream> {
        loop {
            match self.tasks.join_next().await {
                Some(Ok(Some(stream))) => return stream,
                Some(_) => {}
                None => std::future::pending().await,
            }
        }
    }
}

async fn wait_for_request(
    mut stream: Box<dyn Stream>,
    admission: io::Result<()>,
) -> Option<Box<dyn Stream>> {
    let watched = &mut stream;
    std::future::poll_fn(move |context| watched.poll_readable(context)).await.ok()?;
    let Err(cause) = admission else { return Some(stream) };

    let reason = format!("{cause}; connect as that user, or start the gateway with --all-users");
    let refusal = async {
        stream.write_all(closing_answer("403 Forbidden", &reason).as_bytes()).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    timeout(REFUSAL_TIME, refusal).await.ok();
    None
}

//! The source of the change feeds of a [`MirroredLog`](super::MirroredLog).

use std::sync::Arc;

use outrigger_replica::Replica;
use outrigger_wal::{Lsn, Record};
use tokio::runtime::Handle;

use super::ReplicaHost;
use crate::error::Error;
use crate::feed::{Change, FeedSource, OpenLog, as_record, single_replica};
use crate::overload::{Limit, MAX_FEEDS};
use crate::process::{BoxFuture, TaskThread};

/// It keeps the replica running, as a clone of the log does. Unlike a clone, it holds neither the
/// store nor the directory once the replica is closed, so a base backup does not wait for a feed.
pub(super) struct MirroredFeeds {
    host: Arc<ReplicaHost>,
    feeds: Arc<Limit>,
    timers: TaskThread,
}

impl MirroredFeeds {
    pub(super) fn new(host: Arc<ReplicaHost>, timers: TaskThread) -> Self {
        Self { host, feeds: Limit::of_count(MAX_FEEDS, timers.handle().clone()), timers }
    }

    pub(super) fn log(&self) -> Box<dyn OpenLog<Record>> {
        Box::new(self.host.replica().clone())
    }
}

impl FeedSource<Record> for MirroredFeeds {
    fn open_log(&self) -> Option<Box<dyn OpenLog<Record>>> {
        Some(self.log())
    }

    fn changed(&self, seen: Lsn) -> BoxFuture<'_, Result<Lsn, Error>> {
        let replica = self.host.replica();
        Box::pin(async move {
            if replica.has_stopped() {
                return Err(single_replica::closed());
            }

            tokio::select! {
                biased;
                applied = replica.applied(seen.saturating_add(1)) => Ok(applied?),
                Err(failure) = replica.until_role(|_| false) => Err(failure.into()),
            }
        })
    }

    fn until_stale(&self) -> BoxFuture<'_, String> {
        Box::pin(single_replica::until_stale(self.host.replica()))
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Lsn, Error>> {
        Box::pin(single_replica::read_index(self.host.replica()))
    }

    fn feeds(&self) -> &Arc<Limit> {
        &self.feeds
    }

    fn runtime(&self) -> &Handle {
        self.timers.handle()
    }
}

impl OpenLog<Record> for Replica {
    fn replica(&self) -> &Replica {
        self
    }

    fn has_parts(&self) -> bool {
        false
    }

    fn decode(&self, records: Vec<Record>, _: Lsn) -> Result<Option<Vec<Change<Record>>>, Error> {
        let change =
            |record: &Record| Change { end: record.end, time: None, value: as_record(record) };
        Ok(Some(records.iter().map(change).collect()))
    }
}

//! The change feeds of a state, in a group or in a cluster.

use std::ops::RangeInclusive;
use std::sync::Arc;

use outrigger_replica::{ReadLevel, Replica};
use outrigger_wal::{Lsn, Record};
use tokio::runtime::Handle;

use super::{OpenState, StateHandle, no_replica};
use crate::feed::{self, Change, ChangeFeed, FeedSource, OpenLog};
use crate::overload::Limit;
use crate::process::BoxFuture;
use crate::state_machine::CommandFilter;
use crate::state_machine::entry::MigrationRecord;
use crate::{Error, ReplicatedState};

impl<S: ReplicatedState> StateHandle<S> {
    /// Returns a feed of all changes after the LSN `from`, both past and future: the commands of a
    /// state machine, or the records of an engine.
    ///
    /// To resume, on any replica, pass the LSN of the last change received. A replica that lags
    /// waits until it gets there. To begin, pass either end of [`log_range`](Self::log_range), or an
    /// LSN from a write's token, from [`ApplyContext`](crate::ApplyContext) or from
    /// [`changed`](Self::changed). LSNs are not consecutive, so never compute one.
    ///
    /// A change is delivered once this replica has applied it, so no failover can undo it. A retried
    /// [named write](crate::WriteOptions::once) is delivered once, and a skipped command never.
    #[must_use]
    pub fn subscribe(&self, from: Lsn) -> ChangeFeed<S> {
        ChangeFeed::new(Arc::new(self.clone()), from)
    }

    /// Returns the first and the last LSN from which this replica can serve a feed now. A feed from
    /// the first has the oldest change that is retained, and one from the last only what this
    /// replica has not applied yet.
    ///
    /// The first LSN differs between replicas, and moves on whenever log is recycled that the state
    /// does not [retain](crate::StateMachine::retain_from). The last is as recent as a local read.
    ///
    /// # Errors
    /// As [`Self::read`], and [`ErrorKind::CorruptLog`](crate::ErrorKind::CorruptLog) if the start
    /// of the log cannot be read.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn log_range(&self) -> Result<RangeInclusive<Lsn>, Error> {
        self.readable(ReadLevel::Local).await?;
        feed::log_range(self.open_log().ok_or_else(no_replica)?).await
    }
}

impl<S: ReplicatedState> FeedSource<S::Change> for StateHandle<S> {
    fn open_log(&self) -> Option<Box<dyn OpenLog<S::Change>>> {
        let state = self.owner.open_state()?;
        Some(Box::new(StateLog { state, filter: self.owner.command_filter() }))
    }

    fn changed(&self, seen: Lsn) -> BoxFuture<'_, Result<Lsn, Error>> {
        Box::pin(Self::changed(self, seen))
    }

    fn until_stale(&self) -> BoxFuture<'_, String> {
        self.owner.until_stale()
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Lsn, Error>> {
        self.owner.read_index()
    }

    fn feeds(&self) -> &Arc<Limit> {
        self.owner.feeds()
    }

    fn runtime(&self) -> &Handle {
        self.owner.runtime()
    }
}

struct StateLog<S: ReplicatedState> {
    state: Arc<OpenState<S>>,
    filter: Option<Arc<CommandFilter>>,
}

impl<S: ReplicatedState> OpenLog<S::Change> for StateLog<S> {
    fn replica(&self) -> &Replica {
        &self.state.replica
    }

    fn has_parts(&self) -> bool {
        true
    }

    fn last_whole(&self) -> Lsn {
        S::replies(&self.state.store).whole.get()
    }

    fn decodes_from(&self) -> Lsn {
        S::replies(&self.state.store).skips_known_from()
    }

    fn waits_for_store(&self, seen: Lsn) -> bool {
        S::replies(&self.state.store).latest_skipped() > seen
    }

    fn decode(
        &self,
        mut records: Vec<Record>,
        seen: Lsn,
    ) -> Result<Option<Vec<Change<S::Change>>>, Error> {
        if S::HAS_COMMANDS {
            records.retain(|record| MigrationRecord::decode(&record.body).is_none());
        }
        if let Some(filter) = &self.filter {
            filter.remove_skipped(&mut records);
        }

        // A retried named write may be logged twice, and only the store knows which record it skipped.
        if self.waits_for_store(seen) {
            let ends: Vec<_> = records.iter().map(|record| record.end).collect();
            let Some(skipped) = S::were_skipped(&self.state.store, &ends) else { return Ok(None) };
            let mut skipped = skipped.into_iter();
            records.retain(|_| skipped.next() == Some(false));
        }

        let mut changes = Vec::with_capacity(records.len());
        for record in &records {
            let (time, value) = S::change_of(record)?;
            changes.push(Change { end: record.end, time, value });
        }
        Ok(Some(changes))
    }
}

//! Thread that restores pairs into a store while more of them are fetched.
//!
//! The queue is bounded. A store that did not get all of its pairs is never taken for a complete
//! one. Dropping a [`RestoreThread`] releases the files of the store.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use outrigger_wal::Lsn;

use super::streaming_restore::RestoreSink;
use crate::store::{Pair, StateStore, StoreError};

/// Maximum number of queued ranges: 8 MiB, which is what arrives while a store syncs.
const MAX_QUEUED_RANGES: usize = 32;

/// A store, and the thread that fills it.
pub(super) struct RestoreThread {
    store: Arc<dyn StateStore>,
    /// `None` in the channel marks the end of the pairs.
    ranges: Option<SyncSender<Option<Vec<Pair>>>>,
    thread: Option<JoinHandle<Result<(), StoreError>>>,
}

impl RestoreThread {
    /// Starts to restore the state at `at` into `store`.
    ///
    /// # Errors
    /// Fails if the system cannot start a thread.
    pub(super) fn start(store: Arc<dyn StateStore>, at: Lsn) -> io::Result<Self> {
        let (ranges, queue) = sync_channel(MAX_QUEUED_RANGES);
        let target = Arc::clone(&store);
        let fill = move || {
            let mut pairs = QueuedPairs { queue, range: Vec::new().into_iter(), ended: false };
            target.restore(at, &mut pairs)
        };
        let thread = std::thread::Builder::new().name("outrigger-fill".to_owned()).spawn(fill)?;
        Ok(Self { store, ranges: Some(ranges), thread: Some(thread) })
    }

    fn end(&mut self) -> Result<(), StoreError> {
        self.ranges = None;
        let Some(thread) = self.thread.take() else { return Ok(()) };

        match thread.join() {
            Ok(restored) => restored,
            Err(_) => Err(StoreError::other("the thread that restores the store panicked")),
        }
    }
}

impl RestoreSink for RestoreThread {
    fn take(&mut self, pairs: Vec<Pair>) -> bool {
        self.ranges.as_ref().is_some_and(|ranges| ranges.send(Some(pairs)).is_ok())
    }

    fn finish(mut self: Box<Self>) -> Result<Arc<dyn StateStore>, StoreError> {
        // If nobody receives this, the thread has already ended with an error.
        if let Some(ranges) = self.ranges.take() {
            ranges.send(None).ok();
        }

        self.end()?;
        Ok(Arc::clone(&self.store))
    }
}

impl Drop for RestoreThread {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::debug!(%error, "the restore of a store was abandoned");
        }
    }
}

/// The pairs from the queue.
struct QueuedPairs {
    queue: Receiver<Option<Vec<Pair>>>,
    range: std::vec::IntoIter<Pair>,
    ended: bool,
}

impl Iterator for QueuedPairs {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(pair) = self.range.next() {
                return Some(Ok(pair));
            }
            if self.ended {
                return None;
            }

            match self.queue.recv() {
                Ok(Some(pairs)) => self.range = pairs.into_iter(),
                Ok(None) => self.ended = true,
                Err(_) => {
                    self.ended = true;
                    let cause = "the restore was abandoned".to_owned();
                    return Some(Err(StoreError::Source { cause }));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{KeyRange, PairStore};

    fn rows(store: &PairStore) -> usize {
        store.snapshot(&KeyRange::all()).unwrap().count()
    }

    fn source(keys: u32) -> (PairStore, Vec<Pair>) {
        let store = PairStore::default();
        let pairs = (0..keys).map(|key| {
            let key = format!("{key:05}").into();
            Ok((key, "value".into()))
        });
        store.restore(Lsn(4096), &mut pairs.collect::<Vec<_>>().into_iter()).unwrap();
        let pairs = store.snapshot(&KeyRange::all()).unwrap().collect::<Result<_, _>>().unwrap();
        (store, pairs)
    }

    #[test]
    fn a_complete_restore_equals_its_source() {
        let (from, pairs) = source(1000);
        let store = Arc::new(PairStore::default());
        let mut restore =
            Box::new(RestoreThread::start(Arc::clone(&store) as _, Lsn(4096)).unwrap());
        pairs.chunks(7).for_each(|run| assert!(restore.take(run.to_vec())));

        let filled = restore.finish().unwrap();
        let all = KeyRange::all();
        assert_eq!(filled.hash(&all).unwrap(), from.hash(&all).unwrap());
    }

    #[test]
    fn an_abandoned_restore_leaves_an_empty_store() {
        let (_, pairs) = source(1000);
        let store = Arc::new(PairStore::default());
        let mut restore = RestoreThread::start(Arc::clone(&store) as _, Lsn(4096)).unwrap();
        assert!(restore.take(pairs[..500].to_vec()));
        drop(restore);
        assert_eq!((rows(&store), store.applied()), (0, Lsn::ZERO));
    }

    #[test]
    fn a_failed_restore_reports_its_error() {
        let (_, mut pairs) = source(50);
        pairs.reverse();
        let store = Arc::new(PairStore::default());
        let mut restore = Box::new(RestoreThread::start(store, Lsn(4096)).unwrap());
        while restore.take(pairs.clone()) {}
        assert!(matches!(restore.finish(), Err(StoreError::PairOrder)));
    }
}

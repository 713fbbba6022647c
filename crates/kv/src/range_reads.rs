//! Scans and counts. They run on threads of their own, because acknowledgements and keepalives need
//! the network thread.
//!
//! Only a few run at a time, and the others wait in arrival order. A page is no larger than one
//! answer. A read whose caller is gone stops at its next scan.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_replica::StoreError;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;

use super::protocol::{Answer, BucketSet, MAX_ROWS, PAGE_BYTES, next_key};
use crate::buckets::Bucket;
use crate::store::Rows;

/// LIMIT: concurrent scans, and concurrent counts. Each holds some 5 MiB of rows, and commits need
/// the CPUs.
const MAX_CONCURRENT: usize = 2;
/// The most rows that are read from the store at a time.
const SCAN_BATCH_ROWS: usize = 512;

/// Read over many rows: those of some buckets, or all of them.
pub(super) enum RangeRead {
    Scan { from: Bytes, limit: u32, buckets: Option<BucketSet> },
    Count { buckets: Option<BucketSet> },
}

pub(super) struct RangeReads {
    scans: Arc<Semaphore>,
    /// Separate, so that no scan waits for a count.
    counts: Arc<Semaphore>,
}

impl Default for RangeReads {
    fn default() -> Self {
        let permits = || Arc::new(Semaphore::new(MAX_CONCURRENT));
        Self { scans: permits(), counts: permits() }
    }
}

impl RangeReads {
    /// Waits for a permit, then reads. Must be called within a Tokio runtime.
    ///
    /// # Cancel safety
    /// Dropping the future ends the read.
    pub(super) async fn execute(&self, rows: &Arc<dyn Rows>, read: RangeRead) -> Answer {
        let permits = match &read {
            RangeRead::Scan { .. } => &self.scans,
            RangeRead::Count { .. } => &self.counts,
        };

        // The semaphore is never closed, so this cannot fail.
        let permit = Arc::clone(permits).acquire_owned().await.ok();
        let rows = Arc::clone(rows);
        let (sender, receiver) = oneshot::channel();
        spawn_blocking(move || {
            let answer = read.execute(&*rows, || !sender.is_closed());
            drop(permit);
            // The caller may be gone.
            sender.send(answer).ok();
        });

        receiver.await.unwrap_or_else(|_| Answer::Failed {
            text: "reading the rows was interrupted; the instance is shutting down, or its log \
                   shows the cause"
                .to_owned(),
        })
    }
}

impl RangeRead {
    /// Reads as long as `is_wanted` holds.
    fn execute(&self, rows: &dyn Rows, is_wanted: impl Fn() -> bool) -> Answer {
        let (Self::Scan { buckets, .. } | Self::Count { buckets }) = self;
        let buckets = buckets.as_ref();
        let ownership = rows.bucket_ownership();
        let version = ownership.may_read_all(|number| match (buckets, Bucket::new(number)) {
            (Some(buckets), Some(bucket)) => buckets.contains(bucket),
            _ => false,
        });
        let Some(version) = version else { return Answer::Moved { map_version: None } };

        let answer = match self {
            Self::Scan { from, limit, .. } => {
                page(rows, from, *limit, buckets, is_wanted).map(Answer::Rows)
            }
            Self::Count { buckets: Some(buckets) } => {
                count(rows, buckets, is_wanted).map(Answer::Count)
            }
            // This count reads a single snapshot, and cannot be interrupted.
            Self::Count { buckets: None } => rows.count().map(Answer::Count),
        };

        if !ownership.is_unchanged_since(version) {
            return Answer::Moved { map_version: None };
        }
        answer.unwrap_or_else(|error| Answer::Failed { text: error.to_string() })
    }
}

/// Returns rows up to the size of one answer, and at least one if there is any.
fn page(
    rows: &dyn Rows,
    from: &[u8],
    limit: u32,
    buckets: Option<&BucketSet>,
    is_wanted: impl Fn() -> bool,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let limit = usize::try_from(limit).unwrap_or(MAX_ROWS).min(MAX_ROWS);
    let mut page = Vec::new();
    let mut bytes = 0_usize;
    let mut from = Bytes::copy_from_slice(from);
    let mut skipped = 0;

    while page.len() < limit && is_wanted() {
        // A shard has rows of other buckets only around a move, and then it may have many.
        let batch = (limit - page.len()).max(skipped).min(SCAN_BATCH_ROWS);
        let found = rows.scan(&from, batch)?;
        let Some((last, _)) = found.last() else { break };

        from = next_key(last);
        for (key, value) in found {
            if buckets.is_some_and(|buckets| !buckets.contains_key(&key)) {
                skipped += 1;
                continue;
            }

            bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
            if page.len() >= limit || (!page.is_empty() && bytes > PAGE_BYTES) {
                return Ok(page);
            }
            page.push((key, value));
        }
    }

    Ok(page)
}

fn count(
    rows: &dyn Rows,
    buckets: &BucketSet,
    is_wanted: impl Fn() -> bool,
) -> Result<u64, StoreError> {
    let mut count = 0_u64;
    let mut from = Bytes::new();
    while is_wanted() {
        let found = rows.scan(&from, SCAN_BATCH_ROWS)?;
        let Some((last, _)) = found.last() else { break };
        from = next_key(last);
        let owned = found.iter().filter(|(key, _)| buckets.contains_key(key)).count();
        count = count.saturating_add(owned as u64);
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::store::{BucketOwnership, ClientId, WriteStatus};

    /// Rows without an end: each scan finds another one.
    #[derive(Default)]
    struct EndlessRows {
        ownership: BucketOwnership,
        scans: AtomicUsize,
    }

    impl Rows for EndlessRows {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
            Ok(None)
        }

        fn scan(&self, from: &[u8], _: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
            self.scans.fetch_add(1, Ordering::Relaxed);
            Ok(vec![(next_key(from), Bytes::new())])
        }

        fn count(&self) -> Result<u64, StoreError> {
            Ok(u64::MAX)
        }

        fn write_status(&self, _: ClientId, _: u64) -> WriteStatus {
            WriteStatus::Unknown
        }

        fn bucket_ownership(&self) -> &BucketOwnership {
            &self.ownership
        }
    }

    #[test]
    fn an_abandoned_read_stops_at_its_next_scan() {
        let buckets = Some(BucketSet::EMPTY);
        for read in [
            RangeRead::Count { buckets: buckets.clone() },
            RangeRead::Scan { from: Bytes::new(), limit: 1, buckets },
        ] {
            let rows = EndlessRows::default();
            read.execute(&rows, || rows.scans.load(Ordering::Relaxed) < 3);
            assert_eq!(rows.scans.load(Ordering::Relaxed), 3);
        }
    }
}

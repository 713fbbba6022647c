//! Reads many rows in key order, by merging a cursor for each shard.
//!
//! A page from the router needs a request to every shard, and most of their rows are discarded. A
//! cursor keeps the rows that it has not returned yet, so each row is read once. It names buckets
//! instead of a shard, and so follows them if they move during the scan.
//!
//! Keys are spread by their hash, so all cursors run out at about the same time. Each therefore
//! fetches its next page in a task while the caller takes the rows of the current one.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::client::{Client, ClientError, unexpected_answer};
use crate::protocol::{Answer, BucketSet, MAX_ROWS, Request, next_key};

/// The size of a cursor's first page. It doubles with each page, since a caller may stop early.
const FIRST_PAGE_ROWS: usize = 64;
/// Pages that are requested at the same time. The router refuses a client that has many answers to
/// read.
const CONCURRENT_PAGES: usize = 4;

type Rows = Vec<(Bytes, Bytes)>;

/// The rows from some key on, from [`Client::scan_from`]. It is no snapshot: a row that changes
/// during the scan may show either value. It holds up to 512 KiB of rows for each shard.
#[derive(Debug)]
pub struct Scan {
    cursors: Vec<Cursor>,
    /// The next key and value of each cursor that has one ready, with the cursor's position.
    ready: BinaryHeap<Reverse<(Bytes, usize, Bytes)>>,
    /// The cursors whose next row is still to be looked up.
    unready: Vec<usize>,
}

#[derive(Debug)]
struct Cursor {
    client: Client,
    turns: Arc<Semaphore>,
    /// `None` if there is only one cursor.
    buckets: Option<BucketSet>,
    rows: VecDeque<(Bytes, Bytes)>,
    next_page: Bytes,
    page_rows: usize,
    /// The request for the next page, if it is under way. Dropping the set aborts it.
    fetching: JoinSet<Result<Rows, ClientError>>,
}

impl Client {
    /// Begins to read all rows from the key `from` on, in the order of their keys.
    ///
    /// # Errors
    /// As for [`Client::get`].
    pub async fn scan_from(&self, from: impl Into<Bytes>) -> Result<Scan, ClientError> {
        let from = from.into();
        let turns = Arc::new(Semaphore::new(CONCURRENT_PAGES));
        let cursor = |buckets| Cursor {
            client: self.clone(),
            turns: Arc::clone(&turns),
            fetching: JoinSet::new(),
            buckets,
            rows: VecDeque::new(),
            next_page: from.clone(),
            page_rows: FIRST_PAGE_ROWS,
        };
        let mut cursors: Vec<_> = match self.bucket_owners().await? {
            Some(owners) => owners.by_shard().map(Some).map(cursor).collect(),
            None => vec![cursor(None)],
        };

        cursors.iter_mut().for_each(Cursor::fetch);
        let unready = (0..cursors.len()).collect();
        Ok(Scan { cursors, ready: BinaryHeap::new(), unready })
    }
}

impl Scan {
    /// Returns the next key and its value, or `None` after the last row.
    ///
    /// # Errors
    /// As for [`Client::get`]. The next call tries again from the same position.
    ///
    /// # Cancel safety
    /// No row is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, ClientError> {
        // The tasks that fetch pages may share the caller's thread.
        tokio::task::coop::consume_budget().await;

        while let Some(&position) = self.unready.last() {
            if let Some((key, value)) = self.cursors[position].next().await? {
                self.ready.push(Reverse((key, position, value)));
            }
            self.unready.pop();
        }

        let Some(Reverse((key, position, value))) = self.ready.pop() else { return Ok(None) };
        self.unready.push(position);
        Ok(Some((key, value)))
    }
}

impl Cursor {
    /// Requests the next page, unless that is under way.
    fn fetch(&mut self) {
        if !self.fetching.is_empty() {
            return;
        }

        let client = self.client.clone();
        let turns = Arc::clone(&self.turns);
        let request = Request::Scan {
            from: self.next_page.clone(),
            limit: self.page_rows.try_into().unwrap_or(u32::MAX),
            buckets: self.buckets.clone(),
        };
        self.fetching.spawn(async move {
            let _turn = turns.acquire().await;
            match client.read(&request).await? {
                Answer::Rows(rows) => Ok(rows),
                _ => Err(unexpected_answer()),
            }
        });
    }

    async fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, ClientError> {
        while self.rows.is_empty() {
            self.fetch();
            let Some(Ok(page)) = self.fetching.join_next().await else {
                return Err(ClientError::Unavailable("the scan's runtime has stopped".to_owned()));
            };
            let mut rows = page?;
            let Some((last, _)) = rows.last() else { break };

            self.next_page = next_key(last);
            let is_long_scan = self.page_rows > FIRST_PAGE_ROWS;
            self.page_rows = (self.page_rows * 2).min(MAX_ROWS);
            if is_long_scan {
                self.fetch();
            }

            // During a rolling upgrade, the router may still answer with the rows of all buckets.
            rows.retain(|(key, _)| self.buckets.as_ref().is_none_or(|own| own.contains_key(key)));
            self.rows = rows.into();
        }
        Ok(self.rows.pop_front())
    }
}

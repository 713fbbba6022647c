//! Reads many rows in key order, by merging a cursor for each shard.
//!
//! A page from the router needs a request to every shard, and most of their rows are discarded. A
//! cursor keeps the rows that it has not returned yet, so each row is read once. It names buckets
//! instead of a shard, and so follows them if they move during the scan.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;

use crate::client::{Client, ClientError, unexpected_answer};
use crate::protocol::{Answer, BucketSet, MAX_ROWS, Request, next_key};

/// The size of a cursor's first page. It doubles with each page, since a caller may stop early.
const FIRST_PAGE_ROWS: usize = 64;

/// The rows from some key on, from [`Client::scan_from`]. It is no snapshot: a row that changes
/// during the scan may show either value. It holds up to 256 KiB of rows for each shard.
#[derive(Debug)]
pub struct Scan {
    client: Client,
    cursors: Vec<Cursor>,
    /// The next key and value of each cursor that has one ready, with the cursor's position.
    ready: BinaryHeap<Reverse<(Bytes, usize, Bytes)>>,
    /// The cursors whose next row is still to be looked up.
    unready: Vec<usize>,
}

#[derive(Debug)]
struct Cursor {
    /// `None` if there is only one cursor.
    buckets: Option<BucketSet>,
    rows: VecDeque<(Bytes, Bytes)>,
    next_page: Bytes,
    page_rows: usize,
}

impl Client {
    /// Begins to read all rows from the key `from` on, in the order of their keys.
    ///
    /// # Errors
    /// As for [`Client::get`].
    pub async fn scan_from(&self, from: impl Into<Bytes>) -> Result<Scan, ClientError> {
        let from = from.into();
        let cursor = |buckets| Cursor {
            buckets,
            rows: VecDeque::new(),
            next_page: from.clone(),
            page_rows: FIRST_PAGE_ROWS,
        };
        let cursors = match self.bucket_owners().await? {
            Some(owners) => owners.by_shard().map(Some).map(cursor).collect(),
            None => vec![cursor(None)],
        };

        let unready = (0..cursors.len()).collect();
        Ok(Scan { client: self.clone(), cursors, ready: BinaryHeap::new(), unready })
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
        while let Some(&position) = self.unready.last() {
            if let Some((key, value)) = self.cursors[position].next(&self.client).await? {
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
    async fn next(&mut self, client: &Client) -> Result<Option<(Bytes, Bytes)>, ClientError> {
        while self.rows.is_empty() {
            let request = Request::Scan {
                from: self.next_page.clone(),
                limit: self.page_rows.try_into().unwrap_or(u32::MAX),
                buckets: self.buckets.clone(),
            };
            let Answer::Rows(mut rows) = client.read(&request).await? else {
                return Err(unexpected_answer());
            };
            let Some((last, _)) = rows.last() else { break };

            self.next_page = next_key(last);
            self.page_rows = (self.page_rows * 2).min(MAX_ROWS);

            // During a rolling upgrade, the router may still answer with the rows of all buckets.
            rows.retain(|(key, _)| self.buckets.as_ref().is_none_or(|own| own.contains_key(key)));
            self.rows = rows.into();
        }
        Ok(self.rows.pop_front())
    }
}

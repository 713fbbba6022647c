//! Stores rows through a client, many in each write, and reports each acknowledgement.
//!
//! Each shard has a queue and at most one write in flight. So rows with one key are stored in the
//! file's order, also across failovers. The rows that arrive meanwhile are the next write, one
//! commit for all of them. A row is acknowledged only after its commit.
//!
//! If rows have moved to other shards, the writes in flight are decided first. Then the queues are
//! filled again. The first write that is refused for another reason, in doubt or unavailable ends
//! the load, once all writes in flight are decided.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use outrigger_kv::{BucketOwners, Change, Client, ClientError, CommitPosition};
use outrigger_wal::ShardId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::ack_log::Ack;
use super::rate_limiter::RateLimiter;
use super::rows::Row;
use crate::Error;

/// Limits of one write.
const MAX_ROWS_PER_WRITE: usize = 4096;
/// A log with the smallest segments accepts a batch of this size.
const MAX_BYTES_PER_WRITE: usize = 256 << 10;
/// Upper bound of what the log adds to the key and value of a row.
const ROW_OVERHEAD_BYTES: usize = 40;
/// Limit of the rows that are not acknowledged.
const MAX_OPEN_BYTES: usize = 8 << 20;
/// The connection shares the thread, so it sends and receives only between this many rows.
const ROWS_PER_YIELD: u64 = 128;

#[derive(Clone, Debug, Default)]
pub(crate) struct LoadReport {
    /// Committed rows.
    pub(crate) acked: u64,
    /// Rows whose commit is unknown.
    pub(crate) in_doubt: u64,
    /// Requests without a commit, including those in doubt.
    pub(crate) failed_requests: u64,
    /// Why the load ended early, if it did.
    pub(crate) first_error: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LoadControl {
    Continue,
    /// Send no more rows, and wait for those in flight.
    Stop,
}

struct WriteResult {
    shard: ShardId,
    rows: Vec<Row>,
    result: Result<Vec<CommitPosition>, ClientError>,
}

#[derive(Default)]
struct Queue {
    rows: VecDeque<Row>,
    is_writing: bool,
}

impl Queue {
    /// Removes as many rows as fit into one write, and at least one. The queue must not be empty.
    fn take_next_write(&mut self) -> Vec<Row> {
        let mut count = 0;
        let mut bytes = 0;
        for row in self.rows.iter().take(MAX_ROWS_PER_WRITE) {
            bytes += row.key.len() + row.value.len() + ROW_OVERHEAD_BYTES;
            if bytes > MAX_BYTES_PER_WRITE {
                break;
            }
            count += 1;
        }
        self.rows.drain(..count.max(1)).collect()
    }
}

struct Loader<'a, A> {
    client: &'a Client,
    results: UnboundedSender<WriteResult>,
    finished: UnboundedReceiver<WriteResult>,
    /// `None`: all rows belong to one shard.
    owners: Option<BucketOwners>,
    queues: BTreeMap<ShardId, Queue>,
    /// Rows of refused writes, and why the first one was refused.
    refused: VecDeque<Row>,
    refusal: Option<String>,
    /// The rows that are queued or in flight, and the size of their values.
    open_rows: usize,
    open_bytes: usize,
    report: LoadReport,
    on_ack: A,
}

/// Stores rows until there are no more, one fails, or `control` returns [`LoadControl::Stop`].
/// `on_ack` gets each acknowledgement.
///
/// # Errors
/// If a row cannot be read, after the rows before it are decided. If `on_ack` fails, at once; the
/// rows in flight are then ignored.
pub(crate) async fn run(
    client: &Client,
    rows: impl Iterator<Item = Result<Row, Error>>,
    in_flight: usize,
    mut rate_limiter: RateLimiter,
    control: impl Fn() -> LoadControl,
    on_ack: impl FnMut(Ack) -> Result<(), Error>,
) -> Result<LoadReport, Error> {
    let (results, finished) = unbounded_channel();
    let mut loader = Loader {
        client,
        results,
        finished,
        owners: None,
        queues: BTreeMap::new(),
        refused: VecDeque::new(),
        refusal: None,
        open_rows: 0,
        open_bytes: 0,
        report: LoadReport::default(),
        on_ack,
    };

    match client.bucket_owners().await {
        Ok(owners) => loader.owners = owners,
        Err(ClientError::Refused(text)) => return Err(Error::refused(text)),
        Err(ClientError::Unavailable(text)) => return Err(Error::Unavailable { text }),
        Err(error) => loader.report.first_error = Some(error.to_string()),
    }

    let began = Instant::now();
    let mut unreadable = None;
    for (number, row) in (1_u64..).zip(rows) {
        if number.is_multiple_of(ROWS_PER_YIELD) {
            tokio::task::yield_now().await;
        }

        let row = match row {
            Ok(row) => row,
            Err(error) => {
                unreadable = Some(error);
                break;
            }
        };

        // The rows of a write that failed stay open, and no further result may come.
        while loader.is_writing() && loader.is_full(in_flight) {
            loader.wait_result(&control).await?;
        }

        let wait = rate_limiter.next_delay(began.elapsed());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }

        while let Ok(result) = loader.finished.try_recv() {
            loader.handle_result(result, &control).await?;
        }

        if loader.is_stopped(&control) {
            break;
        }

        loader.open_rows += 1;
        loader.open_bytes += row.value.len();
        loader.add(row).await;
    }

    while loader.is_writing() {
        loader.wait_result(&control).await?;
    }

    match unreadable {
        Some(error) => Err(error),
        None => Ok(loader.report),
    }
}

impl<A: FnMut(Ack) -> Result<(), Error>> Loader<'_, A> {
    fn is_stopped(&self, control: &impl Fn() -> LoadControl) -> bool {
        self.report.first_error.is_some() || control() == LoadControl::Stop
    }

    fn is_writing(&self) -> bool {
        self.queues.values().any(|queue| queue.is_writing)
    }

    fn is_full(&self, max_open_rows: usize) -> bool {
        self.open_rows >= max_open_rows || self.open_bytes >= MAX_OPEN_BYTES
    }

    async fn add(&mut self, row: Row) {
        let shard = self.owners.as_ref().map_or(ShardId(0), |owners| owners.owner(&row.key));
        self.queues.entry(shard).or_default().rows.push_back(row);
        self.write_next(shard).await;
    }

    /// Writes the first rows of a shard's queue, unless it must wait.
    async fn write_next(&mut self, shard: ShardId) {
        let Some(queue) = self.queues.get_mut(&shard) else { return };
        if queue.is_writing || queue.rows.is_empty() || !self.refused.is_empty() {
            return;
        }

        queue.is_writing = true;
        let rows = queue.take_next_write();
        let changes = rows
            .iter()
            .map(|row| Change::Put { key: row.key.clone(), value: row.value.clone() })
            .collect();

        let write = self.client.begin(changes).await;
        let results = self.results.clone();
        tokio::spawn(async move {
            let result = write.wait_each().await;
            // The load may have ended.
            drop(results.send(WriteResult { shard, rows, result }));
        });
    }

    async fn wait_result(&mut self, control: &impl Fn() -> LoadControl) -> Result<(), Error> {
        match self.finished.recv().await {
            Some(result) => self.handle_result(result, control).await,
            None => Ok(()),
        }
    }

    async fn handle_result(
        &mut self,
        WriteResult { shard, rows, result }: WriteResult,
        control: &impl Fn() -> LoadControl,
    ) -> Result<(), Error> {
        if let Some(queue) = self.queues.get_mut(&shard) {
            queue.is_writing = false;
        }

        match result {
            Ok(positions) => self.acknowledge(rows, positions)?,
            // Some of the rows may have moved to other shards, which `distribute` finds out.
            Err(ClientError::Refused(text) | ClientError::TooLong(text)) if rows.len() > 1 => {
                self.refused.extend(rows);
                self.refusal.get_or_insert(text);
            }
            Err(error) => {
                if matches!(error, ClientError::InDoubt(_)) {
                    self.report.in_doubt += rows.len() as u64;
                }

                self.fail(match (&error, &rows[..]) {
                    (ClientError::Refused(_) | ClientError::TooLong(_), [row]) => {
                        format!("row {:?} was {error}", String::from_utf8_lossy(&row.key))
                    }
                    _ => error.to_string(),
                });
            }
        }

        if self.is_stopped(control) {
            return Ok(());
        }

        if !self.refused.is_empty() && !self.is_writing() {
            self.distribute().await;
        }

        self.write_next(shard).await;
        Ok(())
    }

    fn acknowledge(&mut self, rows: Vec<Row>, positions: Vec<CommitPosition>) -> Result<(), Error> {
        self.report.acked += positions.len() as u64;
        self.open_rows -= rows.len();
        self.open_bytes -= rows.iter().map(|row| row.value.len()).sum::<usize>();

        for (position, row) in positions.into_iter().zip(rows) {
            let CommitPosition { shard, epoch, lsn, end } = position;
            let key = String::from_utf8_lossy(&row.key).into_owned();
            let value_crc32 = crc32fast::hash(&row.value);
            (self.on_ack)(Ack {
                shard: shard.0,
                epoch: epoch.unwrap_or(0),
                lsn: lsn.0,
                end: end.0,
                key,
                value_crc32,
            })?;
        }
        Ok(())
    }

    fn fail(&mut self, error: String) {
        self.report.failed_requests += 1;
        self.report.first_error.get_or_insert(error);
    }

    /// Fills all queues again, because rows of one write belong to several shards by now.
    async fn distribute(&mut self) {
        let refusal = self.refusal.take().unwrap_or_default();
        match self.client.bucket_owners().await {
            Ok(owners) if owners != self.owners => self.owners = owners,
            Ok(_) => return self.fail(refusal),
            Err(error) => return self.fail(error.to_string()),
        }

        // The refused rows are older than those that still wait.
        let mut rows = std::mem::take(&mut self.refused);
        rows.extend(std::mem::take(&mut self.queues).into_values().flat_map(|queue| queue.rows));

        for row in rows {
            self.add(row).await;
        }
    }
}

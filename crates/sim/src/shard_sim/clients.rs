//! Simulated clients. They name their writes, check the status of each, and send writes in doubt
//! again.

use std::collections::VecDeque;

use bytes::Bytes;
use outrigger_kv::store::{self as kv, ClientId, Op};
use outrigger_wal::{Epoch, Lsn};

use crate::effects::WriteId;
use crate::rng::Rng;

/// The number of rows that clients write.
const ROWS: u64 = 40;

#[derive(Clone, Debug)]
pub(crate) struct ClientRecord {
    pub(crate) write_id: WriteId,
    pub(crate) body: Bytes,
}

/// The records that a client appends as one batch.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// The records that should take effect.
    pub(crate) records: Vec<ClientRecord>,
    /// The request was sent before, so the log may already contain it or the session table may have
    /// forgotten it.
    pub(crate) is_resend: bool,
    /// The client abandons the writes: names without effect can no longer take effect.
    pub(crate) is_settle: bool,
}

impl Request {
    /// Returns the record bodies to append.
    pub(crate) fn bodies(&self) -> Vec<Bytes> {
        let settle = |record: &ClientRecord| {
            let (client, sequence) = record.write_id;
            let client = ClientId(u128::from(client));
            kv::Write { client, sequence, op: Op::Settle }.encode().unwrap_or_default()
        };
        let body = |record: &ClientRecord| {
            if self.is_settle { settle(record) } else { record.body.clone() }
        };
        self.records.iter().map(body).collect()
    }
}

/// An appended request without an answer.
#[derive(Clone, Debug)]
pub(crate) struct PendingWrite {
    pub(crate) client: usize,
    pub(crate) start: Lsn,
    pub(crate) end: Lsn,
    pub(crate) epoch: Epoch,
    /// The digest of its first record.
    pub(crate) digest: u64,
    pub(crate) request: Request,
}

#[derive(Debug)]
pub(crate) struct Client {
    number: u64,
    sequence: u64,
    pub(crate) in_flight: usize,
    /// The node that the client believes to be the primary.
    pub(crate) target: usize,
    pub(crate) rng: Rng,
    /// Requests whose commit status is unknown.
    pub(crate) in_doubt: VecDeque<Request>,
}

impl Client {
    pub(crate) const fn new(number: u64, rng: Rng) -> Self {
        Self { number, sequence: 0, in_flight: 0, target: 0, rng, in_doubt: VecDeque::new() }
    }

    /// Returns the next request: one record, or a batch.
    pub(crate) fn next_request(&mut self) -> Request {
        let many = if self.rng.chance(100) { self.rng.range(2..6) } else { 1 };
        let records = (0..many).map(|_| self.random_record()).collect();
        Request { records, is_resend: false, is_settle: false }
    }

    /// Returns a request with one record whose value has `bytes` bytes.
    pub(crate) fn request_of_size(&mut self, bytes: usize) -> Request {
        Request { records: vec![self.put(bytes)], is_resend: false, is_settle: false }
    }

    fn random_record(&mut self) -> ClientRecord {
        let bytes = match self.rng.below(1000) {
            0..5 => self.rng.range(64 << 10..200 << 10),
            5..50 => self.rng.range(2 << 10..64 << 10),
            50..100 => 0,
            _ => self.rng.range(0..2 << 10),
        };
        self.put(usize::try_from(bytes).unwrap_or(0))
    }

    fn put(&mut self, bytes: usize) -> ClientRecord {
        self.sequence += 1;
        let (client, sequence) = (self.number, self.sequence);
        let key = Bytes::copy_from_slice(&self.rng.below(ROWS).to_be_bytes());
        let fill = self.rng.next_u64().to_le_bytes();
        // Each value is unique to one write.
        let mut value = [client.to_le_bytes(), sequence.to_le_bytes()].concat();
        value.extend(fill.iter().cycle().take(bytes));
        let op = Op::Put { key, value: value.into() };
        let write = kv::Write { client: ClientId(u128::from(client)), sequence, op };
        ClientRecord { write_id: (client, sequence), body: write.encode().unwrap_or_default() }
    }
}

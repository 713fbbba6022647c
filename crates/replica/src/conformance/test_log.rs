//! Log for the checks: records with plausible LSNs, and the expected state after each prefix.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_wal::{Lsn, Record, RecordFlag};

use super::lab::{Lab, Subject};
use super::{Failure, Harness};
use crate::store::StateStore;

/// A log under construction.
pub(super) struct TestLog {
    next: u64,
    pub(super) records: Vec<Record>,
}

impl TestLog {
    pub(super) const fn new() -> Self {
        Self { next: 4096, records: Vec::new() }
    }

    /// Returns the end of the last record.
    pub(super) fn end(&self) -> Lsn {
        self.records.last().map_or(Lsn::ZERO, |last| last.end)
    }

    /// Appends a record and returns its end.
    pub(super) fn push(&mut self, body: Bytes, flag: RecordFlag) -> Lsn {
        let lsn = Lsn(self.next);
        let end = lsn.saturating_add(body.len() as u64 + 2);
        self.records.push(Record { lsn, end, flag, body });
        self.next = end.0;
        end
    }

    pub(super) fn push_record(&mut self, body: Bytes) -> Lsn {
        self.push(body, RecordFlag::Record)
    }

    pub(super) fn push_batch(&mut self, bodies: impl IntoIterator<Item = Bytes>) -> Lsn {
        for body in bodies {
            self.push(body, RecordFlag::BatchContinues);
        }
        if let Some(last) = self.records.last_mut() {
            last.flag = RecordFlag::Record;
        }
        self.end()
    }

    /// Creates batches of three records each. They write a few keys again and again.
    pub(super) fn of_batches<H: Harness>(lab: &Lab<'_, H>, batches: u64) -> Self {
        let mut log = Self::new();
        for n in 1..=batches {
            log.push_batch([0, 1 + n % 3, 4 + n % 5].map(|key| lab.harness.record(key, n)));
        }
        log
    }

    /// Splits the log into runs of `batches` batches each.
    pub(super) fn runs(&self, batches: usize) -> impl Iterator<Item = &[Record]> {
        let mut whole = 0;
        self.records.split_inclusive(move |record| {
            if record.flag != RecordFlag::Record {
                return false;
            }
            whole += 1;
            whole % batches.max(1) == 0
        })
    }

    /// Returns whether a store that has just been opened has the state of the log. Its files were
    /// written by a store that had applied no more than `reached`.
    pub(super) fn matches<H: Harness>(
        &self,
        lab: &Lab<'_, H>,
        store: &Subject<H>,
        reached: Lsn,
        expected: &BTreeMap<Lsn, u64>,
    ) -> Result<bool, Failure> {
        if lab.harness.is_fuzzy() {
            let count = self.records.partition_point(|record| record.end <= reached);
            store.state.apply(&self.records[..count])?;
        }
        Ok(expected.get(&store.state.applied()) == Some(&lab.observe(store)?))
    }

    /// Returns the hash of the state after each batch, from a store that applies one batch at a
    /// time.
    pub(super) fn hashes<H: Harness>(
        &self,
        lab: &Lab<'_, H>,
    ) -> Result<BTreeMap<Lsn, u64>, Failure> {
        let store = lab.create()?;
        let mut hashes = BTreeMap::from([(Lsn::ZERO, lab.observe(&store)?)]);
        for run in self.runs(1) {
            store.state.apply(run)?;
            hashes.insert(store.state.applied(), lab.observe(&store)?);
        }
        Ok(hashes)
    }
}

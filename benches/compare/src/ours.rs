//! Outrigger's log.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};

use outrigger_wal::{Wal, WalOptions};

use crate::engine::{AnyError, Engine, Purpose};

struct Ours(Wal);

pub(crate) fn open(directory: &Path, _: Purpose) -> Result<Box<dyn Engine>, AnyError> {
    let mut options = WalOptions::default().with_create(true);
    // Each turn overwrites the segments of the previous one.
    options.log.spare_segments = 8;
    Ok(Box::new(Ours(Wal::open(directory, &options)?)))
}

impl Engine for Ours {
    fn append_durable(&self, _: usize, record: &[u8]) -> Result<(), AnyError> {
        let _at = self.0.append_durable(record)?;
        Ok(())
    }

    fn in_flight(
        &self,
        record: &[u8],
        count: usize,
        time: Duration,
    ) -> Option<Result<f64, AnyError>> {
        Some(answered_per_s(&self.0, record, count, time).map_err(AnyError::from))
    }

    fn bulk(&self, record: &[u8], times: u64) -> Result<(), AnyError> {
        for _ in 0..times {
            let _at = self.0.append(record)?;
        }
        self.0.wait_durable(self.0.end()).blocking()?;
        Ok(())
    }

    fn scan(&mut self) -> Result<u64, AnyError> {
        let mut reader = self.0.reader(self.0.start_lsn()?)?;
        let mut bytes = 0;
        while let Some(record) = reader.next_ref()? {
            bytes += record.body.len() as u64;
        }
        Ok(bytes)
    }

    fn recycle(&mut self) -> Result<bool, AnyError> {
        self.0.recycle_below(self.0.durable())?;
        Ok(true)
    }
}

/// Counts durable records, and appends as many new ones.
fn answered_per_s(
    wal: &Wal,
    record: &[u8],
    count: usize,
    time: Duration,
) -> Result<f64, outrigger_wal::Error> {
    let mut waiting = VecDeque::with_capacity(count);
    let mut answered = 0_u64;
    let began = Instant::now();
    while began.elapsed() < time {
        while waiting.len() < count {
            waiting.push_back(wal.append(record)?.end);
        }

        let Some(first) = waiting.front() else { break };
        let durable = wal.wait_durable(*first).blocking()?;
        while waiting.front().is_some_and(|end| *end <= durable) {
            waiting.pop_front();
            answered += 1;
        }
    }

    Ok(answered as f64 / began.elapsed().as_secs_f64())
}

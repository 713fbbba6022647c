//! What a load costs the disk. Unlike a rate, these counts hardly depend on the machine.

use std::fmt;

use outrigger_testkit::Error;
use serde::Serialize;

use super::latency::as_f64;

/// Totals of the loads of one case, without its baselines.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counter {
    record_bytes: u64,
    records: u64,
    syncs: u64,
    written_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Counts {
    /// Of this process. A file system in memory counts none.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes_written_per_byte: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    records_per_sync: Option<f64>,
}

impl Counter {
    pub(super) const fn new(record_bytes: usize) -> Self {
        Self { record_bytes: record_bytes as u64, records: 0, syncs: 0, written_bytes: 0 }
    }

    /// Runs a load, which returns the number of its records and its result. `syncs` returns how often
    /// the log has synced so far.
    pub(super) fn run<T>(
        &mut self,
        syncs: impl Fn() -> u64,
        load: impl FnOnce() -> Result<(u64, T), Error>,
    ) -> Result<T, Error> {
        let syncs_before = syncs();
        let written_before = written_bytes();
        let (records, result) = load()?;

        self.records += records;
        self.syncs += syncs().saturating_sub(syncs_before);
        self.written_bytes += written_bytes().saturating_sub(written_before);
        Ok(result)
    }

    pub(super) fn counts(self) -> Counts {
        let ratio = |count, per| (count > 0 && per > 0).then(|| as_f64(count) / as_f64(per));
        Counts {
            bytes_written_per_byte: ratio(self.written_bytes, self.records * self.record_bytes),
            records_per_sync: ratio(self.records, self.syncs),
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.bytes_written_per_byte.map(|it| format!("{it:.2} bytes written per byte"));
        let records = self.records_per_sync.map(|it| format!("{it:.1} records per sync"));
        f.write_str(&bytes.into_iter().chain(records).collect::<Vec<_>>().join(", "))
    }
}

fn written_bytes() -> u64 {
    let io = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    io.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok()).unwrap_or(0)
}

//! What an instance tells administrators about its work. It travels in heartbeats, and no decision
//! depends on it.
//!
//! A process has one instance, so the figures are global, as its metrics are.

use std::num::NonZeroU64;
use std::path::Path;
use std::time::Duration;

use outrigger_replica::Status;
use outrigger_replica::internals::DataPart;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

static USAGE: Mutex<Usage> = Mutex::new(Usage::NONE);
/// The sizes of the file systems of the log and of the store.
static DISK_BYTES: Mutex<[Option<NonZeroU64>; 2]> = Mutex::new([None; 2]);

/// The figures of an instance since its process started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Usage {
    /// The writes that its application has reported to [`record_commit`].
    pub commits: u64,
    /// The sum of their latencies.
    pub commit_micros: u64,
    /// The size of its file system at the start; `None` if it is unknown. Of two, it is the one
    /// with less free space.
    pub disk_bytes: Option<NonZeroU64>,
}

impl Usage {
    /// The figures of an instance that has reported none.
    pub const NONE: Self = Self { commits: 0, commit_micros: 0, disk_bytes: None };

    pub(crate) fn of_process(status: Option<&Status>) -> Self {
        let [log_bytes, store_bytes] = *DISK_BYTES.lock();
        let is_store_fuller =
            status.is_some_and(|status| status.store_free_bytes < status.free_bytes);
        Self { disk_bytes: if is_store_fuller { store_bytes } else { log_bytes }, ..*USAGE.lock() }
    }
}

/// Counts a client's write, with the time from its append to its commit.
pub fn record_commit(latency: Duration) {
    let micros = latency.as_micros().try_into().unwrap_or(u64::MAX);
    let mut usage = USAGE.lock();
    usage.commits = usage.commits.saturating_add(1);
    usage.commit_micros = usage.commit_micros.saturating_add(micros);
}

pub(crate) fn measure_disk(dir: &Path) {
    let sizes = DataPart::both(dir).map(|part| disk_bytes(&part.work_dir()));
    *DISK_BYTES.lock() = sizes;
}

fn disk_bytes(dir: &Path) -> Option<NonZeroU64> {
    let disk = rustix::fs::statvfs(dir).ok()?;

    // Reserved blocks are left out, so that the share in use is the one that `df` shows.
    let blocks = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_add(disk.f_bavail);
    NonZeroU64::new(blocks.saturating_mul(disk.f_frsize))
}

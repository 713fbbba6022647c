//! Catch-up of a mirror that was away: the log that it missed is read from segments that are no
//! longer in memory.

use std::fs::File;
use std::path::Path;
use std::time::Instant;

use outrigger_replica::internals::StreamState;
use outrigger_testkit::{Error, error_at};
use rustix::fs::{Advice, fadvise};

use super::baseline::{DiskToDisk, LARGE_WRITES, megabytes_per_second};
use super::loads::commit_bytes;
use super::replica_pair::{ReplicaPair, is_mirrored};
use crate::suites::comparison::{Baseline, Better, compare_with_baseline};
use crate::suites::latency::as_f64;
use crate::suites::raw::WriteMethod;
use crate::suites::row::{Aim, Row};

/// Log that the mirror misses in each round.
const MISSED_BYTES: u64 = 512 << 20;

/// Measures megabytes per second. The baseline reads uncached data here, sends it, and makes it
/// durable on the other side.
pub(super) fn compare_with_transfer(
    pair: &ReplicaPair,
    ours: impl FnMut() -> Result<f64, Error>,
) -> Result<Row, Error> {
    let raw = Baseline {
        methods: &[WriteMethod::CachedDsync, WriteMethod::DirectDsync],
        patterns: vec![LARGE_WRITES],
        bytes: None,
        metric: &|measured, pattern| megabytes_per_second(measured, pattern.write_bytes),
    };

    let mut row = compare_with_baseline(&DiskToDisk(pair), Better::Higher, &raw, ours)?;
    row.raw_method = row.raw_method.map(|method| format!("read, sent, written there: {method}"));
    Ok(row)
}

/// Measures the time from the moment when the mirror may return until commits wait for it again.
pub(super) fn from_cold_segments(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let mut row = compare_with_transfer(pair, || {
        pair.exclude_mirror(true);
        pair.wait_for("the mirror did not leave the in-sync set", |status| !is_mirrored(status))?;
        commit_bytes(pair, MISSED_BYTES)?;
        drop_page_cache(&pair.log_dir())?;

        let began = Instant::now();
        pair.exclude_mirror(false);
        pair.wait_for("the mirror did not catch up", is_mirrored)?;
        Ok(as_f64(MISSED_BYTES) / 1e6 / began.elapsed().as_secs_f64())
    })?;

    let streams = pair.primary.streams();
    let is_in_sync = streams.iter().all(|stream| stream.state == StreamState::InSync);
    if !is_in_sync {
        return Err(Error::from(format!("the mirror fell out of sync again: {streams:?}")));
    }

    row.note = Some(format!("{} MiB per round", MISSED_BYTES >> 20));
    Ok(vec![row.with_aim("MB/s", Aim::RatioAtLeast(0.8))])
}

/// Removes the files of a directory from the page cache.
pub(super) fn drop_page_cache(dir: &Path) -> Result<(), Error> {
    let failed = |cause| error_at(dir, cause);
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.is_file() {
            let file = File::open(&path).map_err(failed)?;
            fadvise(&file, 0, None, Advice::DontNeed).map_err(|error| failed(error.into()))?;
        }
    }
    Ok(())
}

//! Segment changes: the slowest appends of a run that crosses many segments, compared with a run
//! that crosses none.

use std::path::Path;
use std::time::Instant;

use outrigger_testkit::{Error, error_at};
use outrigger_wal::{Lsn, Wal};

use super::fixture::{Fixture, wait_for_segment, wal_options};
use crate::suites::latency::Measurement;
use crate::suites::row::{Aim, Row};

const RECORD_BYTES: usize = 16 << 10;
/// Segment size of the log that crosses them.
const SEGMENT_BYTES: u64 = 16 << 20;
/// Segments that are crossed in all rounds together.
const CROSSINGS: u64 = 20;
/// Segment size of the other log. It is never filled.
const ONE_SEGMENT_BYTES: u64 = 512 << 20;

/// Measures the 99.9th percentile over all rounds together, because slow appends are few.
pub(super) fn crossings(fixture: &Fixture) -> Result<Row, Error> {
    let many_dir = fixture.case_dir("many-segments");
    let one_dir = fixture.case_dir("one-segment");
    let open = |directory: &Path, segment_bytes| {
        let opened = Wal::open(directory, &wal_options().with_segment_bytes(segment_bytes));
        opened.map_err(|error| error_at(directory, error))
    };
    let crossing = open(&many_dir, SEGMENT_BYTES)?;
    let staying = open(&one_dir, ONE_SEGMENT_BYTES)?;

    // ORDER: a log prepares its next segment after it was opened. Wait for that before anything is
    // measured.
    wait_for_segment(&one_dir, 1)?;

    let mut warm = Measurement::new()?;
    append(&crossing, &many_dir, SEGMENT_BYTES * 3, &mut warm)?;
    recycle(&crossing, &many_dir)?;

    let mut ours = Measurement::new()?;
    let mut raw = Measurement::new()?;
    for _ in 0..CROSSINGS {
        fixture.check()?;
        append(&crossing, &many_dir, SEGMENT_BYTES, &mut ours)?;
        recycle(&crossing, &many_dir)?;
        append(&staying, &one_dir, SEGMENT_BYTES, &mut raw)?;
    }

    for (wal, directory) in [(crossing, &many_dir), (staying, &one_dir)] {
        wal.close().map_err(|error| error_at(directory, error))?;
        fixture.remove_dir(directory)?;
    }

    let ours = ours.stats().p999_us;
    let raw = raw.stats().p999_us;
    let row = Row {
        ours,
        raw: Some(raw),
        raw_method: Some("the same log with one segment, so none is crossed".to_owned()),
        ratios: vec![ours / raw],
        note: Some(format!(
            "{CROSSINGS} segments crossed; one caller, 16 KiB; all rounds together"
        )),
        ..Row::default()
    };
    Ok(row.with_aim("us", Aim::RatioAtMost(2.0)))
}

fn append(
    wal: &Wal,
    directory: &Path,
    bytes: u64,
    measurement: &mut Measurement,
) -> Result<(), Error> {
    let record = vec![b'a'; RECORD_BYTES];
    for _ in 0..bytes / RECORD_BYTES as u64 {
        let began = Instant::now();
        let _at = wal.append_durable(&record).map_err(|error| error_at(directory, error))?;
        measurement.record(began.elapsed());
    }
    Ok(())
}

/// Recycles what is more than two segments old.
fn recycle(wal: &Wal, directory: &Path) -> Result<(), Error> {
    let keep_from = Lsn(wal.durable().0.saturating_sub(2 * SEGMENT_BYTES));
    wal.recycle_below(keep_from).map_err(|error| error_at(directory, error))?;
    Ok(())
}

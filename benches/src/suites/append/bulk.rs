//! Bulk appends: records of 1 KiB, and one wait at the end.

use std::time::Instant;

use outrigger_testkit::Error;
use outrigger_wal::Wal;

use super::fixture::{BULK_BYTES, Fixture, RAW_BYTES, fill, syncs, wal_options};
use crate::suites::comparison::{Baseline, Better, compare_with_baseline, median};
use crate::suites::counts::Counter;
use crate::suites::cpu_time::{NO_CLOCK_RATE, clock_hertz, cpu_time};
use crate::suites::latency::as_f64;
use crate::suites::raw::{MAX_WRITE_BYTES, WriteMethod, WritePattern};
use crate::suites::row::{Aim, Row};

const RECORD_BYTES: u64 = 1024;
/// Bytes that are written to measure CPU time.
const CPU_TEST_BYTES: u64 = 256 << 20;
const MAX_CYCLES_PER_BYTE: f64 = 0.5;
const MAX_CYCLES_PER_RECORD: f64 = 120.0;

/// Measures megabytes of records per second.
pub(super) fn rate(fixture: &Fixture) -> Result<Row, Error> {
    let row =
        compare_rate(fixture, |counter| round(&fixture.wal, counter, || fixture.fill(BULK_BYTES)))?;
    Ok(row.with_aim("MB/s", Aim::RatioAtLeast(0.85)))
}

/// The same for a log that has no segments to recycle. The baseline overwrites its file.
pub(super) fn rate_of_new_log(fixture: &Fixture) -> Result<Row, Error> {
    let dir = fixture.case_dir("new");
    let row = compare_rate(fixture, |counter| {
        let wal = Wal::open(&dir, &wal_options())?;
        let rate = round(&wal, counter, || Ok(fill(&wal, BULK_BYTES)?))?;
        wal.close()?;
        fixture.remove_dir(&dir)?;
        Ok(rate)
    })?;
    Ok(row.with_aim("MB/s", Aim::RatioAtLeast(0.6)))
}

fn round(
    wal: &Wal,
    counter: &mut Counter,
    fill: impl FnOnce() -> Result<(), Error>,
) -> Result<f64, Error> {
    let began = Instant::now();
    counter.run(|| syncs(wal), || Ok((BULK_BYTES / RECORD_BYTES, fill()?)))?;
    Ok(as_f64(BULK_BYTES) / 1e6 / began.elapsed().as_secs_f64())
}

fn compare_rate(
    fixture: &Fixture,
    run_ours: impl Fn(&mut Counter) -> Result<f64, Error>,
) -> Result<Row, Error> {
    let pattern = |in_flight| WritePattern { write_bytes: MAX_WRITE_BYTES, in_flight };
    let raw = Baseline {
        methods: &WriteMethod::ALL,
        patterns: vec![pattern(fixture.writes_in_flight())],
        // Once through the file: a page that is written twice before a sync reaches the device only
        // once.
        bytes: Some(RAW_BYTES),
        metric: &|measured, pattern| {
            measured.stats().rate_per_s * as_f64(pattern.write_bytes as u64) / 1e6
        },
    };

    let mut counter = Counter::new(RECORD_BYTES.try_into()?);
    let row = compare_with_baseline(fixture, Better::Higher, &raw, || run_ours(&mut counter))?;
    Ok(row.with_counts(counter))
}

/// Measures CPU cycles per record.
pub(super) fn cpu_cycles(fixture: &Fixture) -> Result<Row, Error> {
    let unit = "cycles per record";
    let Some(hertz) = clock_hertz() else { return Ok(Row::skipped(unit, NO_CLOCK_RATE)) };
    let records = as_f64(CPU_TEST_BYTES / RECORD_BYTES);

    let mut cycles = Vec::new();
    for _ in 0..fixture.rounds {
        fixture.check()?;
        fixture.recycle()?;
        let before = cpu_time();
        fixture.fill(CPU_TEST_BYTES)?;
        let spent = cpu_time().saturating_sub(before);
        cycles.push(spent.as_secs_f64() * hertz / records);
    }

    let max_cycles = MAX_CYCLES_PER_BYTE * as_f64(RECORD_BYTES) + MAX_CYCLES_PER_RECORD;
    let note = format!(
        "cycles = CPU seconds of the process, kernel included, x {:.2} GHz; there are no \
         hardware counters",
        hertz / 1e9
    );
    let row = Row { ours: median(cycles), note: Some(note), ..Row::default() };
    Ok(row.with_aim(unit, Aim::AtMost(max_cycles)))
}

//! Bulk appends: records of 1 KiB, and one wait at the end.

use std::time::Instant;

use outrigger_testkit::Error;

use super::fixture::{BULK_BYTES, Fixture, RAW_BYTES};
use crate::suites::comparison::{Baseline, Better, compare_with_baseline, median};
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

    let row = compare_with_baseline(fixture, Better::Higher, &raw, || {
        let began = Instant::now();
        fixture.fill(BULK_BYTES)?;
        Ok(as_f64(BULK_BYTES) / 1e6 / began.elapsed().as_secs_f64())
    })?;
    Ok(row.with_aim("MB/s", Aim::RatioAtLeast(0.75)))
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

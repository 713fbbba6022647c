//! Recovery: opens a log of 1 GiB after a crash.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Instant;

use outrigger_testkit::{Error, error_at};
use outrigger_wal::{Lsn, Wal};

use super::fixture::{BULK_BYTES, Fixture, fill, wal_options};
use crate::suites::comparison::median;
use crate::suites::row::{Aim, Row};

const READ_BYTES: usize = 256 << 10;

/// The baseline reads the same files with `read()`, and calculates a CRC-32 of all bytes.
pub(super) fn after_a_crash(fixture: &Fixture) -> Result<Row, Error> {
    let dir = fixture.case_dir("crashed");
    let failed = |error| error_at(&dir, error);
    let wal = Wal::open(&dir, &wal_options()).map_err(failed)?;
    fill(&wal, BULK_BYTES).map_err(failed)?;

    let end = wal.durable();

    // A log that is dropped without closing ends as if its process had been killed.
    drop(wal);

    // Read once before, so that the page cache is the same in all rounds.
    read_and_check(&dir, end)?;
    let mut ours = Vec::new();
    let mut raw = Vec::new();

    for _ in 0..fixture.rounds {
        fixture.check()?;
        let began = Instant::now();
        read_and_check(&dir, end)?;
        raw.push(began.elapsed().as_secs_f64() * 1e3);

        let began = Instant::now();
        let wal = Wal::open(&dir, &wal_options()).map_err(failed)?;
        ours.push(began.elapsed().as_secs_f64() * 1e3);
        drop(wal);
    }

    fixture.remove_dir(&dir)?;
    let row = Row {
        ratios: ours.iter().zip(&raw).map(|(ours, raw)| ours / raw).collect(),
        ours: median(ours),
        raw: Some(median(raw)),
        raw_method: Some(format!("read(), {} KiB at once, and CRC-32", READ_BYTES / 1024)),
        ..Row::default()
    };
    Ok(row.with_aim("ms", Aim::RatioAtMost(2.5)))
}

fn read_and_check(dir: &Path, end: Lsn) -> Result<(), Error> {
    let mut buffer = vec![0; READ_BYTES];
    let mut checksum = crc32fast::Hasher::new();
    for number in 0..end.0.div_ceil(wal_options().segment_bytes) {
        let path = dir.join(format!("{number:016x}.seg"));
        let failed = |cause| error_at(&path, cause);
        let mut file = File::open(&path).map_err(failed)?;
        loop {
            match file.read(&mut buffer).map_err(failed)? {
                0 => break,
                read => checksum.update(&buffer[..read]),
            }
        }
    }

    std::hint::black_box(checksum.finalize());
    Ok(())
}

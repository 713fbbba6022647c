//! Work at one place of a long log: reading a record, and truncating the last one.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use outrigger_testkit::{Error, error_at};
use outrigger_wal::{Lsn, Wal};
use rustix::fs::{Advice, fadvise};

use super::fixture::{BULK_BYTES, Fixture, fill, wal_options};
use crate::suites::comparison::compare;
use crate::suites::row::{Aim, Row};

const RECORD_BYTES: usize = 1024;
/// Records that one round reads. Each is in a different part of the log.
const READS: u32 = 100;

/// The baseline reads one page with `pread`, and verifies nothing. Both read from the device.
pub(super) fn random_record(fixture: &Fixture) -> Result<Row, Error> {
    let dir = fixture.case_dir("seek");
    let failed = |error| error_at(&dir, error);
    let wal = Wal::open(&dir, &wal_options()).map_err(failed)?;

    let mut starts = Vec::new();
    for _ in 0..BULK_BYTES / RECORD_BYTES as u64 {
        starts.push(wal.append([b'a'; RECORD_BYTES]).map_err(failed)?.start);
    }
    wal.wait_durable(wal.end()).blocking().map_err(failed)?;

    let segment_bytes = wal_options().segment_bytes;
    let open = |number: u64| File::open(dir.join(format!("{number:016x}.seg")));
    let files: Vec<_> =
        (0..wal.end().0.div_ceil(segment_bytes)).map(open).collect::<Result<_, _>>()?;

    let rate = |read: &dyn Fn(Lsn) -> Result<(), Error>| {
        fixture.check()?;
        for file in &files {
            fadvise(file, 0, None, Advice::DontNeed)?;
        }

        let began = Instant::now();
        for _ in 0..READS {
            read(starts[fastrand::usize(..starts.len())])?;
        }
        Ok(f64::from(READS) / began.elapsed().as_secs_f64())
    };
    let ours = |at| wal.reader(at).and_then(|mut it| it.next_ref().map(drop)).map_err(failed);
    let bare = |at: Lsn| {
        let file = &files[usize::try_from(at.0 / segment_bytes)?];
        Ok(file.read_at(&mut [0; 4096], at.0 % segment_bytes).map(drop)?)
    };
    let row = compare(fixture.rounds, || rate(&ours), || rate(&bare))?;

    wal.close().map_err(failed)?;
    fixture.remove_dir(&dir)?;
    Ok(Row { raw_method: Some("pread() of one page".to_owned()), ..row }
        .with_aim("records/s", Aim::RatioAtLeast(0.14)))
}

/// The baseline is the same truncation in a log of two segments.
pub(super) fn truncation(fixture: &Fixture) -> Result<Row, Error> {
    let dirs = ["long", "short"].map(|name| fixture.case_dir(name));
    let open = |dir: &Path, bytes| {
        let wal = Wal::open(dir, &wal_options()).map_err(|error| error_at(dir, error))?;
        fill(&wal, bytes).map_err(|error| error_at(dir, error))?;
        Ok::<_, Error>(wal)
    };
    let mut long = open(&dirs[0], BULK_BYTES)?;

    // The cost depends on how full the last segment is.
    let segment_bytes = wal_options().segment_bytes;
    let mut short = open(&dirs[1], segment_bytes + long.end().0 % segment_bytes)?;

    let truncate = |wal: &mut Wal| {
        fixture.check()?;
        let last = wal.append_durable(b"last")?;
        let began = Instant::now();
        *wal = wal.truncate(last.start)?;
        Ok(began.elapsed().as_secs_f64() * 1e3)
    };
    let row = compare(fixture.rounds, || truncate(&mut long), || truncate(&mut short))?;

    for (wal, dir) in [long, short].into_iter().zip(&dirs) {
        wal.close()?;
        fixture.remove_dir(dir)?;
    }
    Ok(Row { raw_method: Some("the same in a log of two segments".to_owned()), ..row }
        .with_aim("ms", Aim::RatioAtMost(1.5)))
}

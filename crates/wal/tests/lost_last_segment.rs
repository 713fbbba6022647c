//! A standalone log that has lost its last segments. The row ids are those of
//! docs/design/recovery.md.
//!
//! A crashed log once opened without the segment that it had been writing, and reported nothing,
//! because no later segment was there to prove the loss. Acknowledged records were gone.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_wal::internals::{PAGE_BYTES, recover};
use outrigger_wal::{Dir, Error, FileId, Lsn, Wal};
use tempfile::TempDir;

use crate::inputs_support::{all, options, put, record};
use crate::support::{SEGMENT, SUCCESSOR_MARK};
use crate::wal_support::{Story, recover_options};

const RECORD_BYTES: usize = 100_000;
/// The segment in which [`crashed_log`] ends.
const LAST: u64 = 2;

/// Returns a log that was not closed, and the end of each record.
fn crashed_log() -> (TempDir, Vec<Lsn>) {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let ends = (0..25).map(|n| put(&wal, &record(n, RECORD_BYTES))).collect();
    assert_eq!(wal.durable().0 / SEGMENT, LAST);
    (dir, ends)
}

fn lengths(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let files = entries.filter(|entry| {
        entry.file_name().to_str().is_some_and(|name| FileId::parse(Dir::Log, name).is_some())
    });
    files.map(|entry| (entry.path(), entry.metadata().unwrap().len())).collect()
}

/// Deletes the segments from `first` on, including a prepared one. Spare files stay.
fn lose_segments(dir: &Path, first: u64) {
    let paths = (first..=LAST + 1).map(|number| dir.join(FileId::Segment(number).name()));
    for path in paths.filter(|path| path.exists()) {
        fs::remove_file(path).unwrap();
    }
}

fn assert_refused(dir: &Path, lost: FileId) {
    let before = lengths(dir);
    let error = Wal::open(dir, &options()).unwrap_err();
    assert!(matches!(error, Error::Corrupt { file, .. } if file == lost), "{lost}: {error}");
    assert!(error.to_string().contains("restore a backup"), "{error}");
    assert_eq!(lengths(dir), before, "a refusal changed something");

    let findings = Wal::read_only(dir).unwrap().verify().unwrap().findings;
    let files: Vec<FileId> = findings.iter().map(|finding| finding.file).collect();
    assert_eq!(files, [lost], "{findings:?}");
}

// R40, V11
#[test]
fn a_crashed_log_without_its_last_segments_is_refused() {
    let (dir, _) = crashed_log();
    for first in (0..=LAST).rev() {
        lose_segments(dir.path(), first);
        assert_refused(dir.path(), FileId::Segment(first));
    }
}

// R40, V11
#[test]
fn a_crashed_log_with_a_shortened_last_segment_is_refused() {
    let (dir, _) = crashed_log();
    lose_segments(dir.path(), LAST + 1);

    let last = FileId::Segment(LAST);
    let file = fs::File::options().write(true).open(dir.path().join(last.name())).unwrap();
    for bytes in [250_000, PAGE_BYTES, 0] {
        file.set_len(bytes).unwrap();
        assert_refused(dir.path(), last);
    }
}

// V9, G7
#[test]
fn the_records_before_a_lost_last_segment_can_be_read() {
    let (dir, ends) = crashed_log();
    lose_segments(dir.path(), LAST);
    let lost_from = Lsn(LAST * SEGMENT);
    let kept: Vec<Lsn> = ends.into_iter().filter(|end| *end <= lost_from).collect();
    let mut log = Wal::read_only(dir.path()).unwrap();

    let mut salvaged = Vec::new();
    let report = log.salvage(|record| salvaged.push(record.end)).unwrap();
    assert_eq!(salvaged, kept);
    let gaps: Vec<_> = report.gaps().map(|gap| (gap.from, gap.to)).collect();
    assert_eq!(gaps, [(lost_from, lost_from.saturating_add(SEGMENT))]);

    let mut read: Vec<_> = log.records(Lsn::ZERO).unwrap().collect();
    let error = read.pop().unwrap().unwrap_err();
    assert!(matches!(error, Error::Corrupt { file: FileId::Segment(LAST), .. }), "{error}");
    assert_eq!(read.len(), kept.len());
}

// R41
#[test]
fn a_log_without_the_mark_opens_at_the_end_of_a_segment_and_gets_the_mark() {
    let (dir, ends) = crashed_log();
    lose_segments(dir.path(), LAST);
    fs::remove_file(dir.path().join(SUCCESSOR_MARK.name())).unwrap();

    let wal = Wal::open(dir.path(), &options()).unwrap();
    assert_eq!(all(&wal).len(), ends.iter().filter(|end| end.0 <= LAST * SEGMENT).count());
    put(&wal, b"more");
    drop(wal);

    lose_segments(dir.path(), LAST);
    assert_refused(dir.path(), FileId::Segment(LAST));
}

// R41
#[test]
fn a_lost_segment_that_the_log_had_not_reached_is_no_corruption() {
    let (dir, ends) = crashed_log();
    lose_segments(dir.path(), LAST + 1);

    assert!(Wal::read_only(dir.path()).unwrap().verify().unwrap().is_sound());
    assert_eq!(all(&Wal::open(dir.path(), &options()).unwrap()).len(), ends.len());
}

// R40
#[test]
fn a_truncated_and_recycled_log_opens_and_still_reports_a_loss() {
    let (dir, _) = crashed_log();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let wal = wal.truncate(Lsn(SEGMENT)).unwrap();
    drop(wal);

    let wal = Wal::open(dir.path(), &options()).unwrap();
    while wal.durable().0 < LAST * SEGMENT + PAGE_BYTES {
        put(&wal, &record(0, RECORD_BYTES));
    }
    wal.recycle_below(Lsn(SEGMENT + 1)).unwrap();
    wal.close().unwrap();
    drop(Wal::open(dir.path(), &options()).unwrap());

    lose_segments(dir.path(), LAST);
    assert_refused(dir.path(), FileId::Segment(LAST));
}

/// A release that does not know the mark completes segments without a successor. It deletes every
/// prepared file that is shorter than a segment, so no mark is left to be wrong.
#[test]
fn the_mark_is_a_file_that_earlier_releases_delete() {
    let (dir, _) = crashed_log();
    let name = "prepared-fffffffb.tmp";

    assert!(matches!(FileId::parse(Dir::Log, name), Some(FileId::Prepared(_))));
    assert_eq!(fs::metadata(dir.path().join(name)).unwrap().len(), 0);
}

// R41
#[test]
fn a_full_disk_never_looks_like_a_lost_segment() {
    let mut story = Story::new(1);
    story.disk.set_capacity(Some(3 * SEGMENT + SEGMENT / 2));
    while story.log.appender().end() < Lsn(2 * SEGMENT + SEGMENT / 4) {
        let _range = story.log.appender().append(&[7; 20_000]).unwrap();
        story.step(Duration::from_millis(1));
    }
    for _ in 0..300 {
        story.step(Duration::from_millis(10));
    }

    let durable = story.log.durable();
    assert!(story.log.space_fault().is_some());
    assert!(Lsn(SEGMENT) < durable && durable < Lsn(2 * SEGMENT), "{durable}");

    story.disk.power_cut();
    assert!(story.disk.files().contains(&SUCCESSOR_MARK));
    let options = recover_options(None).with_standalone(true);
    let found = recover(&mut story.disk.reopen(), &options).unwrap().unwrap();
    assert_eq!(found.end, durable);

    // A recovery that removes no segment keeps the mark.
    assert!(story.disk.files().contains(&SUCCESSOR_MARK));
}

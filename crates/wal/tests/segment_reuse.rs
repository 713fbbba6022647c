//! Reuse of segment files during appends: old blocks in them never pass for blocks of the log, and
//! a crash at any step loses nothing. The row ids are those of docs/design/recovery.md.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

use std::time::Duration;

use outrigger_sim::internals::SimDisk;
use outrigger_wal::internals::disk::{DiskExt, OpId};
use outrigger_wal::internals::format::{CleanMark, HEADER_BYTES, Kind};
use outrigger_wal::internals::{Log, VerifyOptions, recover, scan_blocks, verify};
use outrigger_wal::{FileId, LogOptions, Lsn, RecoveredLog};

use crate::sweep::Sweep;
use crate::wal_support::{self, Known, SEGMENT, Story, recover_options};

impl Story {
    /// Appends a unique record.
    fn put_bytes(&mut self, len: usize) {
        self.next_body += 1;
        let mut body = self.next_body.to_le_bytes().to_vec();
        body.resize(len.max(8), self.next_body as u8 | 1);
        if let Ok(at) = self.log.appender().append(&body) {
            self.known.push_back(Known { at, body, batch: at.start });
        }
    }

    /// Waits until all blocks are durable. Files may still be renamed.
    fn drain(&mut self) {
        let last = self.known.back().map_or(Lsn::ZERO, |known| known.at.end);
        while !self.log.is_drained() || self.log.durable() < last {
            self.step(Duration::from_micros(100));
        }
    }

    /// Grows the log by this number of bytes, and recycles everything that is durable. Stops at a
    /// crash.
    fn roll(&mut self, bytes: u64, len: usize) {
        let to = self.log.end().saturating_add(bytes);
        while self.log.durable() < to && !self.disk.is_crashed() {
            // Limit the pending bytes to a part of a segment, however fast the disk is.
            if self.log.unwritten_bytes() < SEGMENT / 4 {
                self.put_bytes(len);
            }

            self.step(Duration::from_micros(300));
            if !self.disk.is_crashed() {
                self.delete_below(self.log.durable());
            }
        }
    }
}

/// Recovers the log, and compares it with the appended records.
fn assert_recovered(story: &Story, disk: &mut SimDisk) -> RecoveredLog {
    let durable = story.log.durable();
    let found = recover(disk, &recover_options(story.promised)).unwrap().expect("there is a log");
    assert!(found.end >= durable, "{} is lost, {durable} was durable", found.end);

    let mut known = story.known.iter().skip_while(|known| known.at.start < found.start);
    for block in scan_blocks(disk, found.start).unwrap() {
        let block = block.unwrap();
        if block.kind() != Kind::Data {
            continue;
        }

        for record in block.records().unwrap() {
            let record = record.unwrap();
            let known = known.next().expect("it was appended");
            assert_eq!((known.at.start, known.at.end), (record.lsn, record.end));
            assert!(known.body == record.body, "another record at {}", record.lsn);
        }
    }

    assert!(known.next().is_none_or(|known| known.at.end > durable), "a record is lost");
    assert!(verify(disk, &VerifyOptions::default()).unwrap().is_sound());
    found
}

#[test]
fn recycling_needs_only_a_few_files() {
    let mut story = Story::new(1);
    story.roll(48 * SEGMENT, 50_000);
    // The files are the current segment, the next one, the one at the floor, the reserve, and one
    // more while writes wait at a segment boundary.
    assert!(story.created <= 5, "{} files were created", story.created);
    assert!(story.disk.files().len() <= 7, "{:?}", story.disk.files());
    story.crash();
}

// R6, R10, R29, R30
#[test]
fn crash_during_file_reuse_loses_nothing() {
    crash_while_files_are_reused(Sweep::OneIn(3));
}

#[test]
#[ignore = "slow"]
fn crash_during_file_reuse_loses_nothing_in_full() {
    crash_while_files_are_reused(Sweep::Full);
}

fn crash_while_files_are_reused(sweep: Sweep) {
    let mut crashes = 0;
    for n in (0..).step_by(sweep.step()) {
        let mut story = Story::new(5);
        story.roll(4 * SEGMENT, 90_000);
        story.disk.crash_after(n);
        story.roll(3 * SEGMENT, 90_000);

        let is_over = !story.disk.is_crashed();
        for seed in 0..8 {
            let disk = story.disk.duplicate(n * 8 + seed);
            if seed == 0 {
                disk.kill();
            } else {
                disk.power_cut();
            }

            let mut disk = disk.reopen();
            let found = assert_recovered(&story, &mut disk);

            // After another power cut nothing reappears, even in a reused file.
            disk.power_cut();
            let again = assert_recovered(&story, &mut disk.reopen());
            assert_eq!((again.end, again.hash, again.torn_tail), (found.end, found.hash, None));
            crashes += 1;
        }

        if n % 5 == 0 {
            story.crash();
            story.roll(2 * SEGMENT, 90_000);
            story.crash();
        }

        if is_over {
            break;
        }
    }

    assert!(crashes > sweep.share_of(250), "only {crashes} crashes");
}

// R10
#[test]
fn leftovers_of_old_blocks_are_neither_saved_nor_reported() {
    recover_among_old_blocks(Sweep::OneIn(3));
}

#[test]
#[ignore = "slow"]
fn leftovers_of_old_blocks_are_neither_saved_nor_reported_in_full() {
    recover_among_old_blocks(Sweep::Full);
}

fn recover_among_old_blocks(sweep: Sweep) {
    let mut ends = 0;
    for (seed, old, new) in [(1, 250_000, 30_000), (2, 30_000, 90_000), (3, 250_000, 9_000)] {
        let mut story = Story::new(seed);
        story.roll(6 * SEGMENT, old);
        story.drain();

        let to = story.log.end().saturating_add(SEGMENT + SEGMENT / 2);
        while story.log.end() < to {
            for _ in 0..sweep.step() {
                story.put_bytes(new);
            }
            story.drain();
            let disk = story.disk.duplicate(ends);
            disk.power_cut();

            let mut disk = disk.reopen();
            let report = verify(&mut disk, &VerifyOptions::default()).unwrap();
            assert_eq!((report.tail, report.findings), (None, Vec::new()));

            let found = recover(&mut disk, &recover_options(None)).unwrap().unwrap();
            assert_eq!((found.end, found.torn_tail), (story.log.end(), None));
            ends += 1;
        }
    }

    assert!(ends > sweep.share_of(150), "{ends}");
}

// R4, R10
#[test]
fn torn_block_in_a_reused_file_is_truncated_saved_and_reported() {
    let mut torn = 0;
    for seed in 0..20 {
        let mut story = Story::new(seed);
        story.roll(5 * SEGMENT + SEGMENT / 3, 60_000);
        story.put_bytes(60_000);
        story.drain();

        let last = story.known.back().unwrap().at;
        let disk = story.disk.duplicate(seed);

        // The bit is in the first payload bytes of the last block, which exist with and without
        // compression.
        let mut whole = disk.duplicate(seed).reopen();
        let all = scan_blocks(&mut whole, story.log.start()).unwrap().map(Result::unwrap);
        let data = all.filter(|block| block.kind() == Kind::Data).last();
        let at = data.unwrap().lsn().0 + HEADER_BYTES as u64 + 1;

        disk.kill();
        disk.flip_bit(FileId::Segment(at / SEGMENT), at % SEGMENT, 3);
        let mut disk = disk.reopen();

        // If the log was idle since then, a watermark records that the block was durable. Then this
        // is corruption.
        let Ok(found) = recover(&mut disk, &recover_options(None)) else { continue };

        let found = found.unwrap();
        let saved = found.torn_tail.expect("a block with a corrupt payload is torn");
        assert!(found.end <= last.start);
        assert!(saved.from == found.end);
        assert!(saved.to.0 > at);

        disk.power_cut();
        let again = recover(&mut disk.reopen(), &recover_options(None)).unwrap().unwrap();
        assert_eq!((again.end, again.torn_tail), (found.end, None));
        torn += 1;
    }

    assert!(torn > 5, "{torn}");
}

// R24
#[test]
fn log_can_be_truncated_inside_a_reused_file() {
    truncate_at_block_boundaries(Sweep::OneIn(7));
}

#[test]
#[ignore = "slow"]
fn log_can_be_truncated_inside_a_reused_file_in_full() {
    truncate_at_block_boundaries(Sweep::Full);
}

fn truncate_at_block_boundaries(sweep: Sweep) {
    let mut story = Story::new(4);
    story.roll(6 * SEGMENT, 40_000);
    story.drain();

    let first = story.log.start();
    let ends: Vec<Lsn> = scan_blocks(&mut story.disk.duplicate(0).reopen(), first)
        .unwrap()
        .map(|block| block.unwrap().end())
        .collect();
    assert!(ends.len() > 10);

    for (seed, truncate_at) in (0..).zip(ends).step_by(sweep.step()) {
        let disk = story.disk.duplicate(seed);
        disk.kill();
        let mut disk = disk.reopen();
        let told = recover_options(None).with_truncate_at(Some(truncate_at));
        let found = recover(&mut disk, &told).unwrap().unwrap();
        assert_eq!(
            (found.end, found.truncated.is_some()),
            (truncate_at, truncate_at < story.log.end())
        );

        disk.power_cut();
        let again = recover(&mut disk.reopen(), &recover_options(None)).unwrap().unwrap();
        assert_eq!((again.end, again.hash, again.torn_tail), (truncate_at, found.hash, None));
    }
}

// R27, R29
#[test]
fn cleanly_closed_log_keeps_and_uses_its_spare_files() {
    let mut story = Story::new(3);
    story.roll(8 * SEGMENT, 50_000);
    story.drain();
    story.delete_below(story.log.durable());
    while !story.log.is_idle() {
        story.step(Duration::from_micros(100));
    }
    let mark = CleanMark { log: story.log.id(), end: story.log.end(), hash: story.log.hash() };
    let mut disk = story.disk.reopen();
    let bytes = mark.encode().to_vec().into();
    disk.blocking().replace(FileId::NEW_CLEAN_MARK, FileId::CleanMark, bytes).unwrap();
    disk.power_cut();
    let mut disk = disk.reopen();
    let report = verify(&mut disk, &VerifyOptions::default()).unwrap();
    assert!(report.is_sound());
    assert!(report.clean);
    assert!(report.tail.is_none());
    let found = recover(&mut disk, &recover_options(None)).unwrap().unwrap();
    assert!(found.was_clean);
    assert!(!found.spares.is_empty());
    for spare in &found.spares {
        assert!(disk.files().contains(&FileId::Prepared(*spare)));
    }

    disk.blocking().remove(FileId::CleanMark).unwrap();
    story.handle = disk;
    story.log = Log::new(found, LogOptions::default(), OpId(0));
    story.log.reopen(wal_support::HERE).unwrap();
    let made = story.created;
    story.roll(8 * SEGMENT, 50_000);
    assert_eq!(story.created, made);
    story.crash();
}

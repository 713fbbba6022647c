//! The running log with a failing disk, with a full disk, and while it is idle.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

use std::time::Duration;

use outrigger_sim::internals::OpKind;
use outrigger_wal::internals::format::Kind;
use outrigger_wal::internals::scan_blocks;
use outrigger_wal::{DiskError, Error, FileId, LogOptions, Lsn};

use crate::wal_support::{self, SEGMENT, Story};

impl Story {
    /// Continues until the log has nothing more to do, even later.
    fn settle(&mut self) {
        self.step(Duration::from_micros(100));
        while !self.log.is_idle() || self.log.deadline().is_some() {
            self.step(Duration::from_micros(100));
        }
    }

    fn put(&mut self, len: usize) -> Result<Lsn, Error> {
        let at = self.log.appender().append(&vec![7; len])?;
        self.known.push_back(wal_support::Known { at, body: vec![7; len], batch: at.start });
        Ok(at.end)
    }
}

#[test]
fn a_failed_write_poisons_the_log_for_good() {
    for nth in 1..4 {
        let mut story = Story::new(nth);
        // The first segments exist, so the failing write is one of blocks.
        story.settle();
        story.disk.fail_nth(OpKind::Write, nth);

        let durable = loop {
            let durable = story.log.durable();
            if story.put(5000).is_err() {
                break durable;
            }
            story.step(Duration::from_micros(300));
        };

        let fault = story.log.poison().cloned().expect("the write failed");
        assert!(matches!(fault, DiskError::Failed { .. }), "{fault}");
        for _ in 0..50 {
            // The disk works again, but nothing is retried.
            story.step(Duration::from_millis(1));
            assert_eq!(story.put(10), Err(Error::Poisoned { cause: fault.clone() }));
        }

        assert!(story.log.durable() >= durable && story.log.durable() < story.log.end());
        assert_eq!(story.log.deadline(), None);
        assert_eq!(story.log.reopen(wal_support::HERE), Err(Error::Poisoned { cause: fault }));

        story.crash();
        story.fill(Lsn(100_000));
    }
}

/// Checks that a poisoned log uses the disk no more, and that every call returns the first error.
fn assert_stays_poisoned(mut story: Story, of: &str) {
    let fault = story.log.poison().cloned().unwrap_or_else(|| panic!("{of}: the log is poisoned"));
    assert!(matches!(fault, DiskError::Failed { .. }), "{of}: {fault}");
    let durable = story.log.durable();
    let operations = story.disk.operations();

    for _ in 0..50 {
        story.step(Duration::from_millis(100));
        assert_eq!(story.put(10), Err(Error::Poisoned { cause: fault.clone() }), "{of}");
        story.delete_below(durable);
    }

    assert_eq!(story.disk.operations(), operations, "{of}: an operation was retried");
    assert_eq!(story.log.deadline(), None);
    story.crash();
    story.fill(durable.saturating_add(100_000));
}

#[test]
fn error_while_creating_a_segment_poisons_the_log() {
    // The creation and the rename fail, then the sync of the file and of the directory. A sync that
    // failed once proves nothing when it succeeds the next time. Blocks after it would be written
    // without being safe.
    for (kind, nth) in [(OpKind::Name, 1), (OpKind::Name, 2), (OpKind::Sync, 1), (OpKind::Sync, 2)]
    {
        let mut story = Story::new(nth);
        story.settle();
        story.disk.fail_nth(kind, nth);

        while story.log.poison().is_none() && story.log.durable() < Lsn(4 * SEGMENT) {
            story.put(100_000).expect("nothing has failed yet");
            story.settle();
        }
        assert_stays_poisoned(story, &format!("{kind:?} {nth}"));
    }
}

#[test]
fn error_while_recycling_a_segment_poisons_the_log() {
    // The rename fails, the sync of the directory, or the write of the block that marks the file as
    // old.
    for kind in [OpKind::Name, OpKind::Sync, OpKind::Write] {
        let mut story = Story::new(7);
        story.fill(Lsn(3 * SEGMENT));
        story.settle();
        story.disk.fail_nth(kind, 1);
        story.delete_below(Lsn(2 * SEGMENT));

        while story.log.is_busy() {
            story.step(Duration::from_micros(100));
        }
        assert_stays_poisoned(story, &format!("{kind:?}"));
    }
}

#[test]
fn full_disk_pauses_writes_between_segments() {
    let mut story = Story::new(1);
    story.settle();
    // Two segments and the reserve exist, and there is no space for a third segment.
    let files = story.disk.files();
    story.disk.set_capacity(Some(story.disk.used_bytes() + SEGMENT / 2));
    let mut waiting = Lsn::ZERO;
    while waiting < Lsn(2 * SEGMENT + SEGMENT / 4) {
        waiting = story.put(50_000).expect("appends are accepted until too much is pending");
        story.step(Duration::from_micros(200));
    }
    for _ in 0..30 {
        story.step(Duration::from_millis(100));
    }
    assert!(matches!(story.log.space_fault(), Some(DiskError::NoSpace { .. })));
    assert_eq!(story.log.poison(), None);
    // The partial file of the next segment takes no space from others. The store may need that
    // space before the log can be recycled.
    while story.log.is_busy() {
        story.step(Duration::from_micros(100));
    }
    assert_eq!(story.disk.files(), files);
    assert!(story.log.durable() <= Lsn(2 * SEGMENT) && story.log.durable() > Lsn(SEGMENT));
    // Existing blocks can be read meanwhile.
    assert!(story.log.fetch(Lsn::ZERO, 100_000).is_ok());

    story.disk.set_capacity(None);
    story.step(Duration::from_secs(1));
    story.settle();
    assert!(story.log.durable() >= waiting);
    assert_eq!(story.log.space_fault(), None);
    story.crash();
}

// R33
#[test]
fn a_log_that_has_filled_its_disk_recovers_and_recycles_after_a_crash() {
    let options = wal_support::recover_options(None).with_standalone(true);
    let mut unsaved_tails = 0;

    for seed in 0..12 {
        let mut story = Story::new(seed);
        story.disk.set_capacity(Some(4 * SEGMENT + seed * 4096));
        while story.log.space_fault().is_none() {
            story.put(50_000).unwrap();
            story.step(Duration::from_micros(100));
        }

        // Recovery is interrupted too, so that it finds its own leftovers on the disk.
        let durable = story.log.durable();
        story.disk.power_cut();
        story.disk.crash_after(10 + 3 * seed);
        drop(outrigger_wal::internals::recover(&mut story.disk.reopen(), &options));
        story.disk.kill();

        story.handle = story.disk.reopen();
        let recovered = outrigger_wal::internals::recover(&mut story.handle, &options);
        let recovered = recovered.unwrap_or_else(|error| panic!("seed {seed}: {error}")).unwrap();
        unsaved_tails += u32::from(recovered.torn_tail.is_some_and(|torn| torn.file.is_none()));
        story.go_on(recovered, durable);

        while story.log.durable() < Lsn(6 * SEGMENT) {
            assert!(story.now.0 < 60_000_000, "seed {seed}: the log stays paused");
            story.delete_below(story.log.durable());
            if story.log.space_fault().is_none() {
                story.put(200_000).unwrap();
            }
            story.step(Duration::from_millis(5));
        }
    }

    assert!(unsaved_tails > 0, "every torn tail had room");
}

#[test]
fn appends_are_refused_while_too_much_is_pending() {
    let mut story = Story::new(3);
    story.settle();
    let limit = LogOptions::default().max_pending_bytes;
    let pending = |story: &Story| story.log.appender().end().since(story.log.durable());
    while pending(&story) <= limit {
        story.put(60_000).expect("the limit is not exceeded yet");
    }

    let full = story.put(1).expect_err("the limit is exceeded");
    assert_eq!(full, Error::Full { pending: pending(&story), limit });
    assert!(full.is_retryable());

    story.settle();
    story.put(60_000).expect("the pending records are durable");
    story.settle();
    story.crash();
}

#[test]
fn a_record_of_the_limit_fits_and_one_byte_more_is_refused() {
    let mut story = Story::new(4);
    let limit = story.log.appender().max_record_bytes();
    assert_eq!(u64::from(limit), SEGMENT / 4);

    let len = usize::try_from(limit).unwrap();
    // The record fits at each position in a segment, even after a Pad.
    for _ in 0..20 {
        story.put(len).expect("the limit is allowed");
        let end = story.put(0).expect("an empty record is legal");
        let refused = story.put(len + 1).unwrap_err();
        assert_eq!(
            refused,
            Error::RecordTooLarge { found: u64::from(limit) + 1, limit: u64::from(limit) }
        );
        assert!(refused.to_string().contains("262144"), "{refused}");

        let half = vec![1; len / 2];
        let batch: [&[u8]; 3] = [&half, &half, b""];

        // The bodies alone would fit, so the message names the size with the framing.
        let refused = story.log.appender().append_batch(&batch).unwrap_err();
        let Error::RecordTooLarge { found, limit: most } = refused else {
            panic!("expected a refusal, not: {refused}");
        };

        assert_eq!((found, most), (u64::from(limit) + 4 + 4 + 2, u64::from(limit) + 4));
        assert!(refused.to_string().contains("with its framing"), "{refused}");
        assert!(story.log.appender().append_batch(&[]).is_err());
        assert_eq!(story.log.appender().end(), end);
        story.settle();
    }

    story.crash();
    assert_eq!(story.known.len(), 40);
}

#[test]
fn a_pad_fills_a_segment_whose_rest_is_too_small() {
    let mut story = Story::new(5);
    story.fill(Lsn(3 * SEGMENT));
    story.settle();

    let found: Vec<_> =
        scan_blocks(&mut story.handle, Lsn::ZERO).unwrap().map(Result::unwrap).collect();
    let pads: Vec<_> = found.iter().filter(|block| block.kind() == Kind::Pad).collect();
    assert!(pads.len() >= 2);
    assert!(pads.iter().all(|pad| pad.end().0.is_multiple_of(SEGMENT)));
    assert!(found.iter().all(|block| {
        block.lsn().0.is_multiple_of(SEGMENT) == (block.kind() == Kind::SegmentHead)
    }));
}

/// An idle log seals one watermark and no more, however long it is idle. The watermark records that
/// the last acknowledged record was durable.
#[test]
fn idle_log_seals_a_watermark_that_covers_the_last_acked_block() {
    let mut story = Story::new(6);
    let acked = story.put(100).unwrap();
    for _ in 0..100 {
        story.step(Duration::from_millis(1));
    }
    let quiet = story.log.end();
    assert_eq!(story.log.deadline(), None);
    for _ in 0..100 {
        story.step(Duration::from_millis(1));
    }
    assert_eq!(story.log.end(), quiet, "one watermark a quiet period");
    let last = scan_blocks(&mut story.handle, Lsn::ZERO).unwrap().last().unwrap().unwrap();
    assert_eq!(last.kind(), Kind::Watermark);
    assert!(last.durable() >= acked);

    // So a flipped bit in that record is corruption, and is not truncated as a torn tail.
    story.disk.kill();
    assert!(story.disk.flip_bit(FileId::Segment(0), acked.0 - 1, 3));
    let options = wal_support::recover_options(None);
    let refused =
        outrigger_wal::internals::recover(&mut story.disk.reopen(), &options).unwrap_err();
    assert!(refused.is_corruption(), "{refused}");
}

//! What a bulk load costs a log with small segments, counted on the simulated disk, and what a power
//! cut leaves of it.

use std::collections::BTreeSet;

use outrigger_sim::internals::{SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{Disk, DiskOp, OpId};
use outrigger_wal::internals::{CreateOptions, Log, VerifyOptions, create, recover, verify};
use outrigger_wal::{Epoch, FileId, LogOptions, Lsn, Micros};

use crate::wal_support::{HERE, LOG, SEGMENT, SHARD, recover_options};

struct Load {
    disk: SimDisk,
    log: Log,
    now: Micros,
    retained_bytes: u64,
    floor: Lsn,
    /// The load appends records of `record_bytes` while less than this is not durable.
    backlog_bytes: u64,
    record_bytes: usize,
    counts: Counts,
}

#[derive(Default, Debug)]
struct Counts {
    appended_bytes: u64,
    written_bytes: u64,
    preallocated_bytes: u64,
    directory_syncs: u64,
    unaligned_parts: usize,
    writes: u64,
    /// The writes that went further than any write before them.
    extending_writes: u64,
    furthest: u64,
}

impl Load {
    fn new(seed: u64, retained_bytes: u64) -> Self {
        let mut disk = SimDisk::new(SimDiskOptions::new(seed));
        create(&mut disk, &CreateOptions::new(LOG, SHARD, SEGMENT)).unwrap();

        // A write takes its time here too, or the zeros would never fall behind.
        let mut latency = SimDiskOptions::new(seed).latency;
        latency.write_micros = latency.sync_micros.clone();
        disk.set_latency(latency);

        let mut options = LogOptions::default();
        options.spare_segments = 16;
        let recovered = recover(&mut disk, &recover_options(None)).unwrap().unwrap();
        let mut log = Log::new(recovered, options, OpId(0));
        log.begin_epoch(Epoch { number: 1, nonce: 1 }, HERE).unwrap();

        Self {
            disk,
            log,
            now: Micros(0),
            retained_bytes,
            floor: Lsn::ZERO,
            backlog_bytes: 3 * SEGMENT,
            record_bytes: 16_000,
            counts: Counts::default(),
        }
    }

    /// Runs until the next completion. Returns whether it has started a sync of the directory.
    fn step(&mut self) -> bool {
        let next = self.disk.next_due().into_iter().chain(self.log.deadline()).min();
        self.now = self.now.max(next.unwrap_or_default());
        self.disk.advance(self.now);

        let mut done = Vec::new();
        let mut out = Vec::new();
        self.disk.reap(None, &mut done);
        for (op, result) in done {
            assert!(self.log.complete(self.now, op, &result, &mut out));
        }

        while self.log.appender().end().since(self.log.durable()) < self.backlog_bytes {
            let _range = self.log.appender().append(&vec![7; self.record_bytes]).unwrap();
            self.counts.appended_bytes += self.record_bytes as u64;
        }
        self.floor = Lsn(self.log.durable().0.saturating_sub(self.retained_bytes));
        self.log.recycle_below(self.floor, &mut out);
        self.log.poll(self.now, &mut Vec::new(), &mut out);
        assert_eq!(self.log.poison(), None);

        let syncs_before = self.counts.directory_syncs;
        for (op, io) in out {
            self.counts.add(&io);
            self.disk.submit(op, io);
        }
        self.counts.directory_syncs > syncs_before
    }

    /// Runs a bulk load, and goes on with small records in the segments that it has allocated.
    fn after_bulk_load(seed: u64, backlog_bytes: u64) -> Self {
        let mut load = Self::new(seed, u64::MAX);
        load.write_segments(2);

        load.backlog_bytes = backlog_bytes;
        load.record_bytes = 100;
        let end = load.log.appender().end();
        while load.log.durable() < end {
            load.step();
        }
        load.counts = Counts::default();
        load
    }

    fn write_segments(&mut self, segments: u64) -> Counts {
        let end = self.log.durable().saturating_add(segments * SEGMENT);
        while self.log.durable() < end {
            self.step();
        }
        std::mem::take(&mut self.counts)
    }
}

impl Counts {
    fn add(&mut self, io: &DiskOp) {
        match io {
            DiskOp::Write { file: FileId::Segment(segment), at, parts, .. } => {
                let len = parts.iter().map(|part| part.len() as u64).sum::<u64>();
                let end = segment * SEGMENT + at + len;
                self.writes += 1;
                self.extending_writes += u64::from(end > self.furthest);
                self.furthest = self.furthest.max(end);
                self.written_bytes += len;
                self.unaligned_parts +=
                    parts.iter().filter(|part| part.as_ptr().addr() % 4096 != 0).count();
            }
            DiskOp::Zero { len, .. } => self.preallocated_bytes += len,
            DiskOp::SyncDir(_) => self.directory_syncs += 1,
            _ => {}
        }
    }
}

#[test]
fn a_growing_log_writes_each_byte_once_and_from_aligned_memory() {
    let mut load = Load::new(1, u64::MAX);
    load.write_segments(2);

    let counts = load.write_segments(32);
    let all_bytes = counts.written_bytes + counts.preallocated_bytes;
    assert!(all_bytes < counts.appended_bytes * 12 / 10, "{counts:?}");
    assert_eq!(counts.unaligned_parts, 0);
}

#[test]
fn small_commits_after_a_bulk_load_overwrite_zeros() {
    let counts = Load::after_bulk_load(1, 1).write_segments(1);

    assert!(counts.extending_writes < counts.writes / 8, "{counts:?}");
    assert!(counts.written_bytes < 2 * SEGMENT + SEGMENT / 2, "{counts:?}");
    assert_eq!(counts.unaligned_parts, 0);
}

#[test]
fn zeros_after_a_bulk_load_never_erase_a_commit() {
    let mut load = Load::after_bulk_load(1, 0);
    let mut power_cuts = 0;

    for seed in 0..400 {
        // A record for each step keeps several writes in flight.
        let _range = load.log.appender().append(&[7; 100]).unwrap();
        let before = load.counts.furthest;
        load.step();

        let has_zeros = load.counts.furthest > before.max(load.log.end().0);
        if has_zeros || seed % 100 == 99 {
            let disk = load.disk.duplicate(seed);
            disk.power_cut();
            let found = recover(&mut disk.reopen(), &recover_options(None)).unwrap().unwrap();
            assert!(found.end >= load.log.durable(), "seed {seed}");
            power_cuts += u32::from(has_zeros);
        }
    }

    assert!(power_cuts >= 2, "{power_cuts} power cuts hit a write with zeros");
}

#[test]
fn reused_segments_share_the_syncs_of_their_directory() {
    let mut load = Load::new(1, SEGMENT);
    load.write_segments(64);

    // One by one, they would take 128.
    let counts = load.write_segments(64);
    assert!(counts.directory_syncs <= 32, "{counts:?}");
}

#[test]
fn a_bulk_load_waits_for_space_on_a_full_disk() {
    let mut load = Load::new(1, u64::MAX);
    load.disk.set_capacity(Some(8 * SEGMENT + SEGMENT / 2));
    load.write_segments(8);
    while load.log.space_fault().is_none() {
        load.step();
    }

    load.disk.set_capacity(None);
    load.write_segments(4);
    assert_eq!(load.log.space_fault(), None);
}

#[test]
fn a_power_cut_within_a_batch_of_renames_loses_nothing() {
    let mut has_gap_before_log = false;
    let mut has_gap_after_log = false;

    let mut load = Load::new(1, SEGMENT);
    for seed in 0..40 {
        while !load.step() {}
        let disk = load.disk.duplicate(seed);
        disk.power_cut();

        let segments = segments_of(&disk);
        for after_gap in segments.iter().skip(1).filter(|number| !segments.contains(&(*number - 1)))
        {
            has_gap_before_log |= after_gap * SEGMENT <= load.floor.0;
            has_gap_after_log |= after_gap * SEGMENT > load.floor.0;
        }

        let mut disk = disk.reopen();
        let options = recover_options(None).with_retain_from(load.floor);
        let found = recover(&mut disk, &options).unwrap().unwrap();
        assert!(found.start <= load.floor && found.end >= load.log.durable(), "seed {seed}");
        assert!(verify(&mut disk, &VerifyOptions::default()).unwrap().is_sound(), "seed {seed}");
    }

    assert!(has_gap_before_log && has_gap_after_log);
}

fn segments_of(disk: &SimDisk) -> BTreeSet<u64> {
    let number = |file| if let FileId::Segment(number) = file { Some(number) } else { None };
    disk.files().into_iter().filter_map(number).collect()
}

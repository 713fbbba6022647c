//! Memory use of a log while its disk is stalled: it stays within the configured limits.
//!
//! The allocator counts the memory, in a process of its own.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::cast_possible_truncation,
    reason = "a test fails by panicking"
)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

use outrigger_wal::internals::disk::{Disk, DiskOp, MemoryDisk, OpId};
use outrigger_wal::internals::{CreateOptions, Log, RecoverOptions, create, recover};
use outrigger_wal::{Epoch, Error, FileId, InstanceId, LogId, LogOptions, Micros, ShardId};
use parking_lot::Mutex;

/// The system allocator, which also counts the current and the highest memory use.
struct CountingAllocator;

static IN_USE: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every request is passed to `System` unchanged, and counting allocates nothing.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let now = IN_USE.fetch_add(used_bytes(layout), Ordering::Relaxed) + used_bytes(layout);
        PEAK.fetch_max(now, Ordering::Relaxed);
        // SAFETY: the caller fulfils the contract of `alloc`, which is that of `System`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        IN_USE.fetch_sub(used_bytes(layout), Ordering::Relaxed);
        // SAFETY: `at` came from `System` with this layout.
        unsafe { System.dealloc(at, layout) }
    }
}

/// A pooled buffer of 4 MiB reserves 2 MiB more of address space for its alignment, and never touches it.
const fn used_bytes(layout: Layout) -> usize {
    if layout.size() == 6 << 20 { 4 << 20 } else { layout.size() }
}

#[global_allocator]
static COUNTING: CountingAllocator = CountingAllocator;

/// Memory beside the pending records and the tail. It holds the buffer in which blocks are built,
/// the rest of the oldest block's buffer, and the lists of blocks.
const OVERHEAD_BYTES: usize = 7 << 20;

const SEGMENT: u64 = 64 << 20;

/// A running log whose block writes are held until the test completes them.
struct StalledLog {
    log: Log,
    disk: MemoryDisk,
    held_writes: Vec<(OpId, DiskOp)>,
    ios: Vec<(OpId, DiskOp)>,
    now: u64,
}

impl StalledLog {
    fn new(options: LogOptions) -> Self {
        let mut disk = MemoryDisk::new();
        let log = LogId(7);
        let shard = ShardId(0);
        let segment_bytes = SEGMENT;
        create(&mut disk, &CreateOptions::new(log, shard, segment_bytes)).unwrap();

        let known = RecoverOptions::default()
            .with_log(Some(log))
            .with_shard(Some(shard))
            .with_segment_bytes(Some(segment_bytes));

        let recovered = recover(&mut disk, &known).unwrap().unwrap();
        let mut log = Log::new(recovered, options, OpId(0));
        log.begin_epoch(Epoch { number: 1, nonce: 1 }, InstanceId(1)).unwrap();

        let mut stalled = Self { log, disk, held_writes: Vec::new(), ios: Vec::new(), now: 0 };
        for _ in 0..10 {
            stalled.step();
        }
        stalled
    }

    fn step(&mut self) {
        self.now += 1;
        let mut sealed = Vec::new();
        self.log.poll(Micros(self.now), &mut sealed, &mut self.ios);

        for (op, io) in std::mem::take(&mut self.ios) {
            if matches!(io, DiskOp::Write { file: FileId::Segment(_), .. }) {
                self.held_writes.push((op, io));
            } else {
                self.disk.submit(op, io);
            }
        }

        let mut done = Vec::new();
        self.disk.reap(None, &mut done);
        for (op, result) in done {
            self.log.complete(Micros(self.now), op, &result, &mut self.ios);
        }
    }

    /// Completes the oldest write and frees its bytes.
    fn complete_oldest_write(&mut self) {
        if !self.held_writes.is_empty() {
            let (op, _) = self.held_writes.remove(0);
            self.log.complete(
                Micros(self.now),
                op,
                &Ok(outrigger_wal::internals::disk::DiskOutput::Done),
                &mut self.ios,
            );
        }
    }
}

/// Returns the highest memory use while producers append records of this length to a log with a
/// stalled disk. After a while, one write completes for each refused append, so that the log
/// continues at its limit.
fn peak_memory(options: &LogOptions, len: usize) -> usize {
    let body = vec![7; len];
    let mut stalled = StalledLog::new(options.clone());
    let before = IN_USE.load(Ordering::Relaxed);
    PEAK.store(before, Ordering::Relaxed);

    let mut taken = 0_u64;
    let mut refused = 0;
    while refused < 150 {
        match stalled.log.appender().append(&body) {
            Ok(_) => taken += 1,
            Err(Error::Full { limit, .. }) => {
                assert_eq!(limit, options.max_pending_bytes);
                refused += 1;
                if refused > 50 {
                    stalled.complete_oldest_write();
                }
                stalled.step();
            }
            Err(error) => panic!("{error}"),
        }

        if taken.is_multiple_of(64) || len > 10_000 {
            stalled.step();
        }
    }

    assert!(taken * (len as u64 + 2) >= options.max_pending_bytes / 2, "only {taken} of {len}");
    PEAK.load(Ordering::Relaxed) - before
}

#[test]
fn memory_use_stays_within_the_configured_limits() {
    assert_within_limits(&[
        4_000,
        70_000,
        210_000,
        270_000,
        600_000,
        1_100_000,
        5_000_000,
        16 << 20,
    ]);
}

/// It takes millions of these records to reach the limits.
#[test]
#[ignore = "slow"]
fn memory_use_stays_within_the_configured_limits_with_tiny_records() {
    assert_within_limits(&[10, 100]);
}

fn assert_within_limits(record_lengths: &[usize]) {
    // The allocator counts for the whole process, so only one test may measure at a time.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();

    let mut over = Vec::new();
    for (max_pending, tail) in [(16 << 20, 8 << 20), (4 << 20, 0)] {
        for &len in record_lengths {
            let mut options = LogOptions::default();
            options.standalone = true;
            options.max_pending_bytes = max_pending;
            options.tail_bytes = tail;

            // Blocks share buffers, of which a quarter may stay empty. One record more than the
            // limit is accepted. The buffer of the last large record exists until the next one has
            // its own.
            let allowed = (max_pending + tail) as usize / 3 * 4 + 2 * len + OVERHEAD_BYTES;
            let peak = peak_memory(&options, len);
            if peak > allowed {
                over.push(format!("records of {len}: {peak} bytes, {allowed} are allowed"));
            }
        }
    }

    assert!(over.is_empty(), "{over:#?}");
}

//! Tests that step through the creation, renaming and reuse of segment files, one disk operation at
//! a time.

use super::*;
use crate::disk::{Dir, FileId};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 64 * MIB;

/// Segments whose operations are completed one by one and recorded.
struct Harness {
    segments: Segments,
    now: Micros,
    next: u64,
    pending_ops: Vec<(OpId, DiskOp)>,
    /// Completed operations, in order.
    completed_ops: Vec<String>,
}

impl Harness {
    fn new(ready: Range<u64>, max_spares: usize) -> Self {
        let options = LogOptions { spare_segments: max_spares, ..LogOptions::default() };
        let segments = Segments::new(LogId(7), SIZE, ready, [], &options);
        Self {
            segments,
            now: Micros(0),
            next: 0,
            pending_ops: Vec::new(),
            completed_ops: Vec::new(),
        }
    }

    fn prepare(&mut self, end: u64) {
        let next = &mut self.next;
        let op = || {
            *next += 1;
            OpId(*next)
        };
        self.segments.prepare(self.now, end / SIZE, Lsn(end), op, &mut self.pending_ops);
    }

    fn retire_below(&mut self, first: u64) {
        let next = &mut self.next;
        let op = || {
            *next += 1;
            OpId(*next)
        };
        self.segments.retire_below(first, op, &mut self.pending_ops);
    }

    /// Completes the oldest pending operation and records it. Returns `false` if there is none.
    fn complete(&mut self, result: Result<DiskOutput, DiskError>) -> bool {
        if self.pending_ops.is_empty() {
            return false;
        }

        let (op, io) = self.pending_ops.remove(0);
        self.completed_ops.push(describe(&io));
        let next = &mut self.next;
        let op_of = || {
            *next += 1;
            OpId(*next)
        };
        let taken = self.segments.complete(self.now, op, &result, op_of, &mut self.pending_ops);
        assert!(taken.expect("the segments started this operation").is_ok());
        true
    }

    /// Continues until no operation is pending.
    fn settle(&mut self, end: u64) {
        self.prepare(end);
        while self.complete(Ok(DiskOutput::Done)) {
            self.prepare(end);
        }
    }

    fn zeros(&self) -> usize {
        self.completed_ops.iter().filter(|name| name.starts_with("zero")).count()
    }
}

fn describe(io: &DiskOp) -> String {
    match io {
        DiskOp::Create(file) => format!("create {file}"),
        DiskOp::Zero { file, .. } => format!("zero {file}"),
        DiskOp::Allocate { file, .. } => format!("allocate {file}"),
        DiskOp::Sync(file) => format!("sync {file}"),
        DiskOp::Rename(from, to) => format!("{from} -> {to}"),
        DiskOp::SyncDir(Dir::Log) => "sync directory".to_owned(),
        DiskOp::Remove(file) => format!("remove {file}"),
        DiskOp::Write { file, at, dsync: true, .. } if *at == SIZE - 4096 => {
            format!("stamp {file}")
        }
        other => panic!("unexpected operation: {other:?}"),
    }
}

fn full() -> DiskError {
    DiskError::NoSpace { file: "it".to_owned(), operation: "write" }
}

fn broken() -> DiskError {
    DiskError::Failed { file: "it".to_owned(), operation: "write", cause: "broken".to_owned() }
}

#[test]
fn shared_space_is_overwritten_before_it_takes_blocks_and_waits_for_room() {
    let end = SIZE + MIB;
    let shared = BTreeMap::from([(0, SIZE), (1, 3 * MIB - 100)]);
    let mut harness = Harness::new(0..2, 2);
    harness.segments = harness.segments.with_shared(&shared, Lsn(end));

    // The zeros start at the end of the log, and no new file takes their room.
    harness.prepare(end);
    let file = FileId::Segment(1);
    assert!(matches!(harness.pending_ops[..], [(_, DiskOp::Zero { at: MIB, len: MIB, .. })]));
    harness.complete(Err(full()));
    harness.settle(end);
    assert_eq!(harness.segments.fault(), Some(&full()));
    assert!(!harness.segments.is_ready(1));

    // A shared file is deleted, because it would bring its shared space along.
    harness.completed_ops.clear();
    harness.retire_below(1);
    harness.settle(end);
    assert_eq!(
        harness.completed_ops,
        [format!("remove {}", FileId::Segment(0)), "sync directory".to_owned()]
    );

    harness.completed_ops.clear();
    harness.now = harness.segments.deadline().expect("the zeros are retried");
    harness.settle(end);
    let expected = [format!("zero {file}"), format!("zero {file}"), format!("sync {file}")];
    assert_eq!(harness.completed_ops[..3], expected);
    assert!(harness.segments.is_ready(1));
    assert_eq!(harness.segments.fault(), None);
}

fn standalone(ready: Range<u64>) -> Harness {
    let options = LogOptions { standalone: true, ..LogOptions::default() };
    let mut harness = Harness::new(0..0, 2);
    harness.segments = Segments::new(LogId(7), SIZE, ready, [0], &options);
    harness
}

#[test]
fn a_standalone_log_completes_a_segment_only_when_the_next_one_is_durable() {
    let mut harness = standalone(0..1);
    assert!(!harness.segments.may_write(0, Lsn(4096)), "the mark comes first");
    harness.settle(4096);
    assert!(harness.segments.may_write(0, Lsn(SIZE - 4096)));

    while !harness.segments.is_ready(1) {
        assert!(!harness.segments.may_write(0, Lsn(SIZE)));
        harness.prepare(SIZE - 4096);
        assert!(harness.complete(Ok(DiskOutput::Done)));
    }
    assert!(harness.segments.may_write(0, Lsn(SIZE)));
}

#[test]
fn the_successor_mark_waits_for_the_segment_in_which_the_log_ends() {
    let mut harness = standalone(0..1);
    harness.settle(SIZE);

    let position = |op: String| harness.completed_ops.iter().position(|other| *other == op);
    let linked = position(format!("{} -> {}", FileId::Prepared(1), FileId::Segment(1)));
    let synced = position("sync directory".to_owned());
    let marked = position(format!("create {}", FileId::SUCCESSOR_MARK));
    assert!(linked.is_some() && linked < synced && synced < marked, "{:?}", harness.completed_ops);
}

#[test]
fn a_log_without_room_for_the_successor_mark_is_written_and_gets_it_with_the_next_segment() {
    let mut harness = standalone(0..2);
    harness.prepare(4096);
    harness.complete(Err(full()));
    harness.settle(4096);
    assert!(harness.segments.may_write(0, Lsn(8192)));
    assert_eq!(harness.segments.fault(), None);

    harness.completed_ops.clear();
    harness.retire_below(1);
    harness.settle(SIZE + 4096);
    assert!(harness.completed_ops.contains(&format!("create {}", FileId::SUCCESSOR_MARK)));
    assert!(harness.segments.may_write(1, Lsn(2 * SIZE)));
}

#[test]
fn retired_file_is_reused_only_after_its_renames_are_durable() {
    let mut harness = Harness::new(0..4, 2);
    harness.retire_below(1);
    harness.settle(3 * SIZE + 1);
    let old = FileId::Segment(0);
    let kept = FileId::Prepared(0);
    let new = FileId::Segment(4);
    let steps = [
        format!("{old} -> {kept}"),
        "sync directory".to_owned(),
        format!("stamp {kept}"),
        format!("{kept} -> {new}"),
        "sync directory".to_owned(),
    ];
    assert_eq!(harness.completed_ops, steps);
    assert!(harness.segments.is_ready(4));
    assert!(harness.segments.is_idle());

    // The log does not write until the name is durable.
    let mut harness = Harness::new(0..4, 2);
    harness.retire_below(1);
    harness.prepare(3 * SIZE + 1);
    for _ in steps {
        assert!(!harness.segments.is_ready(4));
        assert!(!harness.segments.is_idle());
        harness.complete(Ok(DiskOutput::Done));
    }
    assert!(harness.segments.is_ready(4));
}

#[test]
fn surplus_segments_are_removed_in_order_and_durably() {
    for (max_spares, kept) in [(0, 0), (1, 1), (2, 2), (9, 5)] {
        let mut harness = Harness::new(0..8, max_spares);
        harness.prepare(5 * SIZE + 1);
        harness.retire_below(5);
        harness.settle(5 * SIZE + 1);

        let spares = (0..kept).map(|n| {
            let old = FileId::Segment(n);
            let kept = FileId::Prepared(u32::try_from(n).unwrap());
            vec![format!("{old} -> {kept}"), "sync directory".to_owned(), format!("stamp {kept}")]
        });

        let gone = (kept..5)
            .map(|n| vec![format!("remove {}", FileId::Segment(n)), "sync directory".to_owned()]);
        assert_eq!(harness.completed_ops, spares.chain(gone).flatten().collect::<Vec<_>>());
        assert_eq!(harness.segments.spares.len() as u64, kept);
    }
}

#[test]
fn only_a_full_disk_is_retried() {
    for fault in [broken(), full()] {
        for step in 0..5 {
            let mut harness = Harness::new(0..4, 2);
            harness.retire_below(1);
            for _ in 0..step {
                harness.prepare(3 * SIZE + 1);
                harness.complete(Ok(DiskOutput::Done));
            }

            let (op, io) = harness.pending_ops.remove(0);
            let mut out = Vec::new();
            let next = || OpId(1_000);
            let result = Err(fault.clone());
            let told = harness.segments.complete(harness.now, op, &result, next, &mut out).unwrap();

            // A rename is retried after the disk was full. A sync or a write is not, whatever its
            // error.
            let is_retried = fault == full() && matches!(io, DiskOp::Rename(..));
            assert_eq!(told.is_ok(), is_retried, "{fault} at {io:?}");
            assert!(out.is_empty());

            if is_retried {
                harness.now = harness.segments.deadline().expect("a retry is scheduled");
                harness.settle(3 * SIZE + 1);
                assert!(harness.segments.is_ready(4), "after {io:?}");
                assert_eq!(harness.zeros(), 0);
            }
        }
    }
}

#[test]
fn preallocation_is_paced_and_finishes_in_time() {
    let mut harness = Harness::new(0..1, 2);
    let mut whole_at = None;
    let mut filled = 0;
    for page in 1..SIZE / 4096 {
        let end = page * 4096;
        harness.prepare(end);
        assert!(harness.pending_ops.len() <= 1, "one operation at a time");

        if let Some((_, DiskOp::Zero { at, len, .. })) = harness.pending_ops.first() {
            assert!(*at == filled, "{len} bytes at {at}, after {filled}");
            assert!(*len <= 32 << 10, "{len} bytes at {at}, after {filled}");
            filled += len;
        }

        harness.complete(Ok(DiskOutput::Done));
        assert!(filled <= 2 * end + (512 << 10), "{filled} bytes of zeros for {end} of log");
        if harness.segments.is_ready(1) {
            whole_at.get_or_insert(end);
        }
    }

    let whole_at = whole_at.expect("the next segment is ready before it is needed");
    assert_eq!(filled, SIZE);
    assert!(whole_at < SIZE * 3 / 4, "{whole_at}");
}

#[test]
fn preallocation_runs_at_full_speed_when_the_log_needs_the_file() {
    // The log was opened near the end of a segment, at its end, and far after it because the disk
    // was full.
    for end in [SIZE - 3 * MIB, SIZE, SIZE + 4096] {
        let mut harness = Harness::new(0..1, 2);
        // Neither the time nor the log advances.
        harness.settle(end);
        assert!(harness.segments.is_ready(1), "{end}");
    }
}

#[test]
fn a_log_that_outruns_the_zeros_writes_none() {
    let mut harness = Harness::new(0..1, 2);
    for end in (0..4 * SIZE).step_by(1 << 20) {
        assert!(harness.segments.is_ready(end / SIZE), "the log waits at {end}");
        harness.prepare(end);
        harness.complete(Ok(DiskOutput::Done));
    }

    assert_eq!(harness.zeros(), 0);
    let steps =
        ["create", "allocate", "sync"].map(|step| format!("{step} {}", FileId::Prepared(0)));
    assert_eq!(harness.completed_ops[..3], steps);
}

#[test]
fn small_commits_keep_their_zeros_despite_a_large_record() {
    let mut harness = Harness::new(0..1, 2);
    for end in (0..2 * MIB).chain(3 * MIB..SIZE).step_by(4096) {
        harness.settle(end);
    }

    assert!(harness.segments.is_ready(1));
    assert!(!harness.completed_ops.iter().any(|op| op.starts_with("allocate")));
}

#[test]
fn an_allocation_on_a_full_disk_is_given_back_and_retried() {
    let mut harness = Harness::new(0..1, 2);
    for result in [Ok(DiskOutput::Done), Err(full())] {
        harness.prepare(SIZE);
        harness.complete(result);
    }
    harness.settle(SIZE);

    let steps =
        ["create", "allocate", "remove"].map(|step| format!("{step} {}", FileId::Prepared(0)));
    assert_eq!(harness.completed_ops, steps);
    assert_eq!(harness.segments.fault(), Some(&full()));

    harness.now = harness.segments.deadline().expect("a retry is scheduled");
    harness.settle(SIZE);
    assert!(harness.segments.is_ready(1));
}

#[test]
fn idle_log_still_gets_its_next_segment() {
    let mut harness = Harness::new(0..1, 2);
    let mut waits = 0;
    loop {
        harness.settle(8192);
        let Some(at) = harness.segments.deadline() else { break };
        assert!(at > harness.now, "the deadline does not advance");
        harness.now = at;
        waits += 1;
    }

    assert!(harness.segments.is_ready(1));
    assert!((200..300).contains(&waits), "{waits} waits");
}

#[test]
fn full_disk_removes_the_partial_file_and_reuses_a_retired_one() {
    let mut harness = Harness::new(0..2, 2);
    let end = 2 * SIZE - 4096;
    harness.prepare(end);
    harness.complete(Ok(DiskOutput::Done));
    harness.prepare(end);
    harness.complete(Err(full()));
    assert_eq!(harness.segments.fault(), Some(&full()));
    harness.settle(end);
    assert_eq!(harness.completed_ops.last().unwrap(), &format!("remove {}", FileId::Prepared(0)));
    let retry = harness.segments.deadline().expect("a retry is scheduled");
    assert!(retry > harness.now);

    harness.retire_below(1);
    harness.settle(end);
    assert!(harness.segments.is_ready(2));
    assert_eq!((harness.segments.fault(), harness.zeros()), (None, 1));
}

#[test]
fn spare_files_are_deleted_only_when_their_limit_falls() {
    let mut harness = Harness::new(0..10, 2);
    harness.segments.set_max_spares(8);
    harness.retire_below(8);
    harness.settle(8 * SIZE + 1);
    assert_eq!(harness.segments.spares.len(), 8);

    harness.segments.set_max_spares(2);
    harness.settle(8 * SIZE + 1);
    assert_eq!(harness.segments.spares.len(), 2);
}

//! Conformance tests of the `Disk` trait, for plain files, memory and the simulated disk.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use outrigger_sim::internals::{SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{
    Disk, DiskExt, DiskOp, DiskOutput, MemoryDisk, OpId, PlainDisk, PlainOptions,
};
use outrigger_wal::{Dir, DiskError, FileId, Lsn, SyncMode, WriteMethod};

/// A disk and a way to reopen it.
struct DiskUnderTest {
    disk: Box<dyn Disk>,
    reopen: Box<dyn Fn() -> Box<dyn Disk>>,
}

const FILE: FileId = FileId::Segment(1);

impl DiskUnderTest {
    fn run(&mut self, io: DiskOp) -> Result<DiskOutput, DiskError> {
        self.disk.blocking().run(io)
    }

    fn run_ok(&mut self, io: DiskOp) {
        assert_eq!(self.run(io), Ok(DiskOutput::Done));
    }

    fn write(&mut self, file: FileId, at: u64, bytes: &'static str) {
        let parts = vec![Bytes::from_static(bytes.as_bytes())];
        self.run_ok(DiskOp::Write { file, at, parts, dsync: false });
    }

    fn with_shard(mut self, bytes: &'static str) -> Self {
        self.run_ok(DiskOp::Create(FILE));
        self.write(FILE, 0, bytes);
        self
    }

    fn read(&mut self, file: FileId, at: u64, len: u32) -> Bytes {
        self.disk.blocking().read(file, at, len).unwrap()
    }

    fn len(&mut self, file: FileId) -> Option<u64> {
        self.disk.blocking().len(file).unwrap()
    }
}

fn plain() -> DiskUnderTest {
    disk_on_files(WriteMethod::BUFFERED)
}

fn direct() -> DiskUnderTest {
    disk_on_files(WriteMethod { sync_mode: SyncMode::Fdatasync, ..WriteMethod::DIRECT })
}

fn ring() -> DiskUnderTest {
    disk_on_files(WriteMethod::RING)
}

fn disk_on_files(method: WriteMethod) -> DiskUnderTest {
    let dir = tempfile::tempdir().unwrap();
    let options = PlainOptions::new(dir.path().join("data/wal"))
        .with_method(method)
        .with_instance_dir(Some(dir.path().join("data")))
        .with_create(true);

    let open = move || -> Box<dyn Disk> {
        assert!(dir.path().exists());
        Box::new(PlainDisk::open(options.clone()).unwrap())
    };
    DiskUnderTest { disk: open(), reopen: Box::new(open) }
}

fn memory() -> DiskUnderTest {
    let disk = MemoryDisk::new();
    DiskUnderTest { disk: Box::new(disk.clone()), reopen: Box::new(move || Box::new(disk.clone())) }
}

fn simulated(options: SimDiskOptions) -> DiskUnderTest {
    let disk = SimDisk::new(options);
    DiskUnderTest {
        disk: Box::new(disk.clone()),
        reopen: Box::new(move || Box::new(disk.reopen())),
    }
}

fn immediate() -> DiskUnderTest {
    simulated(SimDiskOptions::immediate(11))
}

fn timed() -> DiskUnderTest {
    simulated(SimDiskOptions::new(12))
}

macro_rules! on_every_disk {
    ($($check:ident),* $(,)?) => {
        on_every_disk!(@ plain $($check)*);
        on_every_disk!(@ direct $($check)*);
        on_every_disk!(@ ring $($check)*);
        on_every_disk!(@ memory $($check)*);
        on_every_disk!(@ immediate $($check)*);
        on_every_disk!(@ timed $($check)*);
    };
    (@ $disk:ident $($check:ident)*) => {
        mod $disk {
            $(#[test]
            fn $check() {
                super::$check(super::$disk());
            })*
        }
    };
}

on_every_disk!(
    reads_return_written_bytes_and_stop_at_the_end,
    device_reads_return_written_bytes_or_fail,
    parts_are_written_in_order,
    any_number_of_parts_is_written,
    many_durable_page_writes_in_any_layout_complete,
    gaps_read_as_zeros,
    zeros_replace_bytes_and_extend_files,
    an_empty_write_changes_nothing,
    a_missing_file_is_named_in_the_fault,
    removing_a_missing_file_succeeds,
    creating_an_existing_file_empties_it,
    a_rename_replaces_the_target,
    a_rename_stays_in_its_directory,
    lists_are_sorted_and_per_directory,
    small_files_are_replaced_atomically,
    offsets_that_overflow_are_refused,
    each_operation_in_flight_is_answered_once,
    a_reopened_disk_has_its_files,
    reaping_nothing_returns,
);

fn reads_return_written_bytes_and_stop_at_the_end(target: DiskUnderTest) {
    let mut target = target.with_shard("0123456789");
    target.write(FILE, 3, "abc");
    assert_eq!(target.read(FILE, 0, 100), "012abc6789");
    assert_eq!(target.read(FILE, 4, 3), "bc6");
    assert_eq!(target.read(FILE, 9, 3), "9");
    assert_eq!(target.read(FILE, 10, 3), "");
    assert_eq!(target.read(FILE, u64::MAX, u32::MAX), "");
    assert_eq!(target.read(FILE, 0, 0), "");
    assert_eq!(target.len(FILE), Some(10));
}

fn device_reads_return_written_bytes_or_fail(target: DiskUnderTest) {
    let mut target = target.with_shard("");
    let bytes = Bytes::from(vec![7; 3 * 4096]);
    target.run_ok(DiskOp::Write { file: FILE, at: 0, parts: vec![bytes.clone()], dsync: false });

    for (at, len, expected) in [(0, 4096, 4096), (4096, 1 << 20, 8192), (1 << 20, 4096, 0)] {
        match target.run(DiskOp::ReadDevice { file: FILE, at, len }) {
            Ok(DiskOutput::Bytes(found)) => assert_eq!(found, bytes.slice(..expected)),
            Ok(other) => panic!("{other:?}"),
            Err(fault) => assert!(matches!(fault, DiskError::Failed { .. }), "{fault}"),
        }
    }
}

fn many_durable_page_writes_in_any_layout_complete(mut target: DiskUnderTest) {
    const WRITES: u64 = 70;

    let page = |number: u64| Bytes::from(vec![u8::try_from(number).unwrap() + 1; 3 * 4096]);
    target.run_ok(DiskOp::Create(FILE));
    target.run_ok(DiskOp::Zero { file: FILE, at: 0, len: WRITES * 3 * 4096 });

    for number in 0..WRITES {
        let whole = page(number);
        // As one part, as parts of uneven length, and as more parts than the operating system
        // accepts at once.
        let parts = match number % 3 {
            0 => vec![whole],
            1 => {
                vec![whole.slice(..5), whole.slice(5..5), whole.slice(5..9000), whole.slice(9000..)]
            }
            _ => (0..3 * 4096 / 4).map(|at| whole.slice(4 * at..4 * (at + 1))).collect(),
        };
        let io = DiskOp::Write { file: FILE, at: number * 3 * 4096, parts, dsync: true };
        target.disk.submit(OpId(number), io);
    }

    let mut done = Vec::new();
    while done.len() < usize::try_from(WRITES).unwrap() {
        target.disk.reap(Some(Duration::from_secs(1)), &mut done);
    }
    assert!(done.iter().all(|(_, result)| *result == Ok(DiskOutput::Done)), "{done:?}");
    assert_eq!(done.iter().map(|(op, _)| op.0).collect::<BTreeSet<_>>(), (0..WRITES).collect());

    let mut target = DiskUnderTest { disk: (target.reopen)(), ..target };
    for number in 0..WRITES {
        assert_eq!(target.read(FILE, number * 3 * 4096, 3 * 4096), page(number), "{number}");
    }
}

fn parts_are_written_in_order(target: DiskUnderTest) {
    let mut target = target.with_shard("");
    let parts = ["one", "", "two", "three"].map(|part| Bytes::from_static(part.as_bytes())).into();
    target.run_ok(DiskOp::Write { file: FILE, at: 4094, parts, dsync: true });
    assert_eq!(target.read(FILE, 4094, 100), "onetwothree");
}

fn any_number_of_parts_is_written(target: DiskUnderTest) {
    let mut target = target.with_shard("");
    let parts: Vec<Bytes> =
        (0..3000_u32).map(|number| number.to_le_bytes().to_vec().into()).collect();
    target.run_ok(DiskOp::Write { file: FILE, at: 0, parts: parts.clone(), dsync: true });
    assert_eq!(target.read(FILE, 0, 12_000), parts.concat());
}

fn gaps_read_as_zeros(target: DiskUnderTest) {
    let mut target = target.with_shard("x");
    target.write(FILE, 9000, "y");
    let read = target.read(FILE, 0, 10_000);
    assert_eq!(read.len(), 9001);
    assert_eq!((read[0], read[9000]), (b'x', b'y'));
    assert!(read[1..9000].iter().all(|byte| *byte == 0));
}

fn zeros_replace_bytes_and_extend_files(target: DiskUnderTest) {
    let mut target = target.with_shard("0123456789");
    target.run_ok(DiskOp::Zero { file: FILE, at: 2, len: 3 });
    assert_eq!(target.read(FILE, 0, 100), "01\0\0\x0056789");

    target.run_ok(DiskOp::Zero { file: FILE, at: 8, len: 600_000 });
    assert_eq!(target.len(FILE), Some(600_008));
    let read = target.read(FILE, 0, 600_008);
    assert_eq!(read[..8], *b"01\0\0\x00567");
    assert!(read[8..].iter().all(|byte| *byte == 0));

    target.run_ok(DiskOp::Zero { file: FILE, at: 0, len: 0 });
    assert_eq!(target.len(FILE), Some(600_008));

    target.run_ok(DiskOp::Allocate { file: FILE, at: 600_008, len: 300_000 });
    assert_eq!(target.read(FILE, 0, 1 << 20), [&read[..], &[0; 300_000]].concat());
}

fn an_empty_write_changes_nothing(target: DiskUnderTest) {
    let mut target = target.with_shard("abc");
    target.run_ok(DiskOp::Write { file: FILE, at: 1, parts: vec![], dsync: true });
    target.run_ok(DiskOp::Write { file: FILE, at: 3, parts: vec![Bytes::new()], dsync: false });
    assert_eq!(target.read(FILE, 0, 9), "abc");
}

fn a_missing_file_is_named_in_the_fault(mut target: DiskUnderTest) {
    let parts = vec![Bytes::from_static(b"x")];
    for io in [
        DiskOp::Read { file: FILE, at: 0, len: 1 },
        DiskOp::Write { file: FILE, at: 0, parts, dsync: false },
        DiskOp::Zero { file: FILE, at: 0, len: 1 },
        DiskOp::Allocate { file: FILE, at: 0, len: 1 },
        DiskOp::Sync(FILE),
        DiskOp::Rename(FILE, FileId::Segment(2)),
    ] {
        match target.run(io) {
            Err(DiskError::NotFound { file }) => assert!(file.ends_with(&FILE.name()), "{file}"),
            other => panic!("{other:?}"),
        }
    }

    assert_eq!(target.len(FILE), None);
}

fn removing_a_missing_file_succeeds(target: DiskUnderTest) {
    let mut target = target.with_shard("x");
    target.run_ok(DiskOp::Remove(FILE));
    target.run_ok(DiskOp::Remove(FILE));
    target.run_ok(DiskOp::SyncDir(Dir::Log));
    assert_eq!(target.len(FILE), None);
}

fn creating_an_existing_file_empties_it(target: DiskUnderTest) {
    let mut target = target.with_shard("old");
    target.run_ok(DiskOp::Create(FILE));
    assert_eq!(target.len(FILE), Some(0));
    target.write(FILE, 5, "x");
    assert_eq!(target.read(FILE, 0, 9), "\0\0\0\0\0x");
}

fn a_rename_replaces_the_target(target: DiskUnderTest) {
    let mut target = target.with_shard("old");
    let fresh = FileId::RewrittenSegment(1);
    target.run_ok(DiskOp::Create(fresh));
    target.write(fresh, 0, "new");
    target.run_ok(DiskOp::Rename(fresh, FILE));
    assert_eq!(target.read(FILE, 0, 9), "new");
    assert_eq!(target.len(fresh), None);

    target.write(FILE, 3, "er");
    assert_eq!(target.read(FILE, 0, 9), "newer");
}

fn a_rename_stays_in_its_directory(target: DiskUnderTest) {
    let mut target = target.with_shard("x");
    let refused = target.run(DiskOp::Rename(FILE, FileId::Saved(Lsn(0), 0)));
    assert!(matches!(refused, Err(DiskError::Failed { .. })), "{refused:?}");
    assert_eq!(target.len(FILE), Some(1));
}

fn lists_are_sorted_and_per_directory(mut target: DiskUnderTest) {
    let log = [FileId::Segment(2), FileId::Segment(10), FileId::Prepared(0), FileId::CleanMark];
    let saved = [FileId::Saved(Lsn(4096), 1)];
    let instance = [FileId::Control(0), FileId::ControlNew];
    for file in log.iter().rev().chain(&saved).chain(instance.iter().rev()) {
        target.run_ok(DiskOp::Create(*file));
    }

    for (dir, files) in [(Dir::Log, &log[..]), (Dir::Saved, &saved), (Dir::Instance, &instance)] {
        let list = target.disk.blocking().list(dir).unwrap();
        assert_eq!(list, (files.to_vec(), vec![]), "{dir:?}");
    }
}

fn small_files_are_replaced_atomically(mut target: DiskUnderTest) {
    for shard in ["first", "2"] {
        let mut disk = target.disk.blocking();
        disk.replace(FileId::ControlNew, FileId::Control(1), shard.into()).unwrap();
        assert_eq!(target.read(FileId::Control(1), 0, 99), shard);
        assert_eq!(target.len(FileId::ControlNew), None);
    }
}

fn offsets_that_overflow_are_refused(target: DiskUnderTest) {
    let mut target = target.with_shard("x");
    let parts = vec![Bytes::from_static(b"xy")];
    for at in [u64::MAX, u64::MAX - 1, 1 << 63] {
        let write = DiskOp::Write { file: FILE, at, parts: parts.clone(), dsync: false };
        assert!(matches!(target.run(write), Err(DiskError::Failed { .. })));
    }
    assert_eq!(target.read(FILE, 0, 9), "x");
}

fn each_operation_in_flight_is_answered_once(target: DiskUnderTest) {
    let mut target = target.with_shard("");
    for op in 0..100_u64 {
        let parts = vec![vec![op.to_le_bytes()[0]; 4096].into()];
        let write = DiskOp::Write { file: FILE, at: op * 4096, parts, dsync: op % 3 == 0 };
        target.disk.submit(OpId(op), write);
    }

    let mut done = Vec::new();
    let mut seen = BTreeSet::new();
    while seen.len() < 100 {
        target.disk.reap(Some(Duration::from_secs(1)), &mut done);
        for (op, result) in done.drain(..) {
            assert_eq!(result, Ok(DiskOutput::Done));
            assert!(seen.insert(op), "{op:?} completed twice");
        }
    }

    target.disk.reap(None, &mut done);
    assert_eq!(done, []);
    for op in 0..100_u64 {
        assert_eq!(target.read(FILE, op * 4096, 4096), vec![op.to_le_bytes()[0]; 4096]);
    }
}

fn a_reopened_disk_has_its_files(target: DiskUnderTest) {
    let mut target = target.with_shard("kept");
    target.disk = (target.reopen)();
    assert_eq!(target.read(FILE, 0, 9), "kept");
    assert_eq!(target.disk.blocking().list(Dir::Log).unwrap().0, [FILE]);
}

fn reaping_nothing_returns(mut target: DiskUnderTest) {
    let mut done = Vec::new();
    target.disk.reap(None, &mut done);
    target.disk.reap(Some(Duration::ZERO), &mut done);
    assert_eq!(done, []);
}

//! Tests of [`PlainDisk`] beyond the conformance tests: permissions, foreign names, hooks, and
//! closing.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Weak, mpsc};
use std::time::Duration;

use bytes::Bytes;
use outrigger_testkit::eventually;
use parking_lot::Mutex;

use super::*;
use crate::disk::{Dir, DiskExt, FileId};
use crate::lsn::Lsn;

const SEGMENT: FileId = FileId::Segment(3);

fn options(dir: &Path) -> PlainOptions {
    PlainOptions {
        instance_dir: Some(dir.join("instance")),
        create: true,
        ..PlainOptions::new(dir.join("instance/wal"))
    }
}

fn open(dir: &Path) -> PlainDisk {
    PlainDisk::open(options(dir)).unwrap()
}

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn write(disk: &mut PlainDisk, file: FileId, bytes: &'static str, dsync: bool) {
    let parts = vec![Bytes::from_static(bytes.as_bytes())];
    disk.blocking().run(DiskOp::Write { file, at: 0, parts, dsync }).unwrap();
}

#[test]
fn a_directory_that_takes_the_place_of_the_open_one_is_never_changed() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    std::fs::rename(dir.path().join("instance"), dir.path().join("hidden")).unwrap();

    let mut other = open(dir.path());
    other.blocking().run(DiskOp::Create(SEGMENT)).unwrap();
    write(&mut other, SEGMENT, "theirs", true);

    let zero = DiskOp::Zero { file: SEGMENT, at: 0, len: 6 };
    for change in [zero, DiskOp::Create(SEGMENT), DiskOp::Remove(SEGMENT)] {
        assert!(matches!(disk.blocking().run(change), Err(DiskError::Failed { .. })));
    }

    let path = dir.path().join("instance/wal").join(SEGMENT.name());
    assert_eq!(std::fs::read(path).unwrap(), b"theirs");
}

#[test]
fn files_and_directories_are_private_to_their_owner() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();
    assert_eq!(mode(&dir.path().join("instance")), 0o700);
    assert_eq!(mode(&dir.path().join("instance/wal")), 0o700);
    assert_eq!(mode(&dir.path().join("instance/wal/saved")), 0o700);
    assert_eq!(mode(&dir.path().join("instance/wal").join(SEGMENT.name())), 0o600);
}

#[test]
fn a_missing_directory_is_made_only_when_asked() {
    let dir = tempfile::tempdir().unwrap();
    let without = PlainOptions { create: false, ..options(dir.path()) };
    assert!(matches!(PlainDisk::open(without).map(drop), Err(DiskError::NotFound { .. })));
    std::fs::write(dir.path().join("file"), "").unwrap();
    let through_a_file = PlainOptions::new(dir.path().join("file"));
    assert!(matches!(PlainDisk::open(through_a_file).map(drop), Err(DiskError::Failed { .. })));
}

#[test]
fn foreign_names_are_listed_and_helper_files_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    let wal = dir.path().join("instance/wal");
    let lock = crate::disk::lock::DirLock::acquire(&wal).unwrap();
    crate::disk::probe::Probe::open(&wal).unwrap();
    disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();
    std::fs::write(wal.join("notes.txt"), "").unwrap();
    std::fs::create_dir(wal.join("0000000000000009.seg")).unwrap();
    std::os::unix::fs::symlink("/etc/passwd", wal.join("0000000000000008.seg")).unwrap();

    let (ours, foreign) = disk.blocking().list(Dir::Log).unwrap();
    assert_eq!(ours, [SEGMENT]);
    assert_eq!(foreign, ["0000000000000008.seg", "0000000000000009.seg", "notes.txt"]);
    assert_eq!(disk.blocking().list(Dir::Instance).unwrap(), (vec![], vec![]));
    drop(lock);
}

#[test]
fn symbolic_links_are_not_followed() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "untouched").unwrap();
    std::os::unix::fs::symlink(&secret, dir.path().join("instance/wal").join(SEGMENT.name()))
        .unwrap();
    assert!(disk.blocking().run(DiskOp::Create(SEGMENT)).is_err());
    assert!(disk.blocking().read(SEGMENT, 0, 9).is_err());
    assert_eq!(std::fs::read(&secret).unwrap(), b"untouched");
}

#[test]
fn a_standalone_log_opens_without_an_instance_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = PlainDisk::open(PlainOptions::new(dir.path())).unwrap();
    assert_eq!(disk.blocking().list(Dir::Instance).unwrap(), (vec![], vec![]));
    assert_eq!(disk.blocking().list(Dir::Saved).unwrap(), (vec![], vec![]));
    assert_eq!(disk.blocking().len(FileId::Control(0)).unwrap(), None);

    let read = disk.blocking().read(FileId::Control(0), 0, 1);
    assert!(matches!(read, Err(DiskError::NotFound { .. })));

    // The directory `saved` is created with its first file.
    let saved = FileId::Saved(Lsn(4096), 0);
    disk.blocking().run(DiskOp::Create(saved)).unwrap();
    assert_eq!(disk.blocking().list(Dir::Saved).unwrap(), (vec![saved], vec![]));
    assert_eq!(disk.blocking().list(Dir::Log).unwrap(), (vec![], vec![]));
}

#[test]
fn open_handles_follow_renames() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    for (file, bytes) in [(SEGMENT, "old"), (FileId::RewrittenSegment(3), "new")] {
        disk.blocking().run(DiskOp::Create(file)).unwrap();
        write(&mut disk, file, bytes, true);
    }

    disk.blocking().run(DiskOp::Rename(FileId::RewrittenSegment(3), SEGMENT)).unwrap();
    assert_eq!(disk.blocking().read(SEGMENT, 0, 9).unwrap(), "new");
    assert!(matches!(
        disk.blocking().read(FileId::RewrittenSegment(3), 0, 9),
        Err(DiskError::NotFound { .. })
    ));

    disk.blocking().run(DiskOp::Remove(SEGMENT)).unwrap();
    assert!(matches!(disk.blocking().read(SEGMENT, 0, 9), Err(DiskError::NotFound { .. })));
}

#[test]
fn open_files_are_bounded_but_those_with_unsynced_writes_stay_open() {
    let dir = tempfile::tempdir().unwrap();
    let files = Files::open(options(dir.path())).unwrap();
    let run = |io: &DiskOp| files.execute(io).unwrap();
    let total = 3 * files::MAX_IDLE_FILES as u64;

    for number in 0..total {
        let file = FileId::Segment(number);
        run(&DiskOp::Create(file));
        run(&DiskOp::Zero { file, at: 0, len: 8 });
        if number % 2 == 0 {
            run(&DiskOp::Sync(file));
        }
    }

    assert_eq!(files.open_count() as u64, total / 2);
    for number in 0..total {
        run(&DiskOp::Sync(FileId::Segment(number)));
    }
    assert!(files.open_count() <= files::MAX_IDLE_FILES);
}

/// Direct I/O needs aligned memory, and parts rarely are.
#[test]
fn unsynced_direct_writes_keep_every_byte_of_unaligned_parts() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk =
        PlainDisk::open(PlainOptions { method: WriteMethod::DIRECT, ..options(dir.path()) })
            .unwrap();
    disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();
    disk.blocking().run(DiskOp::Zero { file: SEGMENT, at: 0, len: 1 << 16 }).unwrap();

    let bytes = Bytes::from((0..3 * 4096_u32).map(|n| (n % 251) as u8).collect::<Vec<_>>());
    for (at, len) in [(4096, 3 * 4096), (20_480, 3 * 4096), (40_000, 5000)] {
        let parts = vec![bytes.slice(..100), bytes.slice(100..len)];
        disk.blocking().run(DiskOp::Write { file: SEGMENT, at, parts, dsync: false }).unwrap();
        let read = DiskOp::Read { file: SEGMENT, at, len: u32::try_from(len).unwrap() };
        assert_eq!(disk.blocking().run(read).unwrap(), DiskOutput::Bytes(bytes.slice(..len)));
    }
    disk.blocking().run(DiskOp::Sync(SEGMENT)).unwrap();
}

#[test]
fn read_only_files_can_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(SEGMENT.name());
    std::fs::write(&path, "sealed").unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o400)).unwrap();
    let mut disk = PlainDisk::open(PlainOptions::new(dir.path())).unwrap();
    assert_eq!(disk.blocking().read(SEGMENT, 0, 9).unwrap(), "sealed");
}

#[test]
fn reads_past_the_end_allocate_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();
    write(&mut disk, SEGMENT, "four", false);
    assert_eq!(disk.blocking().read(SEGMENT, 2, u32::MAX).unwrap(), "ur");
    assert_eq!(disk.blocking().read(SEGMENT, u64::MAX, u32::MAX).unwrap(), "");
}

/// State machine that is stepped in the hook: each completion submits the next write.
struct Owner {
    disk: PlainDisk,
    wrote: u64,
    until: u64,
    finished: mpsc::Sender<std::thread::ThreadId>,
}

impl Owner {
    fn step(&mut self) {
        let mut done = Vec::new();
        self.disk.reap(None, &mut done);
        for (op, result) in done {
            assert_eq!(result, Ok(DiskOutput::Done));
            assert_eq!(op, OpId(self.wrote));
            self.wrote += 1;
            if self.wrote == self.until {
                self.finished.send(std::thread::current().id()).unwrap();
            } else {
                let parts = vec![Bytes::from(self.wrote.to_le_bytes().to_vec())];
                let at = self.wrote * 8;
                self.disk.submit(
                    OpId(self.wrote),
                    DiskOp::Write { file: SEGMENT, at, parts, dsync: false },
                );
            }
        }
    }
}

#[test]
fn a_chain_of_operations_runs_from_the_hook() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(dir.path());
    let (finished, wait) = mpsc::channel();
    let owner = Arc::new(Mutex::new(Owner { disk: disk.clone(), wrote: 0, until: 500, finished }));
    let weak: Weak<Mutex<Owner>> = Arc::downgrade(&owner);
    disk.set_on_done(Arc::new(move || {
        if let Some(owner) = weak.upgrade() {
            owner.lock().step();
        }
    }));
    owner.lock().disk.submit(OpId(0), DiskOp::Create(SEGMENT));

    let worker = wait.recv().unwrap();
    assert_ne!(worker, std::thread::current().id());
    drop(owner);
    disk.close();
    let path = dir.path().join("instance/wal").join(SEGMENT.name());
    assert_eq!(std::fs::metadata(path).unwrap().len(), 500 * 8);
}

/// The kernel performs a ring's write in the context of the submitting thread, and may cancel it if
/// that thread exits first.
#[test]
fn ring_writes_survive_the_end_of_their_thread() {
    let dir = tempfile::tempdir().unwrap();
    let method = WriteMethod { backend: Backend::IoUring, direct: true, ..WriteMethod::BUFFERED };
    let mut disk = PlainDisk::open(PlainOptions { method, ..options(dir.path()) }).unwrap();
    disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();

    let page = Bytes::from(vec![7; 4096]);
    let mut done = Vec::new();
    for round in 0..500 {
        let mut disk = disk.clone();
        let page = page.clone();
        let submits = std::thread::spawn(move || {
            for at in 0..8 {
                let write = DiskOp::Write {
                    file: SEGMENT,
                    at: at * 4096,
                    parts: vec![page.clone(); 1],
                    dsync: true,
                };
                disk.submit(OpId(round * 8 + at), write);
            }
        });
        submits.join().unwrap();
    }

    while done.len() < 4_000 {
        disk.reap(None, &mut done);
    }
    assert_eq!(done.iter().find(|(_, result)| result.is_err()), None);
}

#[test]
fn a_small_write_goes_through_the_ring_only_while_no_worker_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let options = PlainOptions { method: WriteMethod::RING, threads: 1, ..options(dir.path()) };
    let mut disk = PlainDisk::open(options).unwrap();
    disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();
    let has_ring = disk.method() == WriteMethod::RING
        && disk.owner.pool.files().direct_file(SEGMENT).unwrap().is_some();

    // The worker stays in the hook for as long as the gate is locked.
    let gate = Arc::new(Mutex::new(()));
    let (completed, is_on_ring) = mpsc::channel();
    let hook_gate = Arc::clone(&gate);
    disk.set_on_done(Arc::new(move || {
        let is_on_ring = std::thread::current().name() == Some("outrigger-ring");
        completed.send(is_on_ring).unwrap();
        if !is_on_ring && has_ring {
            drop(hook_gate.lock());
        }
    }));

    let _locked = gate.lock();
    eventually("the worker is idle", || disk.owner.pool.has_idle_worker());
    for (op, bytes, needs_ring) in [(0, 1 << 20, true), (1, 4096, false), (2, 4096, true)] {
        let parts = vec![Bytes::from(vec![7; bytes])];
        disk.submit(OpId(op), DiskOp::Write { file: SEGMENT, at: 0, parts, dsync: true });
        assert_eq!(is_on_ring.recv().unwrap(), needs_ring && has_ring, "write {op}");
    }
}

/// At a close, some writes are in flight and others still wait for the ring's thread.
#[test]
fn ring_writes_complete_once_when_the_disk_closes() {
    const WRITES: u64 = 60;

    for round in 0..40 {
        let dir = tempfile::tempdir().unwrap();
        let method =
            WriteMethod { backend: Backend::IoUring, direct: true, ..WriteMethod::BUFFERED };
        let mut disk = PlainDisk::open(PlainOptions { method, ..options(dir.path()) }).unwrap();
        disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();

        let page = Bytes::from(vec![7; 4096]);
        for at in 0..WRITES {
            let parts = vec![page.clone()];
            let write = DiskOp::Write { file: SEGMENT, at: at * 4096, parts, dsync: true };
            disk.submit(OpId(at), write);
        }

        let mut done = Vec::new();
        if round % 2 == 0 {
            disk.reap(Some(Duration::MAX), &mut done);
        }
        disk.close();

        disk.reap(None, &mut done);
        let mut answered: Vec<_> = done.iter().map(|(op, _)| op.0).collect();
        answered.sort_unstable();
        assert_eq!(answered, (0..WRITES).collect::<Vec<_>>(), "round {round}");
    }
}

#[test]
fn further_operations_from_a_hook_run_on_other_threads() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(dir.path());
    let mut submitter = disk.clone();
    submitter.submit(OpId(0), DiskOp::Create(SEGMENT));

    let mut done = Vec::new();
    submitter.reap(Some(Duration::MAX), &mut done);
    let submitter = Mutex::new(Some(submitter));
    let (finished, wait) = mpsc::channel();
    disk.set_on_done(Arc::new(move || {
        let Some(mut disk) = submitter.lock().take() else {
            return;
        };

        disk.submit(OpId(2), DiskOp::Len(SEGMENT));
        disk.submit(OpId(3), DiskOp::Len(SEGMENT));

        // This thread is busy until another one has completed an operation.
        let mut done = Vec::new();
        while !done.iter().any(|(op, _)| *op != OpId(1)) {
            disk.reap(Some(Duration::MAX), &mut done);
        }
        finished.send(done.len()).unwrap();
    }));

    disk.clone().submit(OpId(1), DiskOp::Len(SEGMENT));
    assert!(wait.recv().unwrap() >= 1);
}

#[test]
fn every_operation_completes_even_when_the_disk_closes() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();

    for op in 0..200 {
        disk.submit(OpId(op), DiskOp::Zero { file: SEGMENT, at: op * 4096, len: 4096 });
    }

    disk.close();
    disk.submit(OpId(200), DiskOp::Len(SEGMENT));
    let mut done = Vec::new();
    disk.reap(Some(Duration::ZERO), &mut done);
    done.sort_by_key(|(op, _)| *op);
    assert_eq!(done.len(), 201);

    for (index, (op, result)) in done.iter().enumerate() {
        assert_eq!(op.0, index as u64);
        assert!(matches!(result, Ok(DiskOutput::Done) | Err(DiskError::Closed)), "{result:?}");
    }
    assert_eq!(done.last().map(|(_, result)| result.clone()), Some(Err(DiskError::Closed)));
}

#[test]
fn close_drops_a_hook_that_owns_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(dir.path());
    let owned = Arc::new(disk.clone());
    let watch = Arc::downgrade(&owned);
    disk.set_on_done(Arc::new(move || assert!(Arc::strong_count(&owned) > 0)));
    disk.close();
    assert!(watch.upgrade().is_none());
}

#[test]
fn a_worker_may_drop_the_last_handle() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    let (dropped, wait) = mpsc::channel();
    let last = Mutex::new(None::<PlainDisk>);
    let last = Arc::new(last);
    let inside = Arc::clone(&last);
    disk.set_on_done(Arc::new(move || {
        let taken = inside.lock().take();
        if taken.is_some() {
            drop(taken);
            dropped.send(()).unwrap();
        }
    }));

    *last.lock() = Some(disk.clone());
    disk.submit(OpId(1), DiskOp::List(Dir::Log));
    drop(disk);
    wait.recv().unwrap();
}

#[test]
fn a_hook_that_panics_closes_the_disk_instead_of_hanging_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    let armed = AtomicBool::new(true);
    let (entered, wait) = mpsc::channel();
    disk.set_on_done(Arc::new(move || {
        if armed.swap(false, Ordering::SeqCst) {
            entered.send(()).unwrap();
            // Not `panic!`: its message would look like a failed test.
            std::panic::resume_unwind(Box::new("the hook panicked"));
        }
    }));

    disk.submit(OpId(0), DiskOp::List(Dir::Log));
    wait.recv().unwrap();

    // Eventually every operation completes with `Closed`.
    let answered = AtomicU64::new(0);
    loop {
        let result = disk.blocking().run(DiskOp::List(Dir::Log));
        answered.fetch_add(1, Ordering::Relaxed);
        if result == Err(DiskError::Closed) {
            break;
        }
    }
}

/// After a close, another process may open the directory, so no write may still be running.
#[test]
fn close_waits_for_inline_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = open(dir.path());
    disk.blocking().run(DiskOp::Create(SEGMENT)).unwrap();

    let is_over = Arc::new(AtomicBool::new(false));
    let (began, begun) = mpsc::channel();
    let over = Arc::clone(&is_over);

    // The close drops the hook, and this marker with it.
    let hook_marker = Arc::new(());
    let is_open = Arc::downgrade(&hook_marker);
    disk.set_on_done(Arc::new(move || assert!(Arc::strong_count(&hook_marker) > 0)));
    disk.set_fault_injector(Box::new(move |io| {
        if matches!(io, DiskOp::Write { .. }) {
            began.send(()).unwrap();
            // Runs as long as the disk is open, and a moment longer.
            eventually("the disk is being closed", || is_open.strong_count() == 0);
            over.store(true, Ordering::SeqCst);
        }
        None
    }));

    std::thread::scope(|scope| {
        let caller = disk.clone();
        scope.spawn(move || {
            let parts = vec![Bytes::from_static(b"late")];
            let io = DiskOp::Write { file: SEGMENT, at: 0, parts, dsync: true };
            caller.run_inline(OpId(1), &io);
        });
        begun.recv().unwrap();
        disk.close();
        assert!(is_over.load(Ordering::SeqCst));
    });
}

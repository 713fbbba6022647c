//! A process that cannot open files, mostly for lack of descriptors. Their limit applies to all
//! threads, so these tests have an executable of their own, and take turns.
#![expect(clippy::unwrap_used, reason = "tests")]

use bytes::Bytes;
use outrigger_replica::internals::{ConfigError, DualSlotFile, FileKind, FileSlots};
use outrigger_testkit::eventually;
use outrigger_wal::internals::disk::{move_to, remove_all};
use outrigger_wal::{DiskError, Lsn, Shortage, Wal, WalOptions};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

static TURN: Mutex<()> = Mutex::new(());

fn without_descriptors<T>(work: impl FnOnce() -> T) -> T {
    struct Restore(Rlimit);
    impl Drop for Restore {
        fn drop(&mut self) {
            setrlimit(Resource::Nofile, self.0).unwrap();
        }
    }

    let restore = Restore(getrlimit(Resource::Nofile));
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..restore.0 }).unwrap();
    work()
}

#[test]
fn a_vote_is_saved_while_the_process_has_no_free_descriptor() {
    let _turn = TURN.lock();
    let dir = tempfile::tempdir().unwrap();
    let open = |stem| {
        DualSlotFile::open(Box::new(FileSlots::new(dir.path(), stem)), FileKind::Voter).unwrap()
    };
    let create = |stem| {
        let (mut file, _) = open(stem);
        file.save(&Bytes::from("first")).unwrap();
        file
    };

    let created = create("created");
    drop(create("reopened"));
    let (reopened, _) = open("reopened");

    without_descriptors(|| {
        for mut file in [created, reopened] {
            for value in ["second", "third", "last"] {
                file.save(&Bytes::from(value)).unwrap();
            }
        }
    });

    for stem in ["created", "reopened"] {
        let (_, value) = open(stem);
        assert_eq!(value.unwrap(), "last");
    }
}

#[test]
fn a_vote_that_needs_a_new_file_is_saved_once_there_is_a_descriptor() {
    let _turn = TURN.lock();
    let dir = tempfile::tempdir().unwrap();
    let open = || DualSlotFile::open(Box::new(FileSlots::new(dir.path(), "a")), FileKind::Voter);
    let (mut file, _) = open().unwrap();

    let refused = without_descriptors(|| file.save(&Bytes::from("first")));
    assert!(matches!(refused, Err(ConfigError::Refused(_))), "{refused:?}");

    file.save(&Bytes::from("second")).unwrap();
    assert_eq!(open().unwrap().1.unwrap(), "second");
}

#[test]
fn no_name_changes_unless_its_directory_can_be_synced() {
    let _turn = TURN.lock();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();

    let results =
        without_descriptors(|| [move_to(&file, &dir.path().join("moved")), remove_all(&file)]);
    for result in results {
        assert!(matches!(result, Err(DiskError::Refused { .. })), "{result:?}");
    }
    assert!(file.exists());
}

#[test]
fn a_log_and_its_reader_continue_once_there_are_descriptors() {
    let _turn = TURN.lock();
    let dir = tempfile::tempdir().unwrap();
    let mut options = WalOptions::default().with_create(true).with_segment_bytes(1 << 20);
    options.log.tail_bytes = 0;
    let wal = Wal::open(dir.path(), &options).unwrap();
    let record = [7; 100_000];
    for _ in 0..15 {
        wal.append_durable(record).unwrap();
    }
    let mut reader = wal.reader(Lsn::ZERO).unwrap();

    let mut records = 0;
    without_descriptors(|| {
        for _ in 0..45 {
            assert!(wal.append(record).is_ok());
        }
        let cause = eventually("the log pauses", || wal.paused().unwrap());
        assert_eq!(cause.shortage(), Some(Shortage::Descriptors));

        let refused = loop {
            match reader.next() {
                Ok(found) => records += usize::from(found.unwrap().body == record[..]),
                Err(error) => break error,
            }
        };
        assert!(refused.is_retryable(), "{refused}");

        // Nobody can find out whether another reader has the segment mapped.
        assert_eq!(wal.recycle_below(wal.durable()), Ok(Lsn::ZERO));
    });

    wal.append_durable(record).unwrap();
    assert_eq!(records + reader.durable().map(Result::unwrap).count(), 61);
    wal.close().unwrap();
}

// Other C libraries may open files with another system call.
#[cfg(all(target_os = "linux", target_env = "gnu", target_endian = "little"))]
mod no_memory {
    use outrigger_replica::{PairStore, StateStore};

    use super::*;

    /// Runs `work` on a thread where each open with this flag fails with `ENOMEM`.
    fn without_memory_for_opens<T: Send>(flag: i32, work: impl FnOnce() -> T + Send) -> T {
        const CALL_OFFSET: u32 = 0;
        const FLAGS_OFFSET: u32 = 32;

        let instruction = |code: u32, skip_if_false, k| libc::sock_filter {
            code: code.try_into().unwrap(),
            jt: 0,
            jf: skip_if_false,
            k,
        };
        let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, offset);
        let mut filter = [
            load(CALL_OFFSET),
            instruction(libc::BPF_JMP | libc::BPF_JEQ, 3, libc::SYS_openat.try_into().unwrap()),
            load(FLAGS_OFFSET),
            instruction(libc::BPF_JMP | libc::BPF_JSET, 1, flag.cast_unsigned()),
            instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::ENOMEM.cast_unsigned()),
            instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        ];

        let filtered = || {
            let program = libc::sock_fprog { len: 6, filter: filter.as_mut_ptr() };
            rustix::thread::set_no_new_privs(true).unwrap();

            #[expect(unsafe_code, reason = "rustix has no wrapper for seccomp")]
            // SAFETY: the program and its instructions outlive the call, which copies them.
            let installed = unsafe {
                libc::syscall(
                    libc::SYS_seccomp,
                    libc::SECCOMP_SET_MODE_FILTER,
                    0,
                    &raw const program,
                )
            };
            assert_eq!(installed, 0);
            work()
        };
        std::thread::scope(|scope| scope.spawn(filtered).join().unwrap())
    }

    #[test]
    fn a_pair_store_writes_its_checkpoint_once_there_is_memory() {
        let _turn = TURN.lock();
        let dir = tempfile::tempdir().unwrap();
        let store = PairStore::open(dir.path()).unwrap();
        store.advance(Lsn(7));

        let refused = without_memory_for_opens(libc::O_CREAT, || store.checkpoint()).unwrap_err();
        assert_eq!(refused.shortage(), Some(Shortage::Memory), "{refused}");
        assert_eq!(store.checkpoint(), Ok(Lsn(7)));
    }

    #[test]
    fn a_pair_store_that_lacks_memory_to_open_says_try_again() {
        let _turn = TURN.lock();
        let dir = tempfile::tempdir().unwrap();

        let opened = without_memory_for_opens(libc::O_CLOEXEC, || PairStore::open(dir.path()));
        let refused = opened.unwrap_err();
        assert_eq!(refused.shortage(), Some(Shortage::Memory), "{refused}");
    }
}

//! A log in somebody else's process, which has its own system calls, seccomp filters and working
//! directory.
//!
//! The kernel completes an io_uring write on the thread that submitted it. When callers submitted,
//! their next system call failed with `EINTR`, or held up the commits of all other threads.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::thread;
use std::time::Duration;

use outrigger_wal::{Backend, DiskError, Error, Lsn, MethodConstraints, Wal, WalOptions};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;

use crate::inputs_support::{all, must_finish, options, put, record};

const LARGE_RECORD_BYTES: usize = 200_000;

/// Returns a directory on a real disk, because a file system in memory may lack direct I/O.
fn disk_dir() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn options_with(backend: Backend) -> WalOptions {
    let mut options = options();
    options.disk = MethodConstraints::default().with_backend(Some(backend));
    options
}

/// Runs the calling test again in a new process, where `test` may change the whole process.
fn in_own_process(test: impl FnOnce() + Send + 'static) {
    const IS_CHILD: &str = "OUTRIGGER_TEST_IS_CHILD";

    if std::env::var_os(IS_CHILD).is_some() {
        return must_finish("the test", test);
    }

    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", thread::current().name().unwrap(), "--nocapture"]);
    let output = command.env(IS_CHILD, "1").env_remove("OUTRIGGER_WAL_BACKEND").output().unwrap();

    let has_passed = String::from_utf8_lossy(&output.stdout).contains(" 1 passed");
    assert!(has_passed, "{}", String::from_utf8_lossy(&output.stderr));
}

/// Reads from a socket while another thread runs `meanwhile`. The kernel never restarts a read that
/// has a timeout, so any interruption is an error.
fn read_during(meanwhile: impl FnOnce() + Send) -> std::io::Result<usize> {
    let (mut near, mut far) = UnixStream::pair().unwrap();
    near.set_read_timeout(Some(Duration::from_secs(60))).unwrap();

    thread::scope(|scope| {
        scope.spawn(|| {
            meanwhile();
            far.write_all(b"x").unwrap();
        });
        near.read(&mut [0])
    })
}

#[test]
fn a_write_interrupts_no_system_call_of_the_thread_that_started_it() {
    // Another test's child process would interrupt the read when it exits.
    in_own_process(|| {
        let dir = disk_dir();
        let wal = Wal::open(dir.path(), &options_with(Backend::IoUring)).unwrap();

        for n in 0..40 {
            let bytes = if n % 2 == 0 { 100 } else { LARGE_RECORD_BYTES };
            let wait = wal.wait_durable(wal.append(record(n, bytes)).unwrap());
            read_during(|| assert!(wait.blocking().is_ok())).unwrap();
        }
    });
}

#[test]
fn an_open_log_does_not_depend_on_the_working_directory() {
    in_own_process(|| {
        let dir = disk_dir();
        std::env::set_current_dir(dir.path()).unwrap();
        let wal = Wal::open("log", &options()).unwrap();
        let mut files = Wal::read_only("log").unwrap();
        std::env::set_current_dir("/").unwrap();

        let records: Vec<_> = (0..20).map(|n| record(n, LARGE_RECORD_BYTES)).collect();
        for record in &records {
            put(&wal, record);
        }

        // A truncation opens the log again, with nothing in memory.
        let wal = wal.truncate(wal.durable()).unwrap();
        assert!(all(&wal) == records);
        assert_eq!(files.records(Lsn::ZERO).unwrap().map(Result::unwrap).count(), records.len());

        let mut reader = wal.reader(Lsn::ZERO).unwrap();
        reader.next().unwrap();
        let start = wal.recycle_below(wal.durable()).unwrap();
        assert_eq!(start, Lsn::ZERO, "a mapped segment was recycled");

        wal.close().unwrap();
        assert!(files.verify().unwrap().is_sound());
    });
}

#[test]
fn a_salvage_fails_if_it_cannot_tell_whether_recycling_has_overtaken_it() {
    in_own_process(|| {
        let dir = disk_dir();
        let wal = Wal::open(dir.path(), &options()).unwrap();
        let fill = || {
            for n in 0..20 {
                put(&wal, &record(n, LARGE_RECORD_BYTES));
            }
        };
        fill();

        // The salvage has opened its segments by then, so only its last check needs a descriptor.
        let limit = getrlimit(Resource::Nofile);
        let mut overtake = Some(|| {
            fill();
            fill();
            wal.recycle_below(wal.durable()).unwrap();
            setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
        });

        let mut log = Wal::read_only(dir.path()).unwrap();
        let salvaged = log.salvage(|_| overtake.take().map_or((), |overtake| overtake()));
        setrlimit(Resource::Nofile, limit).unwrap();
        assert!(matches!(salvaged, Err(Error::Io(DiskError::Refused { .. }))), "{salvaged:?}");
    });
}

#[cfg(target_os = "linux")]
mod seccomp {
    use outrigger_wal::WriteMethod;
    use outrigger_wal::internals::disk::choose_method;

    use super::*;

    /// Makes a system call fail with `errno`, on all threads of this process.
    fn refuse(call: libc::c_long, errno: i32) {
        let instruction = |code: u32, skip_if_false, k| libc::sock_filter {
            code: code.try_into().unwrap(),
            jt: 0,
            jf: skip_if_false,
            k,
        };
        let mut filter = [
            // The number of the call is the first word of the filter's input.
            instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
            instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, call.try_into().unwrap()),
            instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned()),
            instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let program = libc::sock_fprog { len: 4, filter: filter.as_mut_ptr() };

        rustix::thread::set_no_new_privs(true).unwrap();
        #[expect(unsafe_code, reason = "rustix has no wrapper for seccomp")]
        // SAFETY: the program and its instructions outlive the call, which copies them.
        let installed = unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                libc::SECCOMP_FILTER_FLAG_TSYNC,
                &raw const program,
            )
        };
        assert_eq!(installed, 0);
    }

    /// Fills more than one segment, drops the log as in a crash, and reads it back. Returns the
    /// backend that wrote it.
    fn write_and_recover(options: &WalOptions) -> Backend {
        let dir = disk_dir();
        let wal = Wal::open(dir.path(), options).unwrap();
        let backend = wal.write_method().backend;

        let records: Vec<_> = (0..8).map(|n| record(n, LARGE_RECORD_BYTES)).collect();
        for record in &records {
            put(&wal, record);
        }
        drop(wal);

        assert!(all(&Wal::open(dir.path(), options).unwrap()) == records);
        backend
    }

    #[test]
    fn a_ring_that_stops_working_fails_the_log_instead_of_hanging_it() {
        in_own_process(|| {
            let dir = disk_dir();
            let wal = Wal::open(dir.path(), &options_with(Backend::IoUring)).unwrap();
            put(&wal, &record(0, LARGE_RECORD_BYTES));
            refuse(libc::SYS_io_uring_enter, libc::EPERM);

            // Unlike `append_durable`, `wait_durable` never performs the write itself.
            let appended = wal.append(record(1, LARGE_RECORD_BYTES)).unwrap();
            let waited = wal.wait_durable(appended).blocking();
            let closed = wal.close();

            if wal.write_method() == WriteMethod::RING {
                assert!(matches!(waited, Err(Error::Poisoned { .. })), "{waited:?}");
                assert!(closed.unwrap_err().to_string().contains("io_uring"));
            } else {
                closed.unwrap();
            }

            let wal = Wal::open(dir.path(), &options()).unwrap();
            assert!(all(&wal)[0] == record(0, LARGE_RECORD_BYTES));
        });
    }

    #[test]
    fn threads_write_if_a_ring_can_be_created_but_not_used() {
        in_own_process(|| {
            refuse(libc::SYS_io_uring_enter, libc::EPERM);
            assert_eq!(write_and_recover(&options_with(Backend::IoUring)), Backend::Plain);
        });
    }

    #[test]
    fn a_log_that_runs_without_fallocate_also_opens_after_a_crash() {
        in_own_process(|| {
            // The filter that was installed last decides.
            for errno in [libc::EPERM, libc::EINVAL, libc::EOPNOTSUPP, libc::ENOSYS] {
                refuse(libc::SYS_fallocate, errno);
                let backend = write_and_recover(&options());
                assert_eq!(backend, Backend::Plain, "recovery could not wait for a ring's writes");
            }
        });
    }

    #[test]
    fn only_a_missing_or_forbidden_ioctl_means_that_a_segment_is_not_shared() {
        if outrigger_wal::internals::is_portable_forced() {
            return;
        }

        in_own_process(|| {
            let dir = disk_dir();
            let wal = Wal::open(dir.path(), &options()).unwrap();
            put(&wal, b"record");
            wal.close().unwrap();

            refuse(libc::SYS_ioctl, libc::ENOMEM);
            let opened = Wal::open(dir.path(), &options());
            assert!(matches!(opened, Err(Error::Io(DiskError::Refused { .. }))), "{opened:?}");

            refuse(libc::SYS_ioctl, libc::EIO);
            let opened = Wal::open(dir.path(), &options());
            assert!(matches!(opened, Err(Error::Io(DiskError::Failed { .. }))), "{opened:?}");

            let missing = [libc::ENOSYS, libc::ENOTTY, libc::EOPNOTSUPP, libc::EINVAL];
            for errno in missing.into_iter().chain([libc::EPERM, libc::EACCES]) {
                refuse(libc::SYS_ioctl, errno);
                assert_eq!(all(&Wal::open(dir.path(), &options()).unwrap()), [b"record"]);
            }
        });
    }

    #[test]
    fn buffered_writes_are_chosen_only_where_direct_ones_are_refused() {
        in_own_process(|| {
            let dir = disk_dir();
            let choose = || choose_method(dir.path(), MethodConstraints::default());
            let usual = choose();

            refuse(libc::SYS_pwrite64, libc::ENOSPC);
            assert_eq!(choose(), usual);
            refuse(libc::SYS_pwrite64, libc::EINVAL);
            assert_eq!(choose(), WriteMethod::BUFFERED);
        });
    }

    #[test]
    fn a_log_runs_without_pwritev2() {
        in_own_process(|| {
            for errno in [libc::ENOSYS, libc::EPERM] {
                refuse(libc::SYS_pwritev2, errno);
                write_and_recover(&options_with(Backend::Plain));
            }
        });
    }
}

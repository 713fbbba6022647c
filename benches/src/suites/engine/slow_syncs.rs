//! Makes syncs as slow as those of a network volume, for our log and for SQLite alike.
//!
//! A seccomp filter holds each such system call until another thread lets it continue; see
//! `seccomp_unotify(2)`. That needs Linux 5.5, but no privileges and no hook in the measured code.
#![expect(unsafe_code, reason = "seccomp has no safe wrapper")]

use std::io::{self, ErrorKind};
use std::mem::offset_of;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W};
use libc::{c_long, seccomp_data, seccomp_notif, seccomp_notif_resp, sock_filter, sock_fprog};
use outrigger_testkit::Error;

use crate::output::print_error;

/// Adds `delay` to every sync of this thread, and of the threads and processes that it starts from
/// now on. Concurrent syncs wait side by side.
///
/// The filter cannot see into an io_uring and so refuses one, which makes a log write with threads.
pub(super) fn delay_syncs(delay: Duration) -> Result<(), Error> {
    let listener = install_filter()?;
    let responder = listener.try_clone()?;
    let (sender, held) = channel();

    spawn_loop("hold syncs", move || {
        let call = next_call(&listener)?;
        sender.send((call, Instant::now())).map_err(io::Error::other)
    })?;
    spawn_loop("release syncs", move || {
        let (call, since) = held.recv().map_err(io::Error::other)?;
        thread::sleep(delay.saturating_sub(since.elapsed()));
        release(&responder, call)
    })
}

fn spawn_loop(
    name: &'static str,
    mut step: impl FnMut() -> io::Result<()> + Send + 'static,
) -> Result<(), Error> {
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        loop {
            // A call is not found if its thread was interrupted or killed meanwhile.
            if let Err(error) = step()
                && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Interrupted)
            {
                print_error(format_args!("cannot {name}: {error}"));
                return;
            }
        }
    })?;
    Ok(())
}

#[expect(clippy::cast_possible_truncation, reason = "all values are small constants")]
fn filter() -> [sock_filter; 10] {
    // `jt` and `jf` say how many instructions to skip if a test is true or false.
    let instruction = |code: u32, k, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    let load = |offset: usize| instruction(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0, 0);
    let is_call = |call: c_long, jt, jf| instruction(BPF_JMP | BPF_JEQ, call as u32, jt, jf);
    let finish = |action| instruction(BPF_RET, action, 0, 0);

    [
        load(offset_of!(seccomp_data, nr)),
        is_call(libc::SYS_io_uring_setup, 7, 0),
        is_call(libc::SYS_fsync, 4, 0),
        is_call(libc::SYS_fdatasync, 3, 0),
        is_call(libc::SYS_pwritev2, 0, 3),
        // Its flags are the sixth argument.
        load(offset_of!(seccomp_data, args) + 5 * size_of::<u64>()),
        instruction(BPF_JMP | BPF_JSET, libc::RWF_DSYNC.cast_unsigned(), 0, 1),
        finish(libc::SECCOMP_RET_USER_NOTIF),
        finish(libc::SECCOMP_RET_ALLOW),
        finish(libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned()),
    ]
}

/// Returns the descriptor on which the held calls arrive.
fn install_filter() -> Result<OwnedFd, Error> {
    let mut filter = filter();
    let program = sock_fprog { len: filter.len().try_into()?, filter: filter.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true)?;

    let operation = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the kernel copies the program, which lives until the call returns.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, operation, flags, &raw const program) };
    let listener = check(result.try_into()?)?;

    // SAFETY: the descriptor is new, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(listener) })
}

fn next_call(listener: &OwnedFd) -> io::Result<u64> {
    // SAFETY: it consists of integers.
    let mut call: seccomp_notif = unsafe { std::mem::zeroed() };
    let request = libc::SECCOMP_IOCTL_NOTIF_RECV;

    // SAFETY: this request writes one `seccomp_notif`.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut call) })?;
    Ok(call.id)
}

fn release(listener: &OwnedFd, call: u64) -> io::Result<()> {
    let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE.try_into().map_err(io::Error::other)?;
    let mut response = seccomp_notif_resp { id: call, val: 0, error: 0, flags };
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;

    // SAFETY: this request reads one `seccomp_notif_resp`.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut response) })?;
    Ok(())
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

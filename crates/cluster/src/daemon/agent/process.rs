//! How an agent recognises a process as its own, and signals it.
//!
//! Every user can start a process with any arguments, and can wait for a process id to come round
//! again. So an agent relies only on what the kernel guarantees. A PID file, which no other user can
//! write, names a process by its id, its start time and the boot. Without that file, arguments count
//! only in a process that the agent's own user has started, and only if they lead to the very
//! configuration file that the agent has written for it. Another agent may use the same path in
//! another mount namespace or working directory.
//!
//! The lock of a data directory would not do: an instance takes it only some time after its start,
//! and everybody who can read the directory can take it, too.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, getuid, kill_process, pidfd_open, pidfd_send_signal,
};

/// The key of the real user id in a process's auxiliary vector: see getauxval(3).
const AT_UID: usize = 11;
/// The numbers of two fields of `/proc/PID/stat`: see proc_pid_stat(5).
const STAT_STATE: usize = 3;
const STAT_START_TIME: usize = 22;

/// A handle to a process. It never refers to another one, even after the process id is reused.
#[derive(Clone)]
pub(super) struct Process {
    pid: Pid,
    /// Some sandboxes have no pidfds. An agent can run its own children there, but adopts nothing.
    pidfd: Option<Arc<OwnedFd>>,
}

impl Process {
    /// Refers to a child of this process that has not been reaped.
    pub(super) fn of_child(pid: Pid) -> Self {
        Self { pid, pidfd: pidfd_open(pid, PidfdFlags::empty()).ok().map(Arc::new) }
    }

    /// Refers to the process that `find` returns.
    pub(super) fn adopt(find: impl Fn() -> Option<Pid>) -> Option<Self> {
        let pid = find()?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok()?;

        // The id may have gone to another process before the pidfd was open.
        if find() != Some(pid) {
            return None;
        }
        Some(Self { pid, pidfd: Some(Arc::new(pidfd)) })
    }

    pub(super) const fn id(&self) -> u32 {
        self.pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// Sends a signal. It is no error that the process has exited.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<()> {
        let sent = match &self.pidfd {
            Some(pidfd) => pidfd_send_signal(pidfd, signal),
            None => kill_process(self.pid, signal),
        };
        match sent {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn has_exited(&self) -> bool {
        match &self.pidfd {
            Some(pidfd) => {
                poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&Timespec::default())) == Ok(1)
            }
            // `Z` is a zombie that waits to be reaped.
            None => stat_field(self.pid, STAT_STATE).is_none_or(|state| state == "Z"),
        }
    }

    /// Blocks until an adopted process has exited.
    pub(super) fn wait(&self) {
        let Some(pidfd) = &self.pidfd else { return };
        while poll(&mut [PollFd::new(pidfd, PollFlags::IN)], None).is_err() {
            // A signal has interrupted the wait.
        }
    }
}

/// Returns the contents of the PID file for a process. Scripts read the id, which comes first.
pub(super) fn pid_file(pid: Pid) -> String {
    format!("{} {}\n", pid.as_raw_nonzero(), start_time(pid).unwrap_or_default())
}

/// Returns the process that a PID file names, if it still exists.
pub(super) fn named_in(pid_file: &str) -> Option<Pid> {
    let (pid, recorded) = pid_file.trim().split_once(' ')?;
    let pid = Pid::from_raw(pid.parse().ok().filter(|pid| *pid > 0)?)?;
    if start_time(pid)? == recorded { Some(pid) } else { None }
}

/// Returns when a process started, as ticks since the boot and the id of that boot. Without the
/// latter, both the process id and the time could repeat after a reboot.
fn start_time(pid: Pid) -> Option<String> {
    let ticks = stat_field(pid, STAT_START_TIME)?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{ticks} {}", boot.trim()))
}

/// Returns a process that this user has started with this configuration file.
pub(super) fn search(config: &Path) -> Option<Pid> {
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter_map(Pid::from_raw).find(|pid| {
        has_config(*pid, config) && is_of_this_user(*pid) && sees_same_file(*pid, config)
    })
}

/// Returns whether a path leads to the same file for a process as for this agent.
fn sees_same_file(pid: Pid, path: &Path) -> bool {
    let process = Path::new("/proc").join(pid.as_raw_nonzero().to_string());
    let theirs = match path.strip_prefix("/") {
        Ok(below_root) => process.join("root").join(below_root),
        Err(_) => process.join("cwd").join(path),
    };

    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    identity(path).is_some_and(|own| identity(&theirs) == Some(own))
}

/// Returns whether the arguments of a process name this configuration file. A process that is
/// exiting has no arguments any more.
pub(super) fn has_config(pid: Pid, config: &Path) -> bool {
    let line = read(pid, "cmdline").unwrap_or_default();
    let arguments: Vec<_> = line.split(|byte| *byte == 0).collect();
    let config = config.as_os_str().as_encoded_bytes();
    arguments.windows(2).any(|pair| pair == [b"--config", config])
}

/// Returns whether a process runs as the agent's user, and also did so when it was started.
///
/// Neither is enough alone. `sudo` keeps its caller's arguments and becomes root before it asks for
/// a password, and in a user namespace everybody can have any id at the start.
fn is_of_this_user(pid: Pid) -> bool {
    let user = Some(getuid().as_raw());
    present_user(pid) == user && user_at_exec(pid) == user
}

fn present_user(pid: Pid) -> Option<u32> {
    let status = read(pid, "status")?;
    let status = String::from_utf8_lossy(&status);
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    ids.split_whitespace().next()?.parse().ok()
}

fn user_at_exec(pid: Pid) -> Option<u32> {
    let vector = read(pid, "auxv")?;
    let (words, _) = vector.as_chunks();
    let (entries, _) = words.as_chunks();
    let [_, user] = entries.iter().find(|[key, _]| usize::from_ne_bytes(*key) == AT_UID)?;
    usize::from_ne_bytes(*user).try_into().ok()
}

/// Returns a field of `/proc/PID/stat` by its number in proc_pid_stat(5), which is at least 3.
fn stat_field(pid: Pid, number: usize) -> Option<String> {
    let stat = read(pid, "stat")?;
    let stat = String::from_utf8_lossy(&stat);

    // The second field is the name, which may contain anything.
    let after_name = stat.rsplit(')').next()?;
    after_name.split_whitespace().nth(number - 3).map(str::to_owned)
}

fn read(pid: Pid, name: &str) -> Option<Vec<u8>> {
    fs::read(format!("/proc/{}/{name}", pid.as_raw_nonzero())).ok()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use outrigger_testkit::eventually;

    use super::*;

    #[test]
    fn a_pid_file_names_no_process_of_another_boot_or_start_time() {
        let own = rustix::process::getpid();
        let file = pid_file(own);
        assert_eq!(named_in(&file), Some(own));

        let [pid, ticks, boot] = file.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("{file}");
        };
        assert_eq!(named_in(&format!("{pid} {ticks}0 {boot}")), None);
        assert_eq!(named_in(&format!("{pid} {ticks} 0{boot}")), None);
    }

    /// An agent once adopted the coordinator of another agent, and so never started its own.
    #[test]
    fn a_process_for_which_the_same_path_is_another_file_is_not_found() {
        // Tests run in the directory of their crate.
        let config = Path::new("Cargo.toml");
        let elsewhere = tempfile::tempdir().unwrap();
        fs::write(elsewhere.path().join(config), "").unwrap();

        for (dir, is_own) in [(elsewhere.path(), false), (Path::new("."), true)] {
            let mut shell = Command::new("sh");
            shell.args(["-c", "read line", "--config"]).arg(config).current_dir(dir);
            let mut child = shell.stdin(Stdio::piped()).spawn().unwrap();

            let pid = Pid::from_child(&child);
            eventually("the process has its arguments", || has_config(pid, config));
            assert_eq!(search(config), is_own.then_some(pid));
            child.wait().unwrap();
        }
    }

    #[test]
    fn a_process_of_this_user_is_found_until_it_exits() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("2.toml");
        fs::write(&config, "").unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", "read line", "--config"]).arg(&config).stdin(Stdio::piped());
        let mut child = shell.spawn().unwrap();

        let process = eventually("the process is found", || Process::adopt(|| search(&config)));
        assert_eq!(process.id(), child.id());
        assert!(!process.has_exited());

        process.signal(Signal::KILL).unwrap();
        process.wait();
        assert!(process.has_exited());
        assert_eq!(search(&config), None);

        child.wait().unwrap();
        process.signal(Signal::KILL).unwrap();
    }
}

//! Child processes that run beside a test, a benchmark or the demo.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::POLL_INTERVAL;
use crate::{CommandResult, Error, TIMEOUT, error_at};

/// A child process, which is killed when this is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    stdout: Lines,
    stderr: Lines,
    address: String,
}

impl Process {
    /// Starts a server, and waits until it prints where it listens. Its standard error is appended
    /// to `log`. It gets the option `--die-with`, so it also exits if this process is killed.
    pub fn start(mut command: Command, log: &Path) -> Result<Self, Error> {
        command.args(["--die-with", &std::process::id().to_string()]);
        Self::start_untied(command, log)
    }

    /// Like [`Self::start`], but without `--die-with`.
    pub(crate) fn start_untied(mut command: Command, log: &Path) -> Result<Self, Error> {
        let log_file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(log)
            .map_err(|cause| error_at(log, cause))?;

        // With a process group of its own, the server gets no Ctrl-C from the terminal. This
        // process can then stop its servers in order.
        command.stdout(Stdio::piped()).stderr(log_file).process_group(0);
        let mut process = Self::spawn(&mut command)?;

        let line = process.next_line().unwrap_or_default();
        let Some(address) = line.strip_prefix("listening ") else {
            let logged = std::fs::read_to_string(log).unwrap_or_default();
            let last_line = logged.lines().next_back().unwrap_or("nothing was logged");
            return Err(error_at(log, format!("the process did not start: {last_line}")));
        };
        process.address = address.to_owned();
        Ok(process)
    }

    /// Starts a command, and collects its standard output and standard error.
    pub fn capture(command: &mut Command) -> Result<Self, Error> {
        Self::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))
    }

    /// Starts a command without input, and collects those of its outputs that are piped.
    pub fn spawn(command: &mut Command) -> Result<Self, Error> {
        let child = command
            .stdin(Stdio::null())
            .spawn()
            .map_err(|cause| error_at(command.get_program().as_ref(), cause))?;

        // From here on, an error kills the child.
        let mut process =
            Self { child, stdout: Lines::none(), stderr: Lines::none(), address: String::new() };
        if let Some(pipe) = process.child.stdout.take() {
            process.stdout = Lines::read(pipe)?;
        }
        if let Some(pipe) = process.child.stderr.take() {
            process.stderr = Lines::read(pipe)?;
        }
        Ok(process)
    }

    /// Returns the address at which a server from [`Self::start`] listens.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the process id.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Returns the next line of standard output, or `None` if the process has exited or has been
    /// silent for [`TIMEOUT`].
    pub fn next_line(&mut self) -> Option<String> {
        self.stdout.0.get_mut().recv_timeout(TIMEOUT).ok()
    }

    /// Reads standard output up to a line that contains this text.
    ///
    /// # Panics
    /// If no such line comes.
    #[track_caller]
    pub fn read_until(&mut self, text: &str) {
        while let Some(line) = self.next_line() {
            if line.contains(text) {
                return;
            }
        }
        panic!("the process did not print {text:?}");
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        self::signal(&[self.pid()], signal);
    }

    /// Sends SIGKILL, and waits until the process has exited.
    pub fn kill(&mut self) {
        // Both calls fail only if the process is gone already.
        drop(self.child.kill());
        drop(self.child.wait());
    }

    /// Returns `false` once the process has exited.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits until the process has exited, without blocking the runtime.
    pub async fn exited(&mut self) -> Result<ExitStatus, Error> {
        loop {
            match self.child.try_wait()? {
                Some(status) => return Ok(status),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Blocks until the process has exited, and returns the output that was not read yet.
    pub fn finish(mut self) -> CommandResult {
        let code = self.child.wait().ok().and_then(|status| status.code());
        CommandResult { code, out: self.stdout.rest(), err: self.stderr.rest() }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// One output of a child. A thread reads it, so that a full pipe never blocks the child.
#[derive(Debug)]
struct Lines(Mutex<Receiver<String>>);

impl Lines {
    fn none() -> Self {
        let (_, closed) = channel();
        Self(Mutex::new(closed))
    }

    fn read(pipe: impl Read + Send + 'static) -> io::Result<Self> {
        let (sender, receiver) = channel();
        std::thread::Builder::new().name("child output".to_owned()).spawn(move || {
            for line in BufReader::new(pipe).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        })?;
        Ok(Self(Mutex::new(receiver)))
    }

    fn rest(&mut self) -> String {
        self.0.get_mut().iter().collect::<Vec<_>>().join("\n")
    }
}

/// Sends a signal to those of these processes that still exist.
pub fn signal(pids: &[Pid], signal: Signal) {
    for pid in pids {
        kill_process(*pid, signal).ok();
    }
}

/// Returns whether any process, not only a child, exists and has not exited.
pub fn is_alive(pid: Pid) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_pid())) else {
        return false;
    };
    // The first thread can be a zombie while the others still hold the ports and locks.
    !(status.contains("State:\tZ") && status.contains("Threads:\t1\n"))
}

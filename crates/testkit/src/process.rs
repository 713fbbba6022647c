//! Child processes that run this program: started, awaited, stopped or killed.
//!
//! A child ends with its handle, and also when this process is killed (`--die-with`). Ctrl-C at a
//! terminal reaches this process alone, which then stops its children in order.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use outrigger_wal::disk::private;
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{sleep, timeout};

use crate::Error;

/// Time limit for a child to become ready, and to end.
const MAX_WAIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A process of a cluster, started from this executable.
#[derive(Debug)]
pub struct ChildProcess {
    name: &'static str,
    child: Child,
    lines: UnboundedReceiver<String>,
    log: PathBuf,
    has_ended: bool,
}

impl ChildProcess {
    /// Starts this program with other arguments. Its standard error goes to `log`.
    pub fn start(name: &'static str, arguments: &[&str], log: &Path) -> Result<Self, Error> {
        let start_error = |cause| Error::file("cannot be started", Path::new(name), cause);
        let program = std::env::current_exe().map_err(start_error)?;
        let stderr = private::options()
            .append(true)
            .open(log)
            .map_err(|cause| Error::file("cannot be made", log, cause))?;
        let mut child = Command::new(program)
            .args(arguments)
            .args(["--die-with", &std::process::id().to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .process_group(0)
            .spawn()
            .map_err(start_error)?;
        let (sender, lines) = unbounded_channel();
        if let Some(out) = child.stdout.take() {
            let read = move || {
                for line in BufReader::new(out).lines().map_while(Result::ok) {
                    if sender.send(line).is_err() {
                        return;
                    }
                }
            };
            std::thread::Builder::new().name(name.to_owned()).spawn(read).map_err(start_error)?;
        }
        Ok(Self { name, child, lines, log: log.to_owned(), has_ended: false })
    }

    /// Waits until the process prints where it listens, and returns that address.
    pub async fn wait_ready(&mut self) -> Result<String, Error> {
        let listening = async {
            while let Some(line) = self.lines.recv().await {
                if let Some(address) = line.strip_prefix("listening ") {
                    return Some(address.to_owned());
                }
            }
            None
        };
        match timeout(MAX_WAIT, listening).await {
            Ok(Some(address)) => Ok(address),
            Ok(None) => Err(self.error("ended before it was ready")),
            Err(_) => Err(self.error("was not ready within 20 s")),
        }
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL, and waits for the end of the process.
    pub fn kill(&mut self) -> Result<(), Error> {
        self.signal(Signal::KILL)?;
        self.child
            .wait()
            .map_err(|cause| Error::file("cannot wait for its process", &self.log, cause))?;
        self.has_ended = true;
        Ok(())
    }

    /// Sends SIGTERM, on which the process shuts down in order.
    pub fn terminate(&self) -> Result<(), Error> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGTERM, and waits until the process has shut down cleanly.
    pub async fn stop(&mut self) -> Result<(), Error> {
        if self.has_ended {
            return Ok(());
        }
        self.terminate()?;
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            let ended = self.child.try_wait();
            match ended
                .map_err(|cause| Error::file("cannot wait for its process", &self.log, cause))?
            {
                Some(status) if status.success() => {
                    self.has_ended = true;
                    return Ok(());
                }
                Some(status) => {
                    self.has_ended = true;
                    return Err(self.error(&format!("did not shut down cleanly: {status}")));
                }
                None if Instant::now() >= deadline => {
                    return Err(self.error("did not end within 20 s"));
                }
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn signal(&self, signal: Signal) -> Result<(), Error> {
        let signal_error =
            |cause: std::io::Error| Error::file("cannot be signalled", Path::new(self.name), cause);
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| signal_error(std::io::ErrorKind::NotFound.into()))?;
        kill_process(pid, signal).map_err(|errno| signal_error(errno.into()))
    }

    fn error(&self, what: &str) -> Error {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let last_line =
            log.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("nothing was logged");
        Error::path(
            &self.log,
            format!("the {} {what}; last line of its log: {last_line}", self.name),
            "see its log (run the demo with --keep)",
        )
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        if !self.has_ended {
            // A process that SIGSTOP has frozen receives this signal, too.
            drop(self.child.kill());
            drop(self.child.wait());
        }
    }
}

//! Child processes, and the processes that they start in turn.
//!
//! Each child has its own process group, so that Ctrl-C at a terminal reaches only this process,
//! which can then stop its children in order.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use outrigger_wal::disk::private;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use crate::{Error, POLL_INTERVAL, error_at};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A child process, which is killed when this is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    output: Mutex<Receiver<String>>,
    address: String,
}

impl Process {
    /// Starts a server, and waits until it prints where it listens. Its standard error is appended
    /// to `log`. It gets the option `--die-with`, so it also exits if this process is killed.
    pub fn start(mut command: Command, log: &Path) -> Result<Self, Error> {
        command.args(["--die-with", &std::process::id().to_string()]);
        Self::start_untied(command, log)
    }

    pub(crate) fn start_untied(command: Command, log: &Path) -> Result<Self, Error> {
        let file = private::options().append(true).open(log);
        let file = file.map_err(|cause| error_at(log, cause))?;
        let mut process = Self::spawn(command, Some(file.into()))?;
        let line = process.output.get_mut().recv_timeout(START_TIMEOUT).unwrap_or_default();
        let Some(address) = line.strip_prefix("listening ") else {
            let logged = std::fs::read_to_string(log).unwrap_or_default();
            let last_line = logged.lines().next_back().unwrap_or("nothing was logged");
            return Err(error_at(log, format!("the process did not start: {last_line}")));
        };
        process.address = address.to_owned();
        Ok(process)
    }

    /// Runs a command to its end, and returns its status with all that it has printed.
    pub(crate) async fn run(command: Command) -> Result<(ExitStatus, String), Error> {
        let mut process = Self::spawn(command, None)?;
        let status = process.exited().await?;
        Ok((status, process.output.get_mut().iter().collect::<Vec<_>>().join("\n")))
    }

    /// Without `stderr`, standard error is read together with standard output.
    fn spawn(mut command: Command, stderr: Option<Stdio>) -> Result<Self, Error> {
        let (reader, writer) = std::io::pipe()?;
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).process_group(0);
        let child = command.stderr(stderr.unwrap_or_else(|| writer.into())).spawn();
        let child = child.map_err(|cause| error_at(command.get_program().as_ref(), cause))?;
        let (sender, output) = channel();
        let process = Self { child, output: Mutex::new(output), address: String::new() };
        std::thread::Builder::new().name("child output".to_owned()).spawn(move || {
            BufReader::new(reader).lines().map_while(Result::ok).try_for_each(|it| sender.send(it))
        })?;
        Ok(process)
    }

    /// Returns the address at which the server listens.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the process id.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Sends SIGKILL, and waits until the process has exited.
    pub fn kill(&mut self) {
        // Both fail only if it is gone already.
        drop(self.child.kill());
        drop(self.child.wait());
    }

    pub(crate) fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    pub(crate) async fn exited(&mut self) -> Result<ExitStatus, Error> {
        loop {
            match self.child.try_wait()? {
                Some(status) => return Ok(status),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends a signal to those of these processes that still exist.
pub fn signal(pids: &[Pid], signal: Signal) {
    for pid in pids {
        kill_process(*pid, signal).ok();
    }
}

/// Returns the processes whose option `--config` names such a file. The files of a cluster lie in
/// its own directory, so this never finds the processes of anybody else.
pub(crate) fn configured_by(is_wanted: impl Fn(&Path) -> bool) -> Vec<Pid> {
    let found = std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let line = std::fs::read(entry.path().join("cmdline")).ok()?;
        let config = line.split(|byte| *byte == 0).skip_while(|it| *it != b"--config").nth(1)?;
        is_wanted(OsStr::from_bytes(config).as_ref()).then_some(pid)
    });
    found.collect()
}

//! The threads that wait for an agent's processes, and work out why each has exited.
//!
//! The [cause](ExitCause) matters, because after [`ExitCause::Failed`] a recovery may replace the
//! instance's data. So that cause is reported only if both of these hold:
//!
//! 1. The process has blamed its data in its own exit report. An exit code alone proves nothing,
//!    since the program may not even have been loaded.
//! 2. The data directory shows no other explanation, such as a full disk, wrong permissions, or a
//!    volume that is not mounted.

use std::io::{self, BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};

use outrigger_node::internals::directory_entries;
use rustix::process::Signal;

use super::process::Process;
use super::{EventSender, obstacles};
use crate::agent::{AgentInput, ExitCause};
use crate::catalog::tables::Dbid;
use crate::daemon::exit_report::ExitReport;

/// The exit code of a process that was interrupted with Ctrl-C.
const INTERRUPTED_CODE: i32 = 130;

/// Watches a process that an earlier agent has started. Only a parent can read an exit status, so
/// the cause of its exit stays unknown.
pub(super) fn watch_adopted(dbid: Dbid, process: Process, events: EventSender) -> io::Result<()> {
    spawn_thread(dbid, move || {
        process.wait();

        let text =
            "it exited with an unknown status, because an earlier agent had started it".to_owned();
        events.send_input(AgentInput::Exited { dbid, cause: ExitCause::Unobserved, text });
    })
}

/// Watches a process that this agent has started.
pub(super) struct ChildWatcher {
    pub(super) dbid: Dbid,
    pub(super) child: Child,
    pub(super) is_rebuild: bool,
    pub(super) data_dir: PathBuf,
    pub(super) log_file: PathBuf,
    pub(super) events: EventSender,
}

impl ChildWatcher {
    pub(super) fn spawn(self) -> io::Result<()> {
        spawn_thread(self.dbid, move || self.run())
    }

    fn run(mut self) {
        // This is checked here, because a disk that hangs must not block the agent's own thread.
        let dbid = self.dbid;
        if let Some(error) = obstacles::full_disk(&self.data_dir) {
            tracing::warn!(
                %dbid, %error,
                "an instance is starting on a full disk; its writes will wait until you free some \
                 space"
            );
        }

        let report = self.read_output();
        let status = self.child.wait();
        let Exit { cause, text } = self.explain_exit(status, report);
        self.events.send_input(AgentInput::Exited { dbid, cause, text });
    }

    /// Reads the standard output to its end. Passes on the progress of a rebuild, and returns the
    /// last exit report.
    fn read_output(&mut self) -> Option<ExitReport> {
        let stdout = self.child.stdout.take()?;
        let mut report = None;
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            if self.is_rebuild
                && let Some(progress) = parse_progress(self.dbid, &line)
            {
                self.events.send_input(progress);
            } else {
                report = ExitReport::parse(&line).or(report);
            }
        }
        report
    }

    /// Describes the exit, and adds what the process itself could not report.
    fn explain_exit(&self, status: io::Result<ExitStatus>, mut report: Option<ExitReport>) -> Exit {
        if let Some(report) = &mut report
            && let Some(cause) = obstacles::missing_inodes(&self.data_dir)
        {
            report.error = format!("{cause}: {}", report.error);
        }

        let has_aborted =
            status.as_ref().is_ok_and(|status| status.signal() == Some(Signal::ABORT.as_raw()));
        let mut exit = Exit::new(self.dbid, status, report);
        if has_aborted && let Some(reason) = obstacles::abort_message(&self.log_file) {
            exit.text = format!("it aborted: {reason}");
        }

        match exit.cause {
            ExitCause::Failed => Exit::explained_by_directory(&self.data_dir).unwrap_or(exit),
            _ => exit,
        }
    }
}

/// Why a process has exited, for the coordinator and for administrators.
#[derive(Debug)]
struct Exit {
    cause: ExitCause,
    text: String,
}

impl Exit {
    /// Describes an exit by its status and by the report of the process.
    fn new(dbid: Dbid, status: io::Result<ExitStatus>, report: Option<ExitReport>) -> Self {
        let exit = Self::from_status(status);
        if exit.cause != ExitCause::Failed {
            return exit;
        }

        let summary = exit.text;
        match report {
            Some(report) => {
                Self { cause: report.cause(), text: format!("{summary}: {}", report.error) }
            }
            None => Self {
                cause: ExitCause::Interrupted,
                text: format!(
                    "{summary} and gave no reason; see instances/{dbid}.log in its agent's \
                     directory"
                ),
            },
        }
    }

    fn from_status(status: io::Result<ExitStatus>) -> Self {
        use ExitCause::{Completed, Failed, Interrupted};

        let (cause, text) = match status {
            Ok(status) => match (status.code(), status.signal()) {
                (Some(0), _) => (Completed, "it exited without an error".to_owned()),
                (Some(INTERRUPTED_CODE), _) => (Interrupted, "it was interrupted".to_owned()),
                (Some(code), _) => (Failed, format!("it exited with code {code}")),
                (None, Some(signal)) => (Interrupted, format!("it was killed by signal {signal}")),
                (None, None) => (Failed, status.to_string()),
            },
            Err(error) => (Failed, format!("its exit status is not known: {error}")),
        };
        Self { cause, text }
    }

    /// Returns the cause of a failure if the directory shows one that does not lie in the data.
    fn explained_by_directory(data_dir: &Path) -> Option<Self> {
        if let Some(obstacle) = obstacles::find(data_dir) {
            return Some(Self { cause: ExitCause::Interrupted, text: obstacle.to_string() });
        }
        if !is_empty(data_dir) {
            return None;
        }

        let text = format!(
            "{} is missing or empty; mount its disk, or run `outrigger recover` if the disk is \
             lost",
            data_dir.display()
        );
        Some(Self { cause: ExitCause::NoData, text })
    }
}

/// Returns whether a directory is missing, or has only what a new file system has.
fn is_empty(dir: &Path) -> bool {
    let entries = directory_entries(dir);
    entries.is_ok_and(|entries| entries.iter().all(|entry| entry.file_name() == "lost+found"))
}

/// Parses a progress line of a rebuild.
fn parse_progress(dbid: Dbid, line: &str) -> Option<AgentInput> {
    let progress: serde_json::Value = serde_json::from_str(line).ok()?;
    let done_bytes = progress.get("done_bytes")?.as_u64()?;
    let total_bytes = progress.get("total_bytes")?.as_u64()?;
    Some(AgentInput::RebuildProgress { dbid, done_bytes, total_bytes })
}

fn spawn_thread(dbid: Dbid, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name(format!("watch-{dbid}")).spawn(work).map(drop)
}

#[cfg(test)]
mod tests {
    use outrigger_node::{Error, ErrorKind};

    use super::*;

    #[test]
    fn a_rebuild_without_a_source_is_told_from_one_that_failed() {
        let no_source = Error::peer("h1:6000", "no base backup", "down", "");
        let taken_port = Error::peer("h1:6000", "cannot be bound", "in use", "free it")
            .with_kind(ErrorKind::InUse);
        let corrupt = Error::new(ErrorKind::InvalidData, "the store is corrupt");

        for (error, expected) in [
            (no_source, ExitCause::SourceUnavailable),
            (taken_port, ExitCause::Interrupted),
            (corrupt, ExitCause::Failed),
        ] {
            let line = serde_json::to_string(&ExitReport::of(&error)).unwrap();
            let status = ExitStatus::from_raw(2 << 8);
            let Exit { cause, text } = Exit::new(Dbid(2), Ok(status), ExitReport::parse(&line));
            assert_eq!(cause, expected);
            assert!(text.ends_with(&error.to_string()), "{text}");
        }
    }

    #[test]
    fn a_killed_process_is_no_failure_of_its_replica() {
        let exit = Exit::new(Dbid(2), Ok(ExitStatus::from_raw(9)), None);
        assert_eq!(exit.cause, ExitCause::Interrupted, "{exit:?}");
    }

    #[test]
    fn a_missing_library_is_no_failure_of_the_replica() {
        let exit = Exit::new(Dbid(2), Ok(ExitStatus::from_raw(127 << 8)), None);
        assert_eq!(exit.cause, ExitCause::Interrupted, "{exit:?}");
    }
}

//! The exit report: the last line that an instance writes for the agent that started it.
//!
//! The agent reads it from the instance's standard output, and passes the cause and the text on to
//! the coordinator. A process that nobody asked for a report writes none.

use std::process::Command;

use outrigger_net::internals::truncated;
use outrigger_node::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

use crate::agent::ExitCause;
use crate::catalog::tables::MAX_ROW_TEXT_BYTES;

/// Set by an agent for the processes it starts.
const REQUESTED: &str = "OUTRIGGER_EXIT_REPORT";

/// Why a process exited with an error.
#[derive(Serialize, Deserialize, PartialEq, Eq, Debug)]
pub struct ExitReport {
    cause: Cause,
    /// One line that describes it.
    pub(crate) error: String,
}

#[derive(Clone, Copy, Serialize, Deserialize, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
enum Cause {
    Failed,
    Interrupted,
    SourceUnavailable,
    HasOtherCommits,
}

impl ExitReport {
    pub(crate) fn of(error: &Error) -> Self {
        let cause = match error.kind() {
            ErrorKind::HasOtherCommits => Cause::HasOtherCommits,
            // Only a rebuild and an admission depend on a peer.
            ErrorKind::Unreachable => Cause::SourceUnavailable,
            // These causes lie outside of the data, which must therefore not be replaced.
            ErrorKind::Config | ErrorKind::InUse | ErrorKind::System | ErrorKind::NewerFormat => {
                Cause::Interrupted
            }
            _ => Cause::Failed,
        };

        let lines: Vec<_> = error.to_string().lines().map(|line| line.trim().to_owned()).collect();
        Self { cause, error: truncated(&lines.join("; "), MAX_ROW_TEXT_BYTES).to_owned() }
    }

    /// The report in a line of standard output, if it is one.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }

    pub(crate) const fn cause(&self) -> ExitCause {
        match self.cause {
            Cause::Failed => ExitCause::Failed,
            Cause::Interrupted => ExitCause::Interrupted,
            Cause::HasOtherCommits => ExitCause::HasOtherCommits,
            Cause::SourceUnavailable => ExitCause::SourceUnavailable,
        }
    }
}

/// Asks a process that is about to start for an exit report.
pub(crate) fn request(command: &mut Command) {
    command.env(REQUESTED, "1");
}

/// Returns whether an agent has started this process.
#[must_use]
pub fn is_child_of_agent() -> bool {
    std::env::var_os(REQUESTED).is_some()
}

/// Returns the report if the process was asked for one. It belongs on standard output.
#[must_use]
pub fn requested_exit_report(error: &Error) -> Option<ExitReport> {
    if is_child_of_agent() { Some(ExitReport::of(error)) } else { None }
}

//! The exit report: the last line that an instance writes for the agent that started it.
//!
//! The agent reads it from the instance's standard output, and passes the cause and the text on to
//! the coordinator. A process that nobody asked for a report writes none.

use std::process::Command;

use outrigger_cluster::agent::ExitCause;
use outrigger_replica::control::ControlError;
use outrigger_replica::runtime::ReplicaError;
use outrigger_replica::store::StoreError;
use outrigger_wal::Error as LogError;
use outrigger_wal::disk::DiskError;
use serde::{Deserialize, Serialize};

use crate::error::Error;

/// Set by an agent for the processes it starts.
const REQUESTED: &str = "OUTRIGGER_EXIT_REPORT";

/// Why a process ended with an error.
#[derive(Serialize, Deserialize, PartialEq, Eq, Debug)]
pub struct ExitReport {
    cause: Cause,
    /// One line for people.
    pub(crate) error: String,
}

#[derive(Clone, Copy, Serialize, Deserialize, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
enum Cause {
    Failed,
    Interrupted,
    SourceUnavailable,
}

impl ExitReport {
    pub(crate) fn of(error: &Error) -> Self {
        let cause = match error {
            Error::NoSource { .. } => Cause::SourceUnavailable,
            Error::Interrupted { .. } => Cause::Interrupted,
            error if is_environmental(error) => Cause::Interrupted,
            _ => Cause::Failed,
        };
        Self { cause, error: error.message().unwrap_or_default() }
    }

    /// The report in a line of standard output, if it is one.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }

    pub(crate) const fn cause(&self) -> ExitCause {
        match self.cause {
            Cause::Failed => ExitCause::Failed,
            Cause::Interrupted => ExitCause::Interrupted,
            Cause::SourceUnavailable => ExitCause::SourceUnavailable,
        }
    }
}

/// Returns whether the cause lies outside of the data, as with a taken port or a full disk. Then
/// the data must not be replaced.
const fn is_environmental(error: &Error) -> bool {
    matches!(
        error,
        Error::Peer { .. }
            | Error::System { .. }
            | Error::Lock(_)
            | Error::File { .. }
            | Error::Config { .. }
            | Error::PlaintextExposed { .. }
            | Error::Store {
                error: StoreError::DiskFull { .. } | StoreError::NewerFormat { .. },
                ..
            }
            | Error::Replica {
                error: ReplicaError::Locked(_)
                    | ReplicaError::System { .. }
                    | ReplicaError::Control { cause: ControlError::UnknownVersion(_), .. }
                    | ReplicaError::Log(
                        LogError::Io(DiskError::NoSpace { .. })
                            | LogError::NewerFormat { .. }
                            | LogError::UnknownFeature { .. }
                            | LogError::Config { .. }
                            | LogError::Locked { .. }
                    )
                    | ReplicaError::Disk(DiskError::NoSpace { .. })
                    | ReplicaError::Store(StoreError::DiskFull { .. }),
                ..
            }
    )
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
pub fn requested(error: &Error) -> Option<ExitReport> {
    std::env::var_os(REQUESTED).map(|_| ExitReport::of(error))
}

//! Errors of the command line: one line with what happened, where, the likely cause, and what to
//! do.
//!
//! Exit codes are 0, 1 (wrong or partial result), 2 (error) and 130 (interrupted). Clap words the
//! errors of the command line itself (exit code 2).

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fmt, io};

use outrigger_wal::disk::lock::LockError;
use outrigger_wal::{Lsn, ShardId};

/// The result of a completed command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Everything is as expected.
    Good,
    /// Something was not found, or is not sound.
    Wrong,
}

impl Verdict {
    /// Returns the exit code of the process.
    pub fn exit_code(self) -> ExitCode {
        match self {
            Self::Good => ExitCode::SUCCESS,
            Self::Wrong => ExitCode::from(1),
        }
    }

    /// Returns `Good` if the condition holds.
    pub const fn good_if(holds: bool) -> Self {
        if holds { Self::Good } else { Self::Wrong }
    }
}

/// The reason why a command ended early.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The reader has closed our output. This has no message.
    #[error("the output was closed")]
    OutputClosed,
    /// Standard output cannot be written.
    #[error("standard output: cannot be written: {0}; check the free space of its disk")]
    Output(io::Error),
    /// Ctrl-C, or another signal that ends the process.
    #[error("interrupted; {left}")]
    Interrupted {
        /// The remaining effects of the command.
        left: String,
    },
    /// A file or directory cannot be used.
    #[error("{}: {what}: {cause}; {advice}", path.display())]
    File {
        /// The operation that failed.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        cause: io::Error,
        /// The advice to the user.
        advice: &'static str,
    },
    /// A process would accept plaintext connections from other hosts.
    #[error(
        "{address} is not a loopback address, and there is no certificate; create one with \
         `outrigger cert DIR --host NAME` and set `tls` to its directory, or set `plaintext = \
         true`"
    )]
    PlaintextExposed {
        /// The address to listen on.
        address: String,
    },
    /// A path is not what the command needs.
    #[error("{}: {cause}; {advice}", path.display())]
    Path {
        /// The file or directory.
        path: PathBuf,
        /// The problem with the path.
        cause: String,
        /// The advice to the user.
        advice: &'static str,
    },
    /// A configuration file is invalid.
    #[error("{}{}: {cause}", path.display(), LineSuffix(*line))]
    Config {
        /// The file.
        path: PathBuf,
        /// The line, counted from 1; 0 if the error has no line.
        line: usize,
        /// The problem, with advice.
        cause: String,
    },
    /// A file of rows is invalid.
    #[error("{input}{}: {cause}", LineSuffix(*line))]
    Rows {
        /// The file.
        input: String,
        /// The line, counted from 1; 0 if the error has no line.
        line: usize,
        /// The problem, with advice.
        cause: String,
    },
    /// The value of an option is invalid.
    #[error("{option}: {cause}")]
    Option {
        /// The option, as it is typed.
        option: &'static str,
        /// The problem, with the expected value.
        cause: String,
    },
    /// The requested position is before the start of the log.
    #[error(
        "{}: LSN {lsn} ({}) is before the start of the log: older log was recycled, and the log \
         starts at {start} ({})",
        dir.display(), lsn.0, start.0
    )]
    BelowStart {
        /// The directory of the log.
        dir: PathBuf,
        /// The requested position.
        lsn: Lsn,
        /// The start of the log.
        start: Lsn,
    },
    /// A log cannot be read or written.
    #[error("{}: {error}", dir.display())]
    Log {
        /// The directory of the log.
        dir: PathBuf,
        /// The cause.
        error: outrigger_wal::Error,
    },
    /// A store cannot be read.
    #[error("{}: {error}", dir.display())]
    Store {
        /// The directory of the store.
        dir: PathBuf,
        /// The cause.
        error: outrigger_replica::store::StoreError,
    },
    /// A replica cannot start, or has failed.
    #[error("{}: {error}", dir.display())]
    Replica {
        /// Its data directory.
        dir: PathBuf,
        /// The cause.
        error: outrigger_replica::runtime::ReplicaError,
    },
    /// A catalog cannot be created or read.
    #[error("{}: {error}", dir.display())]
    Catalog {
        /// Its data directory.
        dir: PathBuf,
        /// The cause.
        error: outrigger_replica::config::Error,
    },
    /// The cluster's file asks for an impossible layout.
    #[error("{}: refused: {refusal}", path.display())]
    Plan {
        /// The cluster's file.
        path: PathBuf,
        /// The cause.
        refusal: Box<outrigger_cluster::placement::PlacementError>,
    },
    /// The data directory is in use.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// An archive cannot be written or restored.
    #[error(transparent)]
    Archive(#[from] outrigger_archive::ArchiveError),
    /// A peer cannot be reached, or does not answer.
    #[error("{address}: {what}: {cause}; {advice}")]
    Peer {
        /// The address of the peer.
        address: String,
        /// The operation that failed.
        what: &'static str,
        /// Why it failed.
        cause: String,
        /// The advice to the user.
        advice: &'static str,
    },
    /// No replica served a base backup to a rebuild.
    #[error(
        "{address}: no base backup: {cause}; name the acting primary (a mirror serves one with \
         `--primary`), and give the same command again: fetched data is kept"
    )]
    NoSource {
        /// The source's addresses.
        address: String,
        /// Why it serves none.
        cause: String,
    },
    /// The coordinator or a primary refused a request.
    #[error("content {shard}: refused: {text}")]
    Refused {
        /// The shard that was asked for.
        shard: ShardId,
        /// The reason, as the peer gave it.
        text: String,
    },
    /// A request for rows was refused.
    #[error("refused: {text}")]
    Denied {
        /// The reason, as the peer gave it.
        text: String,
    },
    /// No primary answered a request for rows in time.
    #[error("no primary answered: {text}; see `outrigger state`")]
    Unavailable {
        /// The reason.
        text: String,
    },
    /// No coordinator serves; the text says why, and what to do.
    #[error("no coordinator: {0}")]
    NoCoordinator(String),
    /// A command achieved only a part of what was requested.
    #[error("{0}")]
    Partial(String),
    /// A system call without a file failed.
    #[error("{what}: {cause}; {advice}")]
    System {
        /// The operation that failed.
        what: &'static str,
        /// The operating system's error.
        cause: io::Error,
        /// The advice to the user.
        advice: &'static str,
    },
}

/// Displays as `: line N`, or as nothing for line 0.
struct LineSuffix(usize);

impl fmt::Display for LineSuffix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 { Ok(()) } else { write!(f, ": line {}", self.0) }
    }
}

impl Error {
    /// Creates the error for a file that cannot be used.
    pub fn file(what: &'static str, path: &Path, cause: io::Error) -> Self {
        let advice = match cause.kind() {
            io::ErrorKind::NotFound => "check the path",
            io::ErrorKind::PermissionDenied => "check its owner and permissions",
            io::ErrorKind::StorageFull => "free some disk space",
            io::ErrorKind::IsADirectory | io::ErrorKind::NotADirectory => "check the path",
            _ => "check the path and the disk",
        };
        Self::File { what, path: path.to_owned(), cause, advice }
    }

    /// Creates the error for a file with two slots in `dir`. `advice` applies if it is corrupt.
    pub(crate) fn slots(
        dir: &Path,
        error: outrigger_replica::config::Error,
        advice: &'static str,
    ) -> Self {
        use outrigger_replica::config::Error::{Corrupt, Malformed};
        match error {
            Corrupt { .. } | Malformed { .. } => {
                Self::Path { path: dir.to_owned(), cause: error.to_string(), advice }
            }
            error => Self::Catalog { dir: dir.to_owned(), error },
        }
    }

    /// Creates the error for the log in `dir`.
    pub fn log(dir: &Path, error: outrigger_wal::Error) -> Self {
        use outrigger_wal::Error as Wal;
        let dir = dir.to_owned();
        match error {
            Wal::Recycled { lsn, start } => Self::BelowStart { dir, lsn, start },
            Wal::NoLog { .. } => Self::Path {
                path: dir,
                cause: "holds no log".to_owned(),
                advice: "give a data directory, or its subdirectory wal/",
            },
            error => Self::Log { dir, error },
        }
    }

    /// Returns the message to print, or `None` if nobody reads it.
    pub fn message(&self) -> Option<String> {
        // The cause may have several lines.
        (!matches!(self, Self::OutputClosed)).then(|| {
            let text = self.to_string();
            text.lines()
                .map(str::trim)
                .filter(|line| !line.is_empty())
                .collect::<Vec<_>>()
                .join("; ")
        })
    }

    /// Returns the exit code of the process.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::OutputClosed => ExitCode::SUCCESS,
            Self::Interrupted { .. } => ExitCode::from(130),
            Self::Partial(_) => ExitCode::from(1),
            Self::Log { error, .. } if error.is_corruption() => ExitCode::from(1),
            _ => ExitCode::from(2),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_line_whatever_its_cause_holds() {
        let error =
            Error::Config { path: "a.toml".into(), line: 3, cause: "bad\n  |\n3 | x\n".to_owned() };
        assert_eq!(error.message().unwrap(), "a.toml: line 3: bad; |; 3 | x");
        assert!(Error::OutputClosed.message().is_none());
    }
}

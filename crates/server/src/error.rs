//! How a command ends: with a [`Verdict`] if it ran to its end, and otherwise with an [`Error`].
//!
//! An error is printed as one line, which says what failed, where, why, and what to do. Scripts
//! decide by the exit code, so the variants exist mainly to choose it:
//!
//! | code | meaning |
//! |---|---|
//! | 0 | success, or a dry run |
//! | 1 | the result is wrong or incomplete, so the command may have changed something |
//! | 2 | any other error; clap uses it too, for a malformed command line |
//! | 130 | the command was interrupted |

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fmt, io};

use outrigger_archive::ArchiveError;
use outrigger_cluster::internals::describe_archive_error;
use outrigger_input::FileError;
use outrigger_node::Error as LibraryError;
use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::LockError;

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
    /// A call of the library has failed.
    #[error(transparent)]
    Library(#[from] LibraryError),
    /// A dry run has shown its plan. This is no failure, and has no message.
    #[error("this is a dry run")]
    DryRun,
    /// Standard output cannot be written.
    #[error("standard output: cannot be written: {0}; check the free space of its disk")]
    Output(io::Error),
    /// Ctrl-C, or another signal that kills the process.
    #[error("interrupted; {left}")]
    Interrupted {
        /// The state in which the interruption has left the work.
        left: String,
    },
    /// A file of rows is invalid.
    #[error("{input}{}: {cause}", LineSuffix(*line))]
    Rows {
        /// The path of the file, or the name of rows that are built in.
        input: String,
        /// The line, counted from 1; `None` if the error concerns the whole file.
        line: Option<usize>,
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
        /// What the log has reported.
        error: outrigger_wal::Error,
    },
    /// The cluster's file asks for an impossible layout.
    #[error("{}: refused: {refusal}", path.display())]
    Plan {
        /// The cluster's file.
        path: PathBuf,
        /// Why the instances cannot be placed.
        refusal: Box<outrigger_cluster::internals::placement::PlacementError>,
    },
    /// A request for rows had no effect, and may succeed later.
    #[error("{text}; see `outrigger state`")]
    Unavailable {
        /// Why the last attempt failed.
        text: String,
    },
    /// No coordinator serves; the text says why, and what to do.
    #[error("no coordinator: {0}")]
    NoCoordinator(String),
    /// A load has failed after some of its rows were committed.
    #[error("{error} (at least {stored} of {rows} rows are stored)")]
    AfterStoring {
        /// Why the load has failed.
        error: Box<Self>,
        /// The number of rows that are known to be committed.
        stored: u64,
        /// The number of rows in the file.
        rows: u64,
    },
    /// A command achieved only a part of what was requested.
    #[error("{0}")]
    Partial(String),
}

/// Displays as `: line N`, or as nothing.
struct LineSuffix(Option<usize>);

impl fmt::Display for LineSuffix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(line) => write!(f, ": line {line}"),
            None => Ok(()),
        }
    }
}

impl Error {
    /// An operation on a file has failed. `what` is a phrase such as "cannot be read".
    #[doc(hidden)]
    pub fn file(what: &str, path: &Path, cause: io::Error) -> Self {
        LibraryError::file(what, path, cause).into()
    }

    /// An error of the library that concerns this directory.
    #[doc(hidden)]
    pub fn at(dir: impl AsRef<Path>, error: impl Into<LibraryError>) -> Self {
        LibraryError::at(dir, error).into()
    }

    /// A file or directory is not what the command needs.
    #[doc(hidden)]
    pub fn path(path: impl AsRef<Path>, cause: impl fmt::Display, advice: &str) -> Self {
        LibraryError::path(path, cause, advice).into()
    }

    /// The operating system has denied a resource, such as a thread.
    #[doc(hidden)]
    pub fn system(what: &str, cause: impl fmt::Display, advice: &str) -> Self {
        LibraryError::system(what, cause.to_string(), advice).into()
    }

    /// A request to the process at `address` has failed.
    #[doc(hidden)]
    pub fn peer(
        address: impl fmt::Display,
        what: &str,
        cause: impl fmt::Display,
        advice: &str,
    ) -> Self {
        LibraryError::peer(address, what, cause, advice).into()
    }

    /// A line of a file that the user has written is invalid.
    #[doc(hidden)]
    pub fn config(path: impl AsRef<Path>, line: usize, cause: impl fmt::Display) -> Self {
        LibraryError::config(path, line, cause).into()
    }

    /// The request is well-formed, but is not carried out.
    #[doc(hidden)]
    pub fn refused(reason: impl fmt::Display) -> Self {
        LibraryError::refused(reason).into()
    }

    /// The value of `option` is invalid, or the option is missing.
    pub(crate) fn option(option: &'static str, cause: impl fmt::Display) -> Self {
        Self::Option { option, cause: cause.to_string() }
    }

    /// The command has not achieved all that was requested.
    pub(crate) fn partial(text: impl fmt::Display) -> Self {
        Self::Partial(text.to_string())
    }

    /// Creates the error for the log in `dir`.
    pub fn log(dir: &Path, error: outrigger_wal::Error) -> Self {
        use outrigger_wal::Error as Wal;

        let dir = dir.to_owned();
        match error {
            Wal::Recycled { lsn, start } => Self::BelowStart { dir, lsn, start },
            Wal::NoLog { .. } => {
                Self::path(dir, "holds no log", "give a data directory, or its subdirectory wal/")
            }
            error => Self::Log { dir, error },
        }
    }

    /// Returns the message to print, or `None` if the command ends silently.
    pub fn message(&self) -> Option<String> {
        if matches!(self, Self::DryRun) {
            return None;
        }

        // A cause may span several lines, as those of the TOML parser do.
        let text = self.to_string();
        let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        Some(lines.join("; "))
    }

    /// Returns the exit code of the process.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::DryRun => ExitCode::SUCCESS,
            Self::Interrupted { .. } => ExitCode::from(130),
            Self::Partial(_) => ExitCode::from(1),
            Self::Log { error, .. } if error.is_corruption() => ExitCode::from(1),
            _ => ExitCode::from(2),
        }
    }
}

impl From<FileError> for Error {
    fn from(error: FileError) -> Self {
        Self::Library(error.into())
    }
}

impl From<LockError> for Error {
    fn from(error: LockError) -> Self {
        Self::Library(error.into())
    }
}

impl From<ArchiveError> for Error {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::NeedsCloud { .. } => Self::refused(describe_archive_error(&error)),
            _ => Self::Library(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_line_whatever_its_cause_holds() {
        let error = Error::config("a.toml", 3, "bad\n  |\n3 | x\n");
        assert_eq!(error.message().unwrap(), "a.toml: line 3: bad; |; 3 | x");
        assert!(Error::DryRun.message().is_none());
    }
}

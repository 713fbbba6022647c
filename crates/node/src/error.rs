//! The error type of this crate. Writes have a separate one, `WriteError`.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use outrigger_input::FileError;
use outrigger_replica::internals::ConfigError;
use outrigger_replica::internals::generation::LogFilesError;
use outrigger_replica::{ControlError, ReplicaError, StoreError, VolumeError};
use outrigger_wal::internals::disk::LockError;
use outrigger_wal::{DiskError, Error as LogError, Shortage};

use crate::shortage::shortage_of;

/// Why an operation failed.
///
/// The message says what failed and why, and what to do if there is something. Programs decide by
/// [`Error::kind`].
///
/// The message includes every cause, so printing the error with `{}` leaves nothing out, and
/// [`source`](std::error::Error::source) returns `None`. To inspect the underlying error, use
/// [`Error::downcast_ref`].
///
/// Two errors are equal if their kinds and messages are.
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    /// Empty if there is no next step.
    advice: String,
    inner: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

impl Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.advice.is_empty() { "" } else { "; " };
        write!(f, "{}{separator}{}", self.message, self.advice)
    }
}

/// Shows the message and the kind, because this is how an error that `main` returns is printed.
impl std::fmt::Debug for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self} ({:?})", self.kind)
    }
}

impl std::error::Error for Error {}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.message == other.message && self.advice == other.advice
    }
}

impl Eq for Error {}

/// With serde an error is its message.
impl serde::Serialize for Error {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The class of an [`Error`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The configuration is invalid.
    Config,
    /// Another process has the directory or the port.
    InUse,
    /// The operating system has refused something, as when a disk is full. If it lacked a resource,
    /// [`Error::shortage`] says which.
    System,
    /// The files are intact, but this release cannot read them, or it cannot understand a peer. A
    /// newer release has written them, or a build from before the first release.
    NewerFormat,
    /// The directory does not hold what it should, or its data cannot be used.
    InvalidData,
    /// Acknowledged log fails its checksums.
    CorruptLog,
    /// A snapshot fails its checksum, a state on disk reports that it is corrupt, or the state
    /// differs from that of the other replicas.
    CorruptState,
    /// A snapshot did not read back as the state from which it was taken.
    UnreadableSnapshot,
    /// A replica is of another generation than its node, and has to be compared with its primary.
    OtherGeneration,
    /// A replica has commits that its primary lacks, as after a forced recovery. It may be their
    /// only copy.
    HasOtherCommits,
    /// A peer does not answer.
    Unreachable,
    /// The request was refused, and has changed nothing.
    Refused,
    /// The request needs the primary, or a node that holds the data.
    NotPrimary,
    /// The node has not caught up with its group since it started, so it serves no reads yet.
    CatchingUp,
    /// The node has not been ready for a while, so its change feed may be missing commands.
    Stale,
    /// The changes that a feed needs next are no longer on this replica.
    NotRetained,
    /// The time is over. What has begun may still finish.
    Timeout,
    /// The archive cannot be written or restored.
    Archive,
    /// The replica has failed, or is closed.
    Closed,
    /// Too many reads or change feeds are waiting. The request can be repeated after a pause.
    Overloaded,
    /// A change feed was to start after the end of the committed log, or inside a record.
    InvalidLsn,
}

impl Error {
    /// Returns the class of the error.
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the underlying error if it has the type `E`, such as [`io::Error`], [`StoreError`]
    /// or [the log's error](LogError).
    #[must_use]
    pub fn downcast_ref<E: std::error::Error + 'static>(&self) -> Option<&E> {
        self.inner.as_deref()?.downcast_ref()
    }

    /// Returns what the operating system lacked, if that was the cause. The same call may succeed
    /// later.
    #[must_use]
    pub fn shortage(&self) -> Option<Shortage> {
        shortage_of(self.inner.as_deref()?)
    }

    /// Returns whether work on files was refused, and can simply be repeated. After a full disk,
    /// a write may have failed halfway.
    pub(crate) fn is_refusal(&self) -> bool {
        self.shortage().is_some_and(|shortage| shortage != Shortage::DiskSpace)
    }

    /// Returns whether the application's own value could not be brought to the replica's state.
    pub(crate) fn is_of_value(&self) -> bool {
        matches!(
            self.downcast_ref(),
            Some(StoreError::ForeignValue | StoreError::RestoreFailed { .. })
        )
    }

    /// Returns whether the files of a replica have lost data, so that only another one can help.
    pub(crate) const fn is_corruption(&self) -> bool {
        matches!(self.kind, ErrorKind::CorruptState | ErrorKind::CorruptLog)
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Joins the messages of an error and its sources, because errors of other libraries may keep
/// their cause out of their own message. Some state it in both places, so repetitions are skipped.
fn full_message(error: &dyn std::error::Error) -> String {
    let mut message = error.to_string();
    for source in std::iter::successors(error.source(), |source| source.source()) {
        let cause = source.to_string();
        if !message.contains(&cause) {
            message = format!("{message}: {cause}");
        }
    }
    message
}

/// The constructors, which the programs of this repository share with the library.
#[doc(hidden)]
impl Error {
    /// The `line` of [`Self::config`] for an error that concerns no single line.
    pub const NO_LINE: usize = 0;

    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self { kind, message: message.to_string(), advice: String::new(), inner: None }
    }

    /// An error whose message is that of `cause`.
    pub fn caused_by(kind: ErrorKind, cause: impl Into<BoxError>) -> Self {
        let cause = cause.into();
        Self::new(kind, full_message(&*cause)).with_inner(cause)
    }

    /// Keeps an error for [`Self::downcast_ref`]. The message must describe it already.
    #[must_use]
    pub fn with_inner(self, inner: impl Into<BoxError>) -> Self {
        let error = Self { inner: Some(Arc::from(inner.into())), ..self };

        // A refusal says nothing about the files, so nobody may be advised to replace them.
        if error.is_refusal() {
            return Self { kind: ErrorKind::System, advice: String::new(), ..error };
        }
        error
    }

    #[must_use]
    pub fn with_advice(self, advice: &str) -> Self {
        Self { advice: advice.to_owned(), ..self }
    }

    /// Returns the message without its advice.
    pub fn cause(&self) -> &str {
        &self.message
    }

    #[must_use]
    pub fn with_kind(self, kind: ErrorKind) -> Self {
        Self { kind, ..self }
    }

    /// Says in which directory another error has occurred.
    pub fn at(dir: impl AsRef<Path>, error: impl Into<Self>) -> Self {
        let error = error.into();
        let prefix = format!("{}: ", dir.as_ref().display());

        // Some errors of a store name their directory themselves.
        let message = error.message.strip_prefix(&prefix).unwrap_or(&error.message);
        Self { message: format!("{prefix}{message}"), ..error }
    }

    /// A path does not hold what it should.
    pub fn path(path: impl AsRef<Path>, cause: impl Display, advice: &str) -> Self {
        Self::at(path, Self::new(ErrorKind::InvalidData, cause).with_advice(advice))
    }

    pub fn file(what: &str, path: &Path, cause: io::Error) -> Self {
        let advice = match cause.kind() {
            io::ErrorKind::PermissionDenied => "check its owner and permissions",
            io::ErrorKind::StorageFull => "free some disk space",
            io::ErrorKind::NotFound
            | io::ErrorKind::IsADirectory
            | io::ErrorKind::NotADirectory => "check the path",
            _ => "check the path and the disk",
        };
        Self::at(path, Self::system(what, cause, advice))
    }

    pub fn system(what: &str, cause: impl Into<BoxError>, advice: &str) -> Self {
        let error = Self::caused_by(ErrorKind::System, cause).with_advice(advice);
        Self { message: format!("{what}: {}", error.message), ..error }
    }

    pub fn peer(address: impl Display, what: &str, cause: impl Display, advice: &str) -> Self {
        Self::new(ErrorKind::Unreachable, format_args!("{address}: {what}: {cause}"))
            .with_advice(advice)
    }

    /// A configuration is invalid. `line` counts from 1, or is [`Self::NO_LINE`].
    pub fn config(path: impl AsRef<Path>, line: usize, cause: impl Display) -> Self {
        let line = if line == Self::NO_LINE { String::new() } else { format!("line {line}: ") };
        Self::at(path, Self::new(ErrorKind::Config, format_args!("{line}{cause}")))
    }

    pub fn refused(reason: impl Display) -> Self {
        Self::new(ErrorKind::Refused, format_args!("refused: {reason}"))
    }

    /// A file with two slots cannot be used. `advice` applies if it is corrupt.
    pub fn slots(dir: &Path, error: ConfigError, advice: &str) -> Self {
        match error {
            ConfigError::Corrupt { .. } => Self::at(dir, error).with_advice(advice),
            error => Self::at(dir, error),
        }
    }
}

const fn store_kind(error: &StoreError) -> ErrorKind {
    match error {
        StoreError::DiskFull { .. } | StoreError::RestoreFailed { .. } => ErrorKind::System,
        StoreError::Corrupt { .. } => ErrorKind::CorruptState,
        StoreError::NewerFormat { .. }
        | StoreError::NewerState { .. }
        | StoreError::UnknownFormat { .. } => ErrorKind::NewerFormat,
        StoreError::UnreadableSnapshot { .. } => ErrorKind::UnreadableSnapshot,
        _ => ErrorKind::InvalidData,
    }
}

#[doc(hidden)]
impl From<FileError> for Error {
    fn from(error: FileError) -> Self {
        match error {
            FileError::Unreadable { path, cause } => Self::file("cannot be read", &path, cause),
            FileError::Invalid { .. } => Self::new(ErrorKind::Config, error),
        }
    }
}

impl From<ReplicaError> for Error {
    fn from(error: ReplicaError) -> Self {
        let kind = match &error {
            ReplicaError::NotPrimary => ErrorKind::NotPrimary,
            ReplicaError::Timeout { .. } | ReplicaError::InDoubt { .. } => ErrorKind::Timeout,
            ReplicaError::LostWrite { .. } | ReplicaError::UnknownWrite { .. } => {
                ErrorKind::Refused
            }
            ReplicaError::Down(_) => ErrorKind::Closed,
            ReplicaError::Locked(_) | ReplicaError::Log(LogError::Locked { .. }) => {
                ErrorKind::InUse
            }
            ReplicaError::System { .. }
            | ReplicaError::Volume(_)
            | ReplicaError::Disk(DiskError::NoSpace { .. })
            | ReplicaError::Log(LogError::Io(DiskError::NoSpace { .. })) => ErrorKind::System,
            ReplicaError::Control { cause: ControlError::UnknownVersion(_), .. }
            | ReplicaError::Log(LogError::NewerFormat { .. } | LogError::UnknownFeature { .. }) => {
                ErrorKind::NewerFormat
            }
            ReplicaError::Log(LogError::Config { .. }) => ErrorKind::Config,
            ReplicaError::Log(LogError::NoLog { .. }) => ErrorKind::CorruptLog,
            ReplicaError::Log(error) if error.is_corruption() => ErrorKind::CorruptLog,
            ReplicaError::Store(error) => store_kind(error),
            _ => ErrorKind::InvalidData,
        };

        let advice = match &error {
            ReplicaError::Disk(DiskError::NotFound { .. })
            | ReplicaError::Log(LogError::Io(DiskError::NotFound { .. })) => {
                "put it back, or mount its volume; if it is lost and other replicas have the data, \
                 move the whole data directory away, and start with an empty one"
            }
            _ => "",
        };

        // Callers look for the specific error, so it is taken out of its wrapper.
        let described = Self::new(kind, &error).with_advice(advice);
        match error {
            ReplicaError::Store(inner) => described.with_inner(inner),
            ReplicaError::Log(inner) => described.with_inner(inner),
            ReplicaError::Disk(inner) => described.with_inner(inner),
            inner => described.with_inner(inner),
        }
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        Self::caused_by(store_kind(&error), error)
    }
}

impl From<LogFilesError> for Error {
    fn from(error: LogFilesError) -> Self {
        let kind = if error.is_corruption() { ErrorKind::CorruptLog } else { ErrorKind::System };
        Self::caused_by(kind, error)
    }
}

/// The data may be sound on a disk that is not mounted, so this is no reason for a rebuild.
impl From<VolumeError> for Error {
    fn from(error: VolumeError) -> Self {
        Self::caused_by(ErrorKind::System, error)
    }
}

impl From<LockError> for Error {
    fn from(error: LockError) -> Self {
        let kind = match &error {
            LockError::Failed { cause, .. } if Shortage::of(cause).is_some() => ErrorKind::System,
            _ => ErrorKind::InUse,
        };
        Self::caused_by(kind, error)
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        let kind = match error {
            ConfigError::UnknownVersion { .. } | ConfigError::Unreadable { .. } => {
                ErrorKind::NewerFormat
            }
            _ => ErrorKind::InvalidData,
        };
        Self::caused_by(kind, error)
    }
}

#[cfg(feature = "archive")]
impl From<outrigger_archive::ArchiveError> for Error {
    fn from(error: outrigger_archive::ArchiveError) -> Self {
        Self::caused_by(ErrorKind::Archive, error)
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use super::*;

    #[test]
    fn the_inner_error_keeps_its_type_when_a_path_is_added() {
        let full =
            Error::file("cannot be written", Path::new("a"), io::ErrorKind::StorageFull.into());
        let inner = full.downcast_ref::<io::Error>().unwrap();
        assert_eq!(inner.kind(), io::ErrorKind::StorageFull);

        let store = StoreError::Other { cause: "no table".to_owned() };
        let failed = Error::at("a", ReplicaError::Store(store));
        assert!(failed.downcast_ref::<StoreError>().is_some());

        assert!(Error::refused("it is no member").downcast_ref::<io::Error>().is_none());
    }

    #[test]
    fn the_message_states_each_cause_of_a_foreign_error_once() {
        #[derive(Debug, thiserror::Error)]
        enum Foreign {
            #[error("the query failed")]
            Hides(#[source] io::Error),
            #[error("the query failed: {0}")]
            Repeats(#[source] io::Error),
        }

        for wrap in [Foreign::Hides, Foreign::Repeats] {
            let error = Error::system("cannot start", wrap(io::Error::other("no disk")), "retry");
            assert_eq!(error.to_string(), "cannot start: the query failed: no disk; retry");
            assert!(error.source().is_none());
        }
    }
}

//! The errors of a value, of a key that has it, and of a file.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

/// Why a value cannot work.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ValueError(String);

impl ValueError {
    /// `cause` says what is wrong, and what is expected.
    pub fn new(cause: impl Display) -> Self {
        Self(cause.to_string())
    }
}

/// A key whose value is not allowed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{key}: {cause}")]
pub struct InvalidKey {
    /// The key. In a list of tables it includes the index of the entry: `host[2].addresses`.
    pub key: String,
    /// What is wrong, and what is expected.
    pub cause: String,
}

impl InvalidKey {
    /// Describes the fault of a key.
    pub fn new(key: impl Into<String>, cause: impl Display) -> Self {
        Self { key: key.into(), cause: cause.to_string() }
    }
}

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The operating system has refused to open or to read it.
    #[error("{}: cannot be read: {cause}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        cause: io::Error,
    },
    /// Its contents are wrong.
    #[error("{}: {}{cause}", path.display(), line.map(|line| format!("line {line}: ")).unwrap_or_default())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// The line, counted from 1; `None` if the fault concerns the whole file.
        line: Option<usize>,
        /// What is wrong.
        cause: String,
    },
}

impl FileError {
    /// Returns [`Self::Unreadable`].
    #[must_use]
    pub fn unreadable(path: &Path, cause: io::Error) -> Self {
        Self::Unreadable { path: path.to_owned(), cause }
    }

    /// Returns [`Self::Invalid`].
    pub fn invalid(path: &Path, line: Option<usize>, cause: impl Display) -> Self {
        Self::Invalid { path: path.to_owned(), line, cause: cause.to_string() }
    }
}

//! Errors of the small files that coordinators, agents and voters keep.

use outrigger_net::CodecError;
use outrigger_wal::DiskError;

/// An error of one of the small files that coordinators, agents and voters keep.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The operating system reported an error.
    #[error(
        "{place}: {operation} failed: {cause}; no further writes are accepted until it is \
         reopened"
    )]
    Io {
        /// The file or directory.
        place: String,
        /// The operation that failed.
        operation: &'static str,
        /// The operating system's message.
        cause: String,
    },
    /// The operating system lacked the descriptors or the memory to open a file. No write has
    /// failed, so the call can be repeated.
    #[error(transparent)]
    Refused(DiskError),
    /// Both file slots are corrupt.
    #[error("{place}: both slots are corrupt ({what})")]
    Corrupt {
        /// The two files.
        place: String,
        /// The kind of corruption.
        what: &'static str,
    },
    /// Another release wrote the file.
    #[error(
        "{place}: it was written by {} release, with version {found}; run that release",
        if found > known { "a newer" } else { "an older" }
    )]
    UnknownVersion {
        /// The file, as messages name it.
        place: String,
        /// The version in the file.
        found: u16,
        /// The version that this release reads.
        known: u16,
    },
    /// The checksum is correct, but the value cannot be decoded, so another release wrote it.
    #[error("{place}: it is intact, but cannot be read: {cause}; run the release that wrote it")]
    Unreadable {
        /// The two files.
        place: String,
        /// What the decoder has found.
        cause: CodecError,
    },
    /// The value exceeds a limit of its format.
    #[error("{place}: its value cannot be encoded: {cause}")]
    Unwritable {
        /// The two files.
        place: String,
        /// The limit.
        cause: CodecError,
    },
    /// A voter's file is missing. Its promises are unknown, so it must not vote.
    #[error(
        "{place}: not found; the voter of this host was never initialized, or its file was lost. \
         It does not vote; the other voters continue without it"
    )]
    VoterLost {
        /// The two files.
        place: String,
    },
    /// The files exist already.
    #[error("{place}: exists already; this coordinator was initialized before")]
    Exists {
        /// The two files.
        place: String,
    },
}

//! Errors of connections and of the protocol between peers.
//!
//! Text that came from a peer is escaped when it is displayed. When one peer refuses another, it
//! sends a protocol message with a [`crate::message::RefusalReason`].

use std::io;
use std::time::Duration;

use outrigger_wal::{BlockError, Lsn};

use crate::codec::CodecError;

/// Error that closes a connection, or prevents one.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The socket failed.
    #[error("{doing} failed: {cause}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// Error of the operating system.
        cause: io::Error,
    },
    /// The bytes do not begin like a frame, so the peer probably speaks another protocol.
    #[error(
        "the peer uses another protocol: its first bytes are {found:02x?}{}; check the address \
         and port",
        guess_protocol(found)
    )]
    NotAFrame {
        /// The first bytes that the peer sent.
        found: Vec<u8>,
    },
    /// The checksum of a frame's head is wrong.
    #[error(
        "a frame's header does not match its checksum: it was corrupted on the way, or the \
         stream is out of step"
    )]
    HeadChecksum,
    /// The frame has an unknown version.
    #[error(
        "the peer uses frame version {found}, but this release supports only version {known}; \
         upgrade the older side"
    )]
    FrameVersion {
        /// The version that the peer has used.
        found: u16,
        /// The version that this side supports.
        known: u16,
    },
    /// The head has unknown flags or reserved bytes.
    #[error(
        "a frame's header has unknown flags ({flags:#04x}); the peer runs a newer version than \
         it announced"
    )]
    UnknownFlags {
        /// The byte with the flags, as it was received.
        flags: u8,
    },
    /// The message has an unknown kind.
    #[error(
        "message kind {kind} is unknown to this release; the peer runs a newer version than \
         it announced"
    )]
    UnknownKind {
        /// The byte that identifies the message on the wire.
        kind: u8,
    },
    /// A length exceeds its cap. Nothing was allocated for it.
    #[error("{what} of {len} exceeds the limit of {cap}")]
    TooLong {
        /// The part that is too long.
        what: &'static str,
        /// The announced length.
        len: u64,
        /// The largest accepted length.
        cap: u64,
    },
    /// The checksum of a frame's meta part is wrong.
    #[error("a frame's metadata does not match its checksum: it was corrupted on the way")]
    MetaChecksum,
    /// A meta part has a valid checksum and invalid fields.
    #[error(
        "a message cannot be decoded: {0}; the peer has a defect or uses another protocol version"
    )]
    Malformed(CodecError),
    /// The body does not have the length that the message states.
    #[error("a frame's body has {found} bytes instead of {expected}")]
    BodyLength {
        /// Sum of the lengths in the message, in bytes.
        expected: u64,
        /// Length of the body in bytes.
        found: u64,
    },
    /// A block in the frame fails its checks, and must not be written.
    #[error(
        "the block received for {at} is invalid: {cause}; it was not written, and the \
         connection is closed"
    )]
    Block {
        /// LSN at which the block belongs.
        at: Lsn,
        /// The block's error.
        cause: BlockError,
    },
    /// The lengths in a block's header differ from those in the frame.
    #[error("the block received for {at} has other lengths than its frame states")]
    BlockLengths {
        /// LSN at which the block belongs.
        at: Lsn,
    },
    /// The message is not allowed in this state of the connection.
    #[error("message kind {kind} is not allowed {place}")]
    UnexpectedMessage {
        /// The byte that identifies the message on the wire.
        kind: u8,
        /// State of the connection.
        place: &'static str,
    },
    /// The peer or the network closed the connection in the middle of a frame.
    #[error(
        "the stream ended inside a frame: the peer was stopped, or the network closed the \
         connection"
    )]
    UnexpectedEnd,
    /// A deadline has passed.
    #[error("{what} took longer than {} ms", limit.as_millis())]
    TimedOut {
        /// The operation that took too long.
        what: &'static str,
        /// The time that the operation was allowed.
        limit: Duration,
    },
    /// The TLS handshake failed: one side rejects the other's certificate, or does not use TLS.
    #[error("{text}")]
    TlsHandshake {
        /// What went wrong, for an administrator.
        text: String,
    },
    /// A peer claims an identity that its certificate does not name. Its message was not processed.
    #[error("the peer is not who it claims to be: {text}; check which certificate it uses")]
    IdentityMismatch {
        /// The contradiction.
        text: String,
    },
    /// This side's own certificates are unusable.
    #[error("this side's certificates cannot be used: {text}")]
    Credentials {
        /// What went wrong, for an administrator.
        text: String,
    },
    /// Closed to make room: too many peers had not identified themselves.
    #[error(
        "the connection was closed to make room for newer ones, because the peer had not \
         identified itself"
    )]
    Evicted,
}

impl Error {
    /// Whether the peer violated the protocol; false for faults of the network and for deadlines.
    #[must_use]
    pub const fn is_protocol_violation(&self) -> bool {
        !matches!(
            self,
            Self::Io { .. } | Self::UnexpectedEnd | Self::TimedOut { .. } | Self::Evicted
        )
    }
}

impl From<CodecError> for Error {
    fn from(error: CodecError) -> Self {
        match error {
            CodecError::TooLong { what, found, cap } => {
                Self::TooLong { what, len: found as u64, cap: cap as u64 }
            }
            error => Self::Malformed(error),
        }
    }
}

impl From<io::Error> for Error {
    fn from(cause: io::Error) -> Self {
        Self::Io { doing: "the connection", cause }
    }
}

impl Error {
    /// Returns whether the peer has answered a connection without TLS with a TLS alert.
    pub(crate) fn is_tls_alert(&self) -> bool {
        matches!(self, Self::NotAFrame { found } if found.starts_with(&[0x15, 0x03]))
    }
}

fn guess_protocol(found: &[u8]) -> &'static str {
    match found {
        [0x16, 0x03, ..] => " (TLS, which this side does not expect here)",
        [0x15, 0x03, ..] => " (TLS: the peer accepts no connection without a certificate)",
        [b'G', b'E', b'T', ..]
        | [b'P', b'U' | b'O', ..]
        | [b'H', b'E', b'A', ..]
        | [b'H', b'T', b'T', ..] => " (HTTP)",
        [b'S', b'S', b'H', ..] => " (SSH)",
        [0, 0, 0, _, ..] => " (possibly a PostgreSQL client)",
        _ => "",
    }
}

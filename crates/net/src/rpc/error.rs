//! Errors of an RPC client.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use outrigger_wal::{ClusterId, InstanceId};

use crate::codec::CodecError;
use crate::error::Error;
use crate::message::RefusalReason;
use crate::peer_identity::IdentityError;

/// Why a connection or a request failed.
///
/// If a request had been sent before the error, the server may have carried it out. When a
/// connection closes, all of its pending requests fail with the same error.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RpcError {
    /// No connection could be opened to any of the server's addresses.
    #[error("{0}")]
    Connect(Arc<io::Error>),
    /// The socket or TLS failed, a frame was invalid, or the connection was silent for too long.
    #[error("{0}")]
    Transport(Arc<Error>),
    /// The handshake did not finish in time. No request was sent.
    #[error("no handshake within {} s", limit.as_secs())]
    HandshakeTimeout {
        /// How long the client waited.
        limit: Duration,
    },
    /// The response did not arrive in time.
    #[error("no answer within {} ms", limit.as_millis())]
    Timeout {
        /// How long the client waited.
        limit: Duration,
    },
    /// The server refused the connection or a request.
    #[error("refused: {text}")]
    Refused {
        /// The reason as a value, such as [`RefusalReason::WrongCluster`].
        reason: RefusalReason,
        /// The reason as a message.
        text: String,
    },
    /// A server of another cluster accepted the connection. A server that notices the mismatch
    /// itself causes [`Self::Refused`] instead.
    #[error("cluster {found} answered instead of {expected}")]
    WrongCluster {
        /// The cluster that the client asked for.
        expected: ClusterId,
        /// The server's cluster.
        found: ClusterId,
    },
    /// The server's greeting or certificate belongs to another instance.
    #[error("instance {found} answered instead of {expected}")]
    WrongInstance {
        /// The instance that the client asked for.
        expected: InstanceId,
        /// The instance that answered.
        found: InstanceId,
    },
    /// The server's greeting contradicts its certificate.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The request cannot be encoded, or the response cannot be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The server's answer is well-formed, but does not fit the request.
    #[error("the server sent an unexpected answer")]
    UnexpectedAnswer,
    /// The server closed the connection without giving a reason.
    #[error("the server closed the connection")]
    Closed,
    /// The client left a silent connection, because another address of the server answers.
    #[error("the server is silent, and another address answers")]
    PathFailed,
    /// The client closed the connection or gave up the request.
    #[error("{reason}")]
    Cancelled {
        /// Why the client did so.
        reason: &'static str,
    },
}

impl RpcError {
    pub(super) fn connect(cause: io::Error) -> Self {
        Self::Connect(Arc::new(cause))
    }

    /// Returns whether the server accepts only TLS, and the client has connected without it.
    #[must_use]
    pub fn lacks_tls(&self) -> bool {
        matches!(self, Self::Transport(error) if error.is_tls_alert())
    }

    /// Returns whether the server is there, but it and the client cannot read each other's
    /// messages. Waiting does not help then, because their releases are too far apart.
    #[must_use]
    pub const fn is_incompatible(&self) -> bool {
        use RefusalReason::{NoCommonVersion, UnexpectedMessage, UnknownFeature};

        match self {
            // It is the client's own request that is too long.
            Self::Codec(CodecError::TooLong { .. }) => false,
            Self::Codec(_) => true,
            Self::Refused { reason, .. } => {
                matches!(reason, NoCommonVersion | UnknownFeature | UnexpectedMessage)
            }
            _ => false,
        }
    }
}

impl From<Error> for RpcError {
    fn from(error: Error) -> Self {
        Self::Transport(Arc::new(error))
    }
}

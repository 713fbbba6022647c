//! TLS for the embedder's own port, with the certificates of the group.

use outrigger_net::PeerIdentity;
use tokio::io::{AsyncRead, AsyncWrite};

use super::Node;
use crate::identity::dev_ca::Subject;
use crate::state_machine::ReplicatedState;
use crate::{Error, ErrorKind};

impl<S: ReplicatedState> Node<S> {
    /// Performs a TLS 1.3 handshake with a client of your own protocol, whose ALPN name is
    /// `protocol`, and returns the stream and the subject of the client's certificate. Needs the
    /// feature `tls`.
    ///
    /// The node's certificate is not issued for a DNS name, so clients verify only its certificate
    /// authority. Renewals and revocations take effect as they do between nodes.
    ///
    /// # Errors
    /// [`ErrorKind::Config`] without [`NodeConfig::tls`](super::NodeConfig::tls), and
    /// [`ErrorKind::Refused`] if the client presents no valid certificate for this group. If the
    /// connection closed or failed, [`Error::downcast_ref`] returns a [`std::io::Error`].
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. It has no time limit of its own.
    pub async fn accept_tls<Io: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: Io,
        protocol: &str,
    ) -> Result<(impl AsyncRead + AsyncWrite + Unpin + use<S, Io>, Subject), Error> {
        let Some(tls) = self.shared.local.tls() else {
            return Err(Error::new(ErrorKind::Config, "this node has no certificate"));
        };

        let (stream, peer) =
            tls.accept_protocol(io, protocol.as_bytes()).await.map_err(failed_handshake)?;

        let subject = match peer {
            PeerIdentity::Host(host) | PeerIdentity::Instance { host, .. } => Subject::Host(host),
            PeerIdentity::Operator(name) => Subject::Operator(name),
            PeerIdentity::Client(name) => Subject::Client(name),
            PeerIdentity::Reader(name) => Subject::Reader(name),
            other => return Err(Error::refused(format_args!("{other} is of an unknown kind"))),
        };
        Ok((stream, subject))
    }
}

/// Keeps a socket's error as the inner one, so that a server can tell a client that has left from
/// one that was rejected.
fn failed_handshake(error: outrigger_net::Error) -> Error {
    let refusal = Error::refused(&error);
    match error {
        outrigger_net::Error::Io { cause, .. } => refusal.with_inner(cause),
        error => refusal.with_inner(error),
    }
}

//! TLS for the embedder's own port, with the certificates of the group.

use tokio::io::{AsyncRead, AsyncWrite};

use super::Node;
use crate::identity::dev_ca::Subject;
use crate::identity::{TlsConfig, accept_client};
use crate::state_machine::ReplicatedState;
use crate::{Error, ErrorKind};

impl<S: ReplicatedState> Node<S> {
    /// Performs a TLS 1.3 handshake with a client of your own protocol, whose ALPN name is
    /// `protocol`, and returns the stream and the subject of the client's certificate. Needs the
    /// feature `tls`.
    ///
    /// - With ordinary certificates, the node shows its own, so clients can verify its name. It
    ///   accepts the members (as [`Subject::Host`]), the operators and the
    ///   [clients](crate::CertificateFiles::with_clients) that are listed.
    /// - A certificate from `outrigger cert` is not issued for a DNS name, so clients verify only
    ///   its certificate authority.
    /// - A shared secret cannot authenticate clients, because it would make each an administrator.
    ///
    /// Renewals and revocations take effect as they do between nodes.
    ///
    /// # Errors
    /// [`ErrorKind::Config`] unless [`NodeConfig::tls`](super::NodeConfig::tls) has certificates,
    /// and [`ErrorKind::Refused`] if the client presents no valid certificate for this group. If
    /// the connection closed or failed, [`Error::downcast_ref`] returns a [`std::io::Error`].
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. It has no time limit of its own.
    pub async fn accept_tls<Io: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: Io,
        protocol: &str,
    ) -> Result<(impl AsyncRead + AsyncWrite + Unpin + use<S, Io>, Subject), Error> {
        let local = &self.shared.local;
        let Some(tls) = local.tls() else {
            return Err(Error::new(ErrorKind::Config, "this node has no certificate"));
        };
        if local.config.tls.as_ref().is_some_and(TlsConfig::is_secret) {
            return Err(Error::new(
                ErrorKind::Config,
                "a shared secret cannot authenticate clients",
            )
            .with_advice("use certificates, or secure your own port by other means"));
        }

        accept_client(tls, io, protocol).await
    }
}

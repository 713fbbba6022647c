//! Mutual TLS 1.3.
//!
//! Both sides are authenticated ([`PeerIdentity`]) before any message is read. Older TLS versions
//! and early data are disabled. So is TLS session resumption, which would let a revoked certificate
//! open new connections. An unauthenticated peer can occupy less than 64 KiB of memory.
//!
//! Authorization and certificate renewal are up to the caller. [`Tls::renew`] affects only new
//! connections.

mod read_limit;
mod verify;

use std::fmt;
use std::io;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use webpki::KeyUsage;

use self::read_limit::ReadLimited;
pub use self::verify::certificate_uri;
use self::verify::{Verifier, identity_of};
use crate::error::Error;
use crate::peer_identity::{IdentityError, PeerIdentity};

/// ALPN protocol: other servers with a certificate of the same authority are not mistaken for ours.
const PROTOCOL: &[u8] = b"outrigger";

/// A connection whose two sides are authenticated.
pub type SecureStream<S> = TlsStream<ReadLimited<S>>;

/// Certificates and key of one side, and the certificates that it trusts.
pub struct Credentials {
    /// This side's certificate, followed by its host's unless the certificate authority signed it
    /// directly.
    pub chain: Vec<CertificateDer<'static>>,
    /// Private key of the first certificate.
    pub key: PrivateKeyDer<'static>,
    /// Certificates of the certificate authority; two while one replaces the other.
    pub trusted_roots: Vec<CertificateDer<'static>>,
    /// Revocation lists of the certificate authority.
    pub revocation_lists: Vec<CertificateRevocationListDer<'static>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("chain", &self.chain.len()).finish_non_exhaustive()
    }
}

/// TLS identity of one side, for any number of connections. Clones share it.
#[derive(Clone)]
pub struct Tls {
    current: Arc<RwLock<Arc<ActiveIdentity>>>,
}

struct ActiveIdentity {
    identity: PeerIdentity,
    verifier: Arc<Verifier>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.identity()).finish()
    }
}

impl Credentials {
    /// Returns the party that these certificates name, if peers will accept them at the time
    /// `ahead` from now.
    ///
    /// # Errors
    /// [`Error::Credentials`] if they will not, with the cause.
    pub fn check(&self, ahead: Duration) -> Result<PeerIdentity, Error> {
        let verifier = Verifier::new(self, &provider())?;
        let (leaf, others) = self
            .chain
            .split_first()
            .ok_or_else(|| Error::Credentials { text: "there is no certificate".to_owned() })?;
        let at = UnixTime::since_unix_epoch(
            Duration::from_secs(UnixTime::now().as_secs()).saturating_add(ahead),
        );
        let found = verifier.check(leaf, others, at, KeyUsage::client_auth());
        found.map_err(|error| Error::Credentials { text: explain(&error) })
    }
}

impl Tls {
    /// Creates an identity from these certificates.
    ///
    /// # Errors
    /// [`Error::Credentials`] if no peer would accept them.
    pub fn new(credentials: Credentials) -> Result<Self, Error> {
        let configured = Arc::new(configure(credentials)?);
        Ok(Self { current: Arc::new(RwLock::new(configured)) })
    }

    /// Replaces the certificates for new connections, also by those of another party.
    ///
    /// # Errors
    /// [`Error::Credentials`] if no peer would accept them; the current ones stay in use.
    pub fn renew(&self, credentials: Credentials) -> Result<(), Error> {
        let configured = Arc::new(configure(credentials)?);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = configured;
        Ok(())
    }

    /// Returns the party that the certificates name.
    #[must_use]
    pub fn identity(&self) -> PeerIdentity {
        self.current().identity.clone()
    }

    fn current(&self) -> Arc<ActiveIdentity> {
        // No code panics while it holds the lock, so its value is consistent.
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Performs the TLS handshake with a peer that this side dialled, and returns the peer's
    /// identity. The peer can still reject this side; the next read reports that.
    ///
    /// # Errors
    /// [`Error::TlsHandshake`], or [`Error::Io`] if the socket fails.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn connect<S>(&self, io: S) -> Result<(SecureStream<S>, PeerIdentity), Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let own = self.current();
        let connector = TlsConnector::from(Arc::clone(&own.client));
        // Neither sent nor checked: a certificate names a party, not a machine.
        let server_name = ServerName::try_from("outrigger")
            .map_err(|error| Error::Credentials { text: error.to_string() })?;
        let stream = connector.connect(server_name, ReadLimited::new(io)).await.map_err(failed)?;
        finish_handshake(stream.into(), &own)
    }

    /// Performs the TLS handshake with a peer that connected, and returns the peer's identity.
    ///
    /// # Errors
    /// As for [`Tls::connect`].
    ///
    /// # Cancel safety
    /// As for [`Tls::connect`].
    pub async fn accept<S>(&self, io: S) -> Result<(SecureStream<S>, PeerIdentity), Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.accept_protocol(io, PROTOCOL).await
    }

    /// As [`Tls::accept`], for another protocol with this ALPN name.
    ///
    /// # Errors
    /// As for [`Tls::connect`].
    pub async fn accept_protocol<S>(
        &self,
        io: S,
        protocol: &[u8],
    ) -> Result<(SecureStream<S>, PeerIdentity), Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let own = self.current();
        let mut config = ServerConfig::clone(&own.server);
        config.alpn_protocols = vec![protocol.to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let stream = acceptor.accept(ReadLimited::new(io)).await.map_err(failed)?;
        finish_handshake(stream.into(), &own)
    }
}

/// Completes the handshake: removes the read limit, and returns the peer's identity.
fn finish_handshake<S>(
    mut stream: SecureStream<S>,
    own: &ActiveIdentity,
) -> Result<(SecureStream<S>, PeerIdentity), Error> {
    let (io, session) = stream.get_mut();
    io.lift_limit();
    let chain = session.peer_certificates().unwrap_or_default();
    let identity = match chain.split_first() {
        Some((leaf, others)) => identity_of(leaf, own.verifier.without_root(others).first()),
        None => Err(IdentityError::NoCertificate),
    };
    let rejected = |error: IdentityError| Error::TlsHandshake { text: error.to_string() };
    let identity = identity.map_err(rejected)?;
    own.identity.check_same_group(&identity).map_err(rejected)?;

    Ok((stream, identity))
}

/// Selects the cryptographic library explicitly, because a process can contain several.
#[expect(
    deprecated,
    reason = "the provider with post-quantum key exchange takes seven times as long to build, \
              and needs C"
)]
fn provider() -> CryptoProvider {
    let mut provider = ring::default_provider();
    // The first one is the fastest on processors with AES instructions.
    provider.cipher_suites = vec![
        ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
        ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    provider
}

fn configure(credentials: Credentials) -> Result<ActiveIdentity, Error> {
    let invalid = |error: rustls::Error| Error::Credentials { text: explain(&error) };
    let identity = credentials.check(Duration::ZERO)?;
    let provider = Arc::new(provider());
    let verifier = Arc::new(Verifier::new(&credentials, &provider)?);
    let Credentials { chain, key, .. } = credentials;
    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])
        .map_err(invalid)?
        .with_client_cert_verifier(Arc::clone(&verifier) as _)
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(invalid)?;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;

    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(invalid)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&verifier) as _)
        .with_client_auth_cert(chain, key)
        .map_err(invalid)?;
    client.alpn_protocols = vec![PROTOCOL.to_vec()];
    client.resumption = Resumption::disabled();
    client.enable_sni = false;
    Ok(ActiveIdentity { identity, verifier, server: Arc::new(server), client: Arc::new(client) })
}

/// Converts the error of a failed handshake; the TLS library's errors are inside those of the
/// socket.
fn failed(error: io::Error) -> Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(inner) => Error::TlsHandshake { text: explain(inner) },
        None if error.kind() == io::ErrorKind::InvalidData => {
            Error::TlsHandshake { text: error.to_string() }
        }
        None => Error::Io { doing: "the TLS handshake", cause: error },
    }
}

/// Returns the cause of a TLS error, and what to do about it.
fn explain(error: &rustls::Error) -> String {
    use rustls::Error as Tls;

    match error {
        Tls::InvalidMessage(_) => {
            "it does not use TLS; check the port, and whether the peer is configured with \
             certificates"
                .to_owned()
        }
        Tls::NoCertificatesPresented => "it shows no certificate".to_owned(),
        Tls::InvalidCertificate(cause) => match cause {
            CertificateError::Expired => {
                "its certificate has expired; it needs a new one".to_owned()
            }
            CertificateError::NotValidYet => {
                "its certificate is not valid yet; compare the clocks of both hosts".to_owned()
            }
            CertificateError::Revoked => "its certificate was revoked".to_owned(),
            CertificateError::UnknownIssuer => "its certificate is of another authority".to_owned(),
            CertificateError::Other(cause) => {
                format!("its certificate is not accepted: {}", cause.0)
            }
            cause => format!("its certificate is not accepted: {cause}"),
        },
        Tls::AlertReceived(alert) => {
            format!("it rejects this side: {alert:?}; its log has the cause")
        }
        error => error.to_string(),
    }
}

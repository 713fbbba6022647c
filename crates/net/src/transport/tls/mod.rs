//! Mutual TLS 1.3.
//!
//! Both sides are authenticated ([`PeerIdentity`]) before any message is read. Older TLS versions
//! and early data are disabled. So is TLS session resumption, which would let a revoked certificate
//! open new connections. An unauthenticated peer can occupy less than 64 KiB of memory.
//!
//! Authorization and certificate renewal are up to the caller. [`Tls::renew`] closes the
//! connections of peers that it no longer accepts, and leaves the others as they are.

mod read_limit;
mod revocable;
mod trust;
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
use rustls::{AlertDescription, CertificateError, ClientConfig, InconsistentKeys, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use self::read_limit::ReadLimited;
use self::revocable::{Peer, Peers, Revocable};
pub use self::trust::{NameLists, Trust};
pub use self::verify::certificate_uri;
use self::verify::{ALGORITHMS, Purpose, Verifier};
use crate::error::Error;
use crate::peer_identity::{IdentityError, PeerIdentity};

/// ALPN protocol: other servers with a certificate of the same authority are not mistaken for ours.
const PROTOCOL: &[u8] = b"outrigger";

/// A connection whose two sides are authenticated.
pub(crate) type SecureStream<S> = Revocable<Handshaken<S>>;

/// A connection right after its handshake.
type Handshaken<S> = TlsStream<ReadLimited<S>>;

/// Certificates and key of one side, and the certificates that it trusts.
pub struct Credentials {
    /// This side's certificate, followed by the intermediates up to the certificate authority.
    pub chain: Vec<CertificateDer<'static>>,
    /// Private key of the first certificate.
    pub key: PrivateKeyDer<'static>,
    /// Certificates of the certificate authority; two while one replaces the other.
    pub trusted_roots: Vec<CertificateDer<'static>>,
    /// Revocation lists of the certificate authority.
    pub revocation_lists: Vec<CertificateRevocationListDer<'static>>,
    /// Which party a certificate of the authority stands for.
    pub trust: Trust,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("chain", &self.chain.len()).finish_non_exhaustive()
    }
}

/// TLS identity of one side, for any number of connections. Clones share it.
///
/// `Certificates` in `outrigger-node` loads one from files, and renews it.
#[derive(Clone)]
pub struct Tls {
    current: Arc<RwLock<Arc<ActiveIdentity>>>,
    peers: Arc<Peers>,
}

struct ActiveIdentity {
    identity: PeerIdentity,
    verifier: Arc<Verifier>,
    server: Arc<ServerConfig>,
    /// The server for other protocols, which also accepts listed clients.
    other_server: ServerConfig,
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
        self.check_for(Purpose::Client, ahead)
    }

    /// Checks that peers which dial this side will accept these certificates.
    ///
    /// # Errors
    /// As for [`Credentials::check`].
    pub fn check_as_server(&self) -> Result<(), Error> {
        self.check_for(Purpose::Server, Duration::ZERO).map(drop)
    }

    fn check_for(&self, purpose: Purpose, ahead: Duration) -> Result<PeerIdentity, Error> {
        let verifier = Verifier::new(self, &provider())?;
        let (leaf, others) = self
            .chain
            .split_first()
            .ok_or_else(|| Error::Credentials { text: "there is no certificate".to_owned() })?;
        let at = UnixTime::since_unix_epoch(
            Duration::from_secs(UnixTime::now().as_secs()).saturating_add(ahead),
        );
        let found = verifier.check(leaf, others, at, purpose);
        found.map_err(|error| match error {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)
                if matches!(self.trust, Trust::Listed(_)) =>
            {
                let text = "its certificate is of another authority, or lacks an intermediate";
                Error::Credentials { text: text.to_owned() }
            }
            error => unusable(&error, self),
        })
    }
}

#[doc(hidden)]
impl Tls {
    /// Creates an identity from these certificates.
    ///
    /// # Errors
    /// [`Error::Credentials`] if no peer would accept them.
    pub fn new(credentials: Credentials) -> Result<Self, Error> {
        let configured = Arc::new(configure(credentials)?);
        Ok(Self { current: Arc::new(RwLock::new(configured)), peers: Arc::default() })
    }

    /// Replaces the certificates for new connections, also by those of another party.
    ///
    /// An open connection fails if its peer's certificate is now revoked, or its authority is no
    /// longer trusted. A certificate that has merely expired since the handshake closes nothing.
    ///
    /// # Errors
    /// [`Error::Credentials`] if no peer would accept them; the current ones stay in use.
    pub fn renew(&self, credentials: Credentials) -> Result<(), Error> {
        let configured = Arc::new(configure(credentials)?);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&configured);
        self.peers.verify_again(&configured.verifier);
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
        let stream = own.connect(io, Arc::clone(&own.client)).await?;
        own.check_protocol(&stream)?;
        self.finish_handshake(stream, &own)
    }

    /// As [`Tls::connect`], for another protocol with this ALPN name.
    ///
    /// # Errors
    /// As for [`Tls::connect`].
    pub async fn connect_protocol<S>(
        &self,
        io: S,
        protocol: &[u8],
    ) -> Result<(SecureStream<S>, PeerIdentity), Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let own = self.current();
        let mut config = ClientConfig::clone(&own.client);
        config.alpn_protocols = vec![protocol.to_vec()];
        self.finish_handshake(own.connect(io, Arc::new(config)).await?, &own)
    }

    /// Converts the error of the first read after [`Tls::connect`], which reports that the peer has
    /// rejected this side.
    pub(crate) fn explain_first_read(&self, error: Error) -> Error {
        if let Error::Io { cause, .. } = &error
            && let Some(alert @ rustls::Error::AlertReceived(_)) = tls_error(cause)
        {
            return Error::TlsHandshake { text: explain(alert, &self.current().verifier.trust) };
        }
        error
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
        let own = self.current();
        let stream = own.accept(io, Arc::clone(&own.server)).await?;
        own.check_protocol(&stream)?;
        self.finish_handshake(stream, &own)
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
        let mut config = own.other_server.clone();
        config.alpn_protocols = vec![protocol.to_vec()];
        self.finish_handshake(own.accept(io, Arc::new(config)).await?, &own)
    }

    /// Identifies the peer of a handshake that `own` has performed, and subjects the connection to
    /// later renewals.
    fn finish_handshake<S: Unpin>(
        &self,
        mut stream: Handshaken<S>,
        own: &Arc<ActiveIdentity>,
    ) -> Result<(SecureStream<S>, PeerIdentity), Error> {
        let peer_purpose = match stream {
            TlsStream::Client(_) => Purpose::Server,
            TlsStream::Server(_) => Purpose::Client,
        };
        let (io, session) = stream.get_mut();
        io.lift_limit();
        let chain = session.peer_certificates().unwrap_or_default();
        let identity = own.identify(chain)?;

        // ORDER: the peer is listed before the credentials are compared, so either this or `renew`
        // applies a renewal that came during the handshake.
        let peer = Arc::new(Peer::new(identity.clone(), chain.to_vec(), peer_purpose));
        self.peers.add(&peer);
        let current = self.current();
        if !Arc::ptr_eq(own, &current) {
            peer.verify_again(&current.verifier);
        }
        if let Some(rejection) = peer.rejection() {
            return Err(Error::TlsHandshake { text: rejection.to_owned() });
        }

        Ok((Revocable::new(stream, peer), identity))
    }
}

impl ActiveIdentity {
    async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: S,
        config: Arc<ClientConfig>,
    ) -> Result<Handshaken<S>, Error> {
        // Neither sent nor checked: a certificate names a party, not a machine.
        let server_name = ServerName::try_from("outrigger")
            .map_err(|error| Error::Credentials { text: error.to_string() })?;
        let stream = TlsConnector::from(config).connect(server_name, ReadLimited::new(io)).await;
        Ok(stream.map_err(|error| self.failed(error))?.into())
    }

    async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: S,
        config: Arc<ServerConfig>,
    ) -> Result<Handshaken<S>, Error> {
        let stream = TlsAcceptor::from(config).accept(ReadLimited::new(io)).await;
        Ok(stream.map_err(|error| self.failed(error))?.into())
    }

    /// Returns the party that a verified chain names.
    fn identify(&self, chain: &[CertificateDer<'_>]) -> Result<PeerIdentity, Error> {
        let identity = match chain.split_first() {
            Some((leaf, others)) => self.verifier.identity_of(leaf, others),
            None => Err(IdentityError::NoCertificate),
        };
        let rejected = |error: IdentityError| Error::TlsHandshake { text: error.to_string() };
        let identity = identity.map_err(rejected)?;

        // In the name of an ordinary certificate, an `@` introduces no group.
        if !matches!(self.verifier.trust, Trust::Listed(_)) {
            self.identity.check_same_group(&identity).map_err(rejected)?;
        }

        Ok(identity)
    }

    /// Refuses an ordinary certificate whose owner has not chosen Outrigger's protocol.
    ///
    /// Other programs use the same certificate, and rustls accepts a peer that ignores ALPN. The
    /// network could otherwise divert one of their connections, which would have a member's rights.
    fn check_protocol<S>(&self, stream: &Handshaken<S>) -> Result<(), Error> {
        let is_ordinary = matches!(self.verifier.trust, Trust::Listed(_));
        if is_ordinary && stream.get_ref().1.alpn_protocol() != Some(PROTOCOL) {
            let text = "it uses another protocol inside TLS; check the port".to_owned();
            return Err(Error::TlsHandshake { text });
        }
        Ok(())
    }

    /// Converts the error of a failed handshake.
    fn failed(&self, error: io::Error) -> Error {
        match tls_error(&error) {
            Some(inner) => Error::TlsHandshake { text: explain(inner, &self.verifier.trust) },
            None if error.kind() == io::ErrorKind::InvalidData => {
                Error::TlsHandshake { text: error.to_string() }
            }
            None => Error::Io { doing: "the TLS handshake", cause: error },
        }
    }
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
    let invalid = |error| unusable(&error, &credentials);
    let identity = credentials.check(Duration::ZERO)?;
    let provider = Arc::new(provider());
    if provider.key_provider.load_private_key(credentials.key.clone_key()).is_err() {
        let text = format!("its key is damaged, or of a kind that is not supported; {ALGORITHMS}");
        return Err(Error::Credentials { text });
    }

    let verifier = Arc::new(Verifier::new(&credentials, &provider)?);
    let own_protocol = Arc::new(Verifier::new(&credentials, &provider)?.without_listed_clients());

    let other_server = server_config(&credentials, &provider, &verifier).map_err(invalid)?;
    let mut server = server_config(&credentials, &provider, &own_protocol).map_err(invalid)?;
    server.alpn_protocols = vec![PROTOCOL.to_vec()];

    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(invalid)?
        .dangerous()
        .with_custom_certificate_verifier(own_protocol)
        .with_client_auth_cert(credentials.chain.clone(), credentials.key.clone_key())
        .map_err(invalid)?;
    client.alpn_protocols = vec![PROTOCOL.to_vec()];
    client.resumption = Resumption::disabled();
    client.enable_sni = false;

    let server = Arc::new(server);
    Ok(ActiveIdentity { identity, verifier, server, other_server, client: Arc::new(client) })
}

fn server_config(
    credentials: &Credentials,
    provider: &Arc<CryptoProvider>,
    verifier: &Arc<Verifier>,
) -> Result<ServerConfig, rustls::Error> {
    let mut server = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::clone(verifier) as _)
        .with_single_cert(credentials.chain.clone(), credentials.key.clone_key())?;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok(server)
}

fn unusable(error: &rustls::Error, credentials: &Credentials) -> Error {
    Error::Credentials { text: explain(error, &credentials.trust) }
}

/// Returns the error of the TLS library inside that of a socket.
fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns the cause of a TLS error, and what to do about it.
fn explain(error: &rustls::Error, trust: &Trust) -> String {
    use rustls::Error as Tls;

    match error {
        Tls::InvalidMessage(_) => {
            "it does not use TLS; check the port, and whether the peer is configured with a \
             secret or certificates"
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
            CertificateError::UnknownIssuer if matches!(trust, Trust::SharedSecret) => {
                "the secrets differ: it does not use a secret that this side accepts".to_owned()
            }
            CertificateError::UnknownIssuer => "its certificate is of another authority".to_owned(),
            CertificateError::Other(cause) => {
                format!("its certificate is not accepted: {}", cause.0)
            }
            cause => format!("its certificate is not accepted: {cause}"),
        },
        Tls::AlertReceived(AlertDescription::UnknownCA) if matches!(trust, Trust::SharedSecret) => {
            "the secrets differ: it does not accept the secret that this side uses".to_owned()
        }
        Tls::AlertReceived(alert) => format!("it rejects this side: {}", rejection(*alert, trust)),
        Tls::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            "the key does not belong to the certificate".to_owned()
        }
        error => error.to_string(),
    }
}

/// Returns why a peer has sent this alert.
fn rejection(alert: AlertDescription, trust: &Trust) -> String {
    let reason = match (alert, trust) {
        (AlertDescription::UnknownCA, _) => "it does not trust this side's authority",
        (AlertDescription::CertificateExpired, _) => {
            "by its clock, this side's certificate has expired or is not valid yet"
        }
        (AlertDescription::CertificateRevoked, _) => "this side's certificate was revoked",
        // This side has checked everything else about its certificate itself.
        (AlertDescription::CertificateUnknown, Trust::Listed(_)) => {
            "it lists no name of this side's certificate among its members or operators"
        }
        _ => "its log has the cause",
    };
    format!("{reason} ({alert:?})")
}

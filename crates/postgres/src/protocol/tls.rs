//! TLS 1.3 towards a server, with the checks that libpq makes for each `sslmode`.

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use outrigger_input::{PemFile, check_not_public};
use ring::digest::{SHA256, SHA384, SHA512, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor as verify_chain,
};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::conninfo::{Endpoint, SslMode};
use super::wire::Wire;

// The last six bytes of the object identifiers of these signature algorithms.
const RSA_SHA384: &[u8] = b"\x86\xF7\x0D\x01\x01\x0C";
const RSA_SHA512: &[u8] = b"\x86\xF7\x0D\x01\x01\x0D";
const ECDSA_SHA384: &[u8] = b"\x48\xCE\x3D\x04\x03\x03";
const ECDSA_SHA512: &[u8] = b"\x48\xCE\x3D\x04\x03\x04";

pub(super) async fn connect(socket: TcpStream, endpoint: &Endpoint) -> Result<Wire> {
    let connector = TlsConnector::from(Arc::new(client_config(endpoint)?));
    let name = ServerName::try_from(endpoint.host.clone())?;
    let stream = connector.connect(name, socket).await.context("the TLS handshake has failed")?;

    let (_, connection) = stream.get_ref();
    let channel_binding = match connection.peer_certificates() {
        Some([leaf, ..]) if endpoint.requires_channel_binding() => Some(end_point_hash(leaf)),
        _ => None,
    };
    Ok(Wire { channel_binding, ..Wire::new(stream) })
}

fn client_config(endpoint: &Endpoint) -> Result<ClientConfig> {
    let roots = match endpoint.file("sslrootcert", ".postgresql/root.crt") {
        Some(path) => Some(PemFile::read(&path)?.certificates()?),
        None if endpoint.ssl_mode >= SslMode::VerifyCa => bail!("this sslmode needs sslrootcert"),
        None => None,
    };

    #[expect(deprecated, reason = "the nodes use this provider too, and the other one needs C")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = Verifier {
        revocations: revocation_verifier(endpoint, roots.as_deref(), &provider)?,
        roots,
        mode: endpoint.ssl_mode,
        is_bound: endpoint.requires_channel_binding(),
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));

    let Some(chain_path) = endpoint.file("sslcert", ".postgresql/postgresql.crt") else {
        return Ok(builder.with_no_client_auth());
    };
    let key_path =
        endpoint.file("sslkey", ".postgresql/postgresql.key").context("sslkey is missing")?;
    check_not_public(&key_path)?;
    let chain = PemFile::read(&chain_path)?.certificates()?;
    builder.with_client_auth_cert(chain, PemFile::read(&key_path)?.key()?).with_context(|| {
        format!(
            "cannot use {key_path:?}; it must be the certificate's RSA, P-256, P-384 or Ed25519 key"
        )
    })
}

/// Returns a verifier for the revocation lists that libpq would use: none without roots.
fn revocation_verifier(
    endpoint: &Endpoint,
    roots: Option<&[CertificateDer<'static>]>,
    provider: &Arc<CryptoProvider>,
) -> Result<Option<Arc<WebPkiServerVerifier>>> {
    let Some((roots, path)) = roots.zip(endpoint.file("sslcrl", ".postgresql/root.crl")) else {
        return Ok(None);
    };

    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(roots.iter().cloned());

    // As in libpq, each issuer in the chain needs a list that has not expired.
    let verifier = WebPkiServerVerifier::builder_with_provider(store.into(), Arc::clone(provider))
        .with_crls(PemFile::read(&path)?.revocation_lists()?)
        .enforce_revocation_expiration()
        .build()
        .with_context(|| {
            format!(
                "cannot use the revocation list {path:?}; it must have version 2, which \
                 `openssl ca` writes if its configuration has `crlnumber`"
            )
        })?;
    Ok(Some(verifier))
}

/// Hashes a certificate as its signature does (RFC 5929).
///
/// rustls does not expose the signature's algorithm, so this searches the certificate for its
/// identifier. That is safe, because a wrong guess only fails the login.
fn end_point_hash(certificate: &[u8]) -> Vec<u8> {
    let contains = |oid: &[u8]| certificate.windows(oid.len()).any(|window| window == oid);

    let algorithm = if contains(RSA_SHA384) || contains(ECDSA_SHA384) {
        &SHA384
    } else if contains(RSA_SHA512) || contains(ECDSA_SHA512) {
        &SHA512
    } else {
        &SHA256
    };
    digest(algorithm, certificate).as_ref().to_vec()
}

#[derive(Debug)]
struct Verifier {
    /// Without roots, any certificate is accepted.
    roots: Option<Vec<CertificateDer<'static>>>,
    /// Checks the chain in place of `roots`, if there are revocation lists.
    revocations: Option<Arc<WebPkiServerVerifier>>,
    mode: SslMode,
    /// Whether the login is bound to the certificate, so that the server must own its key.
    is_bound: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(verifier) = &self.revocations {
            // That verifier checks the name last. Whether it matters depends on the mode.
            match verifier.verify_server_cert(leaf, chain, name, &[], now) {
                Ok(_)
                | Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                    ..
                })) => {}
                Err(error) => return Err(error),
            }
        } else if let Some(roots) = &self.roots
            // A self-signed certificate is its own root.
            && !roots.contains(leaf)
        {
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(roots.iter().cloned());
            let leaf = ParsedCertificate::try_from(leaf)?;
            verify_chain(&leaf, &store, chain, now, self.algorithms.all)?;
        }

        if self.mode == SslMode::VerifyFull {
            rustls::client::verify_server_name(&leaf.try_into()?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("only TLS 1.3 was offered".into()))
    }

    /// The key of an unchecked certificate proves nothing, and rustls cannot read it from the
    /// version 1 certificates that PostgreSQL's manual teaches.
    fn verify_tls13_signature(
        &self,
        text: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.roots.is_none() && !self.is_bound {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(text, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

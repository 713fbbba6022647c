//! TLS 1.3 towards a server, with the checks that libpq makes for each `sslmode`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use ring::digest::{SHA256, SHA384, SHA512, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor as verify_chain;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer as Der, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, Error, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::conninfo::{Endpoint, SslMode};
use super::wire::Wire;

type Signature = rustls::DigitallySignedStruct;
type Verdict = Result<HandshakeSignatureValid, Error>;

pub(super) async fn connect(socket: TcpStream, to: &Endpoint) -> Result<Wire> {
    #[expect(deprecated, reason = "the nodes use this provider too, and the other one needs C")]
    let provider = rustls::crypto::ring::default_provider();
    let roots = to.file("sslrootcert", ".postgresql/root.crt").as_deref().map(certificates);
    ensure!(roots.is_some() || to.ssl_mode < SslMode::VerifyCa, "this sslmode needs sslrootcert");
    let algorithms = provider.signature_verification_algorithms;
    let (mode, is_bound) = (to.ssl_mode, to.requires_channel_binding());
    let verifier = Arc::new(Verifier { roots: roots.transpose()?, mode, is_bound, algorithms });
    let config = ClientConfig::builder_with_provider(provider.into());
    let config = config.with_protocol_versions(&[&rustls::version::TLS13])?;
    let config = config.dangerous().with_custom_certificate_verifier(verifier);
    let config = if let Some(chain) = to.file("sslcert", ".postgresql/postgresql.crt") {
        let key = to.file("sslkey", ".postgresql/postgresql.key").context("sslkey is missing")?;
        let key = PrivateKeyDer::from_pem_file(&key).context(format!("cannot read {key:?}"))?;
        config.with_client_auth_cert(certificates(&chain)?, key)?
    } else {
        config.with_no_client_auth()
    };
    let name = ServerName::try_from(to.host.clone())?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await.context("TLS")?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let channel_binding = leaf.filter(|_| is_bound).map(|leaf| end_point_hash(leaf));
    Ok(Wire { channel_binding, ..Wire::new(stream) })
}

fn certificates(path: &Path) -> Result<Vec<Der<'static>>> {
    let read = Der::pem_file_iter(path).and_then(Iterator::collect);
    read.with_context(|| format!("cannot read {path:?}"))
}

/// Hashes a certificate as its signature does (RFC 5929). A wrong guess only fails the login.
fn end_point_hash(certificate: &[u8]) -> Vec<u8> {
    let has = |oid: &[u8], last| certificate.windows(6).any(|it| it[..5] == *oid && it[5] == last);
    let (rsa, ecdsa) = (b"\x86\xF7\x0D\x01\x01", b"\x48\xCE\x3D\x04\x03");
    let is_used = |with_rsa, with_ecdsa| has(rsa, with_rsa) || has(ecdsa, with_ecdsa);
    let longer = is_used(12, 3).then_some(&SHA384).or(is_used(13, 4).then_some(&SHA512));
    digest(longer.unwrap_or(&SHA256), certificate).as_ref().to_vec()
}

#[derive(Debug)]
struct Verifier {
    roots: Option<Vec<Der<'static>>>,
    mode: SslMode,
    is_bound: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &Der<'_>,
        chain: &[Der<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // A self-signed certificate is its own root.
        if let Some(roots) = self.roots.as_ref().filter(|roots| !roots.contains(leaf)) {
            let (mut store, leaf) = (RootCertStore::empty(), ParsedCertificate::try_from(leaf)?);
            store.add_parsable_certificates(roots.iter().cloned());
            verify_chain(&leaf, &store, chain, now, self.algorithms.all)?;
        }
        if self.mode == SslMode::VerifyFull {
            rustls::client::verify_server_name(&leaf.try_into()?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &Der<'_>, _: &Signature) -> Verdict {
        Err(Error::General("only TLS 1.3 was offered".into()))
    }

    /// The key of an unchecked certificate proves nothing, and rustls cannot read it from the
    /// version 1 certificates that PostgreSQL's manual teaches.
    fn verify_tls13_signature(&self, text: &[u8], leaf: &Der<'_>, signed: &Signature) -> Verdict {
        if self.roots.is_none() && !self.is_bound {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(text, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

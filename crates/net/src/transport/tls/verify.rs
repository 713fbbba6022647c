//! Verifies a peer's certificate chain, and extracts the peer's identity from it.
//!
//! Both sides of a connection apply the same rules:
//!
//! - All certificates of the chain are within their validity, and none is revoked.
//! - The certificate authority signed the certificate, directly or through one certificate of a
//!   host, and it contains exactly one name of a [`PeerIdentity`].
//! - Or, with [`Trust::Listed`], the chain has any length, and the certificate has a listed name.
//!
//! Names are neither resolved nor compared with the peer's address.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, SignatureScheme,
};
use webpki::{
    CertRevocationList, EndEntityCert, ExpirationPolicy, KeyUsage, OwnedCertRevocationList,
    RevocationCheckDepth, RevocationOptionsBuilder, UnknownStatusPolicy, anchor_from_trusted_cert,
};

use super::Credentials;
use super::trust::{Trust, unlisted};
use crate::error::Error;
use crate::peer_identity::{IdentityError, PeerIdentity};

/// What the provider `ring` can sign and verify.
pub(super) const ALGORITHMS: &str = "use RSA of 2048 to 4096 bits with SHA-256, SHA-384 or SHA-512, \
                                     ECDSA on P-256 or P-384 with SHA-256 or SHA-384, or Ed25519";

/// Verifies certificates.
#[derive(Debug)]
pub(super) struct Verifier {
    trusted_roots: Vec<TrustAnchor<'static>>,
    revocation_lists: Vec<CertRevocationList<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
    pub(super) trust: Trust,
}

/// The side of a connection on which a certificate is shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Client,
    Server,
}

/// Reason for rejecting a certificate.
#[derive(Debug)]
struct Refusal(String);

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}

impl Verifier {
    /// Creates a verifier that trusts the authority in `credentials`.
    pub(super) fn new(credentials: &Credentials, provider: &CryptoProvider) -> Result<Self, Error> {
        let unreadable = |what: &str, error: webpki::Error| Error::Credentials {
            text: format!("{what} cannot be read: {error}"),
        };

        let mut trusted_roots = Vec::new();
        for certificate in &credentials.trusted_roots {
            let anchor = anchor_from_trusted_cert(certificate)
                .map_err(|error| unreadable("the certificate of the authority", error))?;
            trusted_roots.push(anchor.to_owned());
        }

        let mut revocation_lists = Vec::new();
        for list in &credentials.revocation_lists {
            let list = OwnedCertRevocationList::from_der(list)
                .map_err(|error| unreadable("the revocation list", error))?;
            revocation_lists.push(list.into());
        }

        Ok(Self {
            trusted_roots,
            revocation_lists,
            algorithms: provider.signature_verification_algorithms,
            trust: credentials.trust.clone(),
        })
    }

    /// Returns the verifier for Outrigger's own protocol.
    pub(super) fn without_listed_clients(self) -> Self {
        Self { trust: self.trust.without_listed_clients(), ..self }
    }

    /// Leaves out the authority's own certificate, which OpenSSL adds to the end of a chain.
    fn without_root<'a, 'b>(&self, chain: &'a [CertificateDer<'b>]) -> &'a [CertificateDer<'b>] {
        if let Some((last, others)) = chain.split_last()
            && let Ok(anchor) = anchor_from_trusted_cert(last)
            && self.trusted_roots.contains(&anchor)
        {
            return others;
        }
        chain
    }

    /// Verifies a certificate and the ones after it, and returns the party that it names.
    pub(super) fn check(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        purpose: Purpose,
    ) -> Result<PeerIdentity, rustls::Error> {
        let parsed = EndEntityCert::try_from(leaf).map_err(|error| refusal(error, purpose))?;
        let intermediates = self.without_root(others);
        let lists: Vec<_> = self.revocation_lists.iter().collect();

        // Only the certificate authority has revocation lists; certificates that a host signs are
        // short-lived.
        let revocation = RevocationOptionsBuilder::new(&lists).ok().map(|options| {
            options
                .with_depth(RevocationCheckDepth::Chain)
                .with_status_policy(UnknownStatusPolicy::Allow)
                .with_expiration_policy(ExpirationPolicy::Ignore)
                .build()
        });

        let usage = match purpose {
            Purpose::Client => KeyUsage::client_auth(),
            Purpose::Server => KeyUsage::server_auth(),
        };
        let algorithms = self.algorithms.all;
        let trusted_roots = &self.trusted_roots;
        let path = parsed
            .verify_for_usage(
                algorithms,
                trusted_roots,
                intermediates,
                now,
                usage,
                revocation,
                None,
            )
            .map_err(|error| refusal(error, purpose))?;

        let is_ordinary = matches!(self.trust, Trust::Listed(_));
        let is_through_one_host = intermediates.len() <= 1
            && path.intermediate_certificates().count() == intermediates.len();
        if !is_ordinary && !is_through_one_host {
            return Err(other("the chain contains more than one certificate of a host".to_owned()));
        }

        let identity = self.identity_of(leaf, others).map_err(|error| other(error.to_string()))?;
        let is_member = matches!(identity, PeerIdentity::Member { .. });
        if is_ordinary && purpose == Purpose::Server && !is_member {
            return Err(other(unlisted(&parsed).to_string()));
        }
        Ok(identity)
    }

    /// Returns the party that a verified chain names.
    pub(super) fn identity_of(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Result<PeerIdentity, IdentityError> {
        if let Trust::Listed(lists) = &self.trust {
            return lists.identify(&parse(leaf)?);
        }

        let name = certificate_uri(leaf)?;
        let issuer = self.without_root(others).first().map(certificate_uri).transpose()?;
        PeerIdentity::from_uri(&name, issuer.as_deref())
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'a>) -> Result<EndEntityCert<'a>, IdentityError> {
    EndEntityCert::try_from(certificate)
        .map_err(|error| IdentityError::Malformed { cause: error.to_string() })
}

/// Returns the URI in a certificate, without verifying the certificate.
///
/// # Errors
/// The certificate contains no URI, or more than one.
pub fn certificate_uri(certificate: &CertificateDer<'_>) -> Result<String, IdentityError> {
    let parsed = parse(certificate)?;
    let mut names = parsed.valid_uri_names();
    match (names.next(), names.next()) {
        (Some(name), None) => Ok(name.to_owned()),
        (None, _) => Err(IdentityError::NoName),
        (Some(_), Some(_)) => Err(IdentityError::SeveralNames),
    }
}

/// Converts the error so that the peer receives the matching TLS alert.
fn refusal(error: webpki::Error, purpose: Purpose) -> rustls::Error {
    match error {
        webpki::Error::CertExpired { .. } => CertificateError::Expired.into(),
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet.into(),
        webpki::Error::CertRevoked => CertificateError::Revoked.into(),
        // Two authorities may have the same name.
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
            CertificateError::UnknownIssuer.into()
        }
        webpki::Error::RequiredEkuNotFoundContext(_) => {
            let usage = if purpose == Purpose::Client { "clientAuth" } else { "serverAuth" };
            other(format!("its extended key usage lacks {usage}"))
        }
        webpki::Error::CaUsedAsEndEntity => {
            other("it is that of an authority, but must be a leaf (CA:FALSE)".to_owned())
        }
        webpki::Error::UnsupportedCertVersion => {
            other("it is not X.509 version 3; issue it with a subject alternative name".to_owned())
        }
        webpki::Error::UnsupportedSignatureAlgorithmContext(_)
        | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_)
        | webpki::Error::UnsupportedCrlSignatureAlgorithmContext(_)
        | webpki::Error::UnsupportedCrlSignatureAlgorithmForPublicKeyContext(_) => {
            other(format!("its signature or its authority's key is not supported; {ALGORITHMS}"))
        }
        error => other(error.to_string()),
    }
}

fn other(text: String) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(Refusal(text)))).into()
}

fn tls12_unsupported() -> rustls::Error {
    rustls::Error::General("TLS 1.2 is not supported".to_owned())
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(leaf, others, now, Purpose::Server)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls12_unsupported())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check(leaf, others, now, Purpose::Client)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls12_unsupported())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

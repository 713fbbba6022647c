//! Issues certificates. The certificate authority signs those of hosts, operators and clients, and
//! each host signs those of its processes.
//!
//! A host's certificate cannot sign further authorities. Client certificates cannot be used by
//! servers. Serial numbers are random.

use std::time::{Duration, SystemTime};

use outrigger_net::internals::{IdentityError, certificate_uri};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
    date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

/// The tolerated difference between clocks.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// The purpose of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CertificateUse {
    /// Signs hosts, operators and clients.
    Authority,
    /// Signs the processes of a host.
    Host,
    /// Authenticates a server and a client.
    Process,
    /// Authenticates a client.
    Client,
}

/// How long a certificate is valid.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lifetime {
    FromNow(Duration),
    Unlimited,
}

impl From<Duration> for Lifetime {
    fn from(duration: Duration) -> Self {
        Self::FromNow(duration)
    }
}

/// A certificate with its key.
pub(super) struct IssuedCertificate {
    pub(super) certificate: Certificate,
    pub(super) key: KeyPair,
    /// The serial number, in hexadecimal digits.
    pub(super) serial: String,
}

impl IssuedCertificate {
    /// Returns both in PEM format.
    pub(super) fn pem(&self) -> String {
        format!("{}{}", self.certificate.pem(), self.key.serialize_pem())
    }
}

/// Why a certificate and its key cannot be used for signing.
#[derive(Debug, thiserror::Error)]
pub(super) enum SignerError {
    #[error(transparent)]
    Name(#[from] IdentityError),
    #[error(transparent)]
    Key(#[from] rcgen::Error),
}

/// The issuer of certificates.
pub(super) struct Signer {
    pub(super) issuer: Issuer<'static, KeyPair>,
}

impl Signer {
    /// Creates a signer from its certificate and key.
    pub(super) fn read(
        certificate: &CertificateDer<'_>,
        key: &PrivateKeyDer<'_>,
    ) -> Result<Self, SignerError> {
        let name = certificate_uri(certificate)?;
        let key = KeyPair::try_from(key)?;
        // Issued certificates name the signer by its URI, as its own certificate does.
        let (params, _) = params(&name, CertificateUse::Host, Lifetime::Unlimited)?;
        Ok(Self { issuer: Issuer::new(params, key) })
    }

    /// Creates a key and a certificate for it.
    pub(super) fn sign(
        &self,
        name: &str,
        usage: CertificateUse,
        lifetime: impl Into<Lifetime>,
    ) -> Result<IssuedCertificate, rcgen::Error> {
        let key = new_key()?;
        let (params, serial) = params(name, usage, lifetime.into())?;
        Ok(IssuedCertificate { certificate: params.signed_by(&key, &self.issuer)?, key, serial })
    }
}

/// Creates a self-signed authority.
pub(super) fn create_authority(
    name: &str,
    lifetime: Duration,
) -> Result<IssuedCertificate, rcgen::Error> {
    authority_with_key(name, new_key()?, lifetime.into())
}

pub(super) fn authority_with_key(
    name: &str,
    key: KeyPair,
    lifetime: Lifetime,
) -> Result<IssuedCertificate, rcgen::Error> {
    let (params, serial) = params(name, CertificateUse::Authority, lifetime)?;
    Ok(IssuedCertificate { certificate: params.self_signed(&key)?, key, serial })
}

/// Creates a P-256 key. Handshakes with the library's default, P-384, cost more processor time.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Converts a key to the type of the TLS library.
pub(super) fn private_key(key: &KeyPair) -> PrivateKeyDer<'static> {
    PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()))
}

/// Returns the parameters of a certificate, and its serial number.
fn params(
    name: &str,
    usage: CertificateUse,
    lifetime: Lifetime,
) -> Result<(CertificateParams, String), rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = vec![SanType::URI(name.try_into()?)];

    let mut serial = [0; 16];
    getrandom::fill(&mut serial).map_err(|_| rcgen::Error::RingUnspecified)?;

    // The standard requires a positive number without leading zeros.
    if let Some(first) = serial.first_mut() {
        *first = (*first & 0x7F) | 0x40;
    }
    params.serial_number = Some(SerialNumber::from_slice(&serial));

    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let epoch = date_time_ymd(1970, 1, 1);
    (params.not_before, params.not_after) = match lifetime {
        Lifetime::FromNow(lifetime) => {
            (epoch + now.saturating_sub(CLOCK_SKEW), epoch + now.saturating_add(lifetime))
        }
        Lifetime::Unlimited => (epoch, date_time_ymd(9999, 12, 31)),
    };

    params.is_ca = match usage {
        CertificateUse::Authority => IsCa::Ca(BasicConstraints::Constrained(1)),
        CertificateUse::Host => IsCa::Ca(BasicConstraints::Constrained(0)),
        CertificateUse::Process | CertificateUse::Client => IsCa::ExplicitNoCa,
    };
    params.key_usages = match usage {
        CertificateUse::Authority | CertificateUse::Host => {
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign]
        }
        CertificateUse::Process | CertificateUse::Client => vec![KeyUsagePurpose::DigitalSignature],
    };
    params.extended_key_usages = match usage {
        CertificateUse::Authority | CertificateUse::Host => Vec::new(),
        CertificateUse::Process => {
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
        }
        CertificateUse::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
    };

    let digits = serial.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok((params, digits))
}

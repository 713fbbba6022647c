//! Certificates for tests: a certificate authority, hosts, and the parties that they sign.

use std::time::{Duration, SystemTime};

use outrigger_net::internals::{Credentials, Trust};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SanType, SerialNumber,
    date_time_ymd,
};
use rustls::pki_types::{CertificateRevocationListDer, PrivateKeyDer, PrivatePkcs8KeyDer};

pub(crate) const DAY: i64 = 86_400;

type Issuer = CertifiedIssuer<'static, KeyPair>;

/// A certificate authority that signs anything, valid or not.
pub(crate) struct CertificateAuthority {
    issuer: Issuer,
    /// Serial numbers of revoked certificates.
    pub(crate) revoked_serials: Vec<u8>,
}

/// Returns the parameters of a certificate with this URI and serial number.
pub(crate) fn params_for(uri: &str, number: u8) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, uri);
    params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
    params.serial_number = Some(SerialNumber::from_slice(&[number]));
    params
}

/// Sets the validity, in days from now; negative numbers are in the past.
pub(crate) fn valid_between(
    mut params: CertificateParams,
    from: i64,
    to: i64,
) -> CertificateParams {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let at = |days: i64| {
        let seconds = i64::try_from(now).unwrap() + days * DAY;
        date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.unsigned_abs())
    };
    params.not_before = at(from);
    params.not_after = at(to);
    params
}

fn issuing(mut params: CertificateParams, below: u8) -> CertificateParams {
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(below));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

impl CertificateAuthority {
    pub(crate) fn new() -> Self {
        let params = issuing(params_for("outrigger:authority:test", 1), 1);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        Self { issuer, revoked_serials: Vec::new() }
    }

    /// Creates the issuing certificate of a host.
    pub(crate) fn host(&self, name: &str, number: u8) -> Issuer {
        let params = issuing(params_for(&format!("outrigger:host:{name}"), number), 0);
        CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &self.issuer).unwrap()
    }

    /// Creates an issuing certificate that a host has signed.
    pub(crate) fn below(host: &Issuer, name: &str, number: u8) -> Issuer {
        let params = issuing(params_for(&format!("outrigger:host:{name}"), number), 0);
        CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), host).unwrap()
    }

    /// Creates a certificate, signed by `host` or by the certificate authority itself.
    pub(crate) fn sign(&self, params: CertificateParams, host: Option<&Issuer>) -> Credentials {
        let key = KeyPair::generate().unwrap();
        let leaf = params.signed_by(&key, host.unwrap_or(&self.issuer)).unwrap();
        let mut chain = vec![leaf.der().clone()];
        chain.extend(host.map(|host| host.der().clone()));
        Credentials {
            chain,
            key: PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der())),
            trusted_roots: vec![self.issuer.der().clone()],
            revocation_lists: vec![self.list()],
            trust: Trust::PartyUri,
        }
    }

    fn list(&self) -> CertificateRevocationListDer<'static> {
        let revoked = |number: &u8| RevokedCertParams {
            serial_number: SerialNumber::from_slice(&[*number]),
            revocation_time: date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };

        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 1, 1),
            next_update: date_time_ymd(2026, 1, 2),
            crl_number: SerialNumber::from_slice(&[1]),
            issuing_distribution_point: None,
            revoked_certs: self.revoked_serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap().der().clone()
    }
}

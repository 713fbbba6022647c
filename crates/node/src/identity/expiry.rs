//! The expiry date of a TLS identity: that of its certificate or of its authority, whichever is
//! earlier.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::CertificateDer;
use yasna::tags::TAG_UTCTIME;
use yasna::{BERReader, parse_der};

/// Administrators are warned for this long before a certificate expires.
pub const EXPIRY_WARNING: Duration = Duration::from_hours(30 * 24);

/// The end of an identity: that of its certificate or of its authority, whichever comes first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expiry {
    /// The last moment at which it is valid.
    pub at: SystemTime,
    /// The name in the certificate that ends then, such as `outrigger:host:sdw1`. For an ordinary
    /// certificate, this is the absolute path of its file.
    pub name: String,
}

impl Expiry {
    pub(super) fn of_chain(chain: &[CertificateDer<'_>], name: String) -> Option<Self> {
        let at = chain.iter().filter_map(Validity::read).map(|link| link.not_after).min()?;
        Some(Self { at, name })
    }

    /// Returns whether the end is at most 30 days away, or has passed.
    #[must_use]
    pub fn is_near(&self, now: SystemTime) -> bool {
        self.at <= now + EXPIRY_WARNING
    }

    /// Returns the kind and the name of the certificate's owner; `None` for an authority.
    #[must_use]
    pub fn party(&self) -> Option<(&str, &str)> {
        match self.name.strip_prefix("outrigger:")?.split_once(':')? {
            ("authority", _) => None,
            party => Some(party),
        }
    }
}

impl fmt::Display for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = match self.party() {
            Some((kind, name)) => format!("of {kind} {name}"),
            None if self.name.starts_with('/') => format!("in {}", self.name),
            None => "of the authority".to_owned(),
        };
        let verb = if self.at < SystemTime::now() { "expired" } else { "expires" };
        let date = humantime::format_rfc3339_seconds(self.at);
        write!(f, "the certificate {owner} {verb} on {date}")
    }
}

/// The fields of an X.509 certificate that decide when an identity ends (RFC 5280, 4.1).
pub(super) struct Validity {
    pub(super) issuer: Vec<u8>,
    pub(super) subject: Vec<u8>,
    pub(super) not_after: SystemTime,
}

impl Validity {
    pub(super) fn read(certificate: &CertificateDer<'_>) -> Option<Self> {
        let signed = der_parts(der_parts(certificate)?.first()?)?;
        let [_version, _serial, _algorithm, issuer, validity, subject, ..] = &signed[..] else {
            return None;
        };

        let seconds = parse_der(der_parts(validity)?.get(1)?, read_seconds).ok()?;
        let not_after = UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).ok()?);
        Some(Self { issuer: issuer.clone(), subject: subject.clone(), not_after })
    }
}

/// Returns the elements of a sequence in DER.
pub(super) fn der_parts(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    parse_der(der, |all| all.collect_sequence_of(|part| part.read_der())).ok()
}

fn read_seconds(time: BERReader<'_, '_>) -> yasna::ASN1Result<i64> {
    Ok(if time.lookahead_tag()? == TAG_UTCTIME {
        time.read_utctime()?.datetime().unix_timestamp()
    } else {
        time.read_generalized_time()?.datetime().unix_timestamp()
    })
}

#[cfg(test)]
mod tests {
    use super::super::dev_ca::{CertificateAuthority, Subject};
    use super::super::directory::IdentityDirectory;
    use super::super::{ProcessKind, credentials};
    use super::*;

    #[test]
    fn an_identity_ends_with_its_certificate_or_its_authority() {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::open(dir.path()).unwrap();
        let sign = |days| authority.sign(&Subject::Host("h1".into()), days);
        let expiry =
            |days| IdentityDirectory::new(&sign(days).unwrap()).read().unwrap().expiry().unwrap();
        let now = SystemTime::now();
        assert!(expiry(29).is_near(now));
        assert!(!expiry(31).is_near(now));
        assert_eq!(expiry(29).party(), Some(("host", "h1")));

        // Dates from 2050 on have another encoding.
        assert!(expiry(20_000).to_string().contains("of the authority expires on 2"));
        let error = credentials(&sign(0).unwrap(), ProcessKind::Agent).err().unwrap().to_string();
        assert!(error.contains("host h1 expired on 2"), "{error}");
    }
}

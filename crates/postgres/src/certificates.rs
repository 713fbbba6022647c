//! Warnings about certificates that expire soon.

use std::path::Path;
use std::time::Duration;

use outrigger_input::PemFile;
use rustls::client::verify_server_cert_signed_by_trust_anchor as verify_chain;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};

const DAY_SECONDS: u64 = 24 * 3600;
const WARNING_DAYS: u64 = 30;

/// Returns a warning if the certificate in this directory, or its authority, expires soon. A file
/// that cannot be read is ignored here, because the connections that need it report the error.
pub(crate) fn expiry_warning(dir: &Path) -> Option<String> {
    let now = UnixTime::now().as_secs();
    let horizon = UnixTime::since_unix_epoch(Duration::from_secs(now + WARNING_DAYS * DAY_SECONDS));

    let files = ["identity.pem", "authority.pem"].map(|name| dir.join(name));
    let (end, file) =
        files.iter().filter_map(|file| Some((end_before(file, horizon)?, file))).min()?;

    let when = match end.saturating_sub(now).div_ceil(DAY_SECONDS) {
        0 => "has expired".to_owned(),
        1 => "expires within a day".to_owned(),
        days => format!("expires within {days} days"),
    };
    Some(format!("a certificate in {} {when}; renew it with `outrigger cert`", file.display()))
}

/// Returns the Unix time at which the first certificate of a file ends, if that is before `horizon`.
fn end_before(file: &Path, horizon: UnixTime) -> Option<u64> {
    // rustls reveals a certificate's expiry time only in this error, and checks expiry before the
    // issuer.
    let end = |certificate: CertificateDer<'_>| {
        let parsed = ParsedCertificate::try_from(&certificate).ok()?;
        match verify_chain(&parsed, &RootCertStore::empty(), &[], horizon, &[]) {
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after, ..
            })) => Some(not_after.as_secs()),
            _ => None,
        }
    };
    PemFile::read(file).ok()?.certificates().ok()?.into_iter().filter_map(end).min()
}

//! The state of a host's certificate files, as its agent reports it. The instances of the host read
//! the same files as the same user.

use std::time::{Duration, UNIX_EPOCH};

use outrigger_net::internals::truncated;
use outrigger_node::Certificates;
use outrigger_node::internals::{Expiry, ReloadFailure, Revocations};
use serde::{Deserialize, Serialize};

use crate::catalog::tables::MAX_ROW_TEXT_BYTES;

/// The last second of the year 9999. Later times have no date.
const MAX_UTC_SECONDS: u64 = 253_402_300_799;

/// What an agent has loaded from its certificate directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateReport {
    /// The expiry; `None` if the certificate has no date that can be read.
    pub end: Option<CertificateEnd>,
    /// What the revocation list in use revokes.
    pub revocations: Revocations,
    /// Set while the files cannot be loaded again.
    pub failed_reload: Option<FailedReload>,
}

impl CertificateReport {
    /// Returns `None` for plaintext.
    pub(crate) fn of(certificates: &Certificates) -> Option<Self> {
        Some(Self {
            end: certificates.expiry().map(Into::into),
            revocations: certificates.revocations()?,
            failed_reload: certificates.reload_failure().map(Into::into),
        })
    }
}

/// Since when and why an agent cannot load its certificate files again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailedReload {
    /// The time, in seconds UTC.
    #[serde(deserialize_with = "utc_seconds")]
    pub since_seconds: u64,
    /// The error, with the path of the file.
    pub reason: String,
}

/// When the first of the certificates on which a host's identity depends expires.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateEnd {
    /// The time, in seconds UTC.
    #[serde(deserialize_with = "utc_seconds")]
    pub at_seconds: u64,
    /// The name in the certificate: the host's, or its authority's.
    pub name: String,
}

/// Deserializes a time in seconds UTC, and refuses one that cannot be shown as a date.
pub(crate) fn utc_seconds<'de, D: serde::Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    let seconds = u64::deserialize(from)?;
    if seconds > MAX_UTC_SECONDS {
        return Err(serde::de::Error::custom("a time after the year 9999"));
    }
    Ok(seconds)
}

impl From<ReloadFailure> for FailedReload {
    fn from(ReloadFailure { since, reason }: ReloadFailure) -> Self {
        Self {
            since_seconds: since.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
            reason: truncated(&reason, MAX_ROW_TEXT_BYTES).to_owned(),
        }
    }
}

impl From<Expiry> for CertificateEnd {
    fn from(Expiry { at, name }: Expiry) -> Self {
        Self { at_seconds: at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(), name }
    }
}

impl From<CertificateEnd> for Expiry {
    fn from(CertificateEnd { at_seconds, name }: CertificateEnd) -> Self {
        Self { at: UNIX_EPOCH + Duration::from_secs(at_seconds), name }
    }
}

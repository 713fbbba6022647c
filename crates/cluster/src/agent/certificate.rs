//! The expiry of a host's certificate, as its agent reports it.

use std::time::{Duration, UNIX_EPOCH};

use outrigger_node::Expiry;
use serde::{Deserialize, Serialize};

/// The last second of the year 9999. Later times have no date.
const MAX_UTC_SECONDS: u64 = 253_402_300_799;

/// When the first of the certificates on which a host's identity depends expires.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateEnd {
    /// The time, in seconds UTC.
    #[serde(deserialize_with = "utc_seconds")]
    pub at_seconds: u64,
    /// The name in the certificate: the host's, or its authority's.
    pub name: String,
}

/// Reads a time that can be shown as a date.
pub(crate) fn utc_seconds<'de, D: serde::Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    let seconds = u64::deserialize(from)?;
    if seconds > MAX_UTC_SECONDS {
        return Err(serde::de::Error::custom("a time after the year 9999"));
    }
    Ok(seconds)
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

//! The end of a host's certificate, as its agent reports it.

use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};

use crate::catalog::tables::MAX_ROW_TEXT_BYTES;

const NAME: &str = "the name in a certificate";
/// The last second of the year 9999. Later times have no date.
const MAX_UTC_SECONDS: u64 = 253_402_300_799;

/// The end of the certificate that limits a host's identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateEnd {
    /// The time, in seconds UTC.
    pub at_seconds: u64,
    /// The name in the certificate: the host's, or its authority's.
    pub name: String,
}

impl CertificateEnd {
    pub(crate) fn put(&self, put: &mut FieldWriter) {
        put.u64(self.at_seconds);
        put.truncated_text(NAME, MAX_ROW_TEXT_BYTES, &self.name);
    }

    pub(crate) fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        Ok(Self { at_seconds: take_seconds(take)?, name: take.text(NAME, MAX_ROW_TEXT_BYTES)? })
    }
}

pub(crate) fn take_seconds(take: &mut FieldReader<'_>) -> Result<u64, CodecError> {
    let seconds = Some(take.u64()?).filter(|seconds| *seconds <= MAX_UTC_SECONDS);
    seconds.ok_or(CodecError::Malformed { what: "a time after the year 9999" })
}

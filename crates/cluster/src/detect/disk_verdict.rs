//! The coordinator's notice to a primary that the disk of its mirror has failed.
//!
//! It is the body of a request that gets no response. A release that does not know it ignores it.

use bytes::Bytes;
use outrigger_wal::InstanceId;

const MAGIC: &[u8] = b"ORDV";

/// The mirror whose disk fails or hangs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskVerdict(pub InstanceId);

impl DiskVerdict {
    /// Returns the verdict in the body of a request, if it is one.
    #[must_use]
    pub fn decode(body: &[u8]) -> Option<Self> {
        let id = body.strip_prefix(MAGIC)?.try_into().ok()?;
        Some(Self(InstanceId(u128::from_le_bytes(id))))
    }

    /// Encodes the verdict.
    #[must_use]
    pub fn encode(self) -> Bytes {
        [MAGIC, &self.0.0.to_le_bytes()].concat().into()
    }
}

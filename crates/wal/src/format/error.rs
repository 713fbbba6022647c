//! Reasons why bytes are not a valid block.
//!
//! The caller, such as recovery or the replication receiver, decides whether an invalid block means
//! a torn write, corruption or a foreign file. The caller also adds context: the file or peer, and
//! the LSN.

use crate::lsn::Lsn;

/// Reason why the bytes at some place are not a block of this log, in the order of the checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BlockError {
    /// There are fewer bytes than the block has.
    #[error("the block needs {need} bytes, and there are fewer")]
    TooShort {
        /// Number of bytes needed, as far as known: those of the header or of the whole block.
        need: u64,
    },
    /// Zeros: nothing was ever written here.
    #[error("zeros, not a block")]
    Zeros,
    /// The magic is missing: other data, or an incomplete or corrupt first sector.
    #[error("not a block: the magic number is missing")]
    NotABlock,
    /// The header does not match its checksum: incomplete, corrupt, or of another log.
    #[error(
        "the header does not match its checksum (incomplete write, corruption, or another log)"
    )]
    HeaderChecksum,
    /// A valid header of another format version.
    #[error("format version {found}, but this release reads only version {}", super::VERSION)]
    Version {
        /// The version found.
        found: u16,
    },
    /// A valid header with something that this program must not ignore: a refuse flag, or an
    /// unknown kind, checksum algorithm or reserved byte.
    #[error(
        "the block has a kind, flag or algorithm that this program does not know; a newer \
         version may have written it"
    )]
    UnknownFlags,
    /// An unknown compression, or a payload that does not decompress to exactly the length in the
    /// header.
    #[error("the payload does not decompress to the length in the header")]
    Compression,
    /// A valid header with impossible lengths or LSN: the writer has a defect.
    #[error("the lengths in the header contradict each other or exceed the format's limits")]
    Lengths,
    /// A valid header whose durable or commit LSN is beyond the block's own LSN: the writer has a
    /// defect.
    #[error("the durable or commit LSN in the header is beyond the block itself")]
    WatermarkAhead,
    /// A valid block of another LSN, left over from before a segment was recycled or the log was
    /// truncated.
    #[error("a stale block, sealed for LSN {found}")]
    Stale {
        /// The LSN in the header.
        found: Lsn,
    },
    /// The payload does not match its checksum: incomplete or corrupt.
    #[error("the payload does not match its checksum (incomplete write or corruption)")]
    PayloadChecksum,
    /// A control block with a valid checksum and a malformed payload: the writer has a defect.
    #[error("the payload of a control block is malformed")]
    MalformedPayload,
}

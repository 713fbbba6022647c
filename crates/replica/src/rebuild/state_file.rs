//! The file `rebuild`, which records the progress of a rebuild and keeps the instance from
//! starting.
//!
//! The file is replaced atomically and durably. A corrupt file is an error, and is never treated as
//! missing. The contents are encoded as a single [file slot](crate::slot) whose `generation` is 0.

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::internals::{FieldReader, FieldWriter};
use outrigger_wal::internals::disk::BlockingDisk;
use outrigger_wal::{FileId, Lsn};

use super::RebuildError;
use crate::control::Identity;
use crate::slot::{SlotError, SlotFormat};

const FORMAT: SlotFormat = SlotFormat { magic: *b"\x89ORB\r\n\x1a\n", version: 2 };
const MAX_BYTES: u32 = 4096;

/// A step of a rebuild.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum RebuildStep {
    /// The rebuild is planned, and nothing is fetched yet.
    Planned,
    /// The files of the store are fetched.
    Fetching,
    /// The log is fetched.
    FetchingLog,
    /// The new store and the log are verified.
    Verifying,
    /// The new replica is complete and verified, and replaces the old one.
    Placing,
    /// The old files and the staging directory are deleted.
    Clearing,
    /// The replica can be started.
    Ready,
}

impl RebuildStep {
    pub(crate) const ALL: [Self; 7] = [
        Self::Planned,
        Self::Fetching,
        Self::FetchingLog,
        Self::Verifying,
        Self::Placing,
        Self::Clearing,
        Self::Ready,
    ];

    /// Returns the name for logs and progress lines.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Planned => "planned",
            Self::Fetching => "fetching",
            Self::FetchingLog => "logging",
            Self::Verifying => "verifying",
            Self::Placing => "placing",
            Self::Clearing => "clearing",
            Self::Ready => "ready",
        }
    }
}

/// The fields of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RebuildState {
    pub(crate) step: RebuildStep,
    /// Whether any attempt was told to keep the old files.
    pub(crate) keep_old: bool,
    /// Identity of the replica. The segment size is 0 until a source has reported it.
    pub(crate) identity: Identity,
    /// LSN of the state, once it is known.
    pub(crate) state_lsn: Lsn,
    /// Bytes of state and log that are present, and their final number.
    pub(crate) done_bytes: u64,
    pub(crate) total_bytes: u64,
}

impl RebuildState {
    pub(crate) fn encode(&self) -> Bytes {
        let step = RebuildStep::ALL.iter().position(|step| *step == self.step);
        let step = u8::try_from(step.unwrap_or_default()).unwrap_or_default();

        let mut body = FieldWriter::with_head(&[step]);
        body.flag(self.keep_old);
        self.identity.put(&mut body);

        for number in [self.state_lsn.0, self.done_bytes, self.total_bytes] {
            body.u64(number);
        }

        // Numbers always fit.
        FORMAT.encode(0, &body.finish().unwrap_or_default())
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, RebuildError> {
        let (_, body) = FORMAT.decode(bytes).map_err(|error| match error {
            SlotError::UnknownVersion(found) => RebuildError::UnknownStateFile(found),
            SlotError::Corrupt(_) => RebuildError::CorruptStateFile,
        })?;

        // The checksum is right, so this is not corruption.
        Self::decode_body(&mut FieldReader::new(&body))
            .map_err(|_| RebuildError::UnknownStateFile(FORMAT.version))
    }

    fn decode_body(fields: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            step: *RebuildStep::ALL
                .get(usize::from(fields.u8()?))
                .ok_or(CodecError::Malformed { what: "an unknown step" })?,
            keep_old: fields.flag()?,
            identity: Identity::take(fields)?,
            state_lsn: fields.lsn()?,
            done_bytes: fields.u64()?,
            total_bytes: fields.u64()?,
        })
    }

    /// Reads the file. Returns `None` if no rebuild has begun.
    pub(crate) fn read(disk: &mut BlockingDisk<'_>) -> Result<Option<Self>, RebuildError> {
        if disk.len(FileId::Rebuild)?.is_none() {
            return Ok(None);
        }
        let bytes = disk.read(FileId::Rebuild, 0, MAX_BYTES)?;
        Self::decode(&bytes).map(Some)
    }

    pub(crate) fn write(&self, disk: &mut BlockingDisk<'_>) -> Result<(), RebuildError> {
        Ok(disk.replace(FileId::RebuildNew, FileId::Rebuild, self.encode())?)
    }
}

#[cfg(test)]
mod tests {
    use outrigger_wal::InstanceId;

    use super::*;

    #[test]
    fn each_step_round_trips_and_corrupt_files_are_refused() {
        for step in RebuildStep::ALL {
            for keep_old in [false, true] {
                let state = RebuildState {
                    step,
                    keep_old,
                    identity: Identity { instance: InstanceId(7), ..Identity::default() },
                    state_lsn: Lsn(1),
                    done_bytes: 2,
                    total_bytes: 3,
                };

                let bytes = state.encode();
                assert_eq!(RebuildState::decode(&bytes).ok(), Some(state));
                for at in 0..bytes.len() {
                    assert_eq!(RebuildState::decode(&bytes.slice(..at)).ok(), None);
                    let mut flipped = bytes.to_vec();
                    flipped[at] ^= 1;
                    assert_eq!(RebuildState::decode(&flipped.into()).ok(), None, "byte {at}");
                }
            }
        }
    }
}

//! Small files that hold one value, with a checksum and a version, and are replaced as a whole.

use std::io;
use std::path::Path;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::internals::rpc::Codec;
use outrigger_node::{Error, ErrorKind};
use outrigger_replica::internals::{SlotError, SlotFormat};
use outrigger_wal::internals::disk::{replace, write_private};
use serde::Serialize;

use crate::stored::{self, Stored};

const FORMAT: SlotFormat = SlotFormat { magic: *b"\x89ORJ\r\n\x1a\n", version: 1 };
const CODEC: Codec = Codec { version: 1 };

/// Reads a file that [`save`] wrote. Returns `None` only if it is missing: a default in the place
/// of an unreadable one could stop the archiving, or let a copied machine join its original.
pub(crate) fn load<T: Stored>(path: &Path) -> Result<Option<T>, Error> {
    use io::ErrorKind::{NotADirectory, NotFound};

    match std::fs::read(path) {
        Ok(bytes) => decode(&bytes.into()).map(Some).map_err(|error| Error::at(path, error)),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        Err(error) => Err(Error::file("cannot be read", path, error)),
    }
}

/// Replaces a file atomically and durably.
pub(crate) fn save(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    write(path, value).map_err(|cause| Error::file("cannot be written", path, cause))
}

fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let bytes = encode(value).map_err(io::Error::other)?;
    let new = path.with_extension("new");
    write_private(&new, bytes)?;
    replace(&new, path).map_err(io::Error::other)
}

pub(crate) fn encode(value: &impl Serialize) -> Result<Bytes, CodecError> {
    Ok(FORMAT.encode(0, &CODEC.encode(value)?))
}

pub(crate) fn decode<T: Stored>(bytes: &Bytes) -> Result<T, Error> {
    let (_, body) = FORMAT.decode(bytes).map_err(|error| match error {
        SlotError::UnknownVersion(_) => of_other_release(error),
        // The file holds none of a replica's data, so this must not cause a rebuild.
        SlotError::Corrupt(_) => Error::caused_by(ErrorKind::System, error)
            .with_advice("check the disk, and remove the file to go on without it"),
    })?;

    // The checksum is right, so this is not corruption.
    stored::decode(CODEC, &body).map_err(of_other_release)
}

fn of_other_release(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::NewerFormat, cause).with_advice("run the release that wrote it")
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Stored for u64 {}

    #[test]
    fn a_file_with_any_flipped_bit_is_not_taken_for_a_missing_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("settings");
        assert_eq!(load::<u64>(&path), Ok(None));
        save(&path, &7_u64).unwrap();
        assert_eq!(load(&path), Ok(Some(7_u64)));

        let sound = std::fs::read(&path).unwrap();
        for at in 0..sound.len() {
            let mut flipped = sound.clone();
            flipped[at] ^= 1;
            std::fs::write(&path, flipped).unwrap();
            assert_eq!(load::<u64>(&path).unwrap_err().kind(), ErrorKind::System, "byte {at}");
        }
    }
}

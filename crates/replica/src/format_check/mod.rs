//! Descriptions of wire and file formats, from which compatibility fixtures and fuzz targets are
//! derived.
//!
//! Each crate lists its formats in a module `formats`, with the encoders and decoders that it
//! ships. The encoded samples are committed as fixtures, and those are the fuzzer's corpus.
//!
//! The longer lists are `#[inline]`, so that only the tests that call them compile their samples.
#![expect(clippy::unwrap_used, reason = "a failed check panics")]

mod samples;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_net::internals::rpc::Encoding;
use outrigger_wal::internals::disk::make_dir;
use serde::de::DeserializeOwned;

pub use self::samples::{Samples, sample, samples};
use crate::slot::{HEAD_BYTES, SlotFormat};

/// The result of any encoder or decoder.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

type Reader = Box<dyn Fn(&Bytes) -> Outcome<Bytes>>;

/// Where a format has the lowest byte of its version.
#[derive(Clone, Copy, Debug)]
pub enum Version {
    /// At this offset.
    At(usize),
    /// So many bytes before the end.
    BeforeEnd(usize),
    /// Not in these bytes. `docs/design/format.md` says what covers them.
    Elsewhere,
}

/// A format on disk or on the wire.
pub struct Format {
    /// The start of the names of its fixtures.
    pub name: &'static str,
    /// Encodes its samples.
    pub write: Box<dyn Fn() -> Samples<Bytes>>,
    /// Decodes bytes, and returns their contents in a form that can be compared.
    pub read: Reader,
    /// Whether that form is the format itself, which has one encoding for each value then.
    pub is_exact: bool,
    /// The first byte, unless [`Self::version`] was called.
    pub version: Version,
    /// Returns the bytes with a correct checksum, if the format has one and they are long enough.
    pub with_checksum: fn(&[u8]) -> Option<Bytes>,
}

impl Format {
    /// Describes a format that always encodes a value as the same bytes.
    pub fn exact<T: 'static>(
        name: &'static str,
        samples: fn() -> Samples<T>,
        encode: fn(&T) -> Outcome<Bytes>,
        decode: fn(&Bytes) -> Outcome<T>,
    ) -> Self {
        let encode_sample = move |(label, value)| (label, encode(&value).unwrap());
        Self {
            name,
            write: Box::new(move || samples().into_iter().map(encode_sample).collect()),
            read: Box::new(move |bytes| encode(&decode(bytes)?)),
            is_exact: true,
            version: Version::At(0),
            with_checksum: |_| None,
        }
    }

    /// Describes the format of a type that derives its encoding.
    pub fn derived<T: Encoding + DeserializeOwned + 'static>(name: &'static str) -> Self {
        Self::exact(name, samples::<T>, |value| Ok(value.encode()?), |bytes| Ok(T::decode(bytes)?))
    }

    /// Describes a format of which only the contents can be compared, because it is compressed,
    /// salted, or written by other means than it is read.
    pub fn by_contents(
        name: &'static str,
        write: fn() -> Outcome<Bytes>,
        read: fn(&Bytes) -> Outcome<Bytes>,
    ) -> Self {
        Self {
            name,
            write: Box::new(move || vec![(samples::BASE.to_owned(), write().unwrap())]),
            read: Box::new(read),
            is_exact: false,
            version: Version::At(0),
            with_checksum: |_| None,
        }
    }

    /// Says where the version is.
    pub fn version(self, version: Version) -> Self {
        Self { version, ..self }
    }

    /// Says how to correct the checksum.
    pub fn checksum(self, with_checksum: fn(&[u8]) -> Option<Bytes>) -> Self {
        Self { with_checksum, ..self }
    }

    /// Says that the bytes have the head of a [`SlotFormat`].
    pub fn in_slot(self) -> Self {
        self.version(Version::At(8)).checksum(|slot| {
            let (&magic, rest) = slot.split_first_chunk()?;
            let version = u16::from_le_bytes(*rest.first_chunk()?);
            Some(SlotFormat { magic, version }.encode(1, slot.get(HEAD_BYTES..)?))
        })
    }

    /// Decodes any bytes, as they are and with a correct checksum. Nothing may panic, and what was
    /// decoded must survive another encoding.
    pub fn fuzz(&self, input: &Bytes) {
        for bytes in [input].into_iter().chain(&(self.with_checksum)(input)) {
            if let Ok(encoded) = (self.read)(bytes)
                && self.is_exact
            {
                assert_eq!((self.read)(&encoded).ok(), Some(encoded), "{}", self.name);
            }
        }
    }
}

/// Labels samples that are written by hand with their numbers.
pub fn numbered<T>(values: impl IntoIterator<Item = T>) -> Samples<T> {
    values.into_iter().enumerate().map(|(number, value)| (number.to_string(), value)).collect()
}

/// Calls `work` with an empty directory, for decoders that read only files. It is in memory if
/// possible, because syncs would set the fuzzer's pace.
pub fn in_scratch<T>(work: impl FnOnce(&Path) -> Outcome<T>) -> Outcome<T> {
    let memory = PathBuf::from("/dev/shm");
    let parent = if memory.is_dir() { memory } else { std::env::temp_dir() };
    let dir = parent.join(format!("outrigger-format-{}", getrandom::u64().unwrap()));
    make_dir(&dir).unwrap();

    let outcome = work(&dir);
    std::fs::remove_dir_all(&dir).unwrap();
    outcome
}

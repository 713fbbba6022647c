//! The encoding of requests, responses and small files: a version byte, then CBOR.
//!
//! Each field is tagged with its name, and a reader skips those that it does not know. A release
//! can therefore add a field with `#[serde(default)]` while its predecessor still runs, but it must
//! not rename one. Bulk data and the hottest messages keep encodings that are written by hand.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec::{CodecError, FieldReader, FieldWriter};
use crate::shard_config::{MAX_ADDRESS_BYTES, MAX_ADDRESSES, ShardConfig};

/// The version of requests and responses. Nothing that is stored uses it.
pub const VERSION: u8 = 5;
/// Stands in for the version in front of a compressed encoding.
const COMPRESSED: u8 = 0x80;
/// Smaller values are not worth compressing.
const MIN_COMPRESSED_BYTES: usize = 32 << 10;
const MAX_DECOMPRESSED_BYTES: usize = 32 << 20;

const UNREADABLE: CodecError =
    CodecError::Malformed { what: "it is not a value that this release knows" };

/// A value that can be sent or stored. [`derive_encoding!`](crate::derive_encoding) implements it.
pub trait Encoding: Sized {
    /// Returns the bytes of the value.
    ///
    /// # Errors
    /// A field exceeds its limit.
    fn encode(&self) -> Result<Bytes, CodecError>;

    /// Reads a value. No input causes a panic.
    ///
    /// # Errors
    /// The bytes are malformed, or have another version.
    fn decode(bytes: &Bytes) -> Result<Self, CodecError>;
}

/// Implements [`Encoding`](crate::rpc::Encoding) for types that derive `Serialize` and
/// `Deserialize`. They get the version of requests, unless they name their own with `version`.
/// With `compressed`, it uses [`Codec::encode_compressed`](crate::rpc::Codec::encode_compressed).
#[doc(hidden)]
#[macro_export]
macro_rules! derive_encoding {
    (@ $type:ty, $version:expr, $encode:ident, $decode:ident) => {
        impl $crate::internals::rpc::Encoding for $type {
            fn encode(&self) -> Result<::bytes::Bytes, $crate::CodecError> {
                $crate::internals::rpc::Codec { version: $version }.$encode(self)
            }

            fn decode(bytes: &::bytes::Bytes) -> Result<Self, $crate::CodecError> {
                $crate::internals::rpc::Codec { version: $version }.$decode(bytes)
            }
        }
    };
    (compressed $type:ty) => {
        $crate::derive_encoding!(
            @ $type, $crate::internals::rpc::VERSION, encode_compressed, decode_compressed
        );
    };
    (version $version:expr => $($type:ty),+) => {
        $($crate::derive_encoding!(@ $type, $version, encode, decode);)+
    };
    ($($type:ty),+) => {
        $crate::derive_encoding!(version $crate::internals::rpc::VERSION => $($type),+);
    };
}

impl<T: Serialize + DeserializeOwned, E: Serialize + DeserializeOwned> Encoding for Result<T, E> {
    fn encode(&self) -> Result<Bytes, CodecError> {
        encode(self)
    }

    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        decode(bytes)
    }
}

/// Encodes a request or a response.
///
/// # Errors
/// As [`Encoding::encode`].
pub fn encode(value: &impl Serialize) -> Result<Bytes, CodecError> {
    Codec { version: VERSION }.encode(value)
}

/// Decodes what [`encode`] has returned.
///
/// # Errors
/// As [`Encoding::decode`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    Codec { version: VERSION }.decode(bytes)
}

/// The encoding of one format. Each stored format has its own, so that a new version of the
/// requests leaves files readable.
#[derive(Clone, Copy, Debug)]
pub struct Codec {
    /// The first byte of each value, below 128.
    pub version: u8,
}

impl Codec {
    /// Encodes a value.
    ///
    /// # Errors
    /// As [`Encoding::encode`].
    pub fn encode(self, value: &impl Serialize) -> Result<Bytes, CodecError> {
        let mut bytes = Vec::with_capacity(256);
        bytes.push(self.version);
        let too_long = CodecError::Malformed {
            what: "it has too many replicas or addresses, or too long ones",
        };
        ciborium::into_writer(value, &mut bytes).map_err(|_| too_long)?;
        Ok(bytes.into())
    }

    /// Decodes what [`Self::encode`] has returned.
    ///
    /// # Errors
    /// As [`Encoding::decode`].
    pub fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, CodecError> {
        let (&found, mut rest) = bytes.split_first().ok_or(CodecError::Short)?;
        if found != self.version {
            return Err(CodecError::UnknownVersion { found, known: self.version });
        }
        let value = ciborium::from_reader(&mut rest).map_err(|_| UNREADABLE)?;
        if rest.is_empty() { Ok(value) } else { Err(CodecError::Trailing) }
    }

    /// Encodes a value that grows with a cluster, and compresses it if it is large. The names of
    /// the fields repeat in every row, and would otherwise halve the rows that fit into a frame.
    ///
    /// Never use this for a request, because a few bytes would then cost its receiver much memory.
    ///
    /// # Errors
    /// As [`Encoding::encode`].
    pub fn encode_compressed(self, value: &impl Serialize) -> Result<Bytes, CodecError> {
        let plain = self.encode(value)?;
        let found = plain.len();
        let cap = MAX_DECOMPRESSED_BYTES;
        if found < MIN_COMPRESSED_BYTES {
            return Ok(plain);
        }

        let too_long = CodecError::TooLong { what: "a value", found, cap };
        if found > cap {
            return Err(too_long);
        }

        let compressed = zstd::bulk::compress(&plain, 1).map_err(|_| too_long)?;
        Ok([&[COMPRESSED], compressed.as_slice()].concat().into())
    }

    /// Decodes what [`Self::encode_compressed`] has returned.
    ///
    /// # Errors
    /// As [`Encoding::decode`].
    pub fn decode_compressed<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, CodecError> {
        let Some((&COMPRESSED, compressed)) = bytes.split_first() else {
            return self.decode(bytes);
        };
        let plain = zstd::bulk::decompress(compressed, MAX_DECOMPRESSED_BYTES);
        self.decode(&plain.map_err(|_| UNREADABLE)?)
    }
}

/// A configuration is embedded as frames encode it, so that no request can bring one into a
/// catalog or a vote that a frame could not carry out again. These bytes therefore belong to
/// stored formats too, and a new version of the frames must leave them as they are.
impl Serialize for ShardConfig {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut fields = FieldWriter::with_head(&[]);
        fields.config(self);
        to.serialize_bytes(&fields.finish().map_err(serde::ser::Error::custom)?)
    }
}

impl<'de> Deserialize<'de> for ShardConfig {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = Bytes::deserialize(from)?;
        let mut fields = FieldReader::new(&bytes);
        let config = fields.config().map_err(serde::de::Error::custom)?;
        fields.expect_end().map_err(serde::de::Error::custom)?;
        Ok(config)
    }
}

/// For `#[serde(with)]`: a list of addresses that has to fit into a configuration.
pub mod addresses {
    use super::{
        CodecError, Deserialize, Deserializer, MAX_ADDRESS_BYTES, MAX_ADDRESSES, Serialize,
        Serializer,
    };

    fn check(list: &[String]) -> Result<(), CodecError> {
        if list.len() > MAX_ADDRESSES {
            return Err(CodecError::TooLong {
                what: "the number of addresses",
                found: list.len(),
                cap: MAX_ADDRESSES,
            });
        }
        if let Some(address) = list.iter().find(|address| address.len() > MAX_ADDRESS_BYTES) {
            return Err(CodecError::TooLong {
                what: "the length of an address",
                found: address.len(),
                cap: MAX_ADDRESS_BYTES,
            });
        }
        Ok(())
    }

    /// Writes the list, unless it exceeds the limits.
    pub fn serialize<S: Serializer>(list: &[String], to: S) -> Result<S::Ok, S::Error> {
        check(list).map_err(serde::ser::Error::custom)?;
        list.serialize(to)
    }

    /// Reads the list, unless it exceeds the limits.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
        let list = Vec::deserialize(from)?;
        check(&list).map_err(serde::de::Error::custom)?;
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Old {
        shard: u32,
    }

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct New {
        #[serde(default)]
        limit: u64,
        shard: u32,
    }

    #[test]
    fn a_field_can_be_added_while_the_earlier_release_runs() -> Result<(), CodecError> {
        assert_eq!(decode(&encode(&New { limit: 9, shard: 1 })?), Ok(Old { shard: 1 }));
        assert_eq!(decode(&encode(&Old { shard: 1 })?), Ok(New { limit: 0, shard: 1 }));
        Ok(())
    }

    #[test]
    fn a_large_value_is_compressed_and_no_request_can_be() -> Result<(), CodecError> {
        let rows: Vec<_> = (0..10_000).map(|shard| Old { shard }).collect();
        let codec = Codec { version: VERSION };
        let compressed = codec.encode_compressed(&rows)?;
        assert!(compressed.len() < encode(&rows)?.len() / 2);
        assert!(decode::<Vec<Old>>(&compressed).is_err());
        assert_eq!(codec.decode_compressed(&compressed), Ok(rows));
        Ok(())
    }

    #[test]
    fn a_length_that_the_bytes_do_not_back_allocates_nothing() {
        for kind in [0x5b, 0x7b, 0x9b] {
            let huge = [[VERSION, kind].as_slice(), &[0x7f; 8]].concat();
            assert!(decode::<Bytes>(&huge).is_err());
            assert!(decode::<Vec<String>>(&huge).is_err());
        }
    }
}

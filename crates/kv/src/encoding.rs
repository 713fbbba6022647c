//! The encoding of everything that this crate sends or stores, except for the log records of
//! clients' writes: a version byte, then the value in [`postcard`].
//!
//! Other requests use CBOR. Here every write needs a message, and the bucket map has thousands of
//! entries, so the names of the fields would make up much of the bytes. Postcard identifies fields
//! by position instead: add a variant at the end of its enum, and raise the version for any other
//! change.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use outrigger_net::CodecError;
use postcard::{DecodeError, DeserializerError};
use serde::de::{self, DeserializeOwned, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::bucket_hash::BucketCount;

/// The messages of clients, and those that move rows.
pub(crate) const PROTOCOL: Codec = Codec { version: 3 };
/// The codec for persistent data: records, the entries of a store, and the bucket map. In the
/// store's metadata, this is also the version of its keys and of the client sessions.
pub(crate) const STORED: Codec = Codec { version: 3 };

pub(crate) const MAX_LIST_ITEMS: usize = 4096;
const MAX_TEXT_BYTES: usize = 1024;

#[derive(Clone, Copy)]
pub(crate) struct Codec {
    pub(crate) version: u8,
}

impl Codec {
    #[expect(clippy::expect_used, reason = "postcard refuses only sequences of unknown length")]
    pub(crate) fn encode(self, value: &impl Serialize) -> Bytes {
        let mut bytes = Vec::with_capacity(128);
        bytes.push(self.version);
        postcard::serialize_with_flavor(value, bytes)
            .expect("a derived encoding never fails")
            .into()
    }

    /// Decodes what [`Self::encode`] has returned. No input causes a panic.
    pub(crate) fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, CodecError> {
        let (&found, encoded) = bytes.split_first().ok_or(CodecError::Short)?;
        if found != self.version {
            return Err(CodecError::UnknownVersion { found, known: self.version });
        }

        postcard::from_bytes_exact(encoded).map_err(|error| match error {
            DeserializerError::TrailingBytes => CodecError::Trailing,
            DeserializerError::Decode(DecodeError::Pop(_)) => CodecError::Short,
            _ => CodecError::Malformed { what: "a field is invalid or exceeds its limit" },
        })
    }
}

/// For `deserialize_with` on every list. It reads at most [`MAX_LIST_ITEMS`] items, and allocates only for
/// those that are really there.
///
/// A two-byte item can take 64 bytes in memory, so limiting the size of a message is not enough.
pub(crate) fn bounded_list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    deserializer.deserialize_seq(BoundedList { limit: MAX_LIST_ITEMS, item: PhantomData })
}

/// As [`bounded_list`], for a list with up to one item for each bucket.
pub(crate) fn bucket_list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    deserializer.deserialize_seq(BoundedList { limit: BucketCount::MAX.get(), item: PhantomData })
}

struct BoundedList<T> {
    limit: usize,
    item: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {} items", self.limit)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element()? {
            if items.len() == self.limit {
                return Err(de::Error::invalid_length(self.limit + 1, &self));
            }
            items.push(item);
        }
        Ok(items)
    }
}

/// For `serialize_with` on a reason. It truncates the text, so that encoding an answer never fails
/// because of its length.
pub(crate) fn truncated<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(truncate(text))
}

/// As [`truncated`], for a reason that may be absent.
pub(crate) fn truncated_option<S: Serializer>(
    text: &Option<String>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    text.as_deref().map(truncate).serialize(serializer)
}

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

//! Writes a `Vec<u8>` to CBOR in one piece.
//!
//! Serde presents it as a sequence, for which CBOR needs a header on each element. That doubles its
//! size, and is more than ten times slower than a copy. So a sequence of bytes becomes a *run*: a
//! byte string with the tag of a typed array (RFC 8746). The tag tells it from a real byte string
//! where the reader's type does not, as inside `flatten`.
//!
//! [`Runs`] intercepts `collect_seq`, and otherwise only passes itself on to every nested value.

use std::fmt::{self, Formatter};
use std::io::{self, Write};

use bytes::Bytes;
use ciborium::tag::Required;
use serde::de::{self, EnumAccess, IgnoredAny, SeqAccess, VariantAccess, Visitor};
use serde::ser::{self, Serialize, Serializer};

/// "uint8 Typed Array".
pub(super) const TAG: u64 = 64;
/// A shorter sequence gains nothing. An empty one has to stay recognisable as empty.
const MIN_RUN_BYTES: usize = 8;

/// How sequences of bytes are written.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum ByteSequences {
    #[default]
    Runs,
    /// For a value with a run inside `flatten` or an untagged enum, where only this release and
    /// later ones understand it. During a rolling upgrade, an older one has to read the value too.
    Plain,
}

impl ByteSequences {
    pub(super) fn encode(
        self,
        value: &impl Serialize,
        to: impl Write,
    ) -> Result<(), ciborium::ser::Error<io::Error>> {
        match self {
            Self::Runs => ciborium::into_writer(&Runs(value), to),
            Self::Plain => ciborium::into_writer(value, to),
        }
    }
}

/// Wraps a value, a serializer, or the serializer of a compound value.
struct Runs<T>(T);

impl<T: Serialize + ?Sized> Serialize for Runs<&T> {
    #[inline]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Runs(serializer))
    }
}

macro_rules! forward {
    ($($method:ident($($argument:ident: $type:ty),*) $(-> $compound:ident)?;)*) => {$(
        forward!(@ $method($($argument: $type),*) $($compound)?);
    )*};
    (@ $method:ident($($argument:ident: $type:ty),*)) => {
        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($argument),*)
        }
    };
    (@ $method:ident($($argument:ident: $type:ty),*) $compound:ident) => {
        type $compound = Runs<S::$compound>;

        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<Self::$compound, S::Error> {
            self.0.$method($($argument),*).map(Runs)
        }
    };
}

type Name = &'static str;

impl<S: Serializer> Serializer for Runs<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        let items = items.into_iter();
        if std::any::type_name::<I::Item>() != "&u8" || items.size_hint().0 < MIN_RUN_BYTES {
            return self.0.collect_seq(items.map(Element));
        }

        // Only a serializer can get at the byte. This one is optimised down to a copy.
        let bytes = Bytes::from_iter(items.map(|item| {
            let mut byte = [0];
            postcard::to_slice(&item, &mut byte).ok();
            byte[0]
        }));
        Required::<_, TAG>(bytes).serialize(self.0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.serialize_some(&Runs(value))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_struct(name, &Runs(value))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_variant(name, index, variant, &Runs(value))
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }

    forward! {
        serialize_bool(value: bool); serialize_char(value: char);
        serialize_i8(value: i8); serialize_i16(value: i16); serialize_i32(value: i32);
        serialize_u8(value: u8); serialize_u16(value: u16); serialize_u32(value: u32);
        serialize_i64(value: i64); serialize_i128(value: i128); serialize_f32(value: f32);
        serialize_u64(value: u64); serialize_u128(value: u128); serialize_f64(value: f64);
        serialize_str(value: &str); serialize_bytes(value: &[u8]);
        serialize_none(); serialize_unit(); serialize_unit_struct(name: Name);
        serialize_unit_variant(name: Name, index: u32, variant: Name);
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
        serialize_struct(name: Name, len: usize) -> SerializeStruct;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeTupleVariant;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeStructVariant;
    }
}

/// As [`Runs`], for a value that is owned.
struct Element<T>(T);

impl<T: Serialize> Serialize for Element<T> {
    #[inline]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Runs(serializer))
    }
}

macro_rules! compounds {
    ($($trait:ident: $($method:ident($($name:ident)?))+;)*) => {$(
        impl<S: ser::$trait> ser::$trait for Runs<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(
                #[inline]
                fn $method<T: Serialize + ?Sized>(
                    &mut self,
                    $($name: Name,)?
                    part: &T,
                ) -> Result<(), S::Error> {
                    self.0.$method($($name,)? &Runs(part))
                }
            )+

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

compounds! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
}

/// Reads a `Vec<u8>` from a run or from a sequence.
pub(super) struct ByteVec;

impl<'de> Visitor<'de> for ByteVec {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str("a sequence")
    }

    fn visit_byte_buf<E: de::Error>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
        Ok(bytes)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<Vec<u8>, A::Error> {
        de::Deserialize::deserialize(de::value::SeqAccessDeserializer::new(elements))
    }
}

/// Returns the bytes of a run. The decoder presents any tagged value as an enum, whose variant has
/// the tag and the value as its fields.
pub(super) fn from_tagged<'de, A: EnumAccess<'de>>(tagged: A) -> Result<Bytes, A::Error> {
    struct Fields;

    impl<'de> Visitor<'de> for Fields {
        type Value = Bytes;

        fn expecting(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
            formatter.write_str("a tagged value")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Bytes, A::Error> {
            let bytes =
                if fields.next_element()? == Some(TAG) { fields.next_element()? } else { None };
            bytes.ok_or_else(|| de::Error::custom("the type does not support CBOR tags"))
        }
    }

    let (IgnoredAny, variant) = tagged.variant()?;
    variant.tuple_variant(2, Fields)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, VecDeque};

    use outrigger_wal::Lsn;
    use serde::{Deserialize, Serialize};

    use super::super::encoding::{copy_through_snapshot, decode_stored_state, encode_state};
    use super::super::fingerprint::fingerprint;
    use super::super::snapshot_file::{self, SnapshotFile};
    use super::super::{CommandCodec, CommandEncoding};
    use super::*;

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Blobs {
        plain: Vec<u8>,
        nested: Option<Vec<Vec<u8>>>,
        by_key: BTreeMap<Vec<u8>, Box<[u8]>>,
        others: (VecDeque<u8>, BTreeSet<u8>, Bytes),
    }

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Flat {
        #[serde(flatten)]
        blobs: Blobs,
    }

    fn blobs(length: usize) -> Blobs {
        let bytes = Vec::from_iter((0..=u8::MAX).cycle().take(length));
        Blobs {
            plain: bytes.clone(),
            nested: Some(vec![bytes.clone()]),
            by_key: BTreeMap::from([(bytes.clone(), bytes.clone().into())]),
            others: (bytes.clone().into(), bytes.iter().copied().collect(), bytes.into()),
        }
    }

    fn encoded(state: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode_state(state, ByteSequences::Runs, &mut bytes).unwrap();
        bytes
    }

    fn decoded<T: Serialize + de::DeserializeOwned>(bytes: &[u8]) -> T {
        decode_stored_state(bytes, bytes.len() as u64, || Ok(bytes)).unwrap()
    }

    #[test]
    fn sequences_of_bytes_take_a_byte_each_and_come_back_unchanged() {
        for length in [0, 7, 8, 300, 70_000] {
            let state = blobs(length);
            assert!(encoded(&state).len() < 6 * length + 400);
            assert_eq!(copy_through_snapshot(&state).unwrap(), state);
        }
    }

    #[test]
    fn a_state_opens_with_or_without_runs_even_once_it_is_flattened() {
        let mut without_runs = Vec::new();
        ciborium::into_writer(&blobs(300), &mut without_runs).unwrap();

        for bytes in [without_runs, encoded(&blobs(300))] {
            assert_eq!(decoded::<Blobs>(&bytes), blobs(300));
            assert_eq!(decoded::<Flat>(&bytes).blobs, blobs(300));
        }
    }

    #[test]
    fn a_replica_that_knows_no_runs_can_decode_every_command() {
        let codec = CommandCodec::<Blobs, Flat>::new(CommandEncoding::Cbor);
        let bytes = codec.command.encode(&blobs(3_000)).unwrap();
        assert!(bytes.len() < 19_000);
        assert_eq!(ciborium::from_reader::<Blobs, _>(&*bytes).unwrap(), blobs(3_000));

        let flat = Flat { blobs: blobs(3_000) };
        let bytes = codec.reply.encode(&flat).unwrap();
        assert_eq!(ciborium::from_reader::<Flat, _>(&*bytes).unwrap(), flat);
    }

    #[test]
    fn a_replica_that_knows_no_runs_can_decode_every_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let file = SnapshotFile::open(dir.path(), 0).unwrap();
        for lsn in 1..3 {
            file.save(Lsn(lsn), Flat { blobs: blobs(3_000) }).unwrap();
            let stored = std::fs::read(dir.path().join(snapshot_file::FILE)).unwrap();
            let flat: Flat = ciborium::from_reader(&stored[20..]).unwrap();
            assert_eq!(flat.blobs, blobs(3_000));
        }
    }

    #[test]
    fn a_byte_has_the_fingerprint_that_hashing_it_gives() {
        for byte in 0..=u8::MAX {
            assert_eq!(fingerprint(&byte).unwrap(), xxhash_rust::xxh3::xxh3_64(&[byte]));
        }
    }
}

//! A serde serializer that hashes a value. The hash verifies that a snapshot, a command or a reply
//! decodes to the original value, and that replicas have the same state.
//!
//! Comparing encoded bytes would be wrong in both directions. Equal values can encode differently,
//! because the iteration order of a `HashMap` or `HashSet` varies, so this hash ignores the order
//! of maps and sequences. Different values can also encode identically, because CBOR writes `null`
//! for `None`, `Some(None)` and `Some(())` alike.

use serde::ser::{self, Serialize, Serializer};
use xxhash_rust::const_xxh3;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::depth::{Depth, TooDeep};

/// The value is nested too deeply, or its own `Serialize` has failed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Error(String);

impl ser::Error for Error {
    fn custom<T: std::fmt::Display>(reason: T) -> Self {
        Self(reason.to_string())
    }
}

impl From<TooDeep> for Error {
    #[cold]
    fn from(error: TooDeep) -> Self {
        ser::Error::custom(error)
    }
}

type Hashed = Result<u64, Error>;

/// The hash of each byte as the element of a sequence, where nothing precedes it.
static BYTE_HASHES: [u64; 256] = {
    let mut hashes = [0; 256];
    let mut byte = u8::MAX;
    loop {
        hashes[byte as usize] = const_xxh3::xxh3_64_with_seed(&[byte], 0);
        if byte == 0 {
            break hashes;
        }
        byte -= 1;
    }
};

/// Hashes a state. Replicas exchange the result, so it is the same in every release.
pub(super) fn fingerprint(value: &(impl Serialize + ?Sized)) -> Hashed {
    value.serialize(Hasher::<false> { hash: 0, depth: Depth::TOP })
}

/// Hashes a command or a reply, which every write does twice. The result never leaves the process,
/// and only has to reveal a value that serde has misread, so numbers are mixed more cheaply.
pub(super) fn message_fingerprint(value: &impl Serialize) -> Hashed {
    value.serialize(Hasher::<true> { hash: 0, depth: Depth::TOP })
}

#[derive(Clone, Copy)]
struct Hasher<const IS_MESSAGE: bool> {
    /// The hash of what precedes a value, or of the parts of a compound value so far.
    hash: u64,
    depth: Depth,
}

impl<const IS_MESSAGE: bool> Hasher<IS_MESSAGE> {
    #[inline]
    fn with(self, bytes: impl AsRef<[u8]>) -> Self {
        Self { hash: xxh3_64_with_seed(bytes.as_ref(), self.hash), ..self }
    }

    #[inline]
    fn with_number<const BYTES: usize>(self, bytes: [u8; BYTES]) -> Self {
        if !IS_MESSAGE || BYTES > 8 {
            return self.with(bytes);
        }

        let mut number = [0; 8];
        number[..BYTES].copy_from_slice(&bytes);
        let sum = self.hash.wrapping_add(u64::from_le_bytes(number)) ^ BYTES as u64;
        let product = sum.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        Self { hash: product ^ (product >> 29), ..self }
    }

    #[inline]
    fn descend(self) -> Result<Self, Error> {
        Ok(Self { depth: self.depth.descend()?, ..self })
    }
}

/// Implements the methods for numbers. Their width counts, because it tells the variants of an
/// untagged enum apart.
macro_rules! numbers {
    ($($method:ident($type:ty) $signed:literal)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Hashed {
            Ok(self.with_number(value.to_le_bytes()).hash ^ u64::from(IS_MESSAGE && $signed))
        }
    )*};
}

impl<const IS_MESSAGE: bool> Serializer for Hasher<IS_MESSAGE> {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Unordered<IS_MESSAGE>;
    type SerializeMap = Unordered<IS_MESSAGE>;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    numbers! {
        serialize_i8(i8) true serialize_i16(i16) true serialize_i32(i32) true
        serialize_i64(i64) true serialize_i128(i128) true
        serialize_u16(u16) false serialize_u32(u32) false serialize_u64(u64) false
        serialize_u128(u128) false
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    #[inline]
    fn serialize_u8(self, value: u8) -> Hashed {
        // Serde passes a `Vec<u8>` one byte at a time. The compiler vectorises a plain sum.
        Ok(match self.hash {
            hash if IS_MESSAGE => hash.wrapping_add(value.into()),
            0 => BYTE_HASHES[usize::from(value)],
            _ => self.with([value]).hash,
        })
    }

    #[inline]
    fn serialize_bool(self, value: bool) -> Hashed {
        Ok(self.with_number([value.into()]).hash)
    }

    #[inline]
    fn serialize_f32(self, value: f32) -> Hashed {
        self.with_number(*b"f32").serialize_f64(value.into())
    }

    #[inline]
    fn serialize_f64(self, value: f64) -> Hashed {
        // A conversion between widths may change the bits of a NaN.
        self.serialize_u64(if value.is_nan() { u64::MAX } else { value.to_bits() })
    }

    #[inline]
    fn serialize_char(self, value: char) -> Hashed {
        self.serialize_u32(value.into())
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Hashed {
        Ok(self.with(value).hash)
    }

    #[inline]
    fn serialize_bytes(self, value: &[u8]) -> Hashed {
        Ok(self.with(value).hash)
    }

    #[inline]
    fn serialize_none(self) -> Hashed {
        Ok(self.with_number(*b"None").hash)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Hashed {
        value.serialize(self.with_number(*b"Some").descend()?)
    }

    #[inline]
    fn serialize_unit(self) -> Hashed {
        Ok(self.with_number(*b"()").hash)
    }

    fn serialize_unit_struct(self, name: &str) -> Hashed {
        self.serialize_str(name)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Hashed {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Hashed {
        value.serialize(self.with(name).descend()?)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Hashed {
        value.serialize(self.with(variant).descend()?)
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Self::SerializeSeq, Error> {
        // A sum of bytes has to count the zeros too.
        Ok(Unordered { before: self.descend()?, key: IS_MESSAGE.into(), sum: 0 })
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self::SerializeMap, Error> {
        self.serialize_seq(length)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        self.descend()
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        self.with(name).descend()
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, name: &str, _: usize) -> Result<Self, Error> {
        self.with(name).descend()
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        self.with(name).descend()
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        name: &str,
        _: usize,
    ) -> Result<Self, Error> {
        self.with(name).descend()
    }
}

/// Implements the traits for compound values whose parts have a fixed order.
macro_rules! ordered {
    ($($trait:ident::$method:ident($($name:ident)?) $mark:ident($value:expr);)*) => {$(
        impl<const IS_MESSAGE: bool> ser::$trait for Hasher<IS_MESSAGE> {
            type Ok = u64;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                part: &T,
            ) -> Result<(), Error> {
                // A message may skip fields, and its bytes are only added, so each part is marked.
                let before = if IS_MESSAGE { self.$mark($value) } else { *self };
                self.hash = part.serialize(before)?;
                Ok(())
            }

            fn end(self) -> Hashed {
                Ok(if IS_MESSAGE { self.with_number([1]).hash } else { self.hash })
            }
        }
    )*};
}

ordered! {
    SerializeTuple::serialize_element() with_number([1]);
    SerializeTupleStruct::serialize_field() with_number([1]);
    SerializeTupleVariant::serialize_field() with_number([1]);
    SerializeStruct::serialize_field(name) with(name);
    SerializeStructVariant::serialize_field(name) with(name);
}

/// A sequence or a map. The hashes of its entries are added, so their order has no influence.
struct Unordered<const IS_MESSAGE: bool> {
    before: Hasher<IS_MESSAGE>,
    /// The hash of the key whose value comes next.
    key: u64,
    sum: u64,
}

impl<const IS_MESSAGE: bool> ser::SerializeSeq for Unordered<IS_MESSAGE> {
    type Ok = u64;
    type Error = Error;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let hash = value.serialize(Hasher { hash: self.key, ..self.before })?;
        self.sum = self.sum.wrapping_add(hash);
        Ok(())
    }

    fn end(self) -> Hashed {
        self.before.serialize_u64(self.sum)
    }
}

impl<const IS_MESSAGE: bool> ser::SerializeMap for Unordered<IS_MESSAGE> {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = key.serialize(Hasher { hash: 0, ..self.before })?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        ser::SerializeSeq::serialize_element(self, value)
    }

    fn end(self) -> Hashed {
        ser::SerializeSeq::end(self)
    }
}

//! A serde serializer that hashes a value. The hash verifies that a snapshot decodes to the
//! original state, and that replicas have the same state.
//!
//! Comparing encoded bytes would be wrong in both directions. Equal values can encode differently,
//! because the iteration order of a `HashMap` or `HashSet` varies, so this hash ignores the order
//! of maps and sequences. Different values can also encode identically, because CBOR writes `null`
//! for `None`, `Some(None)` and `Some(())` alike.

use serde::ser::{self, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The failure of a value's own `Serialize`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Error(String);

impl ser::Error for Error {
    fn custom<T: std::fmt::Display>(reason: T) -> Self {
        Self(reason.to_string())
    }
}

type Hashed = Result<u64, Error>;

pub(super) fn fingerprint(value: &(impl Serialize + ?Sized)) -> Hashed {
    value.serialize(Hasher(0))
}

/// The hash of what precedes a value, or of the parts of a compound value so far.
#[derive(Clone, Copy)]
struct Hasher(u64);

impl Hasher {
    #[inline]
    fn with(self, bytes: impl AsRef<[u8]>) -> Self {
        Self(xxh3_64_with_seed(bytes.as_ref(), self.0))
    }
}

/// Implements the methods for numbers. Their width counts, because it tells the variants of an
/// untagged enum apart.
macro_rules! numbers {
    ($($method:ident($type:ty))*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Hashed {
            Ok(self.with(value.to_le_bytes()).0)
        }
    )*};
}

impl Serializer for Hasher {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Unordered;
    type SerializeMap = Unordered;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    numbers! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_bool(self, value: bool) -> Hashed {
        self.serialize_u8(value.into())
    }

    fn serialize_f32(self, value: f32) -> Hashed {
        self.with("f32").serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Hashed {
        // A conversion between widths may change the bits of a NaN.
        self.serialize_u64(if value.is_nan() { u64::MAX } else { value.to_bits() })
    }

    fn serialize_char(self, value: char) -> Hashed {
        self.serialize_u32(value.into())
    }

    fn serialize_str(self, value: &str) -> Hashed {
        Ok(self.with(value).0)
    }

    fn serialize_bytes(self, value: &[u8]) -> Hashed {
        Ok(self.with(value).0)
    }

    fn serialize_none(self) -> Hashed {
        self.serialize_str("None")
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Hashed {
        value.serialize(self.with("Some"))
    }

    fn serialize_unit(self) -> Hashed {
        self.serialize_str("()")
    }

    fn serialize_unit_struct(self, name: &str) -> Hashed {
        self.serialize_str(name)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Hashed {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Hashed {
        value.serialize(self.with(name))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Hashed {
        value.serialize(self.with(variant))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Unordered, Error> {
        Ok(Unordered { before: self, key: 0, sum: 0 })
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Unordered, Error> {
        self.serialize_seq(length)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        Ok(self.with(name))
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, name: &str, _: usize) -> Result<Self, Error> {
        Ok(self.with(name))
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        Ok(self.with(name))
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        name: &str,
        _: usize,
    ) -> Result<Self, Error> {
        Ok(self.with(name))
    }
}

/// Implements the traits for compound values whose parts have a fixed order.
macro_rules! ordered {
    ($($trait:ident::$method:ident($($name:ty)?))*) => {$(
        impl ser::$trait for Hasher {
            type Ok = u64;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $(_: $name,)?
                part: &T,
            ) -> Result<(), Error> {
                self.0 = part.serialize(*self)?;
                Ok(())
            }

            fn end(self) -> Hashed {
                Ok(self.0)
            }
        }
    )*};
}

ordered! {
    SerializeTuple::serialize_element()
    SerializeTupleStruct::serialize_field()
    SerializeTupleVariant::serialize_field()
    SerializeStruct::serialize_field(&'static str)
    SerializeStructVariant::serialize_field(&'static str)
}

/// A sequence or a map. The hashes of its entries are added, so their order has no influence.
struct Unordered {
    before: Hasher,
    /// The hash of the key whose value comes next.
    key: u64,
    sum: u64,
}

impl ser::SerializeSeq for Unordered {
    type Ok = u64;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let hash = value.serialize(Hasher(self.key))?;
        self.sum = self.sum.wrapping_add(hash);
        Ok(())
    }

    fn end(self) -> Hashed {
        self.before.serialize_u64(self.sum)
    }
}

impl ser::SerializeMap for Unordered {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = fingerprint(key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        ser::SerializeSeq::serialize_element(self, value)
    }

    fn end(self) -> Hashed {
        ser::SerializeSeq::end(self)
    }
}

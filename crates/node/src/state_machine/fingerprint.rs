//! A serde serializer that hashes a value. The hash verifies that a snapshot, a command or a reply
//! decodes to the original value, and that replicas have the same state.
//!
//! Comparing encoded bytes would be wrong in both directions. Equal values can encode differently,
//! because the iteration order of a `HashMap` or `HashSet` varies, so this hash ignores the order
//! of maps and sets. Different values can also encode identically, because CBOR writes `null`
//! for `None`, `Some(None)` and `Some(())` alike.
//!
//! Serde presents a set like a sequence, so only a collection that is [known](is_sequence) to have
//! an order is hashed in order. A wrong guess the other way would take sound replicas out of service.
//! The [check of a clone](strict_fingerprint) has the opposite safe side.

use std::any::type_name;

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

/// An odd factor, so that a product loses no bit.
const MIXER: u64 = 0x9E37_79B9_7F4A_7C15;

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

/// Hashes a state, with its sequences in order. Replicas exchange the result, so a change of it
/// needs a new `FINGERPRINT_VERSION` in the id of a build.
pub(super) fn fingerprint(value: &(impl Serialize + ?Sized)) -> Hashed {
    value.serialize(Hasher::<false> { hash: 0, depth: Depth::TOP, order: Order::OfSequences })
}

/// Hashes a state with every collection in order, except for hash tables. The result shows any change
/// of a clone. It may also differ for an equal state, which only makes a snapshot slower.
pub(super) fn strict_fingerprint(value: &(impl Serialize + ?Sized)) -> Hashed {
    value.serialize(Hasher::<false> { hash: 0, depth: Depth::TOP, order: Order::OfAllButTables })
}

/// Hashes a value without the order of any collection, so that a list which was filled from a
/// `HashMap` always has the same result.
pub(super) fn unordered_fingerprint(value: &(impl Serialize + ?Sized)) -> Hashed {
    value.serialize(Hasher::<false> { hash: 0, depth: Depth::TOP, order: Order::Ignored })
}

/// Hashes a command or a reply, which every write does twice. The result never leaves the process,
/// and only has to reveal a value that serde has misread, so numbers are mixed more cheaply.
pub(super) fn message_fingerprint(value: &impl Serialize) -> Hashed {
    value.serialize(Hasher::<true> { hash: 0, depth: Depth::TOP, order: Order::Ignored })
}

/// Returns whether `I` iterates over one of the standard library's sequences, or over a collection
/// that lends out a slice.
///
/// A state owns its values. So a list of references is a view that was made for the serializer,
/// possibly of a `HashMap`.
#[inline]
fn is_sequence<I: Iterator>() -> bool {
    const ITERATORS: [&str; 3] = [
        "core::slice::iter::Iter<",
        "alloc::collections::vec_deque::iter::Iter<",
        "alloc::collections::linked_list::Iter<",
    ];
    let element = ITERATORS.iter().find_map(|iterator| type_name::<I>().strip_prefix(iterator));
    element.is_some_and(|element| !element.contains('&'))
}

/// Returns whether `I` iterates over a hash table, whose order changes when it is decoded.
#[inline]
fn is_hash_table<I: Iterator>() -> bool {
    ["std::collections::hash::", "hashbrown::"]
        .iter()
        .any(|path| type_name::<I>().starts_with(path))
}

/// The collections whose order counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Ignored,
    OfSequences,
    OfAllButTables,
}

#[derive(Clone, Copy)]
struct Hasher<const IS_MESSAGE: bool> {
    /// The hash of what precedes a value, or of the parts of a compound value so far.
    hash: u64,
    depth: Depth,
    order: Order,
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
        let product = sum.wrapping_mul(MIXER);
        Self { hash: product ^ (product >> 29), ..self }
    }

    #[inline]
    fn descend(self) -> Result<Self, Error> {
        Ok(Self { depth: self.depth.descend()?, ..self })
    }

    /// Begins a collection that is not known to be a sequence.
    #[inline]
    fn entries(self, is_hash_table: bool) -> Result<Entries<IS_MESSAGE>, Error> {
        let is_ordered = !IS_MESSAGE && self.order == Order::OfAllButTables && !is_hash_table;
        // A sum of bytes has to count the zeros too.
        Ok(Entries { before: self.descend()?, key: IS_MESSAGE.into(), sum: 0, is_ordered })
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
    type SerializeSeq = Entries<IS_MESSAGE>;
    type SerializeMap = Entries<IS_MESSAGE>;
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
        self.entries(false)
    }

    #[inline]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Hashed {
        let mut items = items.into_iter();
        if IS_MESSAGE || self.order == Order::Ignored || !is_sequence::<I::IntoIter>() {
            let mut set = self.entries(is_hash_table::<I::IntoIter>())?;
            items.try_for_each(|item| ser::SerializeSeq::serialize_element(&mut set, &item))?;
            return ser::SerializeSeq::end(set);
        }

        // Chaining the hashes themselves would take a call of XXH3 for each byte of a `Vec<u8>`.
        let before = self.descend()?;
        let mut chain = 1_u64;
        for item in items {
            let hash = item.serialize(Self { hash: 0, ..before })?;
            chain = (chain.rotate_left(23) ^ hash).wrapping_mul(MIXER);
        }
        before.serialize_u64(chain)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self::SerializeMap, Error> {
        self.serialize_seq(length)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Hashed {
        let mut map = self.entries(is_hash_table::<I::IntoIter>())?;
        for (key, value) in entries {
            ser::SerializeMap::serialize_entry(&mut map, &key, &value)?;
        }
        ser::SerializeMap::end(map)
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

/// A set or a map. The hashes of its entries are added, so their order has no influence unless the
/// sum is mixed in between.
struct Entries<const IS_MESSAGE: bool> {
    before: Hasher<IS_MESSAGE>,
    /// The hash of the key whose value comes next.
    key: u64,
    sum: u64,
    is_ordered: bool,
}

impl<const IS_MESSAGE: bool> ser::SerializeSeq for Entries<IS_MESSAGE> {
    type Ok = u64;
    type Error = Error;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let hash = value.serialize(Hasher { hash: self.key, ..self.before })?;
        if !IS_MESSAGE && self.is_ordered {
            self.sum = self.sum.rotate_left(23).wrapping_mul(MIXER);
        }
        self.sum = self.sum.wrapping_add(hash);
        Ok(())
    }

    fn end(self) -> Hashed {
        self.before.serialize_u64(self.sum)
    }
}

impl<const IS_MESSAGE: bool> ser::SerializeMap for Entries<IS_MESSAGE> {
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

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet, LinkedList, VecDeque};

    use super::*;

    /// Returns whether the fingerprint of a collection depends on the order of its insertions.
    fn shows_order<T: Serialize>(collect: impl Fn(Vec<u8>) -> T) -> bool {
        let ascending = collect((0..100).collect());
        let descending = collect((0..100).rev().collect());
        assert_eq!(
            unordered_fingerprint(&ascending).unwrap(),
            unordered_fingerprint(&descending).unwrap()
        );
        assert_ne!(fingerprint(&ascending).unwrap(), fingerprint(&collect(vec![0])).unwrap());
        fingerprint(&ascending).unwrap() != fingerprint(&descending).unwrap()
    }

    #[test]
    fn the_order_of_a_sequence_counts_wherever_it_is_nested() {
        assert!(shows_order(|items| items));
        assert!(shows_order(Vec::into_boxed_slice));
        assert!(shows_order(VecDeque::from));
        assert!(shows_order(LinkedList::from_iter));
        assert!(shows_order(|items| serde_json::json!({ "queue": items })));
        assert!(shows_order(|items| HashMap::from([(1, Some(HashSet::from([items])))])));
    }

    #[test]
    fn a_strict_fingerprint_ignores_only_the_order_of_hash_tables() {
        struct Ring(Vec<u8>);

        impl Serialize for Ring {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_map(self.0.iter().map(|key| (key, ())))
            }
        }

        let ring = |items: [u8; 3]| strict_fingerprint(&Ring(items.into())).unwrap();
        assert_ne!(ring([1, 2, 3]), ring([2, 3, 1]));

        // Each table has its own random order.
        let tables = || {
            let map: HashMap<u8, _> =
                (0..100).map(|key| (key, HashSet::from([key, 7, 9]))).collect();
            strict_fingerprint(&map).unwrap()
        };
        assert_eq!(tables(), tables());
    }

    #[test]
    fn a_queue_has_the_same_fingerprint_wherever_its_buffer_wraps() {
        let mut wrapped = VecDeque::from([2, 3]);
        wrapped.push_front(1);
        assert_eq!(
            fingerprint(&wrapped).unwrap(),
            fingerprint(&VecDeque::from([1, 2, 3])).unwrap()
        );
    }

    #[test]
    fn the_order_of_a_set_a_map_or_an_unknown_collection_does_not_count() {
        /// Stands for the set of another crate.
        struct Unknown(Vec<u8>);

        impl Serialize for Unknown {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(self.0.iter().copied())
            }
        }

        /// A map that is written as a list of pairs, as for JSON.
        struct Pairs(HashMap<u8, ()>);

        impl Serialize for Pairs {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                Vec::from_iter(&self.0).serialize(serializer)
            }
        }

        let keys =
            |items: Vec<u8>| HashMap::<_, _>::from_iter(items.into_iter().map(|key| (key, ())));
        assert!(!shows_order(HashSet::<u8>::from_iter));
        assert!(!shows_order(BinaryHeap::from));
        assert!(!shows_order(|items| vec![BTreeMap::from([(1, keys(items))])]));
        assert!(!shows_order(Unknown));
        assert!(!shows_order(|items| Pairs(keys(items))));
    }
}

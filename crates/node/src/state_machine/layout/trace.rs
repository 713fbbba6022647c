//! Finds the shapes of a type by asking it to deserialize itself, as `serde-reflection` does.
//!
//! That crate builds whole values, so it needs a sample of each type that validates its input, and
//! a list of all enums. Here each attempt follows one path from the outermost type, notes what it
//! finds at the end, and gives up. A value is built only for the elements before the wanted one in
//! a tuple, because nothing else gets past them.

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use outrigger_replica::internals::catch_panic;
use serde::de::value::{Error, StrDeserializer};
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::{Part, Shape};

// LIMIT: a layout is sent between nodes, and is traced whenever a store opens.
const MAX_SHAPES: usize = 2048;
const MAX_ELEMENTS: usize = 32;
const MAX_ATTEMPTS: usize = 256;
const MAX_SAMPLE_DEPTH: usize = 8;

/// Values to try for a type that validates its input: ids, times, addresses and the like.
const SAMPLE_LENGTHS: [usize; 7] = [16, 32, 0, 8, 12, 20, 64];
const SAMPLE_STRINGS: [&str; 10] = [
    "1",
    "a",
    "2001-01-01T00:00:00Z",
    "2001-01-01T00:00:00",
    "2001-01-01",
    "a@example.com",
    "https://example.com/",
    "00000000-0000-0000-0000-000000000001",
    "1.0.0",
    "1s",
];

/// The name of a type that looks at the data to decide what it is.
const ANY: &str = "any";

pub(super) fn shapes<T: DeserializeOwned>() -> Vec<Shape> {
    explore(|tracer| drop(T::deserialize(tracer)))
}

/// Returns whether `T` looks at the data to decide what it is, as an untagged enum does.
pub(in crate::state_machine) fn is_self_describing<T: DeserializeOwned>() -> bool {
    let (found, _) = follow(|tracer| drop(T::deserialize(tracer)), &[]);
    found.is_some_and(|found| found.name == ANY)
}

type Root = fn(Tracer<'_>);

fn explore(root: Root) -> Vec<Shape> {
    let mut shapes = Vec::new();
    let mut known = BTreeMap::new();
    let mut unexplored = VecDeque::from_iter(follow(root, &[]).0.map(|found| (Vec::new(), found)));
    let mut next_index = 1;

    while let Some((path, found)) = unexplored.pop_front() {
        let mut parts = Vec::<Part>::new();
        let mut latest_identifier = None;

        for index in 0..found.parts {
            let path = [&path[..], &[index]].concat();
            let (inner, identifier) = follow(root, &path);
            let name = found.names.get(index).map(|name| (*name).to_owned());

            // Serde lists aliases among the names, so only the identifier shows the position.
            let previous = std::mem::replace(&mut latest_identifier, identifier);
            if let Some(part) =
                parts.last_mut().filter(|_| identifier.is_some() && identifier == previous)
            {
                part.names.extend(name);
                continue;
            }

            let shape = inner.and_then(|inner| match known.get(&inner) {
                Some(index) => Some(*index),
                None if next_index == MAX_SHAPES => None,
                None => {
                    if inner.visitor.is_some() {
                        known.insert(inner, next_index);
                    }
                    unexplored.push_back((path, inner));
                    next_index += 1;
                    Some(next_index - 1)
                }
            });
            parts.push(Part { names: Vec::from_iter(name), shape });
        }
        shapes.push(Shape { name: found.name.to_owned(), is_newtype: found.is_newtype, parts });
    }
    shapes
}

/// Returns the type at the end of a path, and the identifier of the last step if that has a name.
fn follow(root: Root, path: &[usize]) -> (Option<Found>, Option<u64>) {
    let attempt = Attempt::default();
    for _ in 0..MAX_ATTEMPTS {
        // A type may panic on a sample that it does not accept.
        catch_panic(|| root(Tracer { attempt: &attempt, goal: Goal::Follow(path) })).ok();
        if attempt.found.get().is_some() || !attempt.advance() {
            break;
        }
    }
    (attempt.found.get(), attempt.identifier.get())
}

/// What a type has told its deserializer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Found {
    /// The types of its visitor and its value, which identify it. `None` for the contents of a
    /// variant, because the visitors of all variants have the same name.
    visitor: Option<[&'static str; 2]>,
    name: &'static str,
    names: &'static [&'static str],
    parts: usize,
    is_newtype: bool,
}

impl Found {
    fn of<'de, V: Visitor<'de>>(name: &'static str, parts: usize) -> Self {
        let visitor = Some([type_name::<V>(), type_name::<V::Value>()]);
        Self { visitor, name, parts: parts.min(MAX_ELEMENTS), ..Self::default() }
    }

    const fn with_names(self, names: &'static [&'static str]) -> Self {
        Self { names, parts: names.len(), ..self }
    }
}

#[derive(Default)]
struct Attempt {
    found: Cell<Option<Found>>,
    identifier: Cell<Option<u64>>,
    /// For each sample so far, the index of the chosen one and the number of alternatives.
    choices: RefCell<Vec<(usize, usize)>>,
    choices_made: Cell<usize>,
}

impl Attempt {
    fn choose<T: Copy>(&self, alternatives: &[T]) -> Result<T, Error> {
        let mut choices = self.choices.borrow_mut();
        let number = self.choices_made.replace(self.choices_made.get() + 1);
        if number == choices.len() {
            choices.push((0, alternatives.len()));
        }

        let chosen = choices.get(number).and_then(|(index, _)| alternatives.get(*index));
        chosen.copied().ok_or_else(stop)
    }

    /// Prepares to try the next alternative for the latest sample, which is most likely the one that
    /// was refused. Returns `false` if none is left.
    fn advance(&self) -> bool {
        let mut choices = self.choices.borrow_mut();
        choices.truncate(self.choices_made.take());
        while let Some((index, alternatives)) = choices.pop() {
            if index + 1 < alternatives {
                choices.push((index + 1, alternatives));
                return true;
            }
        }
        false
    }
}

#[derive(Clone, Copy)]
struct Tracer<'a> {
    attempt: &'a Attempt,
    goal: Goal<'a>,
}

#[derive(Clone, Copy)]
enum Goal<'a> {
    /// Go through the parts with these indexes.
    Follow(&'a [usize]),
    /// Build a value, at this depth.
    Sample(usize),
}

/// The parts of one compound value, as they are offered to its visitor.
struct Parts<'a> {
    inner: Tracer<'a>,
    /// The index of the part to follow; `None` in a sample.
    wanted: Option<usize>,
    names: &'static [&'static str],
    /// The number of elements that a sequence has left.
    elements: usize,
}

fn stop() -> Error {
    de::Error::custom("the attempt has ended")
}

impl<'a> Tracer<'a> {
    /// Notes the type if the path ends here, and otherwise returns its parts.
    fn enter(self, found: Found, elements: usize) -> Result<Parts<'a>, Error> {
        let (goal, wanted) = match self.goal {
            Goal::Follow([]) => {
                self.attempt.found.set(Some(found));
                return Err(stop());
            }
            Goal::Follow([wanted, rest @ ..]) => (Goal::Follow(rest), Some(*wanted)),
            Goal::Sample(MAX_SAMPLE_DEPTH) => return Err(stop()),
            Goal::Sample(depth) => (Goal::Sample(depth + 1), None),
        };
        Ok(Parts { inner: Self { goal, ..self }, wanted, names: found.names, elements })
    }

    /// Notes a type without parts if the path ends here, and otherwise chooses a sample of it.
    fn scalar<T: Copy>(self, name: &'static str, samples: &[T]) -> Result<T, Error> {
        self.enter(Found { visitor: Some([name; 2]), name, ..Found::default() }, 0)?;
        self.attempt.choose(samples)
    }

    const fn sample(self) -> Self {
        Self { goal: Goal::Sample(0), ..self }
    }

    fn visit_struct<'de, V: Visitor<'de>>(
        self,
        found: Found,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let parts = self.enter(found, found.names.len())?;
        if parts.wanted.is_some() { visitor.visit_map(parts) } else { visitor.visit_seq(parts) }
    }
}

macro_rules! scalars {
    ($($method:ident => $visit:ident($name:literal, $samples:expr);)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.scalar($name, &$samples)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    scalars! {
        deserialize_bool => visit_bool("bool", [false]);
        deserialize_char => visit_char("char", ['a']);
        deserialize_i8 => visit_i8("i8", [1, 0]);
        deserialize_i16 => visit_i16("i16", [1, 0]);
        deserialize_i32 => visit_i32("i32", [1, 0]);
        deserialize_i64 => visit_i64("i64", [1, 0]);
        deserialize_i128 => visit_i128("i128", [1, 0]);
        deserialize_u8 => visit_u8("u8", [1, 0]);
        deserialize_u16 => visit_u16("u16", [1, 0]);
        deserialize_u32 => visit_u32("u32", [1, 0]);
        deserialize_u64 => visit_u64("u64", [1, 0]);
        deserialize_u128 => visit_u128("u128", [1, 0]);
        deserialize_f32 => visit_f32("f32", [1.0]);
        deserialize_f64 => visit_f64("f64", [1.0]);
        deserialize_str => visit_str("string", SAMPLE_STRINGS);
        deserialize_string => visit_str("string", SAMPLE_STRINGS);
        deserialize_identifier => visit_str("string", ["a"]);
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.scalar(ANY, &[()])?;
        visitor.visit_unit()
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(&vec![1; self.scalar("bytes", &SAMPLE_LENGTHS)?])
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_unit_struct("()", visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.scalar(name, &[()])?;
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let parts = self.enter(Found::of::<V>("option", 1), 0)?;
        if parts.wanted.is_some() { visitor.visit_some(parts.inner) } else { visitor.visit_none() }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let found = Found { is_newtype: true, ..Found::of::<V>(name, 1) };
        visitor.visit_newtype_struct(self.enter(found, 0)?.inner)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let elements = match self.goal {
            Goal::Follow(_) => 1,
            Goal::Sample(_) => self.attempt.choose(&[0, 1])?,
        };
        visitor.visit_seq(self.enter(Found::of::<V>("sequence", 1), elements)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple_struct("tuple", len, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.enter(Found::of::<V>(name, len), len)?)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.enter(Found::of::<V>("map", 2), 0)?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.visit_struct(Found::of::<V>(name, 0).with_names(fields), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.enter(Found::of::<V>(name, 0).with_names(variants), 0)?)
    }
}

impl Parts<'_> {
    /// Offers the name of a field or a variant.
    fn identify<'de, S: DeserializeSeed<'de>>(
        &self,
        name: &str,
        seed: S,
    ) -> Result<S::Value, Error> {
        let identifier = seed.deserialize(StrDeserializer::new(name))?;

        // A derived identifier is an enum, with one variant for all aliases of a field.
        if let Goal::Follow([]) = self.inner.goal {
            let mut hasher = DefaultHasher::new();
            std::mem::discriminant(&identifier).hash(&mut hasher);
            self.inner.attempt.identifier.set(Some(hasher.finish()));
        }
        Ok(identifier)
    }
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(left) = self.elements.checked_sub(1) else { return Ok(None) };
        self.elements = left;

        let tracer = match &mut self.wanted {
            Some(before @ 1..) => {
                *before -= 1;
                self.inner.sample()
            }
            _ => self.inner,
        };
        seed.deserialize(tracer).map(Some)
    }
}

/// The fields of a struct, or else the key and the value of a map.
impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(wanted) = self.wanted.take() else { return Ok(None) };
        match self.names.get(wanted) {
            Some(name) => self.identify(name, seed).map(Some),
            None => seed
                .deserialize(if wanted == 0 { self.inner } else { self.inner.sample() })
                .map(Some),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.inner)
    }

    /// Reaches the value of a map without building a key.
    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Error> {
        match self.wanted {
            None => return Ok(None),
            Some(1) if self.names.is_empty() => drop(self.next_value_seed(value)?),
            Some(_) => drop(self.next_key_seed(key)?),
        }
        Err(stop())
    }
}

impl<'de, 'a> EnumAccess<'de> for Parts<'a> {
    type Error = Error;
    type Variant = Variant<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Variant<'a>), Error> {
        let name = match self.wanted {
            Some(wanted) => *self.names.get(wanted).ok_or_else(stop)?,
            None => self.inner.attempt.choose(self.names)?,
        };
        Ok((self.identify(name, seed)?, Variant { inner: self.inner, name }))
    }
}

struct Variant<'a> {
    inner: Tracer<'a>,
    name: &'static str,
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.inner.scalar("()", &[()])
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.inner)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        let found = Found { visitor: None, ..Found::of::<V>(self.name, len) };
        visitor.visit_seq(self.inner.enter(found, len)?)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let found = Found { name: self.name, ..Found::default() };
        self.inner.visit_struct(found.with_names(fields), visitor)
    }
}

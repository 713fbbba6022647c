//! A deserializer that refuses to skip a part of a state or of a command, or to recurse too deeply.
//!
//! Serde skips a field that a struct does not know, and gives a missing one its default. A program
//! that reads a snapshot with a renamed field would therefore lose the field without an error.
//! `#[serde(deny_unknown_fields)]` prevents that, but only for the structs that remember to have
//! it, and it also refuses a new field that is still empty.
//!
//! Serde skips a value through `deserialize_ignored_any`, so [`Checked`] intercepts that call. The
//! rest of this file only passes the wrapper on to every nested value.

use std::cell::{Cell, RefCell};
use std::fmt::{self, Formatter};

use serde::Deserializer;
use serde::de::value::SeqDeserializer;
use serde::de::{
    self, Deserialize, DeserializeSeed, EnumAccess, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::byte_runs::{self, ByteVec};
use super::depth::Depth;

/// What to do with a field that the type does not know.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum UnknownFields {
    /// Refuse it, unless its value is empty or zero.
    Refuse,
    /// Refuse it, unless it is `None`. In a command, even `Some(false)` tells `apply` something.
    RefuseUnlessNull,
    Skip,
}

/// The state of one pass over the encoded data.
pub(super) struct Pass {
    /// `None` for postcard, which has no names, and whose tuples do not know their length.
    unknown_fields: Option<UnknownFields>,
    limits_depth: bool,
    /// A value is skipped right after the name of its field was read.
    latest_name: RefCell<String>,
    /// The number of names that were read in the innermost map.
    names_read: Cell<u64>,
    has_buffered: Cell<bool>,
    has_buffered_run: Cell<bool>,
}

impl Pass {
    /// Prepares a pass over what was accepted before, and so must never be refused for its depth.
    pub(super) const fn new(unknown_fields: Option<UnknownFields>) -> Self {
        Self {
            unknown_fields,
            limits_depth: false,
            latest_name: RefCell::new(String::new()),
            names_read: Cell::new(0),
            has_buffered: Cell::new(false),
            has_buffered_run: Cell::new(false),
        }
    }

    pub(super) const fn with_depth_limit(mut self) -> Self {
        self.limits_depth = true;
        self
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        &self,
        deserializer: D,
    ) -> Result<T, D::Error> {
        T::deserialize(
            Scope { pass: self, owner: "", depth: Depth::TOP, takes_any: false }.wrap(deserializer),
        )
    }

    /// Returns whether serde may have copied a part of the data, as it does for `flatten`, `tag`
    /// and `untagged`. It decodes that copy by itself, so this pass has not seen what it skipped.
    pub(super) const fn has_buffered(&self) -> bool {
        self.has_buffered.get()
    }

    /// Returns whether such a part has had a [run](byte_runs), which older releases cannot read there.
    pub(super) const fn has_buffered_run(&self) -> bool {
        self.has_buffered_run.get()
    }
}

#[derive(Clone, Copy)]
struct Scope<'a> {
    pass: &'a Pass,
    /// The name of the innermost struct or enum.
    owner: &'static str,
    depth: Depth,
    /// Whether the reader has asked for any value, so that an enum can only be a tagged value.
    takes_any: bool,
}

impl<'a> Scope<'a> {
    const fn wrap<T>(self, inner: T) -> Checked<'a, T> {
        Checked { inner, scope: self }
    }

    const fn inside(self, owner: &'static str) -> Self {
        Self { owner, takes_any: false, ..self }
    }

    #[inline]
    fn descend<E: de::Error>(self) -> Result<Self, E> {
        if !self.pass.limits_depth {
            return Ok(self);
        }
        Ok(Self { depth: self.depth.descend().map_err(E::custom)?, ..self })
    }
}

/// Wraps a deserializer, or any of the visitors, seeds and accessors through which it reaches
/// nested values.
struct Checked<'a, T> {
    inner: T,
    scope: Scope<'a>,
}

macro_rules! forward_deserialize {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(
            self,
            $($argument: $type,)*
            visitor: V,
        ) -> Result<V::Value, D::Error> {
            self.inner.$method($($argument,)* self.scope.wrap(visitor))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Checked<'_, D> {
    type Error = D::Error;

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let Scope { pass, owner, .. } = self.scope;
        let tag = (pass.names_read.get() == 1).then_some(owner);
        let rule = pass.unknown_fields.unwrap_or(UnknownFields::Skip);

        if rule == UnknownFields::Skip {
            self.inner.deserialize_ignored_any(IgnoredAny)?;
        } else if !self.inner.deserialize_any(IsEmpty { tag, rule })? {
            let name = pass.latest_name.borrow();
            return Err(de::Error::custom(format_args!(
                "`{owner}` has no field `{name}`, whose value would be lost"
            )));
        }
        visitor.visit_unit()
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        // A JSON value keeps all that it reads.
        let reader = std::any::type_name::<V::Value>();
        if !reader.starts_with("serde_json::") {
            self.scope.pass.has_buffered.set(true);
        }

        // A CBOR value keeps tags too.
        let scope = Scope { takes_any: !reader.starts_with("ciborium::"), ..self.scope };
        self.inner.deserialize_any(scope.wrap(visitor))
    }

    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        // Serde reads a `Vec<u8>` one byte at a time, although it is written like a byte string.
        let mut value: Option<V::Value> = None;
        if let Ok(bytes) = castaway::cast!(&mut value, &mut Option<Vec<u8>>)
            && is_serdes_own::<V>()
        {
            *bytes = Some(match self.scope.pass.unknown_fields {
                None => <&[u8]>::deserialize(self.inner)?.to_vec(),
                Some(_) => self.inner.deserialize_byte_buf(ByteVec)?,
            });
            return value.ok_or_else(|| de::Error::custom("a byte string has vanished"));
        }
        self.inner.deserialize_seq(self.scope.wrap(visitor))
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let pass = self.scope.pass;
        pass.names_read.update(|count| count + 1);
        self.inner.deserialize_identifier(Name { inner: visitor, pass })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_struct(name, fields, self.scope.inside(name).wrap(visitor))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_enum(name, variants, self.scope.inside(name).wrap(visitor))
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }

    forward_deserialize! {
        deserialize_bool(); deserialize_char(); deserialize_unit();
        deserialize_i8(); deserialize_i16(); deserialize_i32(); deserialize_i64();
        deserialize_u8(); deserialize_u16(); deserialize_u32(); deserialize_u64();
        deserialize_i128(); deserialize_u128(); deserialize_f32(); deserialize_f64();
        deserialize_str(); deserialize_string(); deserialize_bytes(); deserialize_byte_buf();
        deserialize_option(); deserialize_map();
        deserialize_unit_struct(name: &'static str);
        deserialize_newtype_struct(name: &'static str);
        deserialize_tuple(len: usize);
        deserialize_tuple_struct(name: &'static str, len: usize);
    }
}

/// Returns whether serde itself defines a visitor. Another one may build its value from any elements.
fn is_serdes_own<V>() -> bool {
    let name = std::any::type_name::<V>();
    name.starts_with("serde_core::") || name.starts_with("serde::")
}

macro_rules! forward_visit {
    ($($method:ident($($value:ident: $type:ty)?);)*) => {$(
        fn $method<E: de::Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Checked<'_, V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_none<E: de::Error>(self) -> Result<V::Value, E> {
        // CBOR has one `null` for `None` and `()`. From its copy of a part, serde reads a unit as
        // either of them, but a `None` only as that.
        if self.scope.takes_any && is_serdes_own::<V>() {
            return self.inner.visit_unit();
        }
        self.inner.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(self.scope.descend()?.wrap(value))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, value: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(self.scope.descend()?.wrap(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<V::Value, A::Error> {
        let scope = self.scope.descend()?;
        if scope.pass.unknown_fields.is_none() {
            return self.inner.visit_seq(scope.wrap(elements));
        }
        let value = self.inner.visit_seq(scope.wrap(&mut elements))?;

        // The decoder would take the rest of a longer tuple for the values that follow it.
        match elements.size_hint() {
            Some(left @ 1..) => Err(de::Error::custom(format_args!(
                "a tuple or an array in `{}` has {left} more elements than its type",
                self.scope.owner
            ))),
            _ => Ok(value),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        let names_read = &self.scope.pass.names_read;
        let in_outer_map = names_read.replace(0);
        let value = self.inner.visit_map(self.scope.descend()?.wrap(entries));
        names_read.set(in_outer_map);
        value
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        if self.scope.takes_any {
            self.scope.pass.has_buffered_run.set(true);
            let bytes = byte_runs::from_tagged(variant)?;
            return self.inner.visit_seq(SeqDeserializer::new(bytes.iter().copied()));
        }
        self.inner.visit_enum(self.scope.wrap(variant))
    }

    forward_visit! {
        visit_unit(); visit_bool(value: bool); visit_char(value: char);
        visit_i8(value: i8); visit_i16(value: i16); visit_i32(value: i32); visit_i64(value: i64);
        visit_u8(value: u8); visit_u16(value: u16); visit_u32(value: u32); visit_u64(value: u64);
        visit_i128(value: i128); visit_u128(value: u128);
        visit_f32(value: f32); visit_f64(value: f64);
        visit_str(value: &str); visit_borrowed_str(value: &'de str); visit_string(value: String);
        visit_bytes(value: &[u8]); visit_borrowed_bytes(value: &'de [u8]);
        visit_byte_buf(value: Vec<u8>);
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Checked<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(self.scope.wrap(value))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Checked<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.scope.wrap(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Checked<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(self.scope.wrap(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.scope.wrap(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, 'a, A: EnumAccess<'de>> EnumAccess<'de> for Checked<'a, A> {
    type Error = A::Error;
    type Variant = Checked<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let (name, variant) = self.inner.variant_seed(seed)?;
        Ok((name, self.scope.wrap(variant)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Checked<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        // The other kinds of variants descend in their visitors.
        self.inner.newtype_variant_seed(self.scope.descend()?.wrap(seed))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        self.inner.tuple_variant(len, self.scope.wrap(visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.inner.struct_variant(fields, self.scope.wrap(visitor))
    }
}

/// Remembers the name of a field. The CBOR decoder passes names only as text or as bytes.
struct Name<'a, V> {
    inner: V,
    pass: &'a Pass,
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Name<'_, V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<V::Value, E> {
        name.clone_into(&mut self.pass.latest_name.borrow_mut());
        self.inner.visit_str(name)
    }

    fn visit_bytes<E: de::Error>(self, name: &[u8]) -> Result<V::Value, E> {
        self.pass.latest_name.replace(String::from_utf8_lossy(name).into_owned());
        self.inner.visit_bytes(name)
    }
}

/// Finds out whether a value is empty or zero. It may stop in the middle of one that is not.
///
/// A struct of zeros is not empty, because in CBOR it looks like a map whose keys are the state.
struct IsEmpty {
    /// `#[serde(tag = "...")]` on a struct writes the struct's name into a first field, which it
    /// never reads.
    tag: Option<&'static str>,
    rule: UnknownFields,
}

impl IsEmpty {
    fn accepts_defaults(&self) -> bool {
        self.rule != UnknownFields::RefuseUnlessNull
    }
}

macro_rules! is_default {
    ($($method:ident($type:ty);)*) => {$(
        fn $method<E: de::Error>(self, value: $type) -> Result<bool, E> {
            Ok(self.accepts_defaults() && value == <$type>::default())
        }
    )*};
}

impl<'de> Visitor<'de> for IsEmpty {
    type Value = bool;

    fn expecting(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str("any value")
    }

    fn visit_none<E: de::Error>(self) -> Result<bool, E> {
        Ok(true)
    }

    fn visit_unit<E: de::Error>(self) -> Result<bool, E> {
        Ok(true)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<bool, E> {
        Ok((self.accepts_defaults() && value.is_empty()) || self.tag == Some(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<bool, A::Error> {
        Ok(self.accepts_defaults() && elements.next_element::<IgnoredAny>()?.is_none())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<bool, A::Error> {
        Ok(self.accepts_defaults() && entries.next_key::<IgnoredAny>()?.is_none())
    }

    /// The CBOR decoder presents a tagged value as an enum.
    fn visit_enum<A: EnumAccess<'de>>(self, _: A) -> Result<bool, A::Error> {
        Ok(false)
    }

    is_default! {
        visit_bool(bool); visit_f64(f64); visit_bytes(&[u8]);
        visit_i64(i64); visit_u64(u64); visit_i128(i128); visit_u128(u128);
    }
}

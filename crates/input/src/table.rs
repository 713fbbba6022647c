//! Tables of keys, each of which is defined once: as a field in a [`table!`](crate::table!) block.
//!
//! The field's type, default, range and doc comment give the parser, the checks, the help and the
//! reference. Serde's derive cannot do that, because it exposes neither comments nor defaults. Its
//! `flatten` also buffers values, so that their errors lose their lines.

use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Bound::Included;
use std::ops::RangeBounds;

use serde::de::{self, DeserializeSeed, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::error::{InvalidKey, ValueError};
use crate::format::Format;

/// The lowest similarity, from 0 to 1, at which a name is suggested.
const SIMILAR: f64 = 0.7;

/// Defines a struct whose fields are the keys of a file, and implements [`Table`] and `Deserialize`.
///
/// ```text
/// table! {
///     pub struct Name in "prefix." {           // the prefix is for a table inside another one
///         /// The description.
///         #[key = "other_name"]
///         pub field: Type as Format = default, in range;   // all but the type is optional
///     }
///     flatten { pub more: OtherTable = default; }          // takes all other keys
///     skip { not_a_key: Type; }
/// }
/// ```
///
/// A key without a default is required, unless it is an `Option`.
#[macro_export]
macro_rules! table {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident $(in $prefix:literal)? {$(
            $(#[doc = $doc:literal])+
            $(#[cfg($cfg:meta)])?
            $(#[serde($($serde:tt)*)])?
            $(#[key = $key:literal])?
            $field_visibility:vis $field:ident: $kind:ty $(as $format:ty)?
                $(= $default:expr)? $(, in $range:expr)?;
        )*}
        $(flatten {
            $(#[$rest_attribute:meta])*
            $rest_visibility:vis $rest:ident: $rest_kind:ty = $rest_default:expr;
        })?
        $(skip {$($skipped_visibility:vis $skipped:ident: $skipped_kind:ty;)*})?
    ) => {
        $(#[$attribute])*
        $visibility struct $name {
            $(
                $(#[doc = $doc])+
                $(#[cfg($cfg)])?
                $(#[serde($($serde)*)])?
                $field_visibility $field: $kind,
            )*
            $($(#[$rest_attribute])* $rest_visibility $rest: $rest_kind,)?
            $($($skipped_visibility $skipped: $skipped_kind,)*)?
        }

        #[doc(hidden)]
        impl $crate::Table for $name {
            const PREFIX: &'static str = concat!($($prefix)?);

            fn keys() -> Vec<$crate::Key> {
                let own = [$(
                    $(#[cfg($cfg)])?
                    $crate::Key::new::<$crate::first!(type $($format,)? $kind,)>(
                        $crate::first!($($key,)? stringify!($field),),
                        concat!($($doc),+),
                        $crate::first!($(Some(&$default),)? None,),
                    ),
                )*];
                own.into_iter()$(.chain(<$rest_kind as $crate::Table>::keys()))?.collect()
            }

            fn defaults() -> Self {
                Self {
                    $(
                        $(#[cfg($cfg)])?
                        $field: $crate::first!($($default,)? Default::default(),),
                    )*
                    $($rest: $rest_default,)?
                    $($($skipped: Default::default(),)*)?
                }
            }

            fn read_key<'de, M: $crate::serde::de::MapAccess<'de>>(
                &mut self,
                key: &str,
                map: &mut M,
            ) -> ::core::result::Result<(), M::Error> {
                $(
                    $(#[cfg($cfg)])?
                    if key == $crate::first!($($key,)? stringify!($field),) {
                        self.$field = $crate::read_value::<$crate::first!(type $($format,)? $kind,), M>(
                            map,
                            &format!("{}{key}", Self::PREFIX),
                            $crate::first!(
                                $(&|value| $crate::Key::within::<$kind>(value, &($range)),)?
                                &|_| Ok(()),
                            ),
                        )?;
                        return Ok(());
                    }
                )*
                $crate::first!(
                    $($crate::Table::read_key(&mut self.$rest, key, map),)?
                    Err($crate::serde::de::Error::unknown_field(key, &[])),
                )
            }

            fn check_values(&self) -> ::core::result::Result<(), $crate::InvalidKey> {
                $(
                    $(#[cfg($cfg)])?
                    $crate::check_value::<$crate::first!(type $($format,)? $kind,)>(
                        &self.$field,
                        &format!("{}{}", Self::PREFIX, $crate::first!($($key,)? stringify!($field),)),
                        $crate::first!(
                            $(&|value| $crate::Key::within::<$kind>(value, &($range)),)?
                            &|_| Ok(()),
                        ),
                    )?;
                )*
                $($crate::Table::check_values(&self.$rest)?;)?
                Ok(())
            }
        }

        impl<'de> $crate::serde::Deserialize<'de> for $name {
            fn deserialize<D>(input: D) -> ::core::result::Result<Self, D::Error>
            where
                D: $crate::serde::Deserializer<'de>,
            {
                $crate::read_table(input)
            }
        }

        #[doc(hidden)]
        impl $crate::Format for $name {
            type Value = Self;

            fn unit() -> String {
                "table".to_owned()
            }

            fn read<'de, D>(input: D) -> ::core::result::Result<Self, D::Error>
            where
                D: $crate::serde::Deserializer<'de>,
            {
                $crate::read_table(input)
            }

            fn show(_: &Self) -> String {
                "{}".to_owned()
            }

            fn inner_keys() -> Vec<$crate::Key> {
                <Self as $crate::Table>::keys()
            }
        }
    };
}

/// Expands to the first of its arguments, so that [`table!`] can give an optional part a fallback.
#[doc(hidden)]
#[macro_export]
macro_rules! first {
    (type $first:ty, $($others:ty,)*) => {
        $first
    };
    ($first:expr, $($others:expr,)*) => {
        $first
    };
}

/// A struct whose fields are keys.
pub trait Table: Sized {
    /// What precedes the names of the keys in messages: empty, or the name of the table and a dot.
    const PREFIX: &'static str = "";

    /// Describes the keys.
    fn keys() -> Vec<Key>;

    /// Returns the table of an empty file. A required key has the default of its type.
    fn defaults() -> Self;

    /// Reads the value of one of the [`Self::keys`].
    ///
    /// # Errors
    /// The value is invalid. The message begins with the key.
    fn read_key<'de, M: MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<(), M::Error>;

    /// Checks values that a program has set, as those of a file are checked.
    ///
    /// # Errors
    /// The first invalid one.
    fn check_values(&self) -> Result<(), InvalidKey>;
}

/// The description of a key.
#[derive(Clone, Debug)]
pub struct Key {
    /// Its name.
    pub name: String,
    /// What its value looks like.
    pub unit: String,
    /// Its default as a file would have it, or `none`. A required key has no default.
    pub default: Option<String>,
    /// Its description.
    pub meaning: &'static str,
    /// The keys inside its value, if that is a table or a list of tables.
    pub inner: Vec<Self>,
}

impl Key {
    #[doc(hidden)]
    pub fn new<F: Format>(name: &str, meaning: &'static str, default: Option<&F::Value>) -> Self {
        let absent = F::IS_OPTIONAL.then(|| "none".to_owned());
        Self {
            name: name.to_owned(),
            unit: F::unit(),
            default: default.map(F::show).or(absent),
            meaning: meaning.trim(),
            inner: F::inner_keys(),
        }
    }

    #[doc(hidden)]
    pub fn within<F: Format<Value: PartialOrd>>(
        value: &F::Value,
        range: &impl RangeBounds<F::Value>,
    ) -> Result<(), ValueError> {
        let show = |value| F::show(value).replace('"', "");
        let cause = match (range.start_bound(), range.end_bound()) {
            _ if range.contains(value) => return Ok(()),
            (Included(least), Included(most)) => {
                format!("is not between {} and {}", show(least), show(most))
            }
            (Included(least), _) => format!("is less than {}", show(least)),
            _ => "is too large".to_owned(),
        };
        Err(ValueError::new(format_args!("{} {cause}", show(value))))
    }

    /// Replaces each table by its keys, under names such as `host.addresses`.
    #[must_use]
    pub fn flatten(keys: Vec<Self>) -> Vec<Self> {
        let mut flat = Vec::new();
        for key in keys {
            if key.inner.is_empty() {
                flat.push(key);
                continue;
            }

            for inner in Self::flatten(key.inner) {
                let name = format!("{}.{}", key.name, inner.name);
                // A key that an optional table requires is optional in the file.
                flat.push(Self { name, default: inner.default.or(key.default.clone()), ..inner });
            }
        }
        flat
    }
}

/// Returns the description of the keys for a command's help.
#[must_use]
pub fn key_help(keys: Vec<Key>) -> String {
    let mut help = "Keys of the configuration, in TOML:\n".to_owned();
    for Key { name, unit, default, meaning, .. } in Key::flatten(keys) {
        let default = default.map_or("must be given".to_owned(), |text| format!("default {text}"));
        help += &format!("  {name} ({unit}; {default})\n      {meaning}\n");
    }
    help
}

/// Returns the rows that describe the keys in a Markdown table: name, value, default and meaning.
#[must_use]
pub fn key_table(keys: Vec<Key>) -> String {
    let mut rows = String::new();
    for Key { name, unit, default, meaning, .. } in Key::flatten(keys) {
        let default = default.map_or("must be given".to_owned(), |text| format!("`{text}`"));
        rows += &format!("| `{name}` | {unit} | {default} | {meaning} |\n");
    }
    rows
}

/// Returns the most similar name, if one is similar enough.
pub fn closest<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let scored = names.into_iter().map(|known| (strsim::jaro_winkler(name, known), known));
    let (similarity, best) = scored.max_by(|(left, _), (right, _)| left.total_cmp(right))?;
    (similarity >= SIMILAR).then_some(best)
}

/// A check of one key, beyond that of its format.
type Limit<'a, F> = &'a dyn Fn(&<F as Format>::Value) -> Result<(), ValueError>;

#[doc(hidden)]
pub fn check_value<F: Format>(
    value: &F::Value,
    name: &str,
    limit: Limit<'_, F>,
) -> Result<(), InvalidKey> {
    F::check(value).and_then(|()| limit(value)).map_err(|cause| InvalidKey::new(name, cause))
}

#[doc(hidden)]
pub fn read_value<'de, F: Format, M: MapAccess<'de>>(
    map: &mut M,
    name: &str,
    limit: Limit<'_, F>,
) -> Result<F::Value, M::Error> {
    map.next_value_seed(ValueSeed::<F> { name, limit })
}

/// The errors arise inside the seeds, because that is where a deserializer adds their position.
struct ValueSeed<'a, F: Format> {
    name: &'a str,
    limit: Limit<'a, F>,
}

impl<'de, F: Format> DeserializeSeed<'de> for ValueSeed<'_, F> {
    type Value = F::Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<F::Value, D::Error> {
        let value = F::read(input).map_err(|error| {
            // An inner table has named its key already, and a new error would lose that key's line.
            if !F::inner_keys().is_empty() {
                return error;
            }
            de::Error::custom(format_args!("{}: {}", self.name, error.to_string().trim_end()))
        })?;

        check_value::<F>(&value, self.name, self.limit).map_err(de::Error::custom)?;
        Ok(value)
    }
}

struct KeySeed<'a> {
    prefix: &'static str,
    known: &'a [Key],
}

impl<'de> DeserializeSeed<'de> for KeySeed<'_> {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<String, D::Error> {
        let key = String::deserialize(input)?;
        let names = self.known.iter().map(|known| known.name.as_str());
        if names.clone().any(|name| name == key) {
            return Ok(key);
        }

        let prefix = self.prefix;
        let hint = match closest(&key, names.clone()) {
            Some(closest) => format!("did you mean {prefix}{closest}?"),
            None => format!("the keys are {}", names.collect::<Vec<_>>().join(", ")),
        };
        Err(de::Error::custom(format_args!("unknown key {prefix}{}; {hint}", key.escape_debug())))
    }
}

#[doc(hidden)]
pub fn read_table<'de, T: Table, D: Deserializer<'de>>(input: D) -> Result<T, D::Error> {
    input.deserialize_map(TableVisitor(PhantomData))
}

struct TableVisitor<T>(PhantomData<T>);

impl<'de, T: Table> Visitor<'de> for TableVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match T::PREFIX.strip_suffix('.') {
            Some(name) => write!(f, "a table with the keys of `{name}`"),
            None => f.write_str("a table of keys"),
        }
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<T, M::Error> {
        let known = T::keys();
        let mut table = T::defaults();
        let mut seen = BTreeSet::new();
        while let Some(key) = map.next_key_seed(KeySeed { prefix: T::PREFIX, known: &known })? {
            table.read_key(&key, &mut map)?;
            if let Some(key) = seen.replace(key) {
                return Err(de::Error::custom(format_args!("{}{key} is given twice", T::PREFIX)));
            }
        }

        match known.iter().find(|key| key.default.is_none() && !seen.contains(&key.name)) {
            Some(Key { name, .. }) => {
                let place = T::PREFIX.replace('.', ": ");
                Err(de::Error::custom(format_args!("{place}missing field `{name}`")))
            }
            None => Ok(table),
        }
    }
}

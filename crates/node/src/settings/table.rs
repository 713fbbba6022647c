//! Access to settings by name, derived from their typed definition by [`settings!`].
//!
//! [`settings!`]: crate::settings!

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use outrigger_input::{Key, closest};
use serde::de::{self, DeserializeSeed};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{SettingError, SettingValue};

/// Defines a struct of settings. Each field has its documentation, its type, its default and
/// optionally its range; files, commands, help and the reference are derived from these.
///
/// Unless some page gives a reason to change a setting, its documentation begins with `Advanced:`,
/// which keeps it outside the compatibility promise.
#[doc(hidden)]
#[macro_export]
macro_rules! settings {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident {$(
            $(#[doc = $doc:literal])+
            $field:ident: $kind:ty = $default:expr $(, in $range:expr)?;
        )*}
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub struct $name {$(
            $(#[doc = $doc])+
            #[doc = concat!("\nDefault: `", stringify!($default), "`.")]
            pub $field: $kind,
        )*}

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }

        #[doc(hidden)]
        impl $crate::internals::settings::Settings for $name {
            fn table() -> Vec<$crate::internals::settings::Setting> {
                vec![$(
                    $crate::internals::settings::Setting::new::<$kind>(
                        stringify!($field),
                        concat!($($doc),+).trim_ascii(),
                        &$default,
                    )$(.within::<$kind>(&($range)))?
                ),*]
            }

            fn numbers(&self) -> Vec<u64> {
                vec![$($crate::internals::settings::SettingValue::to_number(&self.$field)),*]
            }

            fn from_numbers(number_of: impl Fn(&str) -> Option<u64>) -> Self {
                Self {$(
                    $field: number_of(stringify!($field))
                        .and_then($crate::internals::settings::SettingValue::from_number)
                        .unwrap_or($default),
                )*}
            }
        }
    };
}

/// A struct that [`settings!`](crate::settings!) has defined.
pub trait Settings: Sized {
    /// Describes the fields.
    fn table() -> Vec<Setting>;

    /// Returns the values, in the order of the table.
    fn numbers(&self) -> Vec<u64>;

    /// Takes the values that `number_of` knows by name, and the defaults of the rest.
    fn from_numbers(number_of: impl Fn(&str) -> Option<u64>) -> Self;
}

/// The description of one setting. Values are given by [their numbers](SettingValue::to_number).
#[derive(Clone, Debug)]
pub struct Setting {
    /// The name of the field, which is also the key in files.
    pub name: &'static str,
    /// The documentation of the field.
    pub meaning: &'static str,
    /// What its text looks like.
    pub unit: &'static str,
    /// The value until somebody sets another one.
    pub default: u64,
    range: RangeInclusive<u64>,
    parse: fn(&str) -> Result<u64, SettingError>,
    text: fn(u64) -> Option<String>,
}

impl Setting {
    /// Describes a setting that accepts every value of its type.
    pub fn new<T: SettingValue>(name: &'static str, meaning: &'static str, default: &T) -> Self {
        Self {
            name,
            meaning,
            unit: T::UNIT,
            default: default.to_number(),
            range: 0..=u64::MAX,
            parse: |text| T::parse(text).map(|value| value.to_number()),
            text: |number| T::from_number(number).map(|value| value.text()),
        }
    }

    /// Limits its values.
    #[must_use]
    pub fn within<T: SettingValue>(self, range: &RangeInclusive<T>) -> Self {
        Self { range: range.start().to_number()..=range.end().to_number(), ..self }
    }

    /// Returns the setting with this name.
    ///
    /// # Errors
    /// There is none. The message suggests the closest name.
    pub fn find(table: Vec<Self>, name: &str) -> Result<Self, SettingError> {
        if let Some(setting) = table.iter().find(|setting| setting.name == name) {
            return Ok(setting.clone());
        }

        match closest(name, table.iter().map(|setting| setting.name)) {
            Some(closest) => Err(SettingError::MisspelledName { name: name.to_owned(), closest }),
            None => Err(SettingError::UnknownName { name: name.to_owned() }),
        }
    }

    /// Parses and checks a value.
    pub fn parse(&self, text: &str) -> Result<u64, SettingError> {
        let number = (self.parse)(text)?;
        self.check(number)?;
        Ok(number)
    }

    /// Checks a value.
    ///
    /// # Errors
    /// It is out of range.
    pub fn check(&self, number: u64) -> Result<(), SettingError> {
        let Some(value) = (self.text)(number) else {
            return Err(SettingError::UnknownNumber { number, expected: self.unit });
        };
        if self.range.contains(&number) {
            return Ok(());
        }
        let least = self.text(*self.range.start());
        let most = self.text(*self.range.end());
        Err(SettingError::OutOfRange { value, least, most })
    }

    /// Returns a value as people write it.
    #[must_use]
    pub fn text(&self, number: u64) -> String {
        (self.text)(number).unwrap_or_else(|| number.to_string())
    }
}

impl From<Setting> for Key {
    fn from(setting: Setting) -> Self {
        let text = setting.text(setting.default);
        Self {
            name: setting.name.to_owned(),
            unit: setting.unit.to_owned(),
            default: Some(if text.parse::<u64>().is_ok() { text } else { format!("{text:?}") }),
            meaning: setting.meaning,
            inner: Vec::new(),
        }
    }
}

/// Reads the value of this setting from a file.
impl<'de> DeserializeSeed<'de> for &Setting {
    type Value = u64;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<u64, D::Error> {
        let invalid =
            |cause: &dyn Display| de::Error::custom(format_args!("{}: {cause}", self.name));
        let written =
            Written::deserialize(input).map_err(|error| invalid(&error.to_string().trim_end()))?;
        self.parse(&written.text()).map_err(|cause| invalid(&cause))
    }
}

/// A value as a file has it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a whole number or a string")]
enum Written {
    /// Without quotes. TOML has no larger integers.
    Number(i64),
    /// In quotes.
    Text(String),
}

impl Written {
    fn text(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text.clone(),
        }
    }
}

/// Reads settings from the keys of a file, for serde's `with`.
///
/// # Errors
/// A name is unknown, or a value is invalid.
pub fn deserialize<'de, S: Settings, D: Deserializer<'de>>(input: D) -> Result<S, D::Error> {
    let mut numbers = BTreeMap::new();
    for (name, value) in BTreeMap::<String, Written>::deserialize(input)? {
        let setting = Setting::find(S::table(), &name).map_err(de::Error::custom)?;
        let invalid = |cause| de::Error::custom(format_args!("{name}: {cause}"));
        numbers.insert(setting.name, setting.parse(&value.text()).map_err(invalid)?);
    }
    Ok(S::from_numbers(|name| numbers.get(name).copied()))
}

/// Writes all settings as the keys of a file, for serde's `with`.
pub fn serialize<S: Settings, O: Serializer>(settings: &S, output: O) -> Result<O::Ok, O::Error> {
    output.collect_map(S::table().iter().zip(settings.numbers()).map(|(setting, number)| {
        let text = setting.text(number);
        (setting.name, text.parse().map_or(Written::Text(text), Written::Number))
    }))
}

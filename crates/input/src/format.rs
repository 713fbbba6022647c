//! The trait for a kind of value, with its implementations for plain types and containers.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer};

use crate::error::ValueError;

/// How the value of a key is written.
///
/// A type with only one way to be written is its own format. Others have a marker, such as
/// [`Address`](crate::Address) for a `String`.
pub trait Format {
    /// The type of the field.
    type Value;

    /// Whether the key may be left out although it has no default.
    const IS_OPTIONAL: bool = false;

    /// Returns what a value looks like, for the help and the reference.
    fn unit() -> String;

    /// Reads a value, which is then passed to [`Self::check`].
    ///
    /// # Errors
    /// It has another type or form.
    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self::Value, D::Error>;

    /// Checks a value, which a program may have set without a file.
    ///
    /// # Errors
    /// It cannot work.
    fn check(_value: &Self::Value) -> Result<(), ValueError> {
        Ok(())
    }

    /// Returns a value as a file has it.
    fn show(value: &Self::Value) -> String;

    /// Returns the keys inside a value that is a [table](crate::Table).
    #[must_use]
    fn inner_keys() -> Vec<crate::Key> {
        Vec::new()
    }
}

/// Reads a string. `expected` describes it in the error for any other type.
///
/// # Errors
/// The value is no string.
pub fn read_string<'de, D: Deserializer<'de>>(
    input: D,
    expected: &'static str,
) -> Result<String, D::Error> {
    struct Expected(&'static str);

    impl Visitor<'_> for Expected {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<String, E> {
            Ok(text.to_owned())
        }
    }

    input.deserialize_str(Expected(expected))
}

macro_rules! plain_formats {
    ($($kind:ty: $unit:literal),*) => {$(
        impl Format for $kind {
            type Value = Self;

            fn unit() -> String {
                $unit.to_owned()
            }

            fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                Self::deserialize(input)
            }

            fn show(value: &Self) -> String {
                format!("{value:?}")
            }
        }
    )*};
}

plain_formats!(bool: "true or false", String: "text");
plain_formats!(u8: "number", u16: "number", u32: "number", u64: "number", usize: "number");

/// Lets serde's containers read their elements in a format.
struct Element<F: Format>(F::Value);

impl<'de, F: Format> Deserialize<'de> for Element<F> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        F::read(input).map(Self)
    }
}

impl<F: Format> Format for Option<F> {
    type Value = Option<F::Value>;

    const IS_OPTIONAL: bool = true;

    fn unit() -> String {
        F::unit()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self::Value, D::Error> {
        Ok(Option::<Element<F>>::deserialize(input)?.map(|element| element.0))
    }

    fn check(value: &Self::Value) -> Result<(), ValueError> {
        value.iter().try_for_each(F::check)
    }

    fn show(value: &Self::Value) -> String {
        value.as_ref().map_or_else(|| "none".to_owned(), F::show)
    }

    fn inner_keys() -> Vec<crate::Key> {
        F::inner_keys()
    }
}

impl<F: Format> Format for Vec<F> {
    type Value = Vec<F::Value>;

    fn unit() -> String {
        format!("list of {}", F::unit())
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self::Value, D::Error> {
        let elements = Vec::<Element<F>>::deserialize(input)?;
        Ok(elements.into_iter().map(|element| element.0).collect())
    }

    fn check(values: &Self::Value) -> Result<(), ValueError> {
        values.iter().try_for_each(F::check)
    }

    fn show(values: &Self::Value) -> String {
        format!("[{}]", values.iter().map(F::show).collect::<Vec<_>>().join(", "))
    }

    fn inner_keys() -> Vec<crate::Key> {
        F::inner_keys()
    }
}

/// A type that reads and checks itself. The description of its key has to say how it is written.
#[derive(Debug)]
pub struct Opaque<T>(PhantomData<T>);

impl<T: DeserializeOwned + fmt::Debug> Format for Opaque<T> {
    type Value = T;

    fn unit() -> String {
        "as described".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<T, D::Error> {
        T::deserialize(input)
    }

    fn show(value: &T) -> String {
        format!("{value:?}")
    }
}

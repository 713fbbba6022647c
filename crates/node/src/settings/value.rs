//! The types that a setting can have.

use std::time::Duration;

use outrigger_replica::AtLimit;
use outrigger_wal::Compress;

use super::SettingError;

/// The value of a setting. People read and write it as text, and a catalog stores it as a number.
pub trait SettingValue: Sized {
    /// What the text looks like, for the help and the reference.
    const UNIT: &'static str;

    /// Parses the text.
    fn parse(text: &str) -> Result<Self, SettingError>;

    /// Returns the text, which [`Self::parse`] accepts.
    fn text(&self) -> String;

    /// Returns the number, whose order is that of the values.
    fn to_number(&self) -> u64;

    /// Returns the value that has this number.
    fn from_number(number: u64) -> Option<Self>;
}

macro_rules! integer_values {
    ($($integer:ty),*) => {$(
        impl SettingValue for $integer {
            const UNIT: &'static str = "number";

            fn parse(text: &str) -> Result<Self, SettingError> {
                text.parse().map_err(|_| {
                    SettingError::malformed(text, format!("a whole number up to {}", Self::MAX))
                })
            }

            fn text(&self) -> String {
                self.to_string()
            }

            fn to_number(&self) -> u64 {
                u64::from(*self)
            }

            fn from_number(number: u64) -> Option<Self> {
                number.try_into().ok()
            }
        }
    )*};
}

integer_values!(u8, u16, u32, u64);

impl SettingValue for Duration {
    const UNIT: &'static str = "duration";

    fn parse(text: &str) -> Result<Self, SettingError> {
        Ok(outrigger_input::parse_duration(text)?)
    }

    fn text(&self) -> String {
        humantime::format_duration(*self).to_string()
    }

    fn to_number(&self) -> u64 {
        millis(*self)
    }

    fn from_number(number: u64) -> Option<Self> {
        Some(Self::from_millis(number))
    }
}

/// Returns a duration in the unit of the step functions.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Makes an enum the value of a setting. Each variant has a word, and the number under which
/// catalogs store it.
#[doc(hidden)]
#[macro_export]
macro_rules! setting_words {
    ($kind:ty { $($variant:ident = ($word:literal, $number:literal)),* $(,)? }) => {
        #[doc(hidden)]
        impl $crate::internals::settings::SettingValue for $kind {
            const UNIT: &'static str = concat!("one of", $(" `", $word, "`"),*);

            fn parse(text: &str) -> Result<Self, $crate::internals::settings::SettingError> {
                match text {
                    $($word => Ok(Self::$variant),)*
                    _ => Err($crate::internals::settings::SettingError::malformed(text, Self::UNIT)),
                }
            }

            fn text(&self) -> String {
                match self { $(Self::$variant => $word.to_owned(),)* }
            }

            fn to_number(&self) -> u64 {
                match self { $(Self::$variant => $number,)* }
            }

            fn from_number(number: u64) -> Option<Self> {
                match number {
                    $($number => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

setting_words!(Compress { Off = ("off", 0), On = ("on", 1) });
setting_words!(AtLimit { Drop = ("drop", 0), PauseWrites = ("pause_writes", 1) });

//! Durations, such as `200ms` or `1h 30min`.

use std::time::Duration;

use serde::{Deserializer, de};

use crate::error::ValueError;
use crate::format::{Format, read_string};

const EXPECTED: &str = r#"a duration with its unit, such as "200ms" or "2s""#;

/// Parses a duration.
///
/// # Errors
/// The text is no duration, or has no unit.
pub fn parse_duration(text: &str) -> Result<Duration, ValueError> {
    humantime::parse_duration(text)
        .map_err(|_| ValueError::new(format_args!("{text:?} is not {EXPECTED}")))
}

/// Parses the duration of an option that is documented in seconds, and so may omit the unit.
///
/// # Errors
/// The text is neither a duration nor a number of seconds.
pub fn parse_seconds(text: &str) -> Result<Duration, ValueError> {
    match text.trim().parse().map(Duration::try_from_secs_f64) {
        Ok(Ok(duration)) => Ok(duration),
        _ => parse_duration(text),
    }
}

impl Format for Duration {
    type Value = Self;

    fn unit() -> String {
        "duration".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parse_duration(&read_string(input, EXPECTED)?).map_err(de::Error::custom)
    }

    fn show(value: &Self) -> String {
        format!("\"{}\"", humantime::format_duration(*value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_option_in_seconds_may_omit_the_unit() {
        for text in ["1.5", " 1.5 ", "1500ms", "1s 500ms"] {
            assert_eq!(parse_seconds(text), Ok(Duration::from_millis(1_500)), "{text}");
        }
        for text in ["", "-1", "NaN", "inf", "1,5", "soon"] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
        assert!(parse_duration("3").unwrap_err().to_string().contains("with its unit"));
    }
}

//! The target of a restore: a restore point, a time, or the end of the archive.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::error::{ArchiveError, Result};

/// The last microsecond that RFC 3339 can express.
const YEAR_9999: u64 = 253_402_300_799_999_999;

/// A time of the wall clock, in microseconds since 1970 UTC.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize, Deserialize)]
pub struct Time(pub u64);

impl Time {
    /// The time after all others, for a period that has no end.
    pub const MAX: Self = Self(u64::MAX);

    /// Reads the clock.
    #[must_use]
    pub fn now() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(since.as_micros().try_into().unwrap_or(u64::MAX))
    }

    /// Parses a time with its zone, as RFC 3339, PostgreSQL, systemd, `date` or HTTP write it.
    fn parse(text: &str) -> Option<Self> {
        const FORMATS: [&str; 8] = [
            "%FT%T%.f%#z",
            "%F %T%.f%#z",
            "%FT%R%#z",
            "%F %R%#z",
            "%Y%m%dT%H%M%S%#z",
            "%a %F %T%.f%#z",
            "%a %b %e %T%#z %Y",
            "%a, %d %b %Y %T%#z",
        ];

        // Other names of zones are ambiguous: CST is in America and in China. And `UTC+1` is not
        // replaced, because POSIX and PostgreSQL count it westwards.
        let zoned = text.replace("UTC", "Z").replace("GMT", "Z");
        let parse = |format| chrono::DateTime::parse_from_str(&zoned, format).ok();
        let time = FORMATS.into_iter().find_map(parse)?;
        u64::try_from(time.timestamp_micros()).ok().map(Self)
    }

    /// Returns the time since `earlier`; zero if that is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_micros(self.0.min(YEAR_9999)))
            .fmt(f)
    }
}

/// The state to restore. As text it is `latest`, a name, or a time with its zone.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Target {
    /// Everything that the archive has of each shard.
    #[default]
    Latest,
    /// The writes that each primary had begun to commit by then, on its own clock.
    Time(Time),
    /// A restore point.
    Name(String),
}

impl Target {
    /// Checks the name of a restore point.
    ///
    /// # Errors
    /// [`ArchiveError::Config`] if it could be taken for another target.
    #[doc(hidden)]
    pub fn check_name(name: &str) -> Result<()> {
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
        let is_word = name.starts_with(|c: char| c.is_ascii_alphabetic()) && name != "latest";
        if is_plain && is_word && name.len() <= 100 {
            return Ok(());
        }

        Err(ArchiveError::Config(format!(
            "{name:?} cannot name a restore point; begin with a letter, use up to 100 letters, \
             digits, '.', '_' and '-', and avoid \"latest\""
        )))
    }
}

impl FromStr for Target {
    type Err = ArchiveError;

    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim();
        if text == "latest" {
            return Ok(Self::Latest);
        }
        if !text.starts_with(|c: char| c.is_ascii_digit()) && !text.contains(':') {
            Self::check_name(text)?;
            return Ok(Self::Name(text.to_owned()));
        }

        Time::parse(text).map(Self::Time).ok_or_else(|| {
            ArchiveError::Config(format!(
                "{text:?} cannot be read as a time; give a date from 1970 on, the time of day, and \
                 the zone as UTC or as an offset, as in 2026-03-01T09:30:00Z or \
                 \"2026-03-01 10:30:00+01\""
            ))
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => f.write_str("latest"),
            Self::Time(time) => time.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

impl TryFrom<String> for Target {
    type Error = ArchiveError;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<Target> for String {
    fn from(target: Target) -> Self {
        target.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_zone() {
        let time = Target::Time(Time(86_400_500_000));
        for text in [
            &time.to_string(),
            "1970-01-02 00:00:00.5 UTC",
            "1970-01-02 01:00:00.5+01",
            "1970-01-01T18:30:00.500000000-05:30",
        ] {
            assert_eq!(text.parse::<Target>().unwrap(), time, "{text}");
        }

        for text in [
            "2026-03-01T09:30:00Z\r\n",
            "2026-03-01 09:30:00 GMT",
            "2026-03-01T09:30Z",
            "2026-03-01 10:30 +0100",
            "20260301T093000Z",
            "Sun 2026-03-01 09:30:00 UTC",
            "Sun Mar  1 09:30:00 UTC 2026",
            "Sun, 01 Mar 2026 09:30:00 GMT",
        ] {
            assert_eq!(text.parse::<Target>().unwrap().to_string(), "2026-03-01T09:30:00.000000Z");
        }
        for text in
            ["Mon 2026-03-01 09:30:00 UTC", "2026-03-01 09:30 CST", "2026-03-01 09:30 UTC+1"]
        {
            assert!(
                text.parse::<Target>().unwrap_err().to_string().contains("as a time"),
                "{text}"
            );
        }
        for text in ["2026-03-01 09:30:00", "1969-01-01T00:00:00Z", "", "../a", "last tuesday"] {
            assert!(text.parse::<Target>().is_err(), "{text}");
        }
    }
}

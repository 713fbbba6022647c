//! Defaults and parsers for the archive settings, shared by the configuration files of clusters and
//! nodes.

use std::time::Duration;

use outrigger_archive::internals::ArchiveOptions;
use serde::{Deserialize, Deserializer, de};

use super::SettingError;

/// Returns the default pause between two uploads.
pub fn archive_interval() -> Duration {
    ArchiveOptions::default().interval
}

/// Returns the default retention.
pub fn archive_keep() -> Duration {
    ArchiveOptions::default().keep
}

/// Returns the default number of snapshots that stay.
pub fn archive_keep_snapshots() -> usize {
    ArchiveOptions::default().keep_snapshots
}

/// Reads a retention as [`parse_retention`] does.
pub fn archive_retention<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    parse_retention(&String::deserialize(from)?).map_err(de::Error::custom)
}

/// Parses how long an archive keeps its history, such as `14d`.
///
/// # Errors
/// The text is no duration, or has the unit `m`. That means months in other backup tools, and
/// taking it for minutes would delete the history.
pub fn parse_retention(text: &str) -> Result<Duration, SettingError> {
    if text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "m") {
        return Err(SettingError::AmbiguousRetention { text: text.to_owned() });
    }
    humantime::parse_duration(text)
        .map_err(|error| SettingError::MalformedRetention { cause: error.to_string() })
}

/// Combines the keys.
pub fn archive_options(
    interval: Duration,
    keep: Duration,
    keep_snapshots: usize,
) -> ArchiveOptions {
    let mut options = ArchiveOptions::default();
    options.interval = interval;
    options.keep = keep;
    options.keep_snapshots = keep_snapshots;
    options
}

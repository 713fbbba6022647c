//! Defaults and parsers for the archive settings, shared by the configuration files of clusters and
//! nodes.

use std::time::Duration;

use outrigger_archive::internals::ArchiveOptions;
use outrigger_input::{Format, parse_duration, read_string};
use serde::{Deserializer, de};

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

/// The format of a retention in a file: see [`parse_retention`].
#[derive(Debug)]
pub struct Retention;

impl Format for Retention {
    type Value = Duration;

    fn unit() -> String {
        Duration::unit()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
        let text = read_string(input, r#"a duration with its unit, such as "14d""#)?;
        parse_retention(&text).map_err(de::Error::custom)
    }

    fn show(keep: &Duration) -> String {
        Duration::show(keep)
    }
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
    Ok(parse_duration(text)?)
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

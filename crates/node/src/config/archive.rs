//! The keys of an archive, which the files of clusters and of nodes share.

use std::time::Duration;

use outrigger_archive::ArchiveOptions;
use serde::{Deserialize, Deserializer, de};

pub(crate) fn interval() -> Duration {
    ArchiveOptions::default().interval
}

pub(crate) fn keep() -> Duration {
    ArchiveOptions::default().keep
}

pub(crate) fn keep_snapshots() -> usize {
    ArchiveOptions::default().keep_snapshots
}

/// Reads a text such as `"5s"` or `"14d"`.
pub(crate) fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    humantime::parse_duration(&String::deserialize(from)?).map_err(de::Error::custom)
}

pub(crate) fn options(interval: Duration, keep: Duration, keep_snapshots: usize) -> ArchiveOptions {
    let mut options = ArchiveOptions::default();
    (options.interval, options.keep, options.keep_snapshots) = (interval, keep, keep_snapshots);
    options
}

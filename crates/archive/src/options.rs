//! The location of an archive, and the options for writing it.

use std::path::PathBuf;
use std::time::Duration;

use outrigger_wal::internals::disk::check_key;
use serde::{Deserialize, Serialize};

use crate::error::{ArchiveError, Result};
use crate::objects::MAX_OBJECT_BYTES;
use crate::url;

/// The limit of [`ArchiveOptions::index_entries`].
pub(crate) const MAX_LOG_INDEX_ENTRIES: usize = 4096;

/// The location of an archive, and its key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Location {
    /// `file:///directory`, `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`.
    pub url: String,
    /// A file with keys of 64 hexadecimal digits, one in each line. The first one encrypts. `None`:
    /// no encryption.
    pub key_file: Option<PathBuf>,
}

impl Location {
    /// Returns the location of an archive that is not encrypted.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), key_file: None }
    }

    /// Checks the form of the URL and of the key file's path, and the mode of that file if this
    /// machine has it.
    ///
    /// # Errors
    /// [`ArchiveError::Config`], or [`ArchiveError::NeedsCloud`] if this build cannot reach the
    /// store. Neither repeats a password of the URL.
    #[doc(hidden)]
    pub fn check(&self) -> Result<()> {
        url::check(&self.url)?;
        self.check_key_file()
    }

    /// Returns a hash that both spellings of the URL share. Catalogs store it.
    #[doc(hidden)]
    #[must_use]
    pub fn url_hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.url.trim_end_matches('/').as_bytes())
    }

    fn check_key_file(&self) -> Result<()> {
        let Some(path) = &self.key_file else { return Ok(()) };
        let invalid =
            |reason| ArchiveError::Config(format!("the key file {}{reason}", path.display()));
        if path.is_relative() {
            return Err(invalid(" needs an absolute path".to_owned()));
        }
        check_key(path).map_err(|cause| invalid(format!(": {cause}")))
    }
}

/// The options for writing an archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ArchiveOptions {
    /// The pause between two uploads of log. Default 5 s.
    pub interval: Duration,
    /// How far back any moment can be restored. Default 14 days.
    pub keep: Duration,
    /// The number of snapshots that are kept regardless of age, with the log after them. Default 2.
    pub keep_snapshots: usize,
    /// How often a coordinator reads back every object. Default 7 days.
    pub verify_interval: Duration,
    /// The amount of log, in bytes, that triggers an upload before the interval has passed. Default
    /// 16 MiB.
    pub object_bytes: u64,
    /// The amount of log between two snapshots, in bytes, or half the size of the state if that is
    /// larger. Default 256 MiB.
    pub snapshot_bytes: u64,
    /// The number of log objects that move from a manifest into one index. Default 256, at most
    /// 4,096.
    pub index_entries: usize,
}

impl Default for ArchiveOptions {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(5),
            keep: Duration::from_hours(14 * 24),
            keep_snapshots: 2,
            verify_interval: Duration::from_hours(7 * 24),
            object_bytes: 16 << 20,
            snapshot_bytes: 256 << 20,
            index_entries: 256,
        }
    }
}

impl ArchiveOptions {
    /// Checks the ranges.
    ///
    /// # Errors
    /// [`ArchiveError::Config`].
    pub fn check(&self) -> Result<()> {
        let cause = if !(100..=3_600_000).contains(&self.interval.as_millis()) {
            "the interval of the archive must be between 100ms and 1h"
        } else if self.keep < Duration::from_secs(1) || self.keep_snapshots == 0 {
            "an archive must keep at least 1s and one snapshot"
        } else if self.verify_interval < Duration::from_secs(1) {
            "the interval of verifications must be at least 1s"
        } else if self.object_bytes == 0 || self.index_entries == 0 {
            "objects and indexes of an archive cannot be empty"
        } else if self.index_entries > MAX_LOG_INDEX_ENTRIES {
            "an index of an archive can have at most 4096 entries"
        } else if self.object_bytes > MAX_OBJECT_BYTES / 2 {
            "an object of an archive can have at most 32 MiB of log"
        } else {
            return Ok(());
        };
        Err(ArchiveError::Config(cause.to_owned()))
    }

    /// Describes what is kept.
    #[must_use]
    pub fn retention(&self) -> String {
        let keep = humantime::format_duration(self.keep);
        format!("{keep} and at least {} snapshots", self.keep_snapshots)
    }

    /// Returns the longest time between two snapshots of a shard that is written.
    pub(crate) fn snapshot_interval(&self) -> Duration {
        (self.keep / 2).min(Duration::from_secs(86_400))
    }
}

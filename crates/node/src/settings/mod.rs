//! The settings of a replica, which are the same in a group and in a cluster.
//!
//! Each setting is defined once, as a typed field in a [`settings!`](crate::settings!) block.

#[cfg(feature = "archive")]
pub(crate) mod archive;
mod error;
mod table;
mod value;

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_input::{InvalidKey, Key, Table};
use outrigger_replica::internals::SlotBudget;
use outrigger_replica::{AtLimit, ReplicaOptions};
use outrigger_wal::Compress;
use serde::de::{self, MapAccess};

pub use self::error::SettingError;
pub use self::table::{Setting, Settings, deserialize, serialize};
pub use self::value::{SettingValue, millis};
#[cfg(feature = "archive")]
pub use archive::{
    Retention, archive_interval, archive_keep, archive_keep_snapshots, archive_options,
    parse_retention,
};

/// The longest time that most settings accept.
pub const DAY: Duration = Duration::from_secs(86_400);

crate::settings! {
    /// The settings of a replica. Configuration files have them under the names of these fields.
    ///
    /// A setting that is marked *advanced* should rarely need a change. It is outside the
    /// compatibility promise, so any version may rename or remove it.
    ///
    /// ```
    /// # use outrigger_node::ReplicaSettings;
    /// let mut settings = ReplicaSettings::default();
    /// settings.replica_grace = std::time::Duration::from_millis(500);
    /// ```
    pub struct ReplicaSettings {
        /// Advanced: the limit of all base backups from one replica together; 0 is no limit, and
        /// any other limit counts as at least 64 KiB.
        backup_bytes_per_second: u64 = 0;
        /// The log space between two checkpoints of the store. A restart replays up to twice as
        /// much. A state in memory that is larger than this takes its own size instead.
        checkpoint_bytes: u64 = 64 << 20, in 1 << 20..=64 << 30;
        /// Whether a primary compresses blocks before it writes and sends them.
        compress: Compress = Compress::Off;
        /// Advanced: the level of zstd, from 1 (fastest) to 9.
        compress_level: u8 = 1, in 1..=9;
        /// Advanced: the pause between two disk probes, each of which writes and syncs 4 KiB in the
        /// data directory and in that of the log.
        disk_probe_interval: Duration = Duration::from_millis(500),
            in Duration::from_millis(10)..=Duration::from_secs(60);
        /// How long a disk probe may take before the replica is replaced.
        disk_probe_timeout: Duration = Duration::from_secs(2), in Duration::from_millis(100)..=DAY;
        /// The number of clients that a replica accepts at its own port, each of which may use
        /// some 3 MiB of memory. Other replicas and administrators do not count.
        max_connections: u32 = 32, in 2..=65_536;
        /// How long commits wait for a mirror whose connection is lost, before the primary asks
        /// to remove it from the in-sync set.
        replica_grace: Duration = Duration::from_millis(200),
            in Duration::from_millis(10)..=Duration::from_secs(3_600);
        /// How much log is retained although no replica needs it. A rebuild copies that log. While
        /// the whole log is shorter, a new replica needs no snapshot.
        retain_bytes: u64 = 1 << 30;
        /// Advanced: how fast old log and the store are read again, to find bit rot while another
        /// replica can still repair it; 0 disables that.
        scrub_bytes_per_second: u64 = 8 << 20;
        /// What a primary does when an absent replica reaches one of the next three limits: it
        /// retains no more log for it, or it makes writes wait.
        slot_at_limit: AtLimit = AtLimit::Drop;
        /// How long a primary retains log for an absent replica; zero is no limit.
        slot_max_age: Duration = Duration::ZERO;
        /// How much log a primary retains for an absent replica, and any replica for its state.
        slot_max_bytes: u64 = 64 << 30, in 1 << 20..=1 << 60;
        /// The space that must stay free on the log's disk while a primary retains log for an
        /// absent replica, or any replica for its state.
        slot_min_free_bytes: u64 = 1 << 30, in 0..=1 << 60;
    }
}

#[doc(hidden)]
impl Table for ReplicaSettings {
    fn keys() -> Vec<Key> {
        Self::table().into_iter().map(Key::from).collect()
    }

    fn defaults() -> Self {
        Self::default()
    }

    fn read_key<'de, M: MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<(), M::Error> {
        let table = Self::table();
        let mut numbers: BTreeMap<_, _> =
            table.iter().map(|setting| setting.name).zip(self.numbers()).collect();
        let setting = Setting::find(table, key).map_err(de::Error::custom)?;

        numbers.insert(setting.name, map.next_value_seed(&setting)?);
        *self = Self::from_numbers(|name| numbers.get(name).copied());
        Ok(())
    }

    fn check_values(&self) -> Result<(), InvalidKey> {
        for (setting, number) in Self::table().iter().zip(self.numbers()) {
            setting.check(number).map_err(|cause| InvalidKey::new(setting.name, cause))?;
        }
        Ok(())
    }
}

impl ReplicaSettings {
    /// Returns how much log a primary retains for absent replicas.
    #[doc(hidden)]
    #[must_use]
    pub fn slot_budget(&self) -> SlotBudget {
        let max_age = if self.slot_max_age.is_zero() { None } else { Some(self.slot_max_age) };
        SlotBudget {
            max_bytes: self.slot_max_bytes,
            max_age,
            min_free_bytes: self.slot_min_free_bytes,
            at_limit: self.slot_at_limit,
        }
    }

    pub(crate) fn apply_to(&self, options: &mut ReplicaOptions) {
        options.checkpoint_bytes = self.checkpoint_bytes;
        options.core.log.compress = self.compress;
        options.core.log.compress_level = self.compress_level.into();
        options.core.replica_grace = self.replica_grace;
        options.core.retain_bytes = self.retain_bytes;
        options.core.slots = self.slot_budget();
        options.net.max_clients = self.max_connections as usize;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    struct File {
        #[serde(flatten, with = "super")]
        settings: ReplicaSettings,
    }

    fn read(text: &str) -> Result<ReplicaSettings, toml::de::Error> {
        toml::from_str::<File>(text).map(|file| file.settings)
    }

    #[test]
    fn settings_survive_a_file() {
        let settings = ReplicaSettings {
            compress: Compress::On,
            replica_grace: Duration::from_millis(1_500),
            retain_bytes: u64::MAX,
            slot_at_limit: AtLimit::PauseWrites,
            ..ReplicaSettings::default()
        };

        let text = toml::to_string(&File { settings }).unwrap();
        assert!(text.contains("compress = \"on\"\n"), "{text}");
        assert_eq!(read(&text), Ok(settings));
        assert_eq!(ReplicaSettings::default().check_values(), Ok(()));
    }

    /// The documentation prints each default as it is written, so the numbers are repeated here.
    #[test]
    fn the_default_limits_of_slots_are_those_of_the_replica() {
        assert_eq!(ReplicaSettings::default().slot_budget(), SlotBudget::default());
    }

    #[test]
    fn a_wrong_name_or_value_is_refused_with_what_was_expected() {
        for (text, expected) in [
            ("replica_grase = \"1s\"", "did you mean replica_grace?"),
            ("replica_grace = 200", "is not a duration"),
            ("replica_grace = \"1ms\"", "1ms is not between 10ms and 1h"),
            ("slot_at_limit = 1", "is not one of `drop` `pause_writes`"),
            ("compress_level = -1", "is not a whole number"),
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}

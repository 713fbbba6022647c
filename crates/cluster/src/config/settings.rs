//! The settings that a cluster keeps in its catalog: its own, and those of every replica.
//!
//! The catalog stores each value as a number under its name. The comments on the fields below are
//! also the descriptions that administrators see, in the help and in `docs/operating/settings.md`.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use outrigger_node::internals::settings::{
    DAY, Setting, SettingError, SettingValue, Settings, millis,
};
use outrigger_node::{ReplicaSettings, setting_words};
use outrigger_replica::internals::Denial;
use outrigger_wal::ShardId;

use crate::catalog::CatalogState;
use crate::placement::{CATALOG, Mirroring};

/// The number of shards that a restore has filled. They never start empty. Only `restore` sets it.
pub const RESTORED_SHARDS: &str = "restored_contents";
/// The coordinator epoch up to which the source of a restore has moved rows.
pub const RESTORED_EPOCH: &str = "restored_epoch";
/// The settings that describe how the cluster was laid out. A catalog that was rebuilt may lack
/// them, and then their defaults say nothing about it.
pub const LAYOUT: [&str; 3] = ["mirroring", "port_base", "mirror_port_base"];

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

outrigger_node::settings! {
    /// The settings that the coordinator and the commands use.
    pub struct ClusterSettings {
        /// When a failed replica rejoins: at `outrigger recover`, at once, or after some time.
        auto_rejoin: AutoRejoin = AutoRejoin::Manual;
        /// The number of hosts in a block, if mirrors are placed in blocks.
        block_hosts: u16 = 4, in 2..=1_000;
        /// How often the state of each mirror is compared with that of its primary; 0 means only at
        /// `outrigger compare`. The pause is at least 50 times as long as the last comparison took.
        compare_interval: Duration = ms(3_600_000), in ms(0)..=DAY.saturating_mul(365);
        /// Whether the standby waits for `outrigger standby activate`, or takes over by itself.
        /// It takes effect when a coordinator or standby starts.
        coordinator_failover: CoordinatorFailover = CoordinatorFailover::Manual;
        /// Advanced: how long the coordinator may be silent before an automatic failover.
        coordinator_takeover: Duration = ms(2_000), in ms(200)..=DAY;
        /// How many bytes of rows an expansion may copy per second; 0 means no limit.
        expand_rate_bytes: u64 = 64 << 20;
        /// Advanced: how long an instance may take to start before it counts as failed.
        first_heartbeat: Duration = ms(2_000), in ms(100)..=DAY;
        /// Advanced: how long a mirror may hear nothing from its primary before `state` shows it as
        /// down. A value below `fts_probe_timeout` is raised to it.
        fts_mark_mirror_down_grace_period: Duration = ms(500), in ms(10)..=DAY;
        /// How often each instance is probed. Unless it is set, the interval grows with the
        /// cluster, from 100 ms at 670 instances to 300 ms at 2,000, and `fts_probe_timeout` grows
        /// by twice as much.
        fts_probe_interval: Duration = ms(100), in ms(10)..=ms(3_600_000);
        /// Advanced: how often a refused probe is repeated before the instance counts as dead.
        fts_probe_retries: u32 = 1, in 0..=100;
        /// How long an instance may be silent before it counts as dead. After a restart, the
        /// coordinator also uses this timeout for its standby's stream.
        fts_probe_timeout: Duration = ms(500), in ms(50)..=DAY;
        /// Advanced: how often a mirror may connect without catching up before it is excluded.
        fts_replication_attempt_count: u32 = 10, in 1..=1_000_000;
        /// How many replicas of a mirrored content (shard) must have a write before it is
        /// acknowledged. With 1, a primary continues alone if its mirror fails, as in WarehousePG.
        /// With 2, writes wait until a failed replica is recovered.
        min_in_sync: u16 = 1, in 1..=2;
        /// The first port of mirrors on each host.
        mirror_port_base: u16 = 8_000;
        /// How mirrors are placed.
        mirroring: MirroringPolicy = MirroringPolicy::Group;
        /// The first port of primaries on each host.
        port_base: u16 = 6_000;
        /// Advanced: how long an instance may make no progress in restoring its state and replaying
        /// its log before it counts as failed.
        recovery_stall: Duration = ms(2_000), in ms(100)..=DAY;
        /// Advanced: how long a primary that answers heartbeats may neither serve nor make progress
        /// before its mirror is promoted. The same limit applies if the primary waits for its store
        /// while the mirror could serve.
        serve_within: Duration = ms(10_000), in ms(1_000)..=DAY;
        /// How long a replica may be unreachable, or its disk may stall, and still rejoin by
        /// itself, provided that its process has not exited. A cluster without mirrors waits this
        /// long for an instance before it shuts down. With 0, every outage counts as a failure.
        short_outage: Duration = ms(30_000), in ms(0)..=DAY;
        /// Advanced: how long the worker threads of a serving instance may make no progress before
        /// it counts as failed, even though it answers heartbeats.
        stuck_after: Duration = ms(3_000), in ms(1_000)..=DAY;
        /// Advanced: how long writes may wait for a switchover before it is abandoned.
        switchover_timeout: Duration = ms(1_000), in ms(10)..=ms(60_000);
    }
}

outrigger_node::settings! {
    /// The settings of the store in each instance.
    pub struct StoreSettings {
        /// How much of the store's tables is cached in memory.
        cache_bytes: u64 = 8 << 20, in 1 << 20..=64 << 30;
        /// The size at which the store flushes its memtable. Up to three memtables are in memory.
        memtable_bytes: u64 = 12 << 20, in 1 << 20..=256 << 20;
    }
}

/// When a failed replica may rejoin by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AutoRejoin {
    /// Never: an administrator runs `outrigger recover`.
    Manual,
    /// After this time, which may be zero.
    After(Duration),
}

/// The number under which a catalog stores [`AutoRejoin::Manual`]. Other numbers are milliseconds.
const MANUAL_REJOIN: u64 = u64::MAX;

impl SettingValue for AutoRejoin {
    const UNIT: &'static str = "`manual`, `immediate` or `after 30s`";

    fn parse(text: &str) -> Result<Self, SettingError> {
        match text {
            "manual" => Ok(Self::Manual),
            "immediate" => Ok(Self::After(Duration::ZERO)),
            _ => match text.strip_prefix("after ").map(Duration::parse) {
                Some(Ok(delay)) if delay <= DAY => Ok(Self::After(delay)),
                _ => Err(SettingError::malformed(text, format!("{}, up to a day", Self::UNIT))),
            },
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Manual => "manual".to_owned(),
            Self::After(Duration::ZERO) => "immediate".to_owned(),
            Self::After(time) => format!("after {}", time.text()),
        }
    }

    fn to_number(&self) -> u64 {
        match *self {
            Self::Manual => MANUAL_REJOIN,
            Self::After(delay) => millis(delay),
        }
    }

    fn from_number(number: u64) -> Option<Self> {
        Some(if number == MANUAL_REJOIN { Self::Manual } else { Self::After(ms(number)) })
    }
}

/// Who makes the standby the coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoordinatorFailover {
    /// An administrator, as in WarehousePG.
    Manual,
    /// The standby itself, with the consent of the voters.
    Automatic,
}

setting_words!(CoordinatorFailover { Manual = ("manual", 0), Automatic = ("automatic", 1) });

/// [`Mirroring`] without the size of its blocks, which is a setting of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "`Mirroring` describes them")]
pub enum MirroringPolicy {
    None,
    Group,
    Spread,
    Block,
    Rack,
}

setting_words!(MirroringPolicy {
    Group = ("group", 2),
    Spread = ("spread", 3),
    Block = ("block", 4),
    Rack = ("rack", 5),
    None = ("none", 1),
});

impl From<Mirroring> for MirroringPolicy {
    fn from(mirroring: Mirroring) -> Self {
        match mirroring {
            Mirroring::None => Self::None,
            Mirroring::Group => Self::Group,
            Mirroring::Spread => Self::Spread,
            Mirroring::Block { .. } => Self::Block,
            Mirroring::Rack => Self::Rack,
        }
    }
}

impl ClusterSettings {
    /// Returns how mirrors are placed.
    #[must_use]
    pub fn placement(&self) -> Mirroring {
        match self.mirroring {
            MirroringPolicy::None => Mirroring::None,
            MirroringPolicy::Group => Mirroring::Group,
            MirroringPolicy::Spread => Mirroring::Spread,
            MirroringPolicy::Block => Mirroring::Block { hosts: self.block_hosts.into() },
            MirroringPolicy::Rack => Mirroring::Rack,
        }
    }
}

/// Returns all settings of a cluster, sorted by name.
#[must_use]
pub fn settings_table() -> Vec<Setting> {
    let mut all =
        [ClusterSettings::table(), ReplicaSettings::table(), StoreSettings::table()].concat();
    all.sort_by_key(|setting| setting.name);
    all
}

/// Returns the settings that a catalog holds.
#[must_use]
pub(crate) fn of<S: Settings>(state: &CatalogState) -> S {
    S::from_numbers(|name| state.settings.get(name).copied())
}

/// Returns the settings in a message.
#[must_use]
pub fn listed_settings<S: Settings>(values: &BTreeMap<String, u64>) -> S {
    S::from_numbers(|name| values.get(name).copied())
}

/// Returns [`RESTORED_SHARDS`] or [`RESTORED_EPOCH`], which are 0 unless the cluster was restored.
pub(crate) fn mark(state: &CatalogState, name: &str) -> u64 {
    state.settings.get(name).copied().unwrap_or(0)
}

/// Returns whether the processes of this shard read a setting when they start.
pub(crate) fn is_process_setting(shard: ShardId, name: &str) -> bool {
    static OF_INSTANCES: LazyLock<Vec<Setting>> =
        LazyLock::new(|| [ReplicaSettings::table(), StoreSettings::table()].concat());

    if shard == CATALOG {
        return ["coordinator_failover", "coordinator_takeover", "fts_probe_timeout"]
            .contains(&name);
    }
    name == RESTORED_SHARDS || OF_INSTANCES.iter().any(|setting| setting.name == name)
}

/// Refuses an unknown name, and a value that is out of range.
pub(crate) fn check(name: &str, number: u64) -> Result<(), Denial> {
    let setting = Setting::find(settings_table(), name).map_err(|error| error.to_string())?;
    setting.check(number).map_err(|cause| format!("{name}: {cause}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_in_range_and_reads_back_from_its_text() {
        for setting in settings_table() {
            assert_eq!(setting.parse(&setting.text(setting.default)), Ok(setting.default));
        }
        assert!(
            settings_table().windows(2).all(|pair| pair[0].name < pair[1].name),
            "names are unique"
        );
    }

    #[test]
    fn every_setting_of_a_replica_reaches_the_instances() {
        for setting in ReplicaSettings::table() {
            assert_eq!(check(setting.name, setting.default), Ok(()));
            assert!(is_process_setting(ShardId(0), setting.name), "{}", setting.name);
        }
    }
}

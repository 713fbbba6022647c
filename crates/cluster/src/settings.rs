//! The settings that a cluster keeps in its catalog: names, defaults and ranges.
//!
//! Times end in `_ms`, sizes in `_bytes`.

use outrigger_replica::runtime::SlotBudget;
use outrigger_wal::ShardId;

use crate::catalog::CatalogState;
use crate::detect::DetectOptions;
use crate::placement::{CATALOG, Mirroring};

/// The value of `auto_rejoin_ms` that disables automatic rejoining: excluded replicas wait for
/// `outrigger recover`.
pub const MANUAL_REJOIN: u64 = u64::MAX;

/// A setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Setting {
    /// The name.
    pub name: &'static str,
    /// The value until an administrator sets another one.
    pub default: u64,
    /// The smallest and the largest allowed value.
    pub range: (u64, u64),
    /// Whether instances use it. They read it when they start.
    pub applies_to_instances: bool,
    /// A description for administrators.
    pub meaning: &'static str,
}

const DAY_MS: u64 = 86_400_000;
/// The setting that coordinators and standbys read when they start.
pub(crate) const COORDINATOR_TAKEOVER: &str = "coordinator_takeover_ms";

/// The number of shards that a restore has filled. They never start empty. Only `restore` sets it.
pub const RESTORED_SHARDS: &str = "restored_contents";
/// The coordinator epoch up to which the source of a restore has moved rows.
pub const RESTORED_EPOCH: &str = "restored_epoch";

/// All settings, sorted by name.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "auto_rejoin_ms",
        default: MANUAL_REJOIN,
        range: (0, MANUAL_REJOIN),
        applies_to_instances: false,
        meaning: "how long a failed replica stays excluded before it may rejoin; the largest \
                  value: until `outrigger recover`",
    },
    Setting {
        name: "block_hosts",
        default: 4,
        range: (2, 1_000),
        applies_to_instances: false,
        meaning: "hosts per block, if mirrors are placed in blocks",
    },
    Setting {
        name: "checkpoint_bytes",
        default: 64 << 20,
        range: (1 << 20, 64 << 30),
        applies_to_instances: true,
        meaning: "log space after which a store writes a checkpoint; a restart replays up to \
                  twice as much",
    },
    Setting {
        name: COORDINATOR_TAKEOVER,
        default: 0,
        range: (0, DAY_MS),
        applies_to_instances: false,
        meaning: "how long the coordinator may be silent before the standby takes over by itself; \
                  0: only `outrigger activate-standby` makes it the coordinator; takes effect when \
                  a coordinator or standby starts",
    },
    Setting {
        name: "disk_probe_timeout_ms",
        default: 2_000,
        range: (100, DAY_MS),
        applies_to_instances: false,
        meaning: "how long a write to a disk may take before its instance counts as failed",
    },
    Setting {
        name: "expand_rate_bytes",
        default: 64 << 20,
        range: (0, u64::MAX),
        applies_to_instances: false,
        meaning: "the most bytes of rows that an expansion copies per second; 0: no limit; takes \
                  effect when a coordinator starts",
    },
    Setting {
        name: "first_heartbeat_ms",
        default: 2_000,
        range: (100, DAY_MS),
        applies_to_instances: false,
        meaning: "how long an instance may take to start before it counts as failed",
    },
    Setting {
        name: "fts_mark_mirror_down_grace_period_ms",
        default: 500,
        range: (10, DAY_MS),
        applies_to_instances: false,
        meaning: "how long a mirror may hear nothing from its primary before `state` shows it as \
                  down",
    },
    Setting {
        name: "fts_probe_interval_ms",
        default: 100,
        range: (10, 3_600_000),
        applies_to_instances: false,
        meaning: "how often each instance is probed",
    },
    Setting {
        name: "fts_probe_retries",
        default: 1,
        range: (0, 100),
        applies_to_instances: false,
        meaning: "how many further refused probes it takes after the first before an instance \
                  counts as dead",
    },
    Setting {
        name: "fts_probe_timeout_ms",
        default: 500,
        range: (50, DAY_MS),
        applies_to_instances: false,
        meaning: "how long an instance may be silent before it counts as dead",
    },
    Setting {
        name: "fts_replication_attempt_count",
        default: 10,
        range: (1, 1_000_000),
        applies_to_instances: false,
        meaning: "how often a mirror may connect without catching up before it is excluded",
    },
    Setting {
        name: "max_connections",
        default: 64,
        range: (2, 65_536),
        applies_to_instances: true,
        meaning: "how many clients an instance accepts",
    },
    Setting {
        name: "memtable_bytes",
        default: 12 << 20,
        range: (1 << 20, 256 << 20),
        applies_to_instances: true,
        meaning: "the size at which the store flushes its memtable",
    },
    Setting {
        name: "mirror_port_base",
        default: 0,
        range: (0, 65_535),
        applies_to_instances: false,
        meaning: "the first port of mirrors on each host; 0: the ports after those in use",
    },
    Setting {
        name: "mirroring",
        default: 0,
        range: (0, 5),
        applies_to_instances: false,
        meaning: "how mirrors are placed: 0 not recorded, 1 none, 2 group, 3 spread, 4 block, 5 \
                  rack",
    },
    Setting {
        name: "port_base",
        default: 0,
        range: (0, 65_535),
        applies_to_instances: false,
        meaning: "the first port of primaries on each host; 0: the lowest port of a primary",
    },
    Setting {
        name: "recovery_stall_ms",
        default: 2_000,
        range: (100, DAY_MS),
        applies_to_instances: false,
        meaning: "how long the recovery of an instance may make no progress",
    },
    Setting {
        name: "replica_grace_ms",
        default: 200,
        range: (10, 3_600_000),
        applies_to_instances: true,
        meaning: "how long commits wait for a mirror whose connection is lost \
                  (gp_fts_mark_mirror_down_grace_period)",
    },
    Setting {
        name: "retain_bytes",
        default: 1 << 30,
        range: (0, u64::MAX),
        applies_to_instances: true,
        meaning: "how many bytes of log space are retained that nobody needs",
    },
    Setting {
        name: "serve_within_ms",
        default: 10_000,
        range: (1_000, DAY_MS),
        applies_to_instances: false,
        meaning: "how long a primary may answer without serving and without progress before its \
                  mirror is promoted",
    },
    Setting {
        name: "slot_at_limit",
        default: 0,
        range: (0, 1),
        applies_to_instances: true,
        meaning: "what happens at the limits below: 0, no log is retained for an absent mirror; \
                  1, writes wait for it",
    },
    Setting {
        name: "slot_max_age_ms",
        default: 0,
        range: (0, 3_650 * DAY_MS),
        applies_to_instances: true,
        meaning: "how long log is retained for an absent mirror; 0: no limit",
    },
    Setting {
        name: "slot_max_bytes",
        default: 64 << 30,
        range: (1 << 20, 1 << 60),
        applies_to_instances: true,
        meaning: "how many bytes of log space are retained for an absent mirror",
    },
    Setting {
        name: "slot_min_free_bytes",
        default: 1 << 30,
        range: (0, 1 << 60),
        applies_to_instances: true,
        meaning: "log is retained for an absent mirror while the primary's disk has this many \
                  free bytes",
    },
    Setting {
        name: "stuck_ms",
        default: 3_000,
        range: (1_000, DAY_MS),
        applies_to_instances: false,
        meaning: "how long the worker threads of a serving instance may make no progress while \
                  it answers heartbeats",
    },
    Setting {
        name: "switchover_ms",
        default: 1_000,
        range: (10, 60_000),
        applies_to_instances: false,
        meaning: "how long writes may wait for a switchover before it is abandoned",
    },
];

/// Returns the mirroring policy for the values of the settings `mirroring` and `block_hosts`, or
/// `None` if no policy is recorded.
#[must_use]
pub fn decode_mirroring(value: u64, block_hosts: u64) -> Option<Mirroring> {
    Some(match value {
        1 => Mirroring::None,
        2 => Mirroring::Group,
        3 => Mirroring::Spread,
        4 => Mirroring::Block { hosts: usize::try_from(block_hosts).unwrap_or(usize::MAX) },
        5 => Mirroring::Rack,
        _ => return None,
    })
}

/// Returns the value of the setting `mirroring` for this policy.
#[must_use]
pub const fn encode_mirroring(mirroring: Mirroring) -> u64 {
    match mirroring {
        Mirroring::None => 1,
        Mirroring::Group => 2,
        Mirroring::Spread => 3,
        Mirroring::Block { .. } => 4,
        Mirroring::Rack => 5,
    }
}

/// Returns the setting with this name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

/// Returns whether the processes of this shard read a setting from their configuration file.
#[must_use]
pub fn is_process_setting(shard: ShardId, name: &str) -> bool {
    if shard == CATALOG {
        return name == COORDINATOR_TAKEOVER;
    }
    name == RESTORED_SHARDS || find(name).is_some_and(|setting| setting.applies_to_instances)
}

/// Validates a value.
///
/// # Errors
/// The name is unknown, or the value is out of range.
pub fn check(name: &str, value: u64) -> Result<(), String> {
    let Some(setting) = find(name) else {
        let names: Vec<_> = SETTINGS.iter().map(|setting| setting.name).collect();
        return Err(format!("there is no setting {name:?}; the settings are {}", names.join(", ")));
    };
    let (least, most) = setting.range;
    if (least..=most).contains(&value) {
        Ok(())
    } else {
        Err(format!("{name}: {value} is not between {least} and {most}"))
    }
}

/// Returns the value of a setting in this catalog, or its default.
#[must_use]
pub fn value(state: &CatalogState, name: &str) -> u64 {
    let set = state.settings.get(name).copied();
    set.or_else(|| find(name).map(|setting| setting.default)).unwrap_or(0)
}

/// Returns the limit of an expansion in bytes of rows per second; 0 is no limit.
#[must_use]
pub fn expand_rate_bytes(state: &CatalogState) -> u64 {
    value(state, "expand_rate_bytes")
}

/// Returns how much log primaries retain for absent mirrors.
#[must_use]
pub fn slot_budget(state: &CatalogState) -> SlotBudget {
    SlotBudget { max_bytes: value(state, "slot_max_bytes"), ..SlotBudget::default() }
}

/// Returns the options for failure detection.
#[must_use]
pub fn detect_options(state: &CatalogState) -> DetectOptions {
    let of = |name| value(state, name);
    let count = |name| u32::try_from(of(name)).unwrap_or(u32::MAX);
    DetectOptions {
        fts_probe_interval_millis: of("fts_probe_interval_ms"),
        fts_probe_timeout_millis: of("fts_probe_timeout_ms"),
        fts_probe_retries: count("fts_probe_retries"),
        fts_mark_mirror_down_grace_period_millis: of("fts_mark_mirror_down_grace_period_ms"),
        fts_replication_attempt_count: count("fts_replication_attempt_count"),
        disk_probe_timeout_millis: of("disk_probe_timeout_ms"),
        recovery_stall_millis: of("recovery_stall_ms"),
        first_heartbeat_millis: of("first_heartbeat_ms"),
        serve_within_millis: of("serve_within_ms"),
        stuck_millis: of("stuck_ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_in_range_and_names_are_sorted() {
        assert!(SETTINGS.is_sorted_by_key(|setting| setting.name));
        for setting in SETTINGS {
            assert_eq!(check(setting.name, setting.default), Ok(()));
        }
    }

    #[test]
    fn unknown_names_and_values_out_of_range_are_refused() {
        assert!(check("fts_probe_intervall_ms", 100).is_err());
        assert!(check("fts_probe_interval_ms", 1).is_err());
    }

    #[test]
    fn mirroring_policies_round_trip() {
        let ways = [
            Mirroring::None,
            Mirroring::Group,
            Mirroring::Spread,
            Mirroring::Block { hosts: 4 },
            Mirroring::Rack,
        ];
        for way in ways {
            assert_eq!(check("mirroring", encode_mirroring(way)), Ok(()));
            assert_eq!(decode_mirroring(encode_mirroring(way), 4), Some(way));
        }
        assert_eq!(decode_mirroring(0, 4), None);
    }

    #[test]
    fn an_empty_catalog_has_the_default_detection_settings() {
        assert_eq!(detect_options(&CatalogState::default()), DetectOptions::default());
    }
}

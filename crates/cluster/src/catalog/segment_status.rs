//! The role, mode and status of an instance, as WarehousePG's tables show them.
//!
//! They are derived from the configuration of the instance's shard. The letters are for printing.

use outrigger_net::ShardConfig;
use outrigger_wal::InstanceId;
use serde::{Deserialize, Serialize};

use crate::placement::Role;

/// The role, mode and status of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SegmentStatus {
    /// Its current role, which may differ from its preferred one.
    pub role: Role,
    /// The column `mode`.
    pub mode: SyncMode,
    /// The column `status`.
    pub status: UpStatus,
}

impl SegmentStatus {
    /// Derives the status of a replica from its shard's configuration. The acting primary is always
    /// up; a lost one is reported as a double fault instead.
    #[must_use]
    pub fn of(config: &ShardConfig, instance: InstanceId) -> Self {
        let is_primary = config.primary == instance;
        let is_synced = config.members().count() > 1 && config.is_member(instance);
        let is_up = is_primary || config.is_member(instance);
        Self {
            role: if is_primary { Role::Primary } else { Role::Mirror },
            mode: if is_synced { SyncMode::InSync } else { SyncMode::NotInSync },
            status: if is_up { UpStatus::Up } else { UpStatus::Down },
        }
    }
}

/// Whether an instance is in sync with another replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SyncMode {
    /// It is in the in-sync set, together with at least one other replica.
    InSync,
    /// It is outside the in-sync set, or alone in it.
    NotInSync,
}

impl SyncMode {
    /// Returns WarehousePG's letter: `s` or `n`.
    #[must_use]
    pub const fn letter(self) -> char {
        match self {
            Self::InSync => 's',
            Self::NotInSync => 'n',
        }
    }
}

/// Whether the configuration counts an instance as up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UpStatus {
    /// It is the primary, or an in-sync mirror.
    Up,
    /// It is down until it is recovered.
    Down,
}

impl UpStatus {
    /// Returns WarehousePG's letter: `u` or `d`.
    #[must_use]
    pub const fn letter(self) -> char {
        match self {
            Self::Up => 'u',
            Self::Down => 'd',
        }
    }
}

//! What would keep a standby from taking over, as far as an unprivileged role can read it. `state`,
//! `take-over --check` and `take-over` share this check, so that they cannot disagree.
//!
//! Delays of the replay and the isolation of transactions are no obstacles: `take-over` lifts the
//! delays, and each connection chooses its own isolation.

use anyhow::Result;
use postgres_protocol::escape::escape_literal;

use super::client::Client;
use crate::log::Refusal;

/// The settings that a hot standby needs to have at least as high as its primary.
const LIMITS: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "max_worker_processes",
];

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error(transparent)]
    Refused(Refusal),

    #[error(
        "the standby has {setting} = {own}, but its primary has {needed}, so its replay stops; \
         raise the setting on the standby, and restart it"
    )]
    LowerLimit { setting: &'static str, own: u64, needed: u64 },

    #[error(
        "the standby has paused its replay, because a limit such as max_connections is lower than \
         on its primary. Resuming or promoting it would shut it down. Raise the setting that its \
         log names, and restart it"
    )]
    AtLimit,

    #[error("the standby's replay is paused; resume it with pg_wal_replay_resume()")]
    Paused,
}

/// The state of a standby's replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Replay {
    Running,
    /// A pause has been requested, and has not begun.
    Pausing,
    Paused,
    /// PostgreSQL has paused it, because the primary has raised one of the [`LIMITS`].
    AtLimit,
}

impl Replay {
    pub(crate) async fn of(server: &mut Client) -> Result<Self> {
        let query = "select case when pg_is_in_recovery() then pg_get_wal_replay_pause_state() end";
        match server.value(query).await?.as_str() {
            "paused" => {}
            "pause requested" => return Ok(Self::Pausing),
            _ => return Ok(Self::Running),
        }

        // An administrator's pause lies between two records. PostgreSQL's lies inside the record
        // that raises the limit, after `xlog_redo` has moved the minimum recovery point to its end.
        // ORDER: the positions are read after the state, so that they no longer move.
        let query =
            "select min_recovery_end_lsn > pg_last_wal_replay_lsn() from pg_control_recovery()";
        Ok(if server.value(query).await? == "t" { Self::AtLimit } else { Self::Paused })
    }
}

/// What a server's ability to take over depends on.
pub(crate) struct Inspection {
    has_recovery_target: bool,
    has_slot: bool,
    allows_alter_system: bool,
    limits: [u64; LIMITS.len()],
    replay: Replay,
}

impl Inspection {
    /// Inspects a server for a group whose slot has this name.
    pub(crate) async fn of(server: &mut Client, slot: &str) -> Result<Self> {
        let query = format!(
            "select concat(current_setting('recovery_target'), current_setting('recovery_target_lsn'),
                           current_setting('recovery_target_name'),
                           current_setting('recovery_target_time'),
                           current_setting('recovery_target_xid')),
                    count(*) < current_setting('max_replication_slots')::int,
                    current_setting('allow_alter_system', true), {}
             from pg_replication_slots
             where slot_name <> {}",
            LIMITS.map(|name| format!("current_setting('{name}')")).join(", "),
            escape_literal(slot)
        );
        let [recovery_target, has_slot, alter_system, values @ ..] =
            server.row::<{ 3 + LIMITS.len() }>(&query).await?;

        let mut limits = [0; LIMITS.len()];
        for (limit, value) in limits.iter_mut().zip(values) {
            *limit = value.parse()?;
        }
        Ok(Self {
            has_recovery_target: !recovery_target.is_empty(),
            has_slot: has_slot == "t",
            allows_alter_system: alter_system != "off",
            limits,
            replay: Replay::of(server).await?,
        })
    }

    /// Returns the most serious obstacle of a standby. With its `primary`, a lower limit shows
    /// before the replay has reached the record that raises it.
    pub(crate) fn obstacle(&self, primary: Option<&Self>) -> Option<Obstacle> {
        let needed = primary.map_or(self.limits, |primary| primary.limits);
        let lower = (0..LIMITS.len()).find(|index| self.limits[*index] < needed[*index]);

        if let Some(index) = lower {
            let setting = LIMITS[index];
            Some(Obstacle::LowerLimit { setting, own: self.limits[index], needed: needed[index] })
        } else if self.replay == Replay::AtLimit {
            Some(Obstacle::AtLimit)
        } else if self.has_recovery_target {
            Some(Obstacle::Refused(Refusal::RecoveryTarget))
        } else if !self.has_slot {
            Some(Obstacle::Refused(Refusal::NoFreeSlot))
        } else if !self.allows_alter_system {
            Some(Obstacle::Refused(Refusal::AlterSystemOff))
        } else if self.replay != Replay::Running {
            Some(Obstacle::Paused)
        } else {
            None
        }
    }
}

//! Which replicas `outrigger recover` acts on, and in which mode.
//!
//! A replica is selected for one of three reasons:
//!
//! - It is out of sync, or does not run. It catches up from its own files, unless `-F` is given.
//! - It runs, but is *held by its old store*: work of an epoch that has ended still uses the store,
//!   which therefore cannot close. Its process is restarted.
//! - It is a mirror whose store is *unsound*, which means that the store is corrupt, supplies no
//!   snapshot, or differs from the primary's. It is rebuilt in full.

use std::fmt;

use outrigger_cluster::internals::admin::{InstanceCondition, RecoverMode};
use outrigger_cluster::internals::placement::{InstanceLocation, Role};
use outrigger_cluster::internals::{Dbid, ProcessState};
use outrigger_wal::{InstanceId, ShardId};

use super::Recover;
use crate::cli::layout::place_of;
use crate::cli::state::replicas::{CATALOG, Pair, ReplicaEntry};

/// A replica, and what will be done with it.
#[derive(Clone, Debug)]
pub(super) struct Recovery {
    pub(super) shard: ShardId,
    pub(super) mode: RecoverMode,
    pub(super) instance: InstanceId,
    pub(super) dbid: Dbid,
    pub(super) preferred_role: Role,
    pub(super) place: InstanceLocation,
    /// The primary that supplies the data; `None` if the replica is the primary itself.
    pub(super) source: Option<InstanceLocation>,
    /// Where the replica moves to; `None` if it is recovered in place.
    pub(super) target: Option<Target>,
    /// The recovery has already begun, so the command only follows it.
    pub(super) in_progress: bool,
    pub(super) restart_reason: Option<RestartReason>,
}

/// The replica that replaces a failed one in another place.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) place: InstanceLocation,
    /// `None` until the new replica has a row in the catalog or in the plan.
    pub(super) instance: Option<InstanceId>,
}

/// Why the process of a replica is restarted, although it runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum RestartReason {
    CountsAsDead,
    HeldByOldStore,
}

impl RestartReason {
    fn of(replica: &ReplicaEntry<'_>) -> Option<Self> {
        // For the standby, its connection to the coordinator shows whether it is alive.
        let counts_as_dead = replica.condition() == InstanceCondition::Dead
            || (replica.shard == CATALOG && !replica.is_alive());
        let is_running = matches!(replica.process(), Some(ProcessState::Running { .. }));

        if counts_as_dead && is_running {
            Some(Self::CountsAsDead)
        } else if is_held_by_old_store(replica) {
            Some(Self::HeldByOldStore)
        } else {
            None
        }
    }
}

impl fmt::Display for RestartReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CountsAsDead => "counts as dead",
            Self::HeldByOldStore => "is held by its old store",
        })
    }
}

impl Recovery {
    /// Returns the recovery of a replica; `None` if the replica has no row in the catalog.
    pub(super) fn of(
        pair: &Pair<'_>,
        replica: &ReplicaEntry<'_>,
        requested: RecoverMode,
    ) -> Option<Self> {
        let mode = choose_mode(pair, replica, requested);
        let replacement = replacement_of(pair, replica);
        let restart_reason = RestartReason::of(replica);

        // A request for a full recovery interrupts a replica that is catching up.
        let keeps_catching_up =
            replica.is_recovering() && restart_reason.is_none() && mode == RecoverMode::Auto;

        Some(Self {
            shard: pair.shard,
            mode: if replacement.is_some() { RecoverMode::Full } else { mode },
            instance: replica.id(),
            dbid: replica.dbid()?,
            preferred_role: replica.preferred_role(),
            place: place_of(replica),
            source: if replica.is_primary() { None } else { pair.primary().map(place_of) },
            target: replacement
                .map(|new| Target { place: place_of(new), instance: Some(new.id()) }),
            in_progress: replacement.is_some() || keeps_catching_up,
            restart_reason,
        })
    }
}

/// Returns a recovery for each failed replica of these shards that the options cover.
pub(super) fn failed_replicas(options: &Recover, pairs: &[Pair<'_>]) -> Vec<Recovery> {
    let mode = if options.full { RecoverMode::Full } else { RecoverMode::Auto };
    // Only mirrors can move, or be named in a file for `-i`.
    let takes_only_mirrors = !options.onto.is_empty() || options.output.is_some();

    let mut recoveries = Vec::new();
    for pair in pairs {
        if options.shard.is_some_and(|wanted| wanted != pair.shard.0) {
            continue;
        }

        // A failed replica that is still the primary is one that no mirror could replace. It has
        // every commit, so it is started again and never rebuilt.
        if let Some(primary) = pair.primary()
            && !takes_only_mirrors
            && (!primary.is_alive() || is_held_by_old_store(primary))
        {
            recoveries.extend(Recovery::of(pair, primary, RecoverMode::Auto));
        }

        for mirror in pair.mirrors() {
            // The host of such a mirror works, so `-p` has no reason to move it.
            if is_held_by_old_store(mirror) && !options.onto.is_empty() {
                continue;
            }
            if mirror_needs_recovery(pair, mirror) {
                recoveries.extend(Recovery::of(pair, mirror, mode));
            }
        }
    }
    recoveries
}

pub(super) fn mirror_needs_recovery(pair: &Pair<'_>, mirror: &ReplicaEntry<'_>) -> bool {
    is_out_of_sync_or_down(mirror)
        || is_held_by_old_store(mirror)
        || is_unsound_mirror(pair, mirror)
}

/// Returns the newer of two mirrors if it has failed, and the primary can do without it. A mirror
/// on one of the `named` hosts counts as failed whenever it is not recovering.
pub(super) fn failed_replacement(pair: &Pair<'_>, named: &[String]) -> Option<InstanceId> {
    let mirrors: Vec<_> = pair.remaining_mirrors().collect();
    if mirrors.len() < 2 {
        return None;
    }

    let newer = mirrors.iter().max_by_key(|mirror| mirror.dbid())?;
    let has_failed = newer.is_excluded()
        || matches!(newer.process(), None | Some(ProcessState::Exited { .. }))
        || named.iter().any(|host| host == newer.host());
    let is_idle = !newer.is_member() && !newer.is_recovering();
    (has_failed && is_idle && pair.primary()?.is_alive()).then(|| newer.id())
}

fn choose_mode(pair: &Pair<'_>, replica: &ReplicaEntry<'_>, requested: RecoverMode) -> RecoverMode {
    if is_held_by_old_store(replica) && replica.is_member() && replica.differs_at.is_none() {
        // Nothing is wrong with its files, so a restart suffices even with `-F`.
        RecoverMode::Auto
    } else if is_unsound_mirror(pair, replica) {
        // More log would not repair its store.
        RecoverMode::Full
    } else {
        requested
    }
}

/// Returns the mirror that an earlier command has created to replace this one. A new replica always
/// gets a higher dbid.
fn replacement_of<'a, 'state>(
    pair: &'a Pair<'state>,
    replica: &ReplicaEntry<'_>,
) -> Option<&'a ReplicaEntry<'state>> {
    if replica.is_primary() || replica.is_recovering() {
        return None;
    }

    pair.remaining_mirrors()
        .filter(|other| other.dbid() > replica.dbid())
        .max_by_key(|other| other.dbid())
}

/// Also holds for a replica whose recovery has begun.
fn is_out_of_sync_or_down(replica: &ReplicaEntry<'_>) -> bool {
    // The standby of a lost host enters the configuration of a new generation only when it runs.
    let is_known = replica.status.is_some() || replica.shard == CATALOG;
    !replica.is_being_removed() && is_known && (!replica.is_member() || !replica.is_alive())
}

fn is_held_by_old_store(replica: &ReplicaEntry<'_>) -> bool {
    !replica.is_being_removed() && replica.readiness().is_held_by_old_store()
}

/// Returns whether a mirror's store is unsound, and its primary can supply a sound one.
fn is_unsound_mirror(pair: &Pair<'_>, mirror: &ReplicaEntry<'_>) -> bool {
    (has_unsound_store(mirror) || mirror.differs_at.is_some())
        && !mirror.is_being_removed()
        && pair.primary().is_some_and(|primary| primary.is_alive() && !has_unsound_store(primary))
}

/// Returns whether a replica's store is corrupt, or supplies no snapshot.
fn has_unsound_store(replica: &ReplicaEntry<'_>) -> bool {
    let fault = replica.instance.and_then(|instance| instance.store_fault);
    fault.is_some_and(|fault| fault.calls_for_switchover)
}

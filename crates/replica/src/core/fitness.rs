//! Detects a primary that cannot make progress, and makes it step down so that a mirror can take
//! over.
//!
//! The primary's log or store counts as stalled only while a mirror is ahead of it. A command that
//! is slow on every replica, or a stall of shared storage, therefore causes no failover. A store
//! that runs ahead of the commit LSN is exempt while the primary serves: commits do not wait for
//! it, and a long transaction would look just like a hang.
//!
//! A replica that is not serving yet may step down even though it is making progress. A new primary
//! whose store is not ready yields to a mirror that could serve at once, so the fastest store never
//! has to yield. A candidate yields when its election takes too long, because another replica may
//! reach more members or have less log to fetch. The candidate keeps the log that it has fetched,
//! so it eventually wins if no other replica can.
//!
//! A primary with a hung disk cannot persist the end of its epoch as a switchover does (S9), so
//! this step-down is not announced. The primary stops serving and closes its connections, which the
//! other replicas treat as a crash. A higher epoch then fences it (S0), and it can serve again only
//! in a new epoch.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use outrigger_wal::{Epoch, Lsn, Micros};
use serde::{Deserialize, Serialize};

use super::ReplicaCore;
use super::event::{Action, Event};
use super::peers::{ConnectedPeer, Peer};
use super::phase::Phase;
use super::store_ahead::StorePhase;

/// A store that is busy with a snapshot may stall this many times longer than the limit.
const BUSY_FACTOR: u32 = 64;
/// How often a candidate's patience can double. The disks of the members may be very slow.
const MAX_DOUBLINGS: u32 = 5;

/// What a replica does in an epoch in which it is the recorded primary.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Fitness {
    /// It has begun no such epoch.
    #[default]
    NotPrimary,
    /// Enough members for a commit are answering.
    Working(Epoch),
    /// It cannot commit unless a replica returns or catches up, or the recorded set changes.
    Blocked(Epoch),
    /// It has stepped down because it could not work.
    SteppedDown(Epoch),
}

/// What a replica has to wait for before it could serve as primary. It is displayed as a clause
/// about that replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ServingBlocker {
    /// Its store has run ahead in an epoch that has ended, and is still in use.
    StoreInUse,
    /// That store is being opened again.
    StoreOpening,
    /// It has begun an epoch, and its store still replays the earlier ones.
    Replay,
    /// It is a candidate, and fetches the log of a member that is further on.
    Log,
}

impl Display for ServingBlocker {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::StoreInUse => {
                "it has to reopen its store, but a read, a transaction or a checkpoint from its \
                 time as the primary still uses it"
            }
            Self::StoreOpening => "it is reopening its store after its time as the primary",
            Self::Replay => "its store has yet to replay the log",
            Self::Log => "it has yet to fetch the log that it lacks",
        })
    }
}

/// A fault of a replica that only its host can see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HostFault {
    /// The disk probe fails or hangs.
    DiskUnwritable,
    /// The other nodes send it no requests, so they cannot forward writes either.
    Unreachable,
}

/// Work of a store that may keep it from applying records.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum StoreLoad {
    /// It has none.
    #[default]
    Idle,
    /// It takes a snapshot, or applies a large record.
    Busy,
    /// It changes its schema. That can take hours, and the replicas differ in speed by any amount,
    /// so no limit would tell a slow store from one that hangs.
    Migrating,
}

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Stalls {
    disk: Stall,
    store: Stall,
    busy_store: Stall,
    start: Stall,
    host: Stall,
    election: Stall,
}

/// An LSN at which the primary has stood since this time, although a mirror did better.
#[derive(Clone, Copy, Default, Debug)]
struct Stall(Option<(Lsn, Micros)>);

impl Stall {
    /// Returns how long the stall has lasted. Progress beyond `at` starts a new one.
    fn measure(&mut self, now: Micros, at: Lsn, is_stalled: bool) -> Duration {
        if !is_stalled {
            self.0 = None;
            return Duration::ZERO;
        }

        let since = match self.0 {
            Some((lsn, since)) if lsn == at => since,
            _ => now,
        };
        self.0 = Some((at, since));
        now.since(since)
    }
}

impl ReplicaCore {
    /// Only the replica of a group watches itself, because it has no coordinator.
    pub(crate) const fn is_in_group(&self) -> bool {
        self.options.step_down_after.is_some()
    }

    /// Returns what this replica does as primary.
    #[must_use]
    pub fn fitness(&self) -> Fitness {
        let epoch = self.control.epoch;
        match (self.phase.peers(), &self.config) {
            (Some(peers), Some(config))
                if self.phase.primary().is_some()
                    && peers.can_commit(config)
                    && !self.are_writes_paused() =>
            {
                Fitness::Working(epoch)
            }
            (Some(_), _) => Fitness::Blocked(epoch),
            (None, _) if self.unfit_epoch == Some(epoch) => Fitness::SteppedDown(epoch),
            (None, _) => Fitness::NotPrimary,
        }
    }

    /// Returns what this replica has to wait for before it could serve as primary.
    #[must_use]
    pub fn serving_blocker(&self) -> Option<ServingBlocker> {
        if self.committing_epoch().is_some() {
            return None;
        }

        match (self.store_phase, &self.phase) {
            (StorePhase::Ahead { .. } | StorePhase::Closing, _) => Some(ServingBlocker::StoreInUse),
            (StorePhase::Opening, _) => Some(ServingBlocker::StoreOpening),
            (_, Phase::Electing(election)) if election.adoption.is_some() => {
                Some(ServingBlocker::Log)
            }
            (_, Phase::Primary(_)) if self.applied() < self.commit => Some(ServingBlocker::Replay),
            _ => None,
        }
    }

    pub(super) fn poll_fitness(&mut self, out: &mut Vec<Action>) {
        if let Some(reason) = self.measure_stalls() {
            self.step_down_as_unfit(reason, out);
        }
    }

    /// Steps down, and leaves the next epoch to another replica for a while.
    pub(super) fn step_down_as_unfit(&mut self, reason: &'static str, out: &mut Vec<Action>) {
        if matches!(self.phase, Phase::Electing(_)) {
            self.failed_elections = self.failed_elections.saturating_add(1);
            out.push(Action::Event(Event::ElectionFailed { epoch: self.control.epoch, reason }));
        }

        self.unfit_epoch = Some(self.control.epoch);
        self.stalls = Stalls::default();
        self.step_down(reason, out);
    }

    /// Returns why this primary must step down, if one of its stalls has lasted too long.
    fn measure_stalls(&mut self) -> Option<&'static str> {
        let peers = if self.phase.has_stepped_down() { None } else { self.phase.peers() };
        let (Some(limit), Some(peers), Some(config)) =
            (self.options.step_down_after, peers, &self.config)
        else {
            self.stalls = Stalls::default();
            return None;
        };

        let now = self.now;
        let durable = self.log.durable();
        let applied = self.apply_queue.applied();

        // A log that is paused on purpose does not hang.
        let is_disk_behind = peers.successors(config).any(|peer| peer.observed_durable() > durable)
            && !self.are_writes_paused();

        let connections = peers.successors(config).filter_map(Peer::connection);
        let best_applied = connections.map(ConnectedPeer::applied).max().unwrap_or_default();
        let is_store_behind = !self.options.store_runs_ahead
            && self.store_load != StoreLoad::Migrating
            && self.serving_epoch().is_some()
            && applied < best_applied.min(self.commit);
        let could_mirror_serve_sooner = self.phase.primary().is_some_and(|primary| {
            applied < primary.first_block_end && primary.first_block_end <= best_applied
        });
        let is_fetching = matches!(&self.phase, Phase::Electing(it) if it.adoption.is_some());

        let is_host_faulty = match self.host_fault {
            // Without a disk it may never get as far as streaming to a mirror.
            Some(HostFault::DiskUnwritable) => config.members().count() > 1,
            Some(HostFault::Unreachable) => peers.can_commit_without_me(config),
            None => false,
        };

        // A failover costs more than a short stall of a disk, so a disk gets as long as a mirror's.
        let disk_limit = limit.max(self.options.replica_stall_timeout);
        let stalls = &mut self.stalls;
        if stalls.disk.measure(now, durable, is_disk_behind) >= disk_limit {
            return Some("its disk hangs");
        }

        let is_electing = matches!(self.phase, Phase::Electing(_));
        let patience = disk_limit.saturating_mul(1 << self.failed_elections.min(MAX_DOUBLINGS));
        if stalls.election.measure(now, Lsn::ZERO, is_electing) >= patience {
            if is_fetching {
                return Some("it lags far behind another member");
            }
            return Some("too few intact members answer, or their logs lack a commit");
        }
        if stalls.start.measure(now, Lsn::ZERO, could_mirror_serve_sooner) >= limit {
            return Some("its store is not ready, and that of a mirror is");
        }

        let is_store_stuck = is_store_behind && self.store_load == StoreLoad::Idle;
        if stalls.store.measure(now, applied, is_store_stuck) >= limit
            || stalls.busy_store.measure(now, applied, is_store_behind) / BUSY_FACTOR >= limit
        {
            return Some("it applies no more records");
        }

        if stalls.host.measure(now, Lsn::ZERO, is_host_faulty) < limit {
            return None;
        }
        match self.host_fault {
            Some(HostFault::Unreachable) => Some("nobody can connect to it"),
            _ => Some("its disk accepts no writes"),
        }
    }

    /// To the others this is a restart of the primary, so it needs no rule of its own (S5).
    pub(super) fn abandon_epoch(&mut self, epoch: Epoch, out: &mut Vec<Action>) {
        if self.serving_epoch() != Some(epoch) {
            return;
        }

        self.step_down("its store has given up the epoch", out);
        if !self.is_closing {
            self.propose_epoch_if_primary(out);
        }
    }

    pub(super) fn on_quorum_lost(&mut self, epoch: Epoch, out: &mut Vec<Action>) {
        if self.control.epoch == epoch && self.phase.peers().is_some() {
            self.step_down("no majority of the voters answers it", out);
        }
    }
}

//! A primary that cannot work steps down, so that a mirror takes over.
//!
//! Its disk or its store counts as hung only while a mirror is further on. So neither a command
//! that is slow everywhere nor a stall of shared storage causes a failover, and a primary never
//! steps down without a successor.
//!
//! With a hung disk it cannot end its epoch durably (S9), so it announces nothing. It stops serving
//! and closes its connections, which to the others is a crash: a higher epoch fences it (S0), and
//! it serves again only in a new one.

use outrigger_wal::{Epoch, Lsn, Micros};

use super::ReplicaCore;
use super::event::Action;
use super::peers::Peer;
use super::phase::Phase;

/// What a replica does in an epoch in which it is the recorded primary.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Fitness {
    /// It has begun no such epoch.
    #[default]
    NotPrimary,
    /// Every replica answers for which commits wait.
    Working(Epoch),
    /// It cannot commit unless a replica returns, or the in-sync set changes.
    Blocked(Epoch),
    /// It has stepped down because it could not work.
    SteppedDown(Epoch),
}

/// A fault of a replica that only its host can see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HostFault {
    /// The disk probe fails or hangs.
    DiskUnwritable,
    /// The other nodes send it no requests, so they cannot forward writes either.
    Unreachable,
}

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Stalls {
    disk: Stall,
    store: Stall,
    host: Stall,
}

/// An LSN at which the primary has stood since this time, although a mirror did better.
#[derive(Clone, Copy, Default, Debug)]
struct Stall(Option<(Lsn, Micros)>);

impl Stall {
    /// Returns how long the stall has lasted, in microseconds.
    fn measure(&mut self, now: Micros, at: Lsn, has_successor: bool) -> u64 {
        let since = self.0.filter(|(lsn, _)| *lsn == at).map_or(now, |(_, since)| since);
        self.0 = has_successor.then_some((at, since));
        if has_successor { now.since(since) } else { 0 }
    }
}

impl ReplicaCore {
    /// Returns what this replica does as primary.
    #[must_use]
    pub fn fitness(&self) -> Fitness {
        let epoch = self.control.epoch;
        let peers = self.phase.peers().filter(|_| !matches!(self.phase, Phase::Promoting(_)));
        match (peers, &self.config) {
            (Some(peers), Some(config)) if peers.can_commit(config) => Fitness::Working(epoch),
            (Some(_), _) => Fitness::Blocked(epoch),
            (None, _) if self.unfit_epoch == Some(epoch) => Fitness::SteppedDown(epoch),
            (None, _) => Fitness::NotPrimary,
        }
    }

    pub(super) fn poll_fitness(&mut self, out: &mut Vec<Action>) {
        let (Some(limit), Phase::Primary(primary), Some(config)) =
            (self.options.step_down_millis, &mut self.phase, &self.config)
        else {
            return;
        };
        let (now, durable, applied) = (self.now, self.log.durable(), self.apply_queue.applied());
        let (peers, stalls) = (&primary.peers, &mut primary.stalls);
        let is_over = |stall: &mut Stall, at: Lsn, is_better: &dyn Fn(&Peer) -> bool| {
            stall.measure(now, at, peers.has_successor(config, is_better)) / 1_000 >= limit
        };
        // A store that is paused for a comparison does not hang.
        let is_applying = self.apply_queue.limit(now, self.commit) > applied;
        let has_applied_more =
            |peer: &Peer| is_applying && peer.connection().is_some_and(|up| up.applied() > applied);
        let reason = if is_over(&mut stalls.disk, durable, &|it| it.observed_durable() > durable) {
            "its disk hangs"
        } else if is_over(&mut stalls.store, applied, &has_applied_more) {
            "it applies no more records"
        } else if !is_over(&mut stalls.host, Lsn::ZERO, &|_| self.host_fault.is_some()) {
            return;
        } else if self.host_fault == Some(HostFault::Unreachable) {
            "nobody can connect to it"
        } else {
            "its disk accepts no writes"
        };
        self.unfit_epoch = Some(primary.epoch);
        self.step_down(reason, out);
    }

    pub(super) fn on_quorum_lost(&mut self, epoch: Epoch, out: &mut Vec<Action>) {
        if self.control.epoch == epoch && self.phase.peers().is_some() {
            self.step_down("no majority of the voters answers it", out);
        }
    }
}

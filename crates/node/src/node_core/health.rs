//! Detects that a node's state is stale: the node is cut off, lags, or cannot reach its primary.
//!
//! A replica knows only the commits that have reached it, so behind a slow link it would believe
//! that it is up to date. The node therefore also uses the commit LSN that the primary reports to
//! the voters, and that they repeat in every reply.

use std::time::Duration;

use outrigger_wal::{DurableMark, Lsn, Micros};

use super::NodeOptions;
use super::conditions::Staleness;
use super::event::ReplicaView;
use super::timeouts::Timeouts;

#[derive(Debug)]
pub(super) struct Health {
    /// When the node last heard a primary, or served as one.
    heard_at: Micros,
    /// The highest commit LSN that a voter has reported.
    reported: DurableMark,
    /// A commit LSN that the node has to apply, and since when it knows that.
    target: DurableMark,
    target_since: Micros,
    is_lagging: bool,
    unanswered: Option<Unanswered>,
    staleness: Option<Staleness>,
}

/// The primary of an epoch has answered none of this node's requests for some time.
#[derive(Clone, Copy, Debug)]
struct Unanswered {
    epoch: u64,
    since: Micros,
}

impl Health {
    pub(super) const fn new(now: Micros) -> Self {
        Self {
            heard_at: now,
            reported: DurableMark::NONE,
            target: DurableMark::NONE,
            target_since: now,
            is_lagging: false,
            unanswered: None,
            staleness: None,
        }
    }

    pub(super) fn on_commit_reported(&mut self, commit: DurableMark) {
        self.reported = self.reported.max(commit);
    }

    /// Takes note of a request to the vote of the primary of `epoch`. It takes the same way as
    /// forwarded writes and reads, and every node sends one each second.
    pub(super) fn on_primary_asked(&mut self, now: Micros, epoch: u64, is_answered: bool) {
        self.unanswered.take_if(|earlier| is_answered || earlier.epoch != epoch);
        if !is_answered {
            self.unanswered.get_or_insert(Unanswered { epoch, since: now });
        }
    }

    pub(super) fn observe(&mut self, now: Micros, replica: &ReplicaView, options: &NodeOptions) {
        let limit = Timeouts::new(options.takeover).stale;
        let is_witness = replica
            .config
            .as_ref()
            .is_some_and(|config| config.replica(options.instance).is_none());

        // No primary streams to a witness, so requests from other processes are its sign of life.
        let heard_ago = if replica.is_serving {
            Some(Duration::ZERO)
        } else if is_witness {
            Some(replica.asked_ago)
        } else {
            replica.primary_heard_ago
        };
        if let Some(heard_ago) = heard_ago {
            let micros = u64::try_from(heard_ago.as_micros()).unwrap_or(u64::MAX);
            self.heard_at = self.heard_at.max(Micros(now.0.saturating_sub(micros)));
        }

        self.measure_lag(now, replica, limit);

        let is_unanswered = self.unanswered.is_some_and(|Unanswered { epoch, since }| {
            epoch == replica.epoch.number && now.since(since) > limit
        });
        self.staleness = if now.since(self.heard_at) > limit {
            Some(Staleness::CutOff)
        } else if self.is_lagging && !is_witness {
            Some(Staleness::Lagging)
        } else if is_unanswered {
            Some(Staleness::Unanswered)
        } else {
            None
        };
    }

    pub(super) const fn staleness(&self) -> Option<Staleness> {
        self.staleness
    }

    /// Checks that the node applies each sampled commit LSN within `limit`. A lag in bytes would
    /// depend on the load.
    fn measure_lag(&mut self, now: Micros, replica: &ReplicaView, limit: Duration) {
        // An LSN of an earlier epoch says nothing about the progress of this one.
        let epoch = replica.epoch.number;
        let reported = if self.reported.epoch == epoch { self.reported.lsn } else { Lsn::ZERO };
        let commit = reported.max(replica.commit);
        if self.target.epoch != epoch {
            self.target = DurableMark { epoch, lsn: self.target.lsn.min(commit) };
        }

        // A store that runs ahead lacks nothing, even while a transaction holds up its applied LSN.
        let lacks_nothing = replica.is_serving && replica.position.unapplied_bytes == 0;
        let applied = if lacks_nothing { replica.commit } else { replica.applied };

        // A node that is late for one target counts as lagging until it is in time for another.
        let is_late = now.since(self.target_since) > limit;
        if applied >= self.target.lsn {
            self.is_lagging = is_late && applied < commit;
            self.target.lsn = commit;
            self.target_since = now;
        } else if is_late {
            self.is_lagging = true;
        }
    }
}

//! The failover decision for one shard, as one pure function: [`decide_failover`].
//!
//! # Guarantees
//! - Only a member of the recorded in-sync set is promoted (S3), and never one whose log ends below
//!   its durable floor (S6) or that may be rebuilt at any moment.
//! - Nothing is promoted while the primary answers, unless it has stepped down (S9), does not
//!   start to serve, or has lost all connections. A primary that has begun to serve is never
//!   replaced for being slow, however long a transaction holds its store.
//! - A decision is only a proposal: the register checks it again, and epochs fence it.
//! - The same state yields the same decision, so a lost answer costs only a repetition.
//!
//! The coordinator carries the decisions out. For the catalog itself the voters decide
//! ([`outrigger_replica::internals::voters`]).

mod decision;
pub(crate) mod detect;
pub(crate) mod heartbeat;
pub(crate) mod readiness;
mod view;

use std::cmp::Reverse;
use std::time::Duration;

use outrigger_wal::{InstanceId, Micros};

pub use decision::Decision;
pub(crate) use decision::ReplicaFault;
pub use view::{Mirrors, PrimaryChange, ReplicaView, ShardView, SwitchoverAnswer};

use detect::{DetectOptions, FailureReason, Health};

/// A switchover pauses writes until the mirror has applied everything. So none is begun without an
/// administrator while the mirror lacks more than this, as it soon does if its store hangs.
const MAX_UNAPPLIED_BYTES: u64 = 4 << 20;

/// Returns what to do about a shard now.
#[must_use]
pub fn decide_failover(view: &ShardView<'_>, options: &DetectOptions) -> Decision {
    if let Some(decision) = finish_switchover(view) {
        return decision;
    }

    // A primary that is not watched yet counts as one that was not heard yet.
    let Some(primary) = view.replica(view.config.primary) else { return Decision::Nothing };

    match primary.health {
        Health::Up if is_idle(view, primary, options) => {
            let since = earlier_by(view.now, primary.idle_for);
            replace_primary(view, FailureReason::NotServing, since, options)
        }
        Health::Up if primary.isolated_for >= options.timeout().saturating_mul(2) => {
            let since = earlier_by(view.now, primary.isolated_for);
            replace_primary(view, FailureReason::NotServing, since, options)
        }
        Health::Up if should_yield(view, primary, options) => {
            let since = earlier_by(view.now, primary.waited_for);
            replace_primary(view, FailureReason::NotServing, since, options)
        }
        Health::Up => match sound_successor(view, primary, options) {
            Some(mirror) => Decision::SwitchoverThrough { mirror },
            None => check_mirrors(view, options),
        },
        Health::Suspect { .. } => Decision::Nothing,
        Health::Recovering { .. } => Decision::WaitFor { replica: primary.instance },
        Health::Dead { reason, since } => replace_primary(view, reason, since, options),
    }
}

/// Returns whether the primary answers, but does not start to serve. If the shard has no other
/// replica, declaring it dead would not help.
fn is_idle(view: &ShardView<'_>, primary: &ReplicaView, options: &DetectOptions) -> bool {
    primary.idle_for >= options.serve_within() && view.mirrors == Mirrors::Configured
}

/// Returns whether the primary has been held up for long, and a mirror could serve at once. Without
/// such a mirror the primary stays, because it may become ready at any moment.
fn should_yield(view: &ShardView<'_>, primary: &ReplicaView, options: &DetectOptions) -> bool {
    if !primary.readiness.is_held_up() || primary.waited_for < options.serve_within() {
        return false;
    }

    // The mirror's store must be further on, so that two slow stores do not take turns for ever.
    let best = view.candidates().first().copied();
    best.is_some_and(|best| best.could_serve_at_once(options) && best.applied > primary.applied)
}

/// Returns the mirror that should take over from a primary whose store is corrupt, or cannot supply
/// a snapshot.
fn sound_successor(
    view: &ShardView<'_>,
    primary: &ReplicaView,
    options: &DetectOptions,
) -> Option<InstanceId> {
    if !primary.store_fault?.calls_for_switchover || view.pending_change.is_some() {
        return None;
    }

    let successor = view.candidates().into_iter().find(|mirror| {
        mirror.could_serve_at_once(options)
            && mirror.primary_last_heard.is_some()
            && mirror.store_fault.is_none_or(|fault| fault.call.is_optional())
    })?;
    Some(successor.instance)
}

/// After the primary has stepped down, the mirror of the switchover is promoted if it is still
/// eligible.
fn finish_switchover(view: &ShardView<'_>) -> Option<Decision> {
    let Some(PrimaryChange::Switchover { to, answer: SwitchoverAnswer::SteppedDown, .. }) =
        view.pending_change
    else {
        return None;
    };
    let next = view.candidates().into_iter().find(|replica| replica.instance == to)?;
    Some(Decision::Promote { to: next.instance })
}

fn replace_primary(
    view: &ShardView<'_>,
    reason: FailureReason,
    since: Micros,
    options: &DetectOptions,
) -> Decision {
    let primary = view.config.primary;
    let silence = view.now.since(since);
    let is_recent = silence < options.timeout().saturating_mul(2);
    if view.mirrors == Mirrors::Absent {
        // Only an administrator ends a shutdown, whereas a short outage ends by itself.
        let outage = view.replica(primary).map_or(silence, |replica| replica.outage);
        let is_short = outage < options.short_outage;
        return match reason {
            FailureReason::Silent | FailureReason::Disk if is_recent || is_short => {
                Decision::WaitFor { replica: primary }
            }
            _ => Decision::Shutdown { instance: primary, reason },
        };
    }

    let candidates = view.candidates();
    let Some(best) = candidates.first() else { return no_candidate(view) };

    // One heartbeat may be lost or still on its way.
    let margin = options.interval().saturating_add(options.interval() / 2);

    // Silence may mean that this coordinator is cut off. Only a mirror that answers all the while
    // shows that the primary is the one that is gone.
    let is_steady = best.health.is_up() && view.now.since(best.health_since) > margin;
    if reason == FailureReason::Silent && !is_steady {
        return Decision::WaitFor { replica: best.instance };
    }

    // The primary may well serve its clients, which a mirror that is held up could not.
    let hears_primary = best
        .primary_last_heard
        .is_some_and(|heard_at| view.now.since(heard_at) < options.mirror_grace());
    if reason == FailureReason::Silent && best.readiness.is_held_up() && hears_primary {
        return Decision::WaitFor { replica: best.instance };
    }

    // A mirror that heard the primary after the coordinator last did shows that the primary is
    // still alive, and can pass on a request to step down.
    let relay = candidates.iter().find(|replica| {
        replica.primary_last_heard.is_some_and(|heard_at| heard_at.since(since) > margin)
    });
    if reason == FailureReason::Silent
        && is_recent
        && let Some(mirror) = relay
    {
        return view.switchover_through(mirror.instance, options);
    }

    // A promotion that was just proposed gets time to be recorded.
    if let Some(PrimaryChange::Promotion { to, since }) = view.pending_change
        && view.now.since(since) < options.timeout()
        && candidates.iter().any(|replica| replica.instance == to)
    {
        return Decision::Nothing;
    }

    Decision::Promote { to: best.instance }
}

/// Decides when no replica with every commit is up.
fn no_candidate(view: &ShardView<'_>) -> Decision {
    let on_its_way = view.others().find(|replica| {
        let is_coming = match replica.health {
            Health::Recovering { .. } => true,
            Health::Suspect { .. } => !replica.was_heard || replica.may_be_rebuilding,
            Health::Up => replica.may_be_rebuilding,
            Health::Dead { .. } => false,
        };
        is_coming && view.config.is_member(replica.instance) && !replica.below_floor
    });
    if let Some(replica) = on_its_way {
        return Decision::WaitFor { replica: replica.instance };
    }

    let replicas = view.config.replicas.iter().map(|replica| {
        let observed = view.replica(replica.instance);
        ReplicaFault {
            instance: replica.instance,
            is_member: replica.is_member,
            health: observed.map(|observed| observed.health),
            durable: observed.and_then(|observed| observed.durable),
            below_floor: observed.is_some_and(|observed| observed.below_floor),
        }
    });
    Decision::DoubleFault { replicas: replicas.collect() }
}

/// Decides about a shard whose primary is healthy. The primary manages its mirrors itself, except
/// for those that connect again and again.
fn check_mirrors(view: &ShardView<'_>, options: &DetectOptions) -> Decision {
    let flapping =
        view.others().find(|replica| replica.attempts > options.fts_replication_attempt_count);
    if let Some(replica) = flapping {
        return Decision::DropMirror { mirror: replica.instance, attempts: replica.attempts };
    }

    let grace = options.mirror_grace();
    let is_down = |replica: &&ReplicaView| match replica.health {
        Health::Dead { .. } => true,
        Health::Up => {
            replica.primary_last_heard.is_some_and(|heard_at| view.now.since(heard_at) >= grace)
        }
        Health::Suspect { .. } | Health::Recovering { .. } => false,
    };

    let mirrors: Vec<InstanceId> =
        view.others().filter(is_down).map(|replica| replica.instance).collect();
    if mirrors.is_empty() { Decision::Nothing } else { Decision::MirrorDown { mirrors } }
}

/// Returns the moment that is `span` before `moment`, or the start of the clock.
const fn earlier_by(moment: Micros, span: Duration) -> Micros {
    Micros(moment.0.saturating_sub(Micros::from_elapsed(span).0))
}

impl ReplicaView {
    fn could_serve_at_once(&self, options: &DetectOptions) -> bool {
        self.health.is_up()
            && !self.readiness.is_held_up()
            && self.waited_for < options.timeout()
            && self.unapplied_bytes <= MAX_UNAPPLIED_BYTES
    }
}

impl ShardView<'_> {
    fn replica(&self, instance: InstanceId) -> Option<&ReplicaView> {
        self.replicas.iter().find(|replica| replica.instance == instance)
    }

    /// Returns the configured replicas other than the primary.
    fn others(&self) -> impl Iterator<Item = &ReplicaView> {
        let config = self.config;
        self.replicas.iter().filter(move |replica| {
            replica.instance != config.primary && config.replica(replica.instance).is_some()
        })
    }

    /// Returns the replicas that can be promoted without data loss, best first: answering before
    /// overdue, then ready before held up, then by durable LSN, then by id.
    fn candidates(&self) -> Vec<&ReplicaView> {
        let is_eligible = |replica: &&ReplicaView| {
            let answers = match replica.health {
                Health::Up => true,
                Health::Suspect { .. } => replica.was_heard,
                Health::Recovering { .. } | Health::Dead { .. } => false,
            };
            let is_intact = !replica.below_floor && !replica.may_be_rebuilding;
            answers && is_intact && self.config.is_member(replica.instance)
        };

        let mut candidates: Vec<&ReplicaView> = self.others().filter(is_eligible).collect();
        candidates.sort_by_key(|replica| {
            let is_held_up = replica.readiness.is_held_up();
            (!replica.health.is_up(), is_held_up, Reverse(replica.durable), replica.instance)
        });
        candidates
    }

    fn switchover_through(&self, mirror: InstanceId, options: &DetectOptions) -> Decision {
        match self.pending_change {
            // The request was sent a moment ago.
            Some(PrimaryChange::Switchover { to, since, .. })
                if to == mirror && self.now.since(since) < options.interval() =>
            {
                Decision::Nothing
            }
            _ => Decision::SwitchoverThrough { mirror },
        }
    }
}

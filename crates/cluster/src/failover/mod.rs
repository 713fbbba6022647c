//! The failover decision for one shard, as one pure function: [`decide_failover`].
//!
//! A dead primary is replaced in these steps:
//!
//! 1. The coordinator asks every instance for a [`heartbeat`] ten times a second.
//! 2. The [detector](detect) derives each instance's [`Health`] from the answers, from refused
//!    connections, and from the exits that agents report.
//! 3. The coordinator puts the health of a shard's replicas and its recorded configuration into a
//!    [`ShardView`], and calls [`decide_failover`]. If the primary is dead and an in-sync mirror
//!    answers, the decision is [`Decision::Promote`].
//! 4. The coordinator proposes a configuration with the next epoch and that mirror as primary
//!    (`coordinator/failover.rs`). The [catalog](crate::catalog) records it by compare-and-swap.
//! 5. The mirror receives the configuration and begins the epoch (`core/configuration.rs` and
//!    `core/election.rs` in `outrigger-replica`). It acknowledges nothing more to the old primary,
//!    which needed it for every commit. So the old primary cannot commit, even if it was only
//!    thought to be dead.
//! 6. The promotion leaves the in-sync set as it is. So the new primary of a pair commits only once
//!    the old one follows it, or once it has had the old one removed from the set, like any absent
//!    mirror (`core/peers/membership.rs`). `min_in_sync` may forbid that removal.
//!
//! A *member* is a replica in the recorded in-sync set. The *register* is the shard's entry in the
//! catalog, which holds its configuration and checks each change ([`outrigger_replica::Register`]).
//!
//! # Guarantees
//! - Only a member of the recorded in-sync set is promoted (S3), and never one whose log ends below
//!   its durable floor (S6), whose state is known to differ, or that may be rebuilt at any moment.
//!   The labels are the safety rules in `docs/design/failover.md`.
//! - Nothing is promoted while the primary answers, unless its heartbeats show a failure such as a
//!   hanging disk ([`FailureReason`]), or it has stepped down (S9), does not start to serve, or has
//!   lost all connections. A primary that has begun to serve is never replaced because its store is
//!   slow, however long a transaction holds it.
//! - A decision is only a proposal: the register checks it again, and epochs fence it.
//! - The same state yields the same decision, so a lost answer costs only a repetition.
//!
//! The coordinator itself is not failed over here. The voters own the catalog's configuration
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
    if let Some(to) = switchover_successor(view) {
        return Decision::Promote { to };
    }

    // A primary that is not watched yet counts as one that was not heard yet.
    let Some(primary) = view.replica(view.config.primary) else { return Decision::Nothing };

    match primary.health {
        Health::Up => check_answering_primary(view, primary, options),
        Health::Suspect { .. } => Decision::Nothing,
        Health::Recovering { .. } => Decision::WaitFor { replica: primary.instance },
        Health::Dead { reason, since } => replace_primary(view, Failure { reason, since }, options),
    }
}

/// Why a primary has to be replaced, and since when.
#[derive(Clone, Copy)]
struct Failure {
    reason: FailureReason,
    since: Micros,
}

impl Failure {
    /// Returns whether it is still worth waiting for the primary, or for its orderly switchover.
    /// The wait follows the probe timeout, which administrators tune to their network. It is twice
    /// as long, so that a request and its answer may each be as late as a healthy heartbeat.
    fn is_recent(self, now: Micros, options: &DetectOptions) -> bool {
        now.since(self.since) < options.timeout().saturating_mul(2)
    }
}

/// Returns the mirror for which the primary has stepped down, if it can still be promoted.
fn switchover_successor(view: &ShardView<'_>) -> Option<InstanceId> {
    let Some(PrimaryChange::Switchover { to, answer: SwitchoverAnswer::SteppedDown, .. }) =
        view.pending_change
    else {
        return None;
    };
    view.is_candidate(to).then_some(to)
}

/// Decides about a shard whose primary answers heartbeats. That alone does not mean that it serves.
fn check_answering_primary(
    view: &ShardView<'_>,
    primary: &ReplicaView,
    options: &DetectOptions,
) -> Decision {
    if let Some(span) = unable_to_serve_for(view, primary, options) {
        let since = earlier_by(view.now, span);
        let failure = Failure { reason: FailureReason::NotServing, since };
        return replace_primary(view, failure, options);
    }

    match successor_of_faulty_store(view, primary, options) {
        Some(mirror) => Decision::SwitchoverThrough { mirror },
        None => check_mirrors(view, options),
    }
}

/// Returns for how long an answering primary has been unable to serve, once that is long enough to
/// replace it.
fn unable_to_serve_for(
    view: &ShardView<'_>,
    primary: &ReplicaView,
    options: &DetectOptions,
) -> Option<Duration> {
    // It does not start to serve. Without mirrors, declaring it dead would not help.
    if primary.idle_for >= options.serve_within() && view.mirrors == Mirrors::Configured {
        return Some(primary.idle_for);
    }

    // It answers datagrams, but has no TCP connections. So it can neither commit nor remove its
    // mirror from the in-sync set. It gets more time than a silent primary, because it may still
    // reconnect.
    if primary.isolated_for >= options.timeout().saturating_mul(2) {
        return Some(primary.isolated_for);
    }

    should_yield(view, primary, options).then_some(primary.waited_for)
}

/// Returns whether the primary has long been waiting for its store or its log, while a mirror could
/// serve at once. Without such a mirror the primary stays, because it may become ready at any
/// moment.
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
fn successor_of_faulty_store(
    view: &ShardView<'_>,
    primary: &ReplicaView,
    options: &DetectOptions,
) -> Option<InstanceId> {
    if !primary.store_fault?.calls_for_switchover || view.pending_change.is_some() {
        return None;
    }

    // The request goes through the mirror, so that needs a stream from the primary.
    let successor = view.candidates().into_iter().find(|mirror| {
        let has_stream = mirror.primary_last_heard.is_some();
        has_stream && mirror.has_sound_store() && mirror.could_serve_at_once(options)
    })?;
    Some(successor.instance)
}

/// Decides about a shard whose primary is dead, or cannot serve.
fn replace_primary(view: &ShardView<'_>, failure: Failure, options: &DetectOptions) -> Decision {
    if view.mirrors == Mirrors::Absent {
        return wait_or_shut_down(view, failure, options);
    }

    let Some(best) = view.candidates().first().copied() else { return wait_or_double_fault(view) };

    // Every other reason is evidence of a failure, but a silent primary may be alive and serving.
    if failure.reason == FailureReason::Silent
        && let Some(decision) = check_silent_primary(view, best, failure, options)
    {
        return decision;
    }

    if view.awaits_promotion(options) {
        return Decision::Nothing;
    }
    Decision::Promote { to: best.instance }
}

/// Returns what to do instead of promoting `best`, if the silent primary may still be alive.
fn check_silent_primary(
    view: &ShardView<'_>,
    best: &ReplicaView,
    silence: Failure,
    options: &DetectOptions,
) -> Option<Decision> {
    // One heartbeat may be lost or still on its way.
    let margin = options.interval().saturating_add(options.interval() / 2);

    // Silence may mean that this coordinator is cut off. Only a mirror that answers all the while
    // shows that the primary is the one that is gone.
    let answers_steadily = best.health.is_up() && view.now.since(best.health_since) > margin;
    if !answers_steadily {
        return Some(Decision::WaitFor { replica: best.instance });
    }

    // The primary may well serve its clients, which a mirror that waits for its store could not.
    let hears_primary =
        best.primary_silent_for(view.now).is_some_and(|span| span < options.mirror_grace());
    if hears_primary && best.readiness.is_held_up() {
        return Some(Decision::WaitFor { replica: best.instance });
    }

    // Clients connect through the coordinator, so a primary that it cannot reach is replaced in the
    // end, whether it steps down or not.
    if !silence.is_recent(view.now, options) {
        return None;
    }

    // A mirror that heard the primary after the coordinator last did shows that the primary is
    // still alive, and can pass on a request to step down.
    let relay = view.candidates().into_iter().find(|mirror| {
        mirror.primary_last_heard.is_some_and(|heard_at| heard_at.since(silence.since) > margin)
    })?;
    if view.has_just_asked_for_switchover(relay.instance, options) {
        return Some(Decision::Nothing);
    }
    Some(Decision::SwitchoverThrough { mirror: relay.instance })
}

/// Decides about a failed instance in a cluster without mirrors.
fn wait_or_shut_down(view: &ShardView<'_>, failure: Failure, options: &DetectOptions) -> Decision {
    let primary = view.config.primary;
    let outage = view.replica(primary).map_or(view.now.since(failure.since), |only| only.outage);

    // Only an administrator ends a shutdown, whereas a short outage ends by itself.
    let may_pass = matches!(failure.reason, FailureReason::Silent | FailureReason::Disk);
    let is_short = failure.is_recent(view.now, options) || outage < options.short_outage;
    if may_pass && is_short {
        return Decision::WaitFor { replica: primary };
    }

    Decision::Shutdown { instance: primary, reason: failure.reason }
}

/// Decides about a failed primary when no mirror can be promoted now.
fn wait_or_double_fault(view: &ShardView<'_>) -> Decision {
    let expected = view
        .mirror_views()
        .find(|mirror| view.has_every_commit(mirror) && mirror.may_become_candidate());
    if let Some(mirror) = expected {
        return Decision::WaitFor { replica: mirror.instance };
    }

    let replicas = view.config.replicas.iter().map(|replica| {
        let observed = view.replica(replica.instance);
        ReplicaFault {
            instance: replica.instance,
            is_member: replica.is_member,
            health: observed.map(|observed| observed.health),
            durable: observed.and_then(|observed| observed.durable),
            below_floor: observed.is_some_and(|observed| observed.below_floor),
            differs: observed.is_some_and(|observed| observed.differs),
        }
    });
    Decision::DoubleFault { replicas: replicas.collect() }
}

/// Decides about a shard whose primary is healthy. The primary manages its mirrors itself, except
/// for those that connect again and again.
fn check_mirrors(view: &ShardView<'_>, options: &DetectOptions) -> Decision {
    let flapping =
        view.mirror_views().find(|mirror| mirror.attempts > options.fts_replication_attempt_count);
    if let Some(mirror) = flapping {
        return Decision::DropMirror { mirror: mirror.instance, attempts: mirror.attempts };
    }

    let down = view.mirror_views().filter(|mirror| mirror.is_down_as_mirror(view.now, options));
    let mirrors: Vec<InstanceId> = down.map(|mirror| mirror.instance).collect();
    if mirrors.is_empty() { Decision::Nothing } else { Decision::MirrorDown { mirrors } }
}

/// Returns the moment that is `span` before `moment`, or the start of the clock.
const fn earlier_by(moment: Micros, span: Duration) -> Micros {
    Micros(moment.0.saturating_sub(Micros::from_elapsed(span).0))
}

impl ReplicaView {
    /// Returns whether it is open and has answered, although its latest heartbeat may be overdue.
    const fn is_responsive(&self) -> bool {
        match self.health {
            Health::Up => true,
            Health::Suspect { .. } => self.was_heard,
            Health::Recovering { .. } | Health::Dead { .. } => false,
        }
    }

    /// Returns whether what keeps it from being promoted may end soon: it recovers its log, has not
    /// been heard yet, or waits for its agent to withdraw a rebuild.
    const fn may_become_candidate(&self) -> bool {
        match self.health {
            Health::Recovering { .. } => true,
            Health::Suspect { .. } => !self.was_heard || self.may_be_rebuilding,
            Health::Up => self.may_be_rebuilding,
            Health::Dead { .. } => false,
        }
    }

    /// Returns whether its promotion would pause writes only for a moment.
    fn could_serve_at_once(&self, options: &DetectOptions) -> bool {
        self.health.is_up()
            && !self.readiness.is_held_up()
            && self.waited_for < options.timeout()
            && self.unapplied_bytes <= MAX_UNAPPLIED_BYTES
    }

    /// Returns whether its store fails no call that a primary needs.
    fn has_sound_store(&self) -> bool {
        self.store_fault.is_none_or(|fault| fault.call.is_optional())
    }

    /// Returns how long ago this mirror last heard its primary; `None` if it has no stream.
    fn primary_silent_for(&self, now: Micros) -> Option<Duration> {
        self.primary_last_heard.map(|heard_at| now.since(heard_at))
    }

    /// Returns whether this mirror is dead, or has not heard its primary for the grace period.
    fn is_down_as_mirror(&self, now: Micros, options: &DetectOptions) -> bool {
        match self.health {
            Health::Dead { .. } => true,
            Health::Up => {
                self.primary_silent_for(now).is_some_and(|span| span >= options.mirror_grace())
            }
            Health::Suspect { .. } | Health::Recovering { .. } => false,
        }
    }
}

impl ShardView<'_> {
    fn replica(&self, instance: InstanceId) -> Option<&ReplicaView> {
        self.replicas.iter().find(|replica| replica.instance == instance)
    }

    /// Returns the configured replicas other than the primary.
    fn mirror_views(&self) -> impl Iterator<Item = &ReplicaView> {
        let config = self.config;
        self.replicas.iter().filter(move |replica| {
            replica.instance != config.primary && config.replica(replica.instance).is_some()
        })
    }

    /// Returns whether every commit has waited for this replica (S3), its log still holds what it
    /// has acknowledged (S6), and nothing shows that its store has made something else of that.
    fn has_every_commit(&self, replica: &ReplicaView) -> bool {
        self.config.is_member(replica.instance) && !replica.below_floor && !replica.differs
    }

    /// Returns the mirrors that can be promoted without data loss, best first: answering before
    /// overdue, then ready before waiting for their store, then by durable LSN, then by id.
    fn candidates(&self) -> Vec<&ReplicaView> {
        let mut candidates: Vec<&ReplicaView> = self
            .mirror_views()
            .filter(|mirror| self.has_every_commit(mirror))
            .filter(|mirror| mirror.is_responsive() && !mirror.may_be_rebuilding)
            .collect();

        candidates.sort_by_key(|mirror| {
            let is_held_up = mirror.readiness.is_held_up();
            (!mirror.health.is_up(), is_held_up, Reverse(mirror.durable), mirror.instance)
        });
        candidates
    }

    fn is_candidate(&self, instance: InstanceId) -> bool {
        self.candidates().iter().any(|mirror| mirror.instance == instance)
    }

    /// Returns whether the promotion of a candidate was just proposed, and still has time to be
    /// recorded.
    fn awaits_promotion(&self, options: &DetectOptions) -> bool {
        let Some(PrimaryChange::Promotion { to, since }) = self.pending_change else {
            return false;
        };
        self.now.since(since) < options.timeout() && self.is_candidate(to)
    }

    /// Returns whether a switchover to this mirror was requested within the last interval.
    fn has_just_asked_for_switchover(&self, mirror: InstanceId, options: &DetectOptions) -> bool {
        let Some(PrimaryChange::Switchover { to, since, .. }) = self.pending_change else {
            return false;
        };
        to == mirror && self.now.since(since) < options.interval()
    }
}

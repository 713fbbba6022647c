//! How replicas join and leave the in-sync set.
//!
//! S2: a replica leaves only by a recorded configuration. S4: commits wait for a joining replica
//! before the new configuration is requested, and until the answer arrives.
//!
//! At `min_in_sync` a lost replica stays in it, and commits wait until another one has
//! joined. Waiting longer breaks no rule, and the lost replica can still take over if it returns.

use std::time::Duration;

use outrigger_net::{ConfigVersion, History, Message, ReplicaKind, SenderStage, ShardConfig};
use outrigger_wal::{DurableMark, InstanceId, Lsn, Micros};

use super::{CatchUpProgress, Peer, PeerConnection, Peers, may_connect, others};
use crate::core::event::{Action, Event, LinkId};
use crate::core::options::CoreOptions;
use crate::core::output::Output;
use crate::rules::{Rule, Rules};

/// Reason to close the connection of a replica that left the in-sync set.
///
/// Commits no longer wait for it, but it was told that they do. It would take the commit LSN in a
/// later block as proof that its own disk held those records. A new connection makes it persist the
/// change before it receives such a block.
const LEFT: &str = "the replica is not in the in-sync set; it must reconnect to learn that";

/// Configuration change that was requested and is not answered yet.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct ConfigChange {
    pub(super) base: ConfigVersion,
    pub(super) new: ShardConfig,
    pub(super) requested_at: Micros,
}

/// Whether a replica moves into the in-sync set or out of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Direction {
    Join,
    Leave,
}

/// A replica that is joining the in-sync set (S4).
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingJoin {
    /// No record at or after this LSN is committed without the replica.
    pub(super) wait_from: Lsn,
    pub(super) is_join_sent: bool,
    /// The replica has durably recorded that it is in sync.
    pub(super) is_join_acked: bool,
    /// The version that the requested configuration replaces.
    pub(super) requested_on: Option<ConfigVersion>,
}

impl PendingJoin {
    /// Returns whether the membership was requested. It may be recorded already.
    pub(super) const fn is_requested(&self) -> bool {
        self.requested_on.is_some()
    }

    /// Handles the replica's answer to `Join`.
    pub(super) fn on_joined(&mut self, durable: Lsn) {
        self.is_join_acked = durable >= self.wait_from;
        self.is_join_sent = self.is_join_acked;
    }
}

/// How far the replica that decides has come itself.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct OwnProgress {
    pub(in crate::core) end: Lsn,
    pub(in crate::core) durable: DurableMark,
    pub(in crate::core) applied: Lsn,
    /// The LSN, at most `applied`, up to which writers wait for the mirrors to apply the log.
    pub(in crate::core) awaited_applied: Lsn,
    /// Whether this replica holds everything committed, so that any other replica may leave.
    pub(in crate::core) is_complete: bool,
}

/// Replicas that a recorded configuration has moved into the in-sync set or out of it.
#[derive(Default, Debug)]
pub(in crate::core) struct MembershipChanges {
    pub(in crate::core) joined: Vec<InstanceId>,
    pub(in crate::core) left: Vec<InstanceId>,
    /// Connections to close, with the reason.
    pub(in crate::core) outdated: Vec<(LinkId, &'static str)>,
}

impl MembershipChanges {
    fn close_connection(&mut self, peer: &Peer, reason: &'static str) {
        if let Some(link) = peer.link() {
            self.outdated.push((link, reason));
        }
    }
}

impl Peers {
    /// Measures which mirrors delay commits. Returns the connections of those that do so while they
    /// join: closing one abandons a join that was not requested yet.
    pub(in crate::core) fn poll_lag(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        own: OwnProgress,
        now: Micros,
    ) -> Vec<LinkId> {
        let mut slow_joins = Vec::new();
        if !has_spare_copy(config) {
            return slow_joins;
        }

        let committable = self.durable_on_mirrors(config, config.required_copies() - 1);
        let committable = committable.min(own.durable.lsn);
        let limit = options.replica_lag;
        let is_join_needed = self.is_join_needed(config, options, own, now);

        for (instance, peer) in &mut self.by_instance {
            let awaited = config.is_in_sync(*instance).then_some(own.awaited_applied);
            peer.observe_applied(now, awaited, limit);
            if !peer.blocks_commits(config, *instance) {
                peer.lag.reset();
                continue;
            }

            let wait_from = peer.join.map_or(Lsn::ZERO, |join| join.wait_from);
            peer.lag.observe(now, peer.observed_durable.max(wait_from), committable, limit);
            let may_abandon = !is_join_needed && peer.join.is_some_and(|join| !join.is_requested());
            if may_abandon && peer.is_lagging(options, now) {
                peer.lag.defer_rejoin(now);
                slow_joins.extend(peer.link());
            }
        }

        slow_joins
    }

    /// Returns the highest LSN that is durable on `count` mirrors that are in sync or could join.
    fn durable_on_mirrors(&self, config: &ShardConfig, count: usize) -> Lsn {
        let mirrors = self.by_instance.iter().filter(|(instance, _)| may_join(config, **instance));
        let durable = mirrors.map(|(_, peer)| peer.observed_durable);
        let is_held = |lsn: &Lsn| durable.clone().filter(|other| other >= lsn).count() >= count;
        durable.clone().filter(is_held).max().unwrap_or_default()
    }

    /// Returns whether commits wait for `min_in_sync`: too few in-sync replicas keep up.
    fn is_join_needed(
        &self,
        config: &ShardConfig,
        options: &CoreOptions,
        own: OwnProgress,
        now: Micros,
    ) -> bool {
        let is_unfit = |(instance, peer): &(&InstanceId, &Peer)| {
            is_copy(config, **instance)
                && (!peer.is_streaming()
                    || peer.is_lagging(options, now)
                    || peer.exceeds_apply_lag(own.applied, options.max_apply_lag_bytes))
        };
        let unfit = self.by_instance.iter().filter(is_unfit).count();
        config.copies() < config.required_copies() + unfit
    }

    /// Returns whether writes have to wait until an in-sync mirror has applied more, or has left.
    pub(in crate::core) fn is_apply_behind(
        &self,
        config: &ShardConfig,
        options: &CoreOptions,
        applied: Lsn,
    ) -> bool {
        self.by_instance.iter().any(|(instance, peer)| {
            peer.exceeds_apply_lag(applied, options.max_apply_lag_bytes)
                && config.is_in_sync(*instance)
        })
    }

    /// S4: lets replicas that have nearly caught up join the in-sync set.
    ///
    /// Commits first wait for the replica, from an LSN that is not below the commit LSN. Once it
    /// has reached that LSN, it persists that it is in sync. Only then is the new configuration
    /// requested.
    pub(in crate::core) fn poll_joins(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        rules: Rules,
        own: OwnProgress,
        output: &mut Output<'_>,
    ) {
        if config.replicas.iter().all(|replica| replica.in_sync) {
            return;
        }

        let requires_reach = rules.enforces(Rule::S4Reach);
        let end = own.end;
        let now = output.now;
        let mut candidate = None;

        let is_needed = self.is_join_needed(config, options, own, now);
        for (instance, peer) in &mut self.by_instance {
            let PeerConnection::Connected(connection) = &peer.connection else { continue };
            let is_outside = may_join(config, *instance) && !config.is_in_sync(*instance);
            if !is_outside || connection.stage() != SenderStage::Streaming {
                continue;
            }

            let apply_lag = own.applied.since(connection.applied());
            let is_fit = peer.lag.may_rejoin(now) && apply_lag <= options.max_apply_lag_bytes / 2;
            let is_near = end.since(peer.observed_durable) <= options.join_lag_bytes
                && apply_lag <= options.max_apply_lag_bytes
                && !peer.is_apply_overdue();

            match &mut peer.join {
                None if is_near && (is_fit || is_needed) => {
                    peer.join = Some(PendingJoin {
                        wait_from: end,
                        is_join_sent: false,
                        is_join_acked: false,
                        requested_on: None,
                    });
                }
                Some(join)
                    if !join.is_join_sent
                        && (peer.observed_durable >= join.wait_from || !requires_reach) =>
                {
                    join.is_join_sent = true;
                    if !requires_reach {
                        // Seeded bug: the join is requested without the replica's answer.
                        join.is_join_acked = true;
                    }
                    connection.send(Message::Join, output);
                }
                Some(join)
                    if join.is_join_acked && !join.is_requested() && self.change.is_none() =>
                {
                    candidate = Some(*instance);
                }
                _ => {}
            }
        }

        if let Some(instance) = candidate {
            if let Some(peer) = self.by_instance.get_mut(&instance)
                && let Some(join) = &mut peer.join
            {
                join.requested_on = Some(config.version);
            }
            self.request_change(instance, Direction::Join, config, own.durable, output);
        }
    }

    /// S2: removes lost and slow replicas from the in-sync set, by a recorded configuration. A join
    /// that was requested for such a replica is revoked in the same way (S4).
    pub(in crate::core) fn poll_exits(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        rules: Rules,
        own: OwnProgress,
        output: &mut Output<'_>,
    ) {
        let now = output.now;
        let lost = self.next_to_remove(config, options, rules, own, now);
        let lost = lost.filter(|instance| {
            own.is_complete || self.is_durable_floor_covered_without(*instance, config)
        });

        if let Some(change) = &mut self.change {
            // The answer may be lost. Repeat the request, or replace it by a removal that overrides
            // it.
            if now.since(change.requested_at) < options.config_retry_interval {
                return;
            }
            if !lost.is_some_and(|instance| change.new.is_in_sync(instance)) {
                change.requested_at = now;
                output.push(Action::SwapConfig { expected: change.base, new: change.new.clone() });
                return;
            }
        }

        if let Some(instance) = lost {
            self.request_change(instance, Direction::Leave, config, own.durable, output);
        }
    }

    /// Returns a replica that commits should no longer wait for, and that may leave. Lost
    /// replicas leave before slow ones, since there may be room for only one. Among equals it is
    /// the one with the highest id.
    fn next_to_remove(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        rules: Rules,
        own: OwnProgress,
        now: Micros,
    ) -> Option<InstanceId> {
        let mut lost = None;
        let mut slow = None;
        for (instance, peer) in &self.by_instance {
            let in_sync = config.is_in_sync(*instance);
            if !in_sync && !peer.join.is_some_and(|join| join.is_requested()) {
                continue;
            }

            let is_lost = self.is_lost(*instance, config, options, rules, now)
                || (in_sync && !is_copy(config, *instance));
            let is_slow = peer.is_lagging(options, now)
                || peer.exceeds_apply_lag(own.applied, options.max_apply_lag_bytes);
            let may_leave = || {
                peer.is_incomplete
                    || !is_held_by_min_in_sync(config, *instance)
                    || !rules.enforces(Rule::S2MinInSync)
            };

            if is_lost && may_leave() {
                lost = Some(*instance);
            } else if is_slow && in_sync && may_leave() {
                slow = Some(*instance);
            }
        }

        if !rules.enforces(Rule::S2Shrink)
            && let Some(instance) = lost
            && config.is_in_sync(instance)
            && let Some(peer) = self.by_instance.get_mut(&instance)
        {
            // Seeded bug: commits stop waiting for the replica before its removal is recorded.
            peer.observed_durable = Lsn(u64::MAX);
        }
        lost.or(slow)
    }

    /// Returns whether a replica is disconnected or of no use, and has no grace period left.
    fn is_lost(
        &self,
        instance: InstanceId,
        config: &ShardConfig,
        options: &CoreOptions,
        rules: Rules,
        now: Micros,
    ) -> bool {
        let Some(peer) = self.get(instance) else { return false };
        let is_alive = peer.connection().is_some_and(|connection| match &connection.history {
            // S6: a replica whose log ends below its durable floor does not count.
            Some(history) if self.is_collecting && rules.enforces(Rule::S6Floor) => {
                reaches_durable_floor(config, instance, history)
            }
            // The host of a suspended process still accepts connections.
            None if has_spare_copy(config) => peer.failed_attempts == 0 && !peer.was_silent,
            _ => connection.stage() != SenderStage::NeedsBaseBackup,
        });

        if is_alive {
            return false;
        }

        let is_gone = has_spare_copy(config) && peer.failed_attempts > 0;
        let grace = if is_gone { Duration::ZERO } else { options.replica_grace };
        peer.is_grace_over(now, grace)
    }

    /// S5: returns the lost replicas without whose answers a restarted primary goes on, because the
    /// in-sync set is at its minimum size. The condition is the same as for their removal.
    pub(in crate::core) fn dispensable(
        &self,
        config: &ShardConfig,
        options: &CoreOptions,
        rules: Rules,
        own: OwnProgress,
        now: Micros,
    ) -> Vec<InstanceId> {
        let is_dispensable = |instance: &InstanceId| {
            is_held_by_min_in_sync(config, *instance)
                && self.is_lost(*instance, config, options, rules, now)
                && (own.is_complete || self.is_durable_floor_covered_without(*instance, config))
        };
        self.by_instance.keys().copied().filter(is_dispensable).collect()
    }

    /// Ends the collection of tails, without the answers of the replicas in `skipped`.
    pub(in crate::core) fn finish_collecting(&mut self, skipped: &[InstanceId]) {
        self.set_collecting(false);
        for (instance, peer) in &mut self.by_instance {
            peer.is_unchecked = skipped.contains(instance);
        }
    }

    /// Returns whether a replica other than `excluded` is known to hold everything committed,
    /// because its log reaches its durable floor.
    ///
    /// Until then no replica may leave the in-sync set: it could be the only complete one (S5, S6).
    /// Once this replica is primary, its own log counts instead.
    fn is_durable_floor_covered_without(&self, excluded: InstanceId, config: &ShardConfig) -> bool {
        self.is_collecting
            && self.by_instance.iter().any(|(instance, peer)| {
                let history = peer.connection().and_then(|connection| connection.history.as_ref());
                *instance != excluded
                    && config.is_in_sync(*instance)
                    && history
                        .is_some_and(|history| reaches_durable_floor(config, *instance, history))
            })
    }

    /// Requests a configuration in which `instance` has joined or left the in-sync set. It also
    /// records what is durable at each replica.
    fn request_change(
        &mut self,
        instance: InstanceId,
        direction: Direction,
        config: &ShardConfig,
        own: DurableMark,
        output: &mut Output<'_>,
    ) {
        let in_sync = direction == Direction::Join;
        let mut new = ShardConfig { version: config.version.next(), ..config.clone() };
        for replica in &mut new.replicas {
            if replica.instance == instance {
                let is_incomplete = self.get(instance).is_some_and(|peer| peer.is_incomplete);
                if in_sync {
                    replica.kind = ReplicaKind::Full;
                } else if is_incomplete && is_held_by_min_in_sync(config, instance) {
                    replica.kind = ReplicaKind::Incomplete;
                }
                replica.in_sync = in_sync;
            }

            if replica.instance == self.me {
                replica.durable = own;
            } else if let Some(peer) = self.by_instance.get(&replica.instance)
                && peer.observed_durable > Lsn::ZERO
                && !self.is_collecting
            {
                // This LSN was acknowledged in the current epoch, so it outranks a mark of an
                // earlier one.
                let mark = DurableMark { epoch: own.epoch, lsn: peer.observed_durable };
                replica.durable = replica.durable.max(mark);
            }
        }

        let base = config.version;
        let requested_at = output.now;
        output.push(Action::SwapConfig { expected: base, new: new.clone() });
        self.change = Some(ConfigChange { base, new, requested_at });
    }

    /// Returns whether a configuration in which this replica is in sync was requested and is not
    /// answered yet.
    pub(in crate::core) fn is_join_requested(&self, instance: InstanceId) -> bool {
        self.change.as_ref().is_some_and(|change| change.new.is_in_sync(instance))
    }

    /// Updates the replicas after a configuration change within this epoch.
    pub(in crate::core) fn on_config_changed(
        &mut self,
        previous: Option<&ShardConfig>,
        config: &ShardConfig,
        now: Micros,
        out: &mut Vec<Action>,
    ) -> MembershipChanges {
        if self.change.as_ref().is_some_and(|change| change.base < config.version) {
            self.change = None;
        }

        let mut changes = MembershipChanges::default();
        for replica in others(self.me, config) {
            let instance = replica.instance;
            let peer = self.by_instance.entry(instance).or_insert_with(|| Peer::new(now));
            let was_in_sync = previous.is_some_and(|previous| previous.is_in_sync(instance));
            let requested_on = peer.join.and_then(|join| join.requested_on);

            if requested_on.is_some_and(|version| version < config.version) {
                peer.join = None;
                if !replica.in_sync {
                    changes.close_connection(peer, LEFT);
                }
            }

            if replica.kind == ReplicaKind::ReadReplica && peer.join.take().is_some() {
                changes.close_connection(peer, LEFT);
            }

            if replica.in_sync && !was_in_sync {
                changes.joined.push(instance);
                out.push(Action::Event(peer.joined_event(instance)));
            } else if was_in_sync && !replica.in_sync {
                peer.is_deposed = false;
                peer.is_unchecked = false;
                if has_spare_copy(config) {
                    peer.lag.defer_rejoin(now);
                }

                peer.join = None;
                peer.observed_durable = Lsn::ZERO;
                changes.close_connection(peer, LEFT);
                changes.left.push(instance);
                out.push(Action::Event(Event::LeftInSync { replica: instance }));
            }
        }

        // Stop streaming to replicas that were removed or excluded.
        for (instance, peer) in &mut self.by_instance {
            if may_connect(config, *instance) {
                continue;
            }

            let is_closing = changes.outdated.iter().any(|(link, _)| peer.link() == Some(*link));
            if !is_closing {
                changes.close_connection(peer, "the replica was removed or excluded");
            }

            peer.join = None;
            if config.replica(*instance).is_none() {
                peer.observed_durable = Lsn::ZERO;
            }
        }

        changes
    }

    /// Forgets the log sent to replicas that have left the in-sync set. What they got while they
    /// were in sync does not count towards their next catch-up.
    pub(in crate::core) fn forget_catch_up(&mut self, left: &[InstanceId]) {
        for replica in left {
            if let Some(peer) = self.by_instance.get_mut(replica) {
                peer.earlier_streams = CatchUpProgress::default();
            }
        }
    }
}

impl Peer {
    fn is_lagging(&self, options: &CoreOptions, now: Micros) -> bool {
        self.lag.overdue_at(options.replica_lag).is_some_and(|at| at <= now)
            || self.is_apply_overdue()
    }

    pub(super) fn is_apply_overdue(&self) -> bool {
        self.connection()
            .is_some_and(|connection| self.overdue_applied > Some(connection.applied()))
    }

    fn observe_applied(&mut self, now: Micros, awaited: Option<Lsn>, limit: Duration) {
        let applied = self.connection().map(|connection| connection.applied());
        let Some((applied, awaited)) = applied.zip(awaited) else {
            self.apply_delay.reset();
            return;
        };

        self.apply_delay.observe(now, applied, awaited, limit);
        if self.apply_delay.overdue_at(limit).is_some_and(|at| at <= now) {
            self.overdue_applied = Some(awaited);
        }
    }

    /// Returns whether this disconnected replica may be removed from the in-sync set.
    fn is_grace_over(&self, now: Micros, grace: Duration) -> bool {
        if self.is_deposed && (self.was_silent || self.failed_attempts > 0) {
            return true;
        }
        now >= self.grace_until && now.since(self.lost_at) >= grace
    }

    fn joined_event(&mut self, replica: InstanceId) -> Event {
        let earlier = std::mem::take(&mut self.earlier_streams);
        let sender = self.connection().map(|connection| &connection.sender);
        let from = sender.map_or(Lsn::ZERO, |sender| sender.stream_start());
        let shipped_bytes = sender.map_or(0, |sender| sender.shipped_bytes());
        Event::JoinedInSync {
            replica,
            link: self.link(),
            from: earlier.from.unwrap_or(from),
            to: sender.map_or(Lsn::ZERO, |sender| sender.shipped_to()),
            shipped_bytes: shipped_bytes.saturating_add(earlier.shipped_bytes),
        }
    }
}

/// Returns whether commits stay on several disks whichever mirror leaves. Only then is a mirror
/// removed without a grace period, because otherwise a hiccup would leave a single copy.
fn has_spare_copy(config: &ShardConfig) -> bool {
    config.required_copies() > 1
}

pub(super) fn is_copy(config: &ShardConfig, instance: InstanceId) -> bool {
    config
        .replica(instance)
        .is_some_and(|replica| replica.in_sync && replica.kind == ReplicaKind::Full)
}

fn is_held_by_min_in_sync(config: &ShardConfig, instance: InstanceId) -> bool {
    is_copy(config, instance) && config.copies() <= config.required_copies()
}

pub(super) fn may_join(config: &ShardConfig, instance: InstanceId) -> bool {
    may_connect(config, instance) && config.kind(instance) != Some(ReplicaKind::ReadReplica)
}

/// Returns whether a replica's log reaches its durable floor (S6), both the one it reports and the
/// recorded one.
///
/// A recorded mark counts up to the start of the next epoch in that log, and up to where its loss
/// was accepted (S10).
pub(super) fn reaches_durable_floor(
    config: &ShardConfig,
    instance: InstanceId,
    history: &History,
) -> bool {
    let recorded = config.replica(instance).map_or(Lsn::ZERO, |replica| {
        let limit = replica.durable.valid_up_to(&history.epochs);
        config
            .accepted_loss_end(instance, replica.durable.epoch)
            .map_or(limit, |end| limit.min(end))
    });
    history.end >= recorded.max(history.durable_floor)
}

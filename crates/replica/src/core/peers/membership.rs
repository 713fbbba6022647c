//! How replicas join and leave the in-sync set.
//!
//! S2: a replica leaves only by a recorded configuration. S4: commits wait for a joining replica
//! before the new configuration is requested, and until the answer arrives.

use outrigger_net::message::{History, Message};
use outrigger_net::sender::Stage;
use outrigger_net::shard_config::{ConfigVersion, ShardConfig};
use outrigger_wal::recover::DurableMark;
use outrigger_wal::{InstanceId, Lsn, Micros};

use super::super::event::{Action, Event, LinkId};
use super::super::options::CoreOptions;
use super::super::output::Output;
use super::{CatchUpProgress, Peer, PeerConnection, Peers, may_connect, others};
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

/// Replicas that a recorded configuration has moved into the in-sync set or out of it.
#[derive(Default, Debug)]
pub(in crate::core) struct MembershipChanges {
    pub(in crate::core) joined: Vec<InstanceId>,
    pub(in crate::core) left: Vec<InstanceId>,
    /// Connections to close, with the reason.
    pub(in crate::core) outdated: Vec<(LinkId, &'static str)>,
}

impl Peers {
    /// S4: lets replicas that have nearly caught up join the in-sync set.
    ///
    /// Commits first wait for the replica, from an LSN that is not below the commit LSN. Once it
    /// has reached that LSN, it persists that it is in sync. Only then is the new configuration
    /// requested. `own` is the end of the log and what is durable of it here.
    pub(in crate::core) fn poll_joins(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        rules: Rules,
        end: Lsn,
        own: DurableMark,
        output: &mut Output<'_>,
    ) {
        let requires_reach = rules.enforces(Rule::S4Reach);
        let mut candidate = None;
        for (instance, peer) in &mut self.by_instance {
            let PeerConnection::Connected(up) = &peer.connection else { continue };
            let may_join = may_connect(config, *instance) && !config.is_in_sync(*instance);
            if !may_join || up.stage() != Stage::Streaming {
                continue;
            }
            match &mut peer.join {
                None if end.since(peer.observed_durable) <= options.join_lag_bytes => {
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
                    join.is_join_acked |= !requires_reach;
                    up.send(Message::Join, output);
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
            if let Some(join) = self.by_instance.get_mut(&instance).and_then(|at| at.join.as_mut())
            {
                join.requested_on = Some(config.version);
            }
            self.request_change(instance, true, config, own, output);
        }
    }

    /// S2: removes disconnected replicas from the in-sync set after their grace period, by a
    /// recorded configuration. A join that was requested for such a replica is revoked in the same
    /// way (S4).
    ///
    /// `is_complete`: this replica holds everything committed, so any other one may leave.
    pub(in crate::core) fn poll_exits(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        rules: Rules,
        is_complete: bool,
        own: DurableMark,
        output: &mut Output<'_>,
    ) {
        let now = output.now;
        let lost = self.last_lost(config, options, rules, now);
        let lost = lost.filter(|at| is_complete || self.is_floor_covered_without(*at, config));
        if let Some(change) = &mut self.change {
            // The answer may be lost. Repeat the request, or replace it by a removal that overrides
            // it.
            let retry_micros = options.config_retry_millis.saturating_mul(1000);
            if now.since(change.requested_at) < retry_micros {
                return;
            }
            if !lost.is_some_and(|at| change.new.is_in_sync(at)) {
                change.requested_at = now;
                let (expected, new) = (change.base, change.new.clone());
                output.push(Action::SwapConfig { expected, new });
                return;
            }
        }
        if let Some(instance) = lost {
            self.request_change(instance, false, config, own, output);
        }
    }

    /// Returns the last replica, by instance, whose grace period is over and for which commits
    /// wait.
    fn last_lost(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        rules: Rules,
        now: Micros,
    ) -> Option<InstanceId> {
        let grace = options.replica_grace_millis.saturating_mul(1000);
        let waits_for_record = rules.enforces(Rule::S2Shrink);
        let checks_floors = rules.enforces(Rule::S6Floor);
        let mut lost = None;
        for (instance, peer) in &mut self.by_instance {
            let in_sync = config.is_in_sync(*instance);
            let is_alive = match &peer.connection {
                PeerConnection::Connected(up) if self.is_collecting => {
                    // S6: a replica whose log ends below its durable floor does not count.
                    up.history.as_ref().is_none_or(|history| {
                        !checks_floors || reaches_durable_floor(config, *instance, history)
                    })
                }
                PeerConnection::Connected(up) => up.stage() != Stage::NeedsBaseBackup,
                _ => false,
            };
            if is_alive || !peer.is_grace_over(now, grace) {
                continue;
            }
            if in_sync && !waits_for_record {
                // Seeded bug: commits stop waiting for the replica before its removal is recorded.
                peer.observed_durable = Lsn(u64::MAX);
            }
            if in_sync || peer.join.is_some_and(|join| join.is_requested()) {
                lost = Some(*instance);
            }
        }
        lost
    }

    /// Returns whether a replica other than `excluded` is known to hold everything committed,
    /// because its log reaches its durable floor.
    ///
    /// Until then no replica may leave the in-sync set: it could be the only complete one (S5, S6).
    /// Once this replica is primary, its own log counts instead.
    fn is_floor_covered_without(&self, excluded: InstanceId, config: &ShardConfig) -> bool {
        self.is_collecting
            && self.by_instance.iter().any(|(instance, peer)| {
                let history = peer.connection().and_then(|up| up.history.as_ref());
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
        in_sync: bool,
        config: &ShardConfig,
        own: DurableMark,
        output: &mut Output<'_>,
    ) {
        let mut new = ShardConfig { version: config.version.next(), ..config.clone() };
        for replica in &mut new.replicas {
            if replica.instance == instance {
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
        let (base, requested_at) = (config.version, output.now);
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
            if peer.join.and_then(|join| join.requested_on).is_some_and(|at| at < config.version) {
                peer.join = None;
                if !replica.in_sync {
                    changes.outdated.extend(peer.link().map(|link| (link, LEFT)));
                }
            }
            if replica.in_sync && !was_in_sync {
                changes.joined.push(instance);
                out.push(Action::Event(peer.joined_event(instance)));
            } else if was_in_sync && !replica.in_sync {
                peer.is_deposed = false;
                peer.join = None;
                peer.observed_durable = Lsn::ZERO;
                changes.outdated.extend(peer.link().map(|link| (link, LEFT)));
                changes.left.push(instance);
                out.push(Action::Event(Event::LeftInSync { replica: instance }));
            }
        }
        // Stop streaming to replicas that were removed or excluded.
        for (instance, peer) in &mut self.by_instance {
            if may_connect(config, *instance) {
                continue;
            }
            let link = peer.link().filter(|link| changes.outdated.iter().all(|(at, _)| at != link));
            changes.outdated.extend(link.map(|link| (link, "the replica was removed or excluded")));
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
    /// Returns whether this disconnected replica may be removed from the in-sync set. `grace` is in
    /// microseconds.
    fn is_grace_over(&self, now: Micros, grace: u64) -> bool {
        if self.is_deposed && (self.was_silent || self.failed_attempts > 0) {
            return true;
        }
        now >= self.grace_until && now.since(self.lost_at) >= grace
    }

    fn joined_event(&mut self, replica: InstanceId) -> Event {
        let earlier = std::mem::take(&mut self.earlier_streams);
        let sender = self.connection().map(|up| &up.sender);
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

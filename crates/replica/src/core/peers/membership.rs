//! Membership changes. The same protocol adds, removes or replaces a member of the recorded set:
//!
//! 1. The primary starts to require majorities of both the old and the new set, for commits and
//!    reads (S4). At this stage it may still abandon the change.
//! 2. Once a majority of the new set holds everything committed, as well as the first block of this
//!    epoch, the primary asks the configuration store to record the new set.
//! 3. The primary requires both majorities until it learns of a higher configuration version (S2).
//!    A timeout does not cancel the change, because the request may have been recorded.
//!
//! The old set does not have to commit the change, because the configuration store orders all
//! changes. This allows the primary of a pair to drop a failed mirror.

use outrigger_net::{ConfigVersion, Message, ReplicaKind, SenderStage, ShardConfig};
use outrigger_wal::{DurableMark, InstanceId, Lsn, Micros};

use super::{Admission, CatchUpProgress, Peer, Peers, may_connect, others};
use crate::core::event::{Action, Event, LinkId};
use crate::core::options::CoreOptions;
use crate::core::output::Output;
use crate::rules::Rule;

/// Reason to close the connection of a replica that was told that it counts, and no longer does.
///
/// It would take the commit LSN in a later block as proof that its own disk held those records. A
/// new connection makes it persist the change before it receives such a block.
pub(in crate::core) const LEFT: &str = "the replica is no member; it must reconnect to learn that";

/// The one change of the recorded set that is open.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct SetChange {
    pub(super) joins: Option<InstanceId>,
    pub(super) leaves: Option<InstanceId>,
    /// Whether the newcomer has to catch up first. It need not if it fills a vacancy.
    pub(super) awaits_newcomer: bool,
    pub(super) request: Option<Request>,
}

/// A configuration that was requested and is not answered yet.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Request {
    pub(super) base: ConfigVersion,
    pub(super) new: ShardConfig,
    pub(super) sent_at: Micros,
}

impl SetChange {
    const fn exit(instance: InstanceId) -> Self {
        Self { joins: None, leaves: Some(instance), awaits_newcomer: false, request: None }
    }
}

/// How far the primary has come itself.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct OwnProgress {
    pub(in crate::core) durable: DurableMark,
    pub(in crate::core) applied: Lsn,
    /// The commit LSN, or the end of the epoch's first block if that comes after it. Nothing after
    /// this LSN was committed in any epoch so far.
    pub(in crate::core) committed: Lsn,
    /// The highest commit LSN in any block of this epoch.
    pub(in crate::core) sealed_commit: Lsn,
}

/// Replicas that a recorded configuration has moved into the recorded set or out of it.
#[derive(Default, Debug)]
pub(in crate::core) struct MembershipChanges {
    pub(in crate::core) joined: Vec<InstanceId>,
    pub(in crate::core) left: Vec<InstanceId>,
    /// Connections to close, with the reason.
    pub(in crate::core) outdated: Vec<(LinkId, &'static str)>,
}

impl Peers {
    /// Returns the replica that the open change adds to the recorded set.
    pub(super) fn joining(&self) -> Option<InstanceId> {
        self.change.as_ref()?.joins
    }

    /// Begins, continues or gives up a change of the recorded set. Returns a connection to close
    /// for the reason [`LEFT`].
    pub(in crate::core) fn poll_set_change(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        own: OwnProgress,
        output: &mut Output<'_>,
    ) -> Option<LinkId> {
        let now = output.now;
        for peer in self.by_instance.values_mut() {
            peer.observe_catch_up_round(now, own.committed);
        }

        if let Some(request) = self.change.as_mut().and_then(|change| change.request.as_mut()) {
            // The answer may have been lost.
            if now.since(request.sent_at) >= options.config_retry_interval {
                request.sent_at = now;
                output
                    .push(Action::SwapConfig { expected: request.base, new: request.new.clone() });
            }
            return None;
        }

        let failed = self.failed_mirror(config, options, own, now);
        let mut outdated = None;
        if self.change.as_ref().is_some_and(|change| !self.is_promising(change, config, failed)) {
            outdated = self.end_change(config);
        }

        if self.change.is_none() && outdated.is_none() {
            self.change = match failed {
                Some(mirror) => Some(SetChange::exit(mirror)),
                None => self.planned_change(config, options, own, now),
            };
        }

        if self.change.as_ref().is_some_and(|change| self.may_request(change, config, own)) {
            self.request_change(config, own.durable, output);
        }
        outdated
    }

    /// S2: returns the mirror of a pair that is to go on without it.
    fn failed_mirror(
        &self,
        config: &ShardConfig,
        options: &CoreOptions,
        own: OwnProgress,
        now: Micros,
    ) -> Option<InstanceId> {
        if !config.shrinks_on_failure() && self.rules.enforces(Rule::S2MinInSync) {
            return None;
        }

        let has_failed = |peer: &Peer| {
            !peer.is_intact()
                || peer.is_absent(options, now)
                || peer.exceeds_apply_lag(own.applied, options.max_apply_lag_bytes)
        };
        config.members().find(|member| self.get(*member).is_some_and(has_failed))
    }

    /// Returns a change that the kinds of the replicas call for, and that would hardly delay
    /// commits. Joins come first, so that the set does not pass through a smaller size needlessly.
    fn planned_change(
        &self,
        config: &ShardConfig,
        options: &CoreOptions,
        own: OwnProgress,
        now: Micros,
    ) -> Option<SetChange> {
        let limit = options.silence_timeout;
        let is_ready = |peer: &Peer| {
            // Half the limit keeps a slow store from joining and leaving in turn.
            let applies = !peer.exceeds_apply_lag(own.applied, options.max_apply_lag_bytes / 2);
            let has_settled = peer
                .catch_up_rounds()
                .is_some_and(|catch_up_rounds| catch_up_rounds.has_settled(now, limit));
            applies && (has_settled || (peer.is_streaming() && !self.rules.enforces(Rule::S4Reach)))
        };

        let outside = self.by_instance.iter().filter(|(instance, _)| !config.is_member(**instance));
        let newcomers = outside.filter(|(instance, _)| config.may_join(**instance));
        let joins = newcomers.filter_map(|(instance, peer)| {
            // An empty member counts in elections, unlike the absent one that it replaces. So a
            // larger set survives the loss of its primary while the newcomer is still being built.
            let leaves = config.displaced_by(*instance);
            let displaced = leaves.and_then(|member| self.get(member));
            let fills_vacancy = !config.commits_on_all_members()
                && displaced.is_some_and(|displaced| displaced.is_absent(options, now));

            let awaits_newcomer = is_ready(peer);
            let change =
                SetChange { joins: Some(*instance), leaves, awaits_newcomer, request: None };
            (awaits_newcomer || fills_vacancy).then_some(change)
        });

        let leaving = others(self.me, config)
            .filter(|replica| replica.is_member && replica.kind == ReplicaKind::ReadReplica);
        let exits = leaving.map(|replica| SetChange::exit(replica.instance));

        joins.chain(exits).find(|change| {
            self.reached_after(change, config, true, |_, peer| peer.is_caught_up(now, limit))
                || (change.joins.is_some() && !self.rules.enforces(Rule::S4Reach))
        })
    }

    /// Returns whether a change that is not requested yet can still succeed, and is still wanted.
    fn is_promising(
        &self,
        change: &SetChange,
        config: &ShardConfig,
        failed: Option<InstanceId>,
    ) -> bool {
        let is_wanted = match (change.joins, change.leaves) {
            (Some(newcomer), _) => {
                let is_streaming = self.get(newcomer).is_some_and(Peer::is_streaming);
                failed.is_none() && (is_streaming || !change.awaits_newcomer)
            }
            (None, leaves) => {
                let kind = leaves.and_then(|member| config.kind(member));
                leaves == failed || kind == Some(ReplicaKind::ReadReplica)
            }
        };
        is_wanted && self.reached_after(change, config, true, |_, peer| peer.is_streaming())
    }

    /// S4: returns whether a majority of the new set holds everything committed, and whether a
    /// newcomer has persisted that it counts.
    fn may_request(&self, change: &SetChange, config: &ShardConfig, own: OwnProgress) -> bool {
        let durable =
            self.reached_after(change, config, own.durable.lsn, |_, peer| peer.observed_durable);
        let newcomer = change.joins.and_then(|newcomer| self.get(newcomer));
        let has_joined = !change.awaits_newcomer || newcomer.is_some_and(Peer::has_joined);

        (durable >= own.committed && has_joined) || !self.rules.enforces(Rule::S4Reach)
    }

    /// Requests the set after the open change. It also records what is durable at each replica.
    fn request_change(&mut self, config: &ShardConfig, own: DurableMark, output: &mut Output<'_>) {
        let Some(change) = &mut self.change else { return };
        let mut new = ShardConfig { version: config.version.next(), ..config.clone() };
        for replica in &mut new.replicas {
            if change.joins == Some(replica.instance) {
                replica.is_member = true;
                replica.kind = replica.kind.as_member();
            } else if change.leaves == Some(replica.instance) {
                replica.is_member = false;
            }

            if replica.instance == self.me {
                replica.durable = own;
            } else if let Some(peer) = self.by_instance.get(&replica.instance)
                && peer.observed_durable > Lsn::ZERO
            {
                // This LSN was acknowledged in the current epoch, so it outranks a mark of an
                // earlier one.
                let mark = DurableMark { epoch: own.epoch, lsn: peer.observed_durable };
                replica.durable = replica.durable.max(mark);
            }
        }

        let base = config.version;
        output.push(Action::SwapConfig { expected: base, new: new.clone() });
        change.request = Some(Request { base, new, sent_at: output.now });
    }

    /// Ends the open change. Returns the connection of a newcomer that may have been told that it
    /// counts, although it is no member of `config`.
    fn end_change(&mut self, config: &ShardConfig) -> Option<LinkId> {
        let newcomer = self.change.take()?.joins?;
        let connection = self.get(newcomer)?.connection()?;
        (!config.is_member(newcomer)).then_some(connection.link)
    }

    /// Sends `Join` to the replicas that count, once they hold the log up to where it ended when
    /// they connected, and all that a block names as committed.
    ///
    /// The commit LSN would be too little for a lost replica (S6), because a primary may still
    /// count what it acknowledged before the loss.
    pub(in crate::core) fn poll_admissions(
        &mut self,
        config: &ShardConfig,
        own: OwnProgress,
        output: &mut Output<'_>,
    ) {
        let joining = self.joining();
        let rules = self.rules;
        for (instance, peer) in &mut self.by_instance {
            let durable = peer.observed_durable;
            if let Some(connection) = peer.connected()
                && let Admission::DueAt(end) = connection.admission
                && connection.stage() == SenderStage::Streaming
                && (durable >= end.max(own.sealed_commit) || !rules.enforces(Rule::S6CatchUp))
                && (config.is_member(*instance) || joining == Some(*instance))
            {
                connection.admission = Admission::Sent;
                connection.send(Message::Join, output);
            }
        }
    }

    /// Updates the replicas after a configuration change within this epoch.
    pub(in crate::core) fn on_config_changed(
        &mut self,
        previous: Option<&ShardConfig>,
        config: &ShardConfig,
        now: Micros,
        out: &mut Vec<Action>,
    ) -> MembershipChanges {
        let mut changes = MembershipChanges::default();

        // A request has won or lost by now, and a change before its request is decided again.
        let request = self.change.as_ref().and_then(|change| change.request.as_ref());
        if request.is_none_or(|request| request.base < config.version) {
            changes.outdated.extend(self.end_change(config).map(|link| (link, LEFT)));
        }

        for replica in others(self.me, config) {
            let instance = replica.instance;
            let peer = self.by_instance.entry(instance).or_insert_with(|| Peer::new(now));
            let was_member = previous.is_some_and(|previous| previous.is_member(instance));

            if replica.is_member && !was_member {
                changes.joined.push(instance);
                out.push(Action::Event(peer.joined_event(instance)));
            } else if was_member && !replica.is_member {
                peer.is_deposed = false;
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

            if let Some(link) = peer.link()
                && changes.outdated.iter().all(|(closing, _)| *closing != link)
            {
                changes.outdated.push((link, "the replica was removed or excluded"));
            }
            if config.replica(*instance).is_none() {
                peer.observed_durable = Lsn::ZERO;
            }
        }

        changes
    }

    /// Forgets the log sent to replicas that have left the recorded set. What they got as members
    /// does not count towards their next catch-up.
    pub(in crate::core) fn forget_catch_up(&mut self, left: &[InstanceId]) {
        for replica in left {
            if let Some(peer) = self.by_instance.get_mut(replica) {
                peer.earlier_streams = CatchUpProgress::default();
            }
        }
    }
}

impl Peer {
    /// Returns whether this replica is disconnected or of no use, and has no grace period left.
    pub(super) fn is_absent(&self, options: &CoreOptions, now: Micros) -> bool {
        if self.is_present() {
            return false;
        }

        if self.is_deposed && (self.was_silent || self.failed_attempts > 0) {
            return true;
        }
        now >= self.grace_end(options)
    }

    /// Returns whether this replica has a connection over which it can be expected to stream.
    pub(super) fn is_present(&self) -> bool {
        let Some(connection) = self.connection() else { return false };

        // The kernel accepts connections for a process that hangs, so only an answer shows that
        // such a replica is back.
        let is_alive = !self.has_timed_out || self.answer().is_some();
        is_alive && connection.stage() != SenderStage::NeedsBaseBackup
    }

    pub(super) fn grace_end(&self, options: &CoreOptions) -> Micros {
        self.lost_at.plus(options.replica_grace).max(self.grace_until)
    }

    fn observe_catch_up_round(&mut self, now: Micros, committed: Lsn) {
        let durable = self.observed_durable;
        if let Some(connection) = self.connected()
            && connection.stage() == SenderStage::Streaming
        {
            connection.catch_up_rounds.observe(now, durable, committed);
        }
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

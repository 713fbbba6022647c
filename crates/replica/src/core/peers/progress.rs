//! Combines the progress of all replicas into the commit LSN, the other sync levels, and the
//! confirmation of linearizable reads.

use std::time::Duration;

use outrigger_net::{Message, ReplicaKind, SenderStage, ShardConfig};
use outrigger_wal::{InstanceId, Lsn};

use super::{ConnectedPeer, Peer, Peers};
use crate::core::levels::Levels;
use crate::core::output::Output;
use crate::rules::Rule;

impl Peers {
    /// Returns the LSN up to which a majority holds the log durably (S1). `own` is the durable LSN
    /// of this replica.
    pub(in crate::core) fn durable_on_majority(&self, config: &ShardConfig, own: Lsn) -> Lsn {
        self.reached(config, own, |_, peer| peer.observed_durable)
    }

    /// Returns the LSN up to which every replica that counts holds the log durably.
    pub(in crate::core) fn durable_on_all(&self, config: &ShardConfig, own: Lsn) -> Lsn {
        self.counted(config).map(|(_, peer)| peer.observed_durable).fold(own, Lsn::min)
    }

    fn counted(&self, config: &ShardConfig) -> impl Iterator<Item = (InstanceId, &Peer)> {
        let peers = self.by_instance.iter().map(|(instance, peer)| (*instance, peer));
        peers.filter(|(instance, _)| self.counts(config, *instance))
    }

    /// Returns whether enough members are answering for a commit.
    pub(in crate::core) fn can_commit(&self, config: &ShardConfig) -> bool {
        self.reached(config, true, |_, peer| peer.answer().is_some())
    }

    /// Returns whether writes have to wait until a majority has applied more. `applied` is the LSN
    /// up to which this replica has.
    pub(in crate::core) fn is_apply_behind(
        &self,
        config: &ShardConfig,
        applied: Lsn,
        max_bytes: u64,
    ) -> bool {
        let is_behind = |peer: &Peer| peer.exceeds_apply_lag(applied, max_bytes);
        self.counted(config).any(|(_, peer)| is_behind(peer))
            && !self.reached(config, true, |_, peer| peer.is_streaming() && !is_behind(peer))
    }

    /// Returns the members that stream, and could become primary.
    pub(in crate::core) fn successors(&self, config: &ShardConfig) -> impl Iterator<Item = &Peer> {
        self.staying(config).filter(|peer| peer.is_streaming() && peer.is_intact())
    }

    /// Returns the members that are not being removed.
    fn staying(&self, config: &ShardConfig) -> impl Iterator<Item = &Peer> {
        let is_staying = |instance| {
            config.is_member(instance) && config.kind(instance) != Some(ReplicaKind::ReadReplica)
        };
        let members = self.by_instance.iter().filter(move |(instance, _)| is_staying(**instance));
        members.map(|(_, peer)| peer)
    }

    /// Returns whether the mirrors could take over and commit without this replica. One that lacks
    /// only a base backup counts, because it can fetch that from the successor.
    pub(in crate::core) fn can_commit_without_me(&self, config: &ShardConfig) -> bool {
        let alive =
            || self.staying(config).filter(|peer| peer.is_streaming() || peer.awaits_base_backup());

        self.successors(config).next().is_some()
            && alive().filter(|peer| peer.is_intact()).count() >= config.election_quorum()
            && alive().count() >= config.required_copies()
    }

    /// Announces the commit LSN to replicas that have not learned it within `delay`, and to those
    /// that were sent nothing for `quiet`.
    pub(in crate::core) fn notify_commit(
        &mut self,
        delay: Duration,
        quiet: Duration,
        output: &mut Output<'_>,
    ) {
        for connection in self.by_instance.values_mut().filter_map(Peer::connected) {
            connection.notify_commit(delay, quiet, output);
        }
    }

    /// Returns how far a majority has come at each sync level, and asks the replicas that have not
    /// reported what writers await. `own` is the progress of this replica.
    pub(in crate::core) fn reached_levels(
        &mut self,
        config: &ShardConfig,
        awaited: &Levels,
        own: Levels,
        output: &mut Output<'_>,
    ) -> Levels {
        for (_, connection) in self.counted_connections(config) {
            connection.request_levels(awaited, output);
        }

        let received = self.reached(config, own.received, |_, peer| {
            let reported = peer.connection().map(|connection| connection.sender.received());
            reported.unwrap_or_default().max(peer.observed_durable)
        });
        let applied = self.reached(config, own.applied, |_, peer| {
            peer.connection().map_or(Lsn::ZERO, ConnectedPeer::applied)
        });
        Levels { local: own.local, received, applied }
    }

    /// Returns the number of the last linearizable read that a majority has confirmed. Asks the
    /// replicas that have not confirmed the last one, `received`.
    pub(in crate::core) fn confirmed_reads(
        &mut self,
        config: &ShardConfig,
        received: u64,
        output: &mut Output<'_>,
    ) -> u64 {
        for (confirmed, connection) in self.counted_connections(config) {
            if confirmed < received
                && connection.stage() == SenderStage::Streaming
                && connection.supports_read_index
                && connection.pending_read_index.is_none()
            {
                connection.pending_read_index = Some(received);
                connection.send(Message::ReadIndex { last_read: received }, output);
            }
        }

        let confirmed = |_, peer: &Peer| peer.confirmed_reads;
        if !self.rules.enforces(Rule::S4Read) {
            return self.reached_in(config.members(), received, &confirmed);
        }
        self.reached(config, received, confirmed)
    }

    /// Returns the connections of the replicas that count, each with the number of the last read
    /// that its replica has confirmed.
    fn counted_connections(
        &mut self,
        config: &ShardConfig,
    ) -> impl Iterator<Item = (u64, &mut ConnectedPeer)> {
        let joining = self.joining();
        let counted = self.by_instance.iter_mut().filter(move |(instance, _)| {
            config.is_member(**instance) || joining == Some(**instance)
        });
        counted.filter_map(|(_, peer)| Some((peer.confirmed_reads, peer.connected()?)))
    }
}

impl ConnectedPeer {
    /// Asks the replica for its received and applied LSN, if writers await more than it has
    /// reported or was asked for.
    fn request_levels(&mut self, awaited: &Levels, output: &mut Output<'_>) {
        // The request follows the blocks on the same connection, so the answer covers them.
        let shipped = self.sender.shipped_to();
        let commit = output.commit;
        let known = &self.sender;
        let requested = &self.requested_levels;
        let needs_received = awaited.received > known.received().max(requested.received)
            && shipped >= awaited.received;
        let needs_applied =
            awaited.applied > known.applied().max(requested.applied) && commit > requested.applied;
        if (needs_received || needs_applied)
            && self.notify_commit(Duration::ZERO, Duration::ZERO, output)
        {
            self.requested_levels = Levels { local: Lsn::ZERO, received: shipped, applied: commit };
        }
    }
}

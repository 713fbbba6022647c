//! What the replicas hold together: commit LSN, sync levels, confirmed reads.

use std::time::Duration;

use outrigger_net::{Message, SenderStage, ShardConfig};
use outrigger_wal::Lsn;

use super::membership::{is_copy, may_join};
use super::{ConnectedPeer, Peer, Peers, others};
use crate::core::levels::Levels;
use crate::core::output::Output;
use crate::rules::{Rule, Rules};

impl Peers {
    /// Returns the LSN up to which every replica that counts holds the log durably (S1). `own` is
    /// the durable LSN of this replica.
    pub(in crate::core) fn durable_on_in_sync_set(
        &self,
        config: &ShardConfig,
        rules: Rules,
        own: Lsn,
    ) -> Lsn {
        if config.missing_copies() > 0 && rules.enforces(Rule::S2MinInSync) {
            return Lsn::ZERO;
        }

        let mut durable = own;
        for replica in others(self.me, config) {
            let peer = self.by_instance.get(&replica.instance);
            let observed = peer.map_or(Lsn::ZERO, |peer| peer.observed_durable);
            if replica.in_sync {
                durable = durable.min(observed);
            } else if let Some(join) = peer.and_then(|peer| peer.join)
                && rules.enforces(Rule::S4Wait)
            {
                durable = durable.min(observed.max(join.wait_from));
            }
        }

        durable
    }

    /// Returns whether the in-sync set has reached its minimum size, and all replicas that commits
    /// wait for are answering.
    pub(in crate::core) fn can_commit(&self, config: &ShardConfig) -> bool {
        if config.missing_copies() > 0 {
            return false;
        }

        self.by_instance.iter().all(|(instance, peer)| {
            let has_answered =
                peer.connection().is_some_and(|connection| connection.history.is_some());
            let keeps_up = has_answered && !peer.is_apply_overdue();
            keeps_up || !peer.blocks_commits(config, *instance)
        })
    }

    /// Returns whether a mirror for which `is_better` holds could take over.
    pub(in crate::core) fn has_successor(
        &self,
        config: &ShardConfig,
        is_better: impl Fn(&Peer) -> bool,
    ) -> bool {
        let mut streaming = self.by_instance.iter().filter(|(_, peer)| peer.is_streaming());
        streaming.any(|(instance, peer)| is_better(peer) && is_copy(config, *instance))
    }

    /// Returns whether the mirrors could take over and satisfy `min_in_sync` without this replica.
    pub(in crate::core) fn can_commit_without_me(&self, config: &ShardConfig) -> bool {
        let streaming = self.by_instance.iter().filter(|(_, peer)| peer.is_streaming());
        let mirrors = streaming.filter(|(instance, _)| may_join(config, **instance)).count();
        mirrors >= config.promised_copies() && self.has_successor(config, |_| true)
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

    /// Returns how far every in-sync replica has come at each sync level, and asks those that have
    /// not reported what writers await. `own` is the progress of this replica.
    pub(in crate::core) fn reached_levels(
        &mut self,
        config: &ShardConfig,
        awaited: &Levels,
        own: Levels,
        output: &mut Output<'_>,
    ) -> Levels {
        let mut reached = own;
        if config.missing_copies() > 0 {
            reached.received = Lsn::ZERO;
        }

        for replica in others(self.me, config).filter(|replica| replica.in_sync) {
            let mut received = Lsn::ZERO;
            let mut applied = Lsn::ZERO;
            if let Some(peer) = self.by_instance.get_mut(&replica.instance) {
                received = peer.observed_durable;
                if let Some(connection) = peer.connected() {
                    connection.request_levels(awaited, output);
                    received = received.max(connection.sender.received());
                    applied = connection.applied();
                }
            }

            reached.received = reached.received.min(received);
            reached.applied = reached.applied.min(applied);
        }

        reached
    }

    /// Returns the number of the last linearizable read that all replicas have confirmed, if
    /// commits wait for them. Asks those that have not confirmed the last one, `received`.
    pub(in crate::core) fn confirmed_reads(
        &mut self,
        config: &ShardConfig,
        received: u64,
        output: &mut Output<'_>,
    ) -> u64 {
        let mut confirmed_by_all = received;
        for replica in others(self.me, config) {
            let Some(peer) = self.by_instance.get_mut(&replica.instance) else {
                if replica.in_sync {
                    confirmed_by_all = 0;
                }
                continue;
            };
            if !replica.in_sync && peer.join.is_none() {
                continue;
            }

            confirmed_by_all = confirmed_by_all.min(peer.confirmed_reads);
            if peer.confirmed_reads < received
                && let Some(connection) = peer.connected()
                && connection.stage() == SenderStage::Streaming
                && connection.supports_read_index
                && connection.pending_read_index.is_none()
            {
                connection.pending_read_index = Some(received);
                connection.send(Message::ReadIndex { last_read: received }, output);
            }
        }

        confirmed_by_all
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

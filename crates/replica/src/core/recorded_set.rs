//! Carries out the primary's membership changes, and its step-down.
//!
//! `peers` decides which replicas join and leave the recorded set (S2, S4). This module passes it
//! the primary's log positions, and acts on each change once the configuration store has recorded
//! it.

use outrigger_net::ShardConfig;
use outrigger_wal::Lsn;

use super::ReplicaCore;
use super::event::{Action, Event};
use super::peers::{LEFT, OwnProgress};
use super::phase::Phase;
use crate::rules::Rule;

impl ReplicaCore {
    /// Ends the epoch, or the attempt to become primary. Nothing more is sealed, counted or served.
    pub(super) fn step_down(&mut self, reason: &'static str, out: &mut Vec<Action>) {
        if !matches!(self.phase, Phase::ProposingEpoch(_)) && self.phase.peers().is_none() {
            return;
        }

        let phase = self.phase.take();
        let primary_epoch = phase.primary().map(|primary| primary.epoch);
        if let Some(peers) = phase.into_peers() {
            peers.hang_up(&mut self.links, out);
        }

        self.log.end_epoch();
        self.reads.forget_links();
        if let Some(epoch) = primary_epoch {
            out.push(Action::Event(Event::SteppedDown { epoch, sealed: self.log.end(), reason }));
        }
    }

    /// Changes the recorded set if that is due, and tells members that they have caught up.
    pub(super) fn poll_recorded_set(&mut self, out: &mut Vec<Action>) {
        let mut output = self.output(out);
        let Phase::Primary(primary) = &mut self.phase else { return };
        let Some(config) = &self.config else { return };

        // A new primary does not know how much of the log that it has inherited is committed.
        let inherited =
            if self.rules.enforces(Rule::S4Begin) { primary.first_block_end } else { Lsn::ZERO };
        let own = OwnProgress {
            durable: self.history.durable_mark(self.log.durable()),
            applied: self.apply_queue.applied(),
            committed: self.commit.max(inherited),
            sealed_commit: self.log.sealed_commit(),
        };
        let outdated = primary.peers.poll_set_change(config, &self.options, own, &mut output);
        primary.peers.poll_admissions(config, own, &mut output);

        if let Some(link) = outdated {
            self.drop_connection(link, LEFT, out);
        }
    }

    /// Acts on a configuration change within this epoch.
    pub(super) fn configuration_changed(
        &mut self,
        previous: Option<&ShardConfig>,
        config: &ShardConfig,
        out: &mut Vec<Action>,
    ) {
        let Some(peers) = self.phase.peers_mut() else { return };
        let changes = peers.on_config_changed(previous, config, self.now, out);

        let joins = changes.joined.len() as u64;
        let exits = changes.left.len() as u64;
        self.counters.in_sync_joins = self.counters.in_sync_joins.saturating_add(joins);
        self.counters.in_sync_exits = self.counters.in_sync_exits.saturating_add(exits);

        for (link, reason) in changes.outdated {
            self.drop_connection(link, reason, out);
        }

        // ORDER: after the connections are dropped, because dropping one adds its stream to the
        // catch-up that is forgotten here.
        if let Some(peers) = self.phase.peers_mut() {
            peers.forget_catch_up(&changes.left);
        }
    }
}

//! The primary's in-sync set, and how the primary steps down.
//!
//! `peers` decides which replicas join and leave (S2, S4). This module supplies what that depends
//! on, and acts on the recorded changes.

use outrigger_net::ShardConfig;

use super::ReplicaCore;
use super::event::{Action, Event};
use super::peers::OwnProgress;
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

    /// S4: lets replicas that have nearly caught up join the in-sync set.
    pub(super) fn poll_joins(&mut self, out: &mut Vec<Action>) {
        let own = self.own_progress();
        let mut output = self.output(out);
        let Some(peers) = self.phase.peers_mut() else { return };
        let Some(config) = &self.config else { return };

        peers.poll_joins(config, &self.options, self.rules, own, &mut output);
        for link in peers.poll_lag(config, &self.options, own, self.now) {
            self.drop_connection(link, "the replica is too slow to join the in-sync set", out);
        }
    }

    /// S2: removes lost and slow replicas from the in-sync set.
    pub(super) fn poll_exits(&mut self, out: &mut Vec<Action>) {
        let own = self.own_progress();
        let mut output = self.output(out);
        if let Some(peers) = self.phase.peers_mut()
            && let Some(config) = &self.config
        {
            peers.poll_exits(config, &self.options, self.rules, own, &mut output);
        }
    }

    pub(super) fn own_progress(&self) -> OwnProgress {
        let end = self.log.end();
        let durable = self.log.durable();
        let is_complete = match &self.phase {
            // S3: no replica, such as the deposed primary, leaves before the epoch's first block is
            // durable here.
            Phase::Primary(primary) => durable >= primary.first_block_end,
            _ => {
                !self.rules.enforces(Rule::S6Floor)
                    || self.config.as_ref().is_some_and(|config| end >= self.recorded_floor(config))
            }
        };

        let durable = self.history.durable_mark(durable);
        let applied = self.apply_queue.applied();
        let awaited = self.phase.primary().map(|primary| primary.levels.awaited().applied);
        let awaited_applied = awaited.unwrap_or_default().min(applied);
        OwnProgress { end, durable, applied, awaited_applied, is_complete }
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
        for replica in &changes.joined {
            self.slots.release_rebuild(*replica);
        }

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

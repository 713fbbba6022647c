//! Handles configurations from the configuration store. The replica persists each one before acting
//! on it, and acts on them in version order.
//!
//! S0: messages of a deposed coordinator are ignored, and so are older versions, however late they
//! arrive. S3: only a recorded configuration makes this replica primary.

use std::sync::Arc;

use outrigger_net::ShardConfig;
use outrigger_wal::Epoch;

use super::ReplicaCore;
use super::event::{Action, Event};
use super::phase::{MirrorState, Origin, Phase};
use crate::rules::Rule;

impl ReplicaCore {
    /// Accepts a configuration that the configuration store sent: as an answer, a push, or the
    /// outcome of a compare-and-swap.
    pub(super) fn on_config_recorded(&mut self, config: ShardConfig, coordinator_epoch: u64) {
        if !self.accept_coordinator(coordinator_epoch) {
            self.counters.refusals = self.counters.refusals.saturating_add(1);
            return;
        }

        self.config_requested_at = Some(self.now);
        if self.rules.enforces(Rule::S0Version) {
            let newest_version = self.newest_config().map(|newest| newest.version);
            if newest_version == Some(config.version) {
                return;
            }
            if config.version < newest_version.unwrap_or(self.control.version) {
                // A delayed message with an older version must not release any waiting commit. A
                // replica without a configuration asks again after `config_retry_interval`.
                self.counters.refusals = self.counters.refusals.saturating_add(1);
                return;
            }
        }

        self.control.version = self.control.version.max(config.version);
        self.control.config = Some(config.clone());
        let generation = self.control_writer.persist();
        self.pending_configs.push_back((generation, config));
    }

    /// Returns whether to obey the coordinator of this epoch. Accepting a newer one
    /// deposes all earlier ones, even if its configuration is then ignored.
    fn accept_coordinator(&mut self, coordinator_epoch: u64) -> bool {
        if coordinator_epoch <= self.control.coordinator_epoch {
            return coordinator_epoch == self.control.coordinator_epoch;
        }

        self.control.coordinator_epoch = coordinator_epoch;
        self.control_writer.persist();
        true
    }

    /// Returns the configuration that was accepted last, even if it is not durable yet.
    fn newest_config(&self) -> Option<&ShardConfig> {
        match self.pending_configs.back() {
            Some((_, pending)) => Some(pending),
            None => self.config.as_deref(),
        }
    }

    /// Acts on accepted configurations once they are durable.
    pub(super) fn apply_durable_configs(&mut self, out: &mut Vec<Action>) {
        while let Some((generation, _)) = self.pending_configs.front() {
            // ORDER: a configuration is durable before this replica acts on it or answers under it.
            if !self.control_writer.is_persisted(*generation) || self.is_truncating() {
                return;
            }
            if let Some((_, config)) = self.pending_configs.pop_front() {
                self.apply_config(config, out);
            }
        }
    }

    fn apply_config(&mut self, config: ShardConfig, out: &mut Vec<Action>) {
        let config = Arc::new(config);
        let previous = self.config.replace(Arc::clone(&config));
        let me = self.instance();
        match &self.phase {
            Phase::Waiting => {
                if config.primary == me {
                    self.propose_epoch(&config, out);
                } else if config.replica(me).is_some() {
                    self.phase = Phase::Mirror(MirrorState::default());
                }
            }
            Phase::Mirror(_) => {
                if config.primary != me || config.epoch.number <= self.control.epoch.number {
                    return;
                }

                // S6: a promotion from before this process started lacks the durable floor that
                // was reported since, and the disk may have been rolled back meanwhile.
                if previous.is_none() {
                    self.dismiss_primary(out);
                    self.propose_epoch(&config, out);
                } else {
                    self.promote(&config, previous.as_deref(), out);
                }
            }
            Phase::ProposingEpoch(proposed) => {
                // The configuration store may raise the number of a proposed epoch. The nonce
                // identifies the proposal.
                let theirs = config.epoch;
                let ours = proposed.epoch;
                let is_own_proposal = theirs.nonce == ours.nonce && theirs.number >= ours.number;
                if config.primary == me && is_own_proposal {
                    self.begin_election(&config, config.epoch, Origin::Primary, out);
                } else if config.primary == me {
                    self.propose_epoch(&config, out);
                } else {
                    self.phase = Phase::Mirror(MirrorState::default());
                }
            }
            Phase::Electing(_) | Phase::Primary(_) => {
                self.apply_config_as_primary(&config, previous.as_deref(), out);
            }
            Phase::Failed | Phase::Closed => {}
        }
    }

    /// Acts on a configuration while this replica is primary, or is about to become it.
    fn apply_config_as_primary(
        &mut self,
        config: &ShardConfig,
        previous: Option<&ShardConfig>,
        out: &mut Vec<Action>,
    ) {
        let ours = self.control.epoch;
        let theirs = config.epoch;
        if theirs.number < ours.number {
            return;
        }
        if theirs == ours {
            self.configuration_changed(previous, config, out);
            return;
        }

        if theirs.number == ours.number {
            out.push(Action::Event(Event::ForeignNonce { ours, theirs }));
        }
        self.step_down("a configuration with another epoch is recorded", out);

        // This replica may have been promoted again before it learned that it was deposed.
        if config.primary == self.instance() && theirs.number > ours.number {
            self.promote(config, previous, out);
        }
    }

    /// Proposes a new epoch if this replica is still the recorded primary.
    pub(super) fn propose_epoch_if_primary(&mut self, out: &mut Vec<Action>) {
        if let Some(config) = self.config.clone()
            && config.primary == self.instance()
        {
            self.propose_epoch(&config, out);
        }
    }

    /// S5: proposes a new epoch by compare-and-swap. A restarted primary does this before anything
    /// else.
    pub(super) fn propose_epoch(&mut self, config: &ShardConfig, out: &mut Vec<Action>) {
        self.primary_marks.commit = self.commit;
        let highest_own = self.control.epoch.number.max(self.log.epoch().number);
        let number = highest_own.max(config.epoch.number).saturating_add(1);

        let epoch = Epoch { number, nonce: self.random.u128(..) };
        let new = ShardConfig { version: config.version.next(), epoch, ..config.clone() };

        if !self.rules.enforces(Rule::S5Epoch) {
            // Seeded bug: the epoch is used without being recorded.
            self.begin_election(config, epoch, Origin::Primary, out);
            return;
        }

        out.push(Action::SwapConfig { expected: config.version, new: new.clone() });
        self.config_requested_at = Some(self.now);
        self.phase = Phase::ProposingEpoch(new);
    }

    /// S3: starts an election, because a recorded configuration names this mirror as primary.
    fn promote(
        &mut self,
        config: &ShardConfig,
        previous: Option<&ShardConfig>,
        out: &mut Vec<Action>,
    ) {
        let me = self.instance();
        if self.rules.enforces(Rule::S3Member) && !config.is_member(me) {
            let text =
                "the configuration names this replica as primary, but it is no member".to_owned();
            out.push(Action::Event(Event::Refused { text }));
            return;
        }

        // A primary that has missed a keepalive by a whole grace period needs no second one.
        let silence_limit =
            self.options.keepalive_interval.saturating_add(self.options.replica_grace);
        let was_silent = self
            .primary_heard_at()
            .is_some_and(|heard_at| self.now.since(heard_at) >= silence_limit);

        if !self.rules.enforces(Rule::S5FreshSet)
            && let Some(previous) = previous
        {
            // Seeded bug: the election counts the members that this replica knew before.
            let replicas = previous.replicas.clone();
            self.config = Some(Arc::new(ShardConfig { replicas, ..config.clone() }));
        }

        self.dismiss_primary(out);
        self.primary_marks.commit = self.commit;
        self.control.truncation = None;
        self.begin_election(config, config.epoch, Origin::Mirror, out);

        if let Some(previous) = previous
            && let Some(peers) = self.phase.peers_mut()
        {
            peers.set_deposed(previous.primary, was_silent);
        }
    }
}

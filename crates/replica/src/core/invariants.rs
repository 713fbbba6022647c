//! Invariants of the replica core, which hold after every step.
//!
//! Debug builds and the simulators check them, so that a bug is caught in the step that causes it,
//! even if it never leads to a lost commit. Bad input from a disk or a peer must produce an error,
//! and never a violation. An invariant that depends on a safety rule is skipped while that rule is
//! switched off, because the simulator must then keep running until it finds the data loss.

use outrigger_net::ConfigVersion;
use outrigger_wal::Lsn;

use super::ReplicaCore;
use super::phase::Phase;
use crate::rules::Rule;

/// The values before a step, for invariants about how they may change.
pub(super) struct BeforeStep {
    commit: Lsn,
    epoch_number: u64,
    version: ConfigVersion,
    coordinator_epoch: u64,
    log_generation: u64,
    log_start: Lsn,
    log_durable: Lsn,
    was_down: bool,
}

impl ReplicaCore {
    /// Checks the state between two steps. Debug builds call this after every step.
    ///
    /// # Panics
    /// If an invariant is broken, which is a defect of the core or of its driver.
    pub fn check_invariants(&self) {
        self.check_positions();
        self.check_versions();
        self.check_phase();
        self.check_awaited_writes();

        self.log.check_invariants();
        self.apply_queue.check_invariants();
        if let Some(peers) = self.phase.peers() {
            let is_electing = matches!(self.phase, Phase::Electing(_));
            peers.check_invariants(self.log.end(), is_electing);
        }
    }

    fn check_positions(&self) {
        let commit = self.commit;

        // This holds from the start, because a driver refuses a store that is ahead of its log.
        let durable = self.log.durable();
        assert!(commit <= durable, "{commit} is committed, but only {durable} is durable here");

        let submitted = self.apply_queue.next();
        assert!(submitted <= commit, "the store got {submitted}, but only {commit} is committed");

        let applied = self.apply_queue.applied();
        assert!(applied <= commit, "{applied} is applied, but only {commit} is committed");
    }

    fn check_versions(&self) {
        let pending = self.pending_configs.iter().map(|(_, config)| config);
        let mut previous = None;
        for config in self.config.as_deref().into_iter().chain(pending) {
            assert!(config.version <= self.control.version, "a configuration was never accepted");
            if self.rules.enforces(Rule::S0Version) {
                assert!(previous < Some(config.version), "S0: configurations are out of order");
            }
            previous = Some(config.version);
        }
    }

    fn check_phase(&self) {
        let led_epoch = match &self.phase {
            Phase::Electing(election) => Some(election.epoch),
            Phase::Primary(primary) => Some(primary.epoch),
            _ => None,
        };
        if let Some(epoch) = led_epoch {
            assert_eq!(epoch, self.control.epoch, "S0: a replica leads another epoch than its own");
            assert!(self.config.is_some(), "S3: a replica leads an epoch without a configuration");
            assert!(!self.is_closing, "a replica leads an epoch while it shuts down");
        }

        if self.phase.primary().is_some() {
            assert!(self.control.has_joined, "the primary does not count itself as a member");
            assert!(!self.control.is_lost, "S6: a lost replica is primary");
            assert_eq!(self.control.truncation, None, "S7: a crash would truncate a primary's log");
        }

        if let Some(epoch) = self.serving_epoch() {
            assert_ne!(epoch, self.control.stepped_down_epoch, "S9: an epoch serves after its end");
        }

        if self.is_truncating() {
            assert!(self.control.truncation.is_some(), "S7: a truncation runs without its mark");
            assert!(self.reads.is_empty(), "the log is read while it is being truncated");
        }
    }

    /// A replica would hang if it waited for a generation of the control file that nobody writes.
    fn check_awaited_writes(&self) {
        let awaited_by_phase = match &self.phase {
            Phase::Failed | Phase::Closed => return,
            Phase::Electing(election) => election.generation,
            Phase::Primary(primary) => primary.generation,
            phase => phase.stream().map_or(0, |stream| stream.generation()),
        };

        let scheduled = self.control_writer.scheduled_generation();
        assert!(awaited_by_phase <= scheduled, "the phase waits for a write that is not scheduled");
        for (awaited, _) in &self.pending_configs {
            assert!(*awaited <= scheduled, "a configuration waits for an unscheduled write");
        }
    }

    pub(super) fn before_step(&self) -> BeforeStep {
        BeforeStep {
            commit: self.commit,
            epoch_number: self.control.epoch.number,
            version: self.control.version,
            coordinator_epoch: self.control.coordinator_epoch,
            log_generation: self.log_generation,
            log_start: self.log.start(),
            log_durable: self.log.durable(),
            was_down: self.phase.is_down(),
        }
    }

    /// Checks what a step has changed.
    pub(super) fn check_step(&self, before: &BeforeStep) {
        debug_assert!(self.commit >= before.commit, "the commit LSN went back");
        debug_assert!(self.phase.is_down() || !before.was_down, "a replica that was down returned");

        let control = &self.control;
        debug_assert!(control.version >= before.version, "S0: the accepted version went back");
        debug_assert!(
            control.coordinator_epoch >= before.coordinator_epoch,
            "S0: the coordinator epoch went back"
        );
        if self.rules.enforces(Rule::S0Epoch) {
            debug_assert!(control.epoch.number >= before.epoch_number, "S0: the epoch went back");
        }

        // A truncation opens the log again, as a new generation.
        if self.log_generation == before.log_generation {
            debug_assert!(self.log.durable() >= before.log_durable, "the durable LSN went back");

            let start = self.log.start();
            if start > before.log_start && self.rules.enforces(Rule::L10Recycle) {
                debug_assert!(start <= self.checkpointed, "log after the checkpoint was recycled");
            }
        }

        if self.commit > before.commit
            && let Some(primary) = self.phase.primary()
            && let Some(config) = &self.config
            && [Rule::S1Majority, Rule::S2Shrink].into_iter().all(|rule| self.rules.enforces(rule))
        {
            let mirrors = config.members().filter_map(|member| primary.peers.get(member));
            let holders = mirrors.filter(|peer| peer.observed_durable() >= self.commit).count() + 1;
            debug_assert!(holders >= config.write_quorum(), "S1: no majority holds a commit");
        }
    }
}

//! The configuration store of the simulated shard: the production register behind a coordinator's
//! log, with restarts that lose the last records.
//!
//! A request becomes a record of the log, and takes effect in log order once the record is durable
//! and applied. A restart recovers only the last checkpoint and the durable log. Reports that no
//! record contains and records that were not durable are lost.

use std::collections::{BTreeMap, VecDeque};

use outrigger_net::{ConfigVersion, ReplicaKind, ShardConfig};
use outrigger_replica::internals::Rules;
use outrigger_replica::{DurableReport, Initiator, Register};
use outrigger_wal::{Epoch, InstanceId, Lsn};

use crate::checker::Verdict;
use crate::world::RecordedConfig;

/// A record of the coordinator's log: a proposal, and the reports that arrived before it.
pub(crate) struct Swap {
    pub(super) seen: ConfigVersion,
    pub(super) new: ShardConfig,
    pub(super) proposer: Initiator,
    pub(super) reports: Vec<DurableReport>,
}

impl Swap {
    /// Returns whether the proposal has won.
    fn apply_to(&self, register: &mut Register, rules: Rules) -> bool {
        add_reports(register, &self.reports);
        register.compare_and_swap(self.seen, &self.new, self.proposer, rules).is_ok()
    }
}

/// Where the register is stored, so that it survives restarts of its coordinator.
pub(crate) trait DurableRegister {
    fn create_shard(&mut self, config: ShardConfig) -> Verdict;

    fn read(&self) -> Register;

    /// Applies a record that has become durable. A rejected proposal is not a violation.
    fn record(&mut self, swap: Swap, rules: Rules) -> Verdict;

    fn checkpoint(&mut self) -> Verdict {
        Ok(())
    }

    /// Recovers after a crash, and checks that everything recorded is unchanged.
    fn recover(&mut self, _rules: Rules) -> Verdict {
        Ok(())
    }
}

/// The simulation of an embedder's state machine has no catalog, and simply keeps the register.
impl DurableRegister for Register {
    fn create_shard(&mut self, config: ShardConfig) -> Verdict {
        self.create(config).map_err(|conflict| conflict.to_string())
    }

    fn read(&self) -> Register {
        self.clone()
    }

    fn record(&mut self, swap: Swap, rules: Rules) -> Verdict {
        swap.apply_to(self, rules);
        Ok(())
    }
}

/// The register and the log of a coordinator.
pub(super) struct ConfigStore {
    rules: Rules,
    register: Box<dyn DurableRegister>,
    /// The records that are not durable yet.
    tail: VecDeque<Swap>,
    /// The coordinator's epoch.
    pub(super) epoch: u64,
    /// Reports that no record contains yet.
    reports: BTreeMap<InstanceId, DurableReport>,
    config: ShardConfig,
    /// Configurations whose records were lost with an earlier coordinator.
    pub(super) lost_configs: Vec<RecordedConfig>,
    /// By replica and epoch: where the log was truncated.
    truncations: BTreeMap<(InstanceId, u64), Lsn>,
}

impl ConfigStore {
    pub(super) fn new(
        register: Box<dyn DurableRegister>,
        config: ShardConfig,
        rules: Rules,
    ) -> Self {
        Self {
            rules,
            register,
            tail: VecDeque::new(),
            epoch: 1,
            reports: BTreeMap::new(),
            config,
            lost_configs: Vec::new(),
            truncations: BTreeMap::new(),
        }
    }

    /// Records the first configuration.
    pub(super) fn create_shard(&mut self) -> Verdict {
        self.register.create_shard(self.config.clone())
    }

    /// Returns whether records are waiting for a decision.
    pub(super) fn is_busy(&self) -> bool {
        !self.tail.is_empty()
    }

    /// Handles a proposal of a replica. It becomes a record unless it has already won, cannot win,
    /// or is already waiting. Returns whether the recorded configuration answers the request.
    pub(super) fn compare_and_swap(
        &mut self,
        from: InstanceId,
        seen: ConfigVersion,
        new: ShardConfig,
    ) -> bool {
        let register = self.recorded_register();
        let proposer = Initiator::Instance(from);
        if register.is_recorded(&new) || register.decide(seen, &new, proposer, self.rules).is_err()
        {
            return true;
        }

        if !self.tail.iter().any(|waiting| waiting.new == new) {
            self.append_swap(seen, new, proposer);
        }
        false
    }

    /// Proposes the promotion of `to` in a new epoch (S3).
    pub(super) fn promote(&mut self, to: InstanceId, nonce: u128) {
        if let Ok(new) = self.register_with_reports().promotion(to, nonce) {
            self.propose(new, Initiator::Coordinator);
        }
    }

    /// Proposes `to` as the new primary after a switchover (S9).
    pub(super) fn switchover(&mut self, to: InstanceId, nonce: u128) {
        if let Ok(new) = self.register_with_reports().switchover(to, nonce) {
            self.propose(new, Initiator::Coordinator);
        }
    }

    /// Excludes a replica on behalf of an operator, or includes it again.
    pub(super) fn set_excluded(&mut self, instance: InstanceId, excluded: bool) {
        let mut new = ShardConfig { version: self.config.version.next(), ..self.config.clone() };
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == instance) {
            replica.excluded = excluded;
        }
        self.propose(new, Initiator::Operator);
    }

    /// Changes the kind of a replica on behalf of an operator.
    pub(super) fn set_kind(&mut self, instance: InstanceId, kind: ReplicaKind) {
        let new = self.config.with_kind(instance, kind);
        self.propose(ShardConfig { version: new.version.next(), ..new }, Initiator::Operator);
    }

    /// Records an accepted loss on behalf of an operator (S10).
    pub(super) fn accept_loss(&mut self, to: InstanceId, nonce: u128, end: Lsn) -> Verdict {
        let new = self.register_with_reports().accept_loss(to, nonce, end);
        self.propose(new.map_err(|conflict| conflict.to_string())?, Initiator::Operator);
        Ok(())
    }

    /// Appends a proposal if it can win.
    fn propose(&mut self, new: ShardConfig, proposer: Initiator) {
        let seen = self.config.version;
        if self.register_with_reports().decide(seen, &new, proposer, self.rules).is_ok() {
            self.append_swap(seen, new, proposer);
        }
    }

    /// Stores a report under the register's rules. Returns `false` if the replica reports two
    /// different truncations for one epoch.
    pub(super) fn report(
        &mut self,
        instance: InstanceId,
        epoch: Epoch,
        durable: Lsn,
        truncated_at: Option<Lsn>,
    ) -> bool {
        let report = DurableReport { instance, epoch: epoch.number, durable };
        if self.register_with_reports().report(&report).is_ok() {
            let kept = self.reports.entry(instance).or_insert(report);
            *kept = kept.merge(report);
        }
        let key = (instance, epoch.number);
        truncated_at.is_none_or(|at| *self.truncations.entry(key).or_insert(at) == at)
    }

    /// Applies the oldest waiting record, which is now durable. Returns the configuration if it
    /// has changed.
    pub(super) fn decide(&mut self) -> Result<Option<ShardConfig>, String> {
        let Some(swap) = self.tail.pop_front() else { return Ok(None) };
        self.register.record(swap, self.rules)?;

        match self.register.read().config() {
            Some(recorded) if *recorded != self.config => {
                self.config = recorded.clone();
                Ok(Some(recorded.clone()))
            }
            _ => Ok(None),
        }
    }

    pub(super) fn checkpoint(&mut self) -> Verdict {
        self.register.checkpoint()
    }

    /// Crashes the coordinator and starts it in a higher epoch. The first `durable` waiting records
    /// survive, and their configurations are returned. Everything recorded before must be
    /// unchanged.
    pub(super) fn restart(&mut self, durable: usize) -> Result<Vec<ShardConfig>, String> {
        let lost = self.tail.split_off(durable.min(self.tail.len()));
        self.reports.clear();
        self.epoch += 1;
        self.register.recover(self.rules)?;

        let mut recorded = Vec::new();
        while self.is_busy() {
            recorded.extend(self.decide()?);
        }

        // The deposed coordinator may still apply the lost records by itself.
        let mut deposed = self.register.read();
        for swap in lost {
            if swap.apply_to(&mut deposed, self.rules)
                && let Some(config) = deposed.config().cloned()
            {
                self.lost_configs
                    .push(RecordedConfig { coordinator_epoch: self.epoch - 1, config });
            }
        }
        Ok(recorded)
    }

    fn append_swap(&mut self, seen: ConfigVersion, new: ShardConfig, proposer: Initiator) {
        let reports = std::mem::take(&mut self.reports).into_values().collect();
        self.tail.push_back(Swap { seen, new, proposer, reports });
    }

    pub(super) fn recorded_register(&self) -> Register {
        self.register.read()
    }

    /// Returns the register including reports that no record contains yet.
    pub(super) fn register_with_reports(&self) -> Register {
        let mut register = self.recorded_register();
        add_reports(&mut register, self.reports.values());
        register
    }
}

fn add_reports<'a>(register: &mut Register, reports: impl IntoIterator<Item = &'a DurableReport>) {
    for report in reports {
        // The register refuses an outdated report, which then has no effect.
        register.report(report).ok();
    }
}

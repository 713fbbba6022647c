//! Configuration store of the simulated shard: the production catalog and register behind a
//! coordinator's log, with restarts that lose the last records.
//!
//! A request becomes a record of the log, and takes effect in log order once the record is durable
//! and applied. A restart recovers only the last checkpoint and the durable log. Reports that no
//! record contains and records that were not durable are lost.

use std::collections::{BTreeMap, VecDeque};

use outrigger_cluster::catalog::{Catalog, CatalogState, Change, Record, Ticket};
use outrigger_net::rpc::Encoding;
use outrigger_net::shard_config::{ConfigVersion, ShardConfig};
use outrigger_replica::config::dual_slot_file::MemorySlots;
use outrigger_replica::config::register::{DurableReport, Initiator, Register};
use outrigger_replica::rules::Rules;
use outrigger_replica::store::StateStore as _;
use outrigger_wal::format::{Record as LogRecord, RecordFlag};
use outrigger_wal::{Epoch, InstanceId, Lsn};

use crate::checker::Verdict;
use crate::world::{CLUSTER, LOG, RecordedConfig, SEGMENT_BYTES, SHARD};

/// The catalog and the log of a coordinator.
pub(super) struct ConfigStore {
    rules: Rules,
    catalog: Catalog,
    slots: MemorySlots,
    /// Durable records after the last checkpoint.
    log: Vec<LogRecord>,
    /// Records that are not durable yet, with the change that each requests.
    tail: VecDeque<(LogRecord, Change)>,
    end: Lsn,
    /// The coordinator's epoch.
    pub(super) epoch: u64,
    tickets: u64,
    /// Reports that no record contains yet.
    reports: BTreeMap<InstanceId, DurableReport>,
    config: ShardConfig,
    /// Configurations whose records were lost with an earlier coordinator.
    pub(super) lost_configs: Vec<RecordedConfig>,
    /// By replica and epoch: where the log was truncated.
    truncations: BTreeMap<(InstanceId, u64), Lsn>,
}

impl ConfigStore {
    #[expect(clippy::expect_used, reason = "empty slots in memory are readable")]
    pub(super) fn new(config: ShardConfig, rules: Rules) -> Self {
        let slots = MemorySlots::default();
        let catalog = open_catalog(&slots, rules).expect("an empty catalog");
        Self {
            rules,
            catalog,
            slots,
            log: Vec::new(),
            tail: VecDeque::new(),
            end: Lsn::ZERO,
            epoch: 1,
            tickets: 0,
            reports: BTreeMap::new(),
            config,
            lost_configs: Vec::new(),
            truncations: BTreeMap::new(),
        }
    }

    /// Records the cluster, and the shard with its first configuration.
    pub(super) fn create_shard(&mut self) -> Verdict {
        let config = self.config.clone();
        let create =
            Change::CreateShard { shard: SHARD, log: LOG, segment_bytes: SEGMENT_BYTES, config };
        [Change::CreateCluster { cluster: CLUSTER }, create].into_iter().try_for_each(|change| {
            self.append(change)?;
            self.decide().map(drop)
        })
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
    ) -> Result<bool, String> {
        let (register, proposer) = (self.recorded_register(), Initiator::Instance(from));
        let waits = |it: &Change| matches!(it, Change::SwapConfig { new: own, .. } if *own == new);
        if register.is_recorded(&new) || register.decide(seen, &new, proposer, self.rules).is_err()
        {
            return Ok(true);
        }
        if !self.tail.iter().any(|(_, change)| waits(change)) {
            self.append_swap(seen, new, proposer)?;
        }
        Ok(false)
    }

    /// Proposes the promotion of `to` in a new epoch (S3).
    pub(super) fn promote(&mut self, to: InstanceId, nonce: u128) -> Verdict {
        let new = self.register_with_reports().promotion(to, nonce);
        self.propose(new.ok(), Initiator::Coordinator)
    }

    /// Proposes `to` as the new primary after a switchover (S9).
    pub(super) fn switchover(&mut self, to: InstanceId, nonce: u128) -> Verdict {
        let new = self.register_with_reports().switchover(to, nonce);
        self.propose(new.ok(), Initiator::Coordinator)
    }

    /// Excludes a replica on behalf of an operator, or includes it again.
    pub(super) fn set_excluded(&mut self, instance: InstanceId, excluded: bool) -> Verdict {
        let mut new = ShardConfig { version: self.config.version.next(), ..self.config.clone() };
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == instance) {
            replica.excluded = excluded;
        }
        self.propose(Some(new), Initiator::Operator)
    }

    /// Records an accepted loss on behalf of an operator (S10).
    pub(super) fn accept_loss(&mut self, to: InstanceId, nonce: u128, end: Lsn) -> Verdict {
        let new = self.register_with_reports().accept_loss(to, nonce, end);
        self.propose(Some(new.map_err(|error| error.to_string())?), Initiator::Operator)
    }

    /// Appends a proposal if it can win.
    fn propose(&mut self, new: Option<ShardConfig>, proposer: Initiator) -> Verdict {
        let (seen, register) = (self.config.version, self.register_with_reports());
        let new = new.filter(|new| register.decide(seen, new, proposer, self.rules).is_ok());
        new.map_or(Ok(()), |new| self.append_swap(seen, new, proposer))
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
        let Some((record, _)) = self.tail.pop_front() else { return Ok(None) };
        self.catalog.apply(std::slice::from_ref(&record)).map_err(|error| error.to_string())?;
        self.log.push(record);
        let recorded = self.catalog.read(recorded_config).filter(|config| *config != self.config);
        Ok(recorded.inspect(|config| self.config = config.clone()))
    }

    /// Writes a checkpoint of the catalog and removes the log records that it covers.
    pub(super) fn checkpoint(&mut self) -> Verdict {
        let to = self.catalog.checkpoint().map_err(|error| error.to_string())?;
        self.log.retain(|record| record.end > to);
        Ok(())
    }

    /// Crashes the coordinator and starts it in a higher epoch. The first `durable` waiting records
    /// survive, and their configurations are returned. Everything recorded before must be
    /// unchanged.
    pub(super) fn restart(&mut self, durable: usize) -> Result<Vec<ShardConfig>, String> {
        let before = self.catalog.read(CatalogState::clone);
        let lost = self.tail.split_off(durable.min(self.tail.len()));
        self.reports.clear();
        self.epoch += 1;
        self.catalog = open_catalog(&self.slots, self.rules)?;
        self.catalog.apply(&self.log).map_err(|error| error.to_string())?;
        if self.catalog.read(|state| *state != before) {
            return Err("the coordinator lost recorded changes when it restarted".to_owned());
        }
        let mut recorded = Vec::new();
        while self.is_busy() {
            recorded.extend(self.decide()?);
        }
        self.end = self.catalog.applied();
        let mut alone = self.catalog.read(CatalogState::clone);
        for (_, change) in lost {
            if alone.apply(0, &change, self.rules).is_ok()
                && let Some(config) = recorded_config(&alone)
            {
                self.lost_configs
                    .push(RecordedConfig { coordinator_epoch: self.epoch - 1, config });
            }
        }
        Ok(recorded)
    }

    fn append_swap(
        &mut self,
        seen: ConfigVersion,
        new: ShardConfig,
        proposer: Initiator,
    ) -> Verdict {
        let reports = std::mem::take(&mut self.reports).into_values().collect();
        self.append(Change::SwapConfig { shard: SHARD, seen, new, proposer, reports })
    }

    fn append(&mut self, change: Change) -> Verdict {
        self.tickets += 1;
        let ticket = Ticket { epoch: self.epoch, number: self.tickets };
        let record = Record { ticket, at: 0, change: change.clone() };
        let body = record.encode().map_err(|error| error.to_string())?;
        let lsn = self.end;
        self.end = lsn.saturating_add(body.len() as u64 + 1);
        let record = LogRecord { lsn, end: self.end, flag: RecordFlag::Record, body };
        self.tail.push_back((record, change));
        Ok(())
    }

    pub(super) fn recorded_register(&self) -> Register {
        let found = |state: &CatalogState| state.shards.get(&SHARD).map(|row| row.register.clone());
        self.catalog.read(found).unwrap_or_default()
    }

    /// Returns the register including reports that no record contains yet.
    pub(super) fn register_with_reports(&self) -> Register {
        let mut register = self.recorded_register();
        for report in self.reports.values() {
            // An outdated report has no effect.
            if register.report(report).is_err() {
                continue;
            }
        }
        register
    }
}

fn open_catalog(slots: &MemorySlots, rules: Rules) -> Result<Catalog, String> {
    Catalog::open(Box::new(slots.clone()), rules).map_err(|error| error.to_string())
}

fn recorded_config(state: &CatalogState) -> Option<ShardConfig> {
    state.shards.get(&SHARD)?.register.config().cloned()
}

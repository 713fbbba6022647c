//! Configuration store of the simulated shard: the production catalog and register behind a
//! coordinator's log, with restarts that lose the last records.
//!
//! A request becomes a record of the log, and takes effect in log order once the record is durable
//! and applied. A restart recovers only the last checkpoint and the durable log. Reports that no
//! record contains and records that were not durable are lost. `coordinator` simulates messages and
//! crashes.

use std::collections::{BTreeMap, VecDeque};

use outrigger_cluster::catalog::{Catalog, CatalogState, Change, Record, Ticket};
use outrigger_net::rpc::Encoding;
use outrigger_net::shard_config::{ConfigVersion, ShardConfig};
use outrigger_replica::config::dual_slot_file::MemorySlots;
use outrigger_replica::config::register::{DurableReport, Initiator, Register};
use outrigger_replica::rules::Rules;
use outrigger_replica::store::StateStore as _;
use outrigger_wal::format::{Record as LogRecord, RecordFlag};
use outrigger_wal::recover::DurableMark;
use outrigger_wal::{Epoch, InstanceId, Lsn};

use super::node::{CLUSTER, LOG, SEGMENT_BYTES, SHARD};

/// A request of a replica to the configuration store.
#[derive(Clone, Debug)]
pub(crate) enum ConfigStoreRequest {
    /// Reads the recorded configuration.
    Read,
    /// Proposes a new configuration.
    Swap {
        /// The version that it replaces.
        expected: ConfigVersion,
        /// The new configuration.
        new: ShardConfig,
    },
    /// Reports the progress of the replica.
    Report {
        /// The epoch of its log.
        epoch: Epoch,
        /// The durable LSN.
        durable: Lsn,
        /// The divergence point, if the log was truncated there.
        truncated_at: Option<Lsn>,
    },
    /// Reports a durable step-down.
    SteppedDown {
        /// The epoch that has ended.
        epoch: Epoch,
    },
}

/// A configuration, and the epoch of the coordinator that recorded it.
pub(crate) type EpochConfig = (u64, ShardConfig);

/// The catalog and the log of a coordinator.
pub(crate) struct ConfigStore {
    rules: Rules,
    catalog: Catalog,
    slots: MemorySlots,
    /// Durable records after the last checkpoint.
    log: Vec<LogRecord>,
    /// Records that are not durable yet, with the change that each requests.
    tail: VecDeque<(LogRecord, Change)>,
    end: Lsn,
    /// The coordinator's epoch.
    epoch: u64,
    tickets: u64,
    /// Reports that no record contains yet.
    reports: BTreeMap<InstanceId, DurableReport>,
    /// All configurations that were ever recorded, with their coordinator's epoch.
    history: Vec<EpochConfig>,
    config: ShardConfig,
    /// Configurations whose records were lost with an earlier coordinator.
    lost_configs: Vec<EpochConfig>,
    /// By replica and epoch: where the log was truncated.
    truncations: BTreeMap<(InstanceId, u64), Lsn>,
}

impl ConfigStore {
    /// Creates the store of a new shard. The second value tells whether the shard could be
    /// recorded.
    #[expect(clippy::expect_used, reason = "empty slots in memory are readable")]
    pub(crate) fn new(config: ShardConfig, rules: Rules) -> (Self, Result<(), String>) {
        let slots = MemorySlots::default();
        let catalog = open_catalog(&slots, rules).expect("an empty catalog");
        let mut store = Self {
            rules,
            catalog,
            slots,
            log: Vec::new(),
            tail: VecDeque::new(),
            end: Lsn::ZERO,
            epoch: 1,
            tickets: 0,
            reports: BTreeMap::new(),
            history: vec![(1, config.clone())],
            config: config.clone(),
            lost_configs: Vec::new(),
            truncations: BTreeMap::new(),
        };
        let create =
            Change::CreateShard { shard: SHARD, log: LOG, segment_bytes: SEGMENT_BYTES, config };
        let changes = [Change::CreateCluster { cluster: CLUSTER }, create];
        let created = changes.into_iter().try_for_each(|change| {
            store.append(change)?;
            store.decide().map(drop)
        });
        (store, created)
    }

    /// Returns the recorded configuration.
    pub(crate) const fn config(&self) -> &ShardConfig {
        &self.config
    }

    /// Returns the coordinator's epoch.
    pub(crate) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns all configurations that were ever recorded, oldest first.
    pub(crate) fn history(&self) -> &[EpochConfig] {
        &self.history
    }

    /// Returns the configurations that earlier coordinators recorded only in their own log.
    pub(crate) fn lost_configs(&self) -> &[EpochConfig] {
        &self.lost_configs
    }

    /// Notes a configuration that the voters of a group have recorded. A group has no catalog.
    pub(crate) fn record_voted(&mut self, config: ShardConfig) {
        self.epoch = config.epoch.number;
        self.history.retain(|(_, known)| *known != config);
        self.history.push((self.epoch, config.clone()));
        self.config = config;
    }

    /// Returns whether records are waiting for a decision.
    pub(crate) fn is_busy(&self) -> bool {
        !self.tail.is_empty()
    }

    /// Returns the durable mark that a replica has reported. With `unrecorded` it includes reports
    /// that no record contains yet.
    pub(crate) fn durable_floor(&self, instance: InstanceId, unrecorded: bool) -> DurableMark {
        let register =
            if unrecorded { self.register_with_reports() } else { self.recorded_register() };
        register.durable_floor(instance)
    }

    /// Handles a proposal of a replica. It becomes a record unless it has already won, cannot win,
    /// or is already waiting. Returns whether the recorded configuration answers the request.
    pub(crate) fn compare_and_swap(
        &mut self,
        from: InstanceId,
        seen: ConfigVersion,
        new: ShardConfig,
    ) -> Result<bool, String> {
        let (register, proposer) = (self.recorded_register(), Initiator::Instance(from));
        let waits = |change: &Change| matches!(change, Change::SwapConfig { new: other, .. } if *other == new);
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
    pub(crate) fn promote(&mut self, to: InstanceId, nonce: u128) -> Result<(), String> {
        let register = self.register_with_reports();
        let seen = self.config.version;
        let Ok(new) = register.promotion(to, nonce) else { return Ok(()) };
        if register.decide(seen, &new, Initiator::Coordinator, self.rules).is_err() {
            return Ok(());
        }
        self.append_swap(seen, new, Initiator::Coordinator)
    }

    /// Proposes `to` as the new primary after a switchover (S9).
    pub(crate) fn switchover(&mut self, to: InstanceId, nonce: u128) -> Result<(), String> {
        let new = self.register_with_reports().switchover(to, nonce);
        self.propose(new.ok(), Initiator::Coordinator)
    }

    /// Excludes a replica on behalf of an operator, or includes it again.
    pub(crate) fn set_excluded(&mut self, instance: InstanceId, held: bool) -> Result<(), String> {
        let mut new = ShardConfig { version: self.config.version.next(), ..self.config.clone() };
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == instance) {
            replica.excluded = held;
        }
        self.propose(Some(new), Initiator::Operator)
    }

    /// Records an accepted loss on behalf of an operator (S10).
    pub(crate) fn accept_loss(
        &mut self,
        to: InstanceId,
        nonce: u128,
        end: Lsn,
    ) -> Result<(), String> {
        let new = self
            .register_with_reports()
            .accept_loss(to, nonce, end)
            .map_err(|error| error.to_string())?;
        self.propose(Some(new), Initiator::Operator)
    }

    /// Appends a proposal if it can win.
    fn propose(&mut self, new: Option<ShardConfig>, proposer: Initiator) -> Result<(), String> {
        let seen = self.config.version;
        match new {
            Some(new)
                if self
                    .register_with_reports()
                    .decide(seen, &new, proposer, self.rules)
                    .is_ok() =>
            {
                self.append_swap(seen, new, proposer)
            }
            _ => Ok(()),
        }
    }

    /// Stores a report under the register's rules. Returns `false` if the replica reports two
    /// different truncations for one epoch.
    pub(crate) fn report(
        &mut self,
        instance: InstanceId,
        epoch: Epoch,
        durable: Lsn,
        cut: Option<Lsn>,
    ) -> bool {
        let report = DurableReport { instance, epoch: epoch.number, durable };
        if self.register_with_reports().report(&report).is_ok() {
            let kept = self.reports.entry(instance).or_insert(report);
            *kept = kept.merge(report);
        }
        cut.is_none_or(|cut| {
            *self.truncations.entry((instance, epoch.number)).or_insert(cut) == cut
        })
    }

    /// Applies the oldest waiting record, which is now durable. Returns whether it changed the
    /// configuration.
    pub(crate) fn decide(&mut self) -> Result<bool, String> {
        let Some((record, _)) = self.tail.pop_front() else { return Ok(false) };
        self.catalog.apply(std::slice::from_ref(&record)).map_err(|error| error.to_string())?;
        self.log.push(record);
        let recorded = self.catalog.read(recorded_config).filter(|config| *config != self.config);
        let Some(config) = recorded else { return Ok(false) };
        self.config = config.clone();
        self.history.push((self.epoch, config));
        Ok(true)
    }

    /// Writes a checkpoint of the catalog and removes the log records that it covers.
    pub(crate) fn checkpoint(&mut self) -> Result<(), String> {
        let to = self.catalog.checkpoint().map_err(|error| error.to_string())?;
        self.log.retain(|record| record.end > to);
        Ok(())
    }

    /// Crashes the coordinator and starts it in a higher epoch. The first `durable` waiting records
    /// survive. Everything recorded before must be unchanged.
    pub(crate) fn restart(&mut self, durable: usize) -> Result<(), String> {
        let before = self.catalog.read(CatalogState::clone);
        let lost = self.tail.split_off(durable.min(self.tail.len()));
        self.reports.clear();
        self.epoch += 1;
        self.catalog = open_catalog(&self.slots, self.rules)?;
        self.catalog.apply(&self.log).map_err(|error| error.to_string())?;
        if self.catalog.read(|state| *state != before) {
            return Err("the coordinator lost recorded changes when it restarted".to_owned());
        }
        while self.is_busy() {
            self.decide()?;
        }
        self.end = self.catalog.applied();
        let mut alone = self.catalog.read(CatalogState::clone);
        for (_, change) in lost {
            if alone.apply(0, &change, self.rules).is_ok()
                && let Some(config) = recorded_config(&alone)
            {
                self.lost_configs.push((self.epoch - 1, config));
            }
        }
        Ok(())
    }

    fn append_swap(
        &mut self,
        seen: ConfigVersion,
        new: ShardConfig,
        proposer: Initiator,
    ) -> Result<(), String> {
        let reports = std::mem::take(&mut self.reports).into_values().collect();
        self.append(Change::SwapConfig { shard: SHARD, seen, new, proposer, reports })
    }

    fn append(&mut self, change: Change) -> Result<(), String> {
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

    fn recorded_register(&self) -> Register {
        let found = |state: &CatalogState| state.shards.get(&SHARD).map(|row| row.register.clone());
        self.catalog.read(found).unwrap_or_default()
    }

    /// Returns the register including reports that no record contains yet.
    fn register_with_reports(&self) -> Register {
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

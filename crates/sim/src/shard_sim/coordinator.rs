//! The coordinator of the simulated shard: its messages, crashes and restarts.
//!
//! If the plan has no coordinator restarts, decisions take effect at once. Otherwise a record takes
//! time to become durable, and a restart loses records that are not durable. A deposed coordinator
//! can still send configurations that only it has recorded. Replicas that know its successor must
//! refuse them (S0). The decisions are in `config_store`.

use outrigger_wal::Lsn;

use super::config_store::EpochConfig;
use super::node::instance;
use super::queue::Event;
use super::{ConfigStoreRequest, ShardSim, format_config};

impl ShardSim {
    /// Sends a request to the configuration store. The network may lose or duplicate it.
    pub(super) fn send_to_config_store(&mut self, from: usize, ask: ConfigStoreRequest) {
        if self.plan.group.is_some() {
            return self.ask_quorum(from, ask);
        }
        for micros in self.config_message_delays() {
            self.schedule_in(
                micros,
                Event::ConfigStoreRequest { from, request: Box::new(ask.clone()) },
            );
        }
    }

    /// Returns the delay of each arrival of a message: none if it is lost, two if it is duplicated.
    pub(super) fn config_message_delays(&mut self) -> Vec<u64> {
        let times = if self.network.rng.chance(self.plan.config_store_loss_per_mille) {
            if self.network.rng.chance(500) { 0 } else { 2 }
        } else {
            1
        };
        (0..times)
            .map(|_| self.network.rng.range(self.plan.config_store_delay_micros.clone()))
            .collect()
    }

    pub(super) fn handle_config_store_request(&mut self, from: usize, ask: ConfigStoreRequest) {
        let config_store = self.nodes.len();
        if self.network.is_blocked(from, config_store) || self.coordinator_down {
            return;
        }
        match ask {
            ConfigStoreRequest::Read => self.send_config(from, None),
            ConfigStoreRequest::Swap { expected: seen, new } => {
                match self.config_store.compare_and_swap(instance(from), seen, new) {
                    Ok(false) => self.schedule_decision(),
                    Ok(true) => self.send_config(from, None),
                    Err(text) => self.record_violation(text),
                }
            }
            ConfigStoreRequest::SteppedDown { epoch } => self.on_stepped_down(epoch),
            ConfigStoreRequest::Report { epoch, durable, truncated_at: cut } => {
                let once = self.config_store.report(instance(from), epoch, durable, cut);
                // A disk that was rolled back has lost the first truncation.
                if !once && self.nodes[from].shadow.rolled_back_from == Lsn::ZERO {
                    self.record_violation(format!(
                        "node {from} reported two truncations for epoch {epoch}"
                    ));
                }
            }
        }
    }

    /// Applies waiting records: at once, or when they are durable.
    pub(super) fn schedule_decision(&mut self) {
        if self.plan.faults.coordinator == 0 {
            while self.config_store.is_busy() {
                self.decide();
            }
        } else if self.config_store.is_busy() && !std::mem::replace(&mut self.is_deciding, true) {
            let micros = self.network.rng.range(200..30_000);
            self.schedule_in(micros, Event::Decide { epoch: self.config_store.epoch() });
            // Most crashes at other times would find no waiting record to lose.
            if self.faults.chance(50) && !self.healed {
                self.kill_coordinator();
            }
        }
    }

    /// Applies a record that has become durable, if its coordinator still runs.
    pub(super) fn on_record_durable(&mut self, epoch: u64) {
        if epoch == self.config_store.epoch() && !self.coordinator_down {
            self.is_deciding = false;
            self.decide();
            self.schedule_decision();
        }
    }

    fn decide(&mut self) {
        match self.config_store.decide() {
            Ok(false) => {}
            Ok(true) => self.on_config_recorded(),
            Err(text) => self.record_violation(format!("the configuration store: {text}")),
        }
    }

    /// Counts a new configuration and sends it to all nodes.
    fn on_config_recorded(&mut self) {
        self.count_recorded_config();
        self.broadcast_config();
    }

    pub(super) fn count_recorded_config(&mut self) {
        let config = self.config_store.config();
        let (version, line) = (config.version.0, format_config(config));
        self.trace(|| format!("the configuration store records {line}"));
        self.mix_into_hash(3, 0, version);
        if let [.., (_, before), (_, after)] = self.config_store.history() {
            for replica in &after.replicas {
                match (before.is_in_sync(replica.instance), replica.in_sync) {
                    (false, true) => self.stats.in_sync_joins += 1,
                    (true, false) => self.stats.in_sync_exits += 1,
                    _ => {}
                }
            }
            if let Some(loss) =
                after.accepted_loss.filter(|_| after.accepted_loss != before.accepted_loss)
            {
                self.checker.announce_loss(loss.epoch, before.epoch);
                self.on_loss_recorded(loss);
            }
        }
    }

    pub(super) fn broadcast_config(&mut self) {
        for node in 0..self.nodes.len() {
            self.send_config(node, None);
        }
    }

    /// Sends a node the recorded configuration or an older one. The network may lose it.
    pub(super) fn send_config(&mut self, node: usize, older: Option<EpochConfig>) {
        let config_store = self.nodes.len();
        let lost = self.network.rng.chance(self.plan.config_store_loss_per_mille / 2);
        if self.network.is_blocked(config_store, node) || lost || self.coordinator_down {
            return;
        }
        let epoch_config = older
            .unwrap_or_else(|| (self.config_store.epoch(), self.config_store.config().clone()));
        let micros = self.network.rng.range(self.plan.config_store_delay_micros.clone());
        self.schedule_in(micros, Event::RecordedConfig { node, config: Box::new(epoch_config) });
    }

    /// Injects coordinator faults for one tick.
    pub(super) fn inject_coordinator_faults(&mut self, node: usize) {
        if self.faults.chance(self.plan.faults.coordinator) {
            self.kill_coordinator();
        }
        if self.faults.chance(50) {
            self.checkpoint_coordinator();
        }
        if self.faults.chance(200) {
            self.send_deposed_config(node);
        }
    }

    /// Crashes the coordinator, which restarts later.
    pub(super) fn kill_coordinator(&mut self) {
        if std::mem::replace(&mut self.coordinator_down, true) {
            return;
        }
        self.trace(|| "the coordinator crashes".to_owned());
        self.stats.coordinator_restarts += 1;
        let micros = self.faults.range(5_000..900_000);
        self.schedule_in(micros, Event::CoordinatorStart);
    }

    pub(super) fn start_coordinator(&mut self) {
        let durable = usize::try_from(self.faults.below(3)).unwrap_or(0);
        let before = self.config_store.config().version;
        let restarted = self.config_store.restart(durable);
        self.record_verdict(restarted);
        self.coordinator_down = false;
        self.is_deciding = false;
        self.pending_switchover = None;
        self.pending_step_down = None;
        let epoch = self.config_store.epoch();
        self.trace(|| format!("the coordinator starts in epoch {epoch}"));
        self.mix_into_hash(7, 0, epoch);
        if self.config_store.config().version > before {
            self.on_config_recorded();
        } else {
            self.broadcast_config();
        }
    }

    /// Crashes the coordinator and restarts it at once in a higher epoch.
    pub fn restart_coordinator(&mut self) {
        self.stats.coordinator_restarts += 1;
        self.start_coordinator();
    }

    /// Writes a checkpoint of the coordinator's catalog.
    pub fn checkpoint_coordinator(&mut self) {
        let done = self.config_store.checkpoint();
        self.record_verdict(done);
    }

    /// Lets a deposed coordinator send a configuration that only it has recorded.
    pub(super) fn send_deposed_config(&mut self, node: usize) {
        let lost = self.config_store.lost_configs();
        let newest = lost.len().saturating_sub(2);
        let Some(epoch_config) = self.faults.pick(&lost[newest..]).cloned() else { return };
        let micros = self.faults.range(0..20_000);
        self.schedule_in(micros, Event::DeposedConfig { node, config: Box::new(epoch_config) });
    }

    /// Delivers such a configuration only to replicas that know the successor. No other replica can
    /// receive one, because a coordinator sends only committed configurations.
    pub(super) fn deliver_deposed_config(&mut self, node: usize, epoch_config: EpochConfig) {
        let known = self.nodes[node].process.as_ref();
        let known = known.map(|process| process.core.control().coordinator_epoch);
        if known > Some(epoch_config.0) {
            self.stats.deposed_configs += 1;
            self.deliver_recorded_config(node, epoch_config);
        }
    }
}

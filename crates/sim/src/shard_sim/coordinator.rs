//! The process of the scripted coordinator: its messages, crashes and restarts.
//!
//! If the plan has no coordinator restarts, decisions take effect at once. Otherwise a record takes
//! time to become durable, and a restart loses records that are not durable. A deposed coordinator
//! can still send configurations that only it has recorded. Replicas that know its successor must
//! refuse them (S0).

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::Action;
use outrigger_wal::Lsn;

use super::ShardSim;
use crate::world::{RecordedConfig, instance};

impl ShardSim {
    pub(super) fn handle_request(&mut self, node: usize, request: &Action) {
        if self.is_blocked(node, self.outside_host()) || self.control.is_down {
            return;
        }

        let store = &mut self.control.store;
        match *request {
            Action::SwapConfig { expected, ref new } => {
                let is_decided = store.compare_and_swap(instance(node), expected, new.clone());
                if is_decided {
                    self.send_recorded_config(node);
                } else {
                    self.await_decision();
                }
            }
            Action::SteppedDown { epoch, .. } => self.on_stepped_down(epoch),
            Action::Report { epoch, durable, truncated_at, .. } => {
                let is_consistent = store.report(instance(node), epoch, durable, truncated_at);
                // A disk that was rolled back has lost the first truncation.
                if !is_consistent && self.nodes[node].shadow.rolled_back_from == Lsn::ZERO {
                    self.record_violation(format!(
                        "node {node} reported two truncations for epoch {epoch}"
                    ));
                }
            }
            _ => self.send_recorded_config(node),
        }
    }

    /// Applies the waiting records, at once or when they are durable.
    pub(super) fn await_decision(&mut self) {
        while self.plan.faults.coordinator == 0 && self.control.store.is_busy() {
            self.decide();
        }

        if self.control.store.is_busy() && !self.control.is_deciding {
            self.control.is_deciding = true;
            let delay = self.network.rng.micros(200..30_000);
            let epoch = self.control.store.epoch;
            self.after(delay, move |world| {
                if epoch == world.control.store.epoch && !world.control.is_down {
                    world.control.is_deciding = false;
                    world.decide();
                    world.await_decision();
                }
            });

            // Most crashes at other times would find no waiting record to lose.
            if self.happens(50) {
                self.kill_coordinator();
            }
        }
    }

    fn decide(&mut self) {
        match self.control.store.decide() {
            Ok(None) => {}
            Ok(Some(config)) => self.publish([config]),
            Err(error) => self.record_violation(format!("the configuration store: {error}")),
        }
    }

    /// Notes newly recorded configurations, and sends the newest one to all nodes.
    fn publish(&mut self, configs: impl IntoIterator<Item = ShardConfig>) {
        for config in configs {
            self.record_config(0, self.control.store.epoch, config);
        }
        for node in 0..self.nodes.len() {
            self.send_recorded_config(node);
        }
    }

    pub(super) fn repeat_broadcast(&mut self) {
        self.publish([]);
        self.after(Duration::from_millis(300), Self::repeat_broadcast);
    }

    fn send_recorded_config(&mut self, node: usize) {
        if !self.control.is_down {
            let coordinator_epoch = self.control.store.epoch;
            let config = self.config().clone();
            self.send_config(node, RecordedConfig { coordinator_epoch, config });
        }
    }

    pub(super) fn inject_coordinator_faults(&mut self) {
        if self.happens(self.plan.faults.coordinator) {
            self.kill_coordinator();
        }
        if self.happens(50) {
            self.checkpoint_coordinator();
        }
        if self.happens(200) {
            self.send_deposed_config();
        }
    }

    fn kill_coordinator(&mut self) {
        if !self.control.is_down {
            self.control.is_down = true;
            self.trace(|| "the coordinator crashes".to_owned());
            let delay = self.faults.micros(5_000..900_000);
            self.after(delay, Self::restart_coordinator);
        }
    }

    /// Crashes the coordinator if it runs, and starts it at once in a higher epoch.
    pub fn restart_coordinator(&mut self) {
        self.stats.coordinator_restarts += 1;
        let control = &mut self.control;
        control.is_down = false;
        control.is_deciding = false;
        control.pending_switchover = None;
        control.pending_step_down = None;

        let restarted = control.store.restart(self.faults.index(3));
        self.trace(|| format!("the coordinator starts in epoch {}", self.control.store.epoch));
        match restarted {
            Ok(configs) => self.publish(configs),
            Err(violation) => self.record_violation(violation),
        }
    }

    /// Writes a checkpoint of the coordinator's catalog.
    pub fn checkpoint_coordinator(&mut self) {
        let written = self.control.store.checkpoint();
        self.record_verdict(written);
    }

    /// Lets a deposed coordinator send a configuration that only it has recorded. It reaches only
    /// replicas that know the successor, because a real one sends only committed configurations.
    fn send_deposed_config(&mut self) {
        let node = self.random_node();
        let lost = &self.control.store.lost_configs;
        let recent = &lost[lost.len().saturating_sub(2)..];
        let Some(deposed) = self.faults.pick(recent).cloned() else { return };

        let delay = self.faults.micros(0..20_000);
        self.after(delay, move |world| {
            let known = world.core(node).map(|core| core.control().coordinator_epoch);
            if known > Some(deposed.coordinator_epoch) {
                world.stats.deposed_configs += 1;
                world.deliver_recorded_config(node, deposed);
            }
        });
    }
}

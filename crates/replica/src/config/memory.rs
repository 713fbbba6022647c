//! A configuration store in memory that a test or a benchmark controls.

use outrigger_net::{ConfigVersion, ReplicaInfo, ShardConfig};
use outrigger_wal::{Epoch, InstanceId, Lsn};
use parking_lot::Mutex;

use super::register::first_config;
use crate::runtime::{ConfigSink, ConfigStore, LogReport};

/// A [`ConfigStore`] that any number of replicas in one process can share. It starts empty.
///
/// Unlike [`LocalCluster`](crate::LocalCluster), it checks only the version of a proposal, so a
/// test can record configurations that the safety rules would refuse.
#[derive(Default)]
pub struct MemoryConfigStore {
    state: Mutex<State>,
    /// This has a lock of its own, because a hook may call a replica.
    proposal_hook: Mutex<Option<Box<dyn FnMut() + Send>>>,
}

#[derive(Default)]
struct State {
    config: Option<ShardConfig>,
    sinks: Vec<ConfigSink>,
    ignores_proposals: bool,
    /// The primary after the next step-down, and the nonce of its epoch.
    next_primary: Option<(InstanceId, u128)>,
}

impl std::fmt::Debug for MemoryConfigStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryConfigStore").field("config", &self.config()).finish_non_exhaustive()
    }
}

impl MemoryConfigStore {
    /// Returns the recorded configuration.
    #[must_use]
    pub fn config(&self) -> Option<ShardConfig> {
        self.state.lock().config.clone()
    }

    /// Records a configuration as it is.
    pub fn record(&self, config: ShardConfig) {
        self.state.lock().config = Some(config);
        self.notify();
    }

    /// Records a first configuration, in which the instances 1, 2 and so on listen at these
    /// addresses. Instance 1 is the primary, and the others have yet to join the in-sync set.
    pub fn record_first(&self, addresses: &[impl ToString]) {
        let mut config = first_config(InstanceId(1), Vec::new());
        config.epoch = Epoch { number: 1, nonce: 1 };

        let template = config.replicas.remove(0);
        for (instance, address) in (1..).map(InstanceId).zip(addresses) {
            config.replicas.push(ReplicaInfo {
                instance,
                addresses: vec![address.to_string()],
                is_member: instance == config.primary,
                ..template.clone()
            });
        }
        self.record(config);
    }

    /// Records a change as the next version.
    pub fn change(&self, change: impl FnOnce(&mut ShardConfig)) {
        if let Some(config) = &mut self.state.lock().config {
            change(config);
            config.version = config.version.next();
        }
        self.notify();
    }

    /// Promotes this replica, in an epoch with this nonce, once the primary has stepped down.
    pub fn set_next_primary(&self, instance: InstanceId, nonce: u128) {
        self.state.lock().next_primary = Some((instance, nonce));
    }

    /// Stops recording what replicas propose, so that a primary cannot change its in-sync set.
    pub fn ignore_proposals(&self) {
        self.state.lock().ignores_proposals = true;
    }

    /// Undoes [`ignore_proposals`](Self::ignore_proposals).
    pub fn accept_proposals(&self) {
        self.state.lock().ignores_proposals = false;
    }

    /// Runs `hook` before each proposal is decided. It replaces the previous hook.
    pub fn on_proposal(&self, hook: impl FnMut() + Send + 'static) {
        *self.proposal_hook.lock() = Some(Box::new(hook));
    }

    fn notify(&self) {
        let state = self.state.lock();
        let Some(config) = state.config.clone() else { return };
        let sinks = state.sinks.clone();

        // A replica may answer with a proposal before its sink returns.
        drop(state);
        for sink in sinks {
            sink.config_recorded(config.clone(), 1);
        }
    }
}

impl ConfigStore for MemoryConfigStore {
    fn attach(&self, sink: ConfigSink) {
        self.state.lock().sinks.push(sink);
        self.notify();
    }

    fn read(&self) {
        self.notify();
    }

    fn compare_and_swap(&self, expected: ConfigVersion, new: ShardConfig) {
        if let Some(hook) = &mut *self.proposal_hook.lock() {
            hook();
        }

        let mut state = self.state.lock();
        let is_current = state.config.as_ref().is_some_and(|config| config.version == expected);
        if is_current && !state.ignores_proposals {
            state.config = Some(new);
        }
        drop(state);
        self.notify();
    }

    fn report(&self, _: LogReport) {}

    fn report_step_down(&self, epoch: Epoch, _: Lsn) {
        let mut state = self.state.lock();
        if state.config.as_ref().is_none_or(|config| config.epoch != epoch) {
            return;
        }
        let Some((primary, nonce)) = state.next_primary.take() else { return };
        drop(state);

        self.change(|config| {
            config.primary = primary;
            config.epoch = Epoch { number: epoch.number + 1, nonce };
        });
    }
}

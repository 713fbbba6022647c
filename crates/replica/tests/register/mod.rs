//! Test support: a configuration store in the test's process, shared by all replicas. It can stop
//! recording changes.
#![allow(dead_code, reason = "each test file uses its part")]

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::{ConfigSink, ConfigStore, Replica};
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};
use parking_lot::Mutex;

/// Returns this port on a loopback address that only the calling thread uses. So no other test can
/// take the port of a replica while that is closed.
pub(crate) fn own_address(port: impl Display) -> String {
    static NEXT_HOST: AtomicU8 = AtomicU8::new(1);
    thread_local! {
        static HOST: u8 = NEXT_HOST.fetch_add(1, Ordering::Relaxed);
    }
    HOST.with(|host| format!("127.0.114.{host}:{port}"))
}

#[derive(Default)]
pub(crate) struct Register {
    pub(crate) config: Mutex<Option<ShardConfig>>,
    told: Mutex<Vec<ConfigSink>>,
    pub(crate) silent: AtomicBool,
    /// The next primary after a step down, and the nonce of its epoch.
    next: Mutex<Option<(InstanceId, u128)>>,
    /// Runs at each proposal of a configuration.
    pub(crate) on_proposal: Mutex<Option<Box<dyn FnMut() + Send>>>,
}

impl Register {
    pub(crate) fn push(&self) {
        let Some(config) = self.config.lock().clone() else { return };
        let told: Vec<ConfigSink> = self.told.lock().clone();
        told.iter().for_each(|told| told.config_recorded(config.clone(), 1));
    }

    /// Records the first configuration, in which this replica is the only one.
    pub(crate) fn serve_alone(&self, replica: &Replica) {
        *self.config.lock() = Some(ShardConfig {
            version: ConfigVersion(1),
            epoch: Epoch { number: 1, nonce: 1 },
            primary: replica.instance(),
            replicas: vec![ReplicaInfo {
                instance: replica.instance(),
                addresses: vec![replica.local_addr().to_string()],
                is_member: true,
                excluded: false,
                kind: ReplicaKind::Full,
                durable: DurableMark::NONE,
                command_version: 0,
            }],
            min_in_sync: MinInSync::One,
            recheck_epoch: 0,
            accepted_loss: None,
            commit: DurableMark::NONE,
        });
        self.push();
    }

    /// Records this replica as the primary once the current one has stepped down.
    pub(crate) fn set_next_primary(&self, to: InstanceId, nonce: u128) {
        *self.next.lock() = Some((to, nonce));
    }

    /// Records a change as the next version.
    pub(crate) fn change(&self, change: impl FnOnce(&mut ShardConfig)) {
        if let Some(config) = self.config.lock().as_mut() {
            change(config);
            config.version = config.version.next();
        }
        self.push();
    }
}

impl ConfigStore for Register {
    fn attach(&self, told: ConfigSink) {
        self.told.lock().push(told);
        self.push();
    }

    fn read(&self) {
        self.push();
    }

    fn compare_and_swap(&self, seen: ConfigVersion, new: ShardConfig) {
        if let Some(on_proposal) = &mut *self.on_proposal.lock() {
            on_proposal();
        }
        let mut config = self.config.lock();
        if !self.silent.load(Ordering::SeqCst)
            && config.as_ref().is_some_and(|config| config.version == seen)
        {
            *config = Some(new);
        }
        drop(config);
        self.push();
    }

    fn report(&self, _: outrigger_replica::LogReport) {}

    fn report_step_down(&self, epoch: Epoch, _: Lsn) {
        let current = self.config.lock().as_ref().map(|config| config.epoch);
        if current == Some(epoch)
            && let Some((to, nonce)) = self.next.lock().take()
        {
            self.change(|config| {
                config.primary = to;
                config.epoch = Epoch { number: epoch.number + 1, nonce };
            });
        }
    }
}

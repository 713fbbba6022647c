//! Bare replicas: real ones, with a store that does nothing and a configuration store in memory.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig, Tls};
use outrigger_replica::internals::CoreOptions;
use outrigger_replica::{
    ConfigSink, ConfigStore, Identity, Replica, ReplicaOptions, Snapshot, StateStore, StoreError,
};
use outrigger_testkit::{Error, error_at};
use outrigger_wal::{
    ClusterId, Compress, DurableMark, Epoch, InstanceId, LogId, Lsn, Record, ShardId,
};
use parking_lot::Mutex;

/// The default size of a segment.
const SEGMENT_BYTES: u64 = 64 << 20;

/// Replica on this side.
pub(super) const PRIMARY: InstanceId = InstanceId(1);
/// Replica on the other side.
pub(super) const MIRROR: InstanceId = InstanceId(2);

/// Options of the connection between the replicas.
#[derive(Debug, Default)]
pub(super) struct LinkOptions {
    pub(super) tls: Option<Tls>,
    pub(super) compress: Compress,
    /// Use several networks at once (MPTCP).
    pub(super) multipath: bool,
}

/// Returns how much log a replica retains by default, although nobody needs it.
pub(super) fn retained_bytes() -> u64 {
    CoreOptions::default().retain_bytes
}

/// Creates and opens a replica in `home`.
pub(super) fn open(
    home: &Path,
    instance: InstanceId,
    listen: String,
    register: Arc<ConfigRegister>,
    link: LinkOptions,
) -> Result<Replica, Error> {
    let mut options = create(home, instance, listen)?;
    options.net.tls = link.tls;
    options.net.tcp.multipath = link.multipath;
    options.core.log.compress = link.compress;
    let opened = Replica::open(options, Arc::new(NullStore::default()), register, None);
    opened.map_err(|error| error_at(home, error))
}

pub(super) fn create(
    home: &Path,
    instance: InstanceId,
    listen: String,
) -> Result<ReplicaOptions, Error> {
    let failed = |error| error_at(home, error);
    let identity = Identity {
        cluster: ClusterId(0x0bec),
        shard: ShardId(0),
        instance,
        log: LogId(0x0bec),
        segment_bytes: SEGMENT_BYTES,
    };
    Replica::init(home, identity).map_err(failed)?;

    Ok(ReplicaOptions::new(home, listen))
}

/// Configuration store in memory. The mirror's is empty, and the mirror follows the primary that
/// connects to it.
#[derive(Default)]
pub(super) struct ConfigRegister {
    config: Mutex<Option<ShardConfig>>,
    sinks: Mutex<Vec<ConfigSink>>,
}

impl ConfigRegister {
    /// Records the first configuration: [`PRIMARY`] at the first address, and mirrors with the next
    /// ids, which have yet to join.
    pub(super) fn record_first(&self, addresses: &[impl ToString]) {
        let replicas = (PRIMARY.0..).zip(addresses).map(|(id, address)| ReplicaInfo {
            instance: InstanceId(id),
            addresses: vec![address.to_string()],
            is_member: id == PRIMARY.0,
            excluded: false,
            kind: ReplicaKind::Full,
            durable: DurableMark::NONE,
            command_version: 0,
        });

        *self.config.lock() = Some(ShardConfig {
            version: ConfigVersion(1),
            epoch: Epoch { number: 1, nonce: 1 },
            primary: PRIMARY,
            replicas: replicas.collect(),
            min_in_sync: MinInSync::One,
            recheck_epoch: 0,
            accepted_loss: None,
            commit: DurableMark::NONE,
        });
        self.notify();
    }

    /// Records a change as the next version.
    pub(super) fn update(&self, change: impl FnOnce(&mut ShardConfig)) {
        if let Some(config) = self.config.lock().as_mut() {
            change(config);
            config.version = config.version.next();
        }
        self.notify();
    }

    fn notify(&self) {
        let Some(config) = self.config.lock().clone() else { return };
        let sinks = self.sinks.lock().clone();
        for sink in sinks {
            sink.config_recorded(config.clone(), 1);
        }
    }
}

impl ConfigStore for ConfigRegister {
    fn attach(&self, sink: ConfigSink) {
        self.sinks.lock().push(sink);
        self.notify();
    }

    fn read(&self) {
        self.notify();
    }

    fn compare_and_swap(&self, expected: ConfigVersion, new: ShardConfig) {
        let mut config = self.config.lock();
        if config.as_ref().is_some_and(|config| config.version == expected) {
            *config = Some(new);
        }
        drop(config);
        self.notify();
    }

    fn report(&self, _: outrigger_replica::LogReport) {}

    /// These replicas are never asked for a switchover.
    fn report_step_down(&self, _: Epoch, _: Lsn) {}
}

/// Store without data, which only counts how far it is.
#[derive(Debug, Default)]
pub(super) struct NullStore {
    applied: AtomicU64,
    checkpointed: AtomicU64,
}

impl StateStore for NullStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        if let Some(last) = run.last() {
            self.advance(last.end);
        }
        Ok(())
    }

    fn applied(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn advance(&self, to: Lsn) {
        self.applied.fetch_max(to.0, Ordering::AcqRel);
    }

    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let applied = self.applied();
        self.checkpointed.fetch_max(applied.0, Ordering::AcqRel);
        Ok(applied)
    }

    fn checkpointed(&self) -> Lsn {
        Lsn(self.checkpointed.load(Ordering::Acquire))
    }

    // No benchmark rebuilds such a replica, so nothing opens this file.
    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let at = self.applied();
        Ok(Snapshot::inline(at, "at", at.0.to_le_bytes().to_vec()))
    }
}

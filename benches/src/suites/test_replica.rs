//! Bare replicas: real ones, with a store that does nothing and a configuration store in memory.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use outrigger_net::Tls;
use outrigger_replica::internals::{CoreOptions, MemoryConfigStore};
use outrigger_replica::{Identity, Replica, ReplicaOptions, Snapshot, StateStore, StoreError};
use outrigger_testkit::{Error, error_at};
use outrigger_wal::{ClusterId, Compress, InstanceId, LogId, Lsn, Record, ShardId};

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

/// Creates and opens a replica in `home`. A mirror's configuration store may stay empty, because a
/// mirror follows the primary that connects to it.
pub(super) fn open(
    home: &Path,
    instance: InstanceId,
    listen: String,
    config_store: Arc<MemoryConfigStore>,
    link: LinkOptions,
) -> Result<Replica, Error> {
    let mut options = create(home, instance, listen)?;
    options.net.tls = link.tls;
    options.net.tcp.multipath = link.multipath;
    options.core.log.compress = link.compress;
    let opened = Replica::open(options, Arc::new(NullStore::default()), config_store, None);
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

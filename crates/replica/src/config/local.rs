//! An in-process cluster of one shard, with an in-memory configuration store.
//!
//! It is meant for examples, tests, and embedders that promote replicas themselves, and has no
//! failure detection. It validates changes with the same [`Register`] as the coordinator. The
//! configuration is lost when the process exits, and [`LocalCluster::reopen`] restores it from the
//! replicas' control files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::LogReport;
use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, Lsn, ShardId};
use parking_lot::Mutex;

use crate::config::register::{Conflict, DurableReport, Initiator, Register};
use crate::control::Identity;
use crate::core::Role;
use crate::runtime::{
    ClientService, ConfigSink, ConfigStore, Replica, ReplicaError, ReplicaOptions,
};
use crate::store::StateStore;

/// The time a replica has to join the in-sync set.
const IN_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Inner {
    register: Register,
    sinks: Vec<ConfigSink>,
}

struct Shared {
    cluster: ClusterId,
    shard: ShardId,
    segment_bytes: u64,
    log: LogId,
    inner: Mutex<Inner>,
}

/// A cluster of one shard within this process. Clones are handles to the same cluster.
#[derive(Clone)]
pub struct LocalCluster {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for LocalCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalCluster").field("config", &self.config()).finish()
    }
}

impl LocalCluster {
    /// Creates a cluster without replicas.
    ///
    /// # Errors
    /// [`ReplicaError::System`] if the operating system provides no random numbers.
    pub fn new() -> Result<Self, ReplicaError> {
        Self::for_shard(ClusterId::first(random()?), ShardId(0), DEFAULT_SEGMENT_BYTES)
    }

    /// Creates a cluster without replicas for this shard, with log segments of `segment_bytes`
    /// bytes.
    ///
    /// # Errors
    /// The errors of [`LocalCluster::new`].
    pub fn for_shard(
        cluster: ClusterId,
        shard: ShardId,
        segment_bytes: u64,
    ) -> Result<Self, ReplicaError> {
        let log = LogId(random()?);
        let inner = Mutex::new(Inner::default());
        let shared = Shared { cluster, shard, segment_bytes, log, inner };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Restores the cluster of a process that has exited, from the directories of all its replicas.
    /// Nothing is written, and no replica is opened.
    ///
    /// Every change that had an effect is in the control file of at least one replica. So the
    /// newest configuration among them is restored.
    ///
    /// # Errors
    /// - [`ReplicaError::Control`] if a directory holds no replica.
    /// - [`ReplicaError::Down`] if the replicas belong to different clusters, never had a
    ///   configuration, or if a replica is missing. It might know a newer configuration.
    pub fn reopen<P: AsRef<Path>>(dirs: &[P]) -> Result<Self, ReplicaError> {
        let controls = dirs.iter().map(|dir| Replica::read_control(dir.as_ref()));
        let controls = controls.collect::<Result<Vec<_>, _>>()?;
        let configs = controls.iter().filter_map(|control| control.config.as_ref());
        let Some(config) = configs.max_by_key(|config| config.version).cloned() else {
            return Err(ReplicaError::Down("no replica has a configuration".to_owned()));
        };

        let is_given = |id| controls.iter().any(|control| control.identity.instance == id);
        if let Some(missing) = config.replicas.iter().find(|replica| !is_given(replica.instance)) {
            let text = format!("the directory of replica {} is missing; add it", missing.instance);
            return Err(ReplicaError::Down(text));
        }

        let mut identities = controls.iter().map(|control| control.identity);
        let first = identities.next().unwrap_or_default();
        if identities.any(|identity| identity.log != first.log) {
            let text = "the directories belong to different clusters; give those of one cluster";
            return Err(ReplicaError::Down(text.to_owned()));
        }

        let Identity { cluster, shard, segment_bytes, log, .. } = first;
        let register = Register::from_parts(Some(config), BTreeMap::new());
        let inner = Mutex::new(Inner { register, sinks: Vec::new() });
        Ok(Self { shared: Arc::new(Shared { cluster, shard, segment_bytes, log, inner }) })
    }

    /// Opens the replica in `dir`, and creates it first if the directory has none.
    ///
    /// The first replica is the primary, later ones become mirrors. Each listens on a free loopback
    /// port.
    ///
    /// # Errors
    /// The errors of [`Replica::open`], and [`ReplicaError::Down`] if the cluster refuses the
    /// replica, for example because it belongs to a cluster that has to be reopened.
    pub fn open(&self, dir: &Path, store: Arc<dyn StateStore>) -> Result<Replica, ReplicaError> {
        self.open_with(dir, store, ClientService::Disabled)
    }

    /// Opens a replica that serves its clients with `clients`. See [`LocalCluster::open`].
    ///
    /// # Errors
    /// The errors of [`LocalCluster::open`].
    #[doc(hidden)]
    pub fn open_with(
        &self,
        dir: &Path,
        store: Arc<dyn StateStore>,
        clients: ClientService,
    ) -> Result<Replica, ReplicaError> {
        if !dir.join(crate::layout::CONTROL[0]).exists() {
            let identity = Identity {
                cluster: self.shared.cluster,
                shard: self.shared.shard,
                instance: InstanceId(random()?),
                log: self.shared.log,
                segment_bytes: self.shared.segment_bytes,
            };
            Replica::init(dir, identity)?;
        }

        let Identity { instance, log, .. } = Replica::read_identity(dir)?;
        if log != self.shared.log {
            let text = "the directory belongs to another cluster; if that one ran in an earlier \
                        process, restore it with `LocalCluster::reopen`";
            return Err(ReplicaError::Down(text.to_owned()));
        }

        let config_store =
            Arc::new(LocalConfigStore { shared: Arc::clone(&self.shared), instance });
        let options = ReplicaOptions::new(dir, "127.0.0.1:0");
        let replica = Replica::open(options, store, config_store, clients)?;
        self.admit(instance, replica.local_addr().to_string())
            .map_err(|conflict| ReplicaError::Down(conflict.to_string()))?;
        Ok(replica)
    }

    /// Returns the recorded configuration.
    #[must_use]
    pub fn config(&self) -> Option<ShardConfig> {
        self.shared.inner.lock().register.config().cloned()
    }

    /// Promotes another in-sync replica (S3). This is safe even if the old primary is still
    /// running.
    ///
    /// # Errors
    /// [`ReplicaError::Down`] if `to` is not in sync, or is the primary already.
    pub fn promote(&self, to: InstanceId) -> Result<(), ReplicaError> {
        let refused = |conflict: Conflict| ReplicaError::Down(conflict.to_string());
        let nonce = random()?;
        self.shared.inner.lock().register.promote(to, nonce).map_err(refused)?;
        self.shared.notify();
        Ok(())
    }

    /// Blocks until this many replicas are in sync, as `replica` sees it. Returns false after 30 s.
    #[must_use]
    pub fn wait_in_sync(&self, replica: &Replica, replicas: usize) -> bool {
        replica.wait_until(IN_SYNC_TIMEOUT, |status| {
            let config = status.config.as_ref();
            // A mirror can join before its primary serves.
            let is_starting = status.role == Role::Primary && status.serving_epoch.is_none();
            !is_starting && config.is_some_and(|config| config.members().count() >= replicas)
        })
    }

    fn admit(&self, instance: InstanceId, address: String) -> Result<(), Conflict> {
        self.shared.inner.lock().register.join(instance, vec![address])?;
        self.shared.notify();
        Ok(())
    }
}

impl Shared {
    fn notify(&self) {
        let inner = self.inner.lock();
        let Some(config) = inner.register.config().cloned() else { return };
        let sinks: Vec<_> = inner.sinks.iter().filter(|sink| sink.is_alive()).cloned().collect();
        drop(inner);
        for sink in sinks {
            sink.config_recorded(config.clone(), 1);
        }
    }
}

/// The register as one replica uses it.
struct LocalConfigStore {
    shared: Arc<Shared>,
    instance: InstanceId,
}

impl ConfigStore for LocalConfigStore {
    fn attach(&self, sink: ConfigSink) {
        self.shared.inner.lock().sinks.push(sink);
        self.shared.notify();
    }

    fn read(&self) {
        self.shared.notify();
    }

    fn compare_and_swap(&self, seen: ConfigVersion, new: ShardConfig) {
        let initiator = Initiator::Instance(self.instance);
        let decided = self.shared.inner.lock().register.change(seen, &new, initiator);
        if let Err(conflict) = decided {
            tracing::debug!(%conflict, "the register refused a configuration change");
        }
        self.shared.notify();
    }

    fn report(&self, LogReport { epoch, durable, .. }: LogReport) {
        let report = DurableReport { instance: self.instance, epoch: epoch.number, durable };
        if let Err(refused) = self.shared.inner.lock().register.report(&report) {
            tracing::debug!(%refused, "the register ignored a report");
        }
    }

    /// Promotes the mirror in whose favour the primary has stepped down.
    fn report_step_down(&self, epoch: Epoch, _at: Lsn) {
        let inner = self.shared.inner.lock();
        let is_current = inner.register.config().is_some_and(|config| config.epoch == epoch);
        let sinks = inner.sinks.clone();
        drop(inner);

        if !is_current {
            return;
        }

        let Some(to) = sinks.iter().find_map(ConfigSink::switchover_target) else { return };
        let cluster = LocalCluster { shared: Arc::clone(&self.shared) };
        if let Err(error) = cluster.promote(to) {
            tracing::warn!(%error, %to, "the switchover failed; promote a replica that is in sync");
        }
    }
}

fn random() -> Result<u128, ReplicaError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| ReplicaError::System {
        doing: "drawing a random number".to_owned(),
        cause: error.to_string(),
        shortage: None,
    })?;
    Ok(u128::from_le_bytes(bytes))
}

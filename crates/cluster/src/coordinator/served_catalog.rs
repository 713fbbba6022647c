//! The catalog as this coordinator serves it: what every other part of the coordinator reads.
//!
//! It shows only applied records, which are committed. It also hides one difference between shards:
//! the catalog stores the configurations of the data shards, while its own comes from the voters.

use std::sync::Arc;
use std::time::Duration;

use outrigger_net::{ConfigVersion, Envelope, SessionId, ShardConfig};
use outrigger_replica::StateStore;
use outrigger_replica::internals::Rules;
use outrigger_wal::{Epoch, InstanceId, Lsn, Micros, ShardId};

use super::{CATALOG, CoordinatorIdentity};
use crate::admin::ShardLocation;
use crate::catalog::tables::Dbid;
use crate::catalog::{Catalog, CatalogState, ChangeOutcome};
use crate::config::settings::{self, ClusterSettings};
use crate::failover::detect::DetectOptions;

/// A position in the history of the catalog. It changes whenever the catalog or its configuration
/// does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Revision {
    pub(super) applied: Lsn,
    config_version: Option<ConfigVersion>,
}

/// The applied catalog, the configuration of its own shard, and the epoch of this coordinator.
#[derive(Debug)]
pub(super) struct ServedCatalog {
    identity: CoordinatorIdentity,
    catalog: Arc<Catalog>,
    /// The configuration of shard -1. The voters record it, not the catalog.
    own_config: Option<ShardConfig>,
    /// The addresses of the voters' agents, in their fixed order.
    voters: Vec<Vec<String>>,
    /// The epoch in which the coordinator serves, and since when.
    serving: Option<(Epoch, Micros)>,
}

impl ServedCatalog {
    pub(super) const fn new(identity: CoordinatorIdentity, catalog: Arc<Catalog>) -> Self {
        Self { identity, catalog, own_config: None, voters: Vec::new(), serving: None }
    }

    pub(super) fn set_voters(&mut self, voters: Vec<Vec<String>>) {
        self.voters = voters;
    }

    /// Starts to serve in this epoch, and to collect the decisions about its changes.
    pub(super) fn serve(&mut self, epoch: Option<Epoch>, now: Micros) {
        self.serving = epoch.map(|epoch| (epoch, now));
        self.catalog.collect_outcomes(epoch.map(|epoch| epoch.number));
    }

    /// Stops serving a catalog that belongs to another cluster.
    pub(super) const fn reject(&mut self) {
        self.serving = None;
    }

    /// Takes a configuration that the voters have recorded. Returns whether it is a newer one.
    pub(super) fn set_own_config(&mut self, config: ShardConfig) -> bool {
        let is_newer = self.own_config.as_ref().is_none_or(|own| own.version < config.version);
        if is_newer {
            self.own_config = Some(config);
        }
        is_newer
    }

    pub(super) const fn identity(&self) -> &CoordinatorIdentity {
        &self.identity
    }

    pub(super) const fn own_config(&self) -> Option<&ShardConfig> {
        self.own_config.as_ref()
    }

    pub(super) fn voters(&self) -> &[Vec<String>] {
        &self.voters
    }

    /// Returns the epoch in which the coordinator serves.
    pub(super) fn epoch(&self) -> Option<Epoch> {
        self.serving.map(|(epoch, _)| epoch)
    }

    /// Returns the number of the epoch, or 0 if the coordinator does not serve.
    pub(super) fn epoch_number(&self) -> u64 {
        self.epoch().unwrap_or_default().number
    }

    pub(super) fn serving_since(&self) -> Option<Micros> {
        self.serving.map(|(_, since)| since)
    }

    /// Returns how long the coordinator has served.
    pub(super) fn served_for(&self, now: Micros) -> Duration {
        self.serving.map_or(Duration::ZERO, |(_, since)| now.since(since))
    }

    pub(super) fn read<T>(&self, reader: impl FnOnce(&CatalogState) -> T) -> T {
        self.catalog.read(reader)
    }

    /// Returns the catalog, for a reader that changes the coordinator meanwhile.
    pub(super) fn shared(&self) -> Arc<Catalog> {
        Arc::clone(&self.catalog)
    }

    pub(super) fn rules(&self) -> Rules {
        self.catalog.rules()
    }

    pub(super) fn take_outcomes(&self) -> Vec<ChangeOutcome> {
        self.catalog.take_outcomes()
    }

    /// Returns the position up to which this coordinator knows the catalog.
    pub(super) fn revision(&self) -> Revision {
        let config_version = self.own_config.as_ref().map(|own| own.version);
        Revision { applied: self.catalog.applied(), config_version }
    }

    /// Returns whether administrators want the cluster to run.
    pub(super) fn is_running(&self) -> bool {
        self.read(|state| state.run_state.is_running())
    }

    pub(super) fn settings(&self) -> ClusterSettings {
        self.read(settings::of)
    }

    /// Returns the options of failure detection. Its intervals grow with the size of the cluster,
    /// unless an administrator has set the probe interval.
    pub(super) fn detect_options(&self) -> DetectOptions {
        self.read(|state| {
            let options = DetectOptions::new(&settings::of(state), &settings::of(state));
            let is_chosen = state.settings.contains_key("fts_probe_interval");
            if is_chosen { options } else { options.for_cluster_of(state.instances.len()) }
        })
    }

    /// Returns the applied configuration of a shard; for the catalog, the one that its voters
    /// recorded.
    pub(super) fn config(&self, shard: ShardId) -> Option<ShardConfig> {
        self.read(|state| self.config_in(state, shard).cloned())
    }

    /// Like [`Self::config`], for a caller that reads the catalog already.
    pub(super) fn config_in<'a>(
        &'a self,
        state: &'a CatalogState,
        shard: ShardId,
    ) -> Option<&'a ShardConfig> {
        if shard == CATALOG {
            return self.own_config.as_ref();
        }
        state.shards.get(&shard)?.register.config()
    }

    pub(super) fn is_primary(&self, shard: ShardId, instance: InstanceId) -> bool {
        self.config(shard).is_some_and(|config| config.primary == instance)
    }

    /// Returns the dbid of an instance; `None` if it has no row.
    pub(super) fn dbid_of(&self, instance: InstanceId) -> Option<Dbid> {
        self.read(|state| state.row_of(instance).map(|(dbid, _)| dbid))
    }

    /// Returns the dbid of an instance for a text, in which one without a row is dbid 0.
    pub(super) fn printed_dbid(&self, instance: InstanceId) -> Dbid {
        self.dbid_of(instance).unwrap_or_default()
    }

    /// Returns the name of an instance in messages: its dbid and place, or its id without a row.
    pub(super) fn name_of(&self, instance: InstanceId) -> String {
        let label = self.read(|state| state.row_of(instance).map(|(dbid, row)| row.label(dbid)));
        label.unwrap_or_else(|| instance.to_string())
    }

    /// Returns the dbid of a shard's primary; `None` if it has no row.
    pub(super) fn primary_dbid(&self, shard: ShardId) -> Option<Dbid> {
        self.dbid_of(self.config(shard)?.primary)
    }

    /// Returns where a shard is, for clients and new instances.
    pub(super) fn location(&self, shard: ShardId) -> Option<ShardLocation> {
        let coordinator_epoch = self.epoch()?.number;
        let cluster = self.identity.cluster;
        self.read(|state| {
            let row = state.shards.get(&shard)?;
            let config = row.register.config()?.clone();
            Some(ShardLocation {
                cluster,
                shard,
                log: row.log,
                segment_bytes: row.segment_bytes,
                coordinator_epoch,
                config,
            })
        })
    }

    /// Returns the envelope of a message about a shard.
    pub(super) fn envelope(&self, shard: ShardId, session: SessionId) -> Envelope {
        let own = self.epoch().unwrap_or_default();
        let (epoch, version) = match self.config(shard) {
            Some(config) => (config.epoch, config.version),
            None => (own, ConfigVersion(0)),
        };
        Envelope {
            cluster: self.identity.cluster,
            shard,
            epoch,
            coordinator_epoch: own.number,
            version,
            session,
        }
    }
}

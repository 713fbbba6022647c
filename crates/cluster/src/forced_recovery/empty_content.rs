//! A content that has no replica left, and begins again with an empty log.
//!
//! It gets a new log id. Every block and every handshake is bound to that id, so an old replica can
//! neither be admitted nor be ranked with the new ones, whatever its epoch.

use std::collections::BTreeSet;

use outrigger_wal::{InstanceId, LogId, ShardId};

use super::ClusterRecoveryError;
use super::catalog::{MAX_RUNNING_REPLICAS, addresses_on, data_dir_on, with_new_order};
use super::inventory::Inventory;
use crate::catalog::CatalogState;
use crate::catalog::tables::{Dbid, DesiredState, Host, Instance};
use crate::placement::Role;

/// Where a content begins again.
#[derive(Debug)]
pub(super) struct EmptyContent {
    shard: ShardId,
    log: LogId,
    /// The replicas that are created, all on survivors.
    pub(super) replicas: Vec<Instance>,
    /// The replica of a lost host that a new instance replaces; `None` if old rows are reused.
    replaced: Option<InstanceId>,
}

impl EmptyContent {
    /// Places the content in its old directories if a survivor has one, and otherwise on the
    /// survivor with the fewest instances. `planned` are the other instances that the forced
    /// recovery creates.
    pub(super) fn place(
        shard: ShardId,
        rows: &CatalogState,
        planned: &[Instance],
        inventory: &Inventory,
        survivors: &BTreeSet<String>,
        random: &mut fastrand::Rng,
    ) -> Result<Self, ClusterRecoveryError> {
        let log = LogId(random.u128(..));

        let mut old: Vec<_> = rows.instances_of(shard).collect();
        old.retain(|row| row.desired_state != DesiredState::Removed);
        old.sort_by_key(|row| row.preferred_role != Role::Primary);

        let reusable =
            old.iter().filter(|row| survivors.contains(&row.host) && inventory.is_reusable(row));
        let replicas: Vec<_> = reusable.take(MAX_RUNNING_REPLICAS).copied().cloned().collect();
        if !replicas.is_empty() {
            return Ok(Self { shard, log, replicas, replaced: None });
        }

        let lost = old.iter().find(|row| !survivors.contains(&row.host));
        let host = least_loaded_host(shard, rows, planned, survivors);
        let port = lost.and_then(|lost| free_port(lost.port(), rows, planned));
        let (Some(lost), Some(host), Some(port)) = (lost, host, port) else {
            return Err(ClusterRecoveryError::NoPlace { shard });
        };

        let row = Instance {
            instance: InstanceId(random.u128(..)),
            host: host.name.clone(),
            addresses: addresses_on(host, port),
            data_dir: data_dir_on(&host.name, lost),
            ..with_new_order(lost, DesiredState::New)
        };
        Ok(Self { shard, log, replicas: vec![row], replaced: Some(lost.instance) })
    }

    /// Changes the catalog so that the content is yet to be created. `coordinator` is the dbid of
    /// the new coordinator, which may have no row yet.
    pub(super) fn record(&self, state: &mut CatalogState, coordinator: Dbid) {
        state.emptied_shards.insert(self.shard, self.log);

        for row in state.instances.values_mut().filter(|row| row.shard == self.shard) {
            if self.replicas.iter().any(|new| new.instance == row.instance) {
                row.desired_state = DesiredState::New;
            } else if self.replaced == Some(row.instance) {
                *row = with_new_order(row, DesiredState::Removed);
            } else if row.desired_state != DesiredState::Removed {
                row.desired_state = DesiredState::Down;
            }
        }

        // Only a replacement needs a new row.
        if self.replaced.is_some() {
            for row in &self.replicas {
                let last = state.instances.keys().copied().fold(coordinator, Dbid::max);
                state.instances.insert(Dbid(last.0.saturating_add(1)), row.clone());
            }
        }
    }
}

/// Returns the survivor with the fewest instances, among those that have no row of this shard.
fn least_loaded_host<'a>(
    shard: ShardId,
    rows: &'a CatalogState,
    planned: &[Instance],
    survivors: &BTreeSet<String>,
) -> Option<&'a Host> {
    let name = survivors
        .iter()
        .filter(|host| rows.instances_of(shard).all(|row| row.host != **host))
        .min_by_key(|host| {
            rows.instances.values().chain(planned).filter(|row| row.host == **host).count()
        })?;
    rows.hosts.get(name)
}

/// Returns the first port from `lowest` on that no instance or agent uses. All hosts count, because
/// several may share a machine.
fn free_port(lowest: u16, rows: &CatalogState, planned: &[Instance]) -> Option<u16> {
    let agents = rows.hosts.values().flat_map(|host| &host.agent_addresses);
    let agent_ports = agents.filter_map(|address| address.rsplit(':').next()?.parse().ok());
    let instance_ports = rows.instances.values().chain(planned).map(Instance::port);

    let taken: BTreeSet<u16> = instance_ports.chain(agent_ports).collect();
    (lowest..=u16::MAX).find(|port| !taken.contains(port))
}

//! The new beginning of a content that has no replica left.
//!
//! It gets a new log id. Every block and every handshake is bound to that id, so an old replica can
//! neither be admitted nor be ranked with the new ones, whatever its epoch.

use std::collections::BTreeSet;

use outrigger_wal::{InstanceId, LogId, ShardId};

use super::ClusterRecoveryError;
use super::catalog::{addresses_on, dir_on, reissued};
use super::inventory::Inventory;
use crate::catalog::CatalogState;
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::placement::Role;

#[derive(Debug)]
pub(super) struct EmptyContent {
    shard: ShardId,
    log: LogId,
    /// The replicas that are created, all on survivors.
    pub(super) replicas: Vec<Instance>,
    /// The replica of a lost host whose place a new instance takes.
    replaced: Option<InstanceId>,
}

impl EmptyContent {
    /// Places the content where it was, or else on the survivor with the fewest instances. `planned`
    /// are the other instances that the forced recovery creates.
    pub(super) fn place(
        shard: ShardId,
        rows: &CatalogState,
        planned: &[Instance],
        inventory: &Inventory,
        survivors: &BTreeSet<String>,
        random: &mut fastrand::Rng,
    ) -> Result<Self, ClusterRecoveryError> {
        let log = LogId(random.u128(..));
        let own = rows.instances.values().filter(|row| row.shard == shard);
        let mut old: Vec<_> =
            own.clone().filter(|row| row.desired_state != DesiredState::Removed).collect();
        old.sort_by_key(|row| row.preferred_role != Role::Primary);

        let usable =
            old.iter().filter(|row| survivors.contains(&row.host) && inventory.is_reusable(row));
        let replicas: Vec<_> = usable.take(2).copied().cloned().collect();
        if !replicas.is_empty() {
            return Ok(Self { shard, log, replicas, replaced: None });
        }

        let all = rows.instances.values().chain(planned);
        let free = survivors.iter().filter(|host| own.clone().all(|row| row.host != **host));
        let host = free.min_by_key(|host| all.clone().filter(|row| row.host == **host).count());
        let host = host.and_then(|host| rows.hosts.get(host));
        let lost = old.iter().find(|row| !survivors.contains(&row.host));
        let (host, lost) = host.zip(lost).ok_or(ClusterRecoveryError::NoPlace { shard })?;

        // Hosts may share a machine, so the port is one that none of them uses.
        let agents = rows.hosts.values().flat_map(|host| &host.agent_addresses);
        let of_agents = agents.filter_map(|address| address.rsplit(':').next()?.parse().ok());
        let taken: BTreeSet<u16> = all.map(Instance::port).chain(of_agents).collect();
        let port = (lost.port()..=u16::MAX).find(|port| !taken.contains(port));

        let row = Instance {
            instance: InstanceId(random.u128(..)),
            host: host.name.clone(),
            addresses: addresses_on(host, port.ok_or(ClusterRecoveryError::NoPlace { shard })?),
            data_dir: dir_on(&host.name, lost),
            ..reissued(lost, DesiredState::New)
        };
        Ok(Self { shard, log, replicas: vec![row], replaced: Some(lost.instance) })
    }

    /// Turns the content into one that is yet to be created. `coordinator` is the coordinator's
    /// dbid.
    pub(super) fn record(&self, state: &mut CatalogState, coordinator: Dbid) {
        state.emptied_shards.insert(self.shard, self.log);

        for row in state.instances.values_mut().filter(|row| row.shard == self.shard) {
            if self.replicas.iter().any(|new| new.instance == row.instance) {
                row.desired_state = DesiredState::New;
            } else if self.replaced == Some(row.instance) {
                *row = reissued(row, DesiredState::Removed);
            } else if row.desired_state != DesiredState::Removed {
                row.desired_state = DesiredState::Down;
            }
        }

        for row in self.replicas.iter().filter(|_| self.replaced.is_some()) {
            let last = state.instances.keys().copied().fold(coordinator, Dbid::max);
            state.instances.insert(Dbid(last.0.saturating_add(1)), row.clone());
        }
    }
}

//! The change of the addresses of hosts.
//!
//! Roles, epochs and in-sync sets stay as they are. An interrupted change can be repeated.
//! [`super::standby`] brings the new addresses into the catalog's own configuration.

use super::replica_changes::set_replicas;
use crate::catalog::addresses::{ReaddressError, readdressed};
use crate::catalog::tables::{ClusterRunState, Host};
use crate::catalog::{CatalogState, Change};

/// Returns the changes that record new addresses. They must be made one after the other.
pub(super) fn changes(state: &CatalogState, hosts: &[Host]) -> Result<Vec<Change>, ReaddressError> {
    let new = readdressed(state, hosts)?;

    // The cluster must stop, because a process binds its addresses only when it starts.
    let mut changes = vec![Change::SetRunState(ClusterRunState::Stopped)];
    for (dbid, row) in &new.instances {
        if state.instances.get(dbid) != Some(row) {
            changes.push(Change::PutInstance { dbid: *dbid, row: row.clone() });
        }
    }

    for (shard, row) in &state.shards {
        let Some(config) = row.register.config() else { continue };
        let mut replicas = config.replicas.clone();
        for replica in &mut replicas {
            if let Some((_, row)) = new.row_of(replica.instance) {
                replica.addresses.clone_from(&row.addresses);
            }
        }

        if replicas != config.replicas {
            changes.push(set_replicas(*shard, config, replicas));
        }
    }

    // ORDER: the hosts come last, so that their rows show that the change is complete.
    for host in new.hosts.into_values().filter(|host| state.hosts.get(&host.name) != Some(host)) {
        let text = format!("host {} is now at {}", host.name, host.addresses.join(", "));
        changes.extend([Change::PutHost(host), Change::Note { dbid: None, text }]);
    }
    Ok(changes)
}

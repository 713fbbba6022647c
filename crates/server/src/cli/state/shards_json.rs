//! All shards and their replicas as JSON, with more than WarehousePG's columns hold.
//!
//! LSNs are numbers, as last reported.

use outrigger_cluster::internals::admin::ClusterState;
use serde_json::{Value, json};

use super::replicas::{Pair, ReplicaEntry, pairs};

pub(super) fn to_json(state: &ClusterState) -> Value {
    pairs(state).iter().map(shard_json).collect()
}

fn shard_json(pair: &Pair<'_>) -> Value {
    let state = pair.state;
    json!({
        "content": pair.shard.0,
        "log": state.map(|state| state.log.to_string()),
        "segment_bytes": state.map(|state| state.segment_bytes),
        "version": state.map(|state| state.version.0),
        "epoch": state.map(|state| state.epoch.number),
        "primary": state.map(|state| state.primary.to_string()),
        "usable": pair.is_usable(),
        "double_fault": pair.is_double_fault(),
        "note": pair.note(),
        "copies": pair.replicas.iter().map(replica_json).collect::<Vec<_>>(),
    })
}

fn replica_json(replica: &ReplicaEntry<'_>) -> Value {
    let status = replica.status;
    json!({
        "dbid": replica.dbid().map(|dbid| dbid.0),
        "instance": replica.id().to_string(),
        "role": if replica.is_primary() { "primary" } else { "mirror" },
        "preferred_role": if replica.prefers_primary() { "primary" } else { "mirror" },
        "host": replica.host(),
        "datadir": replica.data_dir(),
        "addresses": replica.addresses(),
        "client_addresses": replica.client_addresses(),
        "in_sync": replica.in_sync(),
        "held": replica.is_excluded(),
        "in_touch": status.is_some_and(|status| status.is_reachable),
        "catching_up": replica.is_recovering(),
        "state_differs_at_lsn": replica.differs_at.map(|at| at.0),
        "seen": replica.health_text(),
        "pid": replica.pid(),
        "durable_lsn": replica.durable().0,
        "commit_lsn": status.and_then(|status| status.commit).unwrap_or_default().0,
        "applied_lsn": status.and_then(|status| status.applied).unwrap_or_default().0,
        "lag_bytes": replica.lag_bytes(),
    })
}

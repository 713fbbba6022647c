//! Cluster layouts for the placement tests.
#![allow(
    dead_code,
    clippy::unwrap_used,
    reason = "each test file uses a part of it; a test may panic"
)]

use outrigger_cluster::internals::placement::{
    CATALOG, CoordinatorPlacement, Directories, HostSpec, Layout, LayoutRequest, Mirroring, Ports,
    Role,
};

pub(crate) fn host(name: &str) -> HostSpec {
    HostSpec {
        name: name.to_owned(),
        addresses: vec![format!("{name}-a"), format!("{name}-b")],
        agent_port: Some(7070),
        rack: None,
        storage: None,
        carries_segments: true,
    }
}

/// Requests a cluster of hosts h0, h1, ... with the standby on h1.
pub(crate) fn layout_request(
    hosts: usize,
    primaries_per_host: usize,
    mirroring: Mirroring,
) -> LayoutRequest {
    let placement = |host: &str| CoordinatorPlacement {
        host: host.to_owned(),
        data_dir: "/data/catalog".to_owned(),
    };
    LayoutRequest {
        hosts: (0..hosts).map(|at| host(&format!("h{at}"))).collect(),
        primaries_per_host,
        mirroring,
        coordinator: placement("h0"),
        standby: (hosts > 1).then(|| placement("h1")),
        coordinator_port: 5432,
        ports: Ports { primaries: 6000, mirrors: 7000 - 500 },
        directories: Directories {
            primaries: vec!["/data/primary".to_owned()],
            mirrors: vec!["/data/mirror/".to_owned()],
        },
    }
}

/// Returns the hosts of each shard's primary and mirror.
pub(crate) fn pairs(layout: &Layout) -> Vec<(String, String)> {
    let host_of = |shard, role| layout.replica(shard, role).unwrap().location.host.clone();
    let mut shards: Vec<_> = layout.instances.iter().map(|placed| placed.shard).collect();
    shards.sort_unstable();
    shards.dedup();
    shards.retain(|shard| *shard != CATALOG);
    shards
        .into_iter()
        .map(|shard| (host_of(shard, Role::Primary), host_of(shard, Role::Mirror)))
        .collect()
}

/// Returns the number of mirrors on a host.
pub(crate) fn mirrors_on(layout: &Layout, host: &str) -> usize {
    layout.segments(Role::Mirror).iter().filter(|mirror| mirror.location.host == host).count()
}

//! Clusters of real processes for the benchmarks. Nothing of them is left, however this process
//! exits.

use std::path::Path;

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::Role;
use outrigger_testkit::{
    Cluster, ClusterSpec, Error, Load, Namespaces, Verification, acting_replica,
};
use outrigger_wal::ShardId;
use rustix::process::Pid;

use crate::output::print_error;

/// Describes a cluster on loopback with one primary on each host, in a new directory below `dir`.
pub(super) fn spec(dir: &Path, hosts: u8, segment_bytes: u64) -> Result<ClusterSpec, Error> {
    // The server's own executable has another allocator than this one.
    let program = match std::env::var_os("OUTRIGGER_PROGRAM") {
        Some(program) => std::path::absolute(program)?,
        None => std::env::current_exe()?,
    };

    Ok(ClusterSpec {
        program,
        dir: super::run_dir(dir)?,
        hosts,
        segments_per_host: 1,
        keys: format!("segment_bytes = {segment_bytes}"),
        namespaces: None,
        tls: None,
        is_guarded: true,
    })
}

pub(super) async fn start(spec: ClusterSpec) -> Result<Cluster, Error> {
    let mut cluster = Cluster::plan(spec)?;
    cluster.create(&["init"]).await?;
    Ok(cluster)
}

/// Leaves the files of a cluster whose run has gone wrong.
pub(super) fn keep_files(cluster: &Cluster) {
    cluster.keep_files();
    print_error(format_args!("files are left in {}", cluster.spec.dir.display()));
}

/// Stops the load, and returns how many of its requests have failed.
pub(super) async fn stop_load(load: &Load) -> u64 {
    load.stop().await;
    let failures = load.failures();
    if let Some(first) = failures.first {
        print_error(format_args!("{} requests failed: {first}", failures.requests));
    }
    failures.requests
}

/// Shuts the cluster down, and looks for every row that the stopped load has written.
pub(super) async fn verify(cluster: &Cluster, load: &Load) -> Result<Verification, Error> {
    let found = outrigger_testkit::verify(cluster, load.take_acks()).await?;
    for problem in &found.problems {
        print_error(format_args!("{problem}"));
    }
    Ok(found)
}

/// Returns the process of the replica that has this role now.
pub(super) fn processes(
    cluster: &Cluster,
    state: &ClusterState,
    shard: ShardId,
    role: Role,
) -> Vec<Pid> {
    let replica = acting_replica(state, shard, role);
    replica.map(|replica| cluster.instance_processes(replica.dbid)).unwrap_or_default()
}

/// Returns the host of the replica that has this role now.
pub(super) fn host_of(
    cluster: &Cluster,
    state: &ClusterState,
    shard: ShardId,
    role: Role,
) -> Option<usize> {
    acting_replica(state, shard, role).map(|replica| cluster.host_index(&replica.row.host))
}

/// Sends administrative requests only through the other network. Returns the earlier addresses.
pub(super) fn avoid_network(cluster: &mut Cluster, network: u8) -> Vec<String> {
    let all = cluster.coordinators.clone();
    cluster.coordinators.retain(|address| !Namespaces::is_on(network, address));
    all
}

/// Returns how often the configurations of all shards have changed, because their versions only
/// grow.
pub(super) fn versions(state: &ClusterState) -> u64 {
    state.shards.iter().map(|shard| shard.version.0).sum()
}

#[cfg(test)]
pub(super) fn routed_ack(epoch: u64, acked_ms: u64) -> outrigger_testkit::Ack {
    let acked_at = std::time::Duration::from_millis(acked_ms);
    outrigger_testkit::Ack {
        writer: 0,
        shard: ShardId(0),
        path: outrigger_testkit::WritePath::Routed,
        key: bytes::Bytes::new(),
        value_crc32: 0,
        position: outrigger_kv::CommitPosition { epoch: Some(epoch), ..Default::default() },
        started_at: acked_at,
        acked_at,
    }
}

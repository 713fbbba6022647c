//! The bytes that a replica needed to get in sync, as counted by its primary.
//!
//! A primary that does not answer in time counts as unknown.

use std::time::Duration;

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::{CATALOG, Instance};
use outrigger_net::Role;
use outrigger_net::internals::rpc::{RpcClient, RpcTarget};
use outrigger_replica::internals::{Join, TransferRequest, TransferResponse};
use tokio::time::{sleep, timeout};

/// Time limit of the answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the bytes that were sent until the replica was last in sync, if its primary knows.
pub(super) async fn streamed_bytes(
    client: &RpcClient,
    state: &ClusterState,
    replica: &Instance,
) -> Option<u64> {
    let shard = state.shards.iter().find(|shard| shard.shard == replica.shard)?;
    let primary = shard.replicas.iter().find(|replica| replica.instance == shard.primary)?;

    if replica.shard == CATALOG || primary.instance == replica.instance {
        return None;
    }

    let target = RpcTarget {
        addresses: primary.addresses.clone(),
        cluster: state.cluster,
        shard: replica.shard,
        instance: primary.instance,
        role: Role::Operator,
    };
    let joined = timeout(STATUS_TIMEOUT, last_join(client, &target)).await.ok()??;

    // A primary remembers only its last join, which may be that of another mirror.
    (joined.replica == replica.instance).then_some(joined.wire_bytes)
}

/// Waits until the primary knows of a join. The coordinator knows first, because the primary acts
/// on a configuration only once it is durable there.
async fn last_join(client: &RpcClient, primary: &RpcTarget) -> Option<Join> {
    let connection = client.connect(primary).await.ok()?;
    loop {
        let answer = connection.call(&TransferRequest::Summary).await.ok()?;
        let TransferResponse::Summary(summary) = answer else { return None };
        if summary.last_join.is_some() {
            return summary.last_join;
        }
        sleep(STATUS_TIMEOUT / 20).await;
    }
}

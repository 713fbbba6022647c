//! Corrupt ranges in the logs of the instances. The coordinator does not know them, so each
//! instance is asked.
//!
//! An instance that does not answer in time is left out.

use std::time::Duration;

use outrigger_cluster::admin::ClusterState;
use outrigger_net::message::Role;
use outrigger_net::rpc::{RpcClient, RpcError, RpcTarget};
use outrigger_replica::runtime::UnrepairedRange;
use outrigger_replica::transfer::{TransferRequest, TransferResponse};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::replicas::data_pairs;
use crate::cli::page::{Cell, Row};

/// Time limit of an instance's answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a row for each corrupt range of each connected instance.
pub(super) async fn rows(client: &RpcClient, state: &ClusterState) -> Vec<Row> {
    let mut asked = JoinSet::new();
    for replica in data_pairs(state).iter().flat_map(|pair| &pair.replicas) {
        let Some(status) = replica.status.filter(|status| status.is_reachable) else { continue };
        let target = RpcTarget {
            addresses: status.addresses.clone(),
            cluster: state.cluster,
            shard: replica.shard,
            instance: replica.id(),
            role: Role::Operator,
        };
        let place = (replica.shard, replica.host().to_owned(), replica.port());
        let client = client.clone();
        asked.spawn(async move { (place, timeout(STATUS_TIMEOUT, ask(&client, &target)).await) });
    }
    let mut found = Vec::new();
    while let Some(answer) = asked.join_next().await {
        let Ok((place, Ok(Ok(ranges)))) = answer else { continue };
        found.extend(ranges.into_iter().map(|range| (place.clone(), range)));
    }
    found.sort_by_key(|((shard, host, port), range)| (*shard, host.clone(), *port, range.from));
    let row = |((shard, host, port), range): ((_, String, u16), UnrepairedRange)| {
        let outrigger_wal::ShardId(shard) = shard;
        Row::new([
            Cell::Signed(i64::from(shard)),
            host.into(),
            u64::from(port).into(),
            Cell::Lsn(range.from),
            Cell::Lsn(range.to),
            if range.is_lost_everywhere { "refused" } else { "accepted" }.into(),
            range.cause.into(),
        ])
        .bad_if(range.is_lost_everywhere)
    };
    found.into_iter().map(row).collect()
}

async fn ask(client: &RpcClient, target: &RpcTarget) -> Result<Vec<UnrepairedRange>, RpcError> {
    match client.connect(target).await?.call(&TransferRequest::CorruptRanges).await? {
        TransferResponse::CorruptRanges(ranges) => Ok(ranges),
        _ => Err(RpcError("it sent an unexpected answer".to_owned())),
    }
}

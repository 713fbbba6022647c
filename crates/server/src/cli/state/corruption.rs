//! Corrupt ranges in the logs of the instances. The coordinator does not know them, so each
//! instance is asked.
//!
//! An instance that does not answer in time is left out, and the reason is logged.

use std::time::Duration;

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_net::Role;
use outrigger_net::internals::rpc::{RpcClient, RpcError, RpcTarget};
use outrigger_replica::internals::{TransferRequest, TransferResponse, UnrepairedRange};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::findings::Finding;
use super::replicas::data_pairs;

/// Time limit of an instance's answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a finding for each corrupt range of each connected instance.
pub(super) async fn findings(client: &RpcClient, state: &ClusterState) -> Vec<Finding> {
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

        let place = replica.place();
        let client = client.clone();
        asked.spawn(async move { (place, ask(&client, &target).await) });
    }

    let mut found = Vec::new();
    while let Some(answer) = asked.join_next().await {
        match answer {
            Ok((place, Ok(ranges))) => {
                found.extend(ranges.into_iter().map(|range| describe(&place, range)));
            }
            Ok((place, Err(error))) => {
                tracing::debug!(%place, %error, "an instance did not list its corrupt ranges");
            }
            Err(error) => tracing::warn!(%error, "the request for corrupt ranges failed"),
        }
    }

    // The answers arrive in any order, but the output should be the same each time.
    found.sort_by(|a, b| a.place.cmp(&b.place));
    found
}

fn describe(place: &str, range: UnrepairedRange) -> Finding {
    let writes = if range.is_lost_everywhere { "refused" } else { "accepted" };
    let what = format!("corrupt log data could not be repaired, and writes are {writes}");
    let next = "`outrigger wal salvage DATADIR` on that host shows what is readable";
    let place = format!("{place}, LSN {} to {}", range.from, range.to);
    Finding::new(what, place, range.cause, next)
}

async fn ask(client: &RpcClient, target: &RpcTarget) -> Result<Vec<UnrepairedRange>, RpcError> {
    let call = async { client.connect(target).await?.call(&TransferRequest::CorruptRanges).await };
    let Ok(response) = timeout(STATUS_TIMEOUT, call).await else {
        return Err(RpcError::Timeout { limit: STATUS_TIMEOUT });
    };

    match response? {
        TransferResponse::CorruptRanges(ranges) => Ok(ranges),
        _ => Err(RpcError::UnexpectedAnswer),
    }
}

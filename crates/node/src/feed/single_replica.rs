//! The waits of a feed on a replica that is no node of a group: an instance of a cluster, or a
//! mirrored log.

use std::time::Duration;

use outrigger_net::Role;
use outrigger_net::internals::rpc::{RpcClient, RpcTarget};
use outrigger_replica::Replica;
use outrigger_replica::internals::{TransferRequest, TransferResponse};
use outrigger_wal::Lsn;
use tokio::time::{Instant, sleep};

use super::STALE_PAUSE;
use crate::{Error, ErrorKind};

/// A replica that has had no primary for this long is stale.
const STALE_AFTER: Duration = Duration::from_secs(5);
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(10);

/// As [`FeedSource::until_stale`](super::FeedSource::until_stale).
pub(crate) async fn until_stale(replica: &Replica) -> String {
    let mut had_primary_at = Instant::now();
    while had_primary_at.elapsed() < STALE_AFTER {
        sleep(STALE_PAUSE).await;

        let status = replica.status();
        let silence = status.primary_heard_at.map(|at| status.taken_at.since(at));
        if status.serving_epoch.is_some() || silence.is_some_and(|it| it < STALE_PAUSE) {
            had_primary_at = Instant::now();
        }
    }
    crate::Staleness::CutOff.to_string()
}

/// As [`FeedSource::read_index`](super::FeedSource::read_index).
pub(crate) async fn read_index(replica: &Replica) -> Result<Lsn, Error> {
    if replica.has_stopped() {
        return Err(closed());
    }
    if replica.serving_epoch().is_some() {
        return Ok(replica.read_index(READ_INDEX_TIMEOUT).await?);
    }

    let config = replica.status().config;
    let Some(primary) = config.as_ref().and_then(|config| config.replica(config.primary)) else {
        return Err(Error::new(ErrorKind::NotPrimary, "this replica knows no primary"));
    };

    let identity = replica.identity();
    let target = RpcTarget {
        addresses: primary.addresses.clone(),
        cluster: identity.cluster,
        shard: identity.shard,
        instance: primary.instance,
        role: Role::Operator,
    };
    let client = RpcClient::new(replica.tls().cloned()).for_cluster(identity.cluster);

    let cause = match client.call(&target, &TransferRequest::ReadIndex, READ_INDEX_TIMEOUT).await {
        Ok(TransferResponse::ReadIndex(end)) => return Ok(end),
        Ok(TransferResponse::Refused { reason, .. }) => reason,
        Ok(_) => "it sent an unexpected answer".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Error::peer(target.addresses.join(", "), "cannot tell what is committed", cause, ""))
}

pub(crate) fn closed() -> Error {
    Error::new(ErrorKind::Closed, "this replica is closed")
}

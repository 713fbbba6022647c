//! The check that "healthy" is true: a shard that the coordinator keeps calling healthy takes a
//! write, and all its replicas store it.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_testkit::{Cluster, Error, Load, WritePath};
use outrigger_wal::ShardId;
use tokio::time::{Instant, sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The coordinator needs `fts_probe_timeout` to notice a new fault. The rest is for clients, which
/// pause before they connect again.
const LONGEST_FALSE_VERDICT: Duration = Duration::from_secs(3);

/// Follows each shard that is called healthy until a write of the load confirms that, or until the
/// verdict changes. Returns the number of confirmed verdicts.
pub(super) async fn check(cluster: &Cluster, load: &Load) -> Result<u32, Error> {
    let deadline = Instant::now() + LONGEST_FALSE_VERDICT;
    let began = load.elapsed();
    let earlier_acks = load.acked();

    let mut unconfirmed: BTreeSet<ShardId> = cluster.shards().into_iter().collect();
    let mut confirmed = 0;
    while !unconfirmed.is_empty() {
        // A coordinator that does not answer gives no verdict.
        let Ok(state) = cluster.state().await else { break };
        unconfirmed = &unconfirmed - &state.unhealthy_shards();

        let acks = load.acks_since(earlier_acks);
        for shard in unconfirmed.clone() {
            let ack = acks.iter().find(|ack| {
                ack.shard == shard && ack.started_at >= began && ack.path != WritePath::Routed
            });
            let outcome = match ack {
                Some(ack) => check_copies(cluster, shard, ack.position.end.0).await,
                None => Err("no write to it succeeds".into()),
            };

            match outcome {
                Ok(()) => {
                    unconfirmed.remove(&shard);
                    confirmed += 1;
                }
                Err(reason) if Instant::now() >= deadline => {
                    return Err(format!("shard {shard} is called healthy, but {reason}").into());
                }
                Err(_) => {}
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(confirmed)
}

/// Asks each replica itself whether its log is durable up to `end`.
async fn check_copies(cluster: &Cluster, shard: ShardId, end: u64) -> Result<(), Error> {
    for placed in cluster.replicas(shard) {
        let status = timeout(POLL_INTERVAL * 10, cluster.status(placed)).await;
        if !matches!(status, Ok(Ok(status)) if status.durable >= end) {
            return Err(format!("dbid {} has no copy of a write", placed.dbid).into());
        }
    }
    Ok(())
}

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
/// How long a replica may take to answer while the verdict is expected to change. The fault may have
/// cut that replica off, so waiting longer would only delay the run.
const SHORT_WAIT: Duration = Duration::from_millis(500);

/// Follows each shard that is called healthy until a write of the load confirms that, or until the
/// verdict changes. Returns the number of confirmed verdicts.
pub(super) async fn check(cluster: &Cluster, load: &Load) -> Result<u32, Error> {
    let deadline = Instant::now() + LONGEST_FALSE_VERDICT;
    let began = load.elapsed();
    let earlier_acks = load.acked();

    let mut unconfirmed: BTreeSet<ShardId> = cluster.shards().into_iter().collect();
    let mut confirmed = 0;
    while !unconfirmed.is_empty() {
        // ORDER: only a verdict that was asked for after the deadline can have lasted too long.
        let is_late = Instant::now() >= deadline;

        // A coordinator that does not answer gives no verdict.
        let Ok(state) = cluster.state().await else { break };
        unconfirmed = &unconfirmed - &state.unhealthy_shards();

        let acks = load.acks_since(earlier_acks);
        for shard in unconfirmed.clone() {
            let ack = acks.iter().find(|ack| {
                ack.shard == shard && ack.started_at >= began && ack.path != WritePath::Routed
            });
            let outcome = match ack {
                // On a busy machine, the connection to a sound replica can outlast a short wait.
                Some(ack) if is_late => check_copies(cluster, shard, ack.position.end.0).await,
                Some(ack) => timeout(SHORT_WAIT, check_copies(cluster, shard, ack.position.end.0))
                    .await
                    .unwrap_or_else(|elapsed| Err(elapsed.into())),
                None => Err("no write to it succeeds".into()),
            };

            match outcome {
                Ok(()) => {
                    unconfirmed.remove(&shard);
                    confirmed += 1;
                }
                Err(reason) if is_late => {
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
        let dbid = placed.dbid;
        let status = cluster.status(placed).await;
        if status.map_err(|error| format!("dbid {dbid} cannot be asked: {error}"))?.durable < end {
            return Err(format!("dbid {dbid} has no copy of a write").into());
        }
    }
    Ok(())
}

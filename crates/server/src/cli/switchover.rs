//! `outrigger switchover`: makes the mirror of a shard its primary. No write fails.

use std::time::Duration;

use clap::Args;
use outrigger_cluster::admin::{ClusterState, Request};
use outrigger_node::process;
use outrigger_wal::ShardId;
use tokio::time::{Instant, sleep};

use super::admin_client::{AdminClient, Confirm};
use super::page::Page;
use super::state::replicas::{Pair, ReplicaEntry, pairs};
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(super) struct Switchover {
    /// Number of the content
    #[arg(long = "content", value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    shard: i32,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl Switchover {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let (shard, mut plan) = (ShardId(self.shard), Page::default());
        plan.line(format!("plan: the primary and the mirror of content {shard} swap their roles"));
        process::runtime()?.block_on(self.confirm.plan(&plan, &self.client, "Switch over?"))?;
        let primary = process::runtime()?.block_on(switch_over(&self.client, shard))?;
        self.client.print_done(&format!("content {shard}: {primary} is the primary"))?;
        Ok(Verdict::Good)
    }
}

/// Switches a shard over, and returns the name of its new primary.
pub(super) async fn switch_over(client: &AdminClient, shard: ShardId) -> Result<String, Error> {
    let state = client.state().await?;
    let old = pair_of(&state, shard).and_then(|pair| pair.primary().map(ReplicaEntry::id));
    client.execute(&Request::Switchover { shard }).await?;
    wait_for(client, &format!("content {shard} did not switch over"), async |state| {
        let pair = pair_of(state, shard).filter(|pair| !pair.is_changing())?;
        let new = pair.primary().filter(|new| Some(new.id()) != old && new.is_alive())?;
        Some(format!("{} on {}", new.name(), new.host()))
    })
    .await
}

pub(super) fn pair_of(state: &ClusterState, shard: ShardId) -> Option<Pair<'_>> {
    pairs(state).into_iter().find(|pair| pair.shard == shard)
}

/// Polls the state of the cluster until `reached` returns a value.
///
/// # Errors
/// `failure`, with the latest event of the history, after the client's time limit.
pub(super) async fn wait_for<T>(
    client: &AdminClient,
    failure: &str,
    mut reached: impl AsyncFnMut(&ClusterState) -> Option<T>,
) -> Result<T, Error> {
    let deadline = Instant::now() + client.timeouts.stall();
    while Instant::now() < deadline {
        // A coordinator that starts does not answer for a moment.
        if let Ok(state) = client.state().await
            && let Some(value) = reached(&state).await
        {
            return Ok(value);
        }
        sleep(POLL_INTERVAL).await;
    }
    let event = client.history(1).await?.pop().map(|entry| entry.description).unwrap_or_default();
    Err(Error::Partial(format!("{failure} (latest event: {event}); see `outrigger state -e`")))
}

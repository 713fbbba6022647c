//! `outrigger switchover`: makes the mirror of a shard its primary. No write fails.

use clap::Args;
use outrigger_cluster::internals::admin::Task;
use outrigger_wal::ShardId;

use super::admin_client::AdminClient;
use super::confirm::Confirm;
use super::operations::Follow;
use super::page::Page;
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Switchover {
    /// Number of the content (shard); -1 swaps the coordinator and its standby
    #[arg(long = "content", value_name = "N", allow_negative_numbers = true)]
    shard: i32,
    #[command(flatten)]
    follow: Follow,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl Switchover {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let shard = ShardId(self.shard);
        let task = self.client.check(Task::Switchover(shard)).await?;

        let mut plan = Page::default();
        plan.line(format!("plan: the primary and the mirror of content {shard} swap their roles"));
        self.confirm.plan(&plan, &self.client, "Switch over?").await?;

        let report = self.follow.run(&self.client, task).await?;
        report.print(&self.client, &format!("content {shard} has switched over"))
    }
}

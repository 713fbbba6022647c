//! `outrigger promote`: promotes the mirror of a shard to primary.
//!
//! No commit is lost without `--accept-data-loss`.

use clap::Args;
use outrigger_cluster::internals::admin::{Answer, InstanceState, LossPolicy, Request};
use outrigger_wal::ShardId;
use serde_json::json;

use super::admin_client::{AdminClient, Confirm, answer_error};
use super::page::Page;
use super::state::replicas::data_pairs;
use crate::output::{print_json, print_line};
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Promote {
    /// Number of the content
    #[arg(long = "content", value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    shard: i32,
    /// Promote a mirror that may lack commits; the largest possible loss is shown and recorded
    ///
    /// Commits that the old primary still makes, if it is alive, are lost too. This is refused
    /// while an in-sync mirror is up.
    #[arg(long)]
    accept_data_loss: bool,
    /// Confirm that the old primary can no longer accept writes
    #[arg(long, requires = "accept_data_loss")]
    old_primary_is_fenced: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl Promote {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let shard = ShardId(self.shard);
        let loss = match (self.accept_data_loss, self.old_primary_is_fenced) {
            (false, _) => LossPolicy::None,
            (true, false) => LossPolicy::Accepted,
            (true, true) => LossPolicy::AcceptedAndFenced,
        };

        if loss != LossPolicy::None {
            let mut plan = Page::default();
            plan.line(format!(
                "content {shard}: a replica that may lack commits serves as the primary"
            ));

            let state = self.client.state().await?;
            for pair in data_pairs(&state).iter().filter(|pair| pair.shard == shard) {
                for replica in &pair.replicas {
                    let role = if replica.is_primary() { "primary" } else { "mirror" };
                    let name = replica.name();
                    let end = replica.durable();
                    plan.line(format!("{name}, {role}: its log was last known to end at {end}"));
                }
            }

            plan.line("every commit after the end of that replica's log is lost");
            self.confirm.plan(&plan, &self.client, "Accept the loss of these commits?").await?;
        }

        let request = Request::Promote { shard, loss };
        match self.client.ask_until_ready(&request).await? {
            Answer::Promoted { primary, epoch, version, .. } if self.client.json => {
                print_json(&json!({
                    "content": shard.0,
                    "primary": primary.to_string(),
                    "epoch": epoch.number,
                    "version": version.0,
                }))?;
            }
            Answer::Promoted { primary, epoch, .. } => {
                // The promotion has succeeded. Without the state, the primary is named by its id.
                let state = self.client.state().await.ok();
                let row = state
                    .iter()
                    .flat_map(|state| &state.instances)
                    .find(|instance| instance.row.instance == primary);
                let primary = row.map_or_else(|| primary.to_string(), InstanceState::label);
                let epoch = epoch.number;
                print_line(format_args!(
                    "content {shard}: {primary} is the primary, epoch {epoch}"
                ))?;
            }
            answer => return Err(answer_error(answer)),
        }

        Ok(Verdict::Good)
    }
}

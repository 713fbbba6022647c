//! `outrigger promote`: replaces the failed primary of a shard by hand.
//!
//! The coordinator normally does that by itself. Even with this command, the coordinator chooses
//! the mirror; the command only passes on how much loss the administrator accepts. Without
//! `--accept-data-loss`, only a mirror with every commit is promoted, so nothing needs confirming.

use clap::Args;
use outrigger_cluster::internals::admin::{Answer, InstanceState, LossPolicy, Request};
use outrigger_wal::{InstanceId, Lsn, ShardId};
use serde_json::json;

use super::admin_client::{AdminClient, answer_error};
use super::confirm::Confirm;
use super::page::Page;
use super::state::replicas::data_pairs;
use crate::output::{print_json, print_line};
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Promote {
    /// Number of the content (shard)
    #[arg(long = "content", value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    shard: i32,
    /// Promote a mirror that may lack commits; the largest possible loss is shown and recorded
    ///
    /// If the old primary is still running, its further commits are lost too. The option is refused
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
        let loss = self.loss_policy();
        if loss != LossPolicy::None {
            self.confirm_loss(shard).await?;
        }

        let answer = self.client.ask_until_ready(&Request::Promote { shard, loss }).await?;
        let Answer::Promoted { primary, epoch, version, .. } = answer else {
            return Err(answer_error(answer));
        };

        let epoch = epoch.number;
        if self.client.json {
            print_json(&json!({
                "content": shard.0,
                "primary": primary.to_string(),
                "epoch": epoch,
                "version": version.0,
            }))?;
        } else {
            let primary = self.label_of(primary).await;
            print_line(format_args!("content {shard}: {primary} is the primary in epoch {epoch}"))?;
        }
        Ok(Verdict::Good)
    }

    const fn loss_policy(&self) -> LossPolicy {
        match (self.accept_data_loss, self.old_primary_is_fenced) {
            (false, _) => LossPolicy::None,
            (true, false) => LossPolicy::Accepted,
            (true, true) => LossPolicy::AcceptedAndFenced,
        }
    }

    /// Shows where the log of each replica ends, and asks whether to give up the difference.
    async fn confirm_loss(&self, shard: ShardId) -> Result<(), Error> {
        let mut plan = Page::default();
        plan.line(format!("content {shard}: a replica that may lack commits will be promoted"));

        let state = self.client.state().await?;
        let pair = data_pairs(&state).into_iter().find(|pair| pair.shard == shard);
        for replica in pair.iter().flat_map(|pair| &pair.replicas) {
            let role = if replica.is_primary() { "primary" } else { "mirror" };
            let name = replica.name();
            let end = replica.durable();
            // The coordinator reports zero for a replica whose position it does not know.
            if end == Lsn::ZERO {
                plan.line(format!("{name}, {role}: it is not known where its log ends"));
            } else {
                plan.line(format!("{name}, {role}: its log was last known to end at {end}"));
            }
            if replica.differs_at.is_some() {
                plan.line(format!("{name}: its state differs from the one that clients have seen"));
            }
        }

        plan.line("every commit after the end of the new primary's log will be lost");
        self.confirm.plan(&plan, &self.client, "Accept the loss of these commits?").await
    }

    /// Names the new primary. The promotion has succeeded, so a failure to read the state must not
    /// fail the command; the id then serves as the name.
    async fn label_of(&self, primary: InstanceId) -> String {
        let Ok(state) = self.client.state().await else { return primary.to_string() };
        let found = state.instances.iter().find(|instance| instance.row.instance == primary);
        found.map_or_else(|| primary.to_string(), InstanceState::label)
    }
}

//! `outrigger remove-host`: removes a host from the catalog and from the voters.

use clap::Args;
use outrigger_cluster::internals::admin::{ClusterState, Request};

use super::admin_client::AdminClient;
use super::confirm::Confirm;
use super::page::Page;
use super::votes::wait_for_voters;
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct RemoveHost {
    /// Name of the host
    host: String,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl RemoveHost {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let Self { host, confirm, client } = self;
        let mut plan = Page::default();
        plan.line(format!(
            "the cluster forgets host {host}; empty its directories before the machine is used \
             again, and delete it from the cluster file"
        ));
        confirm.plan(&plan, &client, "Remove the host?").await?;

        // The voters change after the catalog, so the command waits until the host has no vote.
        let text = client.execute(&Request::RemoveHost { host }).await?;
        let state = wait_for_voters(&client, every_voter_is_a_host).await?;
        client.print_done(&format!("{text}; {}", state.vote_count()))?;
        Ok(Verdict::Good)
    }
}

fn every_voter_is_a_host(state: &ClusterState) -> bool {
    state.votes.iter().all(|vote| state.hosts.iter().any(|member| member.host.name == vote.host))
}

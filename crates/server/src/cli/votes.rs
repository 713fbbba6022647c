//! `outrigger votes`: the agents that decide which process is the coordinator.
//!
//! `--give` and `--take` only record a wish in the catalog. The coordinator then changes the list
//! of voters, which needs a majority of them, so the command waits until the list has followed.

use std::time::Duration;

use clap::Args;
use outrigger_cluster::internals::admin::{Answer, ClusterState, Request, VoteState, VoteStatus};
use outrigger_input::parse_name;
use outrigger_replica::internals::{Denial, DenialReason};
use tokio::time::{Instant, sleep};

use super::admin_client::AdminClient;
use super::confirm::DryRun;
use super::page::{Label, Page, Row, UNTITLED};
use crate::output::print_error;
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const COLUMNS: &[Label] = &[("Host", "host"), ("Vote", "vote")];

#[derive(Debug, Args)]
pub(super) struct Votes {
    /// Give each of these hosts a vote, which it keeps even while it is down
    #[arg(long, value_name = "HOST[,HOST]", value_delimiter = ',')]
    #[arg(value_parser = parse_name::<String>)]
    give: Vec<String>,
    /// Take the votes away from these hosts, until --give returns them
    #[arg(long, value_name = "HOST[,HOST]", value_delimiter = ',')]
    #[arg(value_parser = parse_name::<String>)]
    take: Vec<String>,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    client: AdminClient,
}

impl Votes {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let given = self.give.iter().map(|host| (host, true));
        let changes = given.chain(self.take.iter().map(|host| (host, false)));
        let steps = changes.clone().filter_map(|(host, votes)| set_vote(host, votes).change());
        self.dry_run.stop(client, steps).await?;

        for (host, votes) in changes {
            client.execute(&set_vote(host, votes)).await?;
            wait_for_voters(client, |state| has_vote(state, host) == votes).await?;
        }

        let state = client.state().await?;
        let count = state.vote_count();
        let mut page = Page::default();
        page.rows("votes", UNTITLED, COLUMNS, state.votes.iter().map(row).collect());
        page.remark("notes", count.to_string());
        page.print(client.json)?;
        Ok(Verdict::good_if(count.voting == count.voters))
    }
}

fn set_vote(host: &str, votes: bool) -> Request {
    Request::SetVote { host: host.to_owned(), votes }
}

fn has_vote(state: &ClusterState, host: &str) -> bool {
    state.votes.iter().any(|vote| vote.host == host)
}

/// Waits until the list of voters has followed a recorded request.
///
/// # Errors
/// The list has not changed within the time limit, or the coordinator does not answer.
pub(super) async fn wait_for_voters(
    client: &AdminClient,
    is_done: impl Fn(&ClusterState) -> bool,
) -> Result<ClusterState, Error> {
    let until = Instant::now() + client.timeouts.stall();
    loop {
        let state = client.state().await?;
        if is_done(&state) {
            wait_for_vote_moves(client).await;
            return client.state().await;
        }
        if Instant::now() >= until {
            return Err(Error::Partial(format!(
                "the request is recorded, and the voters change as soon as a majority agrees ({}); \
                 see `outrigger votes`",
                state.vote_count()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the votes have followed a change of the hosts, and warns if they have not.
///
/// A host that is lost before that may take the majority with it.
async fn wait_for_vote_moves(client: &AdminClient) {
    let answer = client.ask_until_ready(&Request::CheckVotes).await;
    if let Ok(Answer::Denied(Denial { reason: DenialReason::NotReady, text })) = answer {
        print_error(format_args!("warning: {text}; see `outrigger votes`"));
    }
}

pub(super) fn row(vote: &VoteState) -> Row {
    Row::new([vote.host.as_str().into(), status_text(vote.status).into()])
        .bad_if(vote.status != VoteStatus::Voting)
}

pub(super) const fn status_text(status: VoteStatus) -> &'static str {
    match status {
        VoteStatus::Voting => "votes",
        VoteStatus::Unreachable => "its agent is not connected",
        VoteStatus::Lost => "its agent has lost its vote, or cannot write it",
    }
}

//! Requests to the voters on behalf of a coordinator that does not exist yet.
//!
//! The new coordinator is recorded by a majority; with `--force`, by every voter that made a
//! promise. A change that another proposer has overtaken is never repeated.
//!
//! A voter is asked wherever it was found. The addresses on record may be those of an interrupted
//! move, or of a copy of the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_cluster::{AgentTarget, CatalogRecoveryPlan, QuorumState, ask_agent, read_voters};
use outrigger_replica::Rules;
use outrigger_replica::voters::{
    Acceptor, CatalogReplacement, Ineligibility, PaxosProposer, ProposerAction, ProposerIdentity,
    RegisterValue, VoterId, VoterList, VoterReply, VoterRequest,
};
use outrigger_wal::ClusterId;
use tokio::task::JoinSet;

use super::super::admin_client::AdminClient;
use super::refusal;
use crate::Error;

/// A connected voter answers at once.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns what the voters hold.
///
/// # Errors
/// No voter answered.
pub(super) async fn read(
    client: &AdminClient,
    cluster: ClusterId,
    agents: Vec<Vec<String>>,
) -> Result<QuorumState, Error> {
    let (RegisterValue { config: newest, voters }, found) = survey(client, cluster, agents).await?;
    let found: Vec<_> = found.into_iter().map(|(voter, _)| voter).collect();
    let promised = found.iter().map(|voter| voter.promised().number).max().unwrap_or_default();
    let answered = voters.iter().filter(|(id, _)| found.iter().any(|it| it.id() == *id)).count();
    Ok(QuorumState { newest, promised, answered, voters: voters.len() })
}

/// Returns the newest value of the voters at these addresses, and those voters. Only the value
/// tells their ids, because votes move.
async fn survey(
    client: &AdminClient,
    cluster: ClusterId,
    agents: Vec<Vec<String>>,
) -> Result<(RegisterValue, Vec<(Acceptor, Vec<String>)>), Error> {
    let time_limit = client.timeouts.response().min(VOTE_TIMEOUT);
    let found = read_voters(&client.cluster.for_cluster(cluster), agents, time_limit).await;
    let values = found.iter().map(|(voter, _)| voter.accepted());
    let newest = values.max_by_key(|value| (value.config.epoch.number, value.config.version));
    let newest = newest.cloned().ok_or_else(|| refusal("no voter answered; start the agents"))?;
    Ok((newest, found))
}

/// Has the voters record the new coordinator as the only replica of the catalog. Returns its epoch,
/// and the addresses of the voters.
///
/// # Errors
/// Too few voters answered, or there is another proposer.
pub(super) async fn replace(
    client: &AdminClient,
    plan: &CatalogRecoveryPlan,
    agents: Vec<Vec<String>>,
    found: &QuorumState,
    force: bool,
) -> Result<(u64, Vec<Vec<String>>), Error> {
    let coordinator = plan.coordinator.instance;
    let whose = ProposerIdentity { cluster: plan.cluster, instance: coordinator };
    let (RegisterValue { voters, .. }, answered) = survey(client, plan.cluster, agents).await?;
    let mut seen = BTreeMap::new();
    for (voter, at) in answered {
        // An agent may have been named by one of its addresses only.
        if voters.addresses(voter.id()) == Some(&at) || !seen.contains_key(&voter.id()) {
            seen.insert(voter.id(), at);
        }
    }
    let place =
        |(id, listed): (VoterId, &[String])| seen.get(&id).map_or(listed, Vec::as_slice).to_vec();
    let places = voters.iter().map(place).collect();
    let first_op = u64::try_from(outrigger_node::random()? >> 64).unwrap_or_default();
    let mut proposer = PaxosProposer::new(whose, voters, first_op, Rules::all());
    let replacement = CatalogReplacement {
        addresses: plan.coordinator.addresses.clone(),
        last_seen: (found.newest.epoch.number, found.newest.version.0),
        highest_epoch: plan.highest_epoch,
    };
    let mut acts = Vec::new();
    proposer.replace(outrigger_node::random()?, replacement, force, &mut acts);
    let mut refused = Vec::new();
    loop {
        let mut asks = Vec::new();
        for act in std::mem::take(&mut acts) {
            match act {
                ProposerAction::Send(ask) => asks.push(ask),
                ProposerAction::Recorded(config) => return Ok((config.epoch.number, places)),
                ProposerAction::Ineligible(reason) => return Err(refusal(overtaken_text(&reason))),
                ProposerAction::Preempted { by, .. } => {
                    return Err(refusal(format!(
                        "another coordinator is asking the voters (epoch {by}); check whether \
                         one is alive, then run the command again"
                    )));
                }
                ProposerAction::Misdirected { voter, text } => {
                    refused.push(format!("voter {voter}: {text}"))
                }
                _ => {}
            }
        }
        let asked = !asks.is_empty();
        for reply in ask_all(client, proposer.voters(), &seen, asks).await {
            proposer.receive(reply, &mut acts);
        }
        if acts.is_empty() {
            proposer.stop_waiting(&mut acts);
        }
        if acts.is_empty() && !asked {
            return Err(refusal(format!(
                "{} of {} voters answered; start the agents of the others, or use --force{}",
                proposer.answered(),
                proposer.voters().len(),
                refused.iter().map(|text| format!("; {text}")).collect::<String>()
            )));
        }
    }
}

fn overtaken_text(reason: &Ineligibility) -> String {
    match reason {
        Ineligibility::NotAReplica(newest)
        | Ineligibility::Deposed(newest)
        | Ineligibility::NotInSync(newest)
        | Ineligibility::Superseded(newest) => {
            format!(
                "instance {} has become the coordinator meanwhile, in epoch {} (version {}); \
                 check it before you run the command again",
                newest.primary, newest.epoch, newest.version.0
            )
        }
        _ => "the voters have recorded another configuration meanwhile; run the command again"
            .to_owned(),
    }
}

async fn ask_all(
    client: &AdminClient,
    voters: &VoterList,
    seen: &BTreeMap<VoterId, Vec<String>>,
    asks: Vec<VoterRequest>,
) -> Vec<VoterReply> {
    let time_limit = client.timeouts.response().min(VOTE_TIMEOUT);
    let mut asked = JoinSet::new();
    for ask in asks {
        let addresses =
            seen.get(&ask.voter).map(Vec::as_slice).or_else(|| voters.addresses(ask.voter));
        let Some(addresses) = addresses else { continue };
        let agent = AgentTarget::at(&client.cluster, addresses);
        asked.spawn(async move { ask_agent(&agent, &ask, time_limit).await.ok()?.ok() });
    }
    let mut answers = Vec::new();
    while let Some(answer) = asked.join_next().await {
        answers.extend(answer.ok().flatten());
    }
    answers
}

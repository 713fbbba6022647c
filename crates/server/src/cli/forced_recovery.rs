//! `outrigger standby activate --lost`: the survivors of a cluster start a new generation.
//!
//! [`ClusterRecovery`] decides everything. This module carries its requests, shows its plan, and
//! waits until the new generation serves.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use outrigger_archive::Location;
use outrigger_archive::internals::{Archive, Inventory, Layout, ShardSummary, detached};
use outrigger_cluster::internals::admin::{Answer, ClusterState, Request};
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, ArchivedContent, ClusterRecovery, ClusterRecoveryError,
    ForcedRecoveryAction, ForcedRecoveryInput, ForcedRecoveryOptions, ForcedRecoveryOutcome,
    ForcedRecoveryPlan, Host, Instance, MachineRequest, PROBE_TIMEOUT, ProcessState, ask_agent,
    ask_coordinator, ask_machine,
};
use outrigger_net::internals::rpc::RpcClient;
use outrigger_replica::internals::Rules;
use outrigger_replica::internals::generation::Unavailable;
use outrigger_wal::{ClusterId, DurableMark, Lsn, ShardId};
use tokio::time::{Instant, sleep, timeout};

use super::admin_client::{AdminClient, Confirm, answer_error};
use super::forced_recovery_plan::{add_refill, add_risks, plan_page};
use super::hosts::agent_of;
use super::page::Page;
use super::state::replicas::{data_pairs, pairs};
use crate::wait_progress::WaitProgress;
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const OVERTAKE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// An agent that runs answers a survey at once, but reading its control files may take a while.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);
/// A fence waits until the instances have exited, which an agent enforces after its `stop_timeout`,
/// and then reads their logs.
const FENCE_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(
    client: &AdminClient,
    confirm: Confirm,
    options: ForcedRecoveryOptions,
) -> Result<Verdict, Error> {
    if options.agents.is_empty() {
        let cause = "name at least one agent, or give the cluster file with --cluster".to_owned();
        return Err(Error::Option { option: "--agent", cause });
    }
    check_not_copies(client, &options.agents).await?;

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let seed = u64::try_from(outrigger_node::internals::random()? >> 64).unwrap_or_default();
    let (mut recovery, mut action) = ClusterRecovery::begin(options, now, seed, Rules::all());

    let mut confirmed: Option<Box<ForcedRecoveryPlan>> = None;
    let mut survivors = Vec::new();
    loop {
        let input = match (action, &confirmed) {
            (ForcedRecoveryAction::AskAgents { hosts, request }, _) => {
                if matches!(request, AgentRequest::Fence(_)) {
                    survivors.clone_from(&hosts);
                }
                let cluster = confirmed.as_ref().map(|plan| plan.generation.any_generation());
                ForcedRecoveryInput::Answers(ask_agents(client, cluster, hosts, &request).await)
            }
            (ForcedRecoveryAction::ReadArchive(location), _) => ForcedRecoveryInput::Archive(
                read_archive(location, client.timeouts.response()).await,
            ),
            (ForcedRecoveryAction::Confirm(plan), _) => {
                let question = "Are the lost hosts off, and shall the others restart without them?";
                confirm.plan_for(&plan.name, &plan_page(&plan), client.json, question)?;
                confirmed = Some(plan);
                ForcedRecoveryInput::Confirmed
            }
            (ForcedRecoveryAction::Restore { request, outcome }, Some(plan)) => {
                let coordinator = NewCoordinator::of(client, plan);
                let finish = async {
                    coordinator.restore(&request, &outcome).await?;
                    coordinator.report(plan, &outcome).await
                };
                return tokio::select! {
                    result = finish => result,
                    error = until_overtaken(client, plan, &survivors) => Err(error),
                };
            }
            (ForcedRecoveryAction::Restore { .. }, None) => unreachable!("no plan was confirmed"),
        };

        let next = recovery.step(input);
        if let Err(ClusterRecoveryError::NeedsConsent(plan)) = &next {
            confirm.show(&plan.name, &plan_page(plan), client.json)?;
        }
        action = match (next, &confirmed) {
            (Ok(action), _) => action,
            (Err(error), None) => {
                return Err(Error::refused(format!("{error}; nothing was changed")));
            }
            (Err(error), Some(plan)) => {
                check_not_overtaken(client, plan, &survivors).await?;
                return Err(unfinished(error));
            }
        };
    }
}

/// Fails if a survivor has gone on to a later generation than the plan's. To repeat the command
/// would then only interrupt the other forced recovery.
async fn check_not_overtaken(
    client: &AdminClient,
    plan: &ForcedRecoveryPlan,
    survivors: &[Host],
) -> Result<(), Error> {
    let cluster = Some(plan.generation.any_generation());
    let answers = ask_agents(client, cluster, survivors.to_vec(), &AgentRequest::ReadVoter).await;

    for (host, answer) in survivors.iter().zip(answers) {
        if let Ok(AgentResponse::Voted { generation_state, .. }) = answer
            && let Some(later) = generation_state.later_than(plan.generation)
        {
            return Err(Error::Partial(format!(
                "another forced recovery has overtaken this one: host {} has gone on to \
                 generation {later}; let that command finish, then see `outrigger state -e`",
                host.name
            )));
        }
    }
    Ok(())
}

/// Watches the survivors, because the coordinator of an overtaken generation is stopped and cannot
/// say why.
async fn until_overtaken(
    client: &AdminClient,
    plan: &ForcedRecoveryPlan,
    survivors: &[Host],
) -> Error {
    loop {
        if let Err(error) = check_not_overtaken(client, plan, survivors).await {
            return error;
        }
        sleep(OVERTAKE_CHECK_INTERVAL).await;
    }
}

/// Reads the archive from this machine, because there may be no coordinator to relay it.
async fn read_archive(
    location: Location,
    max_wait: Duration,
) -> Result<BTreeMap<ShardId, ArchivedContent>, Unavailable> {
    let read =
        detached(move || Inventory::read(&Archive::open_with_timeout(&location, SURVEY_TIMEOUT)?));
    let inventory = match timeout(max_wait, read).await {
        Ok(read) => read.map_err(Unavailable::new)?,
        Err(_) => return Err(Unavailable::new(format!("no answer within {max_wait:?}"))),
    };

    let describe = |ShardSummary { shard, generation, end, .. }| {
        let end = DurableMark { epoch: end.epoch, lsn: Lsn(end.lsn) };
        let point = inventory.latest_time_of(shard)?;
        let layout = inventory.layout_at(point).map(Layout::fingerprint);
        Some((ShardId(shard), ArchivedContent { generation, end, point, layout }))
    };
    Ok(inventory.shards().filter_map(describe).collect())
}

/// Refuses the agents of a copied machine, whose backup lists the hosts of its original.
async fn check_not_copies(client: &AdminClient, hosts: &[Host]) -> Result<(), Error> {
    let describe = |host: &Host| {
        let agent = agent_of(&client.cluster.for_cluster(ClusterId::default()), host);
        let name = host.name.clone();
        async move {
            let request = MachineRequest::Describe { resolve: None };
            let report = ask_machine(&agent, &request, PROBE_TIMEOUT).await.ok()?;
            Some(format!("the agent of {name}: {}", report.quarantine_reason?))
        }
    };

    let asked: tokio::task::JoinSet<_> = hosts.iter().map(describe).collect();
    match asked.join_all().await.into_iter().flatten().next() {
        Some(reason) => Err(Error::refused(reason)),
        None => Ok(()),
    }
}

/// Asks all agents at once. Before the cluster is known, each one answers for whichever it has.
async fn ask_agents(
    client: &AdminClient,
    cluster: Option<ClusterId>,
    hosts: Vec<Host>,
    request: &AgentRequest,
) -> Vec<Result<AgentResponse, Unavailable>> {
    let is_fence = matches!(request, AgentRequest::Fence(_));
    let max_wait = match request {
        AgentRequest::Inspect | AgentRequest::ReadVoter => SURVEY_TIMEOUT,
        _ if is_fence => FENCE_TIMEOUT,
        _ => client.timeouts.stall(),
    };
    let _progress = WaitProgress::new("stopping the survivors", is_fence && !client.json);

    let ask = |host: &Host| {
        let agent = agent_of(&client.cluster.for_cluster(cluster.unwrap_or_default()), host);
        let request = request.clone();
        tokio::spawn(async move { ask_agent(&agent, &request, max_wait).await })
    };

    let mut answers = Vec::new();
    for asked in hosts.iter().map(ask).collect::<Vec<_>>() {
        answers.push(match asked.await {
            Ok(answer) => answer.map_err(|error| Unavailable::new(error.cause())),
            Err(error) => Err(Unavailable::new(error)),
        });
    }
    answers
}

fn unfinished(cause: impl std::fmt::Display) -> Error {
    Error::Partial(format!("{cause}; the cluster may be down until this command has succeeded"))
}

/// The coordinator of the new generation.
struct NewCoordinator<'a> {
    client: &'a AdminClient,
    generation: RpcClient,
    row: &'a Instance,
}

impl<'a> NewCoordinator<'a> {
    fn of(client: &'a AdminClient, plan: &'a ForcedRecoveryPlan) -> Self {
        let generation = client.cluster.for_cluster(plan.generation);
        Self { client, generation, row: &plan.coordinator }
    }

    async fn ask(&self, request: &Request) -> Result<Answer, outrigger_node::Error> {
        let addresses = self.row.addresses.join(",");
        ask_coordinator(&self.generation, &addresses, request, self.client.timeouts.response())
            .await
    }

    /// Gives it its catalog as soon as it serves.
    async fn restore(
        &self,
        request: &Request,
        outcome: &ForcedRecoveryOutcome,
    ) -> Result<(), Error> {
        let _progress = WaitProgress::new("waiting for the coordinator", !self.client.json);
        let until = Instant::now() + self.client.timeouts.stall();
        loop {
            // The answer to an earlier attempt may have been lost.
            let answer = match self.ask(&Request::State).await {
                Ok(Answer::State(state)) if state.run_state.is_running() => return Ok(()),
                Ok(_) => self.ask(request).await,
                Err(error) => Err(error),
            };

            match answer {
                Ok(Answer::Done { .. }) => return Ok(()),
                Ok(answer) => return Err(unfinished(answer_error(answer))),
                Err(error) if Instant::now() >= until => {
                    let reason = self.exit_reason(outcome).await;
                    return Err(unfinished(reason.unwrap_or_else(|| error.to_string())));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn exit_reason(&self, outcome: &ForcedRecoveryOutcome) -> Option<String> {
        let agent = agent_of(&self.generation, outcome.catalog.hosts.get(&self.row.host)?);
        let request = AgentRequest::Watch { known_revision: None };
        let Ok(AgentResponse::Status { instances, .. }) =
            ask_agent(&agent, &request, SURVEY_TIMEOUT).await
        else {
            return None;
        };

        let own = instances.into_iter().find(|status| status.instance == self.row.instance)?;
        let ProcessState::Exited { text, .. } = own.process else { return None };
        Some(format!("the coordinator on {} cannot start: {text}", self.row.host))
    }

    /// Waits until all contents serve, and prints the result.
    async fn report(
        &self,
        plan: &ForcedRecoveryPlan,
        outcome: &ForcedRecoveryOutcome,
    ) -> Result<Verdict, Error> {
        let progress = WaitProgress::new("waiting for the instances", !self.client.json);
        let state = self.await_service().await?;
        drop(progress);
        self.client.address.refresh(&state);

        let mut page = Page::default();
        let address = self.row.addresses.join(",");
        page.remark("done", format!("generation {} serves at {address}", plan.generation));
        for dbid in &outcome.diverged_replicas {
            let text = format!(
                "warning: dbid {dbid} has commits that the chosen log lacks; it stays out, and \
                 keeps its files"
            );
            page.remark("warnings", text);
        }

        if self.client.json {
            add_risks(&mut page, plan, "Contents that may have lost commits");
            add_refill(&mut page, plan);
        } else if !plan.empty_replicas.is_empty() {
            page.line("warning: contents have begun empty; refill them as the plan says");
        }
        if pairs(&state).iter().any(|pair| !pair.is_complete()) {
            page.remark(
                "next",
                "next: `outrigger state -e`, and `outrigger recover` for what is left",
            );
        }
        page.print(self.client.json)?;
        Ok(Verdict::good_if(outcome.diverged_replicas.is_empty()))
    }

    async fn await_service(&self) -> Result<ClusterState, Error> {
        let until = Instant::now() + self.client.timeouts.stall();
        loop {
            if let Ok(Answer::State(state)) = self.ask(&Request::State).await
                && data_pairs(&state).iter().all(|pair| pair.takes_writes())
            {
                return Ok(state);
            }

            if Instant::now() >= until {
                let text = "the generation has started, but not all contents serve yet; see \
                            `outrigger state -e`";
                return Err(Error::Partial(text.to_owned()));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

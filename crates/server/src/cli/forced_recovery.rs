//! `outrigger standby activate --lost`: the survivors of a cluster start a new generation.
//!
//! [`ClusterRecovery`] decides everything, without any I/O. This module carries out the actions
//! that it returns, and feeds the results back:
//!
//! 1. It asks the agents what they hold, and may read the archive. Nothing has changed so far.
//! 2. It shows the plan, and has the administrator confirm that the lost hosts are off.
//! 3. It carries the requests that fence the survivors and create the new coordinator.
//! 4. It gives that coordinator its catalog, and waits until every shard takes writes.
//!
//! Two administrators may force a recovery at the same time. The later generation wins, and the
//! other command says that it was overtaken.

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
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::admin_client::{AdminClient, answer_error};
use super::confirm::Confirm;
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
        let cause = "name at least one agent, or give the cluster file with --cluster";
        return Err(Error::option("--agent", cause));
    }
    check_not_copies(client, &options.agents).await?;

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let seed = u64::try_from(outrigger_node::internals::random()? >> 64).unwrap_or_default();
    let (mut recovery, mut action) = ClusterRecovery::begin(options, now, seed, Rules::all());
    let mut driver = Driver { client, confirm, confirmed_plan: None, survivors: Vec::new() };

    loop {
        let input = match action {
            ForcedRecoveryAction::AskAgents { hosts, request } => driver.ask(hosts, &request).await,
            ForcedRecoveryAction::ReadArchive(location) => ForcedRecoveryInput::Archive(
                read_archive(location, client.timeouts.response()).await,
            ),
            ForcedRecoveryAction::Confirm(plan) => driver.confirm_plan(plan)?,
            ForcedRecoveryAction::Restore { request, outcome } => {
                return driver.finish(&request, &outcome).await;
            }
        };

        action = match recovery.step(input) {
            Ok(action) => action,
            Err(error) => return driver.fail(error).await,
        };
    }
}

/// What the command remembers between the steps of the recovery.
struct Driver<'a> {
    client: &'a AdminClient,
    confirm: Confirm,
    /// No host is changed before there is one.
    confirmed_plan: Option<Box<ForcedRecoveryPlan>>,
    /// The hosts that were asked to fence their instances.
    survivors: Vec<Host>,
}

impl Driver<'_> {
    async fn ask(&mut self, hosts: Vec<Host>, request: &AgentRequest) -> ForcedRecoveryInput {
        if matches!(request, AgentRequest::Fence(_)) {
            self.survivors.clone_from(&hosts);
        }

        let cluster = self.confirmed_plan.as_ref().map(|plan| plan.generation.any_generation());
        ForcedRecoveryInput::Answers(ask_agents(self.client, cluster, hosts, request).await)
    }

    fn confirm_plan(
        &mut self,
        plan: Box<ForcedRecoveryPlan>,
    ) -> Result<ForcedRecoveryInput, Error> {
        let question = "Are the lost hosts off, and shall the others restart without them?";
        self.confirm.plan_for(&plan.name, &plan_page(&plan), self.client.json, question)?;
        self.confirmed_plan = Some(plan);
        Ok(ForcedRecoveryInput::Confirmed)
    }

    /// Gives the new coordinator its catalog, and waits until the generation serves.
    async fn finish(
        &self,
        request: &Request,
        outcome: &ForcedRecoveryOutcome,
    ) -> Result<Verdict, Error> {
        let Some(plan) = &self.confirmed_plan else { unreachable!("no plan was confirmed") };
        let coordinator = NewCoordinator::of(self.client, plan);
        let serve = async {
            coordinator.restore(request, outcome).await?;
            coordinator.report(plan, outcome).await
        };

        tokio::select! {
            result = serve => result,
            error = until_overtaken(self.client, plan, &self.survivors) => Err(error),
        }
    }

    /// Ends the command with an error that says whether the hosts may have been changed.
    async fn fail(&self, error: ClusterRecoveryError) -> Result<Verdict, Error> {
        // The administrator must see the loss before consenting to it with another option.
        if let ClusterRecoveryError::NeedsConsent(plan) = &error {
            let mut page = plan_page(plan);
            page.line(format!("this plan needs `{}`", plan.consent().unwrap_or_default()));
            self.confirm.show(&plan.name, &page, self.client.json)?;
        }

        let Some(plan) = &self.confirmed_plan else {
            return Err(Error::refused(format!("{error}; nothing was changed")));
        };
        check_not_overtaken(self.client, plan, &self.survivors).await?;
        Err(unfinished(error))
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

    Ok(inventory.shards().filter_map(|shard| archived_content(&inventory, shard)).collect())
}

/// Describes how far the archive has a shard; `None` if no moment of it can be restored.
fn archived_content(
    inventory: &Inventory,
    ShardSummary { shard, generation, end, .. }: ShardSummary,
) -> Option<(ShardId, ArchivedContent)> {
    let end = DurableMark { epoch: end.epoch, lsn: Lsn(end.lsn) };
    let point = inventory.latest_time_of(shard)?;
    let layout = inventory.layout_at(point).map(Layout::fingerprint);
    Some((ShardId(shard), ArchivedContent { generation, end, point, layout }))
}

/// Refuses the agents of a copied machine, whose backup lists the hosts of its original.
async fn check_not_copies(client: &AdminClient, hosts: &[Host]) -> Result<(), Error> {
    let mut asked = JoinSet::new();
    for host in hosts {
        let agent = agent_of(&client.cluster.for_cluster(ClusterId::default()), host);
        let name = host.name.clone();
        asked.spawn(async move {
            let request = MachineRequest::Describe { resolve: None };
            let report = ask_machine(&agent, &request, PROBE_TIMEOUT).await.ok()?;
            Some(format!("the agent of {name}: {}", report.quarantine_reason?))
        });
    }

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

    let mut tasks = Vec::new();
    for host in &hosts {
        let agent = agent_of(&client.cluster.for_cluster(cluster.unwrap_or_default()), host);
        let request = request.clone();
        tasks.push(tokio::spawn(async move { ask_agent(&agent, &request, max_wait).await }));
    }

    // The answers must be in the order of the hosts.
    let mut answers = Vec::new();
    for asked in tasks {
        answers.push(match asked.await {
            Ok(answer) => answer.map_err(|error| Unavailable::new(error.cause())),
            Err(error) => Err(Unavailable::new(error)),
        });
    }
    answers
}

/// Returns the error for a failure after the survivors may have been stopped.
fn unfinished(cause: impl std::fmt::Display) -> Error {
    Error::Partial(format!("{cause}; the cluster may be down until this command has succeeded"))
}

/// The coordinator of the new generation.
struct NewCoordinator<'a> {
    client: &'a AdminClient,
    /// Talks only to processes of the new generation.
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

    /// Sends the catalog to the coordinator, as soon as that answers.
    async fn restore(
        &self,
        request: &Request,
        outcome: &ForcedRecoveryOutcome,
    ) -> Result<(), Error> {
        let _progress = WaitProgress::new("waiting for the coordinator", !self.client.json);
        let deadline = Instant::now() + self.client.timeouts.stall();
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
                Err(error) if Instant::now() >= deadline => {
                    let reason = self.exit_reason(outcome).await;
                    return Err(unfinished(reason.unwrap_or_else(|| error.to_string())));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Asks the agent why the coordinator has exited, which says more than a refused connection.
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
                "warning: dbid {dbid} has commits that the chosen log lacks; it stays excluded, \
                 and keeps its files"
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
                "next: `outrigger state -e`, and `outrigger recover` for the replicas that are \
                 still down",
            );
        }
        page.print(self.client.json)?;
        Ok(Verdict::good_if(outcome.diverged_replicas.is_empty()))
    }

    async fn await_service(&self) -> Result<ClusterState, Error> {
        let deadline = Instant::now() + self.client.timeouts.stall();
        loop {
            if let Ok(Answer::State(state)) = self.ask(&Request::State).await
                && data_pairs(&state).iter().all(|pair| pair.takes_writes())
            {
                return Ok(state);
            }

            if Instant::now() >= deadline {
                let text = "the generation has started, but not all contents serve yet; see \
                            `outrigger state -e`";
                return Err(Error::partial(text));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

//! `outrigger start`, `outrigger stop` and `outrigger restart`.
//!
//! Each is an operation of the coordinator. Only the agents can start a coordinator that is
//! stopped, or tell that it has exited, so the commands ask them for that.

use std::time::Duration;

use clap::Args;
use outrigger_cluster::internals::admin::{
    ClusterState, InstanceState, OperationId, Outcome, Task,
};
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, DesiredState, Host, InstanceStatus, ProcessState,
};
use outrigger_node::ErrorKind;
use outrigger_wal::InstanceId;
use tokio::time::{Instant, sleep, timeout};

use super::admin_client::AdminClient;
use super::confirm::Confirm;
use super::hosts::{ask_host, check_same_cluster, instruct_host};
use super::operations::{Follow, submit};
use super::page::Page;
use super::readdress::{Machines, readdress};
use super::state::archive::verification_warning;
use super::state::findings;
use super::state::replicas::{CATALOG, ReplicaEntry, pairs};
use crate::launcher::host_survey::{EXITED_PROCESS_TIMEOUT, HostSurvey};
use crate::output::print_error;
use crate::wait_progress::WaitProgress;
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct Start {
    /// End the maintenance of this host: recover its instances, and restore their preferred roles
    #[arg(long, value_name = "HOST", conflicts_with_all = ["readdress", "new_id"])]
    host: Option<String>,
    /// First change the hosts' addresses to those in the cluster file; this stops all instances
    #[arg(long)]
    readdress: bool,
    /// Like --readdress, for copies of a cluster's machines: they become a cluster with its own id
    /// and without an archive
    #[arg(long, conflicts_with = "readdress")]
    new_id: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

#[derive(Debug, Args)]
pub(super) struct Stop {
    /// Stop only this host, for maintenance; its primaries and a coordinator switch over first
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

#[derive(Debug, Args)]
pub(super) struct Restart {
    /// Restart only the instances of this content (shard), one at a time, while the cluster serves
    #[arg(long = "content", value_name = "N", allow_negative_numbers = true)]
    shard: Option<i32>,
    /// Restart only the instances of this host, one at a time, while the cluster serves
    #[arg(long, value_name = "HOST", conflicts_with = "shard")]
    host: Option<String>,
    #[command(flatten)]
    follow: Follow,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl Start {
    pub(super) async fn run(mut self) -> Result<Verdict, Error> {
        if self.readdress || self.new_id {
            let machines = if self.new_id { Machines::Copied } else { Machines::Moved };
            let hosts = self.client.address.hosts_of_file()?;
            readdress(&mut self.client, self.confirm, hosts, machines).await?;
        }

        match &self.host {
            Some(host) => self.start_host(host).await,
            None => self.start_cluster().await,
        }
    }

    async fn start_host(&self, host: &str) -> Result<Verdict, Error> {
        let client = &self.client;
        let task = client.check(Task::StartHost(host.to_owned())).await?;
        let plan = format!("recover the instances of {host}, and restore their roles");
        self.confirm.dry_run.stop(client, [plan]).await?;
        check_same_cluster(client, &client.state().await?, &client.address.agents()).await?;

        let report = Follow::default().run(client, task).await?;
        report.print(client, &format!("host {host} is back in service"))
    }

    /// Has the agents start the coordinator, unless one answers already.
    async fn ensure_coordinator(&self, hosts: &[Host]) -> Result<(), Error> {
        let client = &self.client;
        let plan = ["start the cluster".to_owned()];
        let unreachable = match client.state().await {
            Ok(state) => {
                self.confirm.dry_run.stop(client, plan).await?;
                return check_same_cluster(client, &state, hosts).await;
            }
            Err(error) => error,
        };

        // ORDER: a dry run shows the warnings and refusals of this check too.
        let safe_hosts = hosts_to_start(client, hosts).await?;
        self.confirm.dry_run.stop(client, plan).await?;
        if hosts.is_empty() {
            return Err(no_coordinator_error(&unreachable));
        }
        start_coordinators(client, &safe_hosts).await
    }

    async fn start_cluster(&self) -> Result<Verdict, Error> {
        let client = &self.client;
        let hosts = client.address.agents();
        self.ensure_coordinator(&hosts).await?;

        let operation = submit_start(client, &hosts).await?;
        let mut report = Follow::default().follow(client, operation).await?;
        if report.operation.outcome == Some(Outcome::Failed) {
            return Err(Error::refused(report.operation.failures.join("; ")));
        }

        // A replica that was excluded before is still excluded, which does not fail the start.
        let diagnostics = client.diagnostics().await.unwrap_or_default();
        if findings::add(&mut report.page, &client.state().await?, &diagnostics) {
            report.page.remark("warnings", "warning: these problems remain");
        }
        report.print(client, "the cluster is up")
    }
}

/// Leaves out a host that another one is known to have replaced, and warns if that is unknown.
async fn hosts_to_start(client: &AdminClient, named: &[Host]) -> Result<Vec<Host>, Error> {
    let survey = HostSurvey::ask(&client.cluster, named.to_vec()).await;
    if let Some(risk) = survey.lone_start_risk() {
        print_error(format_args!("warning: {risk}"));
    }

    let mut hosts = named.to_vec();
    for replaced in survey.all_hosts().filter(|host| survey.must_keep_waiting(host)) {
        hosts.retain(|host| host.agent_addresses != replaced.agent_addresses);
        if hosts.is_empty() {
            return Err(Error::refused(format!(
                "{} was named as lost, and another host has taken over; see `outrigger state -e`",
                replaced.name
            )));
        }
    }
    Ok(hosts)
}

/// Returns the coordinators and standbys on a host.
async fn coordinators_on(client: &AdminClient, host: &Host) -> Result<Vec<InstanceStatus>, Error> {
    let answer = ask_host(client, host, &AgentRequest::Watch { known_revision: None }).await?;
    let AgentResponse::Status { mut instances, .. } = answer else {
        return Err(Error::refused(format!("the agent of {} sent no status", host.name)));
    };
    instances
        .retain(|instance| instance.shard == CATALOG && instance.process != ProcessState::Removed);
    Ok(instances)
}

const fn runs(process: &ProcessState) -> bool {
    matches!(process, ProcessState::Running { .. } | ProcessState::Starting)
}

/// Starts all coordinators and standbys on these hosts. An unreachable host causes only a warning
/// if another one has an instance, because that may be all that is left.
async fn start_coordinators(client: &AdminClient, hosts: &[Host]) -> Result<(), Error> {
    let mut result = Err(Error::refused(
        "none of these agents has a coordinator on its host; name the agent of the coordinator's \
         host",
    ));

    for host in hosts {
        match start_coordinators_on(client, host).await {
            Ok(0) => {}
            Ok(_) => result = Ok(()),
            Err(error) => {
                print_error(format_args!("warning: {error}"));
                result = result.or(Err(error));
            }
        }
    }

    result
}

/// Starts the coordinators and standbys of a host that do not run. Returns how many the host has.
async fn start_coordinators_on(client: &AdminClient, host: &Host) -> Result<usize, Error> {
    let found = coordinators_on(client, host).await?;
    for instance in found.iter().filter(|instance| !runs(&instance.process)) {
        let start = AgentRequest::SetRunning { dbid: instance.dbid, up: true };
        instruct_host(client, host, &start).await?;
    }
    Ok(found.len())
}

/// Submits the start as soon as a coordinator answers. If none does, the agents tell why.
async fn submit_start(client: &AdminClient, hosts: &[Host]) -> Result<Option<OperationId>, Error> {
    let _progress = WaitProgress::new("waiting for the coordinator", !client.json);
    let begun = Instant::now();
    let limit = client.timeouts.stall();
    loop {
        let error = match submit(client, Task::Start).await {
            Err(Error::Library(error)) if error.kind() == ErrorKind::Unreachable => error.into(),
            answered => return answered,
        };

        // A coordinator that keeps exiting is not worth the whole time limit.
        if begun.elapsed() >= limit.min(EXITED_PROCESS_TIMEOUT) {
            let survey = HostSurvey::ask(&client.cluster, hosts.to_vec()).await;
            if survey.has_coordinator_exited() || begun.elapsed() >= limit {
                return Err(survey.diagnosis().map_or(error, Error::NoCoordinator));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn no_coordinator_error(error: &Error) -> Error {
    let cause = match error {
        Error::Library(error) => error.cause().to_owned(),
        error => error.to_string(),
    };
    Error::NoCoordinator(format!(
        "{cause}; to start it, name the agent of its host with --agent HOST:PORT, or the cluster \
         file with --cluster FILE.toml"
    ))
}

impl Stop {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let mut plan = Page::default();
        let Some(host) = self.host else {
            plan.line("plan: stop the primaries, then the mirrors, standby and coordinator");
            self.confirm.plan(&plan, client, "Stop?").await?;
            return stop_cluster(client).await;
        };

        let task = client.check(Task::StopHost(host.clone())).await?;
        plan.line(format!(
            "plan: move the primaries and the coordinator away from {host}, if it has them, \
             and stop its instances"
        ));
        self.confirm.plan(&plan, client, "Stop?").await?;

        let done = format!(
            "the instances of {host} are stopped; `outrigger start --host {host}` brings them \
             back"
        );
        Follow::default().run(client, task).await?.print(client, &done)
    }
}

async fn stop_cluster(client: &AdminClient) -> Result<Verdict, Error> {
    let before = client.state().await?;
    // The archive's report only adds a warning, so its absence must not prevent the stop.
    let archive = super::backup::settings::report(client).await.unwrap_or_default();
    let id = submit(client, Task::Stop).await?;

    // The coordinator exits with the outcome, which the command may therefore never hear.
    let mut exit = std::pin::pin!(coordinators_exit(client, &before));
    tokio::select! {
        is_confirmed = &mut exit => if !is_confirmed {
            let text = "the stop is recorded, but neither the coordinator nor its agent answers, \
                        so instances may still run; the next coordinator completes the stop";
            return Err(Error::partial(text));
        },
        report = Follow::default().follow(client, id) => {
            let report = report?;
            if report.operation.outcome != Some(Outcome::Done) {
                return report.print(client, "");
            }
            let text = "the coordinator or its standby still runs; repeat `outrigger stop`";
            let exit = timeout(client.timeouts.stall(), exit).await;
            exit.map_err(|_| Error::partial(text))?;
        }
    }

    // With the coordinator gone, only the agents can tell what has really stopped.
    let hosts = before.hosts.iter().map(|member| member.host.clone()).collect();
    let survey = HostSurvey::ask_within(&client.cluster, hosts, client.timeouts.response()).await;

    let mut warnings = Vec::new();
    for name in instances_left(&before, &survey) {
        warnings.push(format!(
            "{name} may still run without an agent; start its agent, then stop the agent with \
             SIGTERM"
        ));
    }
    for lack in survey.unarchived().into_iter().chain(verification_warning(&archive)) {
        warnings.push(format!("{lack}; see `state -e` after `outrigger start`"));
    }
    client.print_outcome("the cluster is stopped", &warnings)
}

/// Waits until no coordinator answers, and no agent that can be reached runs one. Returns whether
/// the coordinator's agent has confirmed an orderly exit.
async fn coordinators_exit(client: &AdminClient, state: &ClusterState) -> bool {
    let acting =
        state.shards.iter().find(|shard| shard.shard == CATALOG).map(|shard| shard.primary);

    let mut is_confirmed = false;
    for host in reachable_catalog_hosts(state) {
        while let Ok(found) = coordinators_on(client, host).await {
            if found.iter().all(|instance| has_exited(instance, acting)) {
                is_confirmed |= found.iter().any(|instance| Some(instance.instance) == acting);
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    while !is_confirmed && client.state().await.is_ok() {
        sleep(POLL_INTERVAL).await;
    }
    is_confirmed
}

/// Returns the hosts of the coordinator and the standby, as far as their agents are connected.
fn reachable_catalog_hosts(state: &ClusterState) -> impl Iterator<Item = &Host> {
    let connected = state.hosts.iter().filter(|member| member.agent_connected);
    connected.map(|member| &member.host).filter(|host| {
        let mut rows = state.instances.iter().map(|instance| &instance.row);
        rows.any(|row| row.shard == CATALOG && row.host == host.name)
    })
}

/// Only an orderly exit counts for the `acting` coordinator, because its agent restarts one that
/// has crashed. For a standby it suffices that it does not run.
fn has_exited(instance: &InstanceStatus, acting: Option<InstanceId>) -> bool {
    if Some(instance.instance) == acting {
        instance.process == ProcessState::Stopped
    } else {
        !runs(&instance.process)
    }
}

/// Returns the segments and the standby that answered `before`, unless they are reported stopped.
fn instances_left(before: &ClusterState, survey: &HostSurvey) -> Vec<String> {
    let pairs = pairs(before);
    let replicas =
        pairs.iter().flat_map(|pair| &pair.replicas).filter(|replica| replica.is_alive());
    let replicas = replicas.filter(|replica| replica.shard != CATALOG || !replica.is_primary());
    let stopped = survey.instances().filter(|instance| !runs(&instance.process));
    let stopped = Vec::from_iter(stopped.map(|instance| instance.spec.instance));
    replicas.filter(|replica| !stopped.contains(&replica.id())).map(ReplicaEntry::label).collect()
}

impl Restart {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let state = client.state().await?;
        check_same_cluster(client, &state, &client.address.agents()).await?;

        match (self.shard, &self.host) {
            (Some(shard), _) => self.restart_in_turn(&state, &format!("content {shard}")).await,
            (None, Some(host)) => self.restart_in_turn(&state, &format!("host {host}")).await,
            (None, None) => self.restart_cluster().await,
        }
    }

    async fn restart_cluster(&self) -> Result<Verdict, Error> {
        let client = &self.client;
        let mut plan = Page::default();
        plan.line("plan: stop everything cleanly and start it again");
        self.confirm.plan(&plan, client, "Restart?").await?;
        self.follow.run(client, Task::Restart).await?.print(client, "the cluster is up")
    }

    /// Restarts the instances of the shard or host that `name` describes, one at a time.
    async fn restart_in_turn(&self, state: &ClusterState, name: &str) -> Result<Verdict, Error> {
        let client = &self.client;
        let mut plan = Page::default();
        let mut selected = Vec::new();
        for InstanceState { dbid, row, .. } in &state.instances {
            let is_named = self.shard == Some(row.shard.0) || self.host.as_ref() == Some(&row.host);
            if is_named && row.desired_state != DesiredState::Removed {
                let shard = row.shard;
                let host = &row.host;
                plan.line(format!("plan: restart dbid {dbid} of content {shard} on {host}"));
                selected.push(row.instance);
            }
        }

        if selected.is_empty() {
            return Err(Error::refused(format!(
                "{name} has no instance; see `outrigger state -c`"
            )));
        }

        let done = format!("{name}: {} instances were restarted", selected.len());
        let task = client.check(Task::RollingRestart(selected)).await?;
        self.confirm.plan(&plan, client, "Restart?").await?;
        self.follow.run(client, task).await?.print(client, &done)
    }
}

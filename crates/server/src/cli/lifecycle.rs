//! `outrigger start`, `outrigger stop` and `outrigger restart`.
//!
//! A stopped coordinator or standby is started by the agent of its host; then the coordinator
//! starts the other instances. A refusal is printed with its reason (exit code 2). An interrupted
//! command resumes when it is run again.

use std::time::Duration;

use clap::Args;
use outrigger_cluster::admin::{Answer, ClusterState, Request};
use outrigger_cluster::agent::{AgentRequest, AgentResponse, ProcessState};
use outrigger_cluster::catalog::tables::{self, ClusterRunState, Dbid};
use outrigger_node::process;
use outrigger_replica::config::{Denial, DenialReason};
use tokio::time::{Instant, sleep};

use super::admin_client::{AdminClient, Confirm, answer_error};
use super::hosts::{ask_host, check_same_cluster};
use super::page::Page;
use super::readdress::{Machines, readdress};
use super::rolling_restart::restart;
use super::state::replicas::{CATALOG, ReplicaEntry, data_pairs, pairs};
use super::state::{findings, problems};
use crate::launcher::archive;
use crate::launcher::host_survey::{EXITED_PROCESS_TIMEOUT, HostSurvey};
use crate::output::print_error;
use crate::wait_progress::WaitProgress;
use crate::{Error, Verdict};

/// Time between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a start waits for the standby and the first heartbeats, once all contents are served.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct Start {
    /// Give the hosts the addresses in the cluster file first; whatever runs is stopped for that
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
    /// Stop only the instances of this host; its primaries are switched over to their mirrors first
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

#[derive(Debug, Args)]
pub(super) struct Restart {
    /// Restart only the instances of this content, one at a time, while the cluster serves
    #[arg(long = "content", value_name = "N", allow_negative_numbers = true)]
    shard: Option<i32>,
    /// Restart only the instances of this host, one at a time, while the cluster serves
    #[arg(long, value_name = "HOST", conflicts_with = "shard")]
    host: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

/// Returns the coordinator and standby instances on a host, and whether each of them runs.
async fn catalog_instances(
    client: &AdminClient,
    host: &tables::Host,
) -> Result<Vec<(Dbid, bool)>, Error> {
    match ask_host(client, host, &AgentRequest::Watch { known_generation: 0 }).await? {
        AgentResponse::Status { instances, .. } => {
            let catalogs = instances
                .iter()
                .filter(|seen| seen.shard == CATALOG && seen.process != ProcessState::Removed);
            let runs = |process: &ProcessState| {
                matches!(process, ProcessState::Running { .. } | ProcessState::Starting)
            };
            Ok(catalogs.map(|seen| (seen.dbid, runs(&seen.process))).collect())
        }
        _ => Err(Error::refused(format!(
            "the agent of host {} sent an unexpected answer; \
                                               is it of another release?",
            host.name
        ))),
    }
}

async fn set_running(
    client: &AdminClient,
    host: &tables::Host,
    dbid: Dbid,
    up: bool,
) -> Result<(), Error> {
    ask_host(client, host, &AgentRequest::SetRunning { dbid, up }).await.map(|_| ())
}

/// Starts all coordinators and standbys on these hosts. An unreachable host causes only a warning
/// if another one has an instance, because that may be all that is left.
async fn start_coordinators(client: &AdminClient, hosts: &[tables::Host]) -> Result<(), Error> {
    let mut begun = 0_usize;
    let mut failed = None;
    for host in hosts {
        let found = async {
            let mut runs = 0;
            for (dbid, running) in catalog_instances(client, host).await? {
                if !running {
                    set_running(client, host, dbid, true).await?;
                }
                runs += 1;
            }
            Ok::<usize, Error>(runs)
        };
        match found.await {
            Ok(runs) => begun += runs,
            Err(error) => {
                print_error(format_args!("warning: {error}"));
                failed = Some(error);
            }
        }
    }
    match (begun, failed) {
        (0, Some(error)) => Err(error),
        (0, None) => Err(Error::refused(
            "none of these agents has a coordinator on its host; name the agent of the \
                   coordinator's host",
        )),
        _ => wait_for_coordinator(client, hosts).await,
    }
}

/// Waits until a coordinator answers. If none does, the agents tell why.
async fn wait_for_coordinator(client: &AdminClient, hosts: &[tables::Host]) -> Result<(), Error> {
    let progress = WaitProgress::new("waiting for the coordinator", !client.json);
    let (begun, limit) = (Instant::now(), client.timeouts.stall());
    let state = loop {
        let error = match client.state().await {
            Ok(state) => break state,
            Err(error) => error,
        };
        if begun.elapsed() >= limit.min(EXITED_PROCESS_TIMEOUT) {
            let survey = HostSurvey::ask(&client.cluster, hosts.to_vec()).await;
            if survey.has_coordinator_exited() || begun.elapsed() >= limit {
                return Err(survey.diagnosis().map_or(error, Error::NoCoordinator));
            }
        }
        sleep(POLL_INTERVAL).await;
    };
    drop(progress);
    let catalog = pairs(&state).into_iter().find(|pair| pair.shard == CATALOG);
    match catalog.as_ref().and_then(|pair| pair.primary()).filter(|_| !client.json) {
        Some(own) => client.print_done(&format!("the coordinator has started on {}", own.host())),
        None => Ok(()),
    }
}

impl Start {
    pub(super) fn run(mut self) -> Result<Verdict, Error> {
        if self.readdress || self.new_id {
            let machines = if self.new_id { Machines::Copied } else { Machines::Moved };
            let hosts = self.client.address.hosts_of_file()?;
            process::runtime()?.block_on(readdress(
                &mut self.client,
                self.confirm,
                hosts,
                machines,
            ))?;
        }
        process::runtime()?.block_on(async {
            self.confirm.dry_run.stop(&self.client, Request::Start.change()).await?;
            start(&self.client).await
        })
    }
}

async fn start(client: &AdminClient) -> Result<Verdict, Error> {
    let hosts = client.address.agents();
    match client.state().await {
        Ok(state) => check_same_cluster(client, &state, &hosts).await?,
        Err(error) if hosts.is_empty() => return Err(no_coordinator_error(&error)),
        Err(_) => start_coordinators(client, &hosts).await?,
    }
    bring_up(client).await
}

/// Starts all other instances, once a coordinator runs or is about to.
async fn bring_up(client: &AdminClient) -> Result<Verdict, Error> {
    let text = ask_to_start(client).await?;
    if !client.json {
        client.print_done(&text)?;
    }
    let state = client.state().await?;
    start_standby(client, &state).await;
    let (page, wrong) = wait_until_up(client).await?;
    page.print(client.json)?;
    Ok(Verdict::good_if(!wrong))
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

/// Repeats the request while the coordinator is starting or has not reached its agents yet.
async fn ask_to_start(client: &AdminClient) -> Result<String, Error> {
    let until = Instant::now() + client.timeouts.stall();
    loop {
        let last = match client.ask(&Request::Start).await {
            Ok(Answer::Done { text }) => return Ok(text),
            // A coordinator that was just started needs a moment to reach its agents.
            Ok(Answer::Denied(Denial { reason: DenialReason::NotReady, text })) => {
                Error::refused(text)
            }
            Ok(answer) => return Err(answer_error(answer)),
            Err(error) => error,
        };
        if Instant::now() >= until {
            return Err(last);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Has the standby started by its agent. A failure is only a warning: the cluster works without,
/// and `state` shows it.
async fn start_standby(client: &AdminClient, state: &ClusterState) {
    let catalog = pairs(state).into_iter().find(|pair| pair.shard == CATALOG);
    for replica in
        catalog.iter().flat_map(|pair| pair.mirrors()).filter(|replica| !replica.is_being_removed())
    {
        let host = state.hosts.iter().find(|at| at.host.name == replica.host());
        let Some((host, dbid)) = host.zip(replica.dbid()) else { continue };
        let begun = async {
            let found = catalog_instances(client, &host.host).await?;
            if found.contains(&(dbid, false)) {
                set_running(client, &host.host, dbid, true).await?;
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = begun.await {
            print_error(format_args!("warning: the standby could not be started: {error}"));
        }
    }
}

/// Waits until every shard is served and all in-sync replicas run. Returns the problems if there is
/// no more progress.
async fn wait_until_up(client: &AdminClient) -> Result<(Page, bool), Error> {
    let stall_limit = client.timeouts.stall();
    let mut changed = Instant::now();
    let mut before = Vec::new();
    let mut served_since = None;
    let progress = WaitProgress::new("waiting for the instances", !client.json);
    loop {
        let state = client.state().await;
        let mut limit = stall_limit;
        if let Ok(state) = &state {
            let missing = instances_not_up(state);
            let pairs = data_pairs(state);
            let replicas = pairs.iter().flat_map(|pair| &pair.replicas);
            let wanted =
                replicas.filter(|replica| replica.in_sync() && !replica.is_being_removed());
            let total = wanted.clone().count();
            progress.set(total - missing.len(), total, "instances are up");
            let has_ended =
                |at: &ReplicaEntry<'_>| matches!(at.process(), Some(ProcessState::Exited { .. }));
            if !missing.is_empty() && wanted.filter(|at| !at.is_alive()).all(has_ended) {
                limit = limit.min(EXITED_PROCESS_TIMEOUT);
            }
            let is_served = pairs.iter().all(|pair| pair.is_usable());
            if missing.is_empty() && is_served && state.run_state == ClusterRunState::Running {
                let has_problems = problems::has_problems(state);
                let may_settle = pairs.iter().all(|pair| {
                    !pair.roles_are_switched() && pair.replicas.iter().all(ReplicaEntry::in_sync)
                });
                if has_problems
                    && may_settle
                    && served_since.get_or_insert_with(Instant::now).elapsed() < SETTLE_TIMEOUT
                {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                // A replica that was excluded before is still excluded: a warning, not a failed
                // start.
                let mut page = Page::default();
                page.remark("notes", "the cluster is up");
                if has_problems {
                    page.remark(
                        "warnings",
                        "warning: every content is served, but problems remain",
                    );
                    findings::add(
                        &mut page,
                        state,
                        &client.diagnostics().await.unwrap_or_default(),
                        None,
                    );
                }
                return Ok((page, false));
            }
            if missing != before {
                before = missing;
                changed = Instant::now();
            }
        }
        if changed.elapsed() >= limit {
            let state = state?;
            let mut page = problems::page(&state, Vec::new()).0;
            findings::add(&mut page, &state, &client.diagnostics().await.unwrap_or_default(), None);
            let failed = if before.is_empty() {
                "not every content is served".to_owned()
            } else {
                format!("not running: {}", before.join(", "))
            };
            page.rule().remark("failed", failed);
            return Ok((page, true));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the names of the in-sync replicas that do not run.
fn instances_not_up(state: &ClusterState) -> Vec<String> {
    let pairs = data_pairs(state);
    let replicas = pairs.iter().flat_map(|pair| &pair.replicas);
    let should = |replica: &&ReplicaEntry<'_>| replica.in_sync() && !replica.is_being_removed();
    replicas.filter(should).filter(|replica| !replica.is_alive()).map(ReplicaEntry::name).collect()
}

/// Returns the names of the replicas that still run.
fn running_instances(state: &ClusterState, host: Option<&str>) -> Vec<String> {
    let pairs = data_pairs(state);
    let replicas = pairs.iter().flat_map(|pair| &pair.replicas);
    let here = |replica: &&ReplicaEntry<'_>| host.is_none_or(|host| host == replica.host());
    let runs = |replica: &&ReplicaEntry<'_>| {
        matches!(replica.process(), Some(ProcessState::Running { .. } | ProcessState::Starting))
    };
    replicas.filter(here).filter(runs).map(ReplicaEntry::name).collect()
}

/// Returns the replicas that answer, but have no agent that could stop them.
fn instances_without_agent(state: &ClusterState) -> Vec<String> {
    let pairs = data_pairs(state);
    let replicas = pairs.iter().flat_map(|pair| &pair.replicas).filter(|at| at.is_alive());
    let is_silent =
        |name: &str| state.hosts.iter().any(|at| at.host.name == name && !at.agent_connected);
    replicas.filter(|at| is_silent(at.host())).map(ReplicaEntry::label).collect()
}

impl Stop {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        process::runtime()?.block_on(async {
            let what = match &self.host {
                Some(host) => {
                    format!("plan: switch over the primaries of {host}, then stop its instances")
                }
                None => {
                    "plan: stop the primaries, then the mirrors, standby and coordinator".to_owned()
                }
            };
            let mut plan = Page::default();
            plan.line(what);
            self.confirm.plan(&plan, &self.client, "Stop?").await?;
            stop(&self.client, self.host.as_deref()).await
        })
    }
}

async fn stop(client: &AdminClient, host: Option<&str>) -> Result<Verdict, Error> {
    let before = client.state().await?;
    let text = client.execute(&Request::Stop { host: host.map(str::to_owned) }).await?;
    if !client.json {
        client.print_done(&text)?;
    }
    let unattended = if host.is_none() { instances_without_agent(&before) } else { Vec::new() };
    if !unattended.is_empty() {
        print_error(format_args!(
            "warning: {} cannot be stopped without an agent; start the agent there, and end it \
             with SIGTERM",
            unattended.join(", ")
        ));
    }
    let left = wait_until_down(client, host).await?;
    if !left.is_empty() {
        return Err(Error::Partial(format!(
            "still running: {}; see `outrigger state`",
            left.join(", ")
        )));
    }
    if host.is_none() {
        stop_coordinators(client, &before).await?;
    }
    client.print_done(match host {
        Some(_) => "the instances of the host are stopped",
        None if unattended.is_empty() => "the cluster is stopped",
        None => "the cluster is stopped, except on hosts without an agent",
    })?;
    Ok(if host.is_none() {
        archive::check_complete(&client.cluster, &before).await
    } else {
        Verdict::Good
    })
}

/// Waits until nothing runs any more. Returns what still runs if there is no more progress.
async fn wait_until_down(client: &AdminClient, host: Option<&str>) -> Result<Vec<String>, Error> {
    let stall_limit = client.timeouts.stall();
    let mut changed = Instant::now();
    let mut before = None;
    loop {
        match client.state().await {
            Ok(state) => {
                let left = running_instances(&state, host);
                if left.is_empty() {
                    return Ok(left);
                }
                if before.as_ref() != Some(&left) {
                    before = Some(left);
                    changed = Instant::now();
                }
            }
            // The coordinator exits by itself when everything else has stopped; its agent then
            // confirms it.
            Err(_) if host.is_none() => return Ok(Vec::new()),
            Err(error) => return Err(error),
        }
        if changed.elapsed() >= stall_limit {
            return Ok(before.unwrap_or_default());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until standby and coordinator have exited, and has their agents stop them if they do not
/// end by themselves.
async fn stop_coordinators(client: &AdminClient, state: &ClusterState) -> Result<(), Error> {
    let catalog = pairs(state).into_iter().find(|pair| pair.shard == CATALOG);
    let mut replicas: Vec<_> = catalog.iter().flat_map(|pair| &pair.replicas).collect();
    // ORDER: the standby comes first, or the coordinator would go on without it.
    replicas.sort_by_key(|replica| replica.is_primary());
    for replica in replicas {
        let host = state.hosts.iter().find(|at| at.host.name == replica.host());
        let Some((host, dbid)) = host.zip(replica.dbid()) else { continue };
        let asked = Instant::now();
        let mut has_warned = false;
        loop {
            match catalog_instances(client, &host.host).await {
                Ok(found) if !found.contains(&(dbid, true)) => break,
                // Instances on a lost host ended with it, or the next start finds them.
                Err(error) => {
                    print_error(format_args!("warning: {error}"));
                    break;
                }
                Ok(_) if asked.elapsed() >= client.timeouts.stall() => {
                    return Err(Error::Partial(format!(
                        "dbid {dbid} did not stop; see `outrigger \
                                                       state`"
                    )));
                }
                Ok(_) if !has_warned && asked.elapsed() >= Duration::from_secs(3) => {
                    has_warned = true;
                    set_running(client, &host.host, dbid, false).await?;
                }
                Ok(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }
    Ok(())
}

impl Restart {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        process::runtime()?.block_on(async {
            let (client, confirm) = (&self.client, self.confirm);
            let named = self.client.address.agents();
            if !named.is_empty() {
                check_same_cluster(client, &client.state().await?, &named).await?;
            }
            if let Some(shard) = self.shard {
                let name = format!("content {shard}");
                return restart(client, confirm, &name, |it| it.row.shard.0 == shard).await;
            }
            if let Some(host) = &self.host {
                let name = format!("host {host}");
                return restart(client, confirm, &name, |it| it.row.host == *host).await;
            }
            let mut plan = Page::default();
            plan.line("plan: stop everything cleanly and start it again");
            self.confirm.plan(&plan, &self.client, "Restart?").await?;
            let state = self.client.state().await?;
            stop(&self.client, None).await?;
            let catalogs = pairs(&state).into_iter().filter(|pair| pair.shard == CATALOG);
            let replicas = catalogs.flat_map(|pair| pair.replicas);
            let names: Vec<String> = replicas.map(|replica| replica.host().to_owned()).collect();
            let rows = state.hosts.iter().map(|at| &at.host);
            let mut hosts: Vec<_> =
                rows.filter(|host| names.contains(&host.name)).cloned().collect();
            if hosts.is_empty() {
                hosts = named;
            }
            start_coordinators(&self.client, &hosts).await?;
            bring_up(&self.client).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::tests::sample_clusters;
    use super::*;

    #[test]
    fn up_means_every_in_sync_replica_runs() {
        assert_eq!(instances_not_up(&sample_clusters::healthy()), Vec::<String>::new());
        assert_eq!(instances_not_up(&sample_clusters::double_fault()), ["dbid 4"]);
        let out = instances_not_up(&sample_clusters::failed_over());
        assert_eq!(out, Vec::<String>::new(), "an excluded replica is not waited for");
    }

    #[test]
    fn a_stop_knows_the_instances_that_run_without_their_agent() {
        let mut state = sample_clusters::healthy();
        assert_eq!(instances_without_agent(&state), Vec::<String>::new());
        state.hosts.iter_mut().for_each(|at| at.agent_connected = at.host.name != "sdw2");
        assert_eq!(instances_without_agent(&state), ["dbid 4 (sdw2:8000)", "dbid 3 (sdw2:6001)"]);
    }

    #[test]
    fn down_means_no_data_process_runs_on_the_host() {
        let state = sample_clusters::healthy();
        assert_eq!(running_instances(&state, None).len(), 4);
        assert_eq!(running_instances(&state, Some("sdw2")), ["dbid 4", "dbid 3"]);
        assert_eq!(running_instances(&sample_clusters::failed_over(), Some("sdw1")), ["dbid 5"]);
    }
}

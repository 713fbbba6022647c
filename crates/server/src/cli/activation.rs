//! `outrigger standby activate`: makes the standby the coordinator.
//!
//! 1. The command finds the standby by asking the agents, because the coordinator may be gone.
//! 2. If the standby was stopped with its cluster, its agent starts it.
//! 3. The command sends [`Request::Activate`] to the standby itself, which asks the voters to
//!    record it as the catalog's primary in a new epoch. That needs a majority of the votes, and a
//!    standby that is in sync. So no change of the catalog is lost, and the old coordinator can
//!    commit no further one.
//! 4. The command waits until the standby answers as the coordinator.
//!
//! Without that majority, or with a standby that is out of sync, only `--lost` helps. With it the
//! command forces a recovery instead ([`super::forced_recovery`]).
//!
//! The standby's part is in `daemon/coordinator/standby.rs` in `outrigger-cluster`.

use std::time::Duration;

use clap::Args;
use outrigger_cluster::internals::admin::{Answer, ClusterState, Request};
use outrigger_cluster::internals::{
    AgentRequest, Dbid, ForcedRecoveryOptions, Host, InstanceInventory, ProcessState,
    ask_coordinator,
};
use outrigger_input::{parse_absolute, parse_name};
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::ShardId;
use tokio::time::{Instant, sleep};

use super::admin_client::{AdminClient, answer_error};
use super::confirm::Confirm;
use super::hosts::instruct_host;
use super::page::Page;
use crate::launcher::host_survey::HostSurvey;
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(super) struct ActivateStandby {
    /// Address of the standby [default: the standby that the agents report]
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "lost")]
    #[arg(value_parser = super::context::parse_addresses)]
    standby: Option<String>,
    /// Force a recovery without these hosts, which must be off; the list may be empty
    #[arg(long, value_name = "HOST[,HOST]", value_delimiter = ',', num_args = 0..=1)]
    lost: Option<Vec<String>>,
    /// Ignore the logs of these replicas, such as one that has replicated from a copied machine
    #[arg(long, value_name = "DBID[,DBID]", value_delimiter = ',', requires = "lost")]
    #[arg(value_parser = parse_name::<u16>)]
    exclude: Vec<u16>,
    /// Let replicas that are known to be out of sync become primaries; the commits that they lack
    /// are lost
    #[arg(long, requires = "lost")]
    accept_data_loss: bool,
    /// Let these contents (shards) start empty if they have no replica left
    #[arg(long, value_name = "N[,N]", value_delimiter = ',', requires = "lost")]
    #[arg(value_parser = parse_name::<u16>)]
    begin_empty: Vec<u16>,
    /// Host of the new coordinator [default: that of the coordinator or the standby, else any]
    #[arg(long, value_name = "HOST", requires = "lost")]
    host: Option<String>,
    /// Data directory of the new coordinator [default: the old one, with the host's name replaced]
    #[arg(long, value_name = "DIR", requires = "lost", value_parser = parse_absolute)]
    data_dir: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl ActivateStandby {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let agents = self.agents().await;
        let Some(lost) = self.lost else { return self.activate(agents).await };

        // `--lost ""` names no host, like `--lost` alone.
        let options = ForcedRecoveryOptions::default()
            .with_agents(agents)
            .with_lost(lost.iter().filter_map(|host| parse_name(host).ok()).collect())
            .with_excluded(self.exclude.into_iter().map(Dbid).collect())
            .with_host(self.host)
            .with_data_dir(self.data_dir)
            .with_accepts_data_loss(self.accept_data_loss)
            .with_may_begin_empty(
                self.begin_empty.iter().map(|&shard| ShardId(shard.into())).collect(),
            );
        super::forced_recovery::run(&self.client, self.confirm, options).await
    }

    /// Returns the agents that were named, or else those that the coordinators' addresses lead to.
    async fn agents(&self) -> Vec<Host> {
        let AdminClient { address, cluster, .. } = &self.client;
        let named = address.agents();
        if !named.is_empty() {
            return named;
        }

        let survey = HostSurvey::beside(cluster, &address.coordinator).await;
        survey.into_iter().flat_map(|survey| survey.hosts).map(|asked| asked.host).collect()
    }

    async fn activate(&self, agents: Vec<Host>) -> Result<Verdict, Error> {
        let client = &self.client;
        let survey = HostSurvey::ask(&client.cluster, agents).await;
        let address = self.standby_address(&survey)?;

        let mut plan = Page::default();
        plan.line(format!("plan: make the process at {address} the coordinator"));
        let cluster = client.address.label();
        self.confirm.plan_for(&cluster, &plan, client.json, "Activate the standby?")?;

        let deadline = Instant::now() + client.timeouts.stall();
        let was_started = self.start_if_stopped(&survey, &address).await?;
        let retry_until = was_started.then_some(deadline);
        let text = match self.request_activation(&address, retry_until).await? {
            Answer::Done { text } => text,
            Answer::Denied(denial) if needs_forced_recovery(&denial) => {
                let command = survey.forced_recovery_command();
                return Err(Error::refused(format!(
                    "{denial}; if the hosts that do not answer are off for good: {command}"
                )));
            }
            answer => return Err(answer_error(answer)),
        };

        let Some(state) = self.await_state(&address).await else {
            let text =
                format!("{text}; the new coordinator does not serve yet: see `outrigger state`");
            return Err(Error::Partial(text));
        };
        let next = if state.run_state.is_running() { "" } else { "; next: `outrigger start`" };
        client.print_done(&format!("{address} is now the coordinator: {text}{next}"))?;
        Ok(Verdict::Good)
    }

    /// Returns the addresses of `--standby`, or else those of the standby that the agents report.
    fn standby_address(&self, survey: &HostSurvey) -> Result<String, Error> {
        if let Some(address) = &self.standby {
            return Ok(address.clone());
        }
        if let Some((_, standby)) = survey.standby() {
            return Ok(standby.spec.addresses.join(","));
        }

        Err(match survey.diagnosis() {
            Some(diagnosis) => Error::refused(diagnosis),
            None => Error::option("--standby", "give the address of the process to activate"),
        })
    }

    /// Starts the standby if it was stopped with its cluster. Returns whether it did.
    async fn start_if_stopped(&self, survey: &HostSurvey, address: &str) -> Result<bool, Error> {
        let stopped = survey.coordinators().find(|(_, instance)| {
            instance.process == ProcessState::Stopped && listens_at(instance, address)
        });
        let Some((host, standby)) = stopped else { return Ok(false) };

        // This host cannot rule out that another one has taken over. Only `outrigger start` may
        // override that, because it warns of the risk.
        if survey.awaits_generation_check(host)
            && let Some(diagnosis) = survey.diagnosis()
        {
            return Err(Error::refused(diagnosis));
        }

        let start = AgentRequest::SetRunning { dbid: standby.dbid, up: true };
        instruct_host(&self.client, host, &start).await?;
        Ok(true)
    }

    /// Asks the standby to take over. One that has only just been started does not listen yet, so
    /// the request is repeated until `retry_until`.
    async fn request_activation(
        &self,
        address: &str,
        retry_until: Option<Instant>,
    ) -> Result<Answer, Error> {
        let client = &self.client;
        let max_wait = client.timeouts.stall();
        loop {
            match ask_coordinator(&client.cluster, address, &Request::Activate, max_wait).await {
                Err(_) if retry_until.is_some_and(|deadline| Instant::now() < deadline) => {
                    sleep(POLL_INTERVAL).await;
                }
                answer => return Ok(answer?),
            }
        }
    }

    /// Waits until the process serves as the coordinator.
    async fn await_state(&self, address: &str) -> Option<ClusterState> {
        let client = &self.client;
        let until = Instant::now() + client.timeouts.stall();
        loop {
            let max_wait = client.timeouts.response();
            match ask_coordinator(&client.cluster, address, &Request::State, max_wait).await {
                Ok(Answer::State(state)) => return Some(state),
                _ if Instant::now() >= until => return None,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// Returns whether an instance has one of these addresses, which are separated by commas.
fn listens_at(instance: &InstanceInventory, addresses: &str) -> bool {
    addresses.split(',').any(|address| instance.spec.addresses.iter().any(|own| own == address))
}

/// Returns whether the standby is out of sync, or lacks a majority of the votes.
const fn needs_forced_recovery(denial: &Denial) -> bool {
    matches!(denial.reason, DenialReason::DataLoss | DenialReason::NoMajority)
}

//! `outrigger standby activate`.
//!
//! The activation is sent to the standby itself, because the coordinator may be gone. With `--lost`
//! the command forces a recovery instead ([`super::forced_recovery`]).

use std::time::Duration;

use clap::Args;
use outrigger_cluster::internals::admin::{Answer, ClusterState, Request};
use outrigger_cluster::internals::{
    AgentRequest, Dbid, ForcedRecoveryOptions, Host, ProcessState, ask_coordinator,
};
use outrigger_replica::internals::DenialReason;
use outrigger_wal::ShardId;
use tokio::time::{Instant, sleep};

use super::admin_client::{AdminClient, Confirm, answer_error};
use super::hosts::instruct_host;
use super::page::Page;
use crate::launcher::host_survey::HostSurvey;
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(super) struct ActivateStandby {
    /// Address of the standby [default: the standby that the agents report]
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "lost")]
    standby: Option<String>,
    /// Force a recovery without these hosts, which must be off; the list may be empty
    #[arg(long, value_name = "HOST[,HOST]", value_delimiter = ',', num_args = 0..=1)]
    lost: Option<Vec<String>>,
    /// Replicas whose logs must not count, such as one that has followed a copied machine
    #[arg(long, value_name = "DBID[,DBID]", value_delimiter = ',', requires = "lost")]
    exclude: Vec<u16>,
    /// Go on from replicas that are known to be out of sync; the commits that they lack are lost
    #[arg(long, requires = "lost")]
    accept_data_loss: bool,
    /// Let these contents begin without any rows, if they have no replica left
    #[arg(long, value_name = "N[,N]", value_delimiter = ',', requires = "lost")]
    begin_empty: Vec<u16>,
    /// Host of the new coordinator [default: that of the coordinator or the standby, else any]
    #[arg(long, value_name = "HOST", requires = "lost")]
    host: Option<String>,
    /// Data directory of the new coordinator [default: the old one, with the host's name replaced]
    #[arg(long, value_name = "DIR", requires = "lost")]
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

        let options = ForcedRecoveryOptions::default()
            .with_agents(agents)
            .with_lost(lost.into_iter().filter(|host| !host.is_empty()).collect())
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
        survey.into_iter().flat_map(|survey| survey.hosts).map(|(host, _)| host).collect()
    }

    async fn activate(&self, agents: Vec<Host>) -> Result<Verdict, Error> {
        let client = &self.client;
        let survey = HostSurvey::ask(&client.cluster, agents).await;
        let known = survey.standby().map(|(_, standby)| standby.spec.addresses.join(","));
        let Some(address) = self.standby.clone().or(known) else {
            let cause = "give the address of the process to activate".to_owned();
            let unknown = Error::Option { option: "--standby", cause };
            return Err(survey.diagnosis().map_or(unknown, Error::refused));
        };

        let mut plan = Page::default();
        plan.line(format!("plan: make the process at {address} the coordinator"));
        let cluster = client.address.label();
        self.confirm.plan_for(&cluster, &plan, client.json, "Activate the standby?")?;

        let until = Instant::now() + client.timeouts.stall();
        let was_started = self.start_if_stopped(&survey, &address).await?;
        let text = loop {
            let max_wait = client.timeouts.stall();
            match ask_coordinator(&client.cluster, &address, &Request::Activate, max_wait).await {
                Ok(Answer::Done { text }) => break text,
                Ok(Answer::Denied(denial))
                    if matches!(
                        denial.reason,
                        DenialReason::DataLoss | DenialReason::NoMajority
                    ) =>
                {
                    let command = survey.forced_recovery_command();
                    return Err(Error::refused(format!(
                        "{denial}; if the hosts that do not answer are off for good: {command}"
                    )));
                }
                Ok(answer) => return Err(answer_error(answer)),
                Err(_) if was_started && Instant::now() < until => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error.into()),
            }
        };

        let Some(state) = self.await_state(&address).await else {
            let text = format!("{text}; it does not serve yet: see `outrigger state`");
            return Err(Error::Partial(text));
        };
        let next = if state.run_state.is_running() { "" } else { "; next: `outrigger start`" };
        client.print_done(&format!("{address} serves now: {text}{next}"))?;
        Ok(Verdict::Good)
    }

    /// Starts the standby if it was stopped with its cluster. Returns whether it did.
    async fn start_if_stopped(&self, survey: &HostSurvey, address: &str) -> Result<bool, Error> {
        let is_named = |own: &String| address.split(',').any(|named| named == own);
        for (host, instance) in survey.coordinators() {
            if instance.process == ProcessState::Stopped
                && instance.spec.addresses.iter().any(is_named)
            {
                // Only `start` ends this wait, because it warns of the risk.
                if survey.awaits_generation_check(host)
                    && let Some(diagnosis) = survey.diagnosis()
                {
                    return Err(Error::refused(diagnosis));
                }

                let start = AgentRequest::SetRunning { dbid: instance.dbid, up: true };
                instruct_host(&self.client, host, &start).await?;
                return Ok(true);
            }
        }
        Ok(false)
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

//! `outrigger rebuild-catalog`: rebuilds a lost catalog from what agents, instances and voters
//! hold.
//!
//! 1. Ask everybody, show the plan and the facts that could not be confirmed, and ask for
//!    confirmation.
//! 2. Have the voters record the new coordinator as the only replica of the catalog.
//! 3. Ask everybody again, now that no other coordinator can start an epoch.
//! 4. Have the new coordinator's agent create and start it, and send it the catalog.
//!
//! An interrupted command resumes or starts again when it is run again. The data of the instances
//! is never touched.

mod agent_survey;
mod report;
mod voters;

use std::time::Duration;

use clap::Args;
use outrigger_cluster::admin::{Answer, Request};
use outrigger_cluster::{
    AgentRequest, AgentResponse, CatalogRecoveryPlan, ClusterInventory, ClusterRunState,
    CoordinatorTarget, Dbid, Force, Host, ProcessState, QuorumState, RecoveryCaveat,
    ask_coordinator_once, newest_backup, plan_catalog_recovery as plan_of,
};
use outrigger_wal::format::MIN_SEGMENT_BYTES;
use outrigger_wal::{InstanceId, LogId};
use tokio::time::{Instant, sleep};

use self::agent_survey::AgentSurvey;
use super::admin_client::{AdminClient, Confirm, answer_error};
use super::hosts::ask_host;
use super::state::replicas::CATALOG;
use crate::{Error, Verdict};

/// Time between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit of an answer from a coordinator that may exist.
const COORDINATOR_TIMEOUT: Duration = Duration::from_millis(1_500);

#[derive(Debug, Args)]
pub(super) struct RebuildCatalog {
    /// Host for the coordinator [default: the old one]
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Data directory on that host [default: the old one]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Go on although a replica of the catalog exists or voters are missing; make sure that no
    /// other coordinator is active or can become active
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

fn refusal(text: impl std::fmt::Display) -> Error {
    Error::refused(text)
}

/// A coordinator that an interrupted command created, and that has no catalog yet.
struct UnfinishedRebuild {
    instance: InstanceId,
    address: String,
}

impl RebuildCatalog {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let named = self.client.address.agents();
        if named.is_empty() {
            return Err(Error::Option {
                option: "--agent",
                cause: "name at least one agent, or give the cluster file with --cluster"
                    .to_owned(),
            });
        }
        let survey = agent_survey::survey_agents(&self.client, &named).await?;
        let unfinished = self.unfinished_rebuild(&survey).await?;
        let location = self.coordinator_location(unfinished.as_ref())?;
        let found = agent_survey::without_instance(
            self.collect(&survey).await?,
            unfinished.as_ref().map(|at| at.instance),
        );
        let force = if self.force { Force::Yes } else { Force::No };
        let mut plan = plan_of(&found, &location, force).map_err(refusal)?;
        let dirs = vec![(plan.coordinator.instance, plan.coordinator.data_dir.clone())];
        let host = survey.host(&plan.coordinator.host)?;
        ask_host(&self.client, host, &AgentRequest::CheckNewDirs { dirs }).await?;
        self.confirm.plan_for(
            &self.client.address.label(),
            &report::plan(&plan),
            self.client.json,
            "Rebuild the catalog?",
        )?;

        let shown = plan.caveats.clone();

        let (address, epoch) = match unfinished {
            Some(unfinished) => (unfinished.address, plan.highest_epoch),
            None => {
                let agents = survey.agents(plan.voters.clone());
                let (epoch, places) =
                    voters::replace(&self.client, &plan, agents, &found.voters, self.force).await?;
                self.forget_old_catalogs(&survey, &plan, epoch).await?;
                // ORDER: the voters come first. From now on no other coordinator can start an
                // epoch, and the second survey finds everything that instances were told before.
                let again = agent_survey::survey_agents(&self.client, &survey.hosts).await?;
                let voters = QuorumState { promised: epoch, ..found.voters };
                let found = ClusterInventory {
                    hosts: again.inventories,
                    unreachable: again.unreachable,
                    voters,
                };
                let dbid = plan.dbid;
                let coordinator = plan.coordinator.clone();
                let location = CoordinatorTarget {
                    host: Some(coordinator.host.clone()),
                    data_dir: Some(coordinator.data_dir.clone()),
                    ..location
                };
                plan = plan_of(&found, &location, Force::Yes)
                    .map_err(refusal)?
                    .with_coordinator(dbid, coordinator);
                plan.voters = places;
                plan.add_caveats(
                    shown
                        .iter()
                        .filter(|doubt| matches!(doubt, RecoveryCaveat::CatalogAbandoned { .. })),
                );
                (self.start_coordinator(&survey, &plan, epoch).await?, epoch)
            }
        };
        let body = plan.encode_body(epoch).map_err(refusal)?;
        match ask_coordinator_once(
            &self.client.cluster,
            &address,
            &Request::Restore { body },
            self.client.timeouts.response(),
        )
        .await
        {
            Ok(Answer::Done { .. }) => {}
            Ok(answer) => return Err(answer_error(answer)),
            Err(error) => {
                return Err(Error::Partial(format!("{}; run the command again", error.0)));
            }
        }
        self.wait_until_restored(&address).await?;
        let (page, wrong) = report::done(&plan, &shown, &address, self.client.json);
        page.print(self.client.json)?;
        Ok(Verdict::good_if(!wrong))
    }

    fn coordinator_location(
        &self,
        unfinished: Option<&UnfinishedRebuild>,
    ) -> Result<CoordinatorTarget, Error> {
        let instance = match unfinished {
            Some(unfinished) => unfinished.instance,
            None => InstanceId(outrigger_node::random()?),
        };
        Ok(CoordinatorTarget { host: self.host.clone(), data_dir: self.data_dir.clone(), instance })
    }

    async fn collect(&self, survey: &AgentSurvey) -> Result<ClusterInventory, Error> {
        let (cluster, kept, _) = newest_backup(&survey.inventories).map_err(refusal)?;
        let voters = voters::read(&self.client, cluster, survey.agents(kept.voters)).await?;
        Ok(ClusterInventory {
            hosts: survey.inventories.clone(),
            unreachable: survey.unreachable.clone(),
            voters,
        })
    }

    /// Looks for a running coordinator. One that is active makes a rebuild unnecessary, which is an
    /// error. One that still waits for its catalog is used.
    async fn unfinished_rebuild(
        &self,
        survey: &AgentSurvey,
    ) -> Result<Option<UnfinishedRebuild>, Error> {
        let (_, kept, _) = newest_backup(&survey.inventories).map_err(refusal)?;
        let kept = kept.rows.instances.into_values().filter(|row| row.shard == CATALOG);
        let mut places: Vec<_> = kept.map(|row| (row.instance, row.addresses)).collect();
        for holding in survey.inventories.iter().flat_map(|host| &host.instances) {
            if holding.spec.shard == CATALOG {
                places.push((holding.spec.instance, holding.spec.addresses.clone()));
            }
        }
        let mut tried = Vec::new();
        // The latest address first: the one that an agent was told last.
        for (instance, addresses) in places.into_iter().rev() {
            for address in addresses {
                if tried.contains(&address) {
                    continue;
                }
                tried.push(address.clone());
                match ask_coordinator_once(
                    &self.client.cluster,
                    &address,
                    &Request::State,
                    COORDINATOR_TIMEOUT,
                )
                .await
                {
                    Ok(Answer::State(state))
                        if state.run_state == ClusterRunState::Creating
                            && state.instances.is_empty() =>
                    {
                        return Ok(Some(UnfinishedRebuild { instance, address }));
                    }
                    Ok(Answer::State(_)) => {
                        return Err(refusal(format!(
                            "a coordinator serves at {address}; there is nothing to rebuild"
                        )));
                    }
                    _ => {}
                }
            }
        }
        Ok(None)
    }

    /// Has the agents stop and forget the replicas of the old catalog.
    async fn forget_old_catalogs(
        &self,
        survey: &AgentSurvey,
        plan: &CatalogRecoveryPlan,
        epoch: u64,
    ) -> Result<(), Error> {
        for (host, dbid, running) in &plan.old_replicas {
            let host = survey.host(host)?;
            if *running {
                ask_host(&self.client, host, &AgentRequest::SetRunning { dbid: *dbid, up: false })
                    .await?;
                self.wait_until_stopped(host, *dbid).await?;
            }
            let forget = AgentRequest::Forget {
                cluster: plan.cluster,
                coordinator_epoch: epoch,
                dbid: *dbid,
            };
            ask_host(&self.client, host, &forget).await?;
        }
        Ok(())
    }

    async fn wait_until_stopped(&self, host: &Host, dbid: Dbid) -> Result<(), Error> {
        let until = Instant::now() + self.client.timeouts.stall();
        loop {
            let process = self.process(host, dbid).await?;
            if !matches!(process, Some(ProcessState::Running { .. } | ProcessState::Starting)) {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(Error::Partial(format!(
                    "dbid {dbid} on host {} did not stop; run the command again",
                    host.name
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn process(&self, host: &Host, dbid: Dbid) -> Result<Option<ProcessState>, Error> {
        match ask_host(&self.client, host, &AgentRequest::Watch { known_generation: 0 }).await? {
            AgentResponse::Status { instances, .. } => {
                Ok(instances.into_iter().find(|seen| seen.dbid == dbid).map(|seen| seen.process))
            }
            _ => Err(refusal("an agent sent an unexpected answer; is it of another release?")),
        }
    }

    /// Has the coordinator created and started, and returns its address.
    async fn start_coordinator(
        &self,
        survey: &AgentSurvey,
        plan: &CatalogRecoveryPlan,
        epoch: u64,
    ) -> Result<String, Error> {
        let host = survey.host(&plan.coordinator.host)?;
        let order = plan.coordinator_order(LogId(outrigger_node::random()?), MIN_SEGMENT_BYTES);
        let want = AgentRequest::SetDesiredStates {
            number: 0,
            cluster: plan.cluster,
            coordinator_epoch: epoch,
            specs: vec![(plan.dbid, order)],
            catalog_backup: bytes::Bytes::new(),
        };
        ask_host(&self.client, host, &want).await?;
        let address = plan.coordinator.addresses.first().cloned().unwrap_or_default();
        let until = Instant::now() + self.client.timeouts.stall();
        loop {
            if let Ok(Answer::State(_)) = ask_coordinator_once(
                &self.client.cluster,
                &address,
                &Request::State,
                COORDINATOR_TIMEOUT,
            )
            .await
            {
                return Ok(address);
            }
            match self.process(host, plan.dbid).await? {
                Some(ProcessState::Exited { text, .. }) => {
                    return Err(refusal(format!(
                        "the coordinator on host {} cannot start: {text}",
                        host.name
                    )));
                }
                _ if Instant::now() >= until => {
                    return Err(Error::Partial(
                        "the coordinator does not serve yet; run the command again".to_owned(),
                    ));
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until the coordinator serves the restored catalog.
    async fn wait_until_restored(&self, address: &str) -> Result<(), Error> {
        let until = Instant::now() + self.client.timeouts.stall();
        loop {
            match ask_coordinator_once(
                &self.client.cluster,
                address,
                &Request::State,
                COORDINATOR_TIMEOUT,
            )
            .await
            {
                Ok(Answer::State(state)) if state.run_state != ClusterRunState::Creating => {
                    return Ok(());
                }
                _ if Instant::now() >= until => {
                    return Err(Error::Partial(
                        "the coordinator does not answer; see `outrigger state`".to_owned(),
                    ));
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

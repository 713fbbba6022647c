//! `outrigger wipe`: deletes a stopped cluster from the hosts of its file.
//!
//! Hosts that only the agents know are never wiped, because those of a copy know the original's.

use std::path::PathBuf;

use clap::Args;
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, ArchiveSettings, Host, ProcessState,
};
use outrigger_input::parse_path;

use super::admin_client::AdminClient;
use super::confirm::Confirm;
use super::hosts::{ask_host, hosts_from_file, unexpected_answer};
use super::page::Page;
use crate::launcher::host_survey::{HostSurvey, SurveyedHost};
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Wipe {
    /// Cluster file that lists the hosts
    #[arg(value_name = "FILE.toml")]
    #[arg(value_parser = parse_path)]
    file: PathBuf,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl Wipe {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        super::context::advise_on_file(&self.file, client.address.tls.as_deref());

        let (config, hosts) = hosts_from_file(&self.file)?;
        let hosts: Vec<_> = hosts.into_iter().map(|(_, host)| host).collect();

        // All must answer before one is wiped. The client keeps to the cluster of the first.
        for host in &hosts {
            ask_host(client, host, &AgentRequest::Inspect).await?;
        }

        let survey =
            HostSurvey::ask_within(&client.cluster, hosts.clone(), client.timeouts.response())
                .await;
        let plan = plan(&config.name, &hosts, &survey)?;
        self.confirm.plan_for(&config.name, &plan, client.json, "Delete all rows?")?;

        let mut page = Page::default();
        for host in &hosts {
            let AgentResponse::Wiped { kept } = ask_host(client, host, &AgentRequest::Wipe).await?
            else {
                return Err(unexpected_answer(&host.name));
            };
            for dir in kept {
                page.remark(
                    "kept",
                    format!("{}:{dir} was kept, because it holds other files", host.name),
                );
            }
        }

        page.remark("done", "the hosts belong to no cluster now").print(client.json)?;
        Ok(Verdict::Good)
    }
}

/// Lists what is deleted and what stays.
///
/// # Errors
/// An agent does not answer, the hosts are another cluster's, or an instance still runs.
fn plan(name: &str, listed: &[Host], survey: &HostSurvey) -> Result<Page, Error> {
    if let Some(host) = listed.iter().find(|host| !has_answered(survey, host)) {
        return Err(Error::refused(format!(
            "the agent of {} does not answer; try again",
            host.name
        )));
    }

    let catalog = &survey.backup.rows;
    if !catalog.name.is_empty() && catalog.name != name {
        return Err(Error::refused(format!(
            "these hosts belong to {}, not to {name}",
            catalog.name
        )));
    }

    let mut plan = Page::default();
    plan.line("plan: delete the cluster with all its rows, for good");
    for SurveyedHost { host, instances } in &survey.hosts {
        let is_listed = listed.iter().any(|listed| is_same_host(listed, host));
        let action = if is_listed { "delete" } else { "not in the file: keep" };
        let host = &host.name;

        for instance in instances.iter().flatten() {
            match instance.process {
                ProcessState::Removed => {}
                ProcessState::Stopped | ProcessState::Exited { .. } => {
                    plan.line(format!("{action} {host}:{}", instance.spec.data_dir));
                }
                _ => {
                    return Err(Error::refused(format!(
                        "{name} runs on {host}; `outrigger stop` it"
                    )));
                }
            }
        }
    }

    plan.line(match ArchiveSettings::of(catalog)?.location {
        Some(location) => format!("the archive at {} stays", location.url),
        None if catalog.name.is_empty() => format!("warning: these hosts may not belong to {name}"),
        None => "warning: the cluster has no archive".to_owned(),
    });

    for lack in survey.unarchived() {
        plan.line(format!("warning: {lack}"));
    }
    Ok(plan)
}

fn has_answered(survey: &HostSurvey, host: &Host) -> bool {
    survey.hosts.iter().any(|asked| asked.has_answered() && is_same_host(&asked.host, host))
}

/// Compares addresses, because an agent may know its host under another name than the file does.
fn is_same_host(host: &Host, other: &Host) -> bool {
    host.agent_addresses == other.agent_addresses
}

//! `outrigger state` while no coordinator answers: the processes, as their agents see them.

use outrigger_cluster::internals::{Host, InstanceInventory, ProcessState};

use crate::Error;
use crate::cli::admin_client::AdminClient;
use crate::cli::page::{Cell, Label, Page, Row};
use crate::launcher::host_survey::{HostSurvey, SurveyedHost};

const PROCESSES: &[Label] =
    &[("Host", "host"), ("Dbid", "dbid"), ("Content", "content"), ("Process", "process")];

/// Prints what the agents know. Without `named` ones, those on the coordinators' hosts are tried.
pub(super) async fn print(client: &AdminClient, named: Vec<Host>) -> Result<(), Error> {
    let survey = if !named.is_empty() {
        HostSurvey::ask(&client.cluster, named).await
    } else if !client.json
        && let Some(survey) = HostSurvey::beside(&client.cluster, &client.address.coordinator).await
    {
        survey
    } else {
        // This table is another kind of JSON object than a script expects from `state`, so it is
        // printed only if the script has named the agents.
        return Ok(());
    };

    let mut rows = Vec::new();
    for SurveyedHost { host, instances } in &survey.hosts {
        match instances {
            Some(instances) => rows.extend(instances.iter().map(|instance| row(host, instance))),
            None => rows.push(silent_agent_row(host)),
        }
    }

    let mut page = Page::default();
    page.remark("banners", "NO COORDINATOR ANSWERS");
    page.rule().rows("processes", "Processes according to the agents", PROCESSES, rows);
    if let Some(diagnosis) = survey.diagnosis() {
        page.rule().remark("next", diagnosis);
    }
    if client.json { page.print(true) } else { page.print_wrapped() }
}

fn silent_agent_row(host: &Host) -> Row {
    let text = format!("its agent ({}) does not answer", host.agent_addresses.join(", "));
    Row::new([host.name.as_str().into(), Cell::DASH, Cell::DASH, text.into()]).bad_if(true)
}

fn row(host: &Host, instance: &InstanceInventory) -> Row {
    let process = match &instance.process {
        ProcessState::Running { pid } => format!("runs as process {pid}"),
        ProcessState::Exited { text, .. } => text.clone(),
        ProcessState::Starting | ProcessState::Rebuilt => "starting".to_owned(),
        ProcessState::Rebuilding { .. } => "rebuilding".to_owned(),
        ProcessState::Stopped => "stopped".to_owned(),
        ProcessState::Removed => "removed".to_owned(),
    };

    Row::new([
        host.name.as_str().into(),
        instance.dbid.into(),
        instance.spec.shard.into(),
        process.into(),
    ])
    .bad_if(matches!(instance.process, ProcessState::Exited { .. }))
}

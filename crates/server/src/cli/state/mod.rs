//! `outrigger state`: the state of the cluster, in tables that WarehousePG's administrators know.
//!
//! The exit code is 1 if the verdict in the first line, or the table of `-m` or `-Q`, is bad.

pub(super) mod archive;
pub(super) mod certificate_files;
mod corruption;
mod details;
pub(super) mod findings;
pub(super) mod problems;
pub(super) mod replicas;
mod shards_json;
pub(super) mod tables;
#[cfg(test)]
pub(super) mod tests;
mod without_coordinator;

use std::time::SystemTime;

use clap::Args;
use outrigger_cluster::internals::ArchiveReport;
use outrigger_cluster::internals::admin::ClusterState;
use serde_json::{Map, Value, json};

use self::findings::{Assessment, Level};
use self::tables::CheckedPage;
use super::admin_client::AdminClient;
use super::hosts::is_same_cluster;
use super::page::Page;
use crate::colour::{self, Colours};
use crate::output::{print_error, print_json, print_line};
use crate::wrap::{terminal_width, wrap};
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct State {
    #[command(flatten)]
    view: View,
    #[command(flatten)]
    client: AdminClient,
}

/// The table to show.
#[derive(Clone, Copy, Default, Debug, Args)]
#[group(multiple = false)]
struct View {
    /// Counts, and the acting primary of each content (the default)
    #[arg(short = 'b')]
    brief: bool,
    /// Details of each segment; exit code 1 if there is a problem
    #[arg(short = 's')]
    segments: bool,
    /// Problems; exit code 1 if there are any
    #[arg(short = 'e')]
    problems: bool,
    /// Mirrors; exit code 1 if one has failed, acts as primary or is not in sync
    #[arg(short = 'm')]
    mirrors: bool,
    /// Each primary with its mirror
    #[arg(short = 'c')]
    map: bool,
    /// The standby coordinator
    #[arg(short = 'f')]
    standby: bool,
    /// Status according to the catalog alone; exit code 1 if a segment is marked as down
    #[arg(short = 'Q')]
    configured: bool,
    /// Ports of all instances
    #[arg(short = 'p')]
    ports: bool,
}

impl View {
    /// Returns the table, and whether it calls for exit code 1.
    fn page(self, state: &ClusterState, found: &Assessment) -> CheckedPage {
        match self {
            Self { problems: true, .. } => {
                CheckedPage { page: problems::page(state, found), is_wrong: found.is_wrong() }
            }
            Self { mirrors: true, .. } => tables::mirrors(state),
            Self { configured: true, .. } => tables::configured(state),
            Self { segments: true, .. } => {
                CheckedPage { page: details::detailed(state), is_wrong: found.is_wrong() }
            }
            Self { map: true, .. } => CheckedPage { page: tables::map(state), is_wrong: false },
            Self { standby: true, .. } => {
                CheckedPage { page: details::standby(state), is_wrong: false }
            }
            Self { ports: true, .. } => CheckedPage { page: tables::ports(state), is_wrong: false },
            _ => CheckedPage { page: details::brief(state), is_wrong: found.is_wrong() },
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self { problems: true, .. } => "problems",
            Self { mirrors: true, .. } => "mirrors",
            Self { configured: true, .. } => "configured",
            Self { segments: true, .. } => "segments",
            Self { map: true, .. } => "map",
            Self { standby: true, .. } => "standby",
            Self { ports: true, .. } => "ports",
            _ => "brief",
        }
    }
}

impl State {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let Self { view, client } = self;
        let state = match client.state().await {
            Ok(state) => state,
            Err(error) => {
                without_coordinator::print(&client, client.address.agents()).await?;
                return Err(error);
            }
        };

        let now = SystemTime::now();
        if !is_same_cluster(&client, &state, &client.address.agents()).await? {
            let warning = format!(
                "warning: none of the agents that were named answers for cluster {}, which is \
                 shown here",
                state.cluster
            );
            print_error(format_args!("{}", wrap(&warning, 0, terminal_width(&std::io::stderr()))));
        }

        let mut others = Vec::new();
        if view.problems || view.segments {
            others = corruption::findings(&client.cluster, &state).await;
        }
        if let Some(expiry) = client.cluster.certificates.expiry() {
            others.extend(findings::certificate("the directory of --tls", &expiry, now));
        }

        // Only administrators may ask for these.
        let diagnostics = client.diagnostics().await;
        let unchecked = if diagnostics.is_some() { "" } else { " (its archive was not checked)" };
        let diagnostics = diagnostics.unwrap_or_default();
        let mut assessment = Assessment::new(&state, &diagnostics, others, now);
        assessment.verdict.push_str(unchecked);

        let CheckedPage { mut page, is_wrong } = view.page(&state, &assessment);
        let is_general = view.problems || view.segments || view.name() == "brief";
        if is_general && let Some(report) = ArchiveReport::of(&diagnostics) {
            archive::add(&mut page, &report);
        }
        if is_general && !state.operations.is_empty() {
            super::operations::add_table(page.rule(), "Running operations", &state.operations);
        }

        if client.json {
            print_json(&as_json(&state, view, &assessment, &page, is_wrong))?;
        } else {
            let (style, line) = match assessment.level {
                // The exit code of such a table is about that table alone.
                _ if !is_general => (colour::TITLE, format!("Cluster {}", state.name)),
                Level::Ok => (colour::GOOD, assessment.verdict),
                Level::Warning => (colour::WARNING, assessment.verdict),
                Level::Critical => (colour::BAD, assessment.verdict),
            };
            let line = wrap(&line, 0, terminal_width(&std::io::stdout()));
            print_line(format_args!("{}", Colours::of_stdout().paint(style, &line)))?;
            page.print_wrapped()?;
        }

        Ok(Verdict::good_if(!is_wrong))
    }
}

/// Returns the JSON form: common values, then the table. Without an option, all shards and replicas
/// follow.
fn as_json(
    state: &ClusterState,
    view: View,
    found: &Assessment,
    page: &Page,
    wrong: bool,
) -> Value {
    let mut object = Map::new();
    object.insert("view".to_owned(), json!(view.name()));
    object.insert("cluster".to_owned(), json!(state.cluster.to_string()));
    object.insert("name".to_owned(), json!(state.name));
    object.insert("verdict".to_owned(), json!(found.verdict));
    object.insert("coordinator_epoch".to_owned(), json!(state.coordinator_epoch));
    object.insert("wrong".to_owned(), json!(wrong));

    for (key, value) in page.json() {
        // The counts also have a block of this name, which would hide the cluster's id.
        let key = if key == "cluster" { "overview".to_owned() } else { key };
        object.insert(key, value);
    }

    if view.name() == "brief" {
        object.insert("contents".to_owned(), shards_json::to_json(state));
        let expanding = state
            .expansion_progress
            .map(|moves| json!({ "buckets_moved": moves.moved, "buckets_planned": moves.planned }));
        object.insert("expanding".to_owned(), json!(expanding));
    }
    Value::Object(object)
}

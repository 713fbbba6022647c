//! `outrigger state`: the state of the cluster, in tables that WarehousePG's administrators know.
//!
//! The command asks the coordinator for its view, which [`replicas`] arranges by shard and
//! [`findings`] judges. It then prints a verdict, and the table that the options have chosen from
//! [`details`], [`problems`] or [`tables`].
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
use outrigger_cluster::internals::admin::{ClusterState, Diagnostics};
use outrigger_node::ErrorKind;
use serde_json::{Map, Value, json};

use self::findings::{Assessment, Finding, Level};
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
    view: ViewFlags,
    #[command(flatten)]
    client: AdminClient,
}

/// The table to show.
#[derive(Clone, Copy, Debug, Args)]
#[group(multiple = false)]
struct ViewFlags {
    /// Summary, with the acting primary of each content (shard); this is the default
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

/// The table that [`ViewFlags`] have chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum View {
    Brief,
    Segments,
    Problems,
    Mirrors,
    Map,
    Standby,
    Configured,
    Ports,
}

impl ViewFlags {
    const fn chosen(self) -> View {
        match self {
            Self { segments: true, .. } => View::Segments,
            Self { problems: true, .. } => View::Problems,
            Self { mirrors: true, .. } => View::Mirrors,
            Self { map: true, .. } => View::Map,
            Self { standby: true, .. } => View::Standby,
            Self { configured: true, .. } => View::Configured,
            Self { ports: true, .. } => View::Ports,
            _ => View::Brief,
        }
    }
}

impl View {
    /// Returns the table, and whether it calls for exit code 1.
    fn page(self, state: &ClusterState, assessment: &Assessment) -> CheckedPage {
        let page = match self {
            Self::Mirrors => return tables::mirrors(state),
            Self::Configured => return tables::configured(state),
            Self::Brief => details::brief(state),
            Self::Segments => details::detailed(state),
            Self::Problems => problems::page(state, assessment),
            Self::Map => tables::map(state),
            Self::Standby => details::standby(state),
            Self::Ports => tables::ports(state),
        };
        CheckedPage { page, is_wrong: self.has_verdict() && assessment.is_wrong() }
    }

    /// Returns whether the view is about the whole cluster. The exit code of any other view is
    /// about its own table alone, so a verdict above that table could contradict it.
    const fn has_verdict(self) -> bool {
        matches!(self, Self::Brief | Self::Segments | Self::Problems)
    }

    /// Returns the value of `view` in JSON.
    const fn name(self) -> &'static str {
        match self {
            Self::Brief => "brief",
            Self::Segments => "segments",
            Self::Problems => "problems",
            Self::Mirrors => "mirrors",
            Self::Map => "map",
            Self::Standby => "standby",
            Self::Configured => "configured",
            Self::Ports => "ports",
        }
    }
}

impl State {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let view = self.view.chosen();
        let state = match client.state().await {
            Ok(state) => state,
            // The coordinator has answered, and its agents would not be understood either.
            Err(Error::Library(error)) if error.kind() == ErrorKind::NewerFormat => {
                return Err(error.into());
            }
            Err(error) => {
                without_coordinator::print(client, client.address.agents()).await?;
                return Err(error);
            }
        };

        let now = SystemTime::now();
        self.warn_of_other_cluster(&state).await?;
        let own_findings = self.own_findings(&state, now).await;

        // Only administrators may ask for the diagnostics, which hold the state of the archive.
        let diagnostics = client.diagnostics().await;
        let unchecked = if diagnostics.is_some() { "" } else { " (its archive was not checked)" };
        let diagnostics = diagnostics.unwrap_or_default();
        let mut assessment = Assessment::new(&state, &diagnostics, own_findings, now);
        assessment.verdict.push_str(unchecked);

        let CheckedPage { mut page, is_wrong } = view.page(&state, &assessment);
        if view.has_verdict() {
            add_archive_and_operations(&mut page, &state, &diagnostics);
        }

        if client.json {
            print_json(&as_json(&state, view, &assessment, &page, is_wrong))?;
        } else {
            print_headline(&state, view, assessment)?;
            page.print_wrapped()?;
        }
        Ok(Verdict::good_if(!is_wrong))
    }

    /// Warns if the coordinator that has answered may not be that of the hosts which were named.
    async fn warn_of_other_cluster(&self, state: &ClusterState) -> Result<(), Error> {
        if !is_same_cluster(&self.client, state, &self.client.address.agents()).await? {
            let warning = format!(
                "warning: this is cluster {}, but none of the agents that you named has answered \
                 as one of its hosts",
                state.cluster
            );
            print_error(format_args!("{}", wrap(&warning, 0, terminal_width(&std::io::stderr()))));
        }
        Ok(())
    }

    /// Looks for what the coordinator cannot know: corrupt logs, and the expiry of the certificate
    /// that this command uses.
    async fn own_findings(&self, state: &ClusterState, now: SystemTime) -> Vec<Finding> {
        let mut findings = Vec::new();

        // This takes a request to every instance, so only the detailed views do it.
        if matches!(self.view.chosen(), View::Problems | View::Segments) {
            findings = corruption::findings(&self.client.cluster, state).await;
        }

        if let Some(expiry) = self.client.cluster.certificates.expiry() {
            findings.extend(certificate_files::expiring("the directory of --tls", &expiry, now));
        }
        findings
    }
}

fn add_archive_and_operations(page: &mut Page, state: &ClusterState, diagnostics: &Diagnostics) {
    if let Some(report) = ArchiveReport::of(diagnostics) {
        archive::add(page, &report);
    }
    if !state.operations.is_empty() {
        super::operations::add_table(page.rule(), "Running operations", &state.operations);
    }
}

fn print_headline(state: &ClusterState, view: View, assessment: Assessment) -> Result<(), Error> {
    let (style, line) = match assessment.level {
        _ if !view.has_verdict() => (colour::TITLE, format!("Cluster {}", state.name)),
        Level::Ok => (colour::GOOD, assessment.verdict),
        Level::Warning => (colour::WARNING, assessment.verdict),
        Level::Critical => (colour::BAD, assessment.verdict),
    };

    let line = wrap(&line, 0, terminal_width(&std::io::stdout()));
    print_line(format_args!("{}", Colours::of_stdout().paint(style, &line)))
}

/// Returns the JSON form: common values, then the table. In the default view, all shards and
/// replicas follow.
fn as_json(
    state: &ClusterState,
    view: View,
    assessment: &Assessment,
    page: &Page,
    is_wrong: bool,
) -> Value {
    let mut object = Map::new();
    object.insert("view".to_owned(), json!(view.name()));
    object.insert("cluster".to_owned(), json!(state.cluster.to_string()));
    object.insert("name".to_owned(), json!(state.name));
    object.insert("verdict".to_owned(), json!(assessment.verdict));
    object.insert("coordinator_epoch".to_owned(), json!(state.coordinator_epoch));
    object.insert("wrong".to_owned(), json!(is_wrong));

    for (key, value) in page.json() {
        // The counts also have a block of this name, which would hide the cluster's id.
        let key = if key == "cluster" { "overview".to_owned() } else { key };
        object.insert(key, value);
    }

    if view == View::Brief {
        object.insert("contents".to_owned(), shards_json::to_json(state));
        let expanding = state
            .expansion_progress
            .map(|moves| json!({ "buckets_moved": moves.moved, "buckets_planned": moves.planned }));
        object.insert("expanding".to_owned(), json!(expanding));
    }
    Value::Object(object)
}

//! The cluster at a glance, as text. `top` and the status page only lay them out.

use indicatif::HumanBytes;
use outrigger_cluster::admin::{ClusterState, Diagnostics, HostState};
use outrigger_cluster::agent::ProcessState;
use outrigger_cluster::catalog::tables::{ClusterRunState, HistoryEntry};
use serde::Serialize;

use super::rates::Rates;
use crate::cli::page::Page;
use crate::cli::state::replicas::{CATALOG, Pair, ReplicaEntry, pairs};
use crate::cli::state::{findings, problems};
use crate::cli::time::utc;

#[derive(Debug, Serialize)]
pub(super) struct Overview {
    pub(super) level: Level,
    pub(super) headline: &'static str,
    pub(super) summary: String,
    /// The findings of `state -e`: headings, each with its lines.
    pub(super) problems: Vec<(String, Vec<String>)>,
    pub(super) tables: [Table; 3],
}

/// How urgently something needs an administrator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok,
    Warning,
    Critical,
}

#[derive(Debug, Serialize)]
pub(super) struct Table {
    pub(super) title: &'static str,
    pub(super) columns: &'static [&'static str],
    pub(super) rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) level: Level,
    pub(super) cells: Vec<String>,
}

impl Overview {
    pub(super) fn new(
        state: &ClusterState,
        diagnostics: &Diagnostics,
        history: &[HistoryEntry],
        rates: &Rates,
    ) -> Self {
        let pairs = pairs(state);
        let mut report = Page::default();
        let has_problems =
            findings::add(&mut report, state, diagnostics, None) || problems::has_problems(state);
        let (level, headline) = if state.run_state == ClusterRunState::Stopped {
            (Level::Warning, "The cluster is stopped")
        } else if !pairs.iter().all(is_available) {
            (Level::Critical, "Contents are unavailable")
        } else if has_problems {
            (Level::Warning, "The cluster needs attention")
        } else {
            (Level::Ok, "The cluster is healthy")
        };
        let replicas = || pairs.iter().flat_map(|pair| &pair.replicas);
        let summary = format!(
            "cluster {:.8}: {} of {} hosts connected, {} of {} replicas in sync",
            state.cluster.to_string(),
            state.hosts.iter().filter(|host| host.agent_connected).count(),
            state.hosts.len(),
            replicas().filter(|it| is_sound(it)).count(),
            replicas().count(),
        );
        let tables = [
            Table {
                title: "Contents",
                columns: &["Content", "Primary", "Mirrors", "Epoch", "Lag", "Log rate", "State"],
                rows: pairs.iter().map(|pair| shard_row(pair, rates)).collect(),
            },
            Table {
                title: "Hosts",
                columns: &["Host", "Agent", "Primaries", "Mirrors", "Down", "Log rate", "Catalog"],
                rows: state.hosts.iter().map(|host| host_row(host, &pairs, rates)).collect(),
            },
            Table {
                title: "History",
                columns: &["Time (UTC)", "Dbid", "Event"],
                rows: history.iter().rev().map(history_row).collect(),
            },
        ];
        let mut problems = report.paragraphs();
        // Instances without an agent have no findings.
        if has_problems && problems.is_empty() {
            problems.push(("see the tables of `outrigger state -e`".to_owned(), Vec::new()));
        }
        Self { level, headline, summary, problems, tables }
    }
}

/// Returns whether a primary serves the shard. A mirror that could take over is not enough.
pub(super) fn is_available(pair: &Pair<'_>) -> bool {
    pair.is_usable() && pair.primary().is_some_and(ReplicaEntry::is_alive)
}

fn is_sound(replica: &ReplicaEntry<'_>) -> bool {
    replica.in_sync() && replica.is_alive()
}

fn shard_row(pair: &Pair<'_>, rates: &Rates) -> Row {
    let level = if !is_available(pair) {
        Level::Critical
    } else if pair.replicas.iter().all(is_sound) {
        Level::Ok
    } else {
        Level::Warning
    };
    let place = |replica: &ReplicaEntry<'_>| {
        if let Some(&ProcessState::Rebuilding { done_bytes, total_bytes }) = replica.process() {
            let percent = problems::percent(done_bytes, total_bytes).unwrap_or(0);
            return format!("{}:{} ({percent}% copied)", replica.host(), replica.port());
        }
        let condition = match (replica.is_alive(), replica.in_sync()) {
            (true, true) => "",
            _ if replica.is_recovering() => " (recovering)",
            (true, false) => " (out)",
            (false, _) => " (down)",
        };
        format!("{}:{}{condition}", replica.host(), replica.port())
    };
    let cells = vec![
        if pair.shard == CATALOG { "catalog".to_owned() } else { pair.shard.to_string() },
        or_dash(pair.primary().map(place)),
        or_dash(pair.mirrors().map(place).reduce(|all, next| format!("{all}, {next}"))),
        or_dash(pair.state.map(|state| state.epoch.number)),
        or_dash(pair.mirrors().map(ReplicaEntry::lag_bytes).max().map(HumanBytes)),
        rate_text(rates.bytes_per_second(pair.shard)),
        pair.note().to_owned(),
    ];
    Row { level, cells }
}

fn host_row(host: &HostState, pairs: &[Pair<'_>], rates: &Rates) -> Row {
    let all = pairs.iter().flat_map(|pair| &pair.replicas);
    let (up, down): (Vec<&ReplicaEntry<'_>>, Vec<_>) =
        all.filter(|it| it.host() == host.host.name).partition(|it| it.is_alive());
    let level = match (host.agent_connected, down.is_empty()) {
        (false, _) => Level::Critical,
        (true, false) => Level::Warning,
        (true, true) => Level::Ok,
    };
    let data = || up.iter().filter(|it| it.shard != CATALOG);
    let written =
        data().filter(|it| it.in_sync()).filter_map(|it| rates.bytes_per_second(it.shard));
    let catalog = up.iter().find(|it| it.shard == CATALOG);
    let cells = vec![
        host.host.name.clone(),
        if host.agent_connected { "connected" } else { "no answer" }.to_owned(),
        data().filter(|it| it.is_primary()).count().to_string(),
        data().filter(|it| !it.is_primary()).count().to_string(),
        down.len().to_string(),
        rate_text(written.reduce(u64::saturating_add)),
        or_dash(catalog.map(|it| if it.is_primary() { "coordinator" } else { "standby" })),
    ];
    Row { level, cells }
}

fn history_row(entry: &HistoryEntry) -> Row {
    let dbid = or_dash(Some(entry.dbid).filter(|dbid| dbid.0 != 0));
    let cells = vec![format!("{:.19}", utc(entry.at)), dbid, entry.description.clone()];
    Row { level: Level::Ok, cells }
}

fn rate_text(bytes_per_second: Option<u64>) -> String {
    or_dash(bytes_per_second.map(|bytes| format!("{}/s", HumanBytes(bytes))))
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

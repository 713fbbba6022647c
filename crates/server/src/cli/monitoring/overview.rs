//! The cluster at a glance. `top` and the status page only lay it out.
//!
//! An [`Overview`] is serialised as it is, for `top --json` and for `status.js`, so the names of
//! its fields are an interface.

use std::num::NonZeroU64;
use std::time::SystemTime;

use outrigger_cluster::internals::admin::{ClusterState, Diagnostics, HostState, OperationState};
use outrigger_cluster::internals::{ArchiveReport, HistoryEntry, ProcessState, STATUS_ROW_PREFIX};
use serde::Serialize;
use serde_json::{Map, Value};

use super::rates::{Rates, Sample};
use crate::cli::page::Page;
use crate::cli::state::findings::{Assessment, Level};
use crate::cli::state::replicas::{Pair, ReplicaEntry, pairs};
use crate::cli::state::{archive, problems, tables};
use crate::cli::time::utc;

/// The number of events of the history that are shown.
const EVENTS: usize = 30;

#[derive(Debug, Serialize)]
pub(super) struct Overview {
    name: String,
    #[serde(flatten)]
    pub(super) assessment: Assessment,
    pub(super) summary: String,
    mirroring: Option<String>,
    pub(super) contents: Vec<Content>,
    pub(super) hosts: Vec<Host>,
    pub(super) replicas: Vec<Replica>,
    pub(super) operations: Vec<Operation>,
    pub(super) samples: Vec<Sample>,
    /// What `state` shows of the archives, as text and as JSON.
    #[serde(skip)]
    pub(super) archive_text: String,
    #[serde(flatten)]
    archives: Map<String, Value>,
    /// The time in UTC and the event, the newest first.
    pub(super) history: Vec<[String; 2]>,
}

#[derive(Debug, Serialize)]
pub(super) struct Content {
    pub(super) id: i32,
    pub(super) level: Level,
    pub(super) condition: &'static str,
    pub(super) lag_bytes: Option<u64>,
    pub(super) commits_per_second: Option<f64>,
}

#[derive(Debug, Serialize)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) level: Level,
    pub(super) is_connected: bool,
    /// Of the disk with the least free space.
    pub(super) free_bytes: Option<u64>,
    disk_bytes: Option<u64>,
}

#[derive(Debug, Serialize)]
pub(super) struct Replica {
    pub(super) content: i32,
    pub(super) host: String,
    label: String,
    pub(super) is_primary: bool,
    prefers_primary: bool,
    /// `None` while it is in sync, answers and is ready.
    pub(super) trouble: Option<String>,
    is_recovering: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct Operation {
    id: u64,
    administrator: String,
    pub(super) title: String,
    pub(super) step: String,
    pub(super) percent: u64,
}

impl Overview {
    pub(super) fn new(
        state: &ClusterState,
        diagnostics: &Diagnostics,
        history: &[HistoryEntry],
        rates: &Rates,
    ) -> Self {
        let pairs = pairs(state);
        let replicas: Vec<_> = pairs.iter().flat_map(Pair::remaining).collect();
        let mut archives = Page::default();
        if let Some(report) = ArchiveReport::of(diagnostics) {
            archive::add(&mut archives, &report);
        }

        Self {
            name: state.name.clone(),
            assessment: Assessment::new(state, diagnostics, Vec::new(), SystemTime::now()),
            summary: summary(&state.hosts, &replicas),
            mirroring: tables::mirroring(state).map(|kind| kind.to_string()),
            contents: pairs.iter().map(|pair| content(pair, rates)).collect(),
            hosts: state.hosts.iter().map(|member| host(member, &replicas)).collect(),
            replicas: replicas.into_iter().map(replica).collect(),
            operations: state.operations.iter().map(operation).collect(),
            samples: rates.samples.iter().copied().collect(),
            archive_text: archives.text(),
            archives: archives.json(),
            history: history.iter().rev().filter_map(event).take(EVENTS).collect(),
        }
    }
}

fn summary(hosts: &[HostState], replicas: &[&ReplicaEntry<'_>]) -> String {
    format!(
        "{} of {} hosts connected, {} of {} replicas in sync",
        hosts.iter().filter(|host| host.agent_connected).count(),
        hosts.len(),
        replicas.iter().filter(|replica| replica.is_sound()).count(),
        replicas.len(),
    )
}

fn content(pair: &Pair<'_>, rates: &Rates) -> Content {
    let (level, condition) = if pair.is_unused {
        (Level::Warning, "not in use")
    } else if !pair.is_available() {
        (Level::Critical, "unavailable")
    } else if !pair.takes_writes() {
        (Level::Critical, "writes wait")
    } else if pair.has_state_mismatch() {
        (Level::Warning, "mirror differs")
    } else if pair.has_single_copy_left() {
        (Level::Warning, "single copy")
    } else if pair.is_changing() || !pair.is_complete() {
        (Level::Warning, "changing")
    } else if !pair.is_ready() {
        (Level::Warning, "mirror waits")
    } else if pair.is_served_by_mirror() {
        (Level::Warning, "switched")
    } else {
        (Level::Ok, "ok")
    };

    // The lag of a dead mirror only grows, and would hide that of all others.
    let lag_bytes =
        pair.mirrors().filter(|mirror| mirror.is_alive()).map(ReplicaEntry::lag_bytes).max();
    let rate = pair.primary().and_then(|primary| rates.of_instances.get(&primary.id()));
    Content { id: pair.shard.0, level, condition, lag_bytes, commits_per_second: rate.copied() }
}

fn host(host: &HostState, replicas: &[&ReplicaEntry<'_>]) -> Host {
    let here = replicas.iter().filter(|replica| replica.host() == host.host.name);
    let level = if !host.agent_connected {
        Level::Critical
    } else if here.clone().all(|replica| replica.is_sound() && !replica.is_waiting()) {
        Level::Ok
    } else {
        Level::Warning
    };

    // The last report of a replica that is gone may be long out of date.
    let reports = here.filter(|replica| replica.is_alive()).filter_map(|replica| replica.status);
    let disks = reports.filter_map(|status| Some((status.free_bytes?, status.usage?.disk_bytes)));
    let (free_bytes, disk_bytes) = disks.min().unzip();
    let disk_bytes = disk_bytes.map(|size| size.map_or(0, NonZeroU64::get));
    let name = host.host.name.clone();
    Host { name, level, is_connected: host.agent_connected, free_bytes, disk_bytes }
}

fn replica(replica: &ReplicaEntry<'_>) -> Replica {
    let trouble = match replica.process() {
        Some(&ProcessState::Rebuilding { done_bytes, total_bytes }) => {
            Some(format!("{}% copied", problems::percent(done_bytes, total_bytes).unwrap_or(0)))
        }
        _ if replica.is_sound() && replica.differs_at.is_some() => Some("differs".to_owned()),
        _ if replica.is_sound() && replica.is_waiting() => Some("not ready".to_owned()),
        _ if replica.is_sound() => None,
        _ if replica.is_unlinked() => Some("no link".to_owned()),
        _ if replica.is_recovering() => Some("recovering".to_owned()),
        _ if replica.is_alive() => Some("excluded".to_owned()),
        _ => Some("down".to_owned()),
    };

    Replica {
        content: replica.shard.0,
        host: replica.host().to_owned(),
        label: replica.label(),
        is_primary: replica.is_primary(),
        prefers_primary: replica.prefers_primary(),
        trouble,
        is_recovering: replica.is_recovering(),
    }
}

fn operation(operation: &OperationState) -> Operation {
    let OperationState { id, administrator, title, step, .. } = operation.clone();
    let step = step.unwrap_or_default();
    Operation { id: id.0, administrator, title, step, percent: operation.percent() }
}

/// Returns the time and the text of an event. The rows in WarehousePG's wording are left out,
/// because the history also has their events in plain words. `outrigger catalog` shows both.
fn event(entry: &HistoryEntry) -> Option<[String; 2]> {
    let mut text = entry.description.replace("contentid", "content");
    if let Some(dbid) = entry.dbid
        && !text.contains("dbid")
    {
        text = format!("dbid {dbid}: {text}");
    }

    if text.starts_with(STATUS_ROW_PREFIX) {
        return None;
    }

    let to_the_second = format!("{:.19}", utc(entry.at));
    Some([to_the_second, text])
}

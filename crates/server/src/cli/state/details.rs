//! `outrigger state -b -s -f`: counts, segment details, and the standby.
//!
//! The titles follow WarehousePG's `gpstate`. LSNs are as the instances last reported them to the
//! coordinator, so they may be a second old.

use outrigger_cluster::internals::admin::{ClusterState, ReplicaState};
use outrigger_cluster::internals::{ClusterRunState, ProcessState};

use super::problems::recovery_type;
use super::replicas::{Pair, ReplicaEntry, StreamState, catalog_pair, data_pairs, pairs};
use super::tables::{client_addresses, role, shown_columns};
use crate::cli::page::{Cell, Fact, Label, Page, Row, UNTITLED};

/// Of a larger cluster, the counts are followed only by the contents that need a look.
const MAX_LISTED_CONTENTS: usize = 32;

const SHARDS: &[Label] = &[
    ("Content", "content"),
    ("Primary", "primary"),
    ("Port", "port"),
    ("Epoch", "epoch"),
    ("In-sync set", "in_sync_set"),
    ("Bytes behind", "lag_bytes"),
    ("Condition", "note"),
    ("Client address", "client_addresses"),
];

/// Returns the facts about the cluster and its coordinator, with which `-b` and `-s` begin.
fn cluster_facts(state: &ClusterState) -> Vec<Fact> {
    let run_state = match state.run_state {
        ClusterRunState::Creating => "Being created",
        ClusterRunState::Running => "Running",
        ClusterRunState::Stopped => "Stopped",
        ClusterRunState::ShutDown { .. } => "Shut down automatically",
    };

    let mut facts = vec![
        Fact::new("Cluster", "id", state.cluster.to_string()),
        Fact::new("Cluster state", "state", run_state),
        Fact::new("Coordinator's epoch", "coordinator_epoch", state.coordinator_epoch),
    ];
    if let ClusterRunState::ShutDown { reason } = &state.run_state {
        facts.push(Fact::new("Why", "why", reason));
    }

    if let Some(catalog) = catalog_pair(state)
        && !catalog.replicas.is_empty()
    {
        if let Some(coordinator) = catalog.primary().map(instance_summary) {
            facts.push(Fact::new("Coordinator instance", "coordinator", coordinator));
        }

        let standby = catalog.remaining_mirrors().next().map(instance_summary);
        let standby = Cell::or_missing(standby, "No coordinator standby configured");
        facts.push(Fact::new("Coordinator standby", "standby", standby));
    }
    facts
}

fn instance_summary(replica: &ReplicaEntry<'_>) -> String {
    let condition = if replica.is_primary() {
        "active"
    } else if !replica.is_alive() {
        "down"
    } else if replica.in_sync() {
        "passive, in sync"
    } else {
        "passive, not in sync"
    };
    format!("{} port {}, {condition}", replica.host(), replica.port())
}

/// `-b`: the counts, by the role that each segment should have.
pub(super) fn brief(state: &ClusterState) -> Page {
    let pairs = data_pairs(state);
    let (primaries, mirrors): (Vec<_>, Vec<_>) =
        pairs.iter().flat_map(|pair| &pair.replicas).partition(|replica| replica.prefers_primary());

    let mut page = Page::default();
    let mut facts = cluster_facts(state);
    let total = primaries.len() + mirrors.len();
    facts.push(Fact::new("Total segment instance count from metadata", "instances", total));
    page.facts("cluster", UNTITLED, facts).rule();
    page.facts("primaries", "Primary Segment Status", counts(&primaries)).rule();

    let acting = mirrors.iter().filter(|replica| replica.is_primary()).count();
    let mut facts = counts(&mirrors);
    facts.push(Fact::new("Acting as primary", "acting_as_primary", acting));
    facts.push(Fact::new("Acting as mirror", "acting_as_mirror", mirrors.len() - acting));
    page.facts("mirrors", "Mirror Segment Status", facts).rule();

    add_contents(&mut page, pairs);
    page
}

fn counts(replicas: &[&ReplicaEntry<'_>]) -> Vec<Fact> {
    let total = replicas.len();
    let up = replicas.iter().filter(|replica| replica.is_marked_up()).count();
    let connected = replicas.iter().filter(|replica| replica.is_alive()).count();
    let running = replicas.iter().filter(|replica| replica.pid().is_some()).count();
    let unreported = replicas.iter().filter(|replica| replica.process().is_none()).count();

    vec![
        Fact::new("Total", "total", total),
        Fact::new("Valid at coordinator", "valid", up),
        Fact::new("Failures at coordinator", "failures", total - up),
        Fact::new("Connected to coordinator", "in_touch", connected),
        Fact::new("Processes found", "processes_found", running),
        Fact::new("Processes missing", "processes_missing", total - running - unreported),
        Fact::new("Processes not reported by an agent", "processes_unknown", unreported),
    ]
}

fn add_contents(page: &mut Page, mut pairs: Vec<Pair<'_>>) {
    let total = pairs.len();
    if total > MAX_LISTED_CONTENTS {
        pairs.retain(|pair| !pair.is_complete() || pair.roles_are_switched());
    }
    let omitted = total - pairs.len();

    if omitted == 0 || !pairs.is_empty() {
        let columns = shown_columns(SHARDS, &pairs);
        let rows = pairs.iter().map(|pair| content_row(pair, columns)).collect();
        page.rows("summary", "Contents (shards) and their acting primaries", columns, rows);
    }
    if omitted > 0 {
        page.line(format!(
            "{omitted} contents are in sync and in their preferred roles; `outrigger state -c` \
             lists all"
        ));
    }
}

fn content_row(pair: &Pair<'_>, columns: &[Label]) -> Row {
    let primary = pair.primary();
    let cells = [
        pair.shard.into(),
        Cell::or_dash(primary.map(ReplicaEntry::host)),
        Cell::or_dash(primary.map(ReplicaEntry::port)),
        Cell::or_dash(pair.state.map(|state| state.epoch.number)),
        pair.in_sync_set().into(),
        Cell::or_dash(pair.remaining_mirrors().map(ReplicaEntry::lag_bytes).max()),
        pair.note().into(),
        Cell::or_dash(primary.map(client_addresses)),
    ];
    Row::new(cells.into_iter().take(columns.len())).bad_if(!pair.is_usable())
}

/// `-s`: the details of each segment.
pub(super) fn detailed(state: &ClusterState) -> Page {
    let mut segments = Vec::new();
    for pair in pairs(state) {
        segments.extend(pair.replicas.iter().map(|replica| segment_facts(&pair, replica)));
    }

    let mut page = Page::default();
    page.facts("cluster", UNTITLED, cluster_facts(state)).rule();
    page.blocks("segments", segments);
    page
}

fn segment_facts(pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> Vec<Fact> {
    let mut facts = identity_facts(pair, replica);

    if let Some(ProcessState::Rebuilding { done_bytes, total_bytes }) = replica.process() {
        facts.push(Fact::new("Recovery type", "recovery_type", recovery_type(replica)));
        facts.push(Fact::new("Recovered bytes", "recovered_bytes", *done_bytes));
        facts.push(Fact::new("Bytes to recover", "total_bytes", *total_bytes));
    }
    if let Some(status) = replica.status {
        facts.extend(log_facts(replica, status));
    }

    facts.extend(status_facts(pair, replica));
    facts
}

/// Returns where a segment is, and which roles it has.
fn identity_facts(pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> Vec<Fact> {
    let current_role = if replica.is_primary() { "Primary" } else { "Mirror" };
    let preferred_role = if replica.prefers_primary() { "Primary" } else { "Mirror" };

    let mut facts = vec![
        Fact::new("Hostname", "hostname", replica.host()),
        Fact::new("Address", "address", replica.address()),
        Fact::new("Datadir", "datadir", replica.data_dir()),
        Fact::new("Port", "port", replica.port()),
        Fact::new("Dbid", "dbid", Cell::or_dash(replica.dbid())),
        Fact::new("Content", "content", replica.shard),
        Fact::new("Instance", "instance", replica.id().to_string()),
        Fact::new("Acts as", "acts_as", role(replica)),
        Fact::new("Current role", "role", current_role),
        Fact::new("Preferred role", "preferred_role", preferred_role),
        Fact::new("Mirror status", "mirror_status", mirror_status(pair, replica)),
    ];
    if !replica.client_addresses().is_empty() {
        facts.push(Fact::new("Client address", "client_addresses", client_addresses(replica)));
    }
    facts
}

/// Returns the positions in a segment's log. Those of a mirror that cannot be reached are unknown.
fn log_facts(replica: &ReplicaEntry<'_>, status: &ReplicaState) -> Vec<Fact> {
    let known = (status.is_reachable || replica.is_primary()).then_some(status);
    let durable = known.map(|status| status.durable);
    let commit = known.map(|status| status.commit.unwrap_or_default());
    let applied = known.map(|status| status.applied.unwrap_or_default());

    let mut facts = vec![
        Fact::new("Flush Location", "durable_lsn", Cell::or_unknown(durable)),
        Fact::new("Commit Location", "commit_lsn", Cell::or_unknown(commit)),
        Fact::new("Replay Location", "applied_lsn", Cell::or_unknown(applied)),
    ];
    if replica.is_primary() {
        return facts;
    }

    let unsent = Cell::or_unknown(known.map(|status| status.lag_bytes));
    let unapplied = durable.zip(applied).map(|(durable, applied)| durable.since(applied));
    let unapplied = Cell::or_unknown(unapplied);
    facts.push(Fact::new("Bytes remaining to send to mirror", "lag_bytes", unsent));
    facts.push(Fact::new("Bytes received but remain to replay", "replay_bytes", unapplied));
    facts
}

/// Returns what the agent, the catalog and failure detection say about a segment.
fn status_facts(pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> Vec<Fact> {
    let pid = match replica.process() {
        Some(_) => Cell::or_missing(replica.pid(), "Not found"),
        None => Cell::UNKNOWN,
    };
    let configured = if replica.is_marked_up() { "Up" } else { "Down" };

    let mut facts = vec![
        Fact::new("PID", "pid", pid),
        Fact::new("Configuration reports status as", "config_status", configured),
        Fact::new("Database status", "status", replica.health_text()),
        Fact::new("In sync", "in_sync", replica.in_sync()),
        Fact::new("Excluded until recovered", "held", replica.is_excluded()),
    ];
    if let Some(state) = pair.state {
        facts.push(Fact::new("Epoch", "epoch", state.epoch.number));
        facts.push(Fact::new("Configuration version", "version", state.version.0));
    }

    facts.push(Fact::new("In-sync set", "in_sync_set", pair.in_sync_set()));
    facts.push(Fact::new("Status of the content", "note", pair.note()));
    facts
}

fn mirror_status(pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> &'static str {
    if replica.is_primary() {
        let has_mirror = pair.replicas.iter().any(|other| other.id() != replica.id());
        return if !has_mirror {
            "Not configured"
        } else if pair.is_synchronized() {
            "Synchronized"
        } else {
            "Not In Sync"
        };
    }

    match replica.stream_state() {
        Some(StreamState::Backup) => "Copying files from primary",
        Some(StreamState::Startup | StreamState::Catchup) => "Catchup",
        Some(StreamState::Streaming) => "Streaming",
        None => "Not In Sync",
    }
}

/// `-f`: the standby, and its replication stream.
pub(super) fn standby(state: &ClusterState) -> Page {
    let catalog = catalog_pair(state);
    let standby = catalog.as_ref().and_then(|pair| pair.remaining_mirrors().next());

    let mut page = Page::default();
    match standby {
        Some(standby) => {
            page.facts("standby", "Standby coordinator details", standby_facts(standby))
        }
        None => page.remark("notes", "Standby coordinator instance not configured"),
    };

    page.rule().line("-pg_stat_replication").rule();
    match standby.and_then(stream_facts) {
        Some(facts) => page.facts("replication", UNTITLED, facts),
        None => page.remark("notes", "No entries found."),
    };
    page
}

fn standby_facts(standby: &ReplicaEntry<'_>) -> Vec<Fact> {
    let pid = match standby.process() {
        Some(_) => Cell::or_dash(standby.pid()),
        None => Cell::UNKNOWN,
    };
    let status = match standby.process() {
        Some(ProcessState::Running { .. }) => "Standby host passive",
        Some(_) if standby.is_rebuilding() => "Copying files from coordinator",
        Some(_) => "Standby process not running",
        // Its agent has not reported, but a standby that replicates must be running.
        None if standby.is_alive() => "Standby host passive",
        None => "Status could not be determined",
    };

    vec![
        Fact::new("Standby address", "address", standby.address()),
        Fact::new("Standby host", "host", standby.host()),
        Fact::new("Standby data directory", "datadir", standby.data_dir()),
        Fact::new("Standby port", "port", standby.port()),
        Fact::new("Standby PID", "pid", pid),
        Fact::new("Standby status", "status", status),
    ]
}

/// Returns `None` if no log is streamed to the standby.
fn stream_facts(standby: &ReplicaEntry<'_>) -> Option<Vec<Fact>> {
    let status = standby.status?;
    let stream = standby.stream_state()?;
    let sync = if status.in_sync { "sync" } else { "not in sync" };

    Some(vec![
        Fact::new("WAL Sender State", "sender_state", stream.as_str()),
        Fact::new("Sync state", "sync_state", sync),
        Fact::new("Flush Location", "durable_lsn", status.durable),
        Fact::new("Replay Location", "applied_lsn", status.applied.unwrap_or_default()),
        Fact::new("Bytes behind", "lag_bytes", status.lag_bytes),
    ])
}

//! `outrigger state -b -s -f`: counts, segment details, and the standby.
//!
//! LSNs are as last reported.

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::{ClusterRunState, ProcessState};

use super::problems::recovery_type;
use super::replicas::{CATALOG, Pair, ReplicaEntry, data_pairs, pairs};
use super::tables::{client_addresses, port, role, shown_columns};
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

fn head(state: &ClusterState) -> Vec<Fact> {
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

    let catalog = pairs(state).into_iter().find(|pair| pair.shard == CATALOG);
    if let Some(pair) = catalog
        && !pair.replicas.is_empty()
    {
        if let Some(coordinator) = pair.primary() {
            facts.push(Fact::new(
                "Coordinator instance",
                "coordinator",
                instance_summary(coordinator),
            ));
        }
        let standby = pair.mirrors().find(|replica| !replica.is_being_removed());
        let none = Cell::Missing("No coordinator standby configured");
        facts.push(Fact::new(
            "Coordinator standby",
            "standby",
            standby.map_or(none, instance_summary),
        ));
    }
    facts
}

fn instance_summary(replica: &ReplicaEntry<'_>) -> Cell {
    let alive = if replica.is_primary() {
        "active"
    } else if !replica.is_alive() {
        "down"
    } else if replica.in_sync() {
        "passive, in sync"
    } else {
        "passive, not in sync"
    };
    format!("{} port {}, {alive}", replica.host(), replica.port()).into()
}

/// `-b`: the counts.
pub(super) fn brief(state: &ClusterState) -> Page {
    let pairs = data_pairs(state);
    let mut page = Page::default();
    let mut facts = head(state);
    let total: usize = pairs.iter().map(|pair| pair.replicas.len()).sum();
    facts.push(Fact::new("Total segment instance count from metadata", "instances", count(total)));
    page.facts("cluster", UNTITLED, facts).rule();

    let of = |preferred: bool| -> Vec<&ReplicaEntry<'_>> {
        let replicas = pairs.iter().flat_map(|pair| &pair.replicas);
        replicas.filter(|replica| replica.prefers_primary() == preferred).collect()
    };
    page.facts("primaries", "Primary Segment Status", counts(&of(true))).rule();

    let mirrors = of(false);
    let acting = mirrors.iter().filter(|replica| replica.is_primary()).count();
    let mut facts = counts(&mirrors);
    facts.push(Fact::new("Acting as primary", "acting_as_primary", count(acting)));
    facts.push(Fact::new("Acting as mirror", "acting_as_mirror", count(mirrors.len() - acting)));
    page.facts("mirrors", "Mirror Segment Status", facts).rule();
    add_contents(&mut page, pairs);
    page
}

fn add_contents(page: &mut Page, mut pairs: Vec<Pair<'_>>) {
    let total = pairs.len();
    if total > MAX_LISTED_CONTENTS {
        pairs.retain(|pair| !pair.is_complete() || pair.roles_are_switched());
    }

    if pairs.len() == total || !pairs.is_empty() {
        let columns = shown_columns(SHARDS, &pairs);
        page.rows("summary", "Contents and their acting primary", columns, shards(&pairs, columns));
    }
    if pairs.len() < total {
        page.line(format!(
            "{} contents are in sync and in their preferred roles; `outrigger state -c` lists all",
            total - pairs.len()
        ));
    }
}

fn count(count: usize) -> Cell {
    (count as u64).into()
}

fn counts(replicas: &[&ReplicaEntry<'_>]) -> Vec<Fact> {
    let of = |test: &dyn Fn(&ReplicaEntry<'_>) -> bool| {
        replicas.iter().filter(|replica| test(replica)).count()
    };
    let valid = of(&|replica| replica.is_marked_up());
    let runs = of(&|replica| matches!(replica.process(), Some(ProcessState::Running { .. })));
    let unknown = of(&|replica| replica.process().is_none());
    vec![
        Fact::new("Total", "total", count(replicas.len())),
        Fact::new("Valid at coordinator", "valid", count(valid)),
        Fact::new("Failures at coordinator", "failures", count(replicas.len() - valid)),
        Fact::new("Connected to coordinator", "in_touch", count(of(&|replica| replica.is_alive()))),
        Fact::new("Processes found", "processes_found", count(runs)),
        Fact::new("Processes missing", "processes_missing", count(replicas.len() - runs - unknown)),
        Fact::new("Processes not reported by an agent", "processes_unknown", count(unknown)),
    ]
}

fn shards(pairs: &[Pair<'_>], columns: &[Label]) -> Vec<Row> {
    let row = |pair: &Pair<'_>| {
        let nothing = || Cell::Missing("-");
        let primary = pair.primary();
        let behind = pair
            .mirrors()
            .filter(|replica| !replica.is_being_removed())
            .map(ReplicaEntry::lag_bytes)
            .max();

        let cells = [
            Cell::Signed(i64::from(pair.shard.0)),
            primary.map_or(nothing(), |replica| replica.host().into()),
            primary.map_or(nothing(), port),
            pair.state.map_or(nothing(), |state| state.epoch.number.into()),
            pair.in_sync_set().into(),
            behind.map_or(nothing(), Cell::from),
            pair.note().into(),
            primary.map_or(nothing(), client_addresses),
        ];
        Row::new(cells.into_iter().take(columns.len())).bad_if(!pair.is_usable())
    };
    pairs.iter().map(row).collect()
}

/// `-s`: the details of each segment.
pub(super) fn detailed(state: &ClusterState) -> Page {
    let mut page = Page::default();
    page.facts("cluster", UNTITLED, head(state)).rule();
    let pairs = pairs(state);
    let replicas =
        pairs.iter().flat_map(|pair| pair.replicas.iter().map(move |replica| (pair, replica)));
    page.blocks("segments", replicas.map(|(pair, replica)| segment(pair, replica)).collect());
    page
}

fn segment(pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> Vec<Fact> {
    let unknown = || Cell::Missing("Unknown");
    let word = |primary: bool| if primary { "Primary" } else { "Mirror" };
    let dbid = replica.dbid().map_or(Cell::Missing("-"), |dbid| u64::from(dbid.0).into());
    let mut facts = vec![
        Fact::new("Hostname", "hostname", replica.host()),
        Fact::new("Address", "address", replica.address()),
        Fact::new("Datadir", "datadir", replica.data_dir()),
        Fact::new("Port", "port", port(replica)),
        Fact::new("Dbid", "dbid", dbid),
        Fact::new("Content", "content", Cell::Signed(i64::from(replica.shard.0))),
        Fact::new("Instance", "instance", replica.id().to_string()),
        Fact::new("Acts as", "acts_as", role(replica)),
        Fact::new("Current role", "role", word(replica.is_primary())),
        Fact::new("Preferred role", "preferred_role", word(replica.prefers_primary())),
        Fact::new("Mirror status", "mirror_status", mirror_status(pair, replica)),
    ];

    if !replica.client_addresses().is_empty() {
        facts.push(Fact::new("Client address", "client_addresses", client_addresses(replica)));
    }

    if let Some(ProcessState::Rebuilding { done_bytes, total_bytes }) = replica.process() {
        facts.push(Fact::new("Recovery type", "recovery_type", recovery_type(replica)));
        facts.push(Fact::new("Recovered bytes", "recovered_bytes", *done_bytes));
        facts.push(Fact::new("Bytes to recover", "total_bytes", *total_bytes));
    }

    if let Some(status) = replica.status {
        let durable = status.durable;
        let applied = status.applied.unwrap_or_default();
        let at = |lsn| {
            if status.is_reachable || replica.is_primary() { Cell::Lsn(lsn) } else { unknown() }
        };
        facts.push(Fact::new("Flush Location", "durable_lsn", at(durable)));
        facts.push(Fact::new(
            "Commit Location",
            "commit_lsn",
            at(status.commit.unwrap_or_default()),
        ));
        facts.push(Fact::new("Replay Location", "applied_lsn", at(applied)));

        if !replica.is_primary() {
            let known = status.is_reachable;
            let bytes = |bytes: u64| if known { bytes.into() } else { unknown() };
            facts.push(Fact::new(
                "Bytes remaining to send to mirror",
                "lag_bytes",
                bytes(status.lag_bytes),
            ));
            facts.push(Fact::new(
                "Bytes received but remain to replay",
                "replay_bytes",
                bytes(durable.since(applied)),
            ));
        }
    }

    let pid = match replica.process() {
        Some(ProcessState::Running { pid }) => u64::from(*pid).into(),
        Some(_) => Cell::Missing("Not found"),
        None => unknown(),
    };
    facts.push(Fact::new("PID", "pid", pid));

    let configured = if replica.is_marked_up() { "Up" } else { "Down" };
    facts.push(Fact::new("Configuration reports status as", "config_status", configured));
    facts.push(Fact::new("Database status", "status", replica.health_text()));
    facts.push(Fact::new("In sync", "in_sync", replica.in_sync()));
    facts.push(Fact::new("Excluded until recovered", "held", replica.is_excluded()));

    if let Some(state) = pair.state {
        facts.push(Fact::new("Epoch", "epoch", state.epoch.number));
        facts.push(Fact::new("Configuration version", "version", state.version.0));
    }

    facts.push(Fact::new("In-sync set", "in_sync_set", pair.in_sync_set()));
    facts.push(Fact::new("Status of the content", "note", pair.note()));
    facts
}

fn mirror_status(pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> &'static str {
    let others = pair.replicas.iter().filter(|other| other.id() != replica.id());
    if replica.is_primary() {
        return match (others.count(), pair.is_synchronized()) {
            (0, _) => "Not configured",
            (_, true) => "Synchronized",
            (_, false) => "Not In Sync",
        };
    }

    match replica.stream_state() {
        Some("backup") => "Copying files from primary",
        Some("catchup" | "startup") => "Catchup",
        Some(_) => "Streaming",
        None => "Not In Sync",
    }
}

/// `-f`: the standby.
pub(super) fn standby(state: &ClusterState) -> Page {
    let mut page = Page::default();
    let pair = pairs(state).into_iter().find(|pair| pair.shard == CATALOG);
    let standby =
        pair.as_ref().and_then(|pair| pair.mirrors().find(|replica| !replica.is_being_removed()));
    let Some(standby) = standby else {
        page.remark("notes", "Standby coordinator instance not configured");
        page.rule().line("-pg_stat_replication").rule().remark("notes", "No entries found.");
        return page;
    };

    let (pid, status) = match standby.process() {
        Some(ProcessState::Running { pid }) => {
            (Cell::from(u64::from(*pid)), Cell::from("Standby host passive"))
        }
        Some(ProcessState::Rebuilding { .. } | ProcessState::Rebuilt) => {
            (Cell::Missing("-"), "Copying files from coordinator".into())
        }
        Some(_) => (Cell::Missing("-"), "Standby process not running".into()),
        None if standby.is_alive() => (Cell::Missing("Unknown"), "Standby host passive".into()),
        None => (Cell::Missing("Unknown"), "Status could not be determined".into()),
    };

    let facts = vec![
        Fact::new("Standby address", "address", standby.address()),
        Fact::new("Standby host", "host", standby.host()),
        Fact::new("Standby data directory", "datadir", standby.data_dir()),
        Fact::new("Standby port", "port", port(standby)),
        Fact::new("Standby PID", "pid", pid),
        Fact::new("Standby status", "status", status),
    ];
    page.facts("standby", "Standby coordinator details", facts).rule();
    page.line("-pg_stat_replication").rule();

    let Some((status, stream)) = standby.status.zip(standby.stream_state()) else {
        page.remark("notes", "No entries found.");
        return page;
    };

    let sync = if status.in_sync { "sync" } else { "not in sync" };
    let facts = vec![
        Fact::new("WAL Sender State", "sender_state", stream),
        Fact::new("Sync state", "sync_state", sync),
        Fact::new("Flush Location", "durable_lsn", Cell::Lsn(status.durable)),
        Fact::new("Replay Location", "applied_lsn", Cell::Lsn(status.applied.unwrap_or_default())),
        Fact::new("Bytes behind", "lag_bytes", status.lag_bytes),
    ];
    page.facts("replication", UNTITLED, facts);
    page
}

//! `outrigger state -e`: everything that needs attention.

use outrigger_cluster::admin::{Caveat, ClusterState, InstanceCondition, VoteStatus};
use outrigger_cluster::agent::ProcessState;
use outrigger_cluster::catalog::tables::{ClusterRunState, DesiredState, Rebuild};

use super::replicas::{CATALOG, Pair, ReplicaEntry, data_pairs, pairs};
use crate::cli::page::{Cell, Label, Page, Row};
use crate::cli::votes;

const SWITCHED: &[Label] = &[
    ("Content", "content"),
    ("Current Primary", "primary"),
    ("Port", "primary_port"),
    ("Mirror", "mirror"),
    ("Port", "mirror_port"),
];
const UNSYNCHRONIZED: &[Label] = &[
    ("Content", "content"),
    ("Current Primary", "primary"),
    ("Port", "primary_port"),
    ("WAL sync remaining bytes", "remaining_bytes"),
    ("Mirror", "mirror"),
    ("Port", "mirror_port"),
    ("Log retained for", "slot_left_s"),
];
const DOWNED: &[Label] = &[
    ("Content", "content"),
    ("Segment", "segment"),
    ("Port", "port"),
    ("Config status", "config_status"),
    ("Status", "status"),
];
const RECOVERING: &[Label] = &[
    ("Content", "content"),
    ("Segment", "segment"),
    ("Port", "port"),
    ("Recovery type", "recovery_type"),
    ("Completed bytes (kB)", "completed_kb"),
    ("Total bytes (kB)", "total_kb"),
    ("Percentage completed", "percent"),
];
const CHANGING: &[Label] = &[
    ("Content", "content"),
    ("Epoch", "epoch"),
    ("In-sync set", "in_sync_set"),
    ("Condition", "note"),
];
const SUSPECTS: &[Label] =
    &[("Content", "content"), ("Segment", "segment"), ("Port", "port"), ("Seen as", "seen")];
const SILENT: &[Label] = &[
    ("Content", "content"),
    ("Segment", "segment"),
    ("Port", "port"),
    ("Unreachable at", "silent_at"),
];
const HOSTS: &[Label] = &[("Host", "host"), ("Agent", "agent")];
const REFUSALS: &[Label] = &[("Host", "host"), ("Reason", "reason")];
const CAVEATS: &[Label] = &[("Dbid", "dbid"), ("Finding", "finding")];

const CORRUPT: &[Label] = &[
    ("Content", "content"),
    ("Segment", "segment"),
    ("Port", "port"),
    ("From", "from_lsn"),
    ("to", "to_lsn"),
    ("Writes", "writes"),
    ("Cause", "cause"),
];

/// Returns a page with all problems, and whether there are any. `corrupt_ranges` are those that the
/// instances reported.
pub(in crate::cli) fn page(state: &ClusterState, corrupt_ranges: Vec<Row>) -> (Page, bool) {
    let mut page = Page::default();
    page.line("Segment Mirroring Status Report");
    let mut wrong = add_problems(state, &mut page);
    if !corrupt_ranges.is_empty() {
        wrong = true;
        let title = "Corrupt log that could not be repaired from another replica";
        page.rule().rows("corrupt_logs", title, CORRUPT, corrupt_ranges);
        page.remark("next", "`outrigger wal salvage DATADIR` on that host shows what is readable");
    }
    if !wrong {
        page.rule().remark("notes", "All segments are running normally");
    }
    (page, wrong)
}

/// Returns whether there are any problems.
pub(in crate::cli) fn has_problems(state: &ClusterState) -> bool {
    add_problems(state, &mut Page::default())
}

fn add_problems(state: &ClusterState, page: &mut Page) -> bool {
    let pairs_of_data = data_pairs(state);
    let banners = banners(state, &pairs_of_data);
    let mut wrong = !banners.is_empty();
    if wrong {
        page.rule();
    }
    for banner in banners {
        page.remark("banners", banner);
    }
    let mut table = |key, title: &str, columns, rows: Vec<Row>| {
        if !rows.is_empty() {
            wrong = true;
            page.rule().rows(key, title, columns, rows);
        }
    };
    let pair_rows = |row: fn(&Pair<'_>, &ReplicaEntry<'_>, &ReplicaEntry<'_>) -> Option<Row>| {
        let rows = pairs_of_data.iter().flat_map(|pair| {
            let primary = pair.primary();
            pair.mirrors().filter_map(move |mirror| row(pair, primary?, mirror))
        });
        rows.collect::<Vec<_>>()
    };
    let replica_rows = |row: fn(&ReplicaEntry<'_>) -> Option<Row>| {
        let replicas = pairs_of_data.iter().flat_map(|pair| &pair.replicas);
        replicas.filter_map(row).collect::<Vec<_>>()
    };
    table(
        "roles_switched",
        "Segments with Primary and Mirror Roles Switched",
        SWITCHED,
        pair_rows(|pair, primary, mirror| {
            (pair.roles_are_switched() && !mirror.is_being_removed()).then(|| {
                Row::new([
                    shard_cell(primary),
                    host_cell(primary),
                    port_cell(primary),
                    host_cell(mirror),
                    port_cell(mirror),
                ])
            })
        }),
    );
    table(
        "unsynchronized_pairs",
        "Unsynchronized Segment Pairs",
        UNSYNCHRONIZED,
        pair_rows(|_, primary, mirror| {
            (!mirror.in_sync() && !mirror.is_being_removed()).then(|| {
                let known = primary.is_alive() && mirror.is_alive();
                let remaining =
                    if known { mirror.lag_bytes().into() } else { Cell::Missing("Unknown") };
                Row::new([
                    shard_cell(primary),
                    host_cell(primary),
                    port_cell(primary),
                    remaining,
                    host_cell(mirror),
                    port_cell(mirror),
                    slot_time_left(mirror),
                ])
            })
        }),
    );
    table(
        "downed_segments",
        "Downed Segments (may include segments where status could not be retrieved)",
        DOWNED,
        replica_rows(|replica| is_down(replica).then(|| down_row(replica))),
    );
    table("segments_in_recovery", "Segments in recovery", RECOVERING, replica_rows(recovery_row));
    table(
        "suspect_segments",
        "Suspect Segments",
        SUSPECTS,
        replica_rows(|replica| {
            (replica.condition() == InstanceCondition::Suspect).then(|| {
                Row::new([
                    shard_cell(replica),
                    host_cell(replica),
                    port_cell(replica),
                    replica.health_text().into(),
                ])
            })
        }),
    );
    table(
        "silent_addresses",
        "Instances that are reachable on some of their networks only",
        SILENT,
        replica_rows(|replica| {
            let silent = &replica.instance?.unreachable_addresses;
            let at = || silent.join(" ").into();
            (!silent.is_empty()).then(|| {
                Row::new([shard_cell(replica), host_cell(replica), port_cell(replica), at()])
            })
        }),
    );
    let noted = |test: fn(&Pair<'_>) -> bool| {
        pairs_of_data.iter().filter(|pair| test(pair)).map(change_row).collect::<Vec<_>>()
    };
    table("double_faults", "Double Faults", CHANGING, noted(|pair| pair.is_double_fault()));
    table(
        "under_way",
        "Contents with a change in progress",
        CHANGING,
        noted(|pair| pair.is_changing()),
    );
    let silent = state.hosts.iter().filter(|host| !host.agent_connected);
    let silent = silent.map(|host| {
        Row::new([host.host.name.as_str().into(), host.host.agent_addresses.join(" ").into()])
    });
    table("hosts_without_agent", "Hosts whose agent is not connected", HOSTS, silent.collect());
    let refusing = state.hosts.iter().filter_map(|host| {
        Some(Row::new([host.host.name.as_str().into(), host.refusal.as_deref()?.into()]))
    });
    table("refusing_agents", "Agents that refuse this coordinator", REFUSALS, refusing.collect());
    let missing = state.votes.iter().filter(|vote| vote.status != VoteStatus::Voting);
    table(
        "missing_votes",
        &state.vote_count().to_string(),
        votes::COLUMNS,
        missing.map(votes::row).collect(),
    );
    let caveat = |it: &Caveat| Row::new([u64::from(it.dbid.0).into(), it.text.as_str().into()]);
    table("caveats", "What cannot be proved", CAVEATS, state.caveats.iter().map(caveat).collect());
    let catalog = pairs(state).into_iter().filter(|pair| pair.shard == CATALOG);
    let behind = catalog.flat_map(|pair| pair.replicas.clone()).filter(|replica| {
        !replica.is_primary()
            && !replica.is_being_removed()
            && (!replica.in_sync() || !replica.is_alive())
    });
    let behind = behind.map(|replica| down_row(&replica));
    table("standby", "Standby coordinator not in sync", DOWNED, behind.collect());
    wrong
}

/// Returns the most urgent messages, which no table can replace.
fn banners(state: &ClusterState, pairs: &[Pair<'_>]) -> Vec<String> {
    match &state.run_state {
        ClusterRunState::Creating if !state.instances.is_empty() => {
            vec!["The cluster is being created".to_owned()]
        }
        ClusterRunState::Stopped => vec![
            "The cluster was stopped by an administrator; start it with `outrigger start`"
                .to_owned(),
        ],
        ClusterRunState::ShutDown { reason } => vec![
            "DATABASE IS PROBABLY UNAVAILABLE".to_owned(),
            format!("The cluster shut down automatically: {reason}"),
        ],
        _ => {
            let lost: Vec<_> = pairs
                .iter()
                .filter(|pair| !pair.is_usable())
                .map(|pair| pair.shard.to_string())
                .collect();
            if lost.is_empty() {
                return Vec::new();
            }
            vec![
                "DATABASE IS PROBABLY UNAVAILABLE".to_owned(),
                format!("Contents without a usable instance: {}", lost.join(", ")),
            ]
        }
    }
}

pub(super) fn is_down(replica: &ReplicaEntry<'_>) -> bool {
    !replica.is_being_removed()
        && !replica.is_recovering()
        && (replica.is_excluded() || !replica.is_alive())
}

fn shard_cell(replica: &ReplicaEntry<'_>) -> Cell {
    Cell::Signed(i64::from(replica.shard.0))
}

fn host_cell(replica: &ReplicaEntry<'_>) -> Cell {
    replica.host().into()
}

fn port_cell(replica: &ReplicaEntry<'_>) -> Cell {
    u64::from(replica.port()).into()
}

/// Returns the time until the primary stops retaining log for the mirror, at the rate at which the
/// log grew recently.
fn slot_time_left(mirror: &ReplicaEntry<'_>) -> Cell {
    let left = mirror.status.and_then(|status| status.slot_left_ms);
    left.map_or(Cell::Missing("as long as needed"), |left| Cell::Seconds(left / 1000))
}

fn down_row(replica: &ReplicaEntry<'_>) -> Row {
    let down = replica.status_letter() == 'd';
    let status = match (down, replica.is_excluded()) {
        (_, true) => {
            format!("Down in configuration until it is recovered: {}", replica.symptom())
        }
        (true, false) => format!("Down in configuration: {}", replica.symptom()),
        (false, false) => replica.symptom(),
    };
    let configured = if down { "Down" } else { "Up" };
    Row::new([
        shard_cell(replica),
        host_cell(replica),
        port_cell(replica),
        configured.into(),
        status.into(),
    ])
}

fn recovery_row(replica: &ReplicaEntry<'_>) -> Option<Row> {
    if !replica.is_recovering() {
        return None;
    }
    let (done, total) = match (replica.process(), replica.status) {
        (Some(ProcessState::Rebuilding { done_bytes, total_bytes }), _) => {
            (*done_bytes, *total_bytes)
        }
        (Some(ProcessState::Rebuilt), _) => (1, 1),
        (_, Some(status)) => (status.durable.0, status.durable.0.saturating_add(status.lag_bytes)),
        _ => (0, 0),
    };
    let kilobytes = |bytes: u64| Cell::from(bytes / 1024);
    let percent = percent(done, total);
    Some(Row::new([
        shard_cell(replica),
        host_cell(replica),
        port_cell(replica),
        recovery_type(replica).into(),
        kilobytes(done),
        kilobytes(total),
        percent.map_or(Cell::Missing("Unknown"), |percent| format!("{percent}%").into()),
    ]))
}

/// Returns the way of recovery, as far as it can be seen.
pub(in crate::cli) fn recovery_type(replica: &ReplicaEntry<'_>) -> &'static str {
    let rebuilds =
        matches!(replica.process(), Some(ProcessState::Rebuilding { .. } | ProcessState::Rebuilt));
    match replica.instance.map(|instance| instance.row.desired_state) {
        Some(DesiredState::Rebuild(Rebuild::Full)) if rebuilds => "full",
        Some(DesiredState::Rebuild(Rebuild::Differential)) if rebuilds => "differential",
        _ => "incremental",
    }
}

/// Returns whole percents, rounded down, so that only a complete transfer is 100.
pub(in crate::cli) fn percent(done: u64, total: u64) -> Option<u64> {
    let share = u128::from(done.min(total)) * 100;
    share.checked_div(u128::from(total)).and_then(|share| u64::try_from(share).ok())
}

fn change_row(pair: &Pair<'_>) -> Row {
    let epoch = pair.state.map_or(Cell::Missing(""), |state| state.epoch.number.into());
    Row::new([
        Cell::Signed(i64::from(pair.shard.0)),
        epoch,
        pair.in_sync_set().into(),
        pair.note().into(),
    ])
}

//! The tables of WarehousePG's `gpstate -e`, which follow the findings in `outrigger state -e`.

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::{ClusterRunState, DesiredState, ProcessState};

use super::findings::Assessment;
use super::replicas::{Pair, ReplicaEntry, data_pairs};
use super::tables::port;
use crate::cli::page::{Cell, Label, Page, Row};

const UNKNOWN: Cell = Cell::Missing("Unknown");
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

pub(super) fn page(state: &ClusterState, assessment: &Assessment) -> Page {
    let mut page = Page::default();
    let pairs = data_pairs(state);
    if !assessment.is_wrong() {
        page.remark("notes", "All segments are running normally");
    } else if matches!(state.run_state, ClusterRunState::ShutDown { .. })
        || state.run_state.is_running() && !pairs.iter().all(Pair::is_usable)
    {
        page.remark("banners", "DATABASE IS PROBABLY UNAVAILABLE");
    }
    assessment.add_findings(&mut page);

    let mut switched = Vec::new();
    let mut unsynchronized = Vec::new();
    for pair in &pairs {
        let Some(primary) = pair.primary() else { continue };
        for mirror in pair.mirrors().filter(|mirror| !mirror.is_being_removed()) {
            if pair.roles_are_switched() {
                switched.push(row(primary, [mirror.host().into(), port(mirror)]));
            }

            if !mirror.in_sync() {
                let is_known = primary.is_alive() && mirror.is_alive();
                let lag = if is_known { mirror.lag_bytes().into() } else { UNKNOWN };
                let cells = [lag, mirror.host().into(), port(mirror), slot_time_left(mirror)];
                unsynchronized.push(row(primary, cells));
            }
        }
    }

    let replicas = || pairs.iter().flat_map(|pair| &pair.replicas);
    let down = replicas().filter(|replica| replica.is_down()).map(down_row).collect();
    let recovering =
        replicas().filter(|replica| replica.is_recovering()).map(recovery_row).collect();
    let downed = "Downed Segments (may include segments where status could not be retrieved)";

    for (key, title, columns, rows) in [
        ("roles_switched", "Segments with Primary and Mirror Roles Switched", SWITCHED, switched),
        ("unsynchronized_pairs", "Unsynchronized Segment Pairs", UNSYNCHRONIZED, unsynchronized),
        ("downed_segments", downed, DOWNED, down),
        ("segments_in_recovery", "Segments in recovery", RECOVERING, recovering),
    ] {
        if !rows.is_empty() {
            page.rule().rows(key, title, columns, rows);
        }
    }

    page
}

/// Every row begins with the content, the host and the port of a replica.
fn row(replica: &ReplicaEntry<'_>, rest: impl IntoIterator<Item = Cell>) -> Row {
    let place = [Cell::Signed(replica.shard.0.into()), replica.host().into(), port(replica)];
    Row::new(place.into_iter().chain(rest))
}

/// Returns the time until the primary stops retaining log for the mirror, at the rate at which the
/// log grew recently.
fn slot_time_left(mirror: &ReplicaEntry<'_>) -> Cell {
    let left = mirror.status.and_then(|status| status.slot_left_ms);
    left.map_or(Cell::Missing("as long as needed"), |left| Cell::Seconds(left / 1000))
}

fn down_row(replica: &ReplicaEntry<'_>) -> Row {
    let down = !replica.is_marked_up();
    let status = match (down, replica.is_excluded()) {
        (_, true) => {
            format!("Down in configuration until it is recovered: {}", replica.symptom())
        }
        (true, false) => format!("Down in configuration: {}", replica.symptom()),
        (false, false) => replica.symptom(),
    };
    let configured = if down { "Down" } else { "Up" };
    row(replica, [configured.into(), status.into()])
}

fn recovery_row(replica: &ReplicaEntry<'_>) -> Row {
    let (done, total) = match (replica.process(), replica.status) {
        (Some(ProcessState::Rebuilding { done_bytes, total_bytes }), _) => {
            (*done_bytes, *total_bytes)
        }
        (Some(ProcessState::Rebuilt), _) => (1, 1),
        (_, Some(status)) => (status.durable.0, status.durable.0.saturating_add(status.lag_bytes)),
        _ => (0, 0),
    };

    let kilobytes = |bytes: u64| Cell::from(bytes / 1024);
    let percent = percent(done, total).map_or(UNKNOWN, |percent| format!("{percent}%").into());
    row(replica, [recovery_type(replica).into(), kilobytes(done), kilobytes(total), percent])
}

/// Returns the way of recovery, as far as it can be seen.
pub(in crate::cli) fn recovery_type(replica: &ReplicaEntry<'_>) -> &'static str {
    let rebuilds =
        matches!(replica.process(), Some(ProcessState::Rebuilding { .. } | ProcessState::Rebuilt));
    match replica.instance.map(|instance| instance.row.desired_state) {
        Some(DesiredState::Rebuild(_)) if rebuilds => "full",
        _ => "incremental",
    }
}

/// Returns whole percents, rounded down, so that only a complete transfer is 100.
pub(in crate::cli) fn percent(done: u64, total: u64) -> Option<u64> {
    let share = u128::from(done.min(total)) * 100;
    share.checked_div(u128::from(total)).and_then(|share| u64::try_from(share).ok())
}

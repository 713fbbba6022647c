//! The tables of WarehousePG's `gpstate -e`, which follow the findings in `outrigger state -e`.

use std::time::Duration;

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::{ClusterRunState, DesiredState, ProcessState};

use super::findings::Assessment;
use super::replicas::{Pair, ReplicaEntry, data_pairs};
use crate::cli::page::{Cell, Label, Page, Row};

/// The rate of a log that hardly grows gives forecasts of centuries, which are not worth a number.
const LONGEST_FORECAST: Duration = Duration::from_hours(365 * 24);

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
    } else if is_probably_unavailable(state, &pairs) {
        page.remark("banners", "DATABASE IS PROBABLY UNAVAILABLE");
    }
    assessment.add_findings(&mut page);

    let switched = pairs.iter().flat_map(switched_rows).collect();
    let title = "Segments with Primary and Mirror Roles Switched";
    add_unless_empty(&mut page, "roles_switched", title, SWITCHED, switched);

    let unsynchronized = pairs.iter().flat_map(unsynchronized_rows).collect();
    let title = "Unsynchronized Segment Pairs";
    add_unless_empty(&mut page, "unsynchronized_pairs", title, UNSYNCHRONIZED, unsynchronized);

    let replicas = pairs.iter().flat_map(|pair| &pair.replicas);
    let down = replicas.clone().filter(|replica| replica.is_down()).map(down_row).collect();
    let title = "Downed Segments (may include segments where status could not be retrieved)";
    add_unless_empty(&mut page, "downed_segments", title, DOWNED, down);

    let recovering = replicas.filter(|replica| replica.is_recovering()).map(recovery_row).collect();
    let title = "Segments in recovery";
    add_unless_empty(&mut page, "segments_in_recovery", title, RECOVERING, recovering);
    page
}

/// Returns whether the cluster has shut itself down, or runs with a shard that clients need and
/// nobody can serve.
fn is_probably_unavailable(state: &ClusterState, pairs: &[Pair<'_>]) -> bool {
    matches!(state.run_state, ClusterRunState::ShutDown { .. })
        || (state.run_state.is_running()
            && !pairs.iter().all(|pair| pair.is_usable() || pair.is_unused))
}

fn add_unless_empty(
    page: &mut Page,
    key: &'static str,
    title: &str,
    columns: &'static [Label],
    rows: Vec<Row>,
) {
    if !rows.is_empty() {
        page.rule().rows(key, title, columns, rows);
    }
}

fn switched_rows(pair: &Pair<'_>) -> Vec<Row> {
    let Some(primary) = pair.primary().filter(|_| pair.roles_are_switched()) else {
        return Vec::new();
    };
    pair.remaining_mirrors()
        .map(|mirror| row(primary, [mirror.host().into(), mirror.port().into()]))
        .collect()
}

fn unsynchronized_rows(pair: &Pair<'_>) -> Vec<Row> {
    let Some(primary) = pair.primary() else { return Vec::new() };

    let mut rows = Vec::new();
    for mirror in pair.remaining_mirrors().filter(|mirror| !mirror.in_sync()) {
        // The lag is the difference of two reports, so it is known only while both arrive.
        let is_known = primary.is_alive() && mirror.is_alive();
        let lag = if is_known { mirror.lag_bytes().into() } else { Cell::UNKNOWN };
        let cells = [lag, mirror.host().into(), mirror.port().into(), slot_time_left(mirror)];
        rows.push(row(primary, cells));
    }
    rows
}

/// Every row begins with the content, the host and the port of a replica.
fn row(replica: &ReplicaEntry<'_>, rest: impl IntoIterator<Item = Cell>) -> Row {
    let place = [replica.shard.into(), replica.host().into(), replica.port().into()];
    Row::new(place.into_iter().chain(rest))
}

/// Returns the time until the primary stops retaining log for the mirror, at the rate at which the
/// log grew recently.
fn slot_time_left(mirror: &ReplicaEntry<'_>) -> Cell {
    let left_millis = mirror.status.and_then(|status| status.slot_left_ms);
    match left_millis.map(Duration::from_millis) {
        Some(left) if left <= LONGEST_FORECAST => Cell::Seconds(left.as_secs()),
        Some(_) => Cell::Missing("more than a year"),
        None => Cell::Missing("as long as needed"),
    }
}

fn down_row(replica: &ReplicaEntry<'_>) -> Row {
    let status = if replica.is_excluded() {
        // Only the process that was excluded can rejoin by itself, and never its successor.
        let or_rejoins = if replica.has_exited() { "" } else { " or its outage proves short" };
        format!("Down in configuration until it is recovered{or_rejoins} ({})", replica.symptom())
    } else if !replica.is_marked_up() {
        format!("Down in configuration ({})", replica.symptom())
    } else {
        replica.symptom()
    };

    let configured = if replica.is_marked_up() { "Up" } else { "Down" };
    row(replica, [configured.into(), status.into()])
}

fn recovery_row(replica: &ReplicaEntry<'_>) -> Row {
    let (done, total) = match (replica.process(), replica.status) {
        (Some(ProcessState::Rebuilding { done_bytes, total_bytes }), _) => {
            (*done_bytes, *total_bytes)
        }
        (Some(ProcessState::Rebuilt), _) => (1, 1),
        // An incremental recovery is measured by the position in the log.
        (_, Some(status)) => (status.durable.0, status.durable.0.saturating_add(status.lag_bytes)),
        _ => (0, 0),
    };

    let percent = Cell::or_unknown(percent(done, total).map(|percent| format!("{percent}%")));
    row(replica, [recovery_type(replica).into(), kilobytes(done), kilobytes(total), percent])
}

fn kilobytes(bytes: u64) -> Cell {
    (bytes / 1024).into()
}

/// Returns `full` while a replica copies its primary's files, and `incremental` while it only
/// receives the log that it has missed.
pub(in crate::cli) fn recovery_type(replica: &ReplicaEntry<'_>) -> &'static str {
    match replica.instance.map(|instance| instance.row.desired_state) {
        Some(DesiredState::Rebuild(_)) if replica.is_rebuilding() => "full",
        _ => "incremental",
    }
}

/// Returns whole percents, rounded down, so that only a complete transfer is 100.
pub(in crate::cli) fn percent(done: u64, total: u64) -> Option<u64> {
    let share = u128::from(done.min(total)) * 100;
    share.checked_div(u128::from(total)).and_then(|share| u64::try_from(share).ok())
}

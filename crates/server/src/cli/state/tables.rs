//! `outrigger state -m -c -Q -p`: mirrors, pairs, the catalog's status, and ports.
//!
//! The type of mirroring is the configured one, never a guess.

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::Mirroring;
use outrigger_cluster::internals::{ClusterSettings, listed_settings};

use super::replicas::{CATALOG, Pair, ReplicaEntry, data_pairs, pairs};
use crate::cli::page::{Cell, Fact, Label, Page, Row, UNTITLED};

const MIRRORS: &[Label] = &[
    ("Mirror", "mirror"),
    ("Datadir", "datadir"),
    ("Port", "port"),
    ("Status", "status"),
    ("Data Status", "data_status"),
];
const MAP: &[Label] = &[
    ("Status", "status"),
    ("Data State", "data_state"),
    ("Primary", "primary"),
    ("Datadir", "primary_datadir"),
    ("Port", "primary_port"),
    ("Mirror", "mirror"),
    ("Datadir", "mirror_datadir"),
    ("Port", "mirror_port"),
];
const DOWN: &[Label] = &[("Down Segment", "segment"), ("Datadir", "datadir"), ("Port", "port")];
const PORTS: &[Label] = &[
    ("Host", "host"),
    ("Datadir", "datadir"),
    ("Port", "port"),
    ("Content", "content"),
    ("Role", "role"),
    ("Client address", "client_addresses"),
];

/// A page, and whether what it shows calls for exit code 1.
pub(super) struct CheckedPage {
    pub(super) page: Page,
    pub(super) is_wrong: bool,
}

/// Returns how mirrors are placed; `None` if that was never recorded.
pub(in crate::cli) fn mirroring(state: &ClusterState) -> Option<Mirroring> {
    let recorded: ClusterSettings = listed_settings(&state.settings);
    state.settings.contains_key("mirroring").then(|| recorded.placement())
}

/// `-m`: the preferred mirrors, and whether any of them has a problem.
pub(super) fn mirrors(state: &ClusterState) -> CheckedPage {
    let mut page = Page::default();
    let pairs = data_pairs(state);
    let mirrors: Vec<_> = pairs
        .iter()
        .flat_map(|pair| pair.replicas.iter().map(move |replica| (pair, replica)))
        .filter(|(_, replica)| !replica.prefers_primary() && !replica.is_being_removed())
        .collect();

    if mirrors.is_empty() {
        page.remark("notes", "Mirroring is not configured");
        return CheckedPage { page, is_wrong: false };
    }

    let kind = mirroring(state).map_or(Cell::Missing("Not recorded"), |kind| {
        let mut word = kind.to_string();
        if let Some(first) = word.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        word.into()
    });

    page.line("Current GPDB mirror list and status");
    page.facts("mirroring", UNTITLED, vec![Fact::new("Type", "type", kind)]).rule();

    let mut acting = 0_usize;
    let mut failed = 0_usize;
    let mut behind = 0_usize;
    let mut rows = Vec::new();

    for (pair, replica) in &mirrors {
        let synced = pair.is_synchronized();
        let status = if replica.is_primary() {
            acting += 1;
            "Acting as Primary"
        } else if replica.is_alive() && !replica.is_excluded() {
            "Passive"
        } else {
            failed += 1;
            "Failed"
        };
        if !synced {
            behind += 1;
        }

        let data = if synced { "Synchronized" } else { "Not In Sync" };
        let cells =
            [replica.host().into(), replica.data_dir().into(), port(replica), status.into()];
        let row = Row::new(cells.into_iter().chain([data.into()]));
        rows.push(row.bad_if(status != "Passive" || !synced));
    }

    page.rows("mirrors", UNTITLED, MIRRORS, rows).rule();
    let warnings = [
        (acting, "configured as mirror(s) are acting as primaries"),
        (failed, "configured as mirror(s) have failed"),
        (behind, "configured as mirror(s) are not synchronized"),
    ];
    for (count, what) in warnings.iter().filter(|(count, _)| *count > 0) {
        page.remark("warnings", format!("warning: {count} segment(s) {what}"));
    }
    CheckedPage { page, is_wrong: acting + failed + behind > 0 }
}

/// `-c`: each primary with its mirror, by preferred role.
pub(super) fn map(state: &ClusterState) -> Page {
    let mut page = Page::default();
    page.line("Current primary and mirror mappings");
    let rows = data_pairs(state).iter().map(map_row).collect();
    page.rows("pairs", UNTITLED, MAP, rows);
    page
}

fn map_row(pair: &Pair<'_>) -> Row {
    let nothing = || Cell::Missing("-");
    let place = |replica: Option<&ReplicaEntry<'_>>| match replica {
        Some(replica) => [replica.host().into(), replica.data_dir().into(), port(replica)],
        None => [nothing(), nothing(), nothing()],
    };
    let primary = pair.remaining().find(|replica| replica.prefers_primary());
    let mirror = pair.remaining().find(|replica| !replica.prefers_primary());

    let is_good = |replica: &ReplicaEntry<'_>| replica.is_alive() && !replica.is_excluded();
    let status = match (primary, mirror) {
        (_, Some(mirror)) if mirror.is_primary() => {
            if primary.is_some_and(is_good) {
                "Mirror Active, Primary Available"
            } else {
                "Mirror Active, Primary Failed"
            }
        }
        (Some(primary), _) if !is_good(primary) => "Primary Failed",
        (_, None) => "Primary Active, No Mirror",
        (_, Some(mirror)) if is_good(mirror) => "Primary Active, Mirror Available",
        (_, Some(_)) => "Primary Active, Mirror Failed",
    };

    let data = match (mirror, pair.is_synchronized()) {
        (None, _) => nothing(),
        (_, true) => "Synchronized".into(),
        (_, false) => "Not In Sync".into(),
    };

    let cells = [status.into(), data].into_iter().chain(place(primary)).chain(place(mirror));
    let well = status == "Primary Active, Mirror Available" && pair.is_synchronized();
    Row::new(cells).bad_if(!well && mirror.is_some())
}

/// `-Q`: the status in the catalog, without checking the instances; and whether any segment is
/// marked as down.
pub(super) fn configured(state: &ClusterState) -> CheckedPage {
    let pairs = data_pairs(state);
    let (up, down): (Vec<_>, Vec<_>) =
        pairs.iter().flat_map(|pair| &pair.replicas).partition(|replica| replica.is_marked_up());
    let mut page = Page::default();
    let count = |count: usize| Cell::from(count as u64);
    page.facts(
        "segments",
        UNTITLED,
        vec![
            Fact::new("# of up segments, from configuration table", "up", count(up.len())),
            Fact::new("# of down segments, from configuration table", "down", count(down.len())),
        ],
    );

    if !down.is_empty() {
        let row = |replica: &&ReplicaEntry<'_>| {
            Row::new([replica.host().into(), replica.data_dir().into(), port(replica)])
        };
        page.rule().rows("down_segments", UNTITLED, DOWN, down.iter().map(row).collect());
    }
    CheckedPage { page, is_wrong: !down.is_empty() }
}

/// `-p`: the ports of all instances.
pub(super) fn ports(state: &ClusterState) -> Page {
    let mut page = Page::default();
    page.line("Port assignments");
    let pairs = pairs(state);
    let columns = shown_columns(PORTS, &pairs);
    let replicas = pairs.into_iter().flat_map(|pair| pair.replicas);
    let rows = replicas.map(|replica| {
        let cells = [
            replica.host().into(),
            replica.data_dir().into(),
            port(&replica),
            Cell::Signed(i64::from(replica.shard.0)),
            role(&replica).into(),
            client_addresses(&replica),
        ];
        Row::new(cells.into_iter().take(columns.len()))
    });
    page.rows("ports", UNTITLED, columns, rows.collect());
    page
}

/// Returns the role in which an instance acts.
pub(super) fn role(replica: &ReplicaEntry<'_>) -> &'static str {
    match (replica.shard, replica.is_primary()) {
        (CATALOG, true) => "coordinator",
        (CATALOG, false) => "standby",
        (_, true) => "primary",
        (_, false) => "mirror",
    }
}

pub(super) fn port(replica: &ReplicaEntry<'_>) -> Cell {
    u64::from(replica.port()).into()
}

pub(super) fn client_addresses(replica: &ReplicaEntry<'_>) -> Cell {
    match replica.client_addresses() {
        [] => Cell::Missing("-"),
        addresses => Cell::Lines(addresses.to_vec()),
    }
}

/// Leaves out the last column, which has the client addresses, unless an instance has announced one.
pub(super) fn shown_columns(columns: &'static [Label], pairs: &[Pair<'_>]) -> &'static [Label] {
    let mut replicas = pairs.iter().flat_map(|pair| &pair.replicas);
    if replicas.any(|replica| !replica.client_addresses().is_empty()) {
        return columns;
    }
    &columns[..columns.len() - 1]
}

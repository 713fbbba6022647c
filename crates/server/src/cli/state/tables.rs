//! `outrigger state -m -c -Q -p`: mirrors, pairs, the catalog's status, and ports.
//!
//! The titles and words are those of WarehousePG's `gpstate`, so that its administrators and their
//! scripts recognise them. Like `gpstate`, `-m` and `-c` list an instance by the role that it
//! should have, and say if it acts in the other one.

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

/// The status in `-c` of a content whose replicas both run in their preferred roles.
const NORMAL_PAIR: &str = "Primary Active, Mirror Available";

/// A page, and whether what it shows calls for exit code 1.
pub(super) struct CheckedPage {
    pub(super) page: Page,
    pub(super) is_wrong: bool,
}

/// Returns how mirrors are placed; `None` if that was never recorded. It is never guessed from the
/// layout.
pub(in crate::cli) fn mirroring(state: &ClusterState) -> Option<Mirroring> {
    let recorded: ClusterSettings = listed_settings(&state.settings);
    state.settings.contains_key("mirroring").then(|| recorded.placement())
}

/// A replica that should be a mirror, as `-m` lists it.
struct PreferredMirror<'a> {
    replica: &'a ReplicaEntry<'a>,
    is_synchronized: bool,
}

impl PreferredMirror<'_> {
    fn has_failed(&self) -> bool {
        !self.replica.is_primary() && !is_available(self.replica)
    }

    fn has_problem(&self) -> bool {
        self.replica.is_primary() || self.has_failed() || !self.is_synchronized
    }

    fn row(&self) -> Row {
        let status = if self.replica.is_primary() {
            "Acting as Primary"
        } else if self.has_failed() {
            "Failed"
        } else {
            "Passive"
        };

        let statuses = [status.into(), data_status(self.is_synchronized)];
        Row::new(place(self.replica).into_iter().chain(statuses)).bad_if(self.has_problem())
    }
}

/// `-m`: the preferred mirrors, and whether any of them has a problem.
pub(super) fn mirrors(state: &ClusterState) -> CheckedPage {
    let pairs = data_pairs(state);
    let mut mirrors = Vec::new();
    for pair in &pairs {
        for replica in pair.remaining().filter(|replica| !replica.prefers_primary()) {
            mirrors.push(PreferredMirror { replica, is_synchronized: pair.is_synchronized() });
        }
    }

    let mut page = Page::default();
    if mirrors.is_empty() {
        page.remark("notes", "Mirroring is not configured");
        return CheckedPage { page, is_wrong: false };
    }

    let kind = mirroring(state).map(|kind| capitalized(kind.to_string()));
    let kind = Fact::new("Type", "type", Cell::or_missing(kind, "Not recorded"));
    page.line("Current GPDB mirror list and status");
    page.facts("mirroring", UNTITLED, vec![kind]).rule();

    let rows = mirrors.iter().map(PreferredMirror::row).collect();
    page.rows("mirrors", UNTITLED, MIRRORS, rows).rule();
    add_mirror_warnings(&mut page, &mirrors);
    CheckedPage { page, is_wrong: mirrors.iter().any(PreferredMirror::has_problem) }
}

fn add_mirror_warnings(page: &mut Page, mirrors: &[PreferredMirror<'_>]) {
    let acting = mirrors.iter().filter(|mirror| mirror.replica.is_primary()).count();
    let failed = mirrors.iter().filter(|mirror| mirror.has_failed()).count();
    let behind = mirrors.iter().filter(|mirror| !mirror.is_synchronized).count();

    for (count, what) in [
        (acting, "configured as mirror(s) are acting as primaries"),
        (failed, "configured as mirror(s) have failed"),
        (behind, "configured as mirror(s) are not synchronized"),
    ] {
        if count > 0 {
            page.remark("warnings", format!("warning: {count} segment(s) {what}"));
        }
    }
}

fn capitalized(mut word: String) -> String {
    if let Some(first) = word.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    word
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
    let primary = pair.remaining().find(|replica| replica.prefers_primary());
    let mirror = pair.remaining().find(|replica| !replica.prefers_primary());
    let status = map_status(primary, mirror);
    let data = if mirror.is_some() { data_status(pair.is_synchronized()) } else { Cell::DASH };

    let mut cells = vec![status.into(), data];
    cells.extend(primary.map_or([Cell::DASH; 3], place));
    cells.extend(mirror.map_or([Cell::DASH; 3], place));

    // A content that has no mirror by design is not marked.
    let is_normal = status == NORMAL_PAIR && pair.is_synchronized();
    Row::new(cells).bad_if(mirror.is_some() && !is_normal)
}

/// Describes the preferred primary and the preferred mirror of a content.
fn map_status(
    primary: Option<&ReplicaEntry<'_>>,
    mirror: Option<&ReplicaEntry<'_>>,
) -> &'static str {
    match (primary, mirror) {
        (_, Some(mirror)) if mirror.is_primary() => {
            if primary.is_some_and(is_available) {
                "Mirror Active, Primary Available"
            } else {
                "Mirror Active, Primary Failed"
            }
        }
        (Some(primary), _) if !is_available(primary) => "Primary Failed",
        (_, None) => "Primary Active, No Mirror",
        (_, Some(mirror)) if is_available(mirror) => NORMAL_PAIR,
        (_, Some(_)) => "Primary Active, Mirror Failed",
    }
}

/// Returns whether a replica runs and may take part, even if it is still catching up.
fn is_available(replica: &ReplicaEntry<'_>) -> bool {
    replica.is_alive() && !replica.is_excluded()
}

fn data_status(is_synchronized: bool) -> Cell {
    if is_synchronized { "Synchronized" } else { "Not In Sync" }.into()
}

fn place(replica: &ReplicaEntry<'_>) -> [Cell; 3] {
    [replica.host().into(), replica.data_dir().into(), replica.port().into()]
}

/// `-Q`: the status in the catalog, without checking the instances; and whether any segment is
/// marked as down.
pub(super) fn configured(state: &ClusterState) -> CheckedPage {
    let pairs = data_pairs(state);
    let (up, down): (Vec<_>, Vec<_>) =
        pairs.iter().flat_map(|pair| &pair.replicas).partition(|replica| replica.is_marked_up());

    let mut page = Page::default();
    let counts = vec![
        Fact::new("# of up segments, from configuration table", "up", up.len()),
        Fact::new("# of down segments, from configuration table", "down", down.len()),
    ];
    page.facts("segments", UNTITLED, counts);

    if !down.is_empty() {
        let rows = down.iter().map(|replica| Row::new(place(replica))).collect();
        page.rule().rows("down_segments", UNTITLED, DOWN, rows);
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
            replica.port().into(),
            replica.shard.into(),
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

pub(super) fn client_addresses(replica: &ReplicaEntry<'_>) -> Cell {
    match replica.client_addresses() {
        [] => Cell::DASH,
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

//! The plan of `outrigger init` and `outrigger restore`: where each instance runs, what the loss of
//! one or two hosts would cost, and up to which commit a restore goes.

use outrigger_archive::Target;
use outrigger_archive::internals::Plan;
use outrigger_cluster::internals::RestoreRequest;
use outrigger_cluster::internals::placement::{
    CATALOG, FailureImpact, HostLoss, Layout, PlacedInstance, Role,
};
use outrigger_wal::{Lsn, ShardId};
use serde_json::{Value, json};

use super::page::{Cell, Label, Page, Row, UNTITLED, columns};

/// With fewer voters, the loss of a single one leaves no majority.
const MIN_VOTERS: usize = 3;
const INSTANCES: &[Label] = columns!(content role dbid host address port datadir);
const LOSSES: &[Label] =
    &[("lost host", "lost"), ("acting primaries on the remaining hosts", "load")];
const FATAL: &[Label] =
    &[("lost together", "hosts"), ("contents that lose all replicas", "contents")];
const ENDS: &[Label] = &[
    ("content", "content"),
    ("up to LSN", "lsn"),
    ("epoch", "epoch"),
    ("bytes of state and log", "bytes"),
];

const fn role(placed: &PlacedInstance) -> &'static str {
    match (placed.shard, placed.role) {
        (CATALOG, Role::Primary) => "coordinator",
        (CATALOG, Role::Mirror) => "standby",
        (_, Role::Primary) => "primary",
        (_, Role::Mirror) => "mirror",
    }
}

/// Returns what the administrator should know about a layout that cannot fail over in every case.
fn notes(layout: &Layout) -> Vec<String> {
    let hosts = layout.hosts.len();
    let has_standby = layout.replica(CATALOG, Role::Mirror).is_some();

    let mut notes = Vec::new();
    if !has_standby {
        let note =
            "there is no standby: while the coordinator's host is down, no primary fails over";
        notes.push(note.to_owned());
    }
    if (2..MIN_VOTERS).contains(&hosts) {
        let note = "with two hosts, only the coordinator's host has a vote. If the other host is \
                    lost, its primaries fail over automatically. If the coordinator's host is \
                    lost, you must run `outrigger standby activate --lost HOST`, which cannot \
                    prove that the host is off. A third host, even one with segments = false, \
                    lets the standby take over without that risk";
        notes.push(note.to_owned());
    }
    notes
}

pub(super) fn page(name: &str, layout: &Layout, impact: &FailureImpact) -> Page {
    let mut page = Page::default();
    let mirroring = layout.mirroring;
    let hosts = layout.hosts.len();
    let shards = layout.segments(Role::Primary).len();
    page.line(format!(
        "cluster {name}: {hosts} hosts, {shards} contents (shards), mirroring {mirroring}\n"
    ));

    let mut instances: Vec<_> = layout.instances.iter().collect();
    instances.sort_by_key(|placed| (placed.shard, placed.role));
    let instances = instances.into_iter().map(instance_row).collect();
    page.rows("instances", UNTITLED, INSTANCES, instances).line("");

    let losses =
        impact.host_losses.iter().map(|loss| loss_row(&loss.host, &takeover_summary(loss)));
    page.rows("losses", UNTITLED, LOSSES, losses.collect());
    page.line(format!(
        "most acting primaries on one host after such a loss: {}\n",
        impact.most_acting_primaries
    ));

    let fatal = fatal_rows(impact);
    if fatal.is_empty() {
        page.line("any two hosts can be lost without losing data");
    } else {
        page.rows("fatal", UNTITLED, FATAL, fatal);
    }

    for note in notes(layout) {
        page.line(format!("\nnote: {note}"));
    }
    page
}

fn instance_row(placed: &PlacedInstance) -> Row {
    Row::new([
        Cell::Signed(placed.shard.0.into()),
        role(placed).into(),
        Cell::Number(placed.dbid.0.into()),
        placed.location.host.as_str().into(),
        placed.location.address.as_str().into(),
        Cell::Number(placed.location.port.into()),
        placed.location.data_dir.as_str().into(),
    ])
}

/// Returns a row for each host, and each pair of hosts, that has all replicas of some shard.
fn fatal_rows(impact: &FailureImpact) -> Vec<Row> {
    let mut rows = Vec::new();
    for alone in &impact.fatal_hosts {
        rows.push(loss_row(&format!("{} alone", alone.hosts), &shard_list(&alone.shards)));
    }
    for pair in &impact.fatal_pairs {
        let (first, second) = &pair.hosts;
        rows.push(loss_row(&format!("{first}, {second}"), &shard_list(&pair.shards)));
    }
    rows
}

fn loss_row(lost_hosts: &str, effect: &str) -> Row {
    Row::new([lost_hosts.into(), effect.into()])
}

pub(super) fn restore_page(request: &RestoreRequest, plan: &Plan, layout: &Layout) -> Page {
    let ends = plan.shards.iter().map(|shard| {
        Row::new([
            Cell::Signed(shard.shard.into()),
            Cell::Lsn(Lsn(shard.end.lsn)),
            shard.end.epoch.to_string().into(),
            shard.bytes().into(),
        ])
    });

    let mut page = Page::default();
    page.line(format!("\nrestore from {}: every commit before {}", request.from.url, plan.time));
    page.rows("ends", UNTITLED, ENDS, ends.collect());

    let note = match request.to {
        Target::Time(time) if plan.time < time => {
            "this is EARLIER than the target: rows were moving, or the archive lacks that moment"
        }
        _ if request.accepts_nearest => "with --nearest, this may be earlier than the target",
        Target::Time(_) => {
            "each content ends by the clock of its own primary. If a clock was 1 s slow or fast, \
             that content has 1 s of writes more or less; leave a margin before a mistake"
        }
        Target::Latest => {
            "each content gets all of its archived log, so some have later commits too"
        }
        Target::Name(_) => "a restore point names one LSN for each content, so no clock matters",
    };
    page.line(format!("note: {note}"));

    let was_expanding = plan.layout.map.as_ref().is_some_and(|map| map.moves.is_some());
    let has_more_shards = layout.segments(Role::Primary).len() > plan.shards.len();
    if was_expanding || has_more_shards {
        page.line("note: rows then move to the additional contents, as after `outrigger expand`");
    }
    page
}

/// Names the hosts that take over primaries, and sums up the others.
fn takeover_summary(loss: &HostLoss) -> String {
    let gaining = loss.load.iter().filter(|load| load.after > load.before);
    let mut parts: Vec<String> =
        gaining.map(|load| format!("{} {}", load.host, load.after)).collect();
    let mut others: Vec<_> = loss.load.iter().filter(|load| load.after == load.before).collect();
    others.sort_by_key(|load| load.after);

    if let (Some(least), Some(most)) = (others.first(), others.last()) {
        let range = if least.after == most.after {
            least.after.to_string()
        } else {
            format!("{} to {}", least.after, most.after)
        };
        let rest = if parts.is_empty() { "all" } else { "others" };
        parts.push(format!("{rest} {range}"));
    }
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

fn shard_list(shards: &[ShardId]) -> String {
    let names = shards.iter().map(|&shard| match shard {
        CATALOG => "the catalog".to_owned(),
        shard => shard.to_string(),
    });
    names.collect::<Vec<_>>().join(", ")
}

pub(super) fn as_json(name: &str, layout: &Layout, impact: &FailureImpact) -> Value {
    let losses = impact.host_losses.iter().map(|loss| {
        let load = loss.load.iter();
        let load = load
            .map(|load| json!({ "host": load.host, "before": load.before, "after": load.after }));
        json!({ "lost": loss.host, "acting_primaries": Value::from_iter(load) })
    });

    let alone = impact
        .fatal_hosts
        .iter()
        .map(|loss| json!({ "hosts": [loss.hosts], "contents": loss.shards }));
    let pairs = impact
        .fatal_pairs
        .iter()
        .map(|loss| json!({ "hosts": loss.hosts, "contents": loss.shards }));
    json!({
        "cluster": name,
        "mirroring": layout.mirroring.to_string(),
        "hosts": layout.hosts.len(),
        "contents": layout.segments(Role::Primary).len(),
        "instances": page(name, layout, impact).json().remove("instances"),
        "losses": Value::from_iter(losses),
        "most_acting_primaries": impact.most_acting_primaries,
        "fatal_hosts": Value::from_iter(alone),
        "fatal_pairs": Value::from_iter(pairs),
        "notes": notes(layout),
    })
}

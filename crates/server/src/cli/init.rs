//! `outrigger init` and `outrigger restore`: plan a cluster, show the plan, and create the cluster.

use std::path::PathBuf;

use clap::Args;
use comfy_table::{Table, presets};
use outrigger_archive::{Location, Plan, Target};
use outrigger_cluster::archive::restore::RestoreRequest;
use outrigger_cluster::placement::{
    CATALOG, FailureImpact, HostLoss, Layout, PlacedInstance, Role, failure_impact,
};
use outrigger_wal::{Lsn, ShardId};
use serde::Serialize;

use super::admin_client::{Caller, Timeouts};
use super::context::Context;
use crate::launcher::{ClusterRestore, EarlierRestore, create_cluster, plan_cluster};
use crate::output::{Lines, confirm, print_error, print_json, print_line};
use crate::{Error, Verdict};

/// With fewer voters, the loss of a single one leaves no majority.
const MIN_VOTERS: usize = 3;

#[derive(Debug, Args)]
pub(super) struct Init {
    /// Cluster file (TOML)
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Show the plan and create nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short = 'a', long = "yes")]
    yes: bool,
    #[command(flatten)]
    timeouts: Timeouts,
    #[arg(from_global)]
    tls: Option<PathBuf>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// The archive of the old cluster; every new host must reach it
    #[arg(long, value_name = "URL")]
    from: String,
    /// A restore point, a time with its zone (2026-03-01T09:30:00Z), or `latest`
    #[arg(long, value_name = "NAME|TIME|latest")]
    to: Target,
    /// The key of an encrypted archive, at this path on every new host
    #[arg(long, value_name = "FILE", value_parser = super::backup::absolute)]
    key_file: Option<PathBuf>,
    /// Verify the archive first; if it lacks the target or is corrupt, take the newest sound state
    /// before it
    #[arg(long)]
    nearest: bool,
    #[command(flatten)]
    init: Init,
}

impl Restore {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let from = Location { url: self.from, key_file: self.key_file };
        self.init.run(Some(RestoreRequest {
            from,
            to: self.to,
            accepts_nearest: self.nearest,
            follows: false,
        }))
    }
}

#[derive(Serialize)]
struct PlanJson<'a> {
    cluster: &'a str,
    mirroring: String,
    hosts: usize,
    #[serde(rename = "contents")]
    shards: usize,
    instances: Vec<InstanceJson<'a>>,
    losses: Vec<LossJson<'a>>,
    most_acting_primaries: usize,
    fatal_hosts: Vec<FatalJson<'a>>,
    fatal_pairs: Vec<FatalJson<'a>>,
    notes: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    restored_until: Option<String>,
}

#[derive(Serialize)]
struct InstanceJson<'a> {
    dbid: u16,
    #[serde(rename = "content")]
    shard: i32,
    role: &'static str,
    host: &'a str,
    address: &'a str,
    port: u16,
    datadir: &'a str,
}

#[derive(Serialize)]
struct LossJson<'a> {
    lost: &'a str,
    acting_primaries: Vec<LoadJson<'a>>,
}

#[derive(Serialize)]
struct LoadJson<'a> {
    host: &'a str,
    before: usize,
    after: usize,
}

#[derive(Serialize)]
struct FatalJson<'a> {
    hosts: Vec<&'a str>,
    #[serde(rename = "contents")]
    shards: Vec<i32>,
}

impl Init {
    pub(super) fn run(self, request: Option<RestoreRequest>) -> Result<Verdict, Error> {
        let (config, layout) = plan_cluster(&self.file)?;
        let caller = Caller::load(self.tls.as_deref())?;
        let follow = config.follow().map(|from| RestoreRequest {
            from,
            to: Target::Latest,
            accepts_nearest: false,
            follows: true,
        });
        if request.is_some() && follow.is_some() {
            return Err(Error::refused(
                "the cluster file has `follow`; create a second site with `outrigger init`",
            ));
        }
        let (runtime, request) = (outrigger_node::process::runtime()?, request.or(follow));
        let prepare = |request: RestoreRequest| {
            let found = EarlierRestore::find(&caller, &config, &request, self.timeouts.response());
            let earlier = match runtime.block_on(found) {
                // A dry run needs no agents.
                Err(_) if self.dry_run => EarlierRestore::default(),
                found => found?,
            };
            runtime.block_on(ClusterRestore::prepare(&config, &layout, request, earlier))
        };
        let restore = request.clone().map(prepare).transpose()?;
        if let Some(ClusterRestore { plan, forgone: Some(later), .. }) = &restore {
            print_error(format_args!(
                "warning: this continues an interrupted restore, which ends at {}. The archive has \
                 grown since; for its later commits, give --to {later}",
                plan.time
            ));
        }
        let impact = failure_impact(&layout);
        if self.json {
            let restored_until = restore.as_ref().map(|it| it.plan.time.to_string());
            print_json(&PlanJson { restored_until, ..as_json(&config.name, &layout, &impact) })?;
        } else {
            print(&config.name, &layout, &impact)?;
            if let Some((request, restore)) = request.as_ref().zip(restore.as_ref()) {
                print_restore(request, &restore.plan, &layout)?;
            }
        }
        if self.dry_run {
            return Ok(Verdict::Good);
        }
        if !self.yes && !confirm("Create this cluster?")? {
            return Ok(Verdict::Wrong);
        }
        let mut context = Context::from_file(&self.file)?;
        let hosts = context.hosts_of_file()?;
        let places = layout.instances.iter().map(|placed| &placed.location);
        let ports: Vec<_> = places.map(|place| (place.host.as_str(), place.port)).collect();
        runtime.block_on(super::network_check::check(
            &caller,
            &hosts,
            &ports,
            self.timeouts.stall(),
        ))?;
        let (show_progress, timeout) = (!self.json, self.timeouts.stall());
        let address = match &restore {
            Some(restore) => runtime.block_on(restore.run(&caller, show_progress, timeout))?,
            None => runtime.block_on(create_cluster(
                &caller,
                &config,
                &layout,
                show_progress,
                timeout,
            ))?,
        };
        context.tls = self.tls;
        let saved = context.make_current(&config.name).unwrap_or_else(|error| {
            format!("name it with --cluster, because no context was saved: {error}")
        });
        if !self.json {
            print_line(format_args!("{saved}\nconnect to {address}"))?;
        }
        Ok(Verdict::Good)
    }
}

/// Returns the instances ordered by shard, each with its primary first.
fn sorted_instances(layout: &Layout) -> Vec<&PlacedInstance> {
    let mut rows: Vec<_> = layout.instances.iter().collect();
    rows.sort_by_key(|placed| (placed.shard, placed.role));
    rows
}

const fn role(placed: &PlacedInstance) -> &'static str {
    match (placed.shard, placed.role) {
        (CATALOG, Role::Primary) => "coordinator",
        (CATALOG, Role::Mirror) => "standby",
        (_, Role::Primary) => "primary",
        (_, Role::Mirror) => "mirror",
    }
}

fn notes(layout: &Layout) -> Vec<String> {
    let voters = layout.hosts.len();
    let has_standby = layout.replica(CATALOG, Role::Mirror).is_some();
    let few = (has_standby && voters < MIN_VOTERS).then(|| {
        format!(
            "{voters} hosts are voters for the coordinator: with fewer than {MIN_VOTERS}, \
             activating the standby needs --force; to add a voter without data, add a host with \
             segments = false"
        )
    });
    let alone = (!has_standby).then(|| {
        "there is no standby: while the coordinator's host is down, no primary fails over"
            .to_owned()
    });
    few.into_iter().chain(alone).collect()
}

fn print(name: &str, layout: &Layout, impact: &FailureImpact) -> Result<(), Error> {
    let mut lines = Lines::new();
    let shards = layout.segments(Role::Primary).len();
    lines.text(format_args!(
        "cluster {name}: {} hosts, {shards} contents, mirroring {}\n",
        layout.hosts.len(),
        layout.mirroring
    ))?;
    let mut instances = table(&["content", "role", "dbid", "host", "address", "port", "datadir"]);
    for placed in sorted_instances(layout) {
        let place = &placed.location;
        instances.add_row([
            placed.shard.to_string(),
            role(placed).to_owned(),
            placed.dbid.to_string(),
            place.host.clone(),
            place.address.clone(),
            place.port.to_string(),
            place.data_dir.clone(),
        ]);
    }
    lines.text(format_args!("{}\n", trimmed(&instances)))?;
    let mut losses = table(&["lost host", "acting primaries on the remaining hosts"]);
    for loss in &impact.host_losses {
        losses.add_row([loss.host.clone(), takeover_summary(loss)]);
    }
    lines.text(format_args!("{}", trimmed(&losses)))?;
    lines.text(format_args!(
        "most acting primaries on a host: {}\n",
        impact.most_acting_primaries
    ))?;
    let mut fatal = table(&["lost together", "contents that lose all replicas"]);
    for alone in &impact.fatal_hosts {
        fatal.add_row([format!("{} alone", alone.hosts), shard_list(&alone.shards)]);
    }
    for pair in &impact.fatal_pairs {
        let (one, other) = &pair.hosts;
        fatal.add_row([format!("{one}, {other}"), shard_list(&pair.shards)]);
    }
    if fatal.is_empty() {
        lines.text(format_args!("no data is lost with any two hosts"))?;
    } else {
        lines.text(format_args!("{}", trimmed(&fatal)))?;
    }
    for note in notes(layout) {
        lines.text(format_args!("\nnote: {note}"))?;
    }
    lines.finish()
}

fn print_restore(request: &RestoreRequest, plan: &Plan, layout: &Layout) -> Result<(), Error> {
    let mut ends = table(&["content", "up to LSN", "epoch", "bytes of state and log"]);
    for it in &plan.shards {
        ends.add_row([
            it.shard.to_string(),
            Lsn(it.end.lsn).to_string(),
            it.end.epoch.to_string(),
            it.bytes().to_string(),
        ]);
    }
    let mut lines = Lines::new();
    lines.text(format_args!(
        "\nrestore from {}: every commit before {}",
        request.from.url, plan.time
    ))?;
    lines.text(format_args!("{}", trimmed(&ends)))?;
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
    lines.text(format_args!("note: {note}"))?;
    if plan.layout.map.as_ref().is_some_and(|map| map.moves.is_some())
        || layout.segments(Role::Primary).len() > plan.shards.len()
    {
        lines.text(format_args!(
            "note: rows then move to the further contents, as after `outrigger expand`"
        ))?;
    }
    lines.finish()
}

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    table.set_header(header);
    table
}

/// Returns the table without trailing blanks.
fn trimmed(table: &Table) -> String {
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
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
    let name = |shard: &ShardId| {
        if *shard == CATALOG { "the catalog".to_owned() } else { shard.to_string() }
    };
    shards.iter().map(name).collect::<Vec<_>>().join(", ")
}

fn as_json<'a>(name: &'a str, layout: &'a Layout, impact: &'a FailureImpact) -> PlanJson<'a> {
    let instance = |placed: &'a PlacedInstance| InstanceJson {
        dbid: placed.dbid.0,
        shard: placed.shard.0,
        role: role(placed),
        host: &placed.location.host,
        address: &placed.location.address,
        port: placed.location.port,
        datadir: &placed.location.data_dir,
    };
    let loss = |loss: &'a HostLoss| LossJson {
        lost: &loss.host,
        acting_primaries: loss
            .load
            .iter()
            .map(|load| LoadJson { host: &load.host, before: load.before, after: load.after })
            .collect(),
    };
    let fatal = |hosts: Vec<&'a str>, shards: &[ShardId]| FatalJson {
        hosts,
        shards: shards.iter().map(|shard| shard.0).collect(),
    };
    PlanJson {
        cluster: name,
        mirroring: layout.mirroring.to_string(),
        hosts: layout.hosts.len(),
        shards: layout.segments(Role::Primary).len(),
        instances: sorted_instances(layout).into_iter().map(instance).collect(),
        losses: impact.host_losses.iter().map(loss).collect(),
        most_acting_primaries: impact.most_acting_primaries,
        fatal_hosts: impact
            .fatal_hosts
            .iter()
            .map(|one| fatal(vec![one.hosts.as_str()], &one.shards))
            .collect(),
        fatal_pairs: impact
            .fatal_pairs
            .iter()
            .map(|pair| fatal(vec![pair.hosts.0.as_str(), pair.hosts.1.as_str()], &pair.shards))
            .collect(),
        notes: notes(layout),
        restored_until: None,
    }
}

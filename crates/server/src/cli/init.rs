//! `outrigger init` and `outrigger restore`: plan a cluster, show the plan, and create the cluster.

use std::path::PathBuf;

use clap::Args;
use outrigger_archive::internals::Plan;
use outrigger_archive::{Location, Target};
use outrigger_cluster::internals::RestoreRequest;
use outrigger_cluster::internals::placement::{
    CATALOG, FailureImpact, HostLoss, Layout, PlacedInstance, Role, failure_impact,
};
use outrigger_wal::{Lsn, ShardId};
use serde_json::{Value, json};

use super::admin_client::{Caller, Timeouts};
use super::context::Context;
use super::page::{Cell, Label, Page, Row, UNTITLED, columns};
use crate::launcher::{ClusterRestore, EarlierRestore, archive, create_cluster, plan_cluster};
use crate::output::{confirm, print_error, print_json, print_line};
use crate::{Error, Verdict};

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
        from.check()?;
        self.init.run(Some(RestoreRequest {
            from,
            to: self.to,
            accepts_nearest: self.nearest,
            follows: false,
        }))
    }
}

impl Init {
    pub(super) fn run(self, request: Option<RestoreRequest>) -> Result<Verdict, Error> {
        let (config, layout) = plan_cluster(&self.file)?;
        let mut context = Context::from_file(&self.file)?;
        context.tls = self.tls;
        if context.tls.is_none() && request.is_some() {
            context.tls = context.saved_tls();
        }
        let caller = Caller::load(context.tls.as_deref())?;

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

        let runtime = outrigger_node::internals::build_runtime()?;
        let request = request.or(follow);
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
        if let Some(ClusterRestore { plan, skipped_time: Some(later), .. }) = &restore {
            print_error(format_args!(
                "warning: this continues an interrupted restore, which ends at {}. The archive has \
                 grown since; for its later commits, give --to {later}",
                plan.time
            ));
        }

        let impact = failure_impact(&layout);
        if self.json {
            let mut plan = as_json(&config.name, &layout, &impact);
            if let Some(restore) = &restore {
                plan["restored_until"] = restore.plan.time.to_string().into();
            }
            print_json(&plan)?;
        } else {
            page(&config.name, &layout, &impact).print_text()?;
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

        let hosts = context.hosts_of_file()?;
        let places = layout.instances.iter().map(|placed| &placed.location);
        let ports: Vec<_> = places.map(|place| (place.host.as_str(), place.port)).collect();
        runtime.block_on(super::network_check::check(
            &caller,
            &hosts,
            &ports,
            self.timeouts.stall(),
        ))?;

        let show_progress = !self.json;
        let timeout = self.timeouts.stall();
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

        // ORDER: the cluster runs, so the next command must find it even if its archive fails.
        let name = context.free_name();
        if name != config.name && !self.json {
            print_line(format_args!("context {} has other addresses, and is kept", config.name))?;
        }

        let saved = context.make_current(&name).unwrap_or_else(|error| {
            format!("name it with --cluster, because no context was saved: {error}")
        });
        if !self.json {
            print_line(format_args!("{saved}"))?;
        }

        if config.archive().is_some() {
            let status = archive::wait_restorable(&caller, &address, timeout, show_progress);
            let status = runtime.block_on(status)?;
            if !self.json {
                print_line(format_args!("{status}"))?;
            }
        }

        if !self.json {
            print_line(format_args!("connect to {address}"))?;
        }
        Ok(Verdict::Good)
    }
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
    let hosts = layout.hosts.len();
    let has_standby = layout.replica(CATALOG, Role::Mirror).is_some();

    let mut notes = Vec::new();
    if !has_standby {
        let note =
            "there is no standby: while the coordinator's host is down, no primary fails over";
        notes.push(note.to_owned());
    }
    if (2..MIN_VOTERS).contains(&hosts) {
        let note = "with two hosts only the coordinator's votes: the loss of the other one fails \
                    over by itself, and that of the coordinator's takes `outrigger standby activate \
                    --lost HOST`, which cannot prove that the host is off. A third host, even one \
                    with segments = false, lets the standby take over without that risk";
        notes.push(note.to_owned());
    }
    notes
}

fn page(name: &str, layout: &Layout, impact: &FailureImpact) -> Page {
    let mut page = Page::default();
    let mirroring = layout.mirroring;
    let hosts = layout.hosts.len();
    let shards = layout.segments(Role::Primary).len();
    page.line(format!("cluster {name}: {hosts} hosts, {shards} contents, mirroring {mirroring}\n"));

    let mut instances: Vec<_> = layout.instances.iter().collect();
    instances.sort_by_key(|placed| (placed.shard, placed.role));
    let instances = instances.into_iter().map(|placed| {
        Row::new([
            Cell::Signed(placed.shard.0.into()),
            role(placed).into(),
            Cell::Number(placed.dbid.0.into()),
            placed.location.host.as_str().into(),
            placed.location.address.as_str().into(),
            Cell::Number(placed.location.port.into()),
            placed.location.data_dir.as_str().into(),
        ])
    });
    page.rows("instances", UNTITLED, INSTANCES, instances.collect()).line("");

    let row = |hosts: String, effect: String| Row::new([hosts.into(), effect.into()]);
    let losses =
        impact.host_losses.iter().map(|loss| row(loss.host.clone(), takeover_summary(loss)));
    page.rows("losses", UNTITLED, LOSSES, losses.collect());
    page.line(format!("most acting primaries on a host: {}\n", impact.most_acting_primaries));

    let mut fatal = Vec::new();
    for alone in &impact.fatal_hosts {
        fatal.push(row(format!("{} alone", alone.hosts), shard_list(&alone.shards)));
    }

    for pair in &impact.fatal_pairs {
        fatal.push(row(format!("{}, {}", pair.hosts.0, pair.hosts.1), shard_list(&pair.shards)));
    }

    if fatal.is_empty() {
        page.line("no data is lost with any two hosts");
    } else {
        page.rows("fatal", UNTITLED, FATAL, fatal);
    }

    for note in notes(layout) {
        page.line(format!("\nnote: {note}"));
    }
    page
}

fn print_restore(request: &RestoreRequest, plan: &Plan, layout: &Layout) -> Result<(), Error> {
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

    if plan.layout.map.as_ref().is_some_and(|map| map.moves.is_some())
        || layout.segments(Role::Primary).len() > plan.shards.len()
    {
        page.line("note: rows then move to the further contents, as after `outrigger expand`");
    }
    page.print_text()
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

fn as_json(name: &str, layout: &Layout, impact: &FailureImpact) -> Value {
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

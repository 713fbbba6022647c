//! `outrigger init` and `outrigger restore`: create a cluster, empty or from an archive.
//!
//! 1. The instances are placed on the hosts of the cluster file. For a restore, the archive is read
//!    too.
//! 2. The plan is shown ([`super::init_plan`]), and confirmed.
//! 3. The agents check that the hosts can reach each other.
//! 4. [`crate::launcher`] creates the cluster.
//! 5. The cluster becomes the current context, and the command waits until its archive is usable.

use std::path::PathBuf;

use clap::Args;
use outrigger_archive::{Location, Target};
use outrigger_cluster::internals::placement::{Layout, failure_impact};
use outrigger_cluster::internals::{ClusterConfig, RestoreRequest};
use outrigger_input::parse_path;
use outrigger_node::internals::build_runtime;

use super::admin_client::Caller;
use super::backup::UrlOption;
use super::context::{Context, advise_on_file};
use super::timeouts::Timeouts;
use super::{init_plan, network_check};
use crate::launcher::{ClusterRestore, EarlierRestore, archive, create_cluster, plan_cluster};
use crate::output::{confirm, print_error, print_json, print_line};
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Init {
    /// Cluster file (TOML)
    #[arg(value_name = "FILE")]
    #[arg(value_parser = parse_path)]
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
    #[arg(long, value_name = "URL", value_parser = UrlOption)]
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
    /// Creates the cluster. `request` is that of `outrigger restore`.
    pub(super) fn run(self, request: Option<RestoreRequest>) -> Result<Verdict, Error> {
        let (config, layout) = plan_cluster(&self.file)?;
        let mut context = Context::from_file(&self.file)?;
        context.tls = self.tls.clone();
        if context.tls.is_none() && request.is_some() {
            // A restore often replaces a cluster at the same addresses, whose certificate is saved.
            context.tls = context.saved_tls();
        }

        // Until the cluster runs, the current context is that of another one.
        advise_on_file(&self.file, context.tls.as_deref());

        let caller = Caller::load(context.tls.as_deref())?;
        let request = restore_request(&config, request)?;
        let creation = Creation { options: &self, config: &config, layout: &layout, caller };

        let runtime = build_runtime()?;
        let restore = match request {
            Some(request) => Some(runtime.block_on(creation.prepare_restore(request))?),
            None => None,
        };

        if self.dry_run {
            crate::output::is_the_result();
        }
        creation.show_plan(restore.as_ref())?;
        if self.dry_run {
            return Ok(Verdict::Good);
        }
        if !self.yes && !confirm("Create this cluster?")? {
            return Ok(Verdict::Wrong);
        }

        runtime.block_on(creation.check_network(&context))?;
        let address = runtime.block_on(creation.create(restore.as_ref()))?;

        // ORDER: the cluster runs, so the next command must find it even if its archive fails.
        creation.save_context(context)?;
        runtime.block_on(creation.await_archive(&address))?;
        creation.say(&format!("connect to {address}"))?;
        Ok(Verdict::Good)
    }
}

/// Returns what to restore, if anything. A second site begins as a restore of its source.
fn restore_request(
    config: &ClusterConfig,
    requested: Option<RestoreRequest>,
) -> Result<Option<RestoreRequest>, Error> {
    let Some(from) = config.follow() else { return Ok(requested) };
    if requested.is_some() {
        return Err(Error::refused(
            "the cluster file has `follow`; create a second site with `outrigger init`",
        ));
    }
    Ok(Some(RestoreRequest { from, to: Target::Latest, accepts_nearest: false, follows: true }))
}

/// What the steps of the command share.
struct Creation<'a> {
    options: &'a Init,
    config: &'a ClusterConfig,
    layout: &'a Layout,
    caller: Caller,
}

impl<'a> Creation<'a> {
    async fn prepare_restore(&self, request: RestoreRequest) -> Result<ClusterRestore<'a>, Error> {
        let max_wait = self.options.timeouts.response();
        let earlier =
            match EarlierRestore::find(&self.caller, self.config, &request, max_wait).await {
                // A dry run needs no agents.
                Err(_) if self.options.dry_run => EarlierRestore::default(),
                found => found?,
            };

        let restore = ClusterRestore::prepare(self.config, self.layout, request, earlier).await?;
        if let Some(later) = &restore.skipped_time {
            print_error(format_args!(
                "warning: this continues an interrupted restore, which ends at {}. The archive has \
                 grown since; for its later commits, give --to {later}",
                restore.plan.time
            ));
        }
        Ok(restore)
    }

    fn show_plan(&self, restore: Option<&ClusterRestore<'_>>) -> Result<(), Error> {
        let name = &self.config.name;
        let impact = failure_impact(self.layout);
        if self.options.json {
            let mut plan = init_plan::as_json(name, self.layout, &impact);
            if let Some(restore) = restore {
                plan["restored_until"] = restore.plan.time.to_string().into();
            }
            return print_json(&plan);
        }

        init_plan::page(name, self.layout, &impact).print_text()?;
        if let Some(restore) = restore {
            init_plan::restore_page(&restore.request, &restore.plan, self.layout).print_text()?;
        }
        Ok(())
    }

    async fn check_network(&self, context: &Context) -> Result<(), Error> {
        let hosts = context.hosts_of_file()?;
        let places = self.layout.instances.iter().map(|placed| &placed.location);
        let ports: Vec<_> = places.map(|place| (place.host.as_str(), place.port)).collect();
        network_check::check(&self.caller, &hosts, &ports, self.options.timeouts.stall()).await
    }

    /// Returns the address of the new coordinator.
    async fn create(&self, restore: Option<&ClusterRestore<'_>>) -> Result<String, Error> {
        let show_progress = !self.options.json;
        let timeout = self.options.timeouts.stall();
        match restore {
            Some(restore) => restore.run(&self.caller, show_progress, timeout).await,
            None => {
                create_cluster(&self.caller, self.config, self.layout, show_progress, timeout).await
            }
        }
    }

    /// Makes the new cluster the current context. The cluster runs even if that fails.
    fn save_context(&self, context: Context) -> Result<(), Error> {
        let name = context.free_name();
        if name != self.config.name {
            self.say(&format!(
                "the existing context {} has other addresses, so it is not replaced",
                self.config.name
            ))?;
        }

        let saved = context.make_current(&name).unwrap_or_else(|error| {
            format!("name this cluster with --cluster, because no context was saved: {error}")
        });
        self.say(&saved)
    }

    async fn await_archive(&self, address: &str) -> Result<(), Error> {
        if self.config.archive().is_none() {
            return Ok(());
        }

        let show_progress = !self.options.json;
        let timeout = self.options.timeouts.stall();
        let status =
            archive::wait_restorable(&self.caller, address, timeout, show_progress).await?;
        self.say(&status)
    }

    /// Prints a line, except with `--json`, where the plan is the only output.
    fn say(&self, text: &str) -> Result<(), Error> {
        if self.options.json { Ok(()) } else { print_line(format_args!("{text}")) }
    }
}

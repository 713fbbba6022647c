//! `outrigger agent`, `coordinator`, `instance` and `rebuild`: the processes of a cluster.
//!
//! Each command reads its file, drops root's privileges, starts its log and its HTTP pages, and
//! then hands over to `outrigger-cluster` until it has finished or a signal stops it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use outrigger_cluster::internals::{
    AgentConfig, Application, InstanceConfig, InstanceProgram, ProcessArgs, ProgressStyle,
    RebuildArgs, SegmentCommand, StartArgs, Stop, is_child_of_agent, run_agent, run_coordinator,
    run_restore, run_segment,
};
use outrigger_input::{parse_path, read_config};
use outrigger_kv::internals as kv;
use outrigger_node::internals::OpenStore;
use outrigger_replica::StoreError;
use outrigger_replica::internals::layout::LOG;

use super::confirm::{Confirm, NO_CLUSTER};
use super::data_owner::read_as_owner;
use super::monitoring::pages::{self, PageOptions};
use super::page::Page;
use super::timeouts::Timeouts;
use crate::output::{self, announce};
use crate::{Error, Verdict, systemd};

const SHUT_DOWN: &str = "the process was shut down cleanly";

#[derive(Debug, Args)]
pub(super) struct Agent {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    #[arg(value_parser = parse_path)]
    config: PathBuf,
    /// Kill this agent and its instances when its parent, which has this process id, ends
    #[arg(long, value_name = "PID", hide = true)]
    die_with: Option<u32>,
    /// Check the file, and replace the agent that has this process id, as `systemctl reload` does
    #[arg(long, value_name = "PID", hide = true)]
    replace: Option<u32>,
}

#[derive(Debug, Args)]
pub(super) struct Rebuild {
    #[command(flatten)]
    arguments: RebuildArgs,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    timeouts: Timeouts,
}

impl Agent {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let config: AgentConfig = read_config(&self.config)?;
        super::data_owner::become_owner(&config.data_dir)?;
        if let Some(parent) = self.die_with {
            outrigger_cluster::internals::die_with(parent)?;
        }

        output::log_to_stderr(&config.log)?;
        if let Some(running) = self.replace {
            return super::agent_reload::replace(running, &self.config, &config);
        }
        pages::serve(&page_options(&config));

        let stop = run_agent(&config, self.die_with.is_some(), |address| {
            systemd::notify_ready();
            announce(address);
        })?;
        verdict(stop, SHUT_DOWN)
    }
}

pub(super) fn coordinator(start: &StartArgs) -> Result<Verdict, Error> {
    let config = read_as_owner(&start.process.config)?;
    start.process.tie_to_parent()?;
    output::log_to_stderr(&config.agent.log)?;
    pages::serve(&PageOptions { has_status_page: true, ..instance_pages(&config) });

    verdict(run_coordinator(&config, start.mode(), kv::start_router, announce)?, SHUT_DOWN)
}

pub(super) fn instance(start: StartArgs) -> Result<Verdict, Error> {
    verdict(run_segment(&SegmentCommand::Instance(start), &KeyValue::default())?, SHUT_DOWN)
}

pub(super) fn restore(task: ProcessArgs) -> Result<Verdict, Error> {
    verdict(run_segment(&SegmentCommand::Restore(task), &KeyValue::default())?, SHUT_DOWN)
}

impl Rebuild {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let program = KeyValue { confirm: self.confirm, timeouts: self.timeouts };
        let stop = run_segment(&SegmentCommand::Rebuild(self.arguments), &program)?;
        verdict(stop, "the fetched data is kept; run the same command again to resume")
    }
}

/// The key-value server, with the options that only a rebuild by hand has.
#[derive(Default)]
struct KeyValue {
    confirm: Confirm,
    timeouts: Timeouts,
}

impl InstanceProgram for KeyValue {
    type Error = Error;

    fn read_config(&self, file: &Path) -> Result<InstanceConfig, Error> {
        let config = read_as_owner(file)?;
        if config.has_embedders_program {
            return Err(Error::path(
                &config.data_dir,
                "belongs to an embedder's program",
                "`outrigger recover` has the agent start or rebuild it with that program",
            ));
        }
        Ok(config)
    }

    fn prepare(&self, command: &SegmentCommand, config: &InstanceConfig) -> Result<(), Error> {
        output::log_to_stderr(&config.agent.log)?;
        if let SegmentCommand::Rebuild(rebuild) = command {
            return self.confirm_rebuild(rebuild, &config.data_dir);
        }
        pages::serve(&instance_pages(config));
        Ok(())
    }

    fn open(&self, dir: &Path, config: &InstanceConfig) -> Result<Application, StoreError> {
        kv::open_application(dir, config)
    }

    fn store_opener(&self, config: &InstanceConfig) -> OpenStore {
        kv::store_opener(config)
    }

    fn restore(&self, task: &Path) -> Result<(), Error> {
        output::log_to_stderr("warn")?;
        Ok(run_restore(task, &kv::open_store, Some(kv::FOLLOW_MARKS))?)
    }

    fn source_timeout(&self) -> Duration {
        self.timeouts.response()
    }

    fn on_listening(address: SocketAddr) {
        announce(address);
    }
}

impl KeyValue {
    fn confirm_rebuild(&self, rebuild: &RebuildArgs, dir: &Path) -> Result<(), Error> {
        // What an agent runs was confirmed with `outrigger recover`, or chosen by `auto_rejoin`.
        if !rebuild.keep_old && !is_child_of_agent() && dir.join(LOG).exists() {
            let mut plan = Page::default();
            plan.line(format!(
                "plan: replace the log and the store in {} by those of {}; commits that only this \
                 replica has are lost, unless you add --keep-old",
                dir.display(),
                rebuild.from.join(", ")
            ));

            let is_quiet = rebuild.progress != ProgressStyle::Text;
            self.confirm.plan_for(NO_CLUSTER, &plan, is_quiet, "Rebuild this replica?")?;
        }

        let json = false;
        self.confirm.dry_run.stop_for(NO_CLUSTER, &format!("rebuild {}", dir.display()), json)
    }
}

/// Ctrl-C counts as an interruption, SIGTERM as success.
fn verdict(stop: Stop, left: &str) -> Result<Verdict, Error> {
    match stop {
        Stop::Terminated => Ok(Verdict::Good),
        Stop::Interrupted => Err(Error::Interrupted { left: left.to_owned() }),
    }
}

fn instance_pages(config: &InstanceConfig) -> PageOptions<'_> {
    PageOptions {
        listen: &config.listen,
        advertise: &config.advertise,
        ..page_options(&config.agent)
    }
}

fn page_options(agent: &AgentConfig) -> PageOptions<'_> {
    PageOptions {
        listen: &agent.listen,
        port_offset: agent.metrics_port_offset,
        names: &agent.metrics_hosts,
        advertise: &[],
        certificate: agent.metrics_tls.as_deref(),
        is_plaintext_allowed: agent.plaintext || agent.metrics_plaintext,
        has_status_page: false,
    }
}

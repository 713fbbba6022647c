//! `outrigger agent`, `outrigger coordinator` and `outrigger instance`: the daemons of a cluster.
//!
//! Each command reads its file, drops root's privileges, starts its log and its HTTP pages, and
//! then hands over to `outrigger-cluster` until a signal ends the process.

use std::path::PathBuf;

use clap::Args;
use outrigger_cluster::internals::{
    AgentConfig, INIT_VARIABLE, InstanceConfig, StartMode, Stop, read_config, run_agent,
    run_coordinator, run_instance,
};

use super::monitoring::pages::{self, PageOptions};
use crate::output::{self, announce};
use crate::{Error, Verdict, systemd};

const SHUT_DOWN: &str = "the process was shut down cleanly";

#[derive(Debug, Args)]
pub(super) struct Process {
    /// The file that the agent has written for this process
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Create the data directory first; it must be empty or missing
    #[arg(long, env = INIT_VARIABLE, hide_env = true)]
    init: bool,
    /// Kill this process when its parent, which has this process id, ends
    #[arg(long, value_name = "PID", hide = true)]
    die_with: Option<u32>,
    /// Number that identifies this process in its heartbeats
    #[arg(long, value_name = "NUMBER", hide = true)]
    incarnation: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct Agent {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Kill this agent and its instances when its parent, which has this process id, ends
    #[arg(long, value_name = "PID", hide = true)]
    die_with: Option<u32>,
    /// Check the file, and replace the agent that has this process id, as `systemctl reload` does
    #[arg(long, value_name = "PID", hide = true)]
    replace: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Daemon {
    Coordinator,
    Instance,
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

impl Process {
    pub(super) fn coordinator(self) -> Result<Verdict, Error> {
        let config = self.begin(Daemon::Coordinator)?;
        let router = outrigger_kv::internals::start_router;
        let stop = run_coordinator(&config, self.start_mode(), router, announce)?;
        verdict(stop, SHUT_DOWN)
    }

    pub(super) fn instance(self) -> Result<Verdict, Error> {
        let config = self.begin(Daemon::Instance)?;
        check_is_key_value(&config)?;

        let mode = self.start_mode();
        let open = &outrigger_kv::internals::open_application;
        let stop = run_instance(&config, &self.config, mode, self.incarnation, open, announce)?;
        verdict(stop, SHUT_DOWN)
    }

    /// Reads the file of the process, and starts its log and its pages.
    fn begin(&self, daemon: Daemon) -> Result<InstanceConfig, Error> {
        let config = super::data_owner::read_as_owner(&self.config)?;
        self.prepare(&config.agent.log)?;
        pages::serve(&PageOptions {
            listen: &config.listen,
            advertise: &config.advertise,
            has_status_page: daemon == Daemon::Coordinator,
            ..page_options(&config.agent)
        });
        Ok(config)
    }

    pub(super) fn restore(self) -> Result<Verdict, Error> {
        self.prepare("warn")?;
        outrigger_cluster::internals::run_restore(
            &self.config,
            &outrigger_kv::internals::open_store,
            Some(outrigger_kv::internals::FOLLOW_MARKS),
        )?;
        Ok(Verdict::Good)
    }

    const fn start_mode(&self) -> StartMode {
        if self.init { StartMode::Init } else { StartMode::Existing }
    }

    /// Ties this process to its parent, and starts its log with this filter.
    fn prepare(&self, log: &str) -> Result<(), Error> {
        if let Some(parent) = self.die_with {
            outrigger_cluster::internals::die_with(parent)?;
        }
        output::log_to_stderr(log)
    }
}

/// Keeps the key-value store out of the data directory of another program.
pub(super) fn check_is_key_value(config: &InstanceConfig) -> Result<(), Error> {
    if config.has_embedders_program {
        return Err(Error::path(
            &config.data_dir,
            "belongs to an embedder's program",
            "`outrigger recover` has the agent start or rebuild it with that program",
        ));
    }
    Ok(())
}

/// Ctrl-C counts as an interruption, SIGTERM as success.
pub(super) fn verdict(stop: Stop, left: &str) -> Result<Verdict, Error> {
    match stop {
        Stop::Terminated => Ok(Verdict::Good),
        Stop::Interrupted => Err(Error::Interrupted { left: left.to_owned() }),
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

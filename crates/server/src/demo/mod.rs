//! `outrigger demo`: runs a cluster under load, kills a part of it, and verifies that no
//! acknowledged row is lost.
//!
//! Agents, coordinator, standby, primaries and mirrors are processes of this program on loopback.
//! Nothing outlives the demo, however it is interrupted, and its directory stays only with
//! `--keep`. A run counts only if it is one in which a loss would have shown.

mod disaster;
mod mirrored;
mod report;
mod story;
mod timeline;
mod unmirrored;
mod victim;
mod work_dir;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use outrigger_cluster::internals::Signals;
use outrigger_input::parse_path;
use outrigger_node::internals::build_runtime;
use outrigger_testkit::{Cluster, ClusterSpec, MemorySampler};

use self::story::Story;
use self::victim::{Kill, Victim};
use self::work_dir::WorkDir;
use crate::load::format::Format;
use crate::load::rows::{Input, OnMalformed, airports};
use crate::{Error, Verdict};

const ACK_LOG: &str = "acks.jsonl";
/// Time under load before the kill, and after the failover.
const LOAD_TIME: Duration = Duration::from_millis(2_200);
/// Time limit for a single step.
const MAX_WAIT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Number of hosts; each is a loopback address with its own agent
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = value_parser!(u8).range(2..=16))]
    hosts: u8,
    /// Primaries per host
    #[arg(long, value_name = "N", default_value_t = 2)]
    #[arg(value_parser = value_parser!(u8).range(1..=8))]
    segments_per_host: u8,
    /// How to place the mirrors
    #[arg(long, value_enum, default_value_t = Mirrors::Group)]
    mirroring: Mirrors,
    /// Target to kill under load [default: a host; without mirrors a primary]
    #[arg(long, value_enum)]
    kill: Option<Kill>,
    /// Delete rows by mistake, lose all hosts with their disks, and restore from an archive
    #[arg(long, conflicts_with = "kill")]
    disaster: bool,
    /// CSV file with rows to load [default: a built-in list of airports]
    #[arg(long, value_name = "FILE", requires = "key")]
    #[arg(value_parser = parse_path)]
    input: Option<PathBuf>,
    /// Column that holds the key
    #[arg(long, value_name = "COLUMN", requires = "input")]
    key: Option<String>,
    /// Working directory, which must be empty or missing
    #[arg(long, value_name = "DIR", value_parser = parse_path)]
    dir: Option<PathBuf>,
    /// Keep the cluster running until Ctrl-C, then keep the directory with its logs, stores and
    /// acknowledgements
    #[arg(long)]
    keep: bool,
    /// Do not encrypt connections; otherwise temporary certificates are created
    #[arg(long)]
    no_tls: bool,
    /// Also show the cluster's state along the way, and every measurement
    #[arg(short, long, conflicts_with = "json")]
    verbose: bool,
    /// Print one JSON object as the last line
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Mirrors {
    /// All mirrors of a host are on the next host
    Group,
    /// The mirrors of a host are each on another host
    Spread,
    /// No mirrors: when a primary is lost, the cluster shuts down cleanly
    None,
}

impl Mirrors {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Group => "group",
            Self::Spread => "spread",
            Self::None => "none",
        }
    }
}

impl Demo {
    pub(crate) fn run(self) -> Result<Verdict, Error> {
        // The rows are checked before anything is started.
        let input = match self.input.as_ref().zip(self.key.as_ref()) {
            Some((path, key)) => Input::open(path, Some(Format::csv(key)), OnMalformed::Refuse)?,
            None => airports()?,
        };
        let rows = input.rows()?.map(|row| row.map(|row| (row.key, row.value)));
        let rows = rows.collect::<Result<_, _>>()?;
        let kill = self.choose_kill()?;

        let runtime = build_runtime()?;
        let mut signals = {
            let _within = runtime.enter();
            Signals::new()?
        };

        let work_dir = WorkDir::create(self.dir.as_deref(), self.keep)?;
        let cluster = self.plan(work_dir.path())?;
        let victim = Victim::choose(kill, &cluster.layout)?;
        let mut story =
            Story { options: &self, cluster, rows, victim, memory: MemorySampler::start() };

        let verdict = runtime.block_on(async {
            let verdict = tokio::select! {
                biased;
                _ = signals.next() => {
                    Err(Error::Interrupted { left: work_dir.interruption_note() })
                }
                is_good = story.tell() => is_good.map(Verdict::good_if).map_err(failed),
            };
            if verdict.is_ok() && self.keep {
                signals.next().await;
            }

            // Another Ctrl-C kills what still runs.
            tokio::select! {
                biased;
                _ = signals.next() => verdict,
                stopped = story.cluster.stop_agents() => {
                    let verdict = verdict?;
                    stopped.map_err(failed)?;
                    Ok(verdict)
                }
            }
        });

        // An interrupted verification may still be reading.
        runtime.shutdown_background();
        verdict
    }

    fn plan(&self, dir: &Path) -> Result<Cluster, Error> {
        let program = std::env::current_exe();

        // Without mirrors, a primary that a busy machine delays would shut the whole cluster down.
        let probe_timeout =
            if self.mirroring == Mirrors::None { "fts_probe_timeout = '10s'" } else { "" };
        let spec = ClusterSpec {
            program: program.map_err(|cause| failed(cause.into()))?,
            dir: dir.to_owned(),
            hosts: self.hosts,
            segments_per_host: self.segments_per_host,
            // All log is retained, so that the verification finds every record.
            keys: format!(
                "mirroring = {:?}\nsegment_bytes = {}\nretain_bytes = {}\n{probe_timeout}",
                self.mirroring.as_str(),
                8 << 20,
                1_u64 << 50
            ),
            namespaces: None,
            tls: (!self.no_tls).then(|| dir.join("tls")),
            is_guarded: false,
        };
        Cluster::plan(spec).map_err(Error::refused)
    }

    fn choose_kill(&self) -> Result<Kill, Error> {
        let is_mirrored = self.mirroring != Mirrors::None;
        match self.kill {
            None if is_mirrored => Ok(Kill::Host),
            None => Ok(Kill::Primary),
            Some(Kill::Host | Kill::Mirror) if !is_mirrored => Err(Error::option(
                "--kill",
                "with --mirroring none only a primary, the coordinator or the standby can be \
                 killed",
            )),
            Some(Kill::Coordinator) if self.hosts < 3 => Err(Error::option(
                "--kill",
                "with fewer than 3 hosts no majority of voters is certain to survive, so no \
                 standby is activated; use --hosts 3",
            )),
            Some(kill) => Ok(kill),
        }
    }
}

fn failed(error: outrigger_testkit::Error) -> Error {
    match error.downcast() {
        // A reader that has closed the pipe is no failure.
        Ok(error) => *error,
        Err(error) => {
            let advice = "if the machine is busy, try a release build; otherwise run it again with \
                          --keep, and see the logs";
            Error::system("the demo failed", error, advice)
        }
    }
}

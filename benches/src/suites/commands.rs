//! `outrigger-bench commands`: how long an administrator waits for each command, on a cluster of
//! many instances.
//!
//! Each command runs this program as a separate process, as it would be typed, and must end with
//! the expected exit code.

use std::process::Stdio;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use outrigger_cluster::placement::Role;
use outrigger_node::process;
use outrigger_server::Verdict;
use outrigger_server::{print_json, print_line};
use outrigger_testkit::{Cluster, ClusterSpec, Error, ensure, retry, signal};
use rustix::process::Signal;
use serde::Serialize;

use super::{InterruptFlag, cluster, load_average};
use crate::arguments::Common;

const SEGMENTS_PER_HOST: u8 = 4;
/// Time limit for replicas to be in sync.
const MAX_WAIT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Number of hosts, with 4 primaries and 4 mirrors each
    #[arg(long, value_name = "N", default_value_t = 8)]
    #[arg(value_parser = value_parser!(u8).range(3..=32))]
    hosts: u8,
    /// Runs of each command
    #[arg(long, value_name = "N", default_value_t = 20)]
    #[arg(value_parser = value_parser!(u32).range(1..=10_000))]
    runs: u32,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    hosts: u8,
    instances: usize,
    init_ms: u128,
    verbs: Vec<VerbTimes>,
    load_average: String,
}

#[derive(Debug, Serialize)]
struct VerbTimes {
    verb: String,
    runs: u32,
    p50_ms: f64,
    max_ms: f64,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let spec = cluster::spec(&options.common.dir, options.hosts, 1 << 20)?;
    let began = Instant::now();
    let report = process::runtime()?.block_on(async {
        let spec = ClusterSpec { segments_per_host: SEGMENTS_PER_HOST, ..spec };
        let cluster = cluster::start(spec).await?;
        let init_ms = began.elapsed().as_millis();
        let mut verbs = Vec::new();
        let runner = CommandRunner { cluster: &cluster, interrupts: &interrupts };
        // The standby may be in sync a little later than the segments.
        retry(MAX_WAIT, async || cluster.run(&["state", "-s"]).await).await?;
        for option in ["-b", "-s", "-e", "-m", "-c", "-f", "-Q", "-p"] {
            verbs.push(runner.measure(&["state", option], options.runs, 0)?);
        }
        let tables = [
            "gp_segment_configuration",
            "gp_configuration_history",
            "gp_stat_replication",
            "gp_replication_slots",
        ];
        for table in tables {
            verbs.push(runner.measure(&["catalog", table], options.runs, 0)?);
        }
        verbs.push(runner.measure(&["config"], options.runs, 0)?);
        verbs.push(runner.measure(&["recover", "-a"], options.runs, 0)?);
        verbs.push(runner.measure(&["recover", "-r", "-a"], options.runs, 0)?);
        verbs.extend(runner.measure_host_loss().await?);
        Ok::<_, Error>(Report {
            bench: "commands",
            hosts: options.hosts,
            instances: cluster.layout.instances.iter().filter(|at| at.shard.0 >= 0).count(),
            init_ms,
            verbs,
            load_average: load_average(),
        })
    })?;
    if options.common.json {
        print_json(&report)?;
    } else {
        print_line(format_args!("{} instances, init {} ms", report.instances, report.init_ms))?;
        for verb in &report.verbs {
            print_line(format_args!(
                "{:<36} p50 {:8.1} ms  max {:8.1} ms",
                verb.verb, verb.p50_ms, verb.max_ms
            ))?;
        }
    }
    Ok(Verdict::Good)
}

struct CommandRunner<'a> {
    cluster: &'a Cluster,
    interrupts: &'a InterruptFlag,
}

impl CommandRunner<'_> {
    /// Runs a command several times. Each run must exit with this code.
    fn measure(&self, verb: &[&str], runs: u32, exit_code: i32) -> Result<VerbTimes, Error> {
        let mut times = Vec::new();
        for _ in 0..runs {
            self.interrupts.check()?;
            times.push(self.run(verb, exit_code)?);
        }
        times.sort_unstable();
        let millis = |time: Option<&Duration>| time.map_or(0.0, |time| time.as_secs_f64() * 1e3);
        Ok(VerbTimes {
            verb: verb.join(" "),
            runs,
            p50_ms: millis(times.get(times.len() / 2)),
            max_ms: millis(times.last()),
        })
    }

    fn run(&self, verb: &[&str], exit_code: i32) -> Result<Duration, Error> {
        let began = Instant::now();
        let output = self.cluster.command(verb).stdin(Stdio::null()).output()?;
        let elapsed = began.elapsed();
        let failure = format!("{}: {output:?}", verb.join(" "));
        ensure(output.status.code() == Some(exit_code), &failure).map(|()| elapsed)
    }

    /// Measures the commands after a host was lost: recovery, rebalance, stop and start.
    async fn measure_host_loss(&self) -> Result<Vec<VerbTimes>, Error> {
        let (cluster, host) = (self.cluster, self.cluster.layout.hosts.len() - 1);
        // The agent must survive, because nothing else starts the instances again.
        let (agent, mut instances) = (cluster.agent_processes(host), cluster.host_processes(host));
        instances.retain(|pid| !agent.contains(pid));
        signal(&instances, Signal::KILL);
        retry(MAX_WAIT, async || {
            let state = cluster.state().await?;
            let is_here =
                |shard| cluster::host_of(cluster, &state, shard, Role::Primary) == Some(host);
            let replicas = state.shards.iter().flat_map(|shard| &shard.replicas);
            let are_out = replicas.filter(|replica| !replica.in_sync).count() >= instances.len();
            let has_primary = cluster.shards().into_iter().any(is_here);
            ensure(are_out && !has_primary, "the killed host's shards do not fail over")
        })
        .await?;
        let file = cluster.file().display().to_string();
        let mut verbs = vec![
            self.measure(&["state", "-e"], 5, 1)?,
            self.measure(&["recover", "-a"], 1, 0)?,
            self.measure(&["recover", "-r", "-a"], 1, 0)?,
            self.measure(&["stop", "-a"], 1, 0)?,
            self.measure(&["start", "--cluster", &file], 1, 0)?,
        ];
        for (verb, what) in
            verbs.iter_mut().zip(["8 copies out", "8 copies", "4 pairs", "all", "all"])
        {
            verb.verb =
                format!("{} ({what})", verb.verb.split(" --cluster").next().unwrap_or_default());
        }
        Ok(verbs)
    }
}

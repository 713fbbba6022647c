//! `outrigger-bench commands`: how long an administrator waits for each command, on a cluster of
//! many instances.
//!
//! Each command runs this program as a separate process, as it would be typed, and must end with
//! the expected exit code.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use outrigger_node::process;
use outrigger_server::launcher::agent_addresses;
use outrigger_server::output::{print_json, print_line};
use outrigger_server::{Error, Verdict};
use outrigger_wal::ShardId;
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, ClusterSpec, HostNetwork, replica_pair, run_dir, signal};
use super::{InterruptFlag, load_average};

const SEGMENTS_PER_HOST: u16 = 4;
/// Time limit for replicas to be in sync.
const MAX_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug)]
pub(crate) struct CommandsOptions {
    /// Folder for files; `None` for the system's temporary folder.
    pub(crate) dir: Option<PathBuf>,
    /// Each host has 4 primaries and 4 mirrors.
    pub(crate) hosts: u8,
    /// Runs of each command.
    pub(crate) runs: u32,
    pub(crate) json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    hosts: u8,
    instances: usize,
    init_ms: u64,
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

pub(crate) fn commands(options: &CommandsOptions) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let spec = ClusterSpec {
        dir: run_dir(options.dir.as_deref())?,
        hosts: options.hosts,
        segments_per_host: SEGMENTS_PER_HOST,
        segment_bytes: 1 << 20,
        keep_files: false,
    };
    let runtime = process::runtime()?;
    let began = Instant::now();
    let report = runtime.block_on(async {
        let cluster = Cluster::start(&spec, HostNetwork::Loopback).await?;
        let init_ms = millis(began.elapsed());
        let mut verbs = Vec::new();
        let runner = CommandRunner { cluster: &cluster, interrupts: &interrupts };
        runner.wait_healthy().await?;
        for option in ["-b", "-s", "-e", "-m", "-c", "-f", "-Q", "-p"] {
            verbs.push(runner.measure(&["state", option], options.runs, &[0])?);
        }
        let tables = [
            "gp_segment_configuration",
            "gp_configuration_history",
            "gp_stat_replication",
            "gp_replication_slots",
        ];
        for table in tables {
            verbs.push(runner.measure(&["catalog", table], options.runs, &[0])?);
        }
        verbs.push(runner.measure(&["config"], options.runs, &[0])?);
        verbs.push(runner.measure(&["recover", "-a"], options.runs, &[0])?);
        verbs.push(runner.measure(&["recover", "-r", "-a"], options.runs, &[0])?);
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
    if options.json {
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
    /// Waits until `state -s` succeeds. The standby may be in sync a little later than the
    /// segments.
    async fn wait_healthy(&self) -> Result<(), Error> {
        let began = Instant::now();
        while let Err(error) = self.run(&["state", "-s"], &[0]) {
            if began.elapsed() > MAX_WAIT {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs a command several times. The exit code must be one of `exit_codes`.
    fn measure(&self, verb: &[&str], runs: u32, exit_codes: &[i32]) -> Result<VerbTimes, Error> {
        let mut times = Vec::new();
        for _ in 0..runs {
            self.interrupts.check()?;
            times.push(self.run(verb, exit_codes)?);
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

    /// Runs a command once, with the coordinators' addresses as its last argument.
    fn run(&self, verb: &[&str], exit_codes: &[i32]) -> Result<Duration, Error> {
        let failed = |cause: String| Error::Partial(format!("{}: {cause}", verb.join(" ")));
        let executable = std::env::current_exe().map_err(|cause| failed(cause.to_string()))?;
        let mut command = Command::new(executable);
        command.args(verb).args(["--coordinator", &self.cluster.coordinators.join(",")]);
        let began = std::time::Instant::now();
        let output = command.stdin(Stdio::null()).output();
        let elapsed = began.elapsed();
        let output = output.map_err(|cause| failed(cause.to_string()))?;
        match output.status.code() {
            Some(code) if exit_codes.contains(&code) => Ok(elapsed),
            _ => {
                let printed = [output.stdout, output.stderr].concat();
                Err(failed(format!("{}: {}", output.status, String::from_utf8_lossy(&printed))))
            }
        }
    }

    /// Measures the commands after a host was lost: recovery, rebalance, stop and start.
    async fn measure_host_loss(&self) -> Result<Vec<VerbTimes>, Error> {
        let host = &self.cluster.hosts.all.last().ok_or_else(no_hosts_error)?.name;
        let agent = self.cluster.hosts.agent_processes(host);
        let all = self.cluster.hosts.all_processes(host);
        // The agent must survive, because nothing else starts the instances again.
        let instances: Vec<_> = all.into_iter().filter(|pid| !agent.contains(pid)).collect();
        signal(&instances, Signal::KILL);
        let began = Instant::now();
        loop {
            let state = self.cluster.state().await?;
            let is_on_host = |shard: ShardId| {
                replica_pair(&state, shard).is_some_and(|[primary, _]| primary.1 == *host)
            };
            let acting = state.shards.iter().filter(|row| is_on_host(row.shard)).count();
            let in_sync =
                state.shards.iter().filter(|row| row.replicas.iter().all(|at| at.in_sync));
            let out_of_sync = state.shards.len() - in_sync.count();
            if acting == 0 && out_of_sync >= usize::from(SEGMENTS_PER_HOST) * 2 {
                break;
            }
            if began.elapsed() > MAX_WAIT {
                return Err(Error::Partial(
                    "the killed host's shards did not fail over".to_owned(),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        let hosts = self.cluster.hosts.all.iter().take(2);
        let agents: Vec<_> = hosts.flat_map(|host| agent_addresses(&host.addresses)).collect();
        let mut verbs = vec![
            self.measure(&["state", "-e"], 5, &[1])?,
            self.measure(&["recover", "-a"], 1, &[0])?,
            self.measure(&["recover", "-r", "-a"], 1, &[0])?,
            self.measure(&["stop", "-a"], 1, &[0])?,
            self.measure(&["start", "--agent", &agents.join(",")], 1, &[0])?,
        ];
        for (verb, what) in
            verbs.iter_mut().zip(["8 copies out", "8 copies", "4 pairs", "all", "all"])
        {
            verb.verb =
                format!("{} ({what})", verb.verb.split(" --agent").next().unwrap_or_default());
        }
        Ok(verbs)
    }
}

fn no_hosts_error() -> Error {
    Error::Partial("there are no hosts".to_owned())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

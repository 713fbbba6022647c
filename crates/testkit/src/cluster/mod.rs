//! A cluster of real processes: its hosts, their agents, and the instances that the agents run.

pub(crate) mod admin;
pub(crate) mod files;
pub(crate) mod load;
pub(crate) mod namespaces;
pub(crate) mod verify;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use outrigger_cluster::internals::placement::{CATALOG, Layout, PlacedInstance, Role, plan};
use outrigger_cluster::internals::{ClusterConfig, Dbid};
use outrigger_input::read_config;
use outrigger_kv::internals::Buckets;
use outrigger_net::internals::rpc::RpcClient;
use outrigger_wal::ShardId;
use rustix::process::{Pid, Signal};

use self::files::{PORTS, host_name, write_agent_file, write_cluster_file};
use crate::wait::POLL_INTERVAL;
use crate::{
    CommandResult, Error, LoopbackNetwork, Namespaces, Process, ensure, error_at, retry, signal,
};

/// Time limit for processes to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until its input is closed, which also happens if its parent is killed. Then it kills every
/// process that names the directory, runs `CLEAR`, and removes the directory.
const GUARD: &str = r#"
cat >/dev/null
for round in 1 2 3 4 5; do
  found=
  for file in $(grep -slF "$WHERE/" /proc/[0-9]*/cmdline); do
    pid=${file#/proc/}; pid=${pid%/cmdline}
    [ "$pid" = "$$" ] || { kill -9 "$pid" 2>/dev/null && found=1; }
  done
  [ -n "$found" ] || break
done
eval "$CLEAR" >/dev/null 2>&1
[ -e "$WHERE/keep" ] || rm -rf "$WHERE"
"#;

/// What kind of cluster to run. The coordinator is on the first host, its standby on the second.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// An executable with the commands of `outrigger`.
    pub program: PathBuf,
    /// The absolute path of a directory that the cluster has to itself.
    pub dir: PathBuf,
    /// The number of hosts.
    pub hosts: u8,
    /// The number of primaries on each host.
    pub segments_per_host: u8,
    /// Further lines of the cluster file.
    pub keys: String,
    /// `None` puts the hosts on loopback addresses.
    pub namespaces: Option<Namespaces>,
    /// The directory for new certificates; `None` for plaintext.
    pub tls: Option<PathBuf>,
    /// Whether instances survive their agent, as they do in production. A guard process then kills
    /// them at the end, and removes `dir` and the namespaces. Otherwise each process dies with its
    /// parent, and `dir` is left to the caller.
    pub is_guarded: bool,
}

/// A cluster whose processes are killed when it is dropped. Hosts are counted from 0.
#[derive(Debug)]
pub struct Cluster {
    /// What the cluster was planned from.
    pub spec: ClusterSpec,
    /// The instances, in the roles with which they are created.
    pub layout: Layout,
    /// The addresses at which the coordinator and its standby are asked, at first on all networks.
    pub coordinators: Vec<String>,
    /// Which shard owns which keys.
    pub buckets: Buckets,
    pub(crate) rpc: RpcClient,
    agents: BTreeMap<usize, Process>,
    guard: Option<Guard>,
    _loopback: Option<LoopbackNetwork>,
}

/// A shell that runs [`GUARD`]. It is not a [`Process`], because it must never be killed.
#[derive(Debug)]
struct Guard(Child);

impl Guard {
    fn start(spec: &ClusterSpec) -> Result<Self, Error> {
        let clear = spec.namespaces.map(Namespaces::cleanup_script).unwrap_or_default();
        let mut command = Command::new("sh");
        command.args(["-c", GUARD]).env("WHERE", &spec.dir).env("CLEAR", clear);
        Ok(Self(command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0).spawn()?))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // `wait` closes the guard's input first.
        drop(self.0.wait());
    }
}

impl Cluster {
    /// Sets up the network, writes the cluster file and places the instances. No agent runs yet.
    pub fn plan(spec: ClusterSpec) -> Result<Self, Error> {
        // ORDER: the guard starts first, so that nothing ever exists without it.
        let guard = if spec.is_guarded { Some(Guard::start(&spec)?) } else { None };
        let (hosts, loopback) = if let Some(namespaces) = spec.namespaces {
            (namespaces.create(spec.hosts)?, None)
        } else {
            let [agent, coordinator, primaries, mirrors] = PORTS;
            let slots = 0..u16::from(spec.segments_per_host);
            let ports = slots.flat_map(|slot| [primaries + slot, mirrors + slot]);
            let ports: Vec<_> = ports.chain([agent, coordinator]).collect();
            let network = LoopbackNetwork::reserve(spec.hosts, &ports)?;
            let addresses = (0..spec.hosts).map(|host| vec![network.address(host)]).collect();
            (addresses, Some(network))
        };

        let ClusterSpec { segments_per_host, keys, .. } = &spec;
        let keys = format!("name = \"local\"\nsegments_per_host = {segments_per_host}\n{keys}");
        let file = write_cluster_file(&spec.dir, &hosts, Some("h2"), &keys)?;
        let layout = plan(&read_config::<ClusterConfig>(&file)?.layout_request())?;
        let buckets = Buckets::even(&data_shards(&layout))?;
        let mut cluster = Self {
            spec,
            layout,
            coordinators: Vec::new(),
            buckets,
            rpc: RpcClient::new(None),
            agents: BTreeMap::new(),
            guard,
            _loopback: loopback,
        };
        cluster.coordinators = cluster.shard_addresses(CATALOG);
        Ok(cluster)
    }

    /// Starts the agents and creates the cluster. `verb` is `init`, or `restore` with its options.
    pub async fn create(&mut self, verb: &[&str]) -> Result<(), Error> {
        if let Some(tls) = &self.spec.tls {
            let mut command = Command::new(&self.spec.program);
            command.arg("cert").arg(tls).arg("--cluster").arg(self.file());
            command.args(["--operator", "admin"]);
            succeed(command).await?;
            self.use_certificate()?;
        }

        self.start_agents()?;
        let mut command = self.command(verb);
        command.arg(self.file()).arg("-a");
        succeed(command).await?;
        Ok(())
    }

    /// Returns the path of the cluster file.
    pub fn file(&self) -> PathBuf {
        self.spec.dir.join("cluster.toml")
    }

    /// Returns the directory with the administrator's certificate, if the cluster uses TLS.
    pub fn certificate(&self) -> Option<PathBuf> {
        self.spec.tls.as_ref().map(|tls| tls.join("operator-admin"))
    }

    /// Returns an `outrigger` command as the administrator of this cluster would run it.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.spec.program);
        command.args(arguments).env("OUTRIGGER_COORDINATOR", self.coordinators.join(","));

        // The contexts of the user are neither used nor changed.
        command.env_remove("OUTRIGGER_CLUSTER");
        command.env("XDG_CONFIG_HOME", self.spec.dir.join("contexts"));

        match self.certificate() {
            Some(dir) => command.env("OUTRIGGER_TLS", dir),
            None => command.env_remove("OUTRIGGER_TLS"),
        };
        command
    }

    /// Runs an `outrigger` command that must succeed, and returns what it has printed.
    pub async fn run(&self, arguments: &[&str]) -> Result<String, Error> {
        succeed(self.command(arguments)).await
    }

    /// Like [`Self::run`], for a command that may exit with any code.
    pub async fn output(&self, arguments: &[&str]) -> Result<String, Error> {
        let result = run_to_end(&mut self.command(arguments)).await?;
        Ok(printed(&result))
    }

    /// Returns the shards that hold data.
    pub fn shards(&self) -> Vec<ShardId> {
        data_shards(&self.layout)
    }

    /// Returns the replicas of a shard, beginning with the one that was created as primary.
    pub fn replicas(&self, shard: ShardId) -> impl Iterator<Item = &PlacedInstance> {
        [Role::Primary, Role::Mirror]
            .into_iter()
            .filter_map(move |role| self.layout.replica(shard, role))
    }

    /// Returns the addresses of an instance, beginning with the one that it prefers.
    pub fn addresses(&self, placed: &PlacedInstance) -> Vec<String> {
        self.layout.addresses(&placed.location)
    }

    pub(crate) fn shard_addresses(&self, shard: ShardId) -> Vec<String> {
        self.replicas(shard).flat_map(|placed| self.addresses(placed)).collect()
    }

    /// Returns the number of the host with this name.
    pub fn host_index(&self, name: &str) -> usize {
        self.layout.hosts.iter().position(|host| host.name == name).unwrap_or(0)
    }

    /// Returns the directory with all files of a host.
    pub fn host_dir(&self, host: usize) -> PathBuf {
        self.spec.dir.join(host_name(host))
    }

    /// Starts every agent that is not running.
    pub fn start_agents(&mut self) -> Result<(), Error> {
        self.agents.retain(|_, agent| agent.is_running());
        for (index, host) in self.layout.hosts.iter().enumerate() {
            if self.agents.contains_key(&index) {
                continue;
            }

            let dir = self.host_dir(index);
            let tls = self.spec.tls.as_ref().map(|tls| tls.join(format!("host-{}", host.name)));

            // An agent refuses the cluster's program if another user can replace it, as in a
            // checkout that is mounted into a container. It trusts the one in its own file.
            let program = self.spec.program.as_path();
            let runs_instances = self.spec.keys.contains(&format!("program = [{program:?}]"));
            let program = if runs_instances { Some(program) } else { None };
            let file = write_agent_file(&dir, &host.addresses, tls.as_deref(), program)?;
            let mut command = match self.spec.namespaces {
                Some(_) => Namespaces::command_on(index, &self.spec.program),
                None => Command::new(&self.spec.program),
            };
            command.args(["agent", "--config"]).arg(file);
            let start = if self.guard.is_some() { Process::start_untied } else { Process::start };
            self.agents.insert(index, start(command, &dir.join("agent.log"))?);
        }

        Ok(())
    }

    /// Stops the agents, which stop their instances in order.
    pub async fn stop_agents(&mut self) -> Result<(), Error> {
        self.agents.retain(|_, agent| agent.is_running());
        signal(&self.agents.values().map(Process::pid).collect::<Vec<_>>(), Signal::TERM);
        while let Some((host, mut agent)) = self.agents.pop_first() {
            let log = self.host_dir(host).join("agent.log");
            let status = tokio::time::timeout(EXIT_TIMEOUT, agent.exited()).await;
            if !matches!(status, Ok(Ok(status)) if status.success()) {
                return Err(error_at(&log, "the agent did not shut down cleanly"));
            }
        }
        Ok(())
    }

    /// Kills all processes of a host, and waits until they are gone.
    pub async fn kill_host(&mut self, host: usize) -> Result<(), Error> {
        self.agents.remove(&host);
        retry(EXIT_TIMEOUT, async || {
            let left = self.host_processes(host);
            signal(&left, Signal::KILL);
            ensure(left.is_empty(), "instances of the killed host are still running")
        })
        .await
    }

    /// Returns the process of an instance, if it is running.
    pub fn instance_processes(&self, dbid: Dbid) -> Vec<Pid> {
        let name = format!("instances/{dbid}.toml");
        configured_by(|file| file.starts_with(&self.spec.dir) && file.ends_with(&name))
    }

    /// Returns the process of a host's agent, if it is running.
    pub fn agent_processes(&self, host: usize) -> Vec<Pid> {
        let own = self.host_dir(host).join("agent.toml");
        configured_by(|file| file == own)
    }

    /// Returns the processes of a host, including its agent.
    pub fn host_processes(&self, host: usize) -> Vec<Pid> {
        let dir = self.host_dir(host);
        configured_by(|file| file.starts_with(&dir))
    }

    /// Tells the guard to leave the files, so that a failure can be examined.
    pub fn keep_files(&self) {
        // The caller is about to report that failure, which another error would hide.
        drop(outrigger_wal::internals::disk::write_private(self.spec.dir.join("keep"), ""));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.agents.clear();

        // The caller may remove the directory next, so nothing may write to it any more.
        let began = Instant::now();
        for host in 0..self.layout.hosts.len() {
            while began.elapsed() < EXIT_TIMEOUT {
                let left = self.host_processes(host);
                if left.is_empty() {
                    break;
                }
                signal(&left, Signal::KILL);
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

fn data_shards(layout: &Layout) -> Vec<ShardId> {
    layout.segments(Role::Primary).iter().map(|placed| placed.shard).collect()
}

/// Returns the processes whose option `--config` names a wanted file. The files of a cluster lie in
/// its own directory, so this never finds the processes of another cluster.
fn configured_by(is_wanted: impl Fn(&Path) -> bool) -> Vec<Pid> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
        .filter(|pid| config_file(*pid).is_some_and(|file| is_wanted(&file)))
        .collect()
}

fn config_file(pid: Pid) -> Option<PathBuf> {
    let command_line = std::fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).ok()?;
    let arguments = command_line.split(|byte| *byte == 0);
    let file = arguments.skip_while(|argument| *argument != b"--config").nth(1)?;
    Some(OsStr::from_bytes(file).into())
}

/// Runs a command that must succeed, and returns what it has printed.
async fn succeed(mut command: Command) -> Result<String, Error> {
    let result = run_to_end(&mut command).await?;
    let output = printed(&result);
    let status = match result.code {
        Some(0) => return Ok(output),
        Some(code) => format!("exit code {code}"),
        None => "killed".to_owned(),
    };

    let verb = command.get_args().next().unwrap_or_default().display();
    let last_line = output.lines().next_back().unwrap_or_default();
    Err(format!("`outrigger {verb}` failed ({status}): {last_line}").into())
}

async fn run_to_end(command: &mut Command) -> Result<CommandResult, Error> {
    // Ctrl-C is for the caller to handle, so the command gets a process group of its own.
    let mut process = Process::capture(command.process_group(0))?;
    process.exited().await?;
    Ok(process.finish())
}

fn printed(result: &CommandResult) -> String {
    result.out.lines().chain(result.err.lines()).collect::<Vec<_>>().join("\n")
}

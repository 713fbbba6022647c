//! A cluster of real processes on simulated hosts: an agent per host, loopback addresses that
//! nobody else uses, and rows that must survive.
//!
//! When it is dropped its agents are killed, and their instances with them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use outrigger_testkit::{
    CommandResult, LoopbackNetwork, PORTS, Process, TIMEOUT, eventually, is_alive,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{agent, counter, program};

/// Settings under which a busy machine causes no failover.
pub(crate) const PATIENT: &str = "fts_probe_timeout = \"10s\"\nreplica_grace = \"1s\"";

/// Settings under which not even a stalled disk causes a failover. The default run uses them,
/// because it has to pass beside a build.
pub(crate) const TOLERANT: &str = "fts_probe_timeout = '10s'\nfirst_heartbeat = '10s'\n\
                                   disk_probe_timeout = '30s'\nstuck_after = '30s'\n\
                                   serve_within = '30s'\nrecovery_stall = '30s'";

/// The key of a cluster file that puts a standby on the second host.
pub(crate) const STANDBY: &str = "standby = { host = 'sdw2', data_dir = '/data/sdw2/standby' }";

/// The data directory of shard 0's primary, which is dbid 2, in a cluster of two hosts.
pub(crate) const PRIMARY: &str = "data/sdw1/primary/gpseg0";
/// The data directory of its mirror, which is dbid 4.
pub(crate) const MIRROR: &str = "data/sdw2/mirror/gpseg0";

const SCAN: &str = "kv scan --limit 1000000 --timeout 30";

/// What runs in the contents of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Workload {
    KeyValue,
    /// The program `programs/counter.rs`. Each content has one row, whose key is the number of the
    /// content and whose value is its total.
    Engine,
}

/// The hosts `sdw1`, `sdw2` and so on, and the cluster on them.
pub(crate) struct Hosts {
    home: tempfile::TempDir,
    pub(crate) workload: Workload,
    network: LoopbackNetwork,
    second_network: Option<LoopbackNetwork>,
    agents: BTreeMap<u8, Process>,
    /// Acknowledged rows: key and value.
    pub(crate) rows: BTreeMap<String, String>,
    /// Further texts that [`Self::localize`] replaces.
    pub(crate) replacements: Vec<(&'static str, String)>,
}

impl Hosts {
    /// Prepares this many hosts, and a cluster file with one primary on each of the first `listed`
    /// ones. Nothing runs yet.
    pub(crate) fn for_workload(workload: Workload, hosts: u8, listed: u8, keys: &str) -> Self {
        let network = LoopbackNetwork::reserve(hosts, &PORTS).expect("free addresses");
        let home = tempfile::tempdir().unwrap();
        let hosts = Self {
            home,
            workload,
            network,
            second_network: None,
            agents: BTreeMap::new(),
            rows: BTreeMap::new(),
            replacements: Vec::new(),
        };

        for host in 1..=15 {
            let listen = format!("\"sdw{host}:{}\"", PORTS[0]);
            hosts.write_agent_file(host, &listen);
        }

        hosts.write_cluster_file("cluster.toml", listed, keys);
        hosts
    }

    /// As [`Self::for_workload`], for the key-value store.
    pub(crate) fn new(hosts: u8, listed: u8, keys: &str) -> Self {
        Self::for_workload(Workload::KeyValue, hosts, listed, keys)
    }

    /// Returns a running cluster that is in sync and holds no rows.
    pub(crate) fn running(workload: Workload, hosts: u8, listed: u8, keys: &str) -> Self {
        let mut cluster = Self::for_workload(workload, hosts, listed, keys);
        for host in 1..=hosts {
            cluster.start_agent(host);
        }
        cluster.ask("init cluster.toml -a").ok();
        cluster.wait_in_sync();
        cluster
    }

    /// As [`Self::running`], for the key-value store.
    pub(crate) fn empty_cluster(hosts: u8, listed: u8, keys: &str) -> Self {
        Self::running(Workload::KeyValue, hosts, listed, keys)
    }

    /// Returns a running cluster that is in sync and holds rows.
    pub(crate) fn cluster(hosts: u8, listed: u8, keys: &str) -> Self {
        let mut cluster = Self::empty_cluster(hosts, listed, keys);
        cluster.write(200);
        cluster
    }

    /// Gives all hosts other addresses, in the files of their agents and in the cluster file.
    /// Returns the old ones, which no other test may get yet.
    pub(crate) fn renumber(&mut self, hosts: u8, keys: &str) -> LoopbackNetwork {
        let new = LoopbackNetwork::reserve(hosts, &PORTS).expect("free addresses");
        for host in 0..hosts {
            let from = self.network.address(host);
            let to = new.address(host);
            self.shell(&format!("sed -i s/{from}:/{to}:/ data/sdw{}/etc/agent.toml", host + 1))
                .ok();
        }

        let old = std::mem::replace(&mut self.network, new);
        self.write_cluster_file("cluster.toml", hosts, keys);
        old
    }

    /// Gives all hosts an address on a second network, and writes the cluster file again.
    pub(crate) fn add_network(&mut self, hosts: u8, keys: &str) {
        let network = LoopbackNetwork::reserve(hosts, &PORTS).expect("free addresses");
        self.second_network = Some(network);
        self.write_cluster_file("cluster.toml", hosts, keys);
    }

    /// Returns the address of a host on each network.
    pub(crate) fn addresses(&self, host: u8) -> Vec<String> {
        let networks = std::iter::once(&self.network).chain(&self.second_network);
        networks.map(|network| network.address(host - 1)).collect()
    }

    fn endpoints(&self, host: u8, port: u16) -> Vec<String> {
        self.addresses(host).iter().map(|address| format!("{address}:{port}")).collect()
    }

    /// Returns the addresses of the coordinator and the standby, separated by commas.
    fn coordinators(&self) -> String {
        let addresses = [1, 2].map(|host| self.endpoints(host, PORTS[1])).concat();
        self.localize(&addresses.join(","))
    }

    fn write_agent_file(&self, host: u8, listen: &str) {
        let etc = self.path(&format!("data/sdw{host}/etc"));
        std::fs::create_dir_all(&etc).unwrap();

        let mut text = format!("data_dir = \"/data/sdw{host}/agent\"\nlisten = {listen}\n");
        if self.workload == Workload::Engine && self.second_network.is_some() {
            text.push_str(&format!("program = [{:?}, 'every-network']\n", counter::program()));
        }
        std::fs::write(etc.join("agent.toml"), self.localize(&text)).unwrap();
    }

    pub(crate) fn write_cluster_file(&self, name: &str, hosts: u8, keys: &str) {
        let [agent, coordinator, primaries, mirrors] = PORTS;
        let mut keys = keys.to_owned();
        for (key, default) in [("segment_bytes", 1 << 20), ("segments_per_host", 1)] {
            if !keys.contains(key) {
                keys.push_str(&format!("\n{key} = {default}"));
            }
        }

        if self.workload == Workload::Engine {
            keys.insert_str(0, &format!("program = [{:?}]\n", counter::program()));
        }

        let mut text = format!(
            "name = \"runbook\"\n\
             data_dirs = [\"/data/{{host}}/primary\"]\nmirror_data_dirs = [\"/data/{{host}}/mirror\"]\n\
             port_base = {primaries}\nmirror_port_base = {mirrors}\n{keys}\n\
             coordinator = {{ host = \"sdw1\", port = {coordinator}, data_dir = \"/data/sdw1/coordinator\" }}\n"
        );
        for host in 1..=hosts {
            let addresses = self.addresses(host);
            let agent = match &self.endpoints(host, agent)[..] {
                [only] => format!("{only:?}"),
                all => format!("{all:?}"),
            };
            text.push_str(&format!(
                "[[host]]\nname = \"sdw{host}\"\naddresses = {addresses:?}\nagent = {agent}\n"
            ));
        }
        std::fs::write(self.path(name), self.localize(&text)).unwrap();
    }

    /// Replaces the host names and `/data/` in a text by the addresses and directories of this
    /// cluster.
    pub(crate) fn localize(&self, text: &str) -> String {
        let data = self.path("data");
        let mut text = text.replace("/data/", &format!("{}/", data.display()));
        for host in 1..=15 {
            let address = self.network.address(host - 1);
            text = text.replace(&format!("sdw{host}:"), &format!("{address}:"));
        }
        self.replacements.iter().fold(text, |text, (from, to)| text.replace(from, to))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Runs a shell command in the directory of the cluster files.
    pub(crate) fn shell(&self, line: &str) -> CommandResult {
        outrigger_testkit::run(&mut self.shell_command(line))
    }

    /// Starts an `outrigger` command.
    pub(crate) fn begin(&self, line: &str) -> Process {
        Process::capture(&mut self.shell_command(&format!("exec outrigger {line}"))).unwrap()
    }

    fn shell_command(&self, line: &str) -> Command {
        let directory = program().parent().unwrap().display().to_string();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("sh");
        command.args(["-c", &self.localize(line)]).current_dir(self.home.path());
        command.env("PATH", format!("{directory}:{path}"));
        command.env("XDG_CONFIG_HOME", self.path("config"));
        command.env("OUTRIGGER_COORDINATOR", self.coordinators());
        command
    }

    /// Runs an `outrigger` command.
    pub(crate) fn ask(&self, line: &str) -> CommandResult {
        self.shell(&format!("outrigger {line}"))
    }

    /// Repeats an `outrigger` command until it succeeds, and returns its output.
    #[track_caller]
    pub(crate) fn ask_until_ok(&self, line: &str) -> String {
        eventually(&format!("`outrigger {line}` succeeds"), || self.ask(line))
    }

    /// Runs an `outrigger` command and checks that it is refused with this text.
    pub(crate) fn expect_refusal(&self, line: &str, reason: &str) {
        let error = self.ask(line).error(2);
        assert!(error.contains(reason), "{line}: {error}");
    }

    /// Returns the state as JSON; `None` if nobody answers.
    pub(crate) fn state(&self) -> Option<Value> {
        let result = self.ask("state --json");
        serde_json::from_str(result.out.lines().next()?).ok()
    }

    pub(crate) fn replicas(&self, shard: i64) -> Vec<Value> {
        let state = self.state().unwrap_or_default();
        let shards = state["contents"].as_array().cloned().unwrap_or_default();
        let found = shards.into_iter().find(|entry| entry["content"] == shard).unwrap_or_default();
        found["copies"].as_array().cloned().unwrap_or_default()
    }

    /// Returns the replica of a shard that is now its `"primary"` or `"mirror"`, or `Null`.
    pub(crate) fn replica(&self, shard: i64, role: &str) -> Value {
        self.replicas(shard).into_iter().find(|replica| replica["role"] == role).unwrap_or_default()
    }

    /// Returns how many replicas of a shard are in sync.
    pub(crate) fn in_sync(&self, shard: i64) -> usize {
        self.replicas(shard).iter().filter(|replica| replica["in_sync"] == true).count()
    }

    #[track_caller]
    pub(crate) fn wait_for_primary(&self, shard: i64, host: &str) {
        eventually(&format!("the primary of shard {shard} is on {host}"), || {
            self.replica(shard, "primary")["host"] == host
        });
    }

    /// Waits until the coordinator reports no problems.
    #[track_caller]
    pub(crate) fn wait_in_sync(&self) {
        self.ask_until_ok("state -e");
    }

    /// Waits until `state` with this option prints this text.
    #[track_caller]
    pub(crate) fn wait_for_state(&self, option: &str, text: &str) {
        let command = format!("state {option}");
        eventually(&format!("`{command}` prints {text:?}"), || {
            self.ask(&command).out.contains(text)
        });
    }

    pub(crate) fn start_agent(&mut self, host: u8) {
        self.start_agent_from(host, &program());
    }

    /// Starts the agent of a host so that it listens only on these networks, counted from 0.
    pub(crate) fn start_agent_on(&mut self, host: u8, networks: &[usize]) {
        let all = self.endpoints(host, PORTS[0]);
        let listen: Vec<_> = networks.iter().map(|network| &all[*network]).collect();
        self.write_agent_file(host, &format!("{listen:?}"));
        self.start_agent(host);
    }

    /// Starts the agent of a host from another executable.
    pub(crate) fn start_agent_from(&mut self, host: u8, program: &Path) {
        let config = self.path(&format!("data/sdw{host}/etc/agent.toml"));
        self.agents.insert(host, agent(program, &config));
    }

    /// Kills the agent of a host, and with it its instances.
    pub(crate) fn kill_host(&mut self, host: u8) {
        let pids = self.pids(host);
        self.agents.remove(&host).expect("the agent is running").kill();
        eventually("the instances of the host have exited", || {
            !pids.values().any(|pid| is_alive(*pid))
        });
    }

    /// Kills the coordinator's host, activates the standby, and waits until that has replaced the
    /// lost primary.
    ///
    /// The standby has never heard of that primary, and would give it the whole probe timeout to
    /// start. This shortens the timeout for the rest of the test, so it suits only a last stage.
    pub(crate) fn fail_over_to_standby(&mut self) {
        self.kill_host(1);
        self.ask("activate-standby --standby sdw2:7000 -a").ok();
        self.ask("config --set fts_probe_timeout=2s").ok();
        self.wait_for_state("-e", "Roles Switched");
    }

    /// Returns the process of a running instance.
    pub(crate) fn pid(&self, dbid: u16) -> Pid {
        self.find_pid(dbid).expect("the instance is running")
    }

    fn find_pid(&self, dbid: u16) -> Option<Pid> {
        self.agents.keys().find_map(|host| self.pids(*host).remove(&dbid))
    }

    pub(crate) fn signal(&self, dbid: u16, signal: Signal) {
        kill_process(self.pid(dbid), signal).unwrap();
    }

    pub(crate) fn signal_agent(&self, host: u8, signal: Signal) {
        kill_process(self.agents[&host].pid(), signal).unwrap();
    }

    /// Kills an instance and waits until it has exited.
    pub(crate) fn kill(&self, dbid: u16) {
        let pid = self.pid(dbid);
        kill_process(pid, Signal::KILL).unwrap();
        eventually("the instance has exited", || !is_alive(pid));
    }

    /// Waits until a killed mirror, the only failed replica, has left the in-sync set.
    ///
    /// Its agent restarts it after a second, so it may return just within the grace period of
    /// [`PATIENT`]. It is then killed again, after which the agent waits twice as long.
    pub(crate) fn wait_dropped(&self, dbid: u16) {
        let overdue = Instant::now() + Duration::from_secs(2);
        eventually("the mirror is marked down", || {
            let is_dropped = self.ask("state -Q").out.contains("Down");
            if !is_dropped && Instant::now() >= overdue {
                self.kill_if_running(dbid);
            }
            is_dropped
        });
    }

    /// Kills the process that runs for an instance now, if there is one. It may be a rebuild.
    pub(crate) fn kill_if_running(&self, dbid: u16) {
        if let Some(pid) = self.find_pid(dbid) {
            kill_process(pid, Signal::KILL).ok();
            eventually("the process has exited", || !is_alive(pid));
        }
    }

    /// Returns the processes that the agent of a host has started, by dbid.
    fn pids(&self, host: u8) -> BTreeMap<u16, Pid> {
        let directory = self.path(&format!("data/sdw{host}/agent/instances"));
        let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let pid = |path: PathBuf| {
            let dbid = path.file_name()?.to_str()?.strip_suffix(".pid")?.parse().ok()?;
            let text = std::fs::read_to_string(&path).ok()?;
            let pid = Pid::from_raw(text.split_whitespace().next()?.parse().ok()?)?;
            Some((dbid, pid))
        };
        files.filter_map(|file| pid(file.path())).filter(|(_, pid)| is_alive(*pid)).collect()
    }

    /// Returns a client of [`Workload::Engine`], with the certificate in `tls` if there is one.
    pub(crate) fn counter_client(&self, tls: Option<&Path>) -> counter::Client {
        counter::Client::new(&self.coordinators(), tls)
    }

    /// Writes this many further rows to all shards, or adds at least as much to each total of an
    /// engine. All of that is acknowledged.
    pub(crate) fn write(&mut self, count: usize) {
        match self.workload {
            Workload::KeyValue => self.load_rows(count),
            Workload::Engine => self.add_to_totals(count as u64),
        }
    }

    fn add_to_totals(&mut self, count: u64) {
        let client = self.counter_client(None);
        for shard in client.shards() {
            // The totals differ, so that a content with the data of another one shows.
            let number = count + u64::from(shard.unsigned_abs());
            let row = self.rows.entry(shard.to_string()).or_insert_with(|| "0".to_owned());
            let expected = row.parse::<u64>().unwrap() + number;
            assert_eq!(client.add(shard, number), expected, "the total of content {shard}");
            *row = expected.to_string();
        }
    }

    fn load_rows(&mut self, count: usize) {
        let first = self.rows.len();
        let rows: Vec<_> = (first..first + count)
            .map(|row| (format!("key{row:06}"), format!("{row} {}", "x".repeat(200))))
            .collect();
        let text: String = rows.iter().map(|(key, value)| format!("{key},{value}\n")).collect();
        std::fs::write(self.path("rows.csv"), format!("id,value\n{text}")).unwrap();
        self.ask(&format!("kv load rows.csv --key id --timeout {}", TIMEOUT.as_secs())).ok();
        self.rows.extend(rows);
    }

    /// Writes a file with rows of some 400 bytes, and returns the command that loads it.
    pub(crate) fn wide_rows(&self, keys: Range<u32>) -> String {
        let name = format!("rows-from-{}.csv", keys.start);
        let text: String = keys.map(|row| format!("{row:06},{row:0380}\n")).collect();
        std::fs::write(self.path(&name), format!("id,name\n{text}")).unwrap();
        format!("kv load {name} --key id --timeout 30")
    }

    /// Returns the rows in the store of a stopped instance.
    pub(crate) fn stored_rows(&self, dir: &str) -> BTreeMap<String, String> {
        if self.workload == Workload::Engine {
            let (_, shard) = dir.split_once("gpseg").unwrap();
            return [(shard.to_owned(), counter::stored_total(&self.path(dir)).to_string())].into();
        }

        let lines = self.ask(&format!("store dump {dir} --json")).json();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        lines.iter().map(|row| (text(&row["key"]), text(&row["value"]))).collect()
    }

    /// Checks that exactly the acknowledged rows exist, with their values.
    pub(crate) fn assert_all_rows(&self) {
        match self.workload {
            Workload::KeyValue => self.assert_rows_of(SCAN),
            Workload::Engine => self.assert_totals(&self.counter_client(None)),
        }
    }

    /// As [`Self::assert_all_rows`], for a client that knows only this coordinator.
    pub(crate) fn assert_all_rows_at(&self, coordinator: &str) {
        let coordinator = self.localize(coordinator);
        match self.workload {
            Workload::KeyValue => {
                self.assert_rows_of(&format!("{SCAN} --coordinator {coordinator}"))
            }
            Workload::Engine => self.assert_totals(&counter::Client::new(&coordinator, None)),
        }
    }

    fn assert_totals(&self, client: &counter::Client) {
        let row = |shard: i32| (shard.to_string(), client.total(shard).to_string());
        assert_eq!(client.shards().into_iter().map(row).collect::<BTreeMap<_, _>>(), self.rows);
    }

    /// Checks that a command prints exactly the acknowledged rows.
    pub(crate) fn assert_rows_of(&self, command: &str) {
        let scanned = self.ask(command).ok();
        let found: BTreeMap<_, _> =
            scanned.lines().filter_map(|line| line.split_once('\t')).collect();
        for (key, value) in &self.rows {
            let found: Value =
                serde_json::from_str(found.get(key.as_str()).unwrap_or(&"null")).unwrap();
            assert_eq!(found["value"], **value, "lost: {key}");
        }
        assert_eq!(found.len(), self.rows.len(), "rows that nobody wrote");
    }
}

impl Drop for Hosts {
    #[expect(clippy::print_stderr, reason = "a failed test shows the state of its cluster")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.ask("state -e").out);
            eprintln!("{}", self.ask("catalog gp_configuration_history").out);
            eprintln!("{}", self.shell("tail -n 12 data/*/agent/instances/*.log").out);
        }

        let left: Vec<_> = self.agents.keys().flat_map(|host| self.pids(*host)).collect();
        self.agents.clear();
        if !std::thread::panicking() {
            eventually("all instances have exited", || !left.iter().any(|(_, pid)| is_alive(*pid)));
        }
    }
}

//! Real processes: the coordinator's data directory is lost, and there is no standby. The catalog
//! is rebuilt, and no acknowledged row is lost.
//!
//! The stages are a failover before the loss, the return of the old coordinator, a rebuild that is
//! killed halfway, and a rebuild with a host missing. Its unconfirmed facts are listed, and
//! confirmed when the host is back.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use outrigger_testkit::Process;
use serde_json::Value;

use crate::support::{CommandResult, begin, cluster_file, run, start_agent, wait_until};

const COORDINATOR: &str = "127.0.9.1:7000";
const HOSTS: u8 = 3;

fn address(host: u8) -> String {
    format!("127.0.9.{host}")
}

/// A cluster of three hosts, each with an agent that takes its instances with it when it is killed.
struct TestCluster {
    /// Dropped before the directory in which they write.
    agents: BTreeMap<u8, Process>,
    _directory: tempfile::TempDir,
    home: PathBuf,
    rows: Vec<String>,
}

impl TestCluster {
    fn create() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path().to_owned();
        let agents = BTreeMap::new();
        let mut world = Self { _directory: directory, home, agents, rows: Vec::new() };
        (1..=HOSTS).for_each(|host| world.start_agent(host));
        let hosts: Vec<_> = (1..=HOSTS).map(|host| vec![address(host)]).collect();
        let file = cluster_file(&world.home, &hosts, None);
        wait_until(|| run(&["init", &file, "-a"]).code == Some(0));
        world
    }

    fn start_agent(&mut self, host: u8) {
        let agent = start_agent(&self.home, host, &address(host));
        self.agents.insert(host, agent);
    }

    /// Kills the agent of a host, and with it all its instances.
    fn lose_host(&mut self, host: u8) {
        self.agents.remove(&host).unwrap().kill();
    }

    fn catalog(&self) -> PathBuf {
        self.home.join("h1/coordinator")
    }

    fn pid(&self, host: u32, dbid: u32) -> Option<String> {
        std::fs::read_to_string(self.home.join(format!("h{host}/agent/instances/{dbid}.pid"))).ok()
    }

    fn kill(&self, host: u32, dbid: u32) {
        let text = self.pid(host, dbid).unwrap();
        let pid = text.split_whitespace().next().and_then(|pid| pid.parse().ok());
        let pid = pid.and_then(rustix::process::Pid::from_raw).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
        // Its agent has noticed the end.
        wait_until(|| self.pid(host, dbid) != Some(text.clone()));
    }

    /// Loses the coordinator's disk. Returns where its data was moved.
    fn lose_catalog(&self, to: &str) -> PathBuf {
        self.kill(1, 1);
        let gone = self.home.join(to);
        std::fs::rename(self.catalog(), &gone).unwrap();
        gone
    }

    fn rebuild(&self, arguments: &[&str]) -> CommandResult {
        run(&[&["rebuild-catalog", "-a", "--json", "--agent"], arguments].concat())
    }

    fn ask(&self, arguments: &[&str]) -> CommandResult {
        run(&[arguments, &["--coordinator", COORDINATOR]].concat())
    }

    fn state(&self) -> Value {
        let ran = self.ask(&["state", "--json"]);
        ran.out.lines().next().and_then(|line| serde_json::from_str(line).ok()).unwrap_or_default()
    }

    fn replicas(&self, shard: i64) -> Vec<Value> {
        let state = self.state();
        let shards = state["contents"].as_array().cloned().unwrap_or_default();
        let found = shards.into_iter().find(|at| at["content"].as_i64() == Some(shard));
        found.and_then(|at| at["copies"].as_array().cloned()).unwrap_or_default()
    }

    fn is_pair_in_sync(&self, shard: i64) -> bool {
        let replicas = self.replicas(shard);
        replicas.len() == 2 && replicas.iter().all(|replica| replica["in_sync"] == true)
    }

    /// Writes rows to all shards; each is acknowledged.
    fn write(&mut self, name: &str) {
        for number in 0..12 {
            let key = format!("{name}{number}");
            self.ask(&["kv", "put", &key, &key, "--timeout", "30"]).ok();
            self.rows.push(key);
        }
    }

    fn assert_all_rows_present(&self) {
        let scanned = self.ask(&["kv", "scan", "--limit", "100000", "--timeout", "30"]).ok();
        let mut found: Vec<_> =
            scanned.lines().filter_map(|line| line.split('\t').next().map(str::to_owned)).collect();
        let mut rows = self.rows.clone();
        rows.sort();
        found.sort();
        assert_eq!(found, rows);
    }
}

fn json(ran: CommandResult, code: i32) -> Value {
    assert_eq!(ran.code, Some(code), "{}{}", ran.out, ran.err);
    serde_json::from_str(ran.out.lines().next().unwrap()).unwrap()
}

fn not_proved(page: &Value) -> Vec<String> {
    let doubts = page["not_proved"].as_array().unwrap().iter();
    doubts.map(|text| text.as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_lost_catalog_is_rebuilt_and_no_acknowledged_row_is_lost() {
    let mut world = TestCluster::create();
    world.write("first");
    // Shard 1 fails over from h2 to h3, so its latest configuration differs from its first one.
    world.kill(2, 3);
    wait_until(|| {
        world
            .replicas(1)
            .iter()
            .any(|replica| replica["role"] == "primary" && replica["host"] == "h3")
    });
    world.write("second");

    // Nothing is rebuilt while the catalog exists.
    let refused = world.rebuild(&["127.0.9.1:7070"]).error(2);
    assert!(refused.contains("a coordinator serves at 127.0.9.1:7000"), "{refused}");
    world.kill(1, 1);
    let refused = world.rebuild(&["127.0.9.1:7070"]).error(2);
    assert!(
        refused.contains("holds the catalog") && refused.contains("outrigger start"),
        "{refused}"
    );
    let old = world.home.join("old");
    std::fs::rename(world.catalog(), &old).unwrap();
    let old_file = std::fs::read_to_string(world.home.join("h1/agent/instances/1.toml")).unwrap();

    // One agent is enough, because it knows the others.
    let page = json(world.rebuild(&["127.0.9.2:7070"]), 0);
    assert_eq!(page["contents"].as_array().unwrap().len(), 3);
    assert_eq!(page["contents"][1]["epoch"], 2, "the failover is known: {page}");
    assert_eq!(not_proved(&page).len(), 3, "rows, standby, history: {page}");
    world.assert_all_rows_present();
    world.write("third");
    let again = world.rebuild(&["127.0.9.2:7070"]).error(2);
    assert!(again.contains("a coordinator serves"), "{again}");

    // The failed replica returns, and another primary fails over.
    world.ask(&["recover", "-a", "--timeout", "60"]).ok();
    wait_until(|| (0..3).all(|shard| world.is_pair_in_sync(shard)));
    world.kill(1, 2);
    world.write("fourth");
    world.assert_all_rows_present();

    the_old_coordinator_is_refused(&world, &old, &old_file);
    world.ask(&["recover", "-a", "--timeout", "60"]).ok();
    wait_until(|| (0..3).all(|shard| world.is_pair_in_sync(shard)));

    rebuild_after_a_kill(&mut world);
    rebuild_with_a_host_missing(&mut world);
}

/// The old data directory is found again.
fn the_old_coordinator_is_refused(world: &TestCluster, old: &Path, old_file: &str) {
    let file = world.home.join("old.toml");
    // The agent's own keys of these names follow in a table of their own.
    let (own, tables) = old_file.split_once("\n[").unwrap();
    let is_replaced = |line: &str| ["data_dir", "listen"].iter().any(|key| line.starts_with(key));
    let kept = own.lines().filter(|line| !is_replaced(line)).collect::<Vec<_>>().join("\n");
    let text = format!("data_dir = {old:?}\nlisten = [\"127.0.9.1:5491\"]\n{kept}\n[{tables}");
    std::fs::write(&file, text).unwrap();
    let ended = run(&["coordinator", "--config", file.to_str().unwrap()]);
    assert_eq!(ended.code, Some(2), "{}", ended.err);
    assert!(ended.err.contains("has no replica of the catalog"), "{}", ended.err);
    world.assert_all_rows_present();
}

/// The state of the missing host's replicas is unknown, so nothing is recorded for their shards
/// before they report.
fn rebuild_with_a_host_missing(world: &mut TestCluster) {
    world.lose_catalog("second-loss");
    world.lose_host(3);
    let page = json(world.rebuild(&["127.0.9.1:7070"]), 1);
    let doubts = not_proved(&page).join("\n");
    assert!(doubts.contains("host h3: its agent did not answer"), "{doubts}");
    assert!(doubts.contains("2 of 3 voters answered"), "{doubts}");
    for shard in [1, 2] {
        assert!(doubts.contains(&format!("content {shard}: not every")), "{doubts}");
    }
    assert!(!doubts.contains("content 0: not every"), "{doubts}");
    // No shard fails over while its configuration is not confirmed.
    wait_until(|| unproved_shards(world) == [1, 2]);
    world.start_agent(3);
    // An administrator starts the instances of the host again, and they report.
    wait_until(|| {
        world.ask(&["recover", "-a", "--timeout", "5"]);
        (0..3).all(|shard| world.is_pair_in_sync(shard))
    });
    world.write("fifth");
    world.assert_all_rows_present();
}

/// Returns the shards that are shown as not confirmed.
fn unproved_shards(world: &TestCluster) -> Vec<i64> {
    let state = world.state();
    let shards = state["contents"].as_array().into_iter().flatten();
    let says = |shard: &&Value| {
        shard["note"].as_str().is_some_and(|note| note.starts_with("unverified: "))
    };
    shards.filter(says).filter_map(|shard| shard["content"].as_i64()).collect()
}

fn rebuild_after_a_kill(world: &mut TestCluster) {
    world.lose_catalog("third-loss");
    let before = world.pid(1, 1);
    let arguments = ["rebuild-catalog", "-a", "--agent", "127.0.9.1:7070"];
    let begun = begin(&arguments, &world.home);
    // Killed as soon as the coordinator is being created: it may already have its catalog or not.
    wait_until(|| world.pid(1, 1) != before);
    drop(begun);
    wait_until(|| {
        let ran = world.rebuild(&["127.0.9.1:7070"]);
        ran.code == Some(0) || ran.err.contains("a coordinator serves")
    });
    world.write("sixth");
    world.assert_all_rows_present();
}

//! The creation of a data directory resumes when it was killed at any step, and leaves foreign
//! files alone.

use std::fs;
use std::path::Path;
use std::process::Command;

use outrigger_cluster::internals::INIT_VARIABLE;
use outrigger_replica::Replica;
use outrigger_testkit::Process;

use crate::support::BINARY;
use crate::support::hosts::{Hosts, PATIENT, PRIMARY};

/// The states that the creation may leave behind when it is killed.
const STEPS: [&str; 6] = [
    "the instance id is drawn",
    "the directory of the log exists",
    "a segment is partly allocated",
    "the log exists",
    "the control file exists under a temporary name",
    "the control file exists",
];

/// Turns a complete data directory into one whose creation was killed at this step.
fn back_to(step: usize, dir: &Path) {
    let name = Replica::read_identity(dir).unwrap().instance.to_string();
    fs::write(dir.join("newborn"), name).unwrap();

    // These files are created after all of the steps.
    for later in ["owned-by", "probe", "release", "wal/probe"] {
        fs::remove_file(dir.join(later)).ok();
    }

    if step == 5 {
        return;
    }

    let segment = fs::read_dir(dir.join("wal"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.is_file() && path.file_name().is_some_and(|name| name != "lock"))
        .unwrap();

    if step == 4 {
        fs::rename(dir.join("control-0"), dir.join("control-new")).unwrap();
    } else {
        fs::remove_file(dir.join("control-0")).unwrap();
    }

    fs::remove_file(dir.join("control-1")).unwrap();
    fs::remove_dir_all(dir.join("store")).unwrap();
    match step {
        0 => fs::remove_dir_all(dir.join("wal")).unwrap(),
        1 => {
            fs::remove_dir_all(dir.join("wal")).unwrap();
            fs::create_dir_all(dir.join("wal/saved")).unwrap();
        }
        2 => {
            let file = fs::File::options().write(true).open(segment).unwrap();
            file.set_len(4096).unwrap();
        }
        _ => {}
    }
}

/// Returns a stopped cluster, whose agents have written the files that the tests start from.
fn stopped_cluster() -> Hosts {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    cluster.ask("stop -a").ok();
    cluster
}

/// Starts a process of `sdw1` as its agent does for a new instance, and kills it once it listens.
fn create(cluster: &Hosts, verb: &str, dbid: u16) {
    let config = cluster.path(&format!("data/sdw1/agent/instances/{dbid}.toml"));
    let mut command = Command::new(BINARY);
    command.args([verb, "--config"]).arg(&config).env(INIT_VARIABLE, "true");
    Process::start(command, &config.with_extension("log")).unwrap().kill();
}

#[test]
#[ignore = "slow"]
fn an_interrupted_creation_resumes_with_the_same_identity() {
    let cluster = stopped_cluster();
    for (verb, dbid, dir) in [("instance", 2, PRIMARY), ("coordinator", 1, "data/sdw1/coordinator")]
    {
        let dir = cluster.path(dir);
        let identity = Replica::read_identity(&dir).unwrap();
        fs::remove_dir_all(&dir).unwrap();
        create(&cluster, verb, dbid);

        for (step, what) in STEPS.iter().enumerate() {
            back_to(step, &dir);
            create(&cluster, verb, dbid);
            assert!(!dir.join("newborn").exists(), "{verb}: {what}");
            assert_eq!(Replica::read_identity(&dir).unwrap(), identity, "{verb}: {what}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_resumed_creation_keeps_foreign_files() {
    let cluster = stopped_cluster();
    let dir = cluster.path(PRIMARY);
    let assert_refused = || {
        let line = "outrigger instance --config data/sdw1/agent/instances/2.toml";
        let error = cluster.shell(&format!("{INIT_VARIABLE}=true {line}")).error(2);
        assert!(error.contains("is not empty"), "{error}");
        assert!(dir.join("wal").exists());
    };

    back_to(3, &dir);
    fs::write(dir.join("mine"), "x").unwrap();
    assert_refused();

    // Without the marker, nothing proves that the log belongs to an unfinished creation.
    fs::remove_file(dir.join("mine")).unwrap();
    fs::remove_file(dir.join("newborn")).unwrap();
    assert_refused();
}

#[test]
#[ignore = "slow"]
fn init_saves_its_context_although_the_archive_does_not_work() {
    let mut hosts = Hosts::new(2, 2, &format!("{PATIENT}\narchive = 'file:///data/file/archive'"));
    fs::write(hosts.path("data/file"), "no directory").unwrap();
    hosts.start_agent(1);
    hosts.start_agent(2);

    let error = hosts.ask("init cluster.toml -a").error(1);
    assert!(error.contains("the cluster runs, but cannot archive"), "{error}");
    hosts.shell("env -u OUTRIGGER_COORDINATOR outrigger kv put a 1").ok();
}

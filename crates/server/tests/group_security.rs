//! A node with TLS in an embedder's process: who may ask it, what strangers can make it log, and
//! who can read its files.
//!
//! These tests have a process of their own, because the certificate, the umask and the subscriber
//! of `tracing` belong to the whole process.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod support;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, LazyLock};

use outrigger_node::{Node, NodeConfig, Secret, StateMachine};
use outrigger_testkit::eventually;
use serde::{Deserialize, Serialize};
use support::{BINARY, open_to_others, run};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

/// A group of one node, which archives into a directory that existed before.
struct Group {
    node: Node<Counter>,
    address: String,
    home: PathBuf,
}

impl Group {
    fn open() -> Self {
        rustix::process::umask(rustix::fs::Mode::empty());

        // Under nextest, each test has a process, and so a node, of its own.
        let name = format!("group-security-{}", std::process::id());
        let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        drop(std::fs::remove_dir_all(&home));
        std::fs::create_dir_all(&home).unwrap();

        let path = |name: &str| home.join(name).display().to_string();
        // An embedder's subscriber writes every line that it gets.
        let log = Arc::new(std::fs::File::create(path("log")).unwrap());
        tracing_subscriber::fmt().with_ansi(false).with_writer(log).init();
        run(&["cert", &path("tls"), "--host", "h1", "--operator", "ann", "--client", "app"]).ok();
        run(&["cert", &path("other"), "--operator", "ann"]).ok();
        ["data", "archive"].iter().for_each(|name| std::fs::create_dir(path(name)).unwrap());

        let [_, _, high, low] = std::process::id().to_be_bytes();
        let address = format!("127.78.{high}.{low}:7411");
        let mut config = NodeConfig::new(path("data"), &address, [&address]).with_replicas(1);
        config.tls = Some(path("tls/host-h1").into());
        config.archive = Some(format!("file://{}", path("archive")));

        let node = Node::open_blocking(config).unwrap();
        node.blocking().init().unwrap();
        eventually("the node takes a write", || node.blocking().write(1).is_ok());
        Self { node, address, home }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.home.join("log")).unwrap()
    }
}

/// A process has one certificate, so the tests share one node. Its directory stays below `target`.
static GROUP: LazyLock<Group> = LazyLock::new(Group::open);

#[test]
#[ignore = "slow"]
fn a_node_refuses_clients_other_authorities_and_plaintext() {
    let ask = |identity: &str| {
        let tls = GROUP.home.join(identity).display().to_string();
        run(&["group", "--peers", &GROUP.address, "state", "--tls", &tls]).code
    };
    eventually("the operator is served", || ask("tls/operator-ann") == Some(0));
    assert_eq!(ask("tls/client-app"), Some(2));
    assert_eq!(ask("other/operator-ann"), Some(2));
    assert_eq!(run(&["group", "--peers", &GROUP.address, "state"]).code, Some(2));
}

#[test]
#[ignore = "slow"]
fn the_command_takes_a_secret_from_a_file_or_the_environment_and_nothing_shows_it() {
    let log_before = GROUP.log().len();
    let dir = tempfile::tempdir().unwrap();
    let secret = Secret::generate().unwrap();
    let address = GROUP.address.replace(":7411", ":7412");
    let config = NodeConfig::new(dir.path().join("data"), &address, [&address]);
    let node = Node::<Counter>::open_blocking(config.with_tls(secret.clone())).unwrap();

    let file = dir.path().join("shared").display().to_string();
    outrigger_wal::internals::disk::write_private(&file, secret.expose()).unwrap();
    let group = |arguments: &[&str], variable: Option<&Secret>| {
        let mut command = Command::new(BINARY);
        command.args(["group", "--peers", &address]).args(arguments);
        command.envs(variable.map(|secret| ("OUTRIGGER_SECRET", secret.expose())));
        outrigger_testkit::run(&mut command)
    };

    group(&["init", "--secret-file", &file], None).ok();
    assert_eq!(node.blocking().write(1), Ok(1));
    eventually("the state is shown", || group(&["state"], Some(&secret)).code == Some(0));

    let wrong = Secret::generate().unwrap();
    let inline = format!("--secret={}", secret.expose());
    let refusals = [
        (group(&["state"], Some(&wrong)), "does not use a secret that this side accepts"),
        (group(&["state", "--secret-file", &file], Some(&secret)), "several ways"),
        (group(&["state", "--secret-file", secret.expose()], None), "looks like a secret"),
        (group(&["state", "--secret", secret.expose()], None), "--secret-file"),
        (group(&["state", &inline], None), "--secret-file"),
    ];
    for (result, cause) in refusals {
        let error = result.err;
        assert_eq!(result.code, Some(2), "{error}");
        assert!(error.contains(cause) && !error.contains(secret.expose()), "{error}");
    }

    assert!(!group(&["--help"], Some(&secret)).ok().contains(secret.expose()));
    let log = GROUP.log();
    assert!(log[log_before..].contains("shared secret") && !log.contains(secret.expose()));
}

#[test]
#[ignore = "slow"]
fn strangers_cannot_flood_the_log_of_an_embedder() {
    const STRANGERS: usize = 500;

    for _ in 0..STRANGERS {
        let mut stream = TcpStream::connect(&GROUP.address).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        drop(stream.read_to_end(&mut Vec::new()));
    }

    let written = || GROUP.log().matches("rejecting a peer").count();
    assert!((1..STRANGERS / 2).contains(&written()), "{} lines", written());

    // The rest is counted, although no further stranger comes.
    eventually("every stranger is logged or counted", || {
        let log = GROUP.log();
        let counts = log.split_whitespace().filter_map(|word| word.strip_prefix("suppressed="));
        written() + counts.map(|count| count.parse::<usize>().unwrap()).sum::<usize>() >= STRANGERS
    });
    assert!(GROUP.node.blocking().write(1).is_ok());
}

#[test]
#[ignore = "slow"]
fn only_the_owner_can_read_the_files_of_a_node_under_any_umask() {
    let [data, archive] = ["data", "archive"].map(|name| GROUP.home.join(name));
    eventually("the archive has an index", || archive.join("shards/0/index").exists());
    assert_eq!([data, archive].map(|dir| open_to_others(&dir)).concat(), "");
}

#[test]
#[ignore = "slow"]
fn a_node_without_a_certificate_stays_on_loopback() {
    let dir = tempfile::tempdir().unwrap();
    let address = "192.0.2.1:7411";
    let opened = Node::<Counter>::open_blocking(NodeConfig::new(dir.path(), address, [address]));
    assert!(opened.err().unwrap().to_string().contains("plaintext"));
}

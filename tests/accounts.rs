//! The accounts example as real processes, which are killed and stopped under load: no money
//! appears or disappears, and no acknowledged transfer is lost.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use outrigger_node::group::admin::GroupState;
use outrigger_node::identity::dev_ca::{CertificateAuthority, Subject};
use rustix::process::{Pid, Signal, kill_process};

/// Time limit of everything that the test waits for.
const TIMEOUT: Duration = Duration::from_secs(60);
const WRITERS: usize = 4;
/// A writer goes to the next node after this time.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Transfers after which the load counts as running again.
const SOME_TRANSFERS: usize = 20;

struct Group {
    dir: tempfile::TempDir,
    peers: Vec<String>,
    clients: Vec<String>,
    /// Whether the nodes have certificates.
    tls: bool,
    nodes: Vec<Option<Child>>,
}

impl Group {
    fn start(tls: bool) -> Self {
        // The address belongs to this process, and each test has its own ports, because a port
        // that the kernel has drawn can be drawn again while its node does not run.
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let ports = if tls { 7440..7446 } else { 7430..7436 };
        let mut peers: Vec<_> = ports.map(|port| format!("127.78.{high}.{low}:{port}")).collect();
        let clients = peers.split_off(3);
        let dir = tempfile::tempdir().unwrap();
        let mut group = Self { dir, peers, clients, tls, nodes: vec![None, None, None] };
        (0..3).for_each(|at| group.start_node(at));
        group
    }

    fn start_node(&mut self, at: usize) {
        let mut command = Command::new(example());
        command.arg("--dir").arg(self.dir.path().join(at.to_string()));
        command.args(["--address", &self.peers[at], "--peers", &self.peers.join(",")]);
        command.args(["--clients", &self.clients[at]]).stdin(Stdio::null());
        if at == 2 && !self.dir.path().join("2").exists() {
            command.arg("--init");
        }
        if self.tls {
            let authority = CertificateAuthority::open(&self.dir.path().join("authority")).unwrap();
            let host = Subject { kind: "host", name: format!("db{at}") };
            command.arg("--tls").arg(authority.sign(&host, 365).unwrap());
        }
        self.nodes[at] = Some(command.spawn().expect("the example runs"));
    }

    fn kill(&mut self, at: usize) {
        let mut node = self.nodes[at].take().unwrap();
        node.kill().unwrap();
        node.wait().unwrap();
    }

    fn signal(&self, at: usize, signal: Signal) {
        let id = self.nodes[at].as_ref().unwrap().id();
        kill_process(Pid::from_raw(i32::try_from(id).unwrap()).unwrap(), signal).unwrap();
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        for node in self.nodes.iter_mut().flatten() {
            drop((node.kill(), node.wait()));
        }
    }
}

/// Returns the example, which Cargo builds beside the tests.
fn example() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let path = test.parent().and_then(Path::parent).unwrap().join("examples/accounts");
    assert!(path.exists(), "{} is missing: run `cargo build --example accounts`", path.display());
    path
}

/// Sends a command to one node. Returns `None` if no reply came: the command is in doubt.
fn ask(address: &str, command: &str) -> Option<String> {
    ask_within(address, command, REPLY_TIMEOUT)
}

fn ask_within(address: &str, command: &str, limit: Duration) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(limit)).unwrap();
    writeln!(stream, "{command}").ok()?;
    let mut reply = String::new();
    BufReader::new(stream).read_line(&mut reply).ok().filter(|bytes| *bytes > 0)?;
    Some(reply.trim().to_owned())
}

/// Repeats a command that changes nothing until a node replies.
fn ask_until_answered(address: &str, command: &str) -> String {
    let until = std::time::Instant::now() + TIMEOUT;
    loop {
        match ask(address, command) {
            Some(reply) => return reply,
            None => assert!(std::time::Instant::now() < until, "{address} does not answer"),
        }
        thread::yield_now();
    }
}

/// Moves money to an account of its own until it is told to stop. Returns the acknowledged and the
/// doubtful transfers.
fn transfer(
    writer: usize,
    clients: &[String],
    stop: &AtomicBool,
    acked: &Sender<()>,
) -> (u64, u64) {
    let command =
        format!("{{\"Transfer\":{{\"from\":\"bank\",\"to\":\"{writer}\",\"amount\":1}}}}");
    let (mut done, mut in_doubt) = (0, 0);
    for address in clients.iter().cycle().skip(writer) {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        match ask(address, &command) {
            Some(reply) => {
                assert!(reply.starts_with("Ok("), "{reply}");
                done += 1;
                acked.send(()).unwrap();
            }
            None => in_doubt += 1,
        }
    }
    (done, in_doubt)
}

/// Waits for transfers that are acknowledged from now on.
fn wait_for_transfers(acked: &Receiver<()>) {
    acked.try_iter().count();
    (0..SOME_TRANSFERS).for_each(|_| acked.recv_timeout(TIMEOUT).expect("no node serves"));
}

/// Waits until a mirror can take over, and returns the position of the primary.
fn primary_of_a_pair(group: &Group, acked: &Receiver<()>) -> usize {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let until = std::time::Instant::now() + TIMEOUT;
    loop {
        wait_for_transfers(acked);
        let state = runtime.block_on(GroupState::read(&group.peers, None)).unwrap();
        let is_pair = state.newest.replicas.values().all(|in_sync| *in_sync);
        if let Some(primary) = state.primary().filter(|_| is_pair) {
            return group.peers.iter().position(|peer| peer == primary).unwrap();
        }
        assert!(std::time::Instant::now() < until, "{state:?}");
    }
}

#[test]
fn no_money_is_lost_when_nodes_are_killed_and_stopped() {
    let mut group = Group::start(false);
    assert_eq!(ask_until_answered(&group.clients[0], "\"Total\""), "Ok(0)");
    let deposit = "{\"Deposit\":{\"to\":\"bank\",\"amount\":1000000}}";
    assert_eq!(ask_within(&group.clients[0], deposit, TIMEOUT).as_deref(), Some("Ok(1000000)"));
    let stop = Arc::new(AtomicBool::new(false));
    let (sender, acked) = channel();
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (clients, stop, acked) = (group.clients.clone(), Arc::clone(&stop), sender.clone());
            thread::spawn(move || transfer(writer, &clients, &stop, &acked))
        })
        .collect();
    for _ in 0..2 {
        let primary = primary_of_a_pair(&group, &acked);
        group.kill(primary);
        wait_for_transfers(&acked);
        group.start_node(primary);
        let primary = primary_of_a_pair(&group, &acked);
        group.signal(primary, Signal::STOP);
        wait_for_transfers(&acked);
        group.signal(primary, Signal::CONT);
    }
    stop.store(true, Ordering::Relaxed);
    let results: Vec<_> = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
    for client in &group.clients {
        assert_eq!(ask_until_answered(client, "\"Total\""), "Ok(1000000)");
    }
    for (writer, (done, in_doubt)) in results.into_iter().enumerate() {
        let balance = format!("{{\"Deposit\":{{\"to\":\"{writer}\",\"amount\":0}}}}");
        let balance = ask_until_answered(&group.clients[2], &balance);
        let balance: u64 = balance["Ok(".len()..balance.len() - 1].parse().unwrap();
        assert!(
            (done..=done + in_doubt).contains(&balance),
            "writer {writer}: {done} transfers acknowledged, {in_doubt} in doubt, balance {balance}"
        );
    }
}

#[test]
fn nodes_with_certificates_replace_a_killed_primary() {
    let mut group = Group::start(true);
    let clients = group.clients.clone();
    assert_eq!(ask_until_answered(&clients[0], "\"Total\""), "Ok(0)");
    let deposit = "{\"Deposit\":{\"to\":\"bank\",\"amount\":5}}";
    assert_eq!(ask_within(&clients[2], deposit, TIMEOUT).as_deref(), Some("Ok(5)"));
    // The mirror can take over once it is in sync, so this is tried several times.
    let is_replaced = (0..10).any(|_| {
        for _ in 0..SOME_TRANSFERS {
            assert_eq!(ask_until_answered(&clients[2], "\"Total\""), "Ok(5)");
        }
        group.kill(0);
        let answer = (0..6).find_map(|_| ask(&clients[2], "\"Total\""));
        group.start_node(0);
        assert_eq!(ask_until_answered(&clients[0], "\"Total\""), "Ok(5)");
        answer.is_some()
    });
    assert!(is_replaced);
    // The total once overflowed, and the panic stopped every node at each start.
    let deposit = format!("{{\"Deposit\":{{\"to\":\"rich\",\"amount\":{}}}}}", u64::MAX);
    let balance = ask_until_answered(&clients[2], &deposit);
    let balance: u128 = balance["Ok(".len()..balance.len() - 1].parse().unwrap();
    assert_eq!(ask_until_answered(&clients[2], "\"Total\""), format!("Ok({})", balance + 5));
}

//! A group of the accounts example is upgraded from an earlier build, node by node under writes.
//!
//! `OUTRIGGER_PREVIOUS` is the directory of the earlier build, which `.ci/soak upgrade` compiles.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use outrigger_testkit::eventually;
use parking_lot::Mutex;

use crate::accounts::{ask, ask_until_answered};
use crate::support::{Group, NODES, example_path};

/// The pause between a writer's deposits, which limits how many the test has to read back.
const PACE: Duration = Duration::from_millis(5);
/// The number of deposits after which a node counts as serving.
const SOME_DEPOSITS: usize = 20;

#[test]
#[ignore = "soak: needs the build of an earlier commit"]
fn two_releases_in_one_group_lose_no_write_in_upgrades_and_failovers() {
    let previous = std::env::var("OUTRIGGER_PREVIOUS").expect("OUTRIGGER_PREVIOUS is not set");
    let mut group = MixedGroup::start(&Path::new(&previous).join("examples/accounts"));

    // Each failover kills the only node of one build, so the other build has to take over: first
    // the earlier build, and then the current one.
    group.upgrade(0);
    group.fail_over_from(0);
    group.upgrade(1);
    group.fail_over_from(2);
    group.upgrade(2);

    group.assert_every_node_has_every_deposit();
}

/// A group whose nodes may run different builds, with a writer at each node.
struct MixedGroup {
    group: Group,
    /// The executable that each node runs from its next start on.
    programs: Arc<Mutex<Vec<PathBuf>>>,
    /// The accounts whose deposits were acknowledged.
    acknowledged: Arc<Mutex<Vec<String>>>,
    /// Each writer stops when its sender is dropped.
    writers: Vec<(Sender<()>, JoinHandle<()>)>,
}

impl MixedGroup {
    fn start(program: &Path) -> Self {
        let programs = Arc::new(Mutex::new(vec![program.to_owned(); NODES]));
        let group = Group::start({
            let programs = Arc::clone(&programs);
            move |group, node| group.program(&programs.lock()[node], node)
        });

        let acknowledged = Arc::default();
        let mut writers = Vec::new();
        for address in group.clients.clone() {
            let (running, stop) = channel();
            let acknowledged = Arc::clone(&acknowledged);
            writers.push((running, thread::spawn(move || write(&address, &acknowledged, &stop))));
        }

        Self { group, programs, acknowledged, writers }
    }

    /// Restarts a node with the current build. The node is the primary when it stops, so that its
    /// shutdown includes a switchover.
    fn upgrade(&mut self, node: usize) {
        self.group.switch_over(node);
        self.wait_for_deposits(0..NODES);

        self.group.shut_down(node);
        self.programs.lock()[node] = example_path("accounts");
        self.rejoin(node);
    }

    /// Kills a node while it is the primary, and restarts it with the same build.
    fn fail_over_from(&mut self, node: usize) {
        self.group.switch_over(node);
        self.wait_for_deposits(0..NODES);

        self.group.kill(node);
        self.rejoin(node);
    }

    /// Starts a node once the others have served without it, and waits until it is ready.
    fn rejoin(&mut self, node: usize) {
        self.wait_for_deposits((0..NODES).filter(|other| *other != node));
        self.group.restart(node);
        self.group.settled_primary();
        self.wait_for_deposits(0..NODES);
    }

    /// Waits for new deposits through each of these nodes, so that forwarding between the builds
    /// has to work too.
    fn wait_for_deposits(&self, nodes: impl Iterator<Item = usize>) {
        let before = self.acknowledged.lock().len();
        for node in nodes {
            let address = &self.group.clients[node];
            eventually(&format!("node {node} acknowledges deposits"), || {
                let accounts = self.acknowledged.lock();
                let own = accounts[before..].iter().filter(|account| account.starts_with(address));
                own.count() >= SOME_DEPOSITS
            });
        }
    }

    fn assert_every_node_has_every_deposit(self) {
        for (running, writer) in self.writers {
            drop(running);
            writer.join().unwrap();
        }

        for node in 0..NODES {
            // The example answers from the primary's state, whichever node is asked.
            self.group.switch_over(node);
            for account in self.acknowledged.lock().iter() {
                let balance = ask_until_answered(&self.group.clients[node], &deposit(account, 0));
                assert_eq!(balance, "Ok(1)", "the acknowledged deposit {account} on node {node}");
            }
        }
    }
}

/// Makes each deposit into a new account, so that a deposit in doubt cannot hide a lost one.
fn write(address: &str, acknowledged: &Mutex<Vec<String>>, stop: &Receiver<()>) {
    let mut number = 0;
    while stop.recv_timeout(PACE) == Err(RecvTimeoutError::Timeout) {
        number += 1;
        let account = format!("{address}/{number}");
        if let Some(balance) = ask(address, &deposit(&account, 1)) {
            assert_eq!(balance, "Ok(1)", "the reply to the deposit {account}");
            acknowledged.lock().push(account);
        }
    }
}

fn deposit(account: &str, amount: u64) -> String {
    serde_json::json!({ "Deposit": { "to": account, "amount": amount } }).to_string()
}

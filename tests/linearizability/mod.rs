//! Clients of three real processes record what they see under kills, pauses, partitions and changes
//! of the members, and `todc-utils` checks that it is linearizable, by the algorithm of Wing, Gong
//! and Lowe that Porcupine uses too. `OUTRIGGER_FAULTS` sets the number of faults. There is
//! one test for a state in memory, one for a state that the server owns, and one for SQLite.
//!
//! Each fault has a register of its own, because the checker's memory grows with the square of a
//! history's length.

mod history;
mod network;
mod server;
mod table;

use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;
use std::{env, fs, thread};

use outrigger_testkit::{TIMEOUT, eventually};

use self::history::{History, found, unique};
use self::network::Network;
use self::server::{Kind, Message, Request, ask};
use self::table::Guard;
use crate::support::{Group, NODES, unused_addresses};

/// With a configuration in this variable, the test's executable is a node.
const NODE_CONFIG: &str = "OUTRIGGER_TEST_NODE";
/// How long a client waits for a node that may be unable to answer.
const PATIENCE: Duration = Duration::from_millis(300);
/// A client pauses this much longer after each request, so that a slow round has no huge history.
const PACE: Duration = Duration::from_micros(40);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    KillAll,
    Pause,
    Isolate,
    /// The third node still reaches both ends.
    CutOneLink,
    /// The node loses its files, and returns as a new member in the place of its old self.
    Replace,
    /// The node restores a snapshot into the value that it is serving, during a read of that value.
    Rebuild(Guard),
}

/// Each fault, and whether it hits the primary or a mirror.
const FAULTS: [(Fault, bool); 10] = [
    (Fault::Isolate, false),
    (Fault::Kill, true),
    (Fault::Pause, true),
    (Fault::Isolate, true),
    (Fault::Kill, false),
    (Fault::CutOneLink, true),
    (Fault::Pause, false),
    (Fault::KillAll, true),
    (Fault::Replace, true),
    (Fault::Replace, false),
];

/// The further faults of a state that the server owns.
const REBUILDS: [(Fault, bool); 4] = [
    (Fault::Rebuild(Guard::Counter), false),
    (Fault::Rebuild(Guard::Closure), true),
    (Fault::Rebuild(Guard::Counter), true),
    (Fault::Rebuild(Guard::Closure), false),
];

#[test]
#[ignore = "slow"]
fn histories_under_faults_are_linearizable_unless_reads_are_local() {
    check_histories(Kind::InMemory, &FAULTS);
}

#[test]
#[ignore = "slow"]
fn a_state_that_the_server_owns_is_linearizable_also_through_its_own_handle() {
    check_histories(Kind::External, &[&REBUILDS[..], &FAULTS].concat());
}

#[test]
#[ignore = "slow"]
fn a_sqlite_database_is_linearizable() {
    check_histories(Kind::Sqlite, &FAULTS);
}

fn check_histories(kind: Kind, schedule: &[(Fault, bool)]) {
    if let Ok(config) = env::var(NODE_CONFIG) {
        return server::serve(kind, serde_json::from_str(&config).unwrap()).unwrap();
    }

    let faults =
        env::var("OUTRIGGER_FAULTS").map_or(schedule.len(), |count| count.parse().unwrap());
    let listen = unused_addresses();
    let mut group = Group::start({
        let listen = listen.clone();
        move |group, node| node_command(kind, group, node, &listen[node])
    });
    let network = Network::start(&group, listen);

    let mut has_rejected = false;
    for (round, (fault, hits_primary)) in schedule.iter().copied().cycle().enumerate() {
        // On an overloaded machine, an isolated node may not have answered within `PATIENCE`.
        if round >= faults && has_rejected {
            break;
        }

        assert!(round < faults + 4 * schedule.len(), "no isolated node answers a local read");
        let history = History::new(group.clients.clone(), round);
        thread::scope(|scope| {
            let _clients = start_clients(kind, scope, &history);
            let primary = group.settled_primary();
            let victim = if hits_primary { primary } else { (primary + 1) % NODES };
            match kind {
                Kind::InMemory | Kind::Sqlite => {
                    inject(fault, victim, &mut group, &network, &history)
                }
                Kind::External => {
                    inject_with_restore(fault, victim, &mut group, &network, &history)
                }
            }
        });

        let name = format!("{kind:?}, round {round}, {fault:?}, primary: {hits_primary}");
        match history.check(Request::Read) {
            Ok(operations) => println!("{name}: {operations} operations are linearizable"),
            Err(listing) => panic!("{listing}{name}: these operations are not linearizable"),
        }

        // A rejection has to exhaust the search, which takes up to a minute, so one is enough.
        if !has_rejected && history.has_stale_local_read() {
            assert!(history.check(Request::LocalRead).is_err(), "{name}: a stale read passes");
            has_rejected = true;
        }
    }
}

fn node_command(kind: Kind, group: &Group, node: usize, listen: &str) -> Command {
    let config = serde_json::json!({
        "data_dir": group.data_dir(node),
        "address": group.peers[node],
        "listen": listen,
        "client_address": group.clients[node],
        "peers": group.peers,
        "replicas": NODES,
        "init": group.is_first_start(node),
        // So that restarts begin from snapshots.
        "checkpoint_bytes": 1 << 20,
        // So that a replaced node is rebuilt from a snapshot, and late rounds are no slower.
        "retain_bytes": 0,
    });

    let test = match kind {
        Kind::InMemory => "histories_under_faults_are_linearizable",
        Kind::Sqlite => "a_sqlite_database_is_linearizable",
        Kind::External => "a_state_that_the_server_owns_is_linearizable",
    };
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--include-ignored", "--nocapture", test]);
    command.env(NODE_CONFIG, config.to_string()).stdout(Stdio::null());
    command
}

/// Starts two writers and a reader at each node, which stop when the senders are dropped.
fn start_clients<'a>(
    kind: Kind,
    scope: &'a thread::Scope<'a, '_>,
    history: &'a History,
) -> Vec<Sender<()>> {
    let reads: &[Request] = match kind {
        Kind::InMemory | Kind::Sqlite => &[Request::Read],
        Kind::External => &[
            Request::Read,
            Request::HandleRead(Guard::Closure),
            Request::HandleRead(Guard::Counter),
        ],
    };

    let start = |client| {
        let (running, stop) = channel();
        let session = unique();
        scope.spawn(move || {
            let mut pause = Duration::ZERO;
            while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                pause += PACE;
                let request = match client / NODES {
                    0 => Request::Swap(unique()),
                    1 => Request::SwapOnce { session, value: unique() },
                    _ => reads[fastrand::usize(..reads.len())],
                };
                history.call(client % NODES, request, PATIENCE);
            }
        });
        running
    };
    (0..3 * NODES).map(start).collect()
}

/// As [`inject`], and proves that a restart or a rebuild has restored a snapshot.
fn inject_with_restore(
    fault: Fault,
    victim: usize,
    group: &mut Group,
    network: &Network,
    history: &History,
) {
    let address = group.clients[victim].clone();

    let earlier_restores = match fault {
        Fault::Kill | Fault::KillAll => {
            tell(&address, Message::TakeSnapshot);
            0
        }
        Fault::Rebuild(_) => tell(&address, Message::CountRestores),
        _ => return inject(fault, victim, group, network, history),
    };

    inject(fault, victim, group, network, history);
    eventually("a snapshot is restored", || {
        tell(&address, Message::CountRestores) > earlier_restores
    });
    eventually("a read succeeds", || history.call(victim, Request::Read, TIMEOUT));
}

/// Keeps up a fault until the others have served without its victim, and then heals it.
fn inject(fault: Fault, victim: usize, group: &mut Group, network: &Network, history: &History) {
    let [second, third] = [1, 2].map(|offset| (victim + offset) % NODES);
    let write_through = |node| {
        for _ in 0..20 {
            eventually("a write succeeds", || history.call(node, Request::Swap(unique()), TIMEOUT));
        }
    };
    write_through(victim);
    group.settled_primary();

    match fault {
        Fault::Kill | Fault::Replace => group.kill(victim),
        Fault::KillAll => {
            for node in 0..NODES {
                group.kill(node);
            }
            for node in 0..NODES {
                group.restart(node);
            }
        }
        Fault::Pause => group.pause(victim),
        Fault::Isolate => network.cut(group, &[[victim, second], [victim, third]]),
        Fault::CutOneLink => network.cut(group, &[[victim, second]]),
        Fault::Rebuild(guard) => {
            // The value and the snapshot that replaces it then both have this round's register.
            for address in &group.clients {
                tell(address, Message::TakeSnapshot);
            }

            let read = Request::ReadAcrossRebuild(guard);
            eventually("a read across a rebuild succeeds", || history.call(victim, read, TIMEOUT));
        }
    }

    write_through(third);

    // An isolated node lacks those writes, so its local reads show whether the check can fail.
    if matches!(fault, Fault::Isolate) {
        history.call(victim, Request::LocalRead, PATIENCE);
    }
    history.call(victim, Request::Read, PATIENCE);

    match fault {
        Fault::Kill => group.restart(victim),
        Fault::KillAll | Fault::Rebuild(_) => {}
        Fault::Replace => {
            fs::remove_dir_all(group.data_dir(victim)).unwrap();
            group.restart(victim);
        }
        Fault::Pause => group.resume(victim),
        Fault::Isolate | Fault::CutOneLink => network.heal(),
    }

    write_through(victim);
    for node in 0..NODES {
        eventually("a read succeeds", || history.call(node, Request::Read, TIMEOUT));
    }
}

fn tell(address: &str, message: Message) -> u64 {
    eventually("the node answers", || found(ask(address, message, TIMEOUT)))
}

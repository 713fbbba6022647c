//! The accounts example as real processes, which are killed and stopped under load: no money
//! appears or disappears, and no acknowledged transfer is lost.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use outrigger_node::Subject;
use outrigger_node::internals::CertificateAuthority;
use outrigger_testkit::{TIMEOUT, eventually};

use crate::support::Group;

const WRITERS: usize = 4;
/// A writer goes to the next node after this time.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Transfers after which the load counts as running again.
const SOME_TRANSFERS: usize = 20;

/// Sends a command to one node. Returns `None` if no reply came: the command is in doubt.
pub(crate) fn ask(address: &str, command: &str) -> Option<String> {
    ask_within(address, command, REPLY_TIMEOUT)
}

fn ask_within(address: &str, command: &str, limit: Duration) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(limit)).unwrap();
    writeln!(stream, "{command}").ok()?;

    let mut reply = String::new();
    match BufReader::new(stream).read_line(&mut reply) {
        Ok(0) | Err(_) => None,
        Ok(_) => Some(reply.trim().to_owned()),
    }
}

/// Repeats a command that changes nothing until a node replies.
pub(crate) fn ask_until_answered(address: &str, command: &str) -> String {
    eventually("the node answers", || ask(address, command))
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
    let mut done = 0;
    let mut in_doubt = 0;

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
    for _ in 0..SOME_TRANSFERS {
        acked.recv_timeout(TIMEOUT).expect("no node serves");
    }
}

#[test]
#[ignore = "slow"]
fn no_money_is_lost_when_nodes_are_killed_and_stopped() {
    let mut group = Group::start(|group, index| group.example("accounts", index));
    assert_eq!(ask_until_answered(&group.clients[0], "\"Total\""), "Ok(0)");
    let deposit = "{\"Deposit\":{\"to\":\"bank\",\"amount\":1000000}}";
    assert_eq!(ask_within(&group.clients[0], deposit, TIMEOUT).as_deref(), Some("Ok(1000000)"));

    let stop = Arc::new(AtomicBool::new(false));
    let (sender, acked) = channel();
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let clients = group.clients.clone();
            let stop = Arc::clone(&stop);
            let acked = sender.clone();
            thread::spawn(move || transfer(writer, &clients, &stop, &acked))
        })
        .collect();

    for _ in 0..2 {
        wait_for_transfers(&acked);
        let primary = group.settled_primary();
        group.kill(primary);
        wait_for_transfers(&acked);
        group.restart(primary);
        wait_for_transfers(&acked);

        let primary = group.settled_primary();
        group.pause(primary);
        wait_for_transfers(&acked);
        group.resume(primary);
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
#[ignore = "slow"]
fn nodes_with_certificates_replace_a_killed_primary() {
    let mut group = Group::start(|group, index| {
        let authority = CertificateAuthority::open(&group.dir.path().join("authority")).unwrap();
        let host = Subject::Host(format!("db{index}"));
        let mut command = group.example("accounts", index);
        command.arg("--tls").arg(authority.sign(&host, 365).unwrap());
        command
    });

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
        group.restart(0);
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

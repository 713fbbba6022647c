//! The queue example as real processes, which are killed under load: no job is lost or done twice,
//! and leases hold and end across failovers. Its state also passes the conformance test.

#[path = "../examples/queue/queue.rs"]
#[expect(dead_code, reason = "only the server looks for leases that are due")]
mod state;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::thread;

use outrigger::ExternalStateMachine;
use outrigger::store::check_external;
use outrigger_testkit::{TIMEOUT, eventually};
use serde_json::{Value, json};

use self::state::{Command, Queue};
use crate::support::{Group, NODES, unused_addresses};

type Lease = (u64, String);

/// Returns `None` if no reply came, so that the command is in doubt.
fn ask(address: &str, command: &Value) -> Option<Option<Lease>> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(format!("{command}\n").as_bytes()).ok()?;
    serde_json::from_str(&BufReader::new(stream).lines().next()?.ok()?).ok()
}

fn take(address: &str, lease_ms: u32, wait_ms: u32) -> Option<Option<Lease>> {
    ask(address, &json!({ "Take": { "lease_ms": lease_ms, "wait_ms": wait_ms } }))
}

/// Adds a job to a new group, and takes one.
fn first_lease(group: &Group, lease_ms: u32) -> Lease {
    let address = &group.clients[group.settled_primary()];
    let mut numbers = 0..;
    eventually("a job is leased", || {
        ask(address, &json!({ "Push": format!("first {}", numbers.next()?) }))?;
        take(address, lease_ms, 0)?
    })
}

#[derive(Default)]
struct Jobs {
    pushed: BTreeSet<String>,
    done: BTreeSet<String>,
    /// Those that are done, or whose `Done` is in doubt.
    reported: BTreeSet<String>,
    is_draining: bool,
}

/// Pushes and does jobs through all nodes in turn, and abandons some of them.
fn work(worker: usize, clients: &[String], jobs: &Mutex<Jobs>) {
    let jobs = || jobs.lock().unwrap();
    for (round, address) in clients.iter().cycle().enumerate().skip(worker) {
        let job = format!("{worker}.{round}");
        let is_draining = jobs().is_draining;
        if is_draining {
            let jobs = jobs();
            if jobs.pushed.is_subset(&jobs.reported) {
                return;
            }
        } else if ask(address, &json!({ "Push": job })).is_some() {
            jobs().pushed.insert(job);
        }

        let Some(Some((lease, job))) = take(address, 2_000, 100) else { continue };
        let is_abandoned = !is_draining && round % 10 == 0;
        if is_abandoned {
            continue;
        }

        match ask(address, &json!({ "Done": lease })) {
            Some(Some(_)) => assert!(jobs().done.insert(job.clone()), "{job} was done twice"),
            Some(None) => continue,
            None => {}
        }
        jobs().reported.insert(job);
    }
}

#[test]
#[ignore = "slow"]
fn no_job_is_lost_or_done_twice_while_primaries_are_killed() {
    let mut group = Group::start(|group, index| group.example("queue", index));
    let (_, held) = first_lease(&group, u32::MAX);
    let jobs = Arc::new(Mutex::new(Jobs::default()));
    let workers = [0, 1, 2].map(|worker| {
        let clients = group.clients.clone();
        let jobs = Arc::clone(&jobs);
        thread::spawn(move || work(worker, &clients, &jobs))
    });

    let await_progress = || {
        let done = || jobs.lock().unwrap().done.len();
        let goal = done() + 20;
        eventually("more jobs are done", || done() >= goal);
    };

    for _ in 0..3 {
        await_progress();
        let primary = group.settled_primary();
        group.kill(primary);
        await_progress();
        group.restart(primary);
    }

    jobs.lock().unwrap().is_draining = true;
    for worker in workers {
        eventually("every job is done", || worker.is_finished());
        worker.join().unwrap();
    }
    assert!(!jobs.lock().unwrap().reported.contains(&held), "a lease has ended early");
}

#[test]
#[ignore = "slow"]
fn a_long_poll_gets_the_job_whose_lease_ends_after_a_failover() {
    let mut group = Group::start(|group, index| group.example("queue", index));
    let (lease, job) = first_lease(&group, 2_000);
    let primary = group.settled_primary();
    group.kill(primary);

    let address = &group.clients[(primary + 1) % NODES];
    eventually("the job returns", || {
        let Some(reply) = take(address, 2_000, u32::MAX) else { return false };
        let (_, taken) = reply.expect("the poll has ended without a job");
        taken == job
    });
    assert_eq!(eventually("the node answers", || ask(address, &json!({ "Done": lease }))), None);
}

#[test]
#[ignore = "slow"]
fn the_queue_passes_the_conformance_test() {
    let push = |job: &str| Command::Push(job.to_owned());
    let take = |lease_ms| Command::Take { lease_ms, wait_ms: 0 };

    // Command number n has the LSN n, and each one takes a second.
    let commands = [
        push("done"),
        take(60_000),
        Command::Done(2),
        push("expired"),
        push("held"),
        take(1_500),
        take(u32::MAX),
        Command::Expire,
        Command::Done(6),
    ];

    let dir = tempfile::tempdir().unwrap();
    let jobs = |queue: &Queue| queue.jobs().clone();
    check_external(|_| Queue::default(), dir.path(), &unused_addresses(), &commands, jobs).unwrap();
}

#[test]
fn a_long_poll_ends_when_a_restore_brings_a_job() {
    let dir = tempfile::tempdir().unwrap();
    let jobs = serde_json::from_value(json!({ "ready": ["mail"], "leases": {} })).unwrap();
    let queue = Queue::default();
    queue.save(jobs, dir.path()).unwrap();

    let mut context = Context::from_waker(Waker::noop());
    let mut long_poll = pin!(queue.wait_for_job());
    assert!(long_poll.as_mut().poll(&mut context).is_pending());

    queue.restore(dir.path()).unwrap();
    assert!(long_poll.poll(&mut context).is_ready());
}

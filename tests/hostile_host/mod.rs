//! A `Wal` and a group of three nodes work under load in a process that treats them badly.
//!
//! The host runs out of descriptors again and again, sends signals to all its threads, blocks
//! threads that have appended, changes its working directory, and shuts nodes down during long
//! transactions. Nothing may be lost, no read may be dirty, and every node that was not shut down
//! has to keep running. `OUTRIGGER_FAULTS` sets the number of rounds.
//!
//! All of this affects the whole process, so the test runs in a child of its own.

mod group;
mod host;
mod ledger;
mod log;

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, thread};

use self::group::{Group, Victims};
use self::host::Host;
use self::log::Log;

/// With a directory in this variable, the test's executable is the hostile host.
const HOST_DIR: &str = "OUTRIGGER_TEST_HOST";
const TEST: &str = "hostile_host::a_log_and_a_group_lose_nothing_in_a_hostile_process";

#[test]
fn a_log_and_a_group_lose_nothing_in_a_hostile_process() {
    if let Some(dir) = env::var_os(HOST_DIR) {
        return run(&Host::new(dir.into()));
    }

    let dir = tempfile::tempdir().unwrap();
    let mut host = Command::new(env::current_exe().unwrap());
    let output = host.args([TEST, "--exact", "--nocapture"]).env(HOST_DIR, dir.path()).output();
    let output = output.unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}\n{stderr}");
    for line in stdout.lines().filter(|line| line.starts_with("hostile host:")) {
        println!("{line}");
    }
}

fn run(host: &Host) {
    let rounds = env::var("OUTRIGGER_FAULTS").map_or(3, |count| count.parse().unwrap());
    let log = Log::open(host);
    let group = Group::open(host);
    let is_over = AtomicBool::new(false);
    let goes_on = || !is_over.load(Ordering::Relaxed);

    thread::scope(|scope| {
        scope.spawn(|| host::send_signals(&goes_on));
        log.start_load(scope, &goes_on);
        group.start_load(scope, &goes_on);

        for round in 0..rounds {
            host.change_directory(round);
            host::without_descriptors(|| {
                log.fill_segments();
                group.take_snapshots();
            });
            log.wait_for_progress();
            group.wait_for_progress();

            // A node that starts needs descriptors, but one that takes over may have none.
            let victims = [Victims::Primary, Victims::All, Victims::Mirror][round % 3];
            let mut stopped = Vec::new();
            group.during_long_transaction(victims, |shut_down| match round % 2 {
                0 => host::without_descriptors(|| stopped = shut_down()),
                _ => stopped = shut_down(),
            });
            group.restart(host, &stopped);
            host::without_descriptors(|| {});
            group.wait_for_progress();
        }
        is_over.store(true, Ordering::Relaxed);
    });

    let records = log.check(host);
    let (transactions, reads) = group.check(host);
    println!(
        "\nhostile host: {rounds} rounds, {} signals, {records} records, {transactions} \
         transactions and {reads} reads",
        host::signals()
    );
}

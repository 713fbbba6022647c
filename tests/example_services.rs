//! The example servers under a service manager, which limits their files and stops them by SIGTERM.

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use outrigger_testkit::{Process, eventually};
use rustix::process::Signal;

use crate::accounts::ask_until_answered;
use crate::support::{example_path, unused_addresses};

const MAX_FILES: usize = 100;

#[test]
#[ignore = "slow"]
fn the_examples_outlive_a_flood_of_clients_and_shut_down_on_sigterm() {
    for (name, command) in [("accounts", "\"Total\""), ("queue", "\"Expire\"")] {
        let dir = tempfile::tempdir().unwrap();
        let [address, clients, _] = unused_addresses();
        let script = format!(
            "ulimit -n {MAX_FILES}; exec \"$0\" --dir data --address {address} --peers {address} \
             --clients {clients} --init 2>log"
        );
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).arg(example_path(name)).current_dir(&dir);
        let mut server = Process::spawn(&mut shell).unwrap();
        ask_until_answered(&clients, command);

        let flood: Vec<_> = (0..MAX_FILES).map(|_| TcpStream::connect(&clients)).collect();
        eventually("an accept has failed", || {
            assert!(server.is_running(), "{name} has exited");
            fs::read_to_string(dir.path().join("log")).unwrap().contains("cannot accept a client")
        });
        drop(flood);
        ask_until_answered(&clients, command);

        server.signal(Signal::TERM);
        server.finish().ok();
    }
}

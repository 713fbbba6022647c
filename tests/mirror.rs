//! The example `mirror`, with the system calls of Linux and with those that macOS gets.

use std::process::Command;

use outrigger::replica::Register;
use outrigger::tls::Secret;
use outrigger::wal::Lsn;
use outrigger_testkit::{CommandResult, Process, eventually, run};
use rustix::process::Signal;

use crate::support::{NODES, example_path, unused_addresses};

const A: usize = 0;
const B: usize = 1;
const AUTHORITY: usize = 2;

#[test]
fn a_late_mirror_gets_every_commit_and_either_side_may_be_killed() {
    let pair = Pair::new();
    let mut authority = pair.start(AUTHORITY);
    let mut a = pair.start(A);
    pair.wait_for(A, "primary; 0 records");
    pair.append(A, 5000).ok();

    let whole_log = format!("starts at {}", Lsn::ZERO);
    eventually("the primary has recycled log", || {
        !pair.status(A).ok().trim().ends_with(&whole_log)
    });
    let mut b = pair.start(B);
    b.read_until("fetching a base backup");
    pair.wait_for(B, "mirror in sync; 5000 records");

    // The primary goes on alone, and not even a restarted authority promotes the stale mirror.
    b.kill();
    pair.append(A, 10).ok();
    authority.kill();
    let _authority = pair.start(AUTHORITY);
    assert!(pair.promote(B).error(1).contains("not in the in-sync set"));
    let b = pair.start(B);
    pair.wait_for(B, "mirror in sync; 5010 records");
    pair.wait_until_both_are_members();

    pair.append(A, 10).ok();
    a.kill();
    pair.promote(B).ok();
    pair.wait_for(B, "primary; 5020 records");
    pair.append(B, 10).ok();
    let _a = pair.start(A);
    pair.wait_for(A, "mirror in sync; 5030 records");
    pair.wait_until_both_are_members();

    // A primary that was only paused commits nothing after the promotion.
    b.signal(Signal::STOP);
    pair.promote(A).ok();
    pair.wait_for(A, "primary; 5030 records");
    b.signal(Signal::CONT);
    pair.append(B, 1).error(1);
    pair.append(A, 10).ok();
    pair.wait_for(B, "mirror in sync; 5040 records");
}

#[test]
fn the_servers_shut_down_on_sigterm() {
    let pair = Pair::new();
    let authority = pair.start(AUTHORITY);
    let primary = pair.start(A);
    pair.wait_for(A, "primary; 0 records");
    pair.append(A, 10).ok();

    for server in [primary, authority] {
        server.signal(Signal::TERM);
        server.finish().ok();
    }

    let _authority = pair.start(AUTHORITY);
    let _primary = pair.start(A);
    pair.wait_for(A, "primary; 10 records");
}

#[cfg(debug_assertions)]
#[test]
fn a_log_is_replicated_without_the_calls_that_only_linux_has() {
    let pair = Pair::new();
    let _authority = pair.start(AUTHORITY);
    let [mut a, _b] = [A, B].map(|side| {
        let mut replica =
            Process::capture(pair.command(side).env("OUTRIGGER_PORTABLE", "1")).unwrap();
        replica.read_until("plain, buffered, fdatasync");
        replica
    });

    pair.wait_for(A, "primary; 0 records");
    pair.append(A, 500).ok();
    pair.wait_for(B, "mirror in sync; 500 records");

    a.kill();
    pair.promote(B).ok();
    pair.wait_for(B, "primary; 500 records");
}

#[test]
fn with_a_secret_every_port_refuses_a_client_that_lacks_it() {
    let secret = Secret::generate().unwrap();
    let pair = Pair { secret: Some(secret.expose().to_owned()), ..Pair::new() };
    let _authority = pair.start(AUTHORITY);
    let _primary = pair.start(A);
    pair.wait_for(A, "primary; 0 records");
    let _mirror = pair.start(B);
    pair.wait_until_both_are_members();
    pair.wait_for(B, "mirror in sync; 0 records");

    let wrong = Secret::generate().unwrap();
    for (secret, reason) in
        [(None, "needs the secret"), (Some(wrong.expose().to_owned()), "secrets of the client")]
    {
        let stranger = pair.client_with(secret);
        for refused in [stranger.append(A, 3), stranger.status(B), stranger.promote(B)] {
            assert!(refused.error(1).contains(reason));
        }
    }
    pair.wait_for(A, "primary; 0 records");

    // During a rotation, a client signs with the first of its secrets.
    let rotating = pair.client_with(Some(format!("{} {}", secret.expose(), wrong.expose())));
    rotating.append(A, 3).ok();
    pair.promote(B).ok();
    pair.wait_for(B, "primary; 3 records");
}

#[test]
fn without_a_secret_no_port_listens_off_loopback() {
    let pair = Pair::new();
    let dir = pair.dir.path().to_str().unwrap();
    let [own, _, authority] = &pair.addresses;
    for arguments in
        [&["authority", dir, "0.0.0.0:0"][..], &["replica", dir, own, "0.0.0.0:0", authority]]
    {
        assert!(run(&mut pair.mirror(arguments)).error(1).contains("it needs OUTRIGGER_SECRET"));
    }
}

struct Pair {
    secret: Option<String>,
    dir: tempfile::TempDir,
    addresses: [String; NODES],
    clients: [String; NODES],
}

impl Pair {
    fn new() -> Self {
        Self {
            secret: None,
            dir: tempfile::tempdir().unwrap(),
            addresses: unused_addresses(),
            clients: unused_addresses(),
        }
    }

    /// Returns a pair whose commands go to the servers of this one, with another secret.
    fn client_with(&self, secret: Option<String>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { secret, dir, addresses: self.addresses.clone(), clients: self.clients.clone() }
    }

    fn command(&self, side: usize) -> Command {
        let dir = self.dir.path().join(side.to_string());
        let dir = dir.to_str().unwrap();
        let authority = &self.addresses[AUTHORITY];
        match side {
            AUTHORITY => self.mirror(&["authority", dir, authority]),
            _ => self.mirror(&[
                "replica",
                dir,
                &self.addresses[side],
                &self.clients[side],
                authority,
            ]),
        }
    }

    fn start(&self, side: usize) -> Process {
        let mut process = Process::capture(&mut self.command(side)).unwrap();
        let has_started = process.next_line().is_some();
        if !has_started {
            process.kill();
            panic!("the process did not start: {}", process.finish().err);
        }
        process
    }

    fn append(&self, side: usize, count: usize) -> CommandResult {
        run(&mut self.mirror(&["append", &self.clients[side], &count.to_string()]))
    }

    fn promote(&self, side: usize) -> CommandResult {
        run(&mut self.mirror(&["promote", &self.addresses[side], &self.addresses[AUTHORITY]]))
    }

    fn status(&self, side: usize) -> CommandResult {
        run(&mut self.mirror(&["status", &self.clients[side]]))
    }

    /// A replica that has just restarted may report a configuration from before its absence.
    fn wait_until_both_are_members(&self) {
        #[derive(serde::Deserialize)]
        struct Shard {
            register: Register,
        }

        let file = self.dir.path().join(format!("{AUTHORITY}/shard.json"));
        eventually("the authority records both replicas as in sync", || {
            let shard: Shard = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
            shard.register.config().unwrap().members().count() == 2
        });
    }

    #[track_caller]
    fn wait_for(&self, side: usize, expected: &str) {
        eventually(&format!("replica {side} reports {expected:?}"), || {
            let status = self.status(side);
            if status.out.starts_with(expected) { Ok(()) } else { Err(status.out + &status.err) }
        });
    }

    fn mirror(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(example_path("mirror"));
        command.args(arguments).env_remove("OUTRIGGER_SECRET");
        command.envs(self.secret.iter().map(|secret| ("OUTRIGGER_SECRET", secret)));
        command
    }
}

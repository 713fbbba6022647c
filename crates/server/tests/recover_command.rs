//! `outrigger recover` recovers a replica from every fault: stopped, diverged, corrupt log or
//! store, too far behind, wiped. It may be killed any number of times and run again. Each time it
//! reports the way of recovery and the bytes sent, and afterwards both replicas are equal.
#![allow(clippy::print_stdout, reason = "the test shows how each replica was recovered")]

use std::path::{Path, PathBuf};

use outrigger_testkit::eventually;
use serde_json::Value;

use crate::support::flip_bit_at;
use crate::support::hosts::Hosts;

const PATIENT: &str = "mirroring = \"group\"\nfts_probe_timeout = \"10s\"\nreplica_grace = \"1s\"";

/// Settings that retain little log, so that a stopped mirror soon falls too far behind.
const FRUGAL: [&str; 3] = ["slot_max_bytes=2097152", "retain_bytes=0", "checkpoint_bytes=1048576"];

/// A fault of a stopped replica.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Stopped,
    CorruptLog,
    CorruptStore,
    FellBehind,
    Wiped,
}

/// Returns the largest file with this ending below a directory.
fn largest(directory: &Path, ending: &str) -> Option<PathBuf> {
    let mut directories = vec![directory.to_owned()];
    let mut found: Vec<(u64, PathBuf)> = Vec::new();
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap().flatten() {
            let meta = entry.metadata().unwrap();
            if meta.is_dir() {
                directories.push(entry.path());
            } else if entry.file_name().to_string_lossy().ends_with(ending) {
                found.push((meta.len(), entry.path()));
            }
        }
    }

    found.into_iter().max().map(|(_, path)| path)
}

/// Returns the dbid and the data directory of a replica.
fn dbid_and_dir(replica: &Value) -> (u16, PathBuf) {
    let dbid = replica["dbid"].as_u64().unwrap();
    (u16::try_from(dbid).unwrap(), replica["datadir"].as_str().unwrap().into())
}

/// Writes until the primary has recycled log that the replica in this directory lacks.
fn write_past_retained_log(cluster: &mut Hosts, dir: &Path) {
    let segments = |dir: &Path| {
        let names = std::fs::read_dir(dir.join("wal")).unwrap().flatten();
        let names = names.map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.filter(|name| name.ends_with(".seg")).collect::<Vec<_>>()
    };

    let (_, primary) = dbid_and_dir(&cluster.replica(0, "primary"));
    let last = segments(dir).into_iter().max().unwrap();
    eventually("the primary has recycled the missing log", || {
        cluster.write(10_000);
        segments(&primary).into_iter().min().is_some_and(|first| first > last)
    });
}

fn inject(fault: Fault, dir: &Path) {
    match fault {
        Fault::Stopped | Fault::FellBehind => {}
        Fault::CorruptLog => flip_bit_at(&dir.join("wal/0000000000000000.seg"), 20 * 4096 + 150),
        Fault::CorruptStore => {
            // Corrupts the middle of the largest file, which is a table if there is one.
            let path = largest(&dir.join("store"), "").expect("a file of the store");
            let len = path.metadata().unwrap().len();
            flip_bit_at(&path, len / 2);
        }
        Fault::Wiped => std::fs::remove_dir_all(dir).unwrap(),
    }
}

/// Recovers a replica, after killing the command and the replica's process `kills` times. Returns
/// what the command reported.
fn recover_with_kills(cluster: &Hosts, dbid: u16, kills: u64) -> Value {
    for kill in 0..kills {
        // Between 0 and 1 second, in steps that do not repeat.
        let after = format!("0.{:03}", (kill * 137 + 11) % 1000);
        cluster.shell(&format!("timeout -s KILL {after} outrigger recover -a --json"));
        cluster.kill_if_running(dbid);
    }

    let output = cluster.ask_until_ok("recover -a --json");
    cluster.wait_in_sync();
    last_report(&output)
}

fn last_report(output: &str) -> Value {
    serde_json::from_str(output.lines().last().unwrap()).unwrap()
}

fn recovers_from_every_fault(kills: u64) {
    let mut cluster = Hosts::cluster(2, 2, PATIENT);
    for setting in FRUGAL {
        cluster.ask(&format!("config --set {setting}")).ok();
    }

    cluster.ask("stop -a").ok();
    cluster.ask("start --cluster cluster.toml").ok();
    cluster.wait_in_sync();
    cluster.write(3_000);

    let (dbid, dir) = dbid_and_dir(&cluster.replica(0, "mirror"));
    for fault in
        [Fault::Stopped, Fault::CorruptLog, Fault::CorruptStore, Fault::FellBehind, Fault::Wiped]
    {
        cluster.kill(dbid);
        cluster.wait_for_state("-e", "Downed Segments");
        cluster.write(200);
        cluster.wait_dropped(dbid);
        if matches!(fault, Fault::FellBehind) {
            write_past_retained_log(&mut cluster, &dir);
        }

        inject(fault, &dir);
        let found = recover_with_kills(&cluster, dbid, kills);
        println!("{fault:?}: {}", found["recovered"]);

        let least = match fault {
            // All rows, or those of the unreadable ranges.
            Fault::Wiped | Fault::CorruptStore if kills == 0 => 100_000,
            // Data that was fetched before a kill is not fetched again, and that may have been
            // everything.
            _ => 0,
        };

        assert!(found["recovered"][0]["type"].is_string(), "{fault:?}");
        assert!(found["recovered"][0]["moved_bytes"].as_u64() > Some(least), "{fault:?}");
        cluster.assert_all_rows();
        let compared = cluster.ask("compare --json");
        assert_eq!(compared.code, Some(0), "{fault:?}: {}{}", compared.out, compared.err);
    }

    // An old primary whose mirror took over.
    let (dbid, _) = dbid_and_dir(&cluster.replica(0, "primary"));
    cluster.kill(dbid);
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(200);

    let found = recover_switched_with_kills(&cluster, dbid, kills);
    println!("deposed primary: {}", found["recovered"]);
    cluster.assert_all_rows();
    assert_eq!(cluster.ask("compare").code, Some(0));
}

/// Like [`recover_with_kills`], for a pair whose roles stay switched.
fn recover_switched_with_kills(cluster: &Hosts, dbid: u16, kills: u64) -> Value {
    for kill in 0..kills {
        let after = format!("0.{:03}", (kill * 171 + 7) % 1000);
        cluster.shell(&format!("timeout -s KILL {after} outrigger recover -a --json"));
        cluster.kill_if_running(dbid);
    }

    eventually("the old primary is back in sync", || {
        let result = cluster.ask("recover -a --json");
        if result.code == Some(0) && cluster.in_sync(0) == 2 {
            Some(last_report(&result.out))
        } else {
            None
        }
    })
}

#[test]
#[ignore = "slow"]
fn recovery_reports_its_type_and_bytes() {
    recovers_from_every_fault(0);
}

#[test]
#[ignore = "slow"]
fn recovery_survives_an_interruption() {
    recovers_from_every_fault(1);
}

#[test]
#[ignore = "soak: takes minutes"]
fn recovery_survives_ten_interruptions() {
    recovers_from_every_fault(10);
}

#[test]
#[ignore = "slow"]
fn a_primary_with_a_corrupt_store_is_reported_and_switches_over_once_its_mirror_is_back() {
    let mut cluster = Hosts::cluster(2, 2, PATIENT);
    cluster.write(10_000);
    let (corrupt, dir) = dbid_and_dir(&cluster.replica(0, "primary"));
    let (sound, _) = dbid_and_dir(&cluster.replica(0, "mirror"));

    // The agent restarts a mirror that is still in sync, which may be in time to keep it there.
    eventually("the mirror is out of sync", || {
        cluster.kill_if_running(sound);
        cluster.in_sync(0) == 1
    });
    cluster.write(100);

    cluster.ask("stop -a").ok();
    inject(Fault::CorruptStore, &dir);
    let table = largest(&dir.join("store"), "").unwrap();
    let corrupt_bytes = std::fs::read(&table).ok();
    cluster.ask("start --cluster cluster.toml");
    let finding = format!("the store of dbid {corrupt} cannot verify its files");
    eventually("the corruption is reported", || cluster.ask("state -e").out.contains(&finding));

    cluster.ask("recover -a");
    eventually("the mirror has taken over", || {
        dbid_and_dir(&cluster.replica(0, "primary")).0 == sound
    });

    // The old primary may exit before the first recovery has ended, or after it.
    eventually("the corrupt table is replaced", || {
        cluster.ask("recover -a");
        std::fs::read(&table).ok() != corrupt_bytes
    });
    cluster.ask_until_ok("recover -a");
    cluster.ask_until_ok("recover -r -a");
    cluster.wait_in_sync();
    cluster.ask("compare").ok();
}

//! The demo as a new user runs it: it proves that no row is lost, and cleans up however it exits.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use outrigger_testkit::{Process, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::{BINARY, run};

/// A small cluster, which also starts quickly on a busy machine.
const SMALL: [&str; 4] = ["--hosts", "3", "--segments-per-host", "1"];

/// Starts a demo in a new directory, two levels below an existing one.
fn demo(home: &Path, options: &[&str]) -> (Process, PathBuf) {
    let dir = home.join("new/demo");
    let mut command = Command::new(BINARY);
    command.args(["demo", "--dir"]).arg(&dir).args(options).env("TMPDIR", home);
    (Process::capture(&mut command).unwrap(), dir)
}

/// Returns the processes of the demo in this directory: the demo itself, agents and instances.
fn processes(dir: &Path) -> Vec<u32> {
    let all = fs::read_dir("/proc").unwrap().flatten();
    let ids = all.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let below = dir.display().to_string();
    let ours = |id: &u32| {
        fs::read_link(format!("/proc/{id}/exe")).is_ok_and(|exe| exe == Path::new(BINARY))
            && fs::read_to_string(format!("/proc/{id}/cmdline"))
                .is_ok_and(|arguments| arguments.contains(&below))
    };
    ids.filter(ours).collect()
}

/// Interrupts a demo with at least this many processes, and checks that neither they nor its
/// directory remain.
fn assert_interrupt_cleans_up(demo: Process, dir: &Path, at_least: usize) {
    // One count may miss a process, because its command line is empty during `exec`.
    eventually("the demo has started its processes", || processes(dir).len() > at_least);
    demo.signal(Signal::INT);

    let result = demo.finish();
    assert_eq!(result.code, Some(130), "{}{}", result.out, result.err);
    assert!(result.err.contains("everything was stopped and cleared away"), "{}", result.err);
    assert_eq!(processes(dir), [0_u32; 0]);
    assert!(!dir.parent().unwrap().exists(), "the directories that it made are gone");
}

/// Runs a small demo to its end, and returns its report.
fn run_demo(options: &[&str]) -> Value {
    run_disturbed_demo(options, |_| {})
}

/// Runs a small demo, and meanwhile a function that gets the demo's directory.
fn run_disturbed_demo(options: &[&str], disturb: impl FnOnce(&Path)) -> Value {
    let home = tempfile::tempdir().unwrap();
    let (demo, dir) = demo(home.path(), &[&SMALL[..], &["--json"], options].concat());
    disturb(&dir);

    let result = demo.finish();
    assert_eq!(result.code, Some(0), "{}{}", result.out, result.err);
    assert_eq!(processes(&dir), [0_u32; 0]);
    assert!(!dir.parent().unwrap().exists(), "the directories that it made are gone");

    let report: Value = serde_json::from_str(result.out.lines().last().unwrap()).unwrap();
    assert_eq!((number(&report, "rows_lost"), &report["logs_identical"]), (0, &true.into()));
    assert!(number(&report, "rows_acked") > number(&report, "acked_before_kill"), "{report}");
    report
}

fn number(report: &Value, name: &str) -> u64 {
    report[name].as_u64().unwrap_or_else(|| panic!("{name}: {report}"))
}

/// Checks that the lost replicas recovered incrementally, and that clients only had to wait.
fn assert_recovered(report: &Value) {
    assert_eq!(
        (number(report, "requests_failed"), number(report, "out_of_role")),
        (0, 0),
        "{report}"
    );
    assert_eq!(report["recover_mode"], "incremental", "{report}");

    let missed = number(report, "missed_bytes");
    assert!(missed >= 1 << 20, "{report}");
    assert!(number(report, "recover_bytes") <= missed + missed / 100 + (64 << 10), "{report}");
    assert!(report["detect_ms"].is_u64() && report["failover_ms"].is_u64(), "{report}");
}

#[test]
#[ignore = "slow"]
fn ctrl_c_during_startup_cleans_up() {
    let home = tempfile::tempdir().unwrap();
    let (demo, dir) = demo(home.path(), &[]);
    assert_interrupt_cleans_up(demo, &dir, 1);
}

#[test]
#[ignore = "slow"]
fn ctrl_c_during_a_failover_cleans_up() {
    let home = tempfile::tempdir().unwrap();
    let (mut demo, dir) = demo(home.path(), &SMALL);
    demo.read_until("is killed");
    assert_interrupt_cleans_up(demo, &dir, 7);
}

#[test]
#[ignore = "slow"]
fn a_demo_that_is_killed_takes_its_processes_with_it() {
    let home = tempfile::tempdir().unwrap();
    let (mut demo, dir) = demo(home.path(), &SMALL);
    demo.read_until("instances run below");
    drop(demo);
    eventually("all processes of the demo have exited", || processes(&dir).is_empty());
}

#[test]
#[ignore = "slow"]
fn keep_leaves_the_files_and_says_where() {
    let home = tempfile::tempdir().unwrap();
    let (mut demo, dir) = demo(home.path(), &[&SMALL[..], &["--keep"]].concat());
    demo.read_until("instances run below");
    demo.signal(Signal::INT);

    let result = demo.finish();
    assert_eq!(result.code, Some(130));
    assert!(result.err.contains(&format!("kept in {}", dir.display())), "{}", result.err);
    assert!(dir.join("h1/coordinator").is_dir());
    assert_eq!(processes(&dir), [0_u32; 0]);
}

#[test]
fn invalid_options_are_refused_before_anything_is_created() {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name).display().to_string();
    fs::write(home.path().join("file"), "id,name\na,1\n").unwrap();
    fs::create_dir(home.path().join("full")).unwrap();
    fs::write(home.path().join("full/mine"), "x").unwrap();

    let demo = |arguments: &[&str]| run(&[&["demo"], arguments].concat()).error(2);
    let error = demo(&["--dir", &path("file/below")]);
    assert!(error.contains("file/below") && error.contains("cannot be made"), "{error}");

    let error = demo(&["--dir", &path("full")]);
    assert!(error.contains("is not empty"), "{error}");
    assert_eq!(fs::read(home.path().join("full/mine")).unwrap(), b"x");

    let new = path("new");
    let error = demo(&["--dir", &new, "--input", &path("none.csv"), "--key", "id"]);
    assert!(error.contains("none.csv"), "{error}");

    let error = demo(&["--dir", &new, "--input", &path("file"), "--key", "nope"]);
    assert!(error.contains("no column \"nope\""), "{error}");
    for (arguments, reason) in [
        (&["--kill", "host", "--hosts", "2"][..], "--hosts 3"),
        (&["--kill", "coordinator", "--hosts", "2"], "no majority"),
        (&["--kill", "mirror", "--mirroring", "none"], "--mirroring none"),
        (&["--mirroring", "spread", "--hosts", "2"], "spread"),
    ] {
        let error = demo(&[&["--dir", &new], arguments].concat());
        assert!(error.contains(reason), "{error}");
    }
    assert!(!home.path().join("new").exists());
}

#[test]
#[ignore = "slow"]
fn a_lost_host_loses_no_row_and_the_kept_logs_verify() {
    let home = tempfile::tempdir().unwrap();
    let (mut demo, dir) = demo(home.path(), &[&SMALL[..], &["--json", "--keep"]].concat());

    // It stays up until it is interrupted.
    let line = demo.next_line().unwrap();
    let report: Value = serde_json::from_str(&line).unwrap();
    assert_eq!((&report["kill"], &report["mirroring"]), (&"host".into(), &"group".into()));
    assert_eq!(number(&report, "rows_lost"), 0, "{report}");
    assert_recovered(&report);

    let acks = fs::read_to_string(dir.join("acks.jsonl")).unwrap();
    assert_eq!(acks.lines().count() as u64, number(&report, "rows_acked"));
    let coordinator = report["coordinator"].as_str().unwrap();
    let ack: Value = serde_json::from_str(acks.lines().last().unwrap()).unwrap();
    let key = ack["key"].as_str().unwrap();
    let tls = report["tls"].as_str().unwrap();
    run(&["kv", "get", key, "--coordinator", coordinator, "--tls", tls]).ok();

    let refused = run(&["kv", "get", key, "--coordinator", coordinator]).error(2);
    assert!(refused.contains("certificate"), "{refused}");
    demo.signal(Signal::INT);

    let result = demo.finish();
    assert_eq!(result.code, Some(0), "{}{}", result.out, result.err);
    assert_eq!(processes(&dir), [0_u32; 0]);

    let replicas = [("h1", "primaries", 0), ("h2", "mirrors", 0), ("h3", "primaries", 2)];
    for (host, kind, shard) in replicas {
        let replica = dir.join(host).join(kind).join(format!("gpseg{shard}"));
        run(&["wal", "verify", &replica.display().to_string()]).ok();
    }
}

#[test]
#[ignore = "slow"]
fn a_lost_primary_loses_no_row_with_spread_mirrors() {
    let report = run_demo(&["--kill", "primary", "--mirroring", "spread"]);
    assert_recovered(&report);
    assert!(report["rebalance_pause_ms"].is_u64(), "{report}");
}

#[test]
#[ignore = "slow"]
fn the_story_fits_on_a_screen_and_warns_of_nothing() {
    let home = tempfile::tempdir().unwrap();
    let result = demo(home.path(), &[]).0.finish();
    assert_eq!((result.code, &*result.err), (Some(0), ""), "{}", result.out);
    assert!(result.out.lines().count() <= 35, "{}", result.out);
    assert!(result.out.contains("commits per second"), "{}", result.out);
    assert!(result.out.ends_with("No acknowledged row was lost."), "{}", result.out);
}

#[test]
#[ignore = "slow"]
fn a_disaster_is_undone_from_the_archive() {
    let home = tempfile::tempdir().unwrap();
    let (demo, _) = demo(home.path(), &[&SMALL[..], &["--disaster", "--json"]].concat());
    let report = demo.finish().json().remove(0);
    assert_eq!((&report["ok"], number(&report, "rows_lost")), (&true.into(), 0), "{report}");
}

#[test]
#[ignore = "slow"]
fn a_lost_mirror_loses_no_row() {
    assert_recovered(&run_demo(&["--kill", "mirror"]));
}

#[test]
#[ignore = "slow"]
fn a_lost_coordinator_is_replaced_by_its_standby_and_comes_back_as_one() {
    let report = run_demo(&["--kill", "coordinator"]);
    assert_eq!(number(&report, "requests_failed"), 0, "{report}");
    assert!(report["failover_ms"].is_u64(), "{report}");
}

/// The demo once waited in vain for a mirror that a busy machine had delayed.
#[test]
#[ignore = "slow"]
fn a_lost_standby_blocks_nothing_and_returns_like_a_mirror_that_fails_meanwhile() {
    let report = run_disturbed_demo(&["--kill", "standby"], |dir| {
        eventually("the load has begun", || dir.join("acks.jsonl").exists());
        let text = fs::read_to_string(dir.join("h3/agent/instances/6.pid")).unwrap();
        let mirror = Pid::from_raw(text.split(' ').next().unwrap().parse().unwrap()).unwrap();
        kill_process(mirror, Signal::KILL).unwrap();
    });
    assert_eq!(number(&report, "requests_failed"), 0, "{report}");
}

#[test]
#[ignore = "slow"]
fn without_mirrors_the_cluster_shuts_down_and_starts_only_with_all_data() {
    let report = run_demo(&["--mirroring", "none"]);
    let reason = report["start_refused"].as_str().unwrap();
    assert!(reason.contains("not enough valid instances"), "{report}");
    assert!(report["detect_ms"].is_u64(), "{report}");
}

#[test]
#[ignore = "slow"]
fn every_input_row_is_loaded_despite_the_kill() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("rows.csv");
    let rows = (0..900).map(|row| format!("k{},v{row}\n", row % 890));
    fs::write(&file, std::iter::once("id,v\n".to_owned()).chain(rows).collect::<String>()).unwrap();

    let file = file.display().to_string();
    let options = ["--input", &file, "--key", "id", "--kill", "primary", "--json"];
    let (demo, _) = demo(home.path(), &[&SMALL[..], &options].concat());
    let result = demo.finish();
    assert_eq!(result.code, Some(0), "{}{}", result.out, result.err);

    let report: Value = serde_json::from_str(result.out.lines().last().unwrap()).unwrap();
    assert!(number(&report, "rows_acked") > 900, "{report}");
}

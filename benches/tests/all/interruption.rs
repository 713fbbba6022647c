//! Ctrl-C during a benchmark removes its files and processes, and the exit code says so.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use outrigger_testkit::{Process, eventually, run};
use rustix::process::Signal;

const BINARY: &str = env!("CARGO_BIN_EXE_outrigger-bench");

/// Interrupts a benchmark once it is running, judged by its temporary directory.
fn assert_interruptible(arguments: &str, mut is_running: impl FnMut(&Path) -> bool) {
    let dir = tempfile::tempdir().unwrap();
    let scratch = || Some(std::fs::read_dir(&dir).ok()?.next()?.ok()?.path());
    let mut command = Command::new(BINARY);
    command.args(arguments.split(' ')).arg("--dir").arg(dir.path());
    let bench = Process::capture(&mut command).unwrap();
    eventually("the benchmark is running", || {
        scratch().is_some_and(|scratch| is_running(&scratch))
    });
    let children =
        std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", bench.pid().as_raw_pid()));

    bench.signal(Signal::INT);
    let result = bench.finish();
    assert_eq!(result.code, Some(130), "{arguments}: {}", result.err);
    assert!(result.err.contains("interrupted; "), "{arguments}: {}", result.err);
    assert_eq!(scratch(), None, "{arguments}");
    let children = children.unwrap_or_default();
    eventually("the children of the benchmark have exited", || {
        children.split_whitespace().all(|id| !Path::new("/proc").join(id).exists())
    });
}

#[test]
#[ignore = "slow"]
fn an_interrupted_bench_leaves_neither_files_nor_processes() {
    assert_interruptible("append --suite --rounds 1000", |scratch| scratch.join("wal").exists());
    assert_interruptible("stream --loopback --seconds 600", |scratch| {
        scratch.join("primary").exists()
    });
    assert_interruptible("calm", |scratch| scratch.join("h1/coordinator").exists());
}

#[test]
#[ignore = "slow"]
fn a_benchmark_can_be_interrupted_while_its_peer_is_silent() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut silent = None;
    assert_interruptible(&format!("stream --connect {}", listener.local_addr().unwrap()), |_| {
        silent = listener.accept().ok();
        silent.is_some()
    });
}

#[test]
fn no_command_of_the_server_hides_a_benchmark() {
    let help = run(Command::new(BINARY).args(["group", "--help"])).ok();
    assert!(help.contains("--rounds"));
}

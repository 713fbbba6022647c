//! Ctrl-C during a benchmark removes its files and processes, and the exit code says so.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may panic")]

#[path = "../../crates/server/tests/support/mod.rs"]
mod support;

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use support::{begin, wait_until};

/// Returns the temporary directory of a benchmark in `dir`.
fn scratch(dir: &Path) -> Option<PathBuf> {
    std::fs::read_dir(dir).ok()?.next()?.ok().map(|entry| entry.path())
}

#[test]
fn an_interrupted_bench_leaves_neither_files_nor_processes() {
    for (what, made) in [("append", "wal"), ("commit", "mirror"), ("stream --loopback", "primary")]
    {
        // The benchmark is running once it has a log.
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("bench");
        let path = dir.display().to_string();
        let mut arguments = Vec::new();
        arguments.extend(what.split(' '));
        arguments.extend(["--dir", &path, "--seconds", "600"]);
        let bench = begin(&arguments, home.path());
        wait_until(|| scratch(&dir).is_some_and(|scratch| scratch.join(made).exists()));
        let children = bench.children();
        bench.interrupt();
        let ran = bench.end();
        assert_eq!(ran.code, Some(130), "{what}: {}{}", ran.out, ran.err);
        assert!(ran.err.contains("interrupted; "), "{what}: {}", ran.err);
        assert!(scratch(&dir).is_none(), "{what}: its folder is still there");
        wait_until(|| children.iter().all(|id| !Path::new(&format!("/proc/{id}")).exists()));
    }
}

#[test]
fn a_benchmark_can_be_interrupted_while_its_peer_is_silent() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("bench");
    let path = dir.display().to_string();
    let bench = begin(&["stream", "--connect", &address, "--dir", &path], home.path());
    let mut silent = None;
    wait_until(|| {
        silent = listener.accept().ok();
        silent.is_some()
    });
    bench.interrupt();
    let ran = bench.end();
    assert_eq!(ran.code, Some(130), "{}{}", ran.out, ran.err);
    assert!(scratch(&dir).is_none(), "its folder is still there");
    drop(silent);
}

#[test]
fn no_command_of_the_server_hides_a_benchmark() {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_outrigger-bench"));
    let help = command.args(["group", "--help"]).output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&help).contains("--rounds"));
}

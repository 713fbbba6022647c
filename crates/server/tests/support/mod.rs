//! Runs the `outrigger` binary: commands that exit by themselves, and processes that are killed
//! with the test.
#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stderr,
    reason = "each test file includes this module and uses a part of it; a test may panic"
)]

pub(crate) mod hosts;
pub(crate) mod runbook;

use std::fs::File;
use std::io::{BufRead, BufReader, Lines, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::{Duration, Instant};

use outrigger_testkit::{AGENT_PORT, Process, signal, write_cluster_file};
use rustix::process::{Pid, Signal};
use serde_json::Value;

pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_outrigger");
/// Time limit of everything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Shortest time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct CommandResult {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandResult {
    pub(crate) fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{}{}", self.out, self.err);
        self.out
    }

    /// Returns the output, with one JSON value per line.
    pub(crate) fn json(self) -> Vec<Value> {
        self.ok().lines().map(|line| serde_json::from_str(line).expect(line)).collect()
    }

    /// Returns the single line of the error message.
    pub(crate) fn error(self, code: i32) -> String {
        assert_eq!(self.code, Some(code), "{}{}", self.out, self.err);
        // Log lines go to standard error too; they begin with the time.
        let messages =
            self.err.lines().filter(|line| !line.starts_with(|c: char| c.is_ascii_digit()));
        let messages: Vec<_> = messages.collect();
        assert!(messages.len() == 1 && messages[0].starts_with("error: "), "{}", self.err);
        messages[0].to_owned()
    }
}

pub(crate) fn run(arguments: &[&str]) -> CommandResult {
    let mut command = Command::new(BINARY);
    // No context is read or saved.
    command.args(arguments).env("XDG_CONFIG_HOME", "/dev/null");
    run_command(command)
}

/// Runs this command without a terminal.
pub(crate) fn run_command(mut command: Command) -> CommandResult {
    let output = command.stdin(Stdio::null()).output();
    let Output { status, stdout, stderr } = output.expect("the binary runs");
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
    CommandResult { code: status.code(), out: text(stdout), err: text(stderr) }
}

/// A running command; killed when dropped.
pub(crate) struct Running {
    child: Child,
    /// The lines of its standard output.
    pub(crate) lines: Lines<BufReader<ChildStdout>>,
}

/// Starts a command with this directory for temporary files.
pub(crate) fn begin(arguments: &[&str], temporary: &Path) -> Running {
    let mut command = Command::new(BINARY);
    command.args(arguments).env("TMPDIR", temporary);
    begin_command(command)
}

fn begin_command(mut command: Command) -> Running {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
    Running { child, lines }
}

impl Running {
    /// Reads the output up to a line that contains this text.
    pub(crate) fn wait_for(&mut self, what: &str) {
        let found = self.lines.by_ref().map_while(Result::ok).find(|line| line.contains(what));
        assert!(found.is_some(), "it exited without saying {what:?}");
    }

    /// Sends SIGINT, like Ctrl-C.
    pub(crate) fn interrupt(&self) {
        signal(&[Pid::from_child(&self.child)], Signal::INT);
    }

    /// Waits for its end.
    pub(crate) fn end(mut self) -> CommandResult {
        let out: Vec<String> = self.lines.by_ref().map_while(Result::ok).collect();
        let mut err = String::new();
        self.child.stderr.take().expect("piped").read_to_string(&mut err).expect("UTF-8");
        CommandResult { code: self.child.wait().expect("ends").code(), out: out.join("\n"), err }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Starts an agent from this executable. Its log lies beside its file.
pub(crate) fn agent(program: impl AsRef<Path>, config: &Path) -> Process {
    let mut command = Command::new(program.as_ref());
    command.args(["agent", "--config"]).arg(config);
    Process::start(command, &config.with_extension("log")).unwrap()
}

/// Starts the agent of host `h1`, `h2` and so on at this address.
pub(crate) fn start_agent(home: &Path, host: u8, address: &str) -> Process {
    let file = home.join(format!("agent{host}.toml"));
    let data_dir = home.join(format!("h{host}/agent"));
    let text = format!("data_dir = {data_dir:?}\nlisten = \"{address}:{AGENT_PORT}\"\n");
    std::fs::write(&file, text).expect("writable");
    agent(BINARY, &file)
}

/// Writes the file of a cluster with one primary on each of these hosts, and returns its path.
pub(crate) fn cluster_file(home: &Path, hosts: &[Vec<String>], standby: Option<&str>) -> String {
    // The tests count epochs and failed replicas, so a busy machine must cause no failover.
    let keys = "name = \"test\"\nsegments_per_host = 1\nsegment_bytes = 8388608\n\
                fts_probe_timeout = \"10s\"";
    write_cluster_file(home, hosts, standby, keys).expect("writable").display().to_string()
}

/// Waits until the condition holds.
#[track_caller]
pub(crate) fn wait_until(mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "it does not come to hold");
        // Most checks start a process, so frequent ones would take the processors from the
        // processes that this waits for.
        std::thread::sleep((began.elapsed() / 8).clamp(POLL_INTERVAL, 20 * POLL_INTERVAL));
    }
}

/// Flips a bit in the payload of a block, far below the durable LSN of the log in a data directory.
pub(crate) fn flip_bit(dir: &Path, segment: usize) {
    let path = dir.join("wal").join(format!("{segment:016x}.seg"));
    let file = File::options().read(true).write(true).open(path).unwrap();
    let (at, mut byte) = (73 * 4096 + 150, [0]);
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x08], at).unwrap();
}

/// Lists the files and directories inside `dir` that give other users any permission.
pub(crate) fn open_to_others(dir: &Path) -> String {
    let mut find = Command::new("find");
    find.arg(dir).args(["-mindepth", "1", "-perm", "/077", "-printf", "%m %p\\n"]);
    // Its exit code is 1 if a temporary file vanishes meanwhile.
    run_command(find).out
}

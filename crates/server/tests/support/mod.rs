//! Runs the `outrigger` binary: commands that exit by themselves, and agents.
#![allow(dead_code, reason = "each test executable uses a part of this module")]

pub(crate) mod counter;
pub(crate) mod hosts;
pub(crate) mod runbook;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use outrigger_testkit::{CommandResult, Process};

pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_outrigger");

/// Returns the executable that the hosts of a test run. The soak substitutes one with other features.
fn program() -> PathBuf {
    std::env::var_os("OUTRIGGER_PROGRAM").map_or_else(|| BINARY.into(), PathBuf::from)
}

/// Runs an `outrigger` command that neither reads nor saves a context.
pub(crate) fn run(arguments: &[&str]) -> CommandResult {
    outrigger_testkit::run(Command::new(BINARY).args(arguments).env("XDG_CONFIG_HOME", "/dev/null"))
}

/// Starts an agent from this executable. Its log lies beside its configuration file.
pub(crate) fn agent(program: impl AsRef<Path>, config: &Path) -> Process {
    let mut command = Command::new(program.as_ref());
    command.args(["agent", "--config"]).arg(config);
    Process::start(command, &config.with_extension("log")).unwrap()
}

/// Flips a bit in the payload of a block, far below the durable LSN of the log in a data directory.
pub(crate) fn flip_bit(dir: &Path, segment: usize) {
    flip_bit_at(&dir.join(format!("wal/{segment:016x}.seg")), 73 * 4096 + 150);
}

pub(crate) fn flip_bit_at(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 0x08], offset).unwrap();
}

/// Lists the files and directories inside `dir` that give other users any permission.
pub(crate) fn open_to_others(dir: &Path) -> String {
    let mut find = Command::new("find");
    find.arg(dir).args(["-mindepth", "1", "-perm", "/077", "-printf", "%m %p\\n"]);
    // The exit code is ignored, because it is 1 if a temporary file vanishes meanwhile.
    outrigger_testkit::run(&mut find).out
}

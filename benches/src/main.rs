//! The binary `outrigger-bench`: benchmarks next to the bare machine, and fault-injection runs.
//!
//! It starts the server's processes from itself, so that a run always measures its own build.
// One file needs unsafe code: the raw measurements use the kernel's submission ring.
#![deny(unsafe_code)]

mod arguments;
mod suites;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    // Both programs have a command `group`.
    let command = std::env::args_os().nth(1).unwrap_or_default();
    let is_own = arguments::Arguments::command().find_subcommand(command).is_some();
    if !is_own && outrigger_server::is_server_command() {
        return outrigger_server::main();
    }
    outrigger_server::report(arguments::Arguments::parse().run())
}

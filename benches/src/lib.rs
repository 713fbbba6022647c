//! Benchmarks next to the bare machine, and fault-injection runs.
//!
//! `append`, `stream` and `engine` need only the library, so that they build quickly on a host
//! whose disks and network cards are to be measured. The feature `cluster` adds the rest. With it,
//! this program also accepts the server's commands and starts clusters of itself, so that a run
//! always measures its own build.
// Two files need unsafe code, for the kernel's submission ring and for its filter of system calls.
#![deny(unsafe_code)]

mod arguments;
mod output;
mod signals;
mod suites;

use std::process::ExitCode;

use clap::Parser;

use crate::arguments::Bench;
use crate::output::{Verdict, print_error};
use crate::signals::Interrupted;

/// Runs the command line.
pub fn main() -> ExitCode {
    // Both programs have a command `group`, and ours comes first.
    #[cfg(feature = "cluster")]
    if !arguments::is_benchmark_command() && outrigger_server::is_server_command() {
        return outrigger_server::main();
    }

    match Bench::parse().run() {
        Ok(Verdict::Good) => ExitCode::SUCCESS,
        #[cfg(feature = "cluster")]
        Ok(Verdict::Wrong) => ExitCode::FAILURE,
        Err(error) => {
            print_error(format_args!("error: {error}"));
            if error.is::<Interrupted>() { ExitCode::from(130) } else { ExitCode::FAILURE }
        }
    }
}

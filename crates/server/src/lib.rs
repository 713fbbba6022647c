//! The server of the key-value store: the administrator's commands, the processes of a cluster, and
//! the demo.
//!
//! The binary `outrigger` consists of [`main`]. The library exists for `outrigger-bench`, which
//! starts clusters of its own executable.
#![forbid(unsafe_code)]

mod advice;
mod cli;
mod colour;
mod demo;
mod error;
mod gateway;
mod host_names;
mod http;
mod inspect;
mod launcher;
mod load;
mod output;
mod output_file;
mod repeat_limit;
mod scratch;
mod systemd;
mod wait_progress;
mod wrap;

use std::process::ExitCode;

use clap::FromArgMatches;
use mimalloc::MiMalloc;

pub use cli::{ClusterOptions, parse_seconds};
pub use error::{Error, Verdict};
pub use output::{announce, log_to_stderr, print_error, print_json, print_line};

/// The allocator of the server's processes. Replaying a log spends half its time on allocation.
/// With this allocator the store applies rows 1.4 times as fast.
pub type Allocator = MiMalloc;

/// Runs the command line.
pub fn main() -> ExitCode {
    // Process 1 of a container gets no signal that it does not handle, and must reap all orphans. So
    // it only does that, and runs the command as its child. The runtime decides when to kill both.
    if let Err(cause) = pid1::Pid1Settings::new().timeout(std::time::Duration::MAX).launch() {
        return report(Err(Error::system("cannot run as process 1", cause, "use an init")));
    }

    // `parse` would add the usage to the error of a certificate that cannot be loaded.
    let arguments = cli::Arguments::from_arg_matches(&cli::command().get_matches());
    report(cli::run(arguments.unwrap_or_else(|error| error.exit())))
}

/// Returns whether the command line is one of the server's. Agents, launchers and benchmarks start
/// their own executable, so every executable that uses them accepts these commands.
#[must_use]
pub fn is_server_command() -> bool {
    let command = std::env::args_os().nth(1).unwrap_or_default();
    cli::command().find_subcommand(command).is_some()
}

/// Prints the error of a command, if there is one, and returns the exit code.
pub fn report(result: Result<Verdict, Error>) -> ExitCode {
    output::finish_log();
    match result {
        Ok(verdict) => verdict.exit_code(),
        Err(error) => {
            if let Error::Library(error) = &error
                && let Some(report) = outrigger_cluster::internals::requested_exit_report(error)
            {
                // The report is only for the agent, so it does not matter if that has exited.
                drop(print_json(&report));
            }

            if let Some(text) = error.message() {
                print_error_message(&text);
            }
            error.exit_code()
        }
    }
}

fn print_error_message(text: &str) {
    // The label is coloured after the wrapping, so that its escape codes do not count as width.
    let label = colour::Colours::of_stderr().paint(colour::BAD, "error:");
    let width = wrap::terminal_width(&std::io::stderr());
    let text = wrap::wrap(&format!("error: {}", advice::complete(text)), 0, width);

    let priority = systemd::LogReader::of_stderr().prefix(tracing::Level::ERROR);
    print_error(format_args!("{priority}{}", text.replacen("error:", &label, 1)));
}

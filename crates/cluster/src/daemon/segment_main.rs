//! The `main` of a segment's process, for the key-value server and for an embedder's program alike.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrigger_node::Error;
use outrigger_node::internals::{OpenStore, RebuildOptions, RebuildProgress};
use outrigger_replica::StoreError;
use serde::Serialize;

use super::arguments::{ProgressStyle, RebuildArgs, SegmentCommand};
use super::exit_report::is_child_of_agent;
use super::instance::run_instance;
use super::rebuild::run_rebuild;
use super::signals::Stop;
use crate::config::InstanceConfig;
use crate::service::application::Application;

/// What differs between the programs that run segments.
pub trait InstanceProgram {
    /// The program's own errors.
    type Error: From<Error>;

    /// Reads the file of the instance, and checks that this program may open its data.
    fn read_config(&self, file: &Path) -> Result<InstanceConfig, Self::Error>;

    /// Runs before the instance or its rebuild touches anything.
    fn prepare(&self, _: &SegmentCommand, _: &InstanceConfig) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Opens the store in `dir` for serving.
    fn open(&self, dir: &Path, config: &InstanceConfig) -> Result<Application, StoreError>;

    /// Returns how a rebuild opens the store.
    fn store_opener(&self, config: &InstanceConfig) -> OpenStore;

    /// Carries out the task of a restore, which is in this file.
    fn restore(&self, task: &Path) -> Result<(), Self::Error>;

    /// Returns how long the source of a rebuild may refuse or be unreachable.
    fn source_timeout(&self) -> Duration {
        Duration::from_secs(10)
    }

    /// Runs once the instance listens.
    fn on_listening(_: SocketAddr) {}
}

/// Runs a command until it has finished, or a signal stops it.
///
/// # Errors
/// The process could not start, or it failed.
pub fn run_segment<P: InstanceProgram>(
    command: &SegmentCommand,
    program: &P,
) -> Result<Stop, P::Error> {
    let process = command.process();
    let begin = || {
        let config = program.read_config(&process.config)?;
        process.tie_to_parent()?;
        program.prepare(command, &config)?;
        Ok::<_, P::Error>(config)
    };

    match command {
        SegmentCommand::Instance(start) => {
            let config = begin()?;
            let open = |dir: &Path, config: &InstanceConfig| program.open(dir, config);
            Ok(run_instance(&config, &process.config, start.mode(), &open, P::on_listening)?)
        }
        SegmentCommand::Rebuild(rebuild) => {
            let config = begin()?;
            Ok(run_rebuild(&config, &rebuild_options(rebuild, &config, program))?)
        }
        SegmentCommand::Restore(_) => {
            process.tie_to_parent()?;
            program.restore(&process.config)?;
            Ok(Stop::Terminated)
        }
    }
}

fn rebuild_options(
    given: &RebuildArgs,
    config: &InstanceConfig,
    program: &impl InstanceProgram,
) -> RebuildOptions {
    let style = given.progress;
    RebuildOptions::new(given.from.clone(), program.store_opener(config))
        .with_bytes_per_second(given.max_rate)
        .with_identity(Some(config.identity))
        .with_repair(given.repair)
        .with_keep_old(given.keep_old)
        .with_keep_until_in_sync(is_child_of_agent())
        .with_source_timeout(program.source_timeout())
        .with_on_progress(Arc::new(move |progress| print_progress(style, progress)))
}

/// The progress of a rebuild, as an agent reads it.
#[derive(Serialize)]
struct ProgressLine<'a> {
    step: &'static str,
    mode: &'static str,
    done_bytes: u64,
    total_bytes: u64,
    moved_bytes: u64,
    at_lsn: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    waits_for: Option<&'a str>,
}

fn print_progress(style: ProgressStyle, progress: &RebuildProgress<'_>) {
    let &RebuildProgress { mode, done_bytes, total_bytes, moved_bytes, waits_for, .. } = progress;
    let step = progress.step.as_str();

    match style {
        ProgressStyle::None => {}
        ProgressStyle::Json => {
            let at_lsn = progress.at.0;
            print_json(&ProgressLine {
                step,
                mode,
                done_bytes,
                total_bytes,
                moved_bytes,
                at_lsn,
                waits_for,
            });
        }
        ProgressStyle::Text => {
            let waits = waits_for.map(|text| format!("; waiting: {text}")).unwrap_or_default();
            print_line(&format!(
                "{step} ({mode}): {done_bytes} of {total_bytes} bytes, {moved_bytes} moved{waits}"
            ));
        }
    }
}

/// Prints a line for the agent.
pub(super) fn print_json(value: &impl Serialize) {
    print_line(&serde_json::to_string(value).unwrap_or_default());
}

/// The work goes on if nobody reads the line.
fn print_line(line: &str) {
    drop(writeln!(io::stdout().lock(), "{line}"));
}

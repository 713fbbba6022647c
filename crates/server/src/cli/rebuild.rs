//! `outrigger rebuild`: replaces the data of a stopped instance with that of its primary.
//!
//! An agent runs this command for a full recovery, and reads the progress from its output. An
//! interrupted rebuild keeps what it has fetched, and the next one continues from there.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, ValueEnum};
use outrigger_cluster::internals::{is_child_of_agent, run_rebuild};
use outrigger_node::internals::{RebuildOptions, RebuildProgress};
use outrigger_replica::internals::layout::LOG;
use serde::Serialize;

use super::Timeouts;
use super::admin_client::{Confirm, NO_CLUSTER};
use super::page::Page;
use crate::{Error, Verdict, output};

#[derive(Debug, Args)]
pub(super) struct Rebuild {
    /// Configuration file of the instance (TOML)
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Addresses of the acting primary; the first that answers is used
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    from: Vec<String>,
    /// Limit in bytes per second, at least 32768
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(32_768..))]
    max_rate: Option<u64>,
    /// If only the log is corrupt, repair it instead of rebuilding everything
    #[arg(long)]
    repair: bool,
    /// How to show progress
    #[arg(long, value_enum, default_value_t = ProgressArg::Text)]
    progress: ProgressArg,
    /// Keep the old data in `set-aside/`
    #[arg(long)]
    keep_old: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    timeouts: Timeouts,
    /// Kill this process when its parent, which has this process id, ends
    #[arg(long, value_name = "PID", hide = true)]
    die_with: Option<u32>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ProgressArg {
    None,
    Text,
    Json,
}

impl Rebuild {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let config = super::data_owner::read_as_owner(&self.config)?;
        super::process::check_is_key_value(&config)?;
        if let Some(parent) = self.die_with {
            outrigger_cluster::internals::die_with(parent)?;
        }
        output::log_to_stderr(&config.agent.log)?;

        let dir = &config.data_dir;
        // What an agent runs was confirmed with `outrigger recover`, or chosen by `auto_rejoin`.
        if !self.keep_old && !is_child_of_agent() && dir.join(LOG).exists() {
            self.confirm_replacement(dir)?;
        }

        let json = false;
        self.confirm.dry_run.stop_for(NO_CLUSTER, &format!("rebuild {}", dir.display()), json)?;
        let options =
            RebuildOptions::new(self.from, outrigger_kv::internals::store_opener(&config))
                .with_bytes_per_second(self.max_rate)
                .with_identity(Some(config.identity))
                .with_repair(self.repair)
                .with_keep_old(self.keep_old)
                .with_keep_until_in_sync(is_child_of_agent())
                .with_source_timeout(self.timeouts.response())
                .with_on_progress(Arc::new(match self.progress {
                    ProgressArg::None => |_: &RebuildProgress<'_>| (),
                    ProgressArg::Text => print_text,
                    ProgressArg::Json => print_progress_json,
                }));

        super::process::verdict(
            run_rebuild(&config, &options)?,
            "the fetched data is kept; run the same command again to resume",
        )
    }

    fn confirm_replacement(&self, dir: &Path) -> Result<(), Error> {
        let mut plan = Page::default();
        plan.line(format!(
            "plan: replace the log and the store in {} by those of {}; commits that only this \
                 replica has are lost, unless you add --keep-old",
            dir.display(),
            self.from.join(", ")
        ));

        let is_quiet = !matches!(self.progress, ProgressArg::Text);
        self.confirm.plan_for(NO_CLUSTER, &plan, is_quiet, "Rebuild this replica?")
    }
}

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

/// Prints one JSON object per line. An agent reads these lines.
fn print_progress_json(progress: &RebuildProgress<'_>) {
    drop(output::print_json(&ProgressLine {
        step: progress.step.as_str(),
        mode: progress.mode,
        done_bytes: progress.done_bytes,
        total_bytes: progress.total_bytes,
        moved_bytes: progress.moved_bytes,
        at_lsn: progress.at.0,
        waits_for: progress.waits_for,
    }));
}

fn print_text(progress: &RebuildProgress<'_>) {
    let RebuildProgress { step, mode, done_bytes, total_bytes, moved_bytes, .. } = progress;
    let waits = progress.waits_for.map_or_else(String::new, |text| format!("; waiting: {text}"));
    drop(output::print_line(format_args!(
        "{} ({mode}): {done_bytes} of {total_bytes} bytes, {moved_bytes} moved{waits}",
        step.as_str(),
    )));
}

//! `outrigger backup configure`: starts, changes or stops the archiving of a running cluster.
//!
//! An option that is not given keeps its present value. A change that gives up history shows what
//! is lost, and asks. The command then waits until the archive can be restored.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use outrigger_archive::Location;
use outrigger_cluster::internals::{ArchiveReport, ArchiveSettings};
use outrigger_input::parse_duration;
use outrigger_node::internals::settings::parse_retention;

use super::UrlOption;
use super::history_loss;
use crate::Error;
use crate::cli::admin_client::AdminClient;
use crate::cli::confirm::Confirm;
use crate::launcher::archive;

#[derive(Debug, Args)]
pub(in crate::cli) struct Configure {
    /// file:///DIRECTORY, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX
    #[arg(long, value_name = "URL", value_parser = UrlOption)]
    archive: Option<String>,
    /// Encrypt with the key at this path on every host; it stays when the URL changes
    #[arg(long, value_name = "FILE", value_parser = super::absolute)]
    key_file: Option<PathBuf>,
    /// How often the log is uploaded [initially: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    interval: Option<Duration>,
    /// How far back any moment can be restored [initially: 14d]
    #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
    keep: Option<Duration>,
    /// Number of snapshots to keep, however old they are [initially: 2]
    #[arg(long, value_name = "N")]
    keep_snapshots: Option<usize>,
    /// How often the coordinator reads back every object [initially: 7d]
    #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
    verify_interval: Option<Duration>,
    /// Stop archiving; the archive stays as it is
    #[arg(long, conflicts_with_all = ["archive", "key_file"])]
    off: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

/// Asks the coordinator for the settings and the state of the archives.
pub(in crate::cli) async fn report(client: &AdminClient) -> Result<ArchiveReport, Error> {
    let address = &client.address.coordinator;
    let report = archive::report(&client.cluster, address, client.timeouts.response()).await?;
    Ok(report.unwrap_or_default())
}

impl Configure {
    pub(super) async fn run(self) -> Result<(), Error> {
        let client = &self.client;
        let address = &client.address.coordinator;
        let before = archive::report(&client.cluster, address, client.timeouts.response()).await?;
        let before = before.map(|report| report.settings);

        let wanted = self.apply_to(before.as_ref())?;
        archive::check_free(wanted.location.clone(), client.state().await?.cluster).await?;
        if let Some(plan) = history_loss::of_change(client, before.as_ref(), &wanted).await {
            self.confirm.plan(&plan, client, "Change the archive?").await?;
        }

        let retention = wanted.options.retention();
        let step =
            wanted.location.as_ref().map(|to| format!("archive to {}; keep {retention}", to.url));
        self.confirm.dry_run.stop(client, step).await?;
        client.execute(&wanted.replacing(before.as_ref())).await?;

        let max_wait = client.timeouts.stall();
        let mut done =
            archive::wait_restorable(&client.cluster, address, max_wait, !client.json).await?;
        if wanted.location.is_some() {
            done.push_str(&format!("; it keeps {retention}"));
        }
        client.print_done(&done)
    }

    /// Returns the settings that result from the options. `before` is `None` for a cluster that
    /// never had an archive.
    fn apply_to(&self, before: Option<&ArchiveSettings>) -> Result<ArchiveSettings, Error> {
        let ArchiveSettings { location, mut options, follow, was_shortened } =
            before.cloned().unwrap_or_default();
        let location = self.location(location)?;

        options.interval = self.interval.unwrap_or(options.interval);
        options.keep = self.keep.unwrap_or(options.keep);
        options.keep_snapshots = self.keep_snapshots.unwrap_or(options.keep_snapshots);
        options.verify_interval = self.verify_interval.unwrap_or(options.verify_interval);

        options.check()?;
        if let Some(location) = &location {
            location.check()?;
        }

        let is_shorter = before.is_some_and(|old| history_loss::is_shorter(&options, &old.options));
        Ok(ArchiveSettings {
            location,
            options,
            follow,
            was_shortened: was_shortened || is_shorter,
        })
    }

    /// Returns where to archive from now on; `None` with `--off`.
    fn location(&self, present: Option<Location>) -> Result<Option<Location>, Error> {
        if self.off {
            return Ok(None);
        }

        let (url, key_file) = present.map(|location| (location.url, location.key_file)).unzip();
        let Some(url) = self.archive.clone().or(url) else {
            let cause = "the cluster has no archive yet; give its URL".to_owned();
            return Err(Error::Option { option: "--archive", cause });
        };
        Ok(Some(Location { url, key_file: self.key_file.clone().or(key_file.flatten()) }))
    }
}

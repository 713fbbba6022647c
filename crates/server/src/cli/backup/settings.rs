//! `outrigger backup configure`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use outrigger_archive::Location;
use outrigger_cluster::internals::{ArchiveReport, ArchiveSettings};
use outrigger_node::internals::settings::parse_retention;

use super::history_loss;
use crate::Error;
use crate::cli::admin_client::{AdminClient, Confirm};
use crate::launcher::archive;

#[derive(Debug, Args)]
pub(in crate::cli) struct Configure {
    /// file:///DIRECTORY, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX
    #[arg(long, value_name = "URL")]
    archive: Option<String>,
    /// Encrypt with the key at this path on every host; it stays when the URL changes
    #[arg(long, value_name = "FILE", value_parser = super::absolute)]
    key_file: Option<PathBuf>,
    /// Pause between two uploads of log [at first: 5s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    interval: Option<Duration>,
    /// How far back any moment can be restored [at first: 14d]
    #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
    keep: Option<Duration>,
    /// Snapshots that stay, however old they are [at first: 2]
    #[arg(long, value_name = "N")]
    keep_snapshots: Option<usize>,
    /// Pause between two readings of every object by the coordinator [at first: 7d]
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

pub(in crate::cli) async fn report(client: &AdminClient) -> Result<ArchiveReport, Error> {
    let address = &client.address.coordinator;
    let report = archive::report(&client.cluster, address, client.timeouts.response()).await?;
    Ok(report.unwrap_or_default())
}

impl Configure {
    pub(super) async fn run(self) -> Result<(), Error> {
        let client = &self.client;
        let address = &client.address.coordinator;
        let max_wait = client.timeouts.stall();
        let before = archive::report(&client.cluster, address, client.timeouts.response()).await?;
        let before = before.map(|report| report.settings);
        let ArchiveSettings { location, mut options, follow, was_shortened } =
            before.clone().unwrap_or_default();

        // An option that is not given keeps its present value.
        let (url, key_file) = location.map(|location| (location.url, location.key_file)).unzip();
        let location = match self.archive.or(url) {
            _ if self.off => None,
            Some(url) => Some(Location { url, key_file: self.key_file.or(key_file.flatten()) }),
            None => {
                return Err(Error::Option {
                    option: "--archive",
                    cause: "the cluster has no archive yet; give its URL".to_owned(),
                });
            }
        };

        options.interval = self.interval.unwrap_or(options.interval);
        options.keep = self.keep.unwrap_or(options.keep);
        options.keep_snapshots = self.keep_snapshots.unwrap_or(options.keep_snapshots);
        options.verify_interval = self.verify_interval.unwrap_or(options.verify_interval);

        options.check()?;
        if let Some(location) = &location {
            location.check()?;
        }
        archive::check_free(location.clone(), client.state().await?.cluster).await?;

        let was_shortened = was_shortened
            || before.as_ref().is_some_and(|old| history_loss::is_shorter(&options, &old.options));
        let wanted = ArchiveSettings { location, options, follow, was_shortened };
        if let Some(plan) = history_loss::of_change(client, before.as_ref(), &wanted).await {
            self.confirm.plan(&plan, client, "Change the archive?").await?;
        }

        let plan =
            |to: &Location| format!("archive to {}; keep {}", to.url, wanted.options.retention());
        self.confirm.dry_run.stop(client, wanted.location.as_ref().map(plan)).await?;
        client.execute(&wanted.replacing(before.as_ref())).await?;

        let mut done =
            archive::wait_restorable(&client.cluster, address, max_wait, !client.json).await?;
        if wanted.location.is_some() {
            done.push_str(&format!("; it keeps {}", wanted.options.retention()));
        }
        client.print_done(&done)
    }
}

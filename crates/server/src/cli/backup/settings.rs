//! `outrigger backup configure` and `outrigger backup promote`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use outrigger_archive::{FollowMode, Location};
use outrigger_cluster::admin::Request;
use outrigger_cluster::archive::{ArchiveReport, ArchiveSettings};
use outrigger_node::settings::archive::parse_retention;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::history_loss;
use crate::Error;
use crate::cli::admin_client::{AdminClient, Confirm};
use crate::cli::page::Page;
use crate::launcher::archive::{self, POLL_INTERVAL};
use crate::output::print_json;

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

pub(super) async fn report(client: &AdminClient) -> Result<ArchiveReport, Error> {
    Ok(archive::report(&client.cluster, &client.address.coordinator, client.timeouts.response())
        .await?
        .unwrap_or_default())
}

async fn set(client: &AdminClient, settings: &ArchiveSettings) -> Result<(), Error> {
    client.execute(&Request::SetArchiveSettings(settings.encode())).await.map(drop)
}

impl Configure {
    pub(super) async fn run(self) -> Result<(), Error> {
        let client = &self.client;
        let before = archive::report(
            &client.cluster,
            &client.address.coordinator,
            client.timeouts.response(),
        )
        .await?;
        let before = before.map(|report| report.settings);
        let ArchiveSettings { location, mut options, follow, was_shortened } =
            before.clone().unwrap_or_default();
        let (url, key_file) = location.map(|it| (it.url, it.key_file)).unzip();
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
        options.check().and_then(|()| location.iter().try_for_each(Location::check))?;
        archive::check_free(location.clone(), client.state().await?.cluster).await?;
        let was_shortened = was_shortened
            || before.as_ref().is_some_and(|it| history_loss::is_shorter(&options, &it.options));
        let wanted = ArchiveSettings { location, options, follow, was_shortened };
        if let Some(plan) = history_loss::of_change(client, before.as_ref(), &wanted).await {
            self.confirm.plan(&plan, client, "Change the archive?").await?;
        }
        set(client, &wanted).await?;
        let (address, max_wait) = (&client.address.coordinator, client.timeouts.stall());
        let mut done =
            archive::wait_restorable(&client.cluster, address, max_wait, !client.json).await?;
        if wanted.location.is_some() {
            done.push_str(&format!("; it keeps {}", wanted.options.retention()));
        }
        client.print_done(&done)
    }
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Promote {
    /// Do not read the rest of the archive, because it is lost or cannot be followed
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl Promote {
    pub(super) async fn run(self) -> Result<(), Error> {
        let client = &self.client;
        let before = report(client).await?;
        let mut settings = before.settings.clone();
        let follow = settings
            .follow
            .as_mut()
            .ok_or_else(|| Error::refused("this cluster follows no archive"))?;
        if let Some(failure) = before.follow_failure().filter(|it| !it.is_over && !self.force) {
            return Err(Error::refused(format!(
                "{}. With --force, the site is promoted with what it has; `outrigger restore` \
                     into a new cluster may give later commits",
                failure.cause
            )));
        }
        let mut plan = Page::default();
        plan.line(format!(
            "plan: stop following {} for good; later commits of the source never arrive here",
            follow.location.url
        ));
        if self.force {
            let until = before.followed_until().map_or("unknown".to_owned(), |it| it.to_string());
            plan.line(format!(
                "the rest of the archive is not read: commits after this site's last complete \
                 moment ({until}) may be lost"
            ));
        }
        self.confirm.plan(&plan, client, "Promote this site?").await?;
        follow.mode = if self.force { FollowMode::PromoteNow } else { FollowMode::Promote };
        set(client, &settings).await?;
        let (mut reached, mut moved) = (None, Instant::now());
        let time = loop {
            let now = report(client).await?;
            match now.followed_until() {
                Some(time) if now.shards.iter().all(|it| it.follow.is_promoted) => break time,
                time if time > reached => (reached, moved) = (time, Instant::now()),
                _ if moved.elapsed() < client.timeouts.stall() => {}
                _ => {
                    let cause =
                        now.follow_failure().map_or("a primary does not answer", |it| &it.cause);
                    return Err(Error::Partial(format!(
                        "the promotion has begun, and waits: {cause}. Repeat the command, if need be with --force"
                    )));
                }
            }
            sleep(POLL_INTERVAL).await;
        };
        set(client, &ArchiveSettings { follow: None, ..settings }).await?;
        let done = format!(
            "this cluster is independent, and has every commit of its source before {time}"
        );
        if client.json {
            print_json(&json!({ "done": done, "complete_until": time.to_string() }))
        } else {
            client.print_done(&done)
        }
    }
}

//! `outrigger backup promote` and `outrigger backup follow`.

use std::path::PathBuf;

use clap::Args;
use outrigger_archive::internals::{FollowMode, SourceActivity};
use outrigger_archive::{Location, Time};
use outrigger_cluster::internals::admin::{Answer, Request};
use outrigger_cluster::internals::{ArchiveSettings, FollowSettings};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::settings::report;
use crate::Error;
use crate::cli::admin_client::{AdminClient, Confirm, answer_error};
use crate::cli::page::Page;
use crate::launcher::archive::POLL_INTERVAL;
use crate::output::print_answer;
use crate::wait_progress::WaitProgress;

#[derive(Debug, Args)]
pub(in crate::cli) struct Follow {
    /// The archive
    url: String,
    /// Its key, at this path on every host
    #[arg(long, value_name = "FILE", value_parser = super::absolute)]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl Follow {
    pub(super) async fn run(self) -> Result<(), Error> {
        let client = &self.client;
        let location = Location { url: self.url, key_file: self.key_file };
        location.check()?;
        read_source(client, &location).await?;

        let plan = format!("plan: follow the same source at {}", location.url);
        self.confirm.plan(Page::default().line(plan), client, "Follow it there?").await?;
        change(client, |follow| Some(FollowSettings { location, ..follow })).await?;
        client.print_done("this site follows that archive now")
    }
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Promote {
    /// Promote even if the source still runs, or its archive cannot be followed to the end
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
        let Some(FollowSettings { location, mode, .. }) = &before.settings.follow else {
            return Err(Error::refused("this cluster follows no archive"));
        };

        let failure = before
            .shards
            .iter()
            .flat_map(|shard| &shard.follow.failure)
            .find(|failure| !failure.is_over);
        let source = read_source(client, location).await;
        let skips_rest =
            self.force && (failure.is_some() || *mode != FollowMode::Follow || source.is_err());
        let obstacle = source.as_ref().ok().and_then(|activity| activity.obstacle.clone());

        // Without --force, the source has to be readable and to stay silent until the end.
        let seen = if self.force {
            None
        } else if let Some(failure) = failure {
            return Err(needs_force(&failure.cause));
        } else if let Some(obstacle) = &obstacle {
            return Err(needs_force(obstacle));
        } else {
            let activity = source.map_err(needs_force)?;
            watch_source(client, location, &activity).await.map_err(needs_force)?;
            Some(activity)
        };

        let mut plan = Page::default();
        plan.line(format!("plan: stop following {} for good", location.url));
        if skips_rest {
            let until =
                before.followed_until().map_or("unknown".to_owned(), |time| time.to_string());
            plan.line(format!(
                "the rest of the archive is not read; the last moment here is {until}"
            ));
        } else if let Some(obstacle) = &obstacle {
            plan.line(format!("the archive is read only in part: {obstacle}"));
        }

        let stopped_at = seen.as_ref().and_then(|activity| activity.stopped_at);
        match stopped_at {
            Some(time) => plan.line(format!(
                "the source stopped at {time}; nothing is lost unless it was started since"
            )),
            None => plan.line(
                "the last commits of the source may be lost, and later ones never arrive here",
            ),
        };
        self.confirm.plan(&plan, client, "Promote this site?").await?;

        check_silent(client, location, seen.as_ref()).await.map_err(needs_force)?;
        change(client, |follow| {
            let mode = match follow.mode {
                _ if skips_rest => FollowMode::PromoteNow,
                _ if obstacle.is_some() => FollowMode::Promote,
                FollowMode::Follow => FollowMode::PreparePromotion,
                begun => begun,
            };
            Some(FollowSettings { mode, ..follow })
        })
        .await?;

        let time = wait_promoted(client).await?;

        let silence = check_silent(client, location, seen.as_ref()).await;
        change(client, |_| None).await?;
        let done = format!(
            "this cluster is independent, and has every commit of its source before {time}"
        );
        if let Err(error) = silence {
            return Err(Error::Partial(format!("{done}. Later ones may be lost: {error}")));
        }

        let time = time.to_string();
        let is_lossless = stopped_at.is_some();
        let json = json!({ "done": done, "complete_until": time, "lossless": is_lossless });
        print_answer(client.json, &json, &done)
    }
}

/// Fails if a source that has recorded no stop writes to its archive within its limit of silence.
async fn watch_source(
    client: &AdminClient,
    location: &Location,
    seen: &SourceActivity,
) -> Result<(), Error> {
    if seen.stopped_at.is_some() {
        return Ok(());
    }

    let _bar = WaitProgress::new("watching whether the source still runs", !client.json);
    let began = Instant::now();
    while began.elapsed() < seen.silence_limit {
        sleep(5 * POLL_INTERVAL).await;
        check_silent(client, location, Some(seen)).await?;
    }
    Ok(())
}

/// Waits until every shard is promoted. Returns the time before which the site has every commit.
async fn wait_promoted(client: &AdminClient) -> Result<Time, Error> {
    let mut reached = None;
    let mut last_advance = Instant::now();

    loop {
        let report = report(client).await?;
        let followed_until = report.followed_until();
        if let Some(time) = followed_until
            && report.shards.iter().all(|shard| shard.follow.is_promoted)
        {
            return Ok(time);
        }

        if followed_until > reached {
            reached = followed_until;
            last_advance = Instant::now();
        } else if last_advance.elapsed() >= client.timeouts.stall() {
            let cause = report
                .follow_failure()
                .map_or("a primary does not answer", |failure| &failure.cause);
            return Err(Error::Partial(format!(
                "the promotion has begun, and waits: {cause}. Repeat the command, if need be with \
                 --force"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Changes the settings as they are now, because the coordinator changes them too.
async fn change(
    client: &AdminClient,
    change: impl FnOnce(FollowSettings) -> Option<FollowSettings>,
) -> Result<(), Error> {
    let old = report(client).await?.settings;
    let new = ArchiveSettings { follow: old.follow.clone().and_then(change), ..old.clone() };
    client.execute(&new.replacing(Some(&old))).await?;
    Ok(())
}

fn needs_force(cause: impl std::fmt::Display) -> Error {
    Error::refused(format!("{cause}. --force promotes all the same, and may lose commits"))
}

/// Returns the source's signs of life, or why the coordinator cannot read them.
async fn read_source(client: &AdminClient, location: &Location) -> Result<SourceActivity, Error> {
    match client.ask(&Request::ReadSource(location.clone())).await? {
        Answer::Source(activity) => Ok(activity),
        answer => Err(answer_error(answer)),
    }
}

/// Fails if the source has written since it was `seen`. With `None`, nothing is checked.
async fn check_silent(
    client: &AdminClient,
    location: &Location,
    seen: Option<&SourceActivity>,
) -> Result<(), Error> {
    if let Some(seen) = seen
        && *seen != read_source(client, location).await?
    {
        return Err(Error::refused("the source still writes to its archive; stop it first"));
    }
    Ok(())
}

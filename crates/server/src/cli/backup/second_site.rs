//! `outrigger backup promote` and `outrigger backup follow`: the commands of a second site, which
//! is a read-only cluster that follows the archive of another one, its *source*.
//!
//! A promotion makes the site independent:
//!
//! 1. The command checks that the source has stopped. The two clusters share only the archive, so
//!    it watches whether the source still writes there. It also checks that the site can follow
//!    every archived commit. `--force` skips these checks.
//! 2. It shows what may be lost, and asks.
//! 3. It records the promotion, and waits until every shard has applied the rest of the archive.
//! 4. It checks the source once more, and removes the source from the settings.

use std::path::PathBuf;

use clap::Args;
use outrigger_archive::internals::{FollowMode, SourceActivity};
use outrigger_archive::{Location, Time};
use outrigger_cluster::internals::admin::{Answer, ArchiveRequest, Request};
use outrigger_cluster::internals::{ArchiveReport, ArchiveSettings, FollowSettings};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::UrlOption;
use super::settings::report;
use crate::Error;
use crate::cli::admin_client::{AdminClient, answer_error};
use crate::cli::confirm::Confirm;
use crate::cli::page::Page;
use crate::launcher::archive::POLL_INTERVAL;
use crate::output::print_answer;
use crate::wait_progress::WaitProgress;

#[derive(Debug, Args)]
pub(in crate::cli) struct Follow {
    /// URL of the source's archive
    #[arg(value_parser = UrlOption)]
    url: String,
    /// Key of that archive, at this path on every host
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

/// What the first step of a promotion has found out about the source.
struct Promotion<'a> {
    location: &'a Location,
    /// Whether to promote without reading the rest of the archive.
    skips_rest: bool,
    /// Why this site can follow only a part of the archive, if that is so.
    obstacle: Option<String>,
    /// The archived commits that this site cannot follow, as far as they could be counted.
    unfollowed: u64,
    /// The source's last signs of life, which must not change any more; `None` with `--force`.
    last_activity: Option<SourceActivity>,
}

impl Promote {
    pub(super) async fn run(self) -> Result<(), Error> {
        let client = &self.client;
        let before = report(client).await?;
        let Some(follow) = &before.settings.follow else {
            return Err(Error::refused("this cluster follows no archive"));
        };

        let promotion = self.examine_source(&before, follow).await?;
        self.confirm.plan(&promotion.plan(&before), client, "Promote this site?").await?;

        // The source may have started again while the question was open.
        promotion.check_source_is_silent(client).await.map_err(needs_force)?;
        change(client, |follow| {
            Some(FollowSettings { mode: promotion.mode(follow.mode), ..follow })
        })
        .await?;
        let complete_until = wait_promoted(client).await?;

        promotion.finish(client, complete_until).await
    }

    /// Without `--force`, fails unless the archive can be followed to its end and the source has
    /// stopped writing to it.
    async fn examine_source<'a>(
        &self,
        report: &ArchiveReport,
        follow: &'a FollowSettings,
    ) -> Result<Promotion<'a>, Error> {
        let location = &follow.location;
        let mut failures = report.shards.iter().flat_map(|shard| &shard.follow.failure);
        let failure = failures.find(|failure| !failure.is_over);
        let activity = read_source(&self.client, location).await;
        let obstacle = activity.as_ref().ok().and_then(|activity| activity.obstacle.clone());

        if self.force {
            // If an earlier command has begun the promotion, reading the rest has not succeeded.
            let has_begun = follow.mode != FollowMode::Follow;
            let skips_rest = failure.is_some() || has_begun || activity.is_err();
            let unfollowed = count_unfollowed(&self.client).await.unwrap_or_default();
            return Ok(Promotion {
                location,
                skips_rest,
                obstacle,
                unfollowed,
                last_activity: None,
            });
        }

        if let Some(cause) = failure.map(|failure| failure.cause.clone()).or(obstacle) {
            return Err(match count_unfollowed(&self.client).await {
                Ok(commits @ 1..) => {
                    needs_force(format!("{cause}. {}", left_out(commits, location)))
                }
                _ => needs_force(cause),
            });
        }

        let activity = activity.map_err(needs_force)?;
        watch_source(&self.client, location, &activity).await.map_err(needs_force)?;

        // ORDER: the source is silent, so the count stays valid.
        let unfollowed = count_unfollowed(&self.client).await.map_err(needs_force)?;
        if unfollowed > 0 {
            let cause = "the source was lost during an expansion, which this site cannot follow";
            return Err(needs_force(format!("{cause}. {}", left_out(unfollowed, location))));
        }

        Ok(Promotion {
            location,
            skips_rest: false,
            obstacle: None,
            unfollowed,
            last_activity: Some(activity),
        })
    }
}

impl Promotion<'_> {
    /// Returns when the source was stopped cleanly, in which case its archive has all its commits.
    fn source_stopped_at(&self) -> Option<Time> {
        self.last_activity.as_ref()?.stopped_at
    }

    fn plan(&self, report: &ArchiveReport) -> Page {
        let mut plan = Page::default();
        plan.line(format!("plan: stop following {} for good", self.location.url));

        if self.skips_rest {
            let until =
                report.followed_until().map_or("unknown".to_owned(), |time| time.to_string());
            plan.line(format!(
                "the rest of the archive is not read; the last moment that this site has is {until}"
            ));
        } else if let Some(obstacle) = &self.obstacle {
            plan.line(format!("the archive is read only in part: {obstacle}"));
        }

        if self.unfollowed > 0 {
            plan.line(left_out(self.unfollowed, self.location));
        }

        match self.source_stopped_at() {
            Some(time) => plan.line(format!(
                "the source stopped at {time}; nothing is lost unless it has been started again \
                 since"
            )),
            None => plan.line(
                "the last commits of the source may be lost, and later ones never arrive here",
            ),
        };
        plan
    }

    /// Returns the mode to record, given the one that is recorded now.
    fn mode(&self, recorded: FollowMode) -> FollowMode {
        if self.skips_rest {
            FollowMode::PromoteNow
        } else if self.obstacle.is_some() {
            // Preparing would wait for the source's last layout, which this site cannot reach.
            FollowMode::Promote
        } else if recorded == FollowMode::Follow {
            FollowMode::PreparePromotion
        } else {
            // An earlier command has begun the promotion, which must not go back a step.
            recorded
        }
    }

    async fn check_source_is_silent(&self, client: &AdminClient) -> Result<(), Error> {
        match &self.last_activity {
            Some(seen) => check_silent(client, self.location, seen).await,
            None => Ok(()),
        }
    }

    /// Removes the source from the settings, and reports what this site has of its commits.
    async fn finish(&self, client: &AdminClient, complete_until: Time) -> Result<(), Error> {
        // The shards are independent already, so a source that has started again cannot stop the
        // promotion any more. It only changes what is reported.
        let silence = self.check_source_is_silent(client).await;
        change(client, |_| None).await?;

        let time = complete_until.to_string();
        let done = format!(
            "this cluster is independent, and has every commit of its source before {time}"
        );
        if let Err(error) = silence {
            return Err(Error::Partial(format!("{done}. Later ones may be lost: {error}")));
        }

        let is_lossless = self.source_stopped_at().is_some();
        let json = json!({ "done": done, "complete_until": time, "lossless": is_lossless });
        print_answer(client.json, &json, &done)
    }
}

/// Waits for as long as a running source could stay silent, and fails if it writes meanwhile. A
/// source that has recorded a clean stop is believed at once.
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
        check_silent(client, location, seen).await?;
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
                "the promotion has begun, but cannot finish: {cause}. Repeat the command, with \
                 --force if necessary"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Changes what this site follows. The settings are read again first, because the coordinator
/// changes them too.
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
    Error::refused(format!("{cause}. --force promotes this site anyway, and may lose commits"))
}

fn left_out(commits: u64, source: &Location) -> String {
    let noun = if commits == 1 { "commit" } else { "commits" };
    format!(
        "A promotion leaves out {commits} archived {noun}, plus any in a gap of the archived log. \
         `outrigger backup export --content N {}` reads the latest rows of a content",
        super::archive_options(source)
    )
}

/// Returns how many archived commits of the source a promotion leaves out.
async fn count_unfollowed(client: &AdminClient) -> Result<u64, Error> {
    let cause = match client.ask(&Request::Archive(ArchiveRequest::CountUnfollowed)).await {
        Ok(Answer::Archive(bytes)) if let Ok(commits) = bytes[..].try_into() => {
            return Ok(u64::from_le_bytes(commits));
        }
        Ok(answer) => answer_error(answer),
        Err(error) => error,
    };
    Err(Error::refused(format!("the commits that this site lacks cannot be counted: {cause}")))
}

/// Returns the source's signs of life, or why the coordinator cannot read them.
async fn read_source(client: &AdminClient, location: &Location) -> Result<SourceActivity, Error> {
    match client.ask(&Request::ReadSource(location.clone())).await? {
        Answer::Source(activity) => Ok(activity),
        answer => Err(answer_error(answer)),
    }
}

/// Fails if the source has written since it was `seen`.
async fn check_silent(
    client: &AdminClient,
    location: &Location,
    seen: &SourceActivity,
) -> Result<(), Error> {
    if *seen != read_source(client, location).await? {
        return Err(Error::refused("the source still writes to its archive; stop it first"));
    }
    Ok(())
}

//! `outrigger backup promote` and `outrigger backup follow`.

use std::path::PathBuf;

use clap::Args;
use outrigger_archive::{FollowMode, Location, SourceActivity};
use outrigger_cluster::admin::{Answer, Request};
use outrigger_cluster::archive::{ArchiveSettings, FollowSettings};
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

        let failure = before.shards.iter().flat_map(|it| &it.follow.failure).find(|it| !it.is_over);
        let source = read_source(client, location).await;
        let skips_rest =
            self.force && (failure.is_some() || *mode != FollowMode::Follow || source.is_err());
        let obstacle = source.as_ref().ok().and_then(|it| it.obstacle.clone());
        let seen = match failure.map(|it| &it.cause).or(obstacle.as_ref()) {
            _ if self.force => None,
            Some(cause) => return Err(needs_force(cause)),
            None => Some(source.map_err(needs_force)?),
        };

        if let Some(first) = seen.as_ref().filter(|it| it.stopped_at.is_none()) {
            let _bar = WaitProgress::new("watching whether the source still runs", !client.json);
            let began = Instant::now();
            while began.elapsed() < first.silence_limit {
                sleep(5 * POLL_INTERVAL).await;
                check_silent(client, location, Some(first)).await.map_err(needs_force)?;
            }
        }

        let mut plan = Page::default();
        plan.line(format!("plan: stop following {} for good", location.url));
        if skips_rest {
            let until = before.followed_until().map_or("unknown".to_owned(), |it| it.to_string());
            plan.line(format!(
                "the rest of the archive is not read; the last moment here is {until}"
            ));
        } else if let Some(obstacle) = &obstacle {
            plan.line(format!("the archive is read only in part: {obstacle}"));
        }

        let stopped_at = seen.as_ref().and_then(|it| it.stopped_at);
        plan.line(stopped_at.map_or(
            "the last commits of the source may be lost, and later ones never arrive here".into(),
            |at| format!("the source stopped at {at}; nothing is lost unless it was started since"),
        ));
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

        let mut reached = None;
        let mut moved = Instant::now();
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

        let silence = check_silent(client, location, seen.as_ref()).await;
        change(client, |_| None).await?;
        let done = format!(
            "this cluster is independent, and has every commit of its source before {time}"
        );
        silence.map_err(|it| Error::Partial(format!("{done}. Later ones may be lost: {it}")))?;

        let time = time.to_string();
        let is_lossless = stopped_at.is_some();
        let json = json!({ "done": done, "complete_until": time, "lossless": is_lossless });
        print_answer(client.json, &json, &done)
    }
}

/// Changes the settings as they are now, because the coordinator changes them too.
async fn change(
    client: &AdminClient,
    change: impl FnOnce(FollowSettings) -> Option<FollowSettings>,
) -> Result<(), Error> {
    let old = report(client).await?.settings;
    let new = ArchiveSettings { follow: old.follow.clone().and_then(change), ..old.clone() };
    client.execute(&new.replacing(Some(&old))).await.map(drop)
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

/// Fails if the source has written since it was `seen`, if it was.
async fn check_silent(
    client: &AdminClient,
    location: &Location,
    seen: Option<&SourceActivity>,
) -> Result<(), Error> {
    if seen.is_some() && seen != Some(&read_source(client, location).await?) {
        return Err(Error::refused("the source still writes to its archive; stop it first"));
    }
    Ok(())
}

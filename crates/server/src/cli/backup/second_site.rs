//! `outrigger backup promote` and `outrigger backup follow`.

use std::path::PathBuf;

use clap::Args;
use outrigger_archive::{FollowMode, Location, SourceActivity};
use outrigger_cluster::admin::{Answer, Request};
use outrigger_cluster::archive::FollowSettings;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::settings::{report, set};
use crate::Error;
use crate::cli::admin_client::{AdminClient, Confirm, answer_error};
use crate::cli::page::Page;
use crate::launcher::archive::POLL_INTERVAL;
use crate::output::print_json;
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
        let (client, location) =
            (&self.client, Location { url: self.url, key_file: self.key_file });
        location.check()?;
        read_source(client, &location).await?.map_err(Error::refused)?;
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
        let failure = before.follow_failure().filter(|it| !it.is_over);
        let is_lossless = match failure {
            _ if self.force => false,
            Some(failure) => return Err(needs_force(&failure.cause)),
            None => watch_source(client, location).await?,
        };
        let skips_rest = self.force
            && (failure.is_some()
                || *mode != FollowMode::Follow
                || !matches!(read_source(client, location).await, Ok(Ok(_))));
        let mut plan = Page::default();
        plan.line(format!("plan: stop following {} for good", location.url));
        if skips_rest {
            let until = before.followed_until().map_or("unknown".to_owned(), |it| it.to_string());
            plan.line(format!(
                "the rest of the archive is not read; the last moment here is {until}"
            ));
        }
        plan.line(if is_lossless {
            "the source was stopped, and its last commit is archived: nothing is lost"
        } else {
            "the last commits of the source may be lost, and later ones never arrive here"
        });
        self.confirm.plan(&plan, client, "Promote this site?").await?;
        change(client, |follow| {
            let mode = match follow.mode {
                _ if skips_rest => FollowMode::PromoteNow,
                FollowMode::Follow => FollowMode::PreparePromotion,
                begun => begun,
            };
            Some(FollowSettings { mode, ..follow })
        })
        .await?;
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
        change(client, |_| None).await?;
        let done = format!(
            "this cluster is independent, and has every commit of its source before {time}"
        );
        if !client.json {
            return client.print_done(&done);
        }
        let time = time.to_string();
        print_json(&json!({ "done": done, "complete_until": time, "lossless": is_lossless }))
    }
}

/// Changes the settings as they are now, because the coordinator changes them too.
async fn change(
    client: &AdminClient,
    change: impl FnOnce(FollowSettings) -> Option<FollowSettings>,
) -> Result<(), Error> {
    let mut settings = report(client).await?.settings;
    settings.follow = settings.follow.and_then(change);
    set(client, &settings).await
}

fn needs_force(cause: impl std::fmt::Display) -> Error {
    Error::refused(format!("{cause}. With --force, this site is promoted all the same"))
}

/// Returns the source's signs of life, or why the coordinator cannot read them.
async fn read_source(
    client: &AdminClient,
    location: &Location,
) -> Result<Result<SourceActivity, String>, Error> {
    match client.ask(&Request::ReadSource(location.clone())).await? {
        Answer::Source(activity) => Ok(Ok(activity)),
        Answer::Denied(denial) => Ok(Err(denial.text)),
        answer => Err(answer_error(answer)),
    }
}

/// Fails if the source is seen to run. Returns whether it was stopped with all commits archived.
async fn watch_source(client: &AdminClient, location: &Location) -> Result<bool, Error> {
    let _progress = WaitProgress::new("watching whether the source still runs", !client.json);
    let (first, began) =
        (read_source(client, location).await?.map_err(needs_force)?, Instant::now());
    while !first.is_stopped && began.elapsed() < first.silence_limit {
        sleep(5 * POLL_INTERVAL).await;
        if read_source(client, location).await?.map_err(needs_force)? != first {
            return Err(needs_force("the source still writes to its archive; stop it first"));
        }
    }
    Ok(first.is_stopped)
}

//! Passes finished segments and history files to the user's `archive_command`, and trims them.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use outrigger::ReadLevel;
use tokio::time::{sleep, timeout};

use super::{ARCHIVE, Primary, Service};
use crate::log::Command;
use crate::store::{Segments, Store};

const PAUSE: Duration = Duration::from_secs(1);
const TIME_LIMIT: Duration = Duration::from_secs(600);

/// Archives the next files and trims, or waits a moment if there is nothing to do.
pub(super) async fn run(service: &Service, primary: &Primary) -> Result<()> {
    let segments = service.node.read(ReadLevel::Local, Store::segments).await??;
    let (Segments { generation, ref log, .. }, config) = (segments.clone(), &service.config);
    let outcome = archive_next(&config.archive_command, segments).await;
    service.note(ARCHIVE, outcome.as_ref().err());
    let timeline = if outcome.is_ok() { log.timeline() } else { 0 };
    let has_space = service.free_bytes() / 2 >= config.min_free_bytes;
    let (end, keep_bytes) = (outcome.unwrap_or(0), if has_space { config.keep_bytes } else { 0 });
    let can_trim = log.trimmed_start(keep_bytes) > log.start;
    if can_trim || end > log.archived || timeline > log.archived_timeline {
        primary.write(Command::Archived { generation, end, timeline, keep_bytes }).await??;
    } else {
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Archives the new history files, or else one segment. Returns how far the log is archived then.
async fn archive_next(command: &str, segments: Segments) -> Result<u64> {
    let Segments { dir, log, .. } = segments.clone();
    for (name, _) in log.source.history.files(log.archived_timeline, log.timeline()) {
        archive(command, &dir, &name).await?;
    }
    let (segment, name) = (log.source.system.segment(log.archived), log.file_name(log.archived));
    if segment.end > log.end() || log.timeline() > log.archived_timeline {
        return Ok(log.archived);
    }
    // ORDER: the mirrors give up their copies for this one, so it is checked first.
    let checked = tokio::task::spawn_blocking(move || segments.check(segment.start)).await?;
    checked.with_context(|| format!("{name} is unusable on the group's primary; replace it"))?;
    archive(command, &dir, &name).await.map(|()| segment.end)
}

async fn archive(command: &str, dir: &Path, name: &str) -> Result<()> {
    let path = dir.join(name).display().to_string();
    let parts = command.split("%%").map(|it| it.replace("%f", name).replace("%p", &path));
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.args(["-c", &Vec::from_iter(parts).join("%")]).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(TIME_LIMIT, shell.output()).await.context("archive_command hangs")??;
    let (status, printed) = (output.status, [output.stdout, output.stderr].concat());
    let printed = String::from_utf8_lossy(&printed[printed.len().saturating_sub(500)..]);
    ensure!(status.success(), "archive_command fails for {name} ({status}): {}", printed.trim());
    Ok(())
}

/// Trimmed files are removed by the next snapshot, which would not come while no log arrives.
pub(super) async fn remove_trimmed(service: &Service) {
    let mut removed = None;
    loop {
        sleep(PAUSE).await;
        let start = |store: &Store| store.state().log.map(|log| log.start);
        let start = service.node.read(ReadLevel::Local, start).await.unwrap_or(removed);
        if start != removed && service.node.take_snapshot().await.is_ok() {
            removed = start;
        }
    }
}

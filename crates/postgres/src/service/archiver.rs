//! Passes finished segments and history files to the user's `archive_command`, and trims them.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use outrigger::ReadLevel;
use tokio::time::{sleep, timeout};

use super::{ARCHIVE, Primary, Service};
use crate::log::Command;
use crate::store::{Segments, Store};

const PAUSE: Duration = Duration::from_secs(1);
const TIME_LIMIT: Duration = Duration::from_secs(600);
/// How much of the end of a failed command's output is reported.
const REPORTED_OUTPUT_BYTES: usize = 500;

/// Archives the next files and trims, or waits a moment if there is nothing to do.
pub(super) async fn run(service: &Service, primary: &Primary) -> Result<()> {
    let segments = service.node.read(ReadLevel::Local, Store::segments).await??;
    let Segments { resets, ref log, .. } = segments;
    let config = &service.config;

    let (end, timeline) = match archive_next(&config.archive_command, &segments).await {
        Ok(end) => {
            service.clear_failure(ARCHIVE);
            (end, log.timeline())
        }
        // Nothing more is archived, but what was archived earlier can still be trimmed.
        Err(error) => {
            service.note_failure(ARCHIVE, &error);
            (0, 0)
        }
    };

    // On a nearly full disk, room for new commits matters more than log for lagging standbys.
    let has_space = service.free_bytes() / 2 >= config.min_free_bytes;
    let keep_bytes = if has_space { config.keep_bytes } else { 0 };

    let can_trim = log.trimmed_start(keep_bytes) > log.start;
    if can_trim || end > log.archived || timeline > log.archived_timeline {
        primary.write(Command::Archived { resets, end, timeline, keep_bytes }).await??;
    } else {
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Archives the new history files, or else one segment. Returns how far the log is archived then.
async fn archive_next(command: &str, segments: &Segments) -> Result<u64> {
    let Segments { dir, log, .. } = segments;
    for (name, _) in log.source.history.files(log.archived_timeline, log.timeline()) {
        archive(command, dir, &name).await?;
    }

    let segment = log.source.system.segment(log.archived);
    let is_finished = segment.end <= log.end();
    if !is_finished || log.timeline() > log.archived_timeline {
        return Ok(log.archived);
    }

    // ORDER: the mirrors give up their copies for this one, so it is checked first.
    let name = log.file_name(log.archived);
    let segments = segments.clone();
    tokio::task::spawn_blocking(move || segments.check(segment.start))
        .await?
        .with_context(|| format!("{name} is unusable on the group's primary; replace it"))?;

    archive(command, dir, &name).await?;
    Ok(segment.end)
}

async fn archive(command: &str, dir: &Path, name: &str) -> Result<()> {
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.arg("-c").arg(expand(command, dir, name)).stdin(Stdio::null()).kill_on_drop(true);

    let output = timeout(TIME_LIMIT, shell.output()).await.context("archive_command hangs")??;
    if output.status.success() {
        return Ok(());
    }

    let printed = [output.stdout, output.stderr].concat();
    let skipped = printed.len().saturating_sub(REPORTED_OUTPUT_BYTES);
    let printed = String::from_utf8_lossy(&printed[skipped..]);
    bail!("archive_command fails for {name} ({}): {}", output.status, printed.trim())
}

/// Replaces `%f`, `%p` and `%%` as PostgreSQL does.
fn expand(command: &str, dir: &Path, name: &str) -> String {
    let path = dir.join(name).display().to_string();
    let parts: Vec<String> =
        command.split("%%").map(|part| part.replace("%f", name).replace("%p", &path)).collect();
    parts.join("%")
}

/// Takes a snapshot after each trim. Only a snapshot removes trimmed files, and none would come by
/// itself while no log arrives.
pub(super) async fn remove_trimmed(service: &Service) {
    let mut removed_before = None;
    loop {
        sleep(PAUSE).await;

        let Ok(state) = service.node.read(ReadLevel::Local, Store::state).await else { continue };
        let start = state.log.map(|log| log.start);
        if start != removed_before && service.node.take_snapshot().await.is_ok() {
            removed_before = start;
        }
    }
}

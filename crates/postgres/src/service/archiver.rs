//! Passes finished segments and history files to the user's `archive_command`.
//!
//! As in `pg_wal`, the next files have a marker in `archive_status`. Tools that push several files
//! at once look there, and pgBackRest with `archive-async` pushes nothing else.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use outrigger::ReadLevel;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{ARCHIVE, Primary, Service, archive_command};
use crate::log::Command;
use crate::store::{ARCHIVE_STATUS, Segments, Store, list, write_file};

const PAUSE: Duration = Duration::from_secs(1);
/// How many segments are marked as ready at a time.
const READY_SEGMENTS: u64 = 16;

/// Archives the next files, or waits a moment if there are none or the command fails.
pub(super) async fn run(service: &Service, primary: &Primary) -> Result<()> {
    let segments = service.node.read(ReadLevel::Local, Store::segments).await??;
    let Segments { resets, ref log, .. } = segments;

    let Some(command) = &service.config.archive_command else {
        // This failure causes a switchover to a node that has an archive command.
        if log.has_archive() {
            let error = anyhow!("the group's primary has no archive_command, but another node has");
            service.note_failure(ARCHIVE, &error);
        } else {
            service.clear_failure(ARCHIVE);
        }
        sleep(PAUSE).await;
        return Ok(());
    };

    match archive_next(service, command, &segments).await {
        Ok(end) => {
            service.clear_failure(ARCHIVE);

            let timeline = log.timeline();
            if end > log.archived || timeline > log.archived_timeline {
                primary.write(Command::Archived { resets, end, timeline }).await??;
                return Ok(());
            }
        }
        Err(error) => service.note_failure(ARCHIVE, &error),
    }
    sleep(PAUSE).await;
    Ok(())
}

/// Archives the new history files, or else one segment. Returns how far the log is archived then.
async fn archive_next(service: &Service, command: &str, segments: &Segments) -> Result<u64> {
    let Segments { dir, log, .. } = segments;
    let data_dir = &service.config.node.data_dir;
    let on_overdue = |error: &anyhow::Error| service.note_failure(ARCHIVE, error);

    for (name, _) in log.source.history.files(log.archived_timeline, log.timeline()) {
        let marker = marker(dir, &name);
        spawn_blocking(move || write_file(&marker, &[])).await??;
        archive_command::run(command, data_dir, dir, &name, on_overdue).await?;
    }

    let segment = log.source.system.segment(log.archived);
    let is_finished = segment.end <= log.end();
    if !is_finished || log.timeline() > log.archived_timeline {
        return Ok(log.archived);
    }

    let waiting = segments.clone();
    spawn_blocking(move || mark_ready(&waiting)).await??;

    archive_command::run(command, data_dir, dir, &log.file_name(log.archived), on_overdue).await?;
    Ok(segment.end)
}

/// Marks the next finished segments, and nothing else. Fails if the first one is damaged.
fn mark_ready(segments: &Segments) -> Result<()> {
    let Segments { dir, log, .. } = segments;
    let segment_bytes = log.source.system.segment_bytes;
    let finished = (log.end() - log.archived) / segment_bytes;

    // ORDER: the mirrors delete their copies once these are archived, so each is checked before it
    // is marked. The first one is checked at every attempt, because it may have waited for days.
    segments.check(log.archived).with_context(|| {
        format!("{} is unusable on the group's primary; replace it", log.file_name(log.archived))
    })?;

    let mut markers = vec![marker(dir, &log.file_name(log.archived))];
    for index in 1..finished.min(READY_SEGMENTS) {
        let start = log.archived + index * segment_bytes;
        let marker = marker(dir, &log.file_name(start));
        if !marker.exists() && segments.check(start).is_err() {
            break;
        }
        markers.push(marker);
    }

    replace_markers(dir, &markers).with_context(|| format!("cannot write {ARCHIVE_STATUS}"))
}

fn replace_markers(dir: &Path, markers: &[PathBuf]) -> io::Result<()> {
    for file in list(&dir.join(ARCHIVE_STATUS))? {
        // Some tools rename the markers of the files that they have pushed.
        if !markers.contains(&file.path())
            && let Err(error) = fs::remove_file(file.path())
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }
    }

    for marker in markers {
        write_file(marker, &[])?;
    }
    Ok(())
}

fn marker(dir: &Path, name: &str) -> PathBuf {
    dir.join(ARCHIVE_STATUS).join(format!("{name}.ready"))
}

//! `wal salvage`: shows what is still readable of a corrupt log, and exports its records.
//!
//! Nothing is written into the log's directory or its data directory, and no existing file is
//! overwritten.
//!
//! The report divides the log into *runs* of readable blocks and the *gaps* between them.
//! The exit code is 1 if records are missing or do not belong together.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use outrigger_wal::internals::salvage as read;
use outrigger_wal::{Block, Continuity, Gap, Lsn, Part, RecordFlag, Run, SalvageReport};
use serde::Serialize;

use super::dump::record_line;
use super::{log_directory, open};
use crate::output::{Lines, print_json};
use crate::{Error, Verdict};

#[derive(Serialize)]
struct ReportJson {
    whole: bool,
    log: Option<String>,
    #[serde(rename = "content")]
    shard: Option<i32>,
    start: u64,
    records: u64,
    parts: Vec<PartJson>,
    tail: Option<TailJson>,
}

#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum PartJson {
    Run {
        from: u64,
        to: u64,
        epochs: Vec<u64>,
        blocks: u64,
        records: u64,
        #[serde(flatten)]
        history: HistoryJson,
    },
    Gap {
        from: u64,
        to: u64,
        cause: String,
    },
}

#[derive(Serialize)]
struct HistoryJson {
    history: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<String>,
}

#[derive(Serialize)]
struct TailJson {
    from: u64,
    cause: String,
}

/// The line that begins a run in the exported file.
#[derive(Serialize)]
struct RunLine {
    run: u64,
    #[serde(flatten)]
    history: HistoryJson,
}

/// Prints what is readable of the log in `dir`, and writes its records to `out`.
///
/// # Errors
/// There is no log, or the file cannot be written; the file is then incomplete.
pub(crate) fn salvage(dir: &Path, out: Option<&Path>, json: bool) -> Result<Verdict, Error> {
    let directory = log_directory(dir)?;
    let mut disk = open(&directory)?;
    let mut export = out.map(|out| RecordFile::create(out, dir)).transpose()?;

    let found = read(&mut disk, &mut |run: &Run, block: &Block| match &mut export {
        Some(export) => export.add(run, block),
        None => ControlFlow::Continue(()),
    })
    .map_err(|error| Error::log(&directory, error))?;
    if let Some(export) = export {
        export.finish()?;
    }

    let verdict = Verdict::good_if(found.is_complete());
    if json {
        print_json(&as_json(found))?;
    } else {
        print_text(&directory, &found)?;
    }
    Ok(verdict)
}

/// The file to which records are exported.
struct RecordFile {
    path: PathBuf,
    file: BufWriter<File>,
    /// The write that has failed, and has ended the salvage.
    error: Option<io::Error>,
}

impl RecordFile {
    /// Creates the file, which must not lie in `dir`.
    fn create(path: &Path, dir: &Path) -> Result<Self, Error> {
        if lies_in(path, dir).map_err(|cause| Error::file("cannot be written", path, cause))? {
            return Err(Error::path(
                path,
                "lies in the directory that is being salvaged, where nothing is written",
                "choose a file elsewhere, preferably on another disk",
            ));
        }

        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map_err(|cause| Error::file("cannot be written", path, cause))?;
        let file = BufWriter::with_capacity(256 << 10, file);
        Ok(Self { path: path.to_owned(), file, error: None })
    }

    /// Appends the records of a block. After an error, which `finish` returns, the salvage stops.
    fn add(&mut self, run: &Run, block: &Block) -> ControlFlow<()> {
        match self.write_block(run, block) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                self.error = Some(error);
                ControlFlow::Break(())
            }
        }
    }

    fn write_block(&mut self, run: &Run, block: &Block) -> io::Result<()> {
        if run.blocks == 0 {
            self.line(&RunLine { run: run.from.0, history: history(&run.continuity) })?;
        }

        // Only blocks that are completely readable get here.
        for record in block.records().map_err(io::Error::other)? {
            let record = record.map_err(io::Error::other)?;
            if record.flag != RecordFlag::Void {
                let with_data = true;
                self.line(&record_line(&record, with_data))?;
            }
        }
        Ok(())
    }

    fn line(&mut self, value: &impl Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut self.file, value)?;
        self.file.write_all(b"\n")
    }

    fn finish(mut self) -> Result<(), Error> {
        let written = match self.error {
            Some(error) => Err(error),
            None => self.file.flush().and_then(|()| self.file.get_ref().sync_all()),
        };
        written.map_err(|cause| Error::file("is incomplete", &self.path, cause))
    }
}

/// Returns whether a file that does not exist yet would lie in `dir`, after links are resolved.
fn lies_in(file: &Path, dir: &Path) -> io::Result<bool> {
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    Ok(parent.unwrap_or(Path::new(".")).canonicalize()?.starts_with(dir.canonicalize()?))
}

fn print_text(directory: &Path, found: &SalvageReport) -> Result<(), Error> {
    let mut lines = Lines::new();
    lines.text(format_args!(
        "{}: {}: {} records in {} blocks can be read; {} gaps",
        directory.display(),
        if found.is_complete() { "nothing is missing" } else { "INCOMPLETE" },
        found.runs().map(|run| run.records).sum::<u64>(),
        found.runs().map(|run| run.blocks).sum::<u64>(),
        found.gaps().count(),
    ))?;

    if found.start > Lsn::ZERO {
        lines.text(format_args!(
            "  begins at {}: earlier log was recycled, or its segments are lost",
            found.start
        ))?;
    }

    for part in &found.parts {
        lines.text(format_args!("  {}", describe(part)))?;
    }

    if let Some((from, cause)) = &found.tail {
        lines.text(format_args!(
            "  after the end at {from}: {cause}; an unfinished write, or corruption"
        ))?;
    }
    lines.finish()
}

fn describe(part: &Part) -> String {
    match part {
        Part::Run(Run { from, to, epochs, records, continuity, .. }) => {
            let epochs: Vec<String> = epochs.iter().map(u64::to_string).collect();
            let doubt = match continuity {
                Continuity::Proven => String::new(),
                Continuity::Unproven => {
                    "; nothing proves that it continues the log before the gap".to_owned()
                }
                Continuity::Diverged(cause) => format!("; NOT CONNECTED: {cause}"),
            };
            format!("{from} to {to}: {records} records, epochs {}{doubt}", epochs.join(", "))
        }
        Part::Gap(Gap { from, to, cause }) => format!("{from} to {to}: A GAP: {cause}"),
    }
}

fn as_json(found: SalvageReport) -> ReportJson {
    ReportJson {
        whole: found.is_complete(),
        log: found.log.map(|log| log.to_string()),
        shard: found.shard.map(|shard| shard.0),
        start: found.start.0,
        records: found.runs().map(|run| run.records).sum(),
        parts: found.parts.into_iter().map(part_json).collect(),
        tail: found.tail.map(|(from, cause)| TailJson { from: from.0, cause }),
    }
}

fn part_json(part: Part) -> PartJson {
    match part {
        Part::Run(run) => PartJson::Run {
            from: run.from.0,
            to: run.to.0,
            epochs: run.epochs,
            blocks: run.blocks,
            records: run.records,
            history: history(&run.continuity),
        },
        Part::Gap(Gap { from, to, cause }) => PartJson::Gap { from: from.0, to: to.0, cause },
    }
}

fn history(continuity: &Continuity) -> HistoryJson {
    match continuity {
        Continuity::Proven => HistoryJson { history: "proven", cause: None },
        Continuity::Unproven => HistoryJson { history: "unproven", cause: None },
        Continuity::Diverged(cause) => HistoryJson { history: "other", cause: Some(cause.clone()) },
    }
}

//! `wal verify`: checks whether a log is sound.
//!
//! The exit code is 1 if, and only if, the log could be read and is not sound.

use std::path::Path;

use outrigger_wal::internals::VerifyOptions;
use outrigger_wal::{Finding, TornTail, VerifyReport};
use serde::Serialize;

use super::{log_directory, open};
use crate::output::{Lines, print_json};
use crate::{Error, Verdict};

#[derive(Serialize)]
struct ReportJson {
    sound: bool,
    log: Option<String>,
    #[serde(rename = "content")]
    shard: Option<i32>,
    start: u64,
    end: u64,
    hash: String,
    clean: bool,
    segments: usize,
    blocks: u64,
    records: u64,
    stored_bytes: u64,
    /// The length without compression.
    plain_bytes: u64,
    epochs: Vec<EpochJson>,
    tail: Option<TailJson>,
    findings: Vec<FindingJson>,
    foreign: Vec<String>,
}

#[derive(Serialize)]
struct EpochJson {
    epoch: u64,
    nonce: String,
    start: u64,
    instance: String,
}

#[derive(Serialize)]
struct TailJson {
    from: u64,
    to: u64,
    cause: String,
    suspicion: Option<String>,
}

#[derive(Serialize)]
struct FindingJson {
    segment: String,
    lsn: u64,
    cause: String,
}

/// Checks every stored byte of the log in `dir` and prints the result.
pub(crate) fn verify(dir: &Path, json: bool) -> Result<Verdict, Error> {
    let directory = log_directory(dir)?;
    let mut disk = open(&directory)?;
    let report = outrigger_wal::internals::verify(&mut disk, &VerifyOptions::default())
        .map_err(|error| Error::log(&directory, error))?;

    let verdict = Verdict::good_if(report.is_sound());
    if json {
        print_json(&as_json(report))?;
    } else {
        print_text(&directory, &report)?;
    }
    Ok(verdict)
}

fn print_text(directory: &Path, report: &VerifyReport) -> Result<(), Error> {
    let mut lines = Lines::new();
    let state = if report.is_sound() { "sound" } else { "NOT SOUND" };
    lines.text(format_args!(
        "{}: {state}: {} records in {} blocks, {} bytes ({} without compression), \
         from LSN {} to {}, {}",
        directory.display(),
        report.records,
        report.blocks,
        report.bytes,
        report.plain_bytes,
        report.start,
        report.end,
        if report.clean { "closed cleanly" } else { "not closed cleanly" }
    ))?;

    for Finding { file, lsn, cause } in &report.findings {
        lines.text(format_args!("  {file}: LSN {lsn} ({}): {cause}", lsn.0))?;
    }

    if let Some(TornTail { from, to, cause, suspicion }) = &report.tail {
        lines.text(format_args!("  after the end, from {from} to {to}: {cause}"))?;
        if let Some(suspicion) = suspicion {
            lines.text(format_args!("    {suspicion}"))?;
        }
    }

    for name in &report.foreign {
        lines.text(format_args!("  {name}: not a file of this log"))?;
    }
    lines.finish()
}

fn as_json(report: VerifyReport) -> ReportJson {
    ReportJson {
        sound: report.is_sound(),
        log: report.log.map(|log| log.to_string()),
        shard: report.shard.map(|shard| shard.0),
        start: report.start.0,
        end: report.end.0,
        hash: report.hash.to_string(),
        clean: report.clean,
        segments: report.segments.len(),
        blocks: report.blocks,
        records: report.records,
        stored_bytes: report.bytes,
        plain_bytes: report.plain_bytes,
        epochs: report
            .epochs
            .iter()
            .map(|entry| EpochJson {
                epoch: entry.epoch.number,
                nonce: format!("{:032x}", entry.epoch.nonce),
                start: entry.start.0,
                instance: entry.instance.to_string(),
            })
            .collect(),
        tail: report.tail.map(|tail| TailJson {
            from: tail.from.0,
            to: tail.to.0,
            cause: tail.cause,
            suspicion: tail.suspicion,
        }),
        findings: report
            .findings
            .into_iter()
            .map(|finding| FindingJson {
                segment: finding.file.to_string(),
                lsn: finding.lsn.0,
                cause: finding.cause,
            })
            .collect(),
        foreign: report.foreign,
    }
}

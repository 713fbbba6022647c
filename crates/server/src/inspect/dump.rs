//! `wal dump`: prints the blocks and records of a log, one block per line.
//!
//! Memory is bounded by one block.

use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrigger_wal::internals::scan_blocks;
use outrigger_wal::{Block, Lsn, Record, RecordFlag, Wal};
use serde::Serialize;

use super::{log_directory, open};
use crate::output::{Lines, print_error};
use crate::{Error, Verdict};

/// Options of `wal dump`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DumpOptions {
    /// Start with the block that holds this LSN; `None`: with the first block.
    pub(crate) from: Option<Lsn>,
    /// Limit of the number of blocks.
    pub(crate) limit: Option<u64>,
    /// Include the bytes of the records.
    pub(crate) data: bool,
    /// Print one JSON object per block.
    pub(crate) json: bool,
}

#[derive(Serialize)]
struct BlockLine {
    lsn: u64,
    end: u64,
    epoch: u64,
    kind: &'static str,
    stored_len: u32,
    /// The length without compression.
    plain_len: u32,
    records: Vec<RecordLine>,
}

#[derive(Serialize)]
pub(super) struct RecordLine {
    lsn: u64,
    end: u64,
    len: usize,
    crc32: u32,
    /// The space holds no record of the user.
    #[serde(skip_serializing_if = "is_false")]
    void: bool,
    /// The next record belongs to the same atomic batch.
    #[serde(skip_serializing_if = "is_false")]
    batch_continues: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a reference")]
const fn is_false(flag: &bool) -> bool {
    !*flag
}

/// Prints the blocks of the log in `dir`.
///
/// # Errors
/// The log cannot be read, or begins after `from`. If a closed log has a corrupt block, the error
/// follows the good blocks before it.
pub(crate) fn dump(dir: &Path, options: DumpOptions) -> Result<Verdict, Error> {
    let directory = log_directory(dir)?;
    let mut disk = open(&directory)?;
    let from = match options.from {
        Some(from) => from,
        None => Wal::read_only(&directory)
            .and_then(|mut log| log.start_lsn())
            .map_err(|error| Error::log(&directory, error))?,
    };

    let mut blocks = scan_blocks(&mut disk, from).map_err(|error| Error::log(&directory, error))?;
    crate::output::is_the_result();
    let mut lines = Lines::new();
    for _ in 0..options.limit.unwrap_or(u64::MAX) {
        let Some(block) = blocks.next() else { break };
        match block.and_then(|block| block_line(&block, options.data, &directory)) {
            Ok(block) if options.json => lines.json(&block)?,
            Ok(block) => print_text(&mut lines, &block)?,
            Err(error) => {
                lines.finish()?;
                return Err(Error::log(&directory, error));
            }
        }
    }
    lines.finish()?;

    if !options.json
        && let Some((lsn, reason)) = blocks.end_cause()
    {
        print_error(format_args!("the log ends at {lsn} ({}): {reason}", lsn.0));
    }
    Ok(Verdict::Good)
}

fn block_line(
    block: &Block,
    with_data: bool,
    directory: &Path,
) -> Result<BlockLine, outrigger_wal::Error> {
    let mut records = Vec::new();
    for record in block.records().map_err(|cause| undecodable(block, directory, cause))? {
        let record = record.map_err(|cause| undecodable(block, directory, cause))?;
        records.push(record_line(&record, with_data));
    }

    Ok(BlockLine {
        lsn: block.lsn().0,
        end: block.end().0,
        epoch: block.epoch(),
        kind: block.kind().as_str(),
        stored_len: block.header().stored_len,
        plain_len: block.header().plain_len(),
        records,
    })
}

/// The scan has verified the bytes of the block. If it cannot be decoded, it was written that way,
/// so it is reported as foreign and not as corrupt.
fn undecodable(block: &Block, directory: &Path, cause: impl ToString) -> outrigger_wal::Error {
    outrigger_wal::Error::Foreign {
        name: format!("{}: the block at LSN {}", directory.display(), block.lsn()),
        cause: cause.to_string(),
    }
}

pub(super) fn record_line(record: &Record, with_data: bool) -> RecordLine {
    RecordLine {
        lsn: record.lsn.0,
        end: record.end.0,
        len: record.body.len(),
        crc32: crc32fast::hash(&record.body),
        void: record.flag == RecordFlag::Void,
        batch_continues: record.flag == RecordFlag::BatchContinues,
        data: with_data.then(|| BASE64_STANDARD.encode(&record.body)),
    }
}

fn print_text(lines: &mut Lines, block: &BlockLine) -> Result<(), Error> {
    lines.text(format_args!(
        "{:>12} {:>12}  epoch {:<4} {:<12} {:>8} B of {:>8} B  {} records",
        Lsn(block.lsn).to_string(),
        Lsn(block.end).to_string(),
        block.epoch,
        block.kind,
        block.stored_len,
        block.plain_len,
        block.records.len()
    ))?;

    for record in &block.records {
        lines.text(format_args!(
            "  {:>12} {:>12}  {:>8} B  crc32 {:08x}{}{}",
            Lsn(record.lsn).to_string(),
            Lsn(record.end).to_string(),
            record.len,
            record.crc32,
            if record.void { "  void" } else { "" },
            record.data.as_ref().map_or_else(String::new, |data| format!("  {data}"))
        ))?;
    }

    Ok(())
}

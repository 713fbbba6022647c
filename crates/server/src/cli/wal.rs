//! `outrigger wal`: the options of the commands that read a log, which are in [`crate::inspect`].

use std::path::PathBuf;

use clap::Subcommand;
use outrigger_input::parse_path;
use outrigger_wal::Lsn;

use crate::inspect::{self, DumpOptions};
use crate::{Error, Verdict};

#[derive(Debug, Subcommand)]
pub(super) enum Wal {
    /// Print the blocks of a log, with their records
    ///
    /// With --json each block is one object: lsn, end, epoch, kind, stored_len, plain_len (without
    /// compression), records. Each record has lsn, end, len, crc32 (CRC-32 IEEE) and, with --data,
    /// data in base64. LSNs are plain integers.
    Dump {
        /// A data directory, or the directory wal/ of one
        #[arg(value_parser = parse_path)]
        dir: PathBuf,
        /// Start with the block that holds this LSN, given as 4096 or 0/1000 (hexadecimal)
        #[arg(long, value_name = "LSN")]
        from: Option<Lsn>,
        /// Print at most this many blocks
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
        /// Include the bytes of the records
        #[arg(long)]
        data: bool,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
    /// Check every stored byte of a log; exit code 1 if it is not sound
    Verify {
        /// A data directory, or the directory wal/ of one
        #[arg(value_parser = parse_path)]
        dir: PathBuf,
        /// Print one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Show what is still readable of a corrupt log, and the gaps; exit code 1 if there are any
    ///
    /// The log is only read, even while its instance runs. With --out its records are written to a
    /// file, one JSON object per line. Each run of blocks begins with {"run": LSN, "history":
    /// proven, unproven or other}; its records follow as in `wal dump --json --data`. Between two
    /// runs records are missing, or the runs do not belong together.
    Salvage {
        /// A data directory, or the directory wal/ of one
        #[arg(value_parser = parse_path)]
        dir: PathBuf,
        /// Write the records to this file, which must not exist yet
        #[arg(long, value_name = "FILE")]
        #[arg(value_parser = parse_path)]
        out: Option<PathBuf>,
        /// Print one JSON object
        #[arg(long)]
        json: bool,
    },
}

impl Wal {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        match self {
            Self::Dump { dir, from, limit, data, json } => {
                inspect::dump(&dir, DumpOptions { from, limit, data, json })
            }
            Self::Verify { dir, json } => inspect::verify(&dir, json),
            Self::Salvage { dir, out, json } => inspect::salvage(&dir, out.as_deref(), json),
        }
    }
}

//! `outrigger store`.

use std::path::PathBuf;

use clap::Subcommand;

use crate::{Error, Verdict, inspect};

#[derive(Debug, Subcommand)]
pub(super) enum Store {
    /// Print the rows of a stopped instance, as of its latest checkpoint
    ///
    /// With --json the first line is an object with applied_lsn; each further line is a row with
    /// key and value. Anything that is not UTF-8 is in base64, and key_encoding or value_encoding
    /// says so.
    Dump {
        /// Data directory of an instance that is not running
        data_dir: PathBuf,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
}

impl Store {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let Self::Dump { data_dir, json } = self;
        super::data_owner::become_owner(&data_dir)?;
        inspect::dump_store(&data_dir, json)
    }
}

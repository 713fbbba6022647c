//! `outrigger store`: the options of the command that reads a store, which is in
//! [`crate::inspect`].

use std::path::PathBuf;

use clap::Subcommand;
use outrigger_input::parse_path;

use crate::{Error, Verdict, inspect};

#[derive(Debug, Subcommand)]
pub(super) enum Store {
    /// Print the rows of a stopped instance, with those in its log, as `kv load` reads them
    ///
    /// Loading them overwrites newer rows. The instance's files are not changed: its log is
    /// replayed into a copy of its store, which needs room in TMPDIR. Standard error says which
    /// part of the log is not known to be committed. Exit code 1 if the log is damaged.
    Dump {
        /// Data directory of an instance that is not running, or one that was set aside in it
        #[arg(value_parser = parse_path)]
        data_dir: PathBuf,
        /// Leave out the log that is not known to be committed; it may hold acknowledged writes
        #[arg(long)]
        committed: bool,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
}

impl Store {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let Self::Dump { data_dir, committed, json } = self;
        inspect::dump_store(&data_dir, inspect::StoreDumpOptions { committed, json })
    }
}

//! `outrigger group`: the library's commands for a group of nodes, which has no coordinator.

use std::path::PathBuf;

use clap::Args;
use outrigger_node::internals::GroupOptions;

use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Group {
    #[arg(from_global)]
    tls: Option<PathBuf>,
    #[command(flatten)]
    options: GroupOptions,
}

impl Group {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        Ok(Verdict::good_if(self.options.run(self.tls, "outrigger group")?))
    }
}

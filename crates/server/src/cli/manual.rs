//! `outrigger completions` and `outrigger man-pages`, made from the definition of the commands.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::Arguments;
use crate::output::print_bytes;
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Completions {
    /// The shell that will read the script
    shell: Shell,
}

impl Completions {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Arguments::command(), "outrigger", &mut script);
        print_bytes(&script).map(|()| Verdict::Good)
    }
}

#[derive(Debug, Args)]
pub(super) struct ManPages {
    /// Directory for the pages
    dir: PathBuf,
}

impl ManPages {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        std::fs::create_dir_all(&self.dir)
            .and_then(|()| clap_mangen::generate_to(Arguments::command(), &self.dir))
            .map_err(|cause| Error::file("cannot be written", &self.dir, cause))?;
        Ok(Verdict::Good)
    }
}

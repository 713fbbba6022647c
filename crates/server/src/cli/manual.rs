//! The list of verbs in `--help`, completions and manual pages, made from the commands' definition.

use std::path::PathBuf;

use clap::{Args, Command, CommandFactory};
use clap_complete::Shell;
use outrigger_input::parse_path;

use super::Arguments;
use crate::output::print_bytes;
use crate::{Error, Verdict};

/// The groups of verbs, each with the verb that begins it.
const HEADINGS: [(&str, &str); 7] = [
    ("state", "Daily work"),
    ("start", "Running a cluster"),
    ("init", "Building a cluster"),
    ("promote", "Emergencies"),
    ("catalog", "Inspection"),
    ("demo", "Other tools"),
    ("agent", "Daemons, which systemd and the agents start"),
];

/// Returns the command line with headings in its list of verbs, which clap has only for options.
pub(crate) fn command() -> Command {
    let command = Arguments::command();
    let mut list = String::new();
    let title = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();

    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
        let name = verb.get_name();
        let about = verb.get_about().unwrap_or_default();
        if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| *first == name) {
            list.push_str(&format!("\n{title}{heading}:{title:#}\n"));
        }
        list.push_str(&format!("  {literal}{name:16}{literal:#} {about}\n"));
    }

    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{list}\n{title}Options:{title:#}\n\
         {{options}}{{after-help}}"
    ))
}

#[derive(Debug, Args)]
pub(super) struct Completions {
    /// The shell that will read the script
    shell: Shell,
}

impl Completions {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Arguments::command(), "outrigger", &mut script);
        print_bytes(&script)?;
        Ok(Verdict::Good)
    }
}

#[derive(Debug, Args)]
pub(super) struct ManPages {
    /// Directory for the pages
    #[arg(value_parser = parse_path)]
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

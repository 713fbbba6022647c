//! The command line with which an agent starts the program of a segment.
//!
//! `outrigger` has these commands among its own. An embedder's program gets them after its own
//! arguments. Agents and programs are upgraded separately, so the options are a format.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Parser, ValueEnum};
use outrigger_input::Address;
use outrigger_node::{Error, ErrorKind};

use super::{INIT_VARIABLE, StartMode, exit_report, signals};
use crate::archive::restore::RESTORE_COMMAND;

/// What an agent starts a program for.
#[derive(Clone, PartialEq, Eq, Debug, Parser)]
#[command(no_binary_name = true)]
pub enum SegmentCommand {
    /// Serve a replica.
    Instance(StartArgs),
    /// Replace the files of a replica with those of its primary.
    Rebuild(RebuildArgs),
    /// Fill a data directory from an archive.
    #[command(name = RESTORE_COMMAND)]
    Restore(ProcessArgs),
}

// Clap would take the doc comments of these structs for the descriptions of their commands.
#[expect(missing_docs, reason = "see above")]
#[derive(Clone, PartialEq, Eq, Debug, Args)]
pub struct ProcessArgs {
    /// The file that the agent has written for this process
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Kill this process when its parent, which has this process id, ends
    #[arg(long, value_name = "PID", hide = true)]
    die_with: Option<u32>,
}

#[expect(missing_docs, reason = "see above")]
#[derive(Clone, PartialEq, Eq, Debug, Args)]
pub struct StartArgs {
    #[command(flatten)]
    pub process: ProcessArgs,
    /// Create the data directory first; it must be empty or missing
    #[arg(long, env = outrigger_input::unless_empty(INIT_VARIABLE), hide_env = true)]
    init: bool,
}

#[expect(missing_docs, reason = "see above")]
#[derive(Clone, PartialEq, Eq, Debug, Args)]
pub struct RebuildArgs {
    #[command(flatten)]
    pub process: ProcessArgs,
    /// Addresses of the acting primary; the first that answers is used
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    #[arg(value_parser = Address::parse_remote)]
    pub from: Vec<String>,
    /// Limit in bytes per second, at least 32768
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(32_768..))]
    pub(super) max_rate: Option<u64>,
    /// If only the log is corrupt, repair it instead of rebuilding everything
    #[arg(long)]
    pub(super) repair: bool,
    /// How to show progress
    #[arg(long, value_enum, default_value_t = ProgressStyle::Text)]
    pub progress: ProgressStyle,
    /// Keep the old data in `set-aside/`
    #[arg(long)]
    pub keep_old: bool,
}

/// How a rebuild prints its progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
#[expect(missing_docs, reason = "clap would list them in the help")]
pub enum ProgressStyle {
    None,
    Text,
    Json,
}

impl SegmentCommand {
    /// Returns `None` unless an agent has started this process.
    pub(super) fn of_this_process() -> Option<Result<Self, Error>> {
        if !exit_report::is_child_of_agent() {
            return None;
        }
        Self::find_in(&std::env::args_os().collect::<Vec<_>>())
    }

    fn find_in(arguments: &[OsString]) -> Option<Result<Self, Error>> {
        // The program's own arguments come first and may contain these words too, so the last match
        // counts.
        let is_command =
            |word: &OsString| word.to_str().is_some_and(<Self as clap::Subcommand>::has_subcommand);
        let start =
            arguments.windows(2).rposition(|pair| is_command(&pair[0]) && pair[1] == "--config")?;

        Some(Self::try_parse_from(&arguments[start..]).map_err(|error| {
            let error = error.to_string();
            let cause = error.lines().next().unwrap_or_default().trim_start_matches("error: ");
            Error::new(
                ErrorKind::Config,
                format_args!("the agent's command is not understood: {cause}"),
            )
            .with_advice("build the program with the agent's release")
        }))
    }

    pub(super) const fn process(&self) -> &ProcessArgs {
        match self {
            Self::Instance(StartArgs { process, .. })
            | Self::Rebuild(RebuildArgs { process, .. })
            | Self::Restore(process) => process,
        }
    }
}

impl ProcessArgs {
    /// Makes this process exit with its parent, if it was asked to. A change of user undoes that.
    ///
    /// # Errors
    /// The parent has exited already.
    pub fn tie_to_parent(&self) -> Result<(), Error> {
        self.die_with.map_or(Ok(()), signals::die_with)
    }
}

impl StartArgs {
    /// Returns how the data directory is treated.
    #[must_use]
    pub const fn mode(&self) -> StartMode {
        if self.init { StartMode::Init } else { StartMode::Existing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<Result<SegmentCommand, Error>> {
        SegmentCommand::find_in(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn the_arguments_of_an_agent_follow_those_of_the_program() {
        assert_eq!(parse("accounts --role instance"), None);

        let process = ProcessArgs { config: "a.toml".into(), die_with: None };
        assert_eq!(
            parse("accounts --role instance instance --config a.toml --init"),
            Some(Ok(SegmentCommand::Instance(StartArgs { process: process.clone(), init: true })))
        );

        let rebuild = "accounts rebuild --config a.toml --repair --from a:1,b:2 --progress json \
                       --max-rate 70000 --die-with 9";
        let expected = RebuildArgs {
            process: ProcessArgs { die_with: Some(9), ..process },
            from: vec!["a:1".to_owned(), "b:2".to_owned()],
            max_rate: Some(70_000),
            repair: true,
            progress: ProgressStyle::Json,
            keep_old: false,
        };
        assert_eq!(parse(rebuild), Some(Ok(SegmentCommand::Rebuild(expected))));
    }

    #[test]
    fn an_option_that_is_not_understood_is_not_skipped() {
        let error = parse("accounts instance --config a.toml --new").unwrap().unwrap_err();
        assert!(error.to_string().contains("--new"), "{error}");
    }
}

//! `outrigger demo`.

use std::path::PathBuf;

use clap::{Args, value_parser};

use crate::demo::{DemoOptions, Kill, Mirrors, run};
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Demo {
    /// Number of hosts; each is a loopback address with its own agent
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u8).range(2..=16))]
    hosts: u8,
    /// Primaries per host
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u8).range(1..=8))]
    segments_per_host: u8,
    /// How to place the mirrors
    #[arg(long, value_enum, default_value_t = Mirrors::Group)]
    mirroring: Mirrors,
    /// Target to kill under load [default: a host; without mirrors a primary]
    #[arg(long, value_enum)]
    kill: Option<Kill>,
    /// Delete rows by mistake, lose all hosts with their disks, and restore from an archive
    #[arg(long, conflicts_with = "kill")]
    disaster: bool,
    /// CSV file with rows to load; without it a built-in data set is loaded over and over
    #[arg(long, value_name = "FILE", requires = "key")]
    input: Option<PathBuf>,
    /// Column that holds the key
    #[arg(long, value_name = "COLUMN", requires = "input")]
    key: Option<String>,
    /// Working directory, which must be empty or missing
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Keep the cluster running until Ctrl-C, then keep the folder with its logs, stores and
    /// acknowledgements
    #[arg(long)]
    keep: bool,
    /// Do not encrypt connections; otherwise temporary certificates are created
    #[arg(long)]
    no_tls: bool,
    /// Print one JSON object as the last line
    #[arg(long)]
    json: bool,
}

impl Demo {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let Self { hosts, segments_per_host, mirroring, kill, disaster, dir, keep, json, .. } =
            self;
        let (input, tls) = (self.input.zip(self.key), !self.no_tls);
        run(DemoOptions {
            hosts,
            segments_per_host,
            mirroring,
            kill,
            disaster,
            input,
            dir,
            keep,
            tls,
            json,
        })
    }
}

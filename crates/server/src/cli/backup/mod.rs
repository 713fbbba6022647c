//! `outrigger backup`: the archive of a cluster.
//!
//! By default a command reaches the archive through the coordinator, so it needs neither the
//! credentials of the object store nor the key. With `--from` it opens the archive itself, which
//! works without a cluster. [`Source`] makes that choice.

mod contents;
mod history_loss;
mod rows;
mod second_site;
pub(super) mod settings;
mod url_option;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use outrigger_archive::internals::{Archive, Inventory};
use outrigger_archive::{Location, Target};
use outrigger_cluster::internals::admin::{Answer, ArchiveChange, ArchiveRequest, Request};
use outrigger_cluster::internals::{Relay, ask_coordinator};
use outrigger_input::{parse_path, shell_word};
use outrigger_node::internals::build_runtime;

pub(super) use self::url_option::UrlOption;
use super::admin_client::{AdminClient, answer_error};
use super::confirm::{Confirm, DryRun};
use super::state::archive::verification_warning;
use crate::{Error, Verdict, advice};

#[derive(Debug, Subcommand)]
pub(super) enum Backup {
    /// Start, change or stop the archiving of a running cluster
    Configure(settings::Configure),
    /// Show the restorable moments and the restore points
    List(Source),
    /// Mark the present state as a restore point, which stays until it is deleted
    #[command(name = "mark", visible_alias = "create")]
    Create {
        /// Name of the restore point
        name: String,
        #[command(flatten)]
        dry_run: DryRun,
        #[command(flatten)]
        client: AdminClient,
    },
    /// Delete a restore point
    Delete {
        /// Name of the restore point
        name: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        source: Source,
    },
    /// Read every object; exit code 1 if one is corrupt or missing
    Verify {
        /// Also restore each snapshot in TMPDIR, replay the log, and compare with the next snapshot
        #[arg(long)]
        deep: bool,
        #[command(flatten)]
        source: Source,
    },
    /// Upload the whole state again, so that later moments need no older object
    Snapshot {
        /// Afterwards, stop reporting the objects and moments that are known to be lost
        #[arg(long)]
        accept_losses: bool,
        #[command(flatten)]
        dry_run: DryRun,
        #[command(flatten)]
        source: Source,
    },
    /// Create a new cluster from an archive; repeat the command after an interruption
    Restore(super::init::Restore),
    /// Print the value that a row had; exit code 1 if there was none
    Get {
        /// Key of the row
        key: String,
        #[command(flatten)]
        state: rows::PastState,
    },
    /// Print the rows that a content had, as `kv load` reads them: key, tab, value
    Export {
        /// Export only this content (shard) [default: all, one after the other]
        #[arg(long = "content", value_name = "N")]
        shard: Option<i32>,
        #[command(flatten)]
        state: rows::PastState,
    },
    /// Make a second site independent, so that it accepts writes
    #[command(name = "promote-site", visible_alias = "promote")]
    Promote(second_site::Promote),
    /// Change the URL or the key with which a second site reads its source's archive
    Follow(second_site::Follow),
}

/// The archive of a command.
#[derive(Debug, Args)]
pub(super) struct Source {
    /// Open the archive at this URL directly [default: the cluster's, through its coordinator]
    #[arg(long, value_name = "URL", value_parser = UrlOption)]
    from: Option<String>,
    /// The key of an encrypted archive
    #[arg(long, value_name = "FILE", value_parser = absolute)]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    client: AdminClient,
}

/// Parses a path for other processes, which have another working directory.
pub(super) fn absolute(text: &str) -> anyhow::Result<PathBuf> {
    Ok(std::path::absolute(parse_path(text)?)?)
}

/// Returns a way to the archive through the coordinator.
fn relay(client: &AdminClient, max_wait: Duration) -> Relay {
    Relay {
        client: client.cluster.client.clone(),
        address: client.address.coordinator.clone(),
        max_wait,
    }
}

/// Returns the options with which a command opens this archive.
pub(super) fn archive_options(Location { url, key_file }: &Location) -> String {
    let from = format!("--from {}", shell_word(url));
    match key_file {
        Some(file) => format!("{from} --key-file {}", shell_word(file)),
        None => from,
    }
}

impl Source {
    fn open(&self) -> Result<Archive, Error> {
        let Self { from, key_file, client } = self;
        let url = match from {
            Some(url) => url.clone(),
            None => self.url_of_cluster()?,
        };

        if from.is_none() && key_file.is_none() {
            return Ok(relay(client, client.timeouts.stall()).into_archive());
        }

        let location = Location { url, key_file: key_file.clone() };
        if from.is_some() {
            advice::name_archive(archive_options(&location));
        }
        Ok(Archive::open_with_timeout(&location, client.timeouts.response())?)
    }

    /// Returns the name of the cluster, for a plan. An archive that is given by its URL may belong
    /// to another cluster than the current one.
    fn cluster(&self) -> Result<String, Error> {
        Ok(match &self.from {
            Some(url) => format!("of the archive {url}"),
            None => build_runtime()?.block_on(self.client.name()),
        })
    }

    fn url_of_cluster(&self) -> Result<String, Error> {
        let report = build_runtime()?.block_on(settings::report(&self.client));
        let cause = match report.map(|report| report.settings.location) {
            Ok(Some(location)) => return Ok(location.url),
            Ok(None) => "the cluster has no archive, so give the URL of one; \
                         `outrigger backup configure --archive URL` starts one"
                .to_owned(),
            Err(error) => format!(
                "give the URL of the archive, because the cluster cannot be asked for it: {error}"
            ),
        };
        Err(Error::Option { option: "--from", cause })
    }

    /// Changes the archive directly if it was given by its URL, and else through the coordinator.
    fn change(&self, change: ArchiveChange) -> Result<(), Error> {
        if self.from.is_some() {
            return Ok(change.apply(&self.open()?)?);
        }
        relay(&self.client, self.client.timeouts.stall()).ask(ArchiveRequest::Change(change))?;
        Ok(())
    }
}

fn not_key_value() -> Error {
    Error::refused(
        "an embedder's program has written this archive, and only that program can read its state",
    )
}

async fn create_point(
    name: String,
    dry_run: DryRun,
    client: &AdminClient,
) -> Result<Verdict, Error> {
    Target::check_name(&name)?;
    let request = Request::CreateRestorePoint(name);
    dry_run.stop(client, request.change()).await?;

    let address = &client.address.coordinator;
    let answer =
        ask_coordinator(&client.cluster, address, &request, client.timeouts.stall()).await?;
    let Answer::Done { text } = answer else { return Err(answer_error(answer)) };

    let warning = verification_warning(&settings::report(client).await?);
    client.print_outcome(&text, warning.as_slice())
}

fn delete_point(name: &str, confirm: Confirm, source: &Source) -> Result<(), Error> {
    let archive = source.open()?;
    let plan = history_loss::of_deletion(&Inventory::read(&archive)?, name)
        .ok_or_else(|| Error::Partial(format!("there is no restore point {name}")))?;
    confirm.plan_for(&source.cluster()?, &plan, source.client.json, "Delete it?")?;

    source.change(ArchiveChange::DeletePoint(name.to_owned()))?;
    source.client.print_done(&format!("the restore point {name} is deleted"))
}

impl Backup {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        if matches!(self, Self::List(_) | Self::Get { .. } | Self::Export { .. }) {
            crate::output::is_the_result();
        }

        match self {
            Self::Configure(configure) => build_runtime()?.block_on(configure.run())?,
            Self::Promote(promote) => build_runtime()?.block_on(promote.run())?,
            Self::Follow(follow) => build_runtime()?.block_on(follow.run())?,
            Self::Create { name, dry_run, client } => {
                return build_runtime()?.block_on(create_point(name, dry_run, &client));
            }
            Self::Delete { name, confirm, source } => delete_point(&name, confirm, &source)?,
            Self::List(source) => contents::list(&source)?,
            Self::Verify { deep, source } => return contents::verify(&source, deep),
            Self::Snapshot { accept_losses, dry_run, source } => {
                let more = if accept_losses { ", and accept the known losses" } else { "" };
                let plan = format!("upload the whole state{more}");
                dry_run.stop_for(&source.cluster()?, &plan, source.client.json)?;
                contents::snapshot(&source, accept_losses)?;
            }
            Self::Restore(restore) => return restore.run(),
            Self::Get { key, state } => state.print_row(&key)?,
            Self::Export { shard, state } => state.export(shard)?,
        }

        Ok(Verdict::Good)
    }
}

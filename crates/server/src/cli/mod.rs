//! The command line: the list of commands, and the dispatch to their modules.
//!
//! Each command is a struct with its options and a `run` method. Its doc comments are its help
//! text, and `docs/operating/commands.md` is generated from them. Most commands that change a
//! cluster take the same steps: they read its state ([`admin_client`]), show a plan ([`page`]), ask
//! for [confirmation](confirm), submit a task to the coordinator, and follow it ([`operations`]).
//!
//! Ctrl-C ends a command that only reads at once (130 in a shell). Commands that own processes or
//! files shut down cleanly, and those that write say what is left unfinished.

mod activation;
mod admin_client;
mod agent_reload;
mod backup;
mod catalog;
mod cert;
mod compare;
mod confirm;
mod context;
mod data_owner;
mod expand;
mod forced_recovery;
mod forced_recovery_plan;
mod group;
mod hosts;
mod init;
mod init_plan;
mod input_file;
mod kv;
mod layout;
mod lifecycle;
mod manual;
mod mirrors;
mod monitoring;
mod network_check;
mod operations;
mod page;
mod process;
mod promote;
mod readdress;
mod recover;
mod remove_host;
mod settings;
mod standby;
mod state;
mod store;
mod switchover;
mod time;
mod timeouts;
mod version;
mod votes;
mod wal;
mod wipe;

use clap::{Parser, Subcommand};
use outrigger_cluster::internals::{AgentConfig, ClusterConfig, ProcessArgs, StartArgs};
use outrigger_input::{Table, key_help};

use crate::{Error, Verdict};

pub use self::context::ClusterOptions;
pub(crate) use self::manual::command;
pub use self::timeouts::parse_seconds;

/// A key-value server on a replicated write-ahead log, with automatic failover
#[derive(Debug, Parser)]
#[command(
    name = "outrigger",
    version,
    max_term_width = 100,
    after_help = "A content is a shard: a part of the data, kept by a primary and its \
                  mirror.\n\nExit codes: 0 success, 1 something is wrong or incomplete, 2 error, \
                  130 interrupted."
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    cluster: ClusterOptions,
}

// `--help` keeps this order, and inserts the headings of `manual`.
#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the state of the cluster
    State(state::State),
    /// Watch the cluster live: contents, hosts, lag, rates, problems and history
    ///
    /// Without a terminal, or with --json, this prints one view and exits.
    Top(monitoring::top::Top),
    /// Recover failed instances, and wait until they are in sync
    Recover(recover::Recover),
    /// List, follow and cancel operations, such as a recovery or a rolling restart
    Operations(operations::Operations),
    /// Swap the roles of a content's primary and mirror, without a failed write
    Switchover(switchover::Switchover),
    /// Activate, create or remove the standby; also spelled activate-standby and so on
    #[command(subcommand)]
    Standby(Standby),
    /// Configure, verify, read and restore the archive, and manage a second site
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Read and write rows
    Kv(kv::Kv),
    /// Start a cluster, or a host after its maintenance
    Start(lifecycle::Start),
    /// Stop a cluster, or a host for its maintenance
    Stop(lifecycle::Stop),
    /// Restart a cluster, one content or one host
    Restart(lifecycle::Restart),
    /// Show and change the cluster's settings
    Config(settings::Settings),
    /// Save, choose and list the clusters that you work with
    Context(context::Contexts),
    /// Create a cluster from its file, and make it the current context
    #[command(after_long_help = key_help(ClusterConfig::keys()))]
    Init(init::Init),
    /// Create certificates for hosts, administrators and clients
    Cert(cert::Cert),
    /// Add hosts, with their primaries and mirrors
    Expand(expand::Expand),
    /// Add or move mirrors; also spelled add-mirrors and move-mirrors
    #[command(subcommand)]
    Mirrors(Mirrors),
    /// Remove a host that has no instances any more, with its vote
    RemoveHost(remove_host::RemoveHost),
    /// Show which agents vote, and add or remove votes
    Votes(votes::Votes),
    /// Replace a failed primary by hand; use `switchover` if the primary still works
    Promote(promote::Promote),
    /// Short for `backup restore`
    #[command(hide = true)]
    Restore(init::Restore),
    /// Delete the data of a stopped cluster, so that its hosts can be used for a new one
    Wipe(wipe::Wipe),
    /// Show a table of the catalog, with WarehousePG's columns
    Catalog(catalog::Catalog),
    /// Show the release of every process, and the protocols that it speaks
    Version(version::Version),
    /// Check that the replicas of a content are equal, while the cluster runs
    Compare(compare::Compare),
    /// Inspect a log
    #[command(subcommand)]
    Wal(wal::Wal),
    /// Inspect a store
    #[command(subcommand)]
    Store(store::Store),
    /// Run a small cluster, kill a part of it under load, and show that no row is lost
    Demo(crate::demo::Demo),
    /// Show and change a group of nodes: an embedder's server that needs no coordinator
    Group(group::Group),
    /// Print the script that completes these commands in a shell
    Completions(manual::Completions),
    /// Write a manual page for each command
    ManPages(manual::ManPages),
    /// Run the agent of a host, which starts and watches the host's instances
    #[command(after_long_help = key_help(AgentConfig::keys()))]
    Agent(process::Agent),
    /// Run a coordinator
    Coordinator(StartArgs),
    /// Run an instance: the primary or a mirror of one content
    Instance(StartArgs),
    /// Rebuild a stopped instance from its primary; agents run this for `recover`
    Rebuild(process::Rebuild),
    /// Restore one data directory for an agent
    #[command(hide = true, name = outrigger_cluster::internals::RESTORE_COMMAND)]
    RestoreContent(ProcessArgs),
    // The names that WarehousePG's administrators know.
    #[command(hide = true)]
    AddMirrors(mirrors::AddMirrors),
    #[command(hide = true)]
    MoveMirrors(mirrors::MoveMirrors),
    #[command(hide = true)]
    InitStandby(standby::InitStandby),
    #[command(hide = true)]
    RemoveStandby(standby::RemoveStandby),
    #[command(hide = true)]
    ActivateStandby(activation::ActivateStandby),
}

#[derive(Debug, Subcommand)]
enum Mirrors {
    /// Add a mirror to every content of a running cluster that has none
    Add(mirrors::AddMirrors),
    /// Move mirrors; an old mirror is removed only when the new one is in sync
    Move(mirrors::MoveMirrors),
}

#[derive(Debug, Subcommand)]
enum Standby {
    /// Create a standby coordinator on another host
    Init(standby::InitStandby),
    /// Remove the standby coordinator and its data
    Remove(standby::RemoveStandby),
    /// Promote the standby to coordinator, or force a recovery without lost hosts
    ///
    /// The standby takes over without loss if it is in sync and a majority of the voters answer.
    /// Otherwise, list the hosts that are off for good after --lost. The other hosts then restart
    /// as a new generation of the cluster, and the most up-to-date replicas become the primaries.
    /// Without a list of hosts, --lost replaces a catalog that is lost, corrupt or out of date.
    Activate(activation::ActivateStandby),
}

fn block_on(command: impl Future<Output = Result<Verdict, Error>>) -> Result<Verdict, Error> {
    outrigger_node::internals::build_runtime()?.block_on(command)
}

/// Runs a command.
pub(crate) fn run(arguments: Arguments) -> Result<Verdict, Error> {
    // The store's tables are created by another crate, with the mode that the umask leaves.
    if !matches!(arguments.verb, Verb::ManPages(_)) {
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    }

    if matches!(arguments.verb, Verb::Catalog(_) | Verb::Top(_) | Verb::Completions(_)) {
        crate::output::is_the_result();
    }

    match arguments.verb {
        Verb::Agent(agent) => agent.run(),
        Verb::Init(init) => init.run(None),
        Verb::Restore(restore) => restore.run(),
        Verb::RestoreContent(task) => process::restore(task),
        Verb::Backup(backup) => backup.run(),
        Verb::Coordinator(start) => process::coordinator(&start),
        Verb::Instance(start) => process::instance(start),
        Verb::Rebuild(rebuild) => rebuild.run(),
        Verb::Promote(promote) => block_on(promote.run()),
        Verb::Compare(compare) => block_on(compare.run()),
        Verb::Recover(recover) => block_on(recover.run()),
        Verb::Start(start) => block_on(start.run()),
        Verb::Stop(stop) => block_on(stop.run()),
        Verb::Wipe(wipe) => block_on(wipe.run()),
        Verb::Restart(restart) => block_on(restart.run()),
        Verb::Switchover(switchover) => block_on(switchover.run()),
        Verb::Version(version) => block_on(version.run()),
        Verb::Mirrors(Mirrors::Add(command)) | Verb::AddMirrors(command) => block_on(command.run()),
        Verb::Mirrors(Mirrors::Move(command)) | Verb::MoveMirrors(command) => {
            block_on(command.run())
        }
        Verb::Expand(expand) => block_on(expand.run()),
        Verb::RemoveHost(remove) => block_on(remove.run()),
        Verb::Votes(votes) => block_on(votes.run()),
        Verb::Standby(Standby::Init(command)) | Verb::InitStandby(command) => {
            block_on(command.run())
        }
        Verb::Standby(Standby::Remove(command)) | Verb::RemoveStandby(command) => {
            block_on(command.run())
        }
        Verb::Standby(Standby::Activate(command)) | Verb::ActivateStandby(command) => {
            block_on(command.run())
        }
        Verb::Operations(operations) => block_on(operations.run()),
        Verb::State(state) => block_on(state.run()),
        Verb::Top(top) => top.run(),
        Verb::Catalog(catalog) => block_on(catalog.run()),
        Verb::Config(settings) => block_on(settings.run()),
        Verb::Context(contexts) => contexts.run(),
        Verb::Group(group) => group.run(),
        Verb::Kv(kv) => kv.run(),
        Verb::Cert(cert) => cert.run(),
        Verb::Demo(demo) => demo.run(),
        Verb::Wal(wal) => wal.run(),
        Verb::Store(store) => store.run(),
        Verb::Completions(completions) => completions.run(),
        Verb::ManPages(pages) => pages.run(),
    }
}

#[cfg(test)]
mod tests;

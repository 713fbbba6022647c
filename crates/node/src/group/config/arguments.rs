//! A ready-made command line for programs that embed a node.

use std::path::{Path, PathBuf};

use clap::{Args, CommandFactory, FromArgMatches, Parser};
#[cfg(feature = "archive")]
use outrigger_archive::internals::ArchiveUrl;
use outrigger_input::{Address, parse_name, parse_path};
use outrigger_wal::ClusterId;

use super::NodeConfig;
use super::formats::{MEMBER_KINDS, member_kind};
use crate::group::GroupCommand;
use crate::identity::TlsArguments;

/// One node of a group that fails over by itself
#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    node: NodeArgs,
}

/// The options of [`NodeConfig::from_args`], for a command line that has your own options too.
/// Needs the feature `clap`, and version 4 of that crate.
///
/// | options | set |
/// |---|---|
/// | `--dir`, `--address`, `--peers` | the arguments of [`NodeConfig::new`]; all three are required |
/// | `--clients` | the node's client address |
/// | `--init`, `--import` | the bootstrap of a new group, and its first data |
/// | `--join [KIND]`, `--group` | that the node adds itself through the peers, and to which group |
/// | `--replicas`, `--min-in-sync` | how many nodes hold the data, and how many a write needs |
/// | `--secret-file`, or the variable `OUTRIGGER_SECRET` | mutual TLS from a shared secret |
/// | `--tls-authority`, `--tls-certificate`, `--tls-key`, `--tls-members` or `--tls-any-leaf`, `--tls-operators` | mutual TLS from ordinary certificates |
/// | `--tls`, `--plaintext` | a directory with a cluster's certificates, or no TLS at all |
/// | `--archive`, `--restore-from`, `--restore-to` | backups, with the feature `archive` |
///
/// For any other setting, such as `listen` or `takeover`, add an option of your own, and pass its
/// value to the resulting [`NodeConfig`]. A lone seed refuses `--init`, because it would start a
/// second group after the loss of its disk. Give your program a subcommand that calls
/// [`Node::init`](crate::Node::init) instead.
///
/// ```
/// # use outrigger_node::{NodeArgs, NodeConfig};
/// use clap::Parser;
///
/// #[derive(Parser)]
/// struct Options {
///     #[arg(long)]
///     port: u16,
///     #[command(flatten)]
///     node: NodeArgs,
/// }
///
/// // A program calls `Options::parse()`.
/// let line = "server --port 6379 --dir data --address db1:7000 --peers db1:7000";
/// let options = Options::parse_from(line.split(' '));
/// let config = NodeConfig::from(options.node);
/// assert_eq!((options.port, config.address.as_str()), (6379, "db1:7000"));
/// # assert!(<Options as clap::CommandFactory>::command().get_about().is_none());
/// ```
#[derive(Debug, Args)]
// Otherwise clap would describe the embedder's program with the text above.
#[command(about = None, long_about = None)]
pub struct NodeArgs {
    /// The directory of all files of this node
    // clap leaves the group of a struct empty if that flattens another one. `Option<NodeArgs>` would
    // then always be `None`.
    #[arg(long, value_parser = parse_path, group = "NodeArgs")]
    dir: PathBuf,
    /// The address of this node, as the peers have it
    #[arg(long, value_name = "HOST:PORT", value_parser = Address::parse)]
    address: String,
    /// The addresses of all nodes, in the same order on each; with --join, the seeds
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', required = true)]
    #[arg(value_parser = Address::parse)]
    peers: Vec<String>,
    /// Add this node to the group of the seeds, and let other nodes add themselves
    #[arg(long, value_name = "KIND", value_parser = MEMBER_KINDS)]
    #[arg(num_args = 0..=1, default_missing_value = "replica")]
    join: Option<String>,
    /// Join only the group with this id
    #[arg(long, value_name = "ID", requires = "join")]
    group: Option<ClusterId>,
    /// Bootstrap a new group with these peers, which must all be empty; give it once, to one node
    /// (with --join, to the first of several seeds)
    #[arg(long)]
    init: bool,
    /// Existing data on the first peer, which a new group begins with; give it to all nodes
    #[arg(long, value_name = "PATH", value_parser = parse_path)]
    import: Option<PathBuf>,
    /// The address at which this node serves clients
    #[arg(long, value_name = "HOST:PORT", value_parser = Address::parse)]
    clients: Option<String>,
    /// How many of the first peers hold the data; the others only vote [default: all]
    #[arg(long)]
    replicas: Option<usize>,
    /// On how many of them a write must be durable [default: a majority]
    #[arg(long, value_name = "N")]
    min_in_sync: Option<u8>,
    /// The directory with the certificate of this host, as `outrigger cert` makes it
    #[arg(long, value_name = "DIR")]
    #[arg(value_parser = parse_path)]
    tls: Option<PathBuf>,
    #[command(flatten)]
    other_tls: TlsArguments,
    /// Names in the ordinary certificates that may administer the group
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    #[arg(value_parser = parse_name::<String>)]
    tls_operators: Option<Vec<String>>,
    /// Admit other users and hosts without certificates
    #[arg(long, conflicts_with = "tls")]
    plaintext: bool,
    /// The archive that gets the log and the state, such as file:///backups/prod
    #[arg(long, value_name = "URL", value_parser = ArchiveUrl::parse)]
    #[cfg(feature = "archive")]
    archive: Option<String>,
    /// The archive of another group, from which a new group takes its first state
    #[arg(long, value_name = "URL", value_parser = ArchiveUrl::parse)]
    #[cfg(feature = "archive")]
    restore_from: Option<String>,
    /// The state to restore
    #[arg(long, value_name = "NAME|TIME|latest", default_value_t, requires = "restore_from")]
    #[cfg(feature = "archive")]
    restore_to: outrigger_archive::Target,
}

impl NodeConfig {
    /// Reads the configuration from the command line. After `--help` or a usage error, it prints
    /// the usage and exits the process. Needs the feature `clap`. To add options of your own, use
    /// [`NodeArgs`] instead.
    ///
    /// If the first argument is `group`, it runs that [`GroupCommand`] and exits the process.
    ///
    /// A shared secret comes from the file that `--secret-file` names, or from the environment
    /// variable `OUTRIGGER_SECRET`, and never from the arguments themselves.
    #[must_use]
    pub fn from_args() -> Self {
        GroupCommand::run_if_requested();

        let matches = CommandLine::command().after_help(example_help()).get_matches();
        let given = CommandLine::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        given.node.into()
    }
}

impl From<NodeArgs> for NodeConfig {
    fn from(given: NodeArgs) -> Self {
        Self {
            join: given.join.as_deref().and_then(member_kind),
            group: given.group,
            init: given.init,
            import: given.import,
            client_address: given.clients,
            #[cfg(feature = "archive")]
            archive: given.archive,
            #[cfg(feature = "archive")]
            restore: given.restore_from.map(|from| crate::group::Restore {
                from,
                to: given.restore_to,
                key_file: None,
            }),
            replicas: given.replicas,
            min_in_sync: given.min_in_sync,
            tls: given.other_tls.into_config(given.tls, given.tls_operators),
            plaintext: given.plaintext,
            ..Self::new(given.dir, given.address, given.peers)
        }
    }
}

/// Returns the end of `--help`, with the commands that start a group on one machine.
fn example_help() -> String {
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let starts = [1, 2, 3].map(|node| start_command(&program, node)).join("\n");
    format!(
        "Three nodes on this machine, each in a terminal of its own. The last option bootstraps \
         their group,\nso leave it out after the first start:\n{starts} --init\n\nTo administer the group, see `{} group --help`.",
        program.file_name().unwrap_or_default().display()
    )
}

fn start_command(program: &Path, node: u8) -> String {
    let name = program.file_name().unwrap_or_default().display();
    format!(
        "  {} --dir /tmp/{name}/{node} --address 127.0.0.1:700{node} --clients \
         127.0.0.1:710{node} \\\n    --peers 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003",
        program.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_includes_the_options_keeps_its_own_description() {
        let command = CommandLine::command();
        let about = command.get_about().unwrap().to_string();
        assert_eq!(about, "One node of a group that fails over by itself");
        assert!(command.get_long_about().is_none());
    }

    #[test]
    fn the_options_can_be_optional_beside_a_subcommand() {
        #[derive(Parser)]
        #[command(subcommand_negates_reqs = true)]
        struct Program {
            #[command(flatten)]
            node: Option<NodeArgs>,
            #[command(subcommand)]
            task: Option<Task>,
        }
        #[derive(clap::Subcommand)]
        enum Task {
            Group(GroupCommand),
        }

        let parse = |line: &str| Program::try_parse_from(line.split(' ')).unwrap();
        assert!(parse("jobs --dir data --address db1:7000 --peers db1:7000").node.is_some());
        assert!(matches!(parse("jobs group state"), Program { node: None, task: Some(_) }));
    }
}

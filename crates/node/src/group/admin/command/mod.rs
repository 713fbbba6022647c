//! The `group` subcommands, for an embedder's program and for `outrigger`.
//!
//! Every command first asks all nodes for their reports. [`GroupState`] then carries out a change.

mod output;
mod state;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use outrigger_input::{Address, complete_commands, parse_path, shell_word, unless_empty};
use outrigger_wal::Lsn;

use self::output::Answer;
use super::group_state::GroupState;
use super::members::MemberKind;
use crate::error::Error;
use crate::identity::{Certificates, ProcessKind, TlsArguments};
use crate::node_core::NewGeneration;
use crate::process::build_runtime;
use crate::state_machine::FailedCommand;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const PEERS_VARIABLE: &str = "OUTRIGGER_PEERS";
const DEFAULT_PEERS: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// The subcommands that administer a group, for the command line of your own program. They are those
/// of `outrigger group`, and [`NodeConfig::from_args`](crate::NodeConfig::from_args) has them too.
/// Needs the feature `clap`, and version 4 of that crate.
///
/// Call [`Self::run_if_requested`] before your own parser, or, if that has subcommands already, make
/// this one of them:
///
/// ```no_run
/// # use outrigger_node::{GroupCommand, NodeArgs};
/// use clap::Parser;
///
/// #[derive(Parser)]
/// enum Program {
///     /// Run a node
///     Serve(NodeArgs),
///     /// Administer the group
///     Group(GroupCommand),
/// }
///
/// fn main() -> std::process::ExitCode {
///     match Program::parse() {
///         Program::Group(command) => command.run(),
///         Program::Serve(node) => serve(node),
///     }
/// }
/// # fn serve(_: NodeArgs) -> std::process::ExitCode { std::process::ExitCode::SUCCESS }
/// ```
#[derive(Debug, Args)]
#[command(about = "Administer a group of nodes", long_about = None)]
pub struct GroupCommand {
    /// The directory with an operator's certificate, as `outrigger cert` makes it
    #[arg(long, value_name = "DIR", global = true, value_parser = parse_path)]
    tls: Option<PathBuf>,
    #[command(flatten)]
    options: GroupOptions,
}

/// The first argument that turns a program into the administrator of its group.
const GROUP: &str = "group";

#[derive(Parser)]
enum Administration {
    #[command(name = GROUP)]
    Group(GroupCommand),
}

impl GroupCommand {
    /// If the program's first argument is `group`, runs that command and exits the process.
    /// Otherwise it returns, so that any parser can read the arguments.
    pub fn run_if_requested() {
        if std::env::args_os().nth(1).is_some_and(|first| first == GROUP) {
            let Administration::Group(command) = Administration::parse();
            std::process::exit(command.exit_code().into());
        }
    }

    /// Runs the command and prints its result. The exit code is 0, or 1 if the group needs
    /// attention, or 2 after an error. This blocks, and may be called within a runtime.
    pub fn run(self) -> ExitCode {
        ExitCode::from(self.exit_code())
    }

    fn exit_code(self) -> u8 {
        let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let name = Path::new(path.file_name().unwrap_or_default()).display();
        let program = format!("{name} group");

        // The thread gets a runtime of its own, which the caller's might not allow.
        let run = || self.options.run(self.tls, &program);
        let result = std::thread::scope(|scope| scope.spawn(run).join());
        match result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Ok(is_good) => u8::from(!is_good),
            Err(error) => {
                output::print_error(format_args!("error: {error}"));
                2
            }
        }
    }
}

// All but `--tls`, which `outrigger` has for all of its commands. A doc comment would replace the
// description of the command.
#[doc(hidden)]
#[derive(Debug, Args)]
#[non_exhaustive]
pub struct GroupOptions {
    /// Addresses of one or more nodes; the others are found through them
    #[arg(long, value_name = "HOST:PORT,...", env = unless_empty(PEERS_VARIABLE))]
    #[arg(value_delimiter = ',')]
    #[arg(global = true, default_value = DEFAULT_PEERS)]
    #[arg(value_parser = Address::parse_remote)]
    peers: Vec<String>,
    #[command(flatten)]
    other_tls: TlsArguments,
    /// Show the plan and change nothing
    #[arg(long, global = true)]
    dry_run: bool,
    /// Seconds to wait for a change [default: 60]
    #[arg(long, value_name = "SECONDS", global = true, value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// Print one JSON object
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    verb: Verb,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let duration = outrigger_input::parse_seconds(text).map_err(|error| error.to_string())?;
    if !(0.1..=3600.0).contains(&duration.as_secs_f64()) {
        return Err("give 0.1 to 3600 seconds".to_owned());
    }
    Ok(duration)
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Bootstrap a new group from running nodes with empty directories; needed only once
    Init,
    /// Show the role and the progress of each node, and what needs attention
    State,
    /// Make a mirror the primary, after the open writes have committed
    Switchover {
        /// The mirror that takes over [default: one that is in sync]
        #[arg(long, value_name = "HOST:PORT", value_parser = Address::parse_remote)]
        to: Option<String>,
    },
    /// Add a node that was started with an empty directory, and with this group among its peers
    AddNode {
        /// Address of the node
        #[arg(value_parser = Address::parse_remote)]
        address: String,
        /// The node only votes, and holds no data
        #[arg(long)]
        witness: bool,
        /// The node holds the data, but neither votes nor delays commits
        #[arg(long, conflicts_with = "witness")]
        read_replica: bool,
    },
    /// Go on without a majority that is lost for good: the most up-to-date survivor takes over
    ForcePrimary {
        /// The nodes that are off, and stay off
        #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
        #[arg(value_parser = Address::parse_remote)]
        lost: Vec<String>,
        /// Confirm that the lost nodes are off, and give up the writes that only they have
        /// acknowledged
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Remove a node, whether it runs or not; a primary switches over first
    RemoveNode {
        /// Address of the node
        #[arg(value_parser = Address::parse_remote)]
        address: String,
    },
    /// Create the archive of a running group, if its URL is new or it was deleted on purpose
    BeginArchive,
    /// Create a restore point, and wait until it can be restored
    Mark {
        /// Name of the restore point
        name: String,
    },
    /// Compare the states of all replicas now, and show the result
    Compare,
    /// Get past a command that fails on every replica, by leaving it out everywhere
    SkipCommand {
        /// Skip only the command at this LSN
        lsn: Option<Lsn>,
        /// Do not ask for confirmation
        #[arg(short = 'a', long, requires = "lsn")]
        yes: bool,
    },
}

impl GroupOptions {
    /// Runs the command, prints its result, and returns whether that is good. Advice calls these
    /// commands `program`.
    ///
    /// # Errors
    /// No node answers, or the change is refused or has an unknown outcome.
    pub fn run(self, tls: Option<PathBuf>, program: &str) -> Result<bool, Error> {
        let tls = self.other_tls.into_config(tls, None);
        let caller = Certificates::from_config(tls.as_ref(), ProcessKind::Command)?;
        let runtime = build_runtime()?;
        let state =
            runtime.block_on(GroupState::read(&self.peers, caller.tls())).map_err(|error| {
                error.with_advice(
                    "give the nodes' own addresses with --peers, and --secret-file or --tls if \
                     they use TLS",
                )
            })?;

        let session = Session {
            state,
            caller,
            peers: self.peers,
            program,
            limit: self.timeout.unwrap_or(DEFAULT_TIMEOUT),
            json: self.json,
        };
        let verb = session.complete(self.verb)?;
        let mut answer = match session.plan(&verb)? {
            Some(plan) if self.dry_run => {
                let plan = format!("plan: {plan}");
                Answer { plan: plan.lines().map(str::to_owned).collect(), ..Answer::default() }
            }
            _ => runtime.block_on(session.carry_out(verb))?,
        };

        for message in answer.notes.iter_mut().chain(&mut answer.warnings) {
            *message = session.name_group(message);
        }
        if self.json {
            output::print(answer.json());
        } else {
            output::print(answer.text());
        }
        Ok(answer.warnings.is_empty())
    }
}

/// One command, with the reports that it starts from.
struct Session<'a> {
    state: GroupState,
    caller: Certificates,
    peers: Vec<String>,
    program: &'a str,
    limit: Duration,
    json: bool,
}

impl Session<'_> {
    /// Adds the peers to each suggested command that would otherwise go to another group.
    fn name_group(&self, text: &str) -> String {
        let peers = self.peers.join(",");
        let inherited = std::env::var(PEERS_VARIABLE).ok().filter(|peers| !peers.is_empty());
        if peers == inherited.as_deref().unwrap_or(DEFAULT_PEERS) {
            return text.to_owned();
        }
        complete_commands(text, self.program, |line| {
            format!("{line} --peers {}", shell_word(&peers))
        })
    }

    /// Fills in what the administrator has left open, and refuses what lacks their consent.
    fn complete(&self, verb: Verb) -> Result<Verb, Error> {
        match verb {
            Verb::Switchover { to: None } => match self.state.mirror_in_sync() {
                Some(mirror) => Ok(Verb::Switchover { to: Some(mirror.to_owned()) }),
                None => {
                    let refusal = format!("no mirror is in sync; see `{} state`", self.program);
                    Err(Error::refused(self.name_group(&refusal)))
                }
            },
            Verb::ForcePrimary { accept_data_loss: false, .. } => {
                if !self.json {
                    let description = state::describe(&self.state, self.program).text();
                    output::print(self.name_group(&description));
                }
                Err(Error::refused(
                    "the writes that only the lost nodes have acknowledged would be lost; make \
                     sure that those stay off, then repeat this with --accept-data-loss",
                ))
            }
            verb => Ok(verb),
        }
    }

    /// Says what a command would change; `None` if it changes nothing.
    fn plan(&self, verb: &Verb) -> Result<Option<String>, Error> {
        Ok(Some(match verb {
            Verb::State | Verb::Compare => return Ok(None),
            Verb::Init => format!("bootstrap a group of {}", self.peers.join(", ")),
            Verb::Switchover { to } => format!("make {} the primary", to.as_deref().unwrap_or("")),
            Verb::ForcePrimary { lost, .. } => {
                format!("force a recovery of the group without [{}]", lost.join(", "))
            }
            Verb::AddNode { address, .. } => format!("add {address} to the group"),
            Verb::RemoveNode { address } => format!("remove {address} from the group"),
            Verb::BeginArchive => "create a new archive, without any earlier moment".to_owned(),
            Verb::Mark { name } => format!("create the restore point {name}"),
            Verb::SkipCommand { lsn, .. } => {
                describe_skip(&self.state, self.command_to_skip(*lsn)?)
            }
        }))
    }

    async fn carry_out(&self, verb: Verb) -> Result<Answer, Error> {
        let Self { state, program, limit, .. } = self;
        let done = match verb {
            Verb::State => return Ok(state::describe(state, program)),
            Verb::Compare => return self.compare().await,
            Verb::Init => self.init().await?,
            Verb::Switchover { to } => {
                let to = to.unwrap_or_default();
                state.switch_over(&to, *limit).await?;
                format!("{to} is the primary")
            }
            Verb::ForcePrimary { lost, .. } => {
                describe_generation(&state.force_primary(&lost, *limit).await?)
            }
            Verb::AddNode { address, witness, read_replica } => {
                let kind = match (witness, read_replica) {
                    (true, _) => MemberKind::Witness,
                    (false, true) => MemberKind::ReadReplica,
                    (false, false) => MemberKind::Replica,
                };
                state.add_node(address.clone(), kind, *limit).await?;
                format!("{address} is a member; `{program} state` shows when it is ready")
            }
            Verb::RemoveNode { address } => {
                state.remove_node(address.clone(), *limit).await?;
                format!("{address} was removed from the group")
            }
            Verb::BeginArchive => {
                state.begin_archive(*limit).await?;
                format!("the archive is created; `{program} state` shows when it can be restored")
            }
            Verb::Mark { name } => {
                state.create_restore_point(name.clone(), *limit).await?;
                format!("the restore point {name} can be restored")
            }
            Verb::SkipCommand { lsn, yes } => self.skip(self.command_to_skip(lsn)?, yes).await?,
        };
        Ok(Answer::note(done))
    }

    async fn init(&self) -> Result<String, Error> {
        self.state.init(self.limit).await?;

        let group = GroupState::read(&self.peers, self.caller.tls()).await?.newest;
        let id = group.group().unwrap_or_default();
        let members = group.members.join(", ");
        Ok(match self.state.newest.group() {
            None => format!("bootstrapped group {id} of {members}"),
            Some(_) => format!("group {id} of {members} was already bootstrapped"),
        })
    }

    async fn compare(&self) -> Result<Answer, Error> {
        let (at, state) = self.state.compare(self.limit).await?;
        let mut answer = state::describe(&state, self.program);

        let mut unconfirmed = state.unconfirmed_replicas(at).peekable();
        answer.notes.push(match unconfirmed.peek() {
            None => format!("all replicas have the same state at LSN {at}"),
            Some(_) => format!("the states were hashed at LSN {at}"),
        });
        answer.warnings.extend(unconfirmed.map(|(address, reason)| format!("{address} {reason}")));
        Ok(answer)
    }

    fn command_to_skip(&self, lsn: Option<Lsn>) -> Result<&FailedCommand, Error> {
        let command = self.state.skippable_command()?;
        match lsn {
            Some(lsn) if lsn != command.lsn => Err(Error::refused(format!(
                "the replicas wait at the command at LSN {}, not at {lsn}",
                command.lsn
            ))),
            _ => Ok(command),
        }
    }

    async fn skip(&self, command: &FailedCommand, is_confirmed: bool) -> Result<String, Error> {
        let plan = describe_skip(&self.state, command);
        match (is_confirmed, self.json) {
            (true, true) => {}
            (true, false) => output::print(plan),
            (false, false) => output::confirm(&plan, "Skip it on every replica, for good?")?,
            (false, true) => {
                return Err(Error::refused(
                    "nothing was done: cannot ask for confirmation with --json; use -a to skip the \
                     question",
                ));
            }
        }

        self.state.skip(self.limit).await?;

        // With `--json`, this is all that the administrator gets to see.
        let mut done = format!("the command at LSN {} is skipped", command.lsn);
        if !self.state.may_have_applied(command).is_empty() {
            done.push_str("; its write may have been acknowledged, and is lost");
        }
        Ok(done)
    }
}

fn describe_skip(state: &GroupState, command: &FailedCommand) -> String {
    let FailedCommand { lsn, contents, cause, .. } = command;
    let time = command.time().map(|time| humantime::format_rfc3339_seconds(time).to_string());
    let acknowledged = match state.may_have_applied(command).join(", ") {
        nodes if nodes.is_empty() => {
            "by none of the present replicas, because it has always failed on each of them"
                .to_owned()
        }
        nodes => format!(
            "unknown, so the skip may lose an acknowledged write: {nodes} may have applied it \
             before a restart; if the previous release of the program can apply it, run that instead"
        ),
    };

    format!(
        "skip the command at LSN {lsn}, at which every replica waits\n   written = {}\n   command = \
         {contents}\n   failure = {cause}\n   acknowledged = {acknowledged}",
        time.as_deref().unwrap_or("unknown")
    )
}

fn describe_generation(NewGeneration { group, primary, absent, .. }: &NewGeneration) -> String {
    let loss = if absent.is_empty() {
        "no write is lost".to_owned()
    } else {
        format!("a write is lost only if nobody but {} has acknowledged it", absent.join(", "))
    };
    format!(
        "{primary} is the most up-to-date survivor, and is the primary of generation {group}; {loss}"
    )
}

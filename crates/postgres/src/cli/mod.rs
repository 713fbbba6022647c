//! The command line. It exits with 1 if something is wrong or refused, and with 2 after an error.

mod demo;
mod group;
mod journal;
mod standby;
mod state;
mod take_over;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{ErrorKind, Write, stderr, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use outrigger::wal::Lsn;
use outrigger_input::{Address, LogLevel, complete_commands, parse_path, shell_word, unless_empty};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::group::{Group, View, with_retries};
use self::journal::LogReader;
use crate::config::Config;
use crate::log::{Fence, Mode, Order, Refusal};
use crate::protocol::Obstacle;
use crate::service::{self, Kind, Report, Request};

const CONFIG_VARIABLE: &str = "OUTRIGGER_PG_CONFIG";
const DEFAULT_CONFIG: &str = "/etc/outrigger-pg/node.toml";

/// The options that lead to the group of this command, if a command without them would not.
static GROUP_OPTIONS: OnceLock<String> = OnceLock::new();

/// A synchronous standby for PostgreSQL that keeps only the log, so that a failover loses no commit
#[derive(Parser)]
#[command(name = "outrigger-pg", version)]
struct Arguments {
    /// The file of a node. Commands take `peers` and `admin_tls` from it
    #[arg(long, global = true, value_name = "FILE", env = unless_empty(CONFIG_VARIABLE))]
    #[arg(default_value = DEFAULT_CONFIG, value_parser = parse_path)]
    config: PathBuf,
    /// The addresses of the nodes, for a command on a host without that file
    #[arg(long, global = true, value_name = "HOST:PORT,...", value_delimiter = ',')]
    #[arg(value_parser = Address::parse_remote)]
    peers: Vec<String>,
    /// The directory with the certificate of a command
    #[arg(long, global = true, value_name = "DIR", value_parser = parse_path)]
    tls: Option<PathBuf>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Check the group and PostgreSQL's settings; exits with 1 if something needs attention
    State(state::Check),
    /// On a standby: fence the primary and replay the group's log. Exit 0 allows promotion
    TakeOver(take_over::TakeOver),
    /// Stop acknowledging the present primary, so that its commits wait
    Fence,
    /// Acknowledge that primary again, after a failover was given up
    Unfence,
    /// Print the connection string with which a standby or pg_receivewal reads from the group
    Conninfo,
    /// Bootstrap the group when all of its nodes run, and wait until it receives the log
    Init {
        /// Begin by observing
        #[arg(long)]
        observe: bool,
    },
    /// Receive the log without a replication slot, and neither delay nor release a commit
    Observe,
    /// Stop observing, and acknowledge commits
    Protect,
    /// Set the group's log aside, and begin again with the primary as it is now
    Reset {
        /// Confirm that commits which the primary lacks are given up
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Lose a primary under load on this machine, once without the group and once with it
    Demo,
    /// Run a node
    Serve,
}

/// Runs the command in the arguments of this process.
pub fn main() -> ExitCode {
    let error = match run_on_runtime(Arguments::parse()) {
        Ok(Verdict::Good) => return ExitCode::SUCCESS,
        Ok(Verdict::Wrong) => return ExitCode::from(1),
        Err(error) => error,
    };

    // If standard error is closed, the exit code still tells the failure.
    let priority = LogReader::of(stderr()).prefix(tracing::Level::ERROR);
    writeln!(stderr(), "{priority}outrigger-pg: {}", name_group(&format!("{error:#}"))).ok();
    if error.is::<Interrupted>() {
        ExitCode::from(130)
    } else if error.is::<Refusal>() || error.is::<Obstacle>() {
        ExitCode::from(1)
    } else {
        ExitCode::from(2)
    }
}

/// What a command has found, if it could run to its end.
enum Verdict {
    Good,
    Wrong,
}

fn run_on_runtime(arguments: Arguments) -> Result<Verdict> {
    // Process 1 of a container must reap all orphans, such as those of `archive_command`. So it
    // only does that, and runs the command as its child. The container's runtime decides when to
    // kill both.
    pid1::Pid1Settings::new().timeout(Duration::MAX).launch().context("cannot run as process 1")?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(run(arguments));

    // Dropping the runtime would wait for blocking tasks, such as a read from a hung disk.
    runtime.shutdown_background();
    outcome
}

async fn run(arguments: Arguments) -> Result<Verdict> {
    let Arguments { config, peers, tls, verb } = arguments;
    if let Some(options) = group_options(&config, &peers) {
        GROUP_OPTIONS.get_or_init(|| options);
    }
    let group = || Group::new(&config, peers, tls);

    match verb {
        Verb::State(check) => return check.run(&group()?).await,
        Verb::Demo => return unless_interrupted(demo::run()).await,
        Verb::TakeOver(take_over) => print_line(take_over.run(&group()?).await?),
        Verb::Fence => print_line(fence(&group()?).await?),
        Verb::Unfence => print_line(unfence(&group()?).await?),
        Verb::Conninfo => {
            let group = group()?;
            print_result(group.conninfo(&group.peers)?)?;
        }
        Verb::Init { observe: true } => print_line(init(&group()?, Mode::Observe).await?),
        Verb::Init { observe: false } => print_line(init(&group()?, Mode::Protect).await?),
        Verb::Observe => print_line(set_mode(&group()?, Mode::Observe).await?),
        Verb::Protect => print_line(set_mode(&group()?, Mode::Protect).await?),
        Verb::Reset { accept_data_loss } => print_line(reset(&group()?, accept_data_loss).await?),
        Verb::Serve => {
            // A line that cannot be written is dropped, because reporting that could panic.
            let lines =
                tracing_subscriber::fmt::layer().with_ansi(false).log_internal_errors(false);
            let lines = lines.event_format(LogReader::of(stdout()));
            tracing_subscriber::registry().with(lines).with(LogLevel::filter("info")?).init();

            service::serve(Config::read(&config)?, interrupt()?).await?;
        }
    }
    Ok(Verdict::Good)
}

async fn fence(group: &Group) -> Result<String> {
    let state = group.view().await?.state;
    let receipt = group.submit(state.fence_order()?).await?;
    Ok(format!("fenced {} at {}", state.log()?.source.address, Lsn(receipt.end)))
}

async fn unfence(group: &Group) -> Result<String> {
    let state = group.view().await?.state;
    let log = state.log()?;
    let end = Lsn(group.submit(Order::Unfence { session: state.session }).await?.end);

    let source = &log.source.address;
    Ok(if log.fence == Fence::SourceToo {
        format!("unfenced {source} at {end}")
    } else {
        format!(
            "{source} was not fenced. The group accepts a primary that has its log up to {end}, \
             and still refuses any other; see `outrigger-pg state`"
        )
    })
}

async fn init(group: &Group, first_mode: Mode) -> Result<String> {
    with_retries(async || group.ask::<()>(&group.peers[0], &Request::Init).await).await?;

    // A repeated `init` keeps the mode that the group has.
    let state = group.view().await?.state;
    set_mode(group, state.mode.unwrap_or(first_mode)).await
}

/// Sets the mode and waits for the stream to start. If a server lists the group as a synchronous
/// standby while no stream exists, all its commits block.
async fn set_mode(group: &Group, mode: Mode) -> Result<String> {
    group.submit(Order::SetMode(mode)).await?;

    let warnings = RefCell::new(BTreeSet::new());
    with_retries(async || {
        let report = state::collect(group).await?;

        // A failed login is the usual reason for a long wait, so it is shown at once.
        for finding in report.findings.iter().filter(|finding| finding.kind == Kind::Login) {
            let warning = format!("cannot log in to {} {}", finding.subject, finding.message);
            if warnings.borrow_mut().insert(warning.clone()) {
                print_line(format!("warning: {warning}"));
            }
        }

        if report.findings.iter().any(|finding| finding.kind == Kind::NotStreaming) {
            bail!("the group is {}", state::describe(&report));
        }
        Ok(())
    })
    .await?;

    let name = group.view().await?.name;
    Ok(match mode {
        Mode::Observe => format!("the group observes; drop the slot {name} if the primary has one"),
        Mode::Protect => format!("ready for synchronous_standby_names = 'ANY 1 ({name})'"),
    })
}

async fn reset(group: &Group, is_confirmed: bool) -> Result<String> {
    let View { node, state, .. } = group.view().await?;
    let log = state.log()?;

    // A group without a log accepts the first primary that it finds, so there must be only one.
    let report: Report = group.ask(&node, &Request::Report).await?;
    let primaries: Vec<_> = report.servers.iter().filter(|server| !server.is_standby).collect();
    let [primary] = primaries[..] else {
        bail!("{} primaries answer; only the one to go on with must run", primaries.len());
    };

    let old_log = format!("the log from {} to {}", Lsn(log.start), Lsn(log.end()));
    if !is_confirmed {
        // Only the group's primary knows every reason for a refusal.
        let findings = state::collect(group).await?.findings;
        let finding = findings.iter().find(|finding| finding.subject == primary.address);
        let verdict = finding.map_or("the group accepts this server", |finding| &finding.message);
        print_line(format!("{}: {verdict}", primary.address));
        bail!("this gives up {old_log}; repeat it with --accept-data-loss");
    }

    group.submit(Order::Reset { resets: state.resets }).await?;

    let dir = report.log.map(|log| log.directory).unwrap_or_default();
    Ok(format!(
        "{old_log} stays in {} until you remove it, and nothing more of it is archived, not even \
         its last segment; take a new base backup",
        dir.display()
    ))
}

/// Returns the options that name the group, unless they are the defaults.
fn group_options(config: &Path, peers: &[String]) -> Option<String> {
    if !peers.is_empty() {
        return Some(format!("--peers {}", shell_word(peers.join(","))));
    }

    let inherited = std::env::var_os(CONFIG_VARIABLE).filter(|path| !path.is_empty());
    let default = PathBuf::from(inherited.unwrap_or_else(|| DEFAULT_CONFIG.into()));
    (config != default).then(|| format!("--config {}", shell_word(config)))
}

/// Makes the commands that a text suggests go to the group of this one.
fn name_group(text: &str) -> String {
    match GROUP_OPTIONS.get() {
        Some(options) => {
            complete_commands(text, "outrigger-pg", |line| format!("{line} {options}"))
        }
        None => text.to_owned(),
    }
}

/// Prints a line. A closed pipe must not stop a failover halfway, so errors are ignored.
fn print_line(line: impl Display) {
    writeln!(stdout(), "{}", name_group(&line.to_string())).ok();
}

/// Prints the only result of a command, which has failed if that cannot be written.
fn print_result(line: impl Display) -> Result<()> {
    match writeln!(stdout(), "{line}") {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
struct Interrupted;

/// Catches SIGINT and SIGTERM from now on, and returns a future that waits for either.
fn interrupt() -> Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

async fn unless_interrupted<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        () = interrupt()? => Err(Interrupted.into()),
        outcome = work => outcome,
    }
}

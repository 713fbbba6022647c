//! The command line. It exits with 1 if something is wrong or refused, and with 2 after an error.

mod demo;
mod group;
mod state;
mod take_over;

use std::fmt::Display;
use std::io::{Write, stderr, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::{Parser, Subcommand};
use futures_util::future::select_all;
use outrigger::wal::Lsn;
use tokio::signal::unix::{SignalKind, signal};

use self::group::{Group, View, patiently};
use crate::config::Config;
use crate::log::{Mode, Order, Refusal, State};
use crate::service::{self, Kind, Report, Request};

/// A synchronous standby for PostgreSQL that keeps only the log, so that a failover loses no commit
#[derive(Parser)]
#[command(name = "outrigger-pg", version)]
struct Arguments {
    /// The file of a node. Commands take `peers` and `admin_tls` from it
    #[arg(long, global = true, value_name = "FILE", env = "OUTRIGGER_PG_CONFIG")]
    #[arg(default_value = "/etc/outrigger-pg/node.toml")]
    config: PathBuf,
    /// The addresses of the nodes, for a command on a host without that file
    #[arg(long, global = true, value_name = "HOST:PORT,...", value_delimiter = ',')]
    peers: Vec<String>,
    /// The directory with the certificate of a command
    #[arg(long, global = true, value_name = "DIR")]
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
    /// Found the group when all of its nodes run, and wait until it receives the log
    Init {
        /// Begin by observing
        #[arg(long)]
        observe: bool,
    },
    /// Receive the log without a slot, and neither delay nor release a commit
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
#[must_use]
pub fn main() -> ExitCode {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let is_good = runtime.block_on(run(Arguments::parse()));
        runtime.shutdown_background();
        anyhow::Ok(u8::from(!is_good?))
    };
    ExitCode::from(run().unwrap_or_else(|error| {
        writeln!(stderr(), "outrigger-pg: {error:#}").ok();
        if error.is::<Interrupted>() { 130 } else { 2 - u8::from(error.is::<Refusal>()) }
    }))
}

async fn run(Arguments { config, peers, tls, verb }: Arguments) -> Result<bool> {
    let group = Group::new(&config, peers, tls).and_then(|it| it.conninfo(&it.peers).map(|_| it));
    let unfence = |state: &State| Ok(Order::Unfence { session: state.session });
    say(match verb {
        Verb::State(check) => return check.run(&group?).await,
        Verb::TakeOver(take_over) => take_over.run(&group?).await?,
        Verb::Fence => format!("fenced at {}", Lsn(group?.order(State::fence).await?.end)),
        Verb::Unfence => format!("unfenced at {}", Lsn(group?.order(unfence).await?.end)),
        Verb::Conninfo => group.and_then(|group| group.conninfo(&group.peers))?,
        Verb::Init { observe } => init(&group?, observe).await?,
        Verb::Observe => set_mode(&group?, Mode::Observe).await?,
        Verb::Protect => set_mode(&group?, Mode::Protect).await?,
        Verb::Reset { accept_data_loss } => reset(&group?, accept_data_loss).await?,
        Verb::Demo => return unless_interrupted(demo::run()).await,
        Verb::Serve => {
            tracing_subscriber::fmt().with_ansi(false).with_target(false).init();
            return service::serve(Config::read(&config)?, interrupt()?).await.map(|()| true);
        }
    });
    Ok(true)
}

async fn init(group: &Group, observe: bool) -> Result<String> {
    patiently(async || group.ask::<()>(&group.peers[0], &Request::Init).await).await?;
    let wanted = if observe { Mode::Observe } else { Mode::Protect };
    set_mode(group, group.view().await?.state.mode.unwrap_or(wanted)).await
}

/// Waits for the stream, because a server that names a group without one stops all its commits.
async fn set_mode(group: &Group, mode: Mode) -> Result<String> {
    group.order(|_| Ok(Order::SetMode(mode))).await?;
    let streams = async || match state::collect(group).await? {
        it if it.findings.iter().all(|it| it.kind != Kind::NotStreaming) => group.view().await,
        report => bail!("the group is {}", state::describe(&report)),
    };
    let name = patiently(streams).await?.name;
    Ok(match mode {
        Mode::Observe => format!("the group observes; drop the slot {name} if the primary has one"),
        Mode::Protect => format!("ready for synchronous_standby_names = 'ANY 1 ({name})'"),
    })
}

async fn reset(group: &Group, is_confirmed: bool) -> Result<String> {
    let View { node, state, .. } = group.view().await?;
    let (log, report) = (state.log()?, group.ask::<Report>(&node, &Request::Report).await?);
    let primaries = report.servers.iter().filter(|it| !it.is_standby).count();
    ensure!(primaries == 1, "{primaries} primaries answer; only the one to go on with must run");
    let dir = report.log.map(|log| log.directory).unwrap_or_default();
    let what = format!("the log from {} to {}", Lsn(log.start), Lsn(log.end()));
    ensure!(is_confirmed, "this gives up {what}; repeat it with --accept-data-loss");
    group.order(|_| Ok(Order::Reset { generation: state.generation })).await?;
    Ok(format!("{what} stays in {} until you remove it; take a new base backup", dir.display()))
}

/// A closed pipe must not stop a failover halfway, so errors are ignored.
fn say(line: impl Display) {
    writeln!(stdout(), "{line}").ok();
}

#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
struct Interrupted;

fn interrupt() -> Result<impl Future<Output = ()>> {
    let mut signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
    Ok(async move { drop(select_all(signals.iter_mut().map(|it| Box::pin(it.recv()))).await) })
}

async fn unless_interrupted<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        () = interrupt()? => Err(Interrupted.into()),
        outcome = work => outcome,
    }
}

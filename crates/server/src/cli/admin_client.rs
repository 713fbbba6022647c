//! The client behind the administrator's commands: common options, requests to the coordinator, and
//! confirmations.
//!
//! A refusal becomes an error with its original text.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{ArgMatches, Args, Command, FromArgMatches};
use outrigger_cluster::admin::{Answer, ClusterState, Diagnostics, Request};
use outrigger_cluster::admin_rpc::ask;
use outrigger_cluster::catalog::tables::HistoryEntry;
use outrigger_net::rpc::RpcClient;
use outrigger_node::identity::{Certificates, ProcessKind};
use outrigger_replica::config::{Denial, DenialReason};
use outrigger_wal::ShardId;
use serde_json::json;

use super::page::Page;
use crate::Error;
use crate::output::{confirm, print_json, print_line};

const UNEXPECTED_ANSWER: &str = "the coordinator sent an unexpected answer; is it of another \
                               release?";
/// Pause before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Default time limit of an answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Default time without progress after which an operation is given up.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Address of a cluster.
#[derive(Debug, Args)]
pub(super) struct CoordinatorAddress {
    /// Address of the coordinator; with the standby's after a comma, the active one is used
    #[arg(
        long,
        value_name = "HOST:PORT",
        env = "OUTRIGGER_COORDINATOR",
        global = true,
        required = false,
        default_value = "127.0.0.1:7000"
    )]
    pub(super) coordinator: String,
}

/// Time limits.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Timeouts {
    /// Time limit in seconds: for an answer [default: 10], or without progress of a longer
    /// operation [default: 60]
    #[arg(long, value_name = "SECONDS", global = true, value_parser = parse_seconds)]
    timeout: Option<f64>,
}

impl Timeouts {
    /// Returns the time limit of an answer.
    pub(super) fn response(&self) -> Duration {
        self.timeout.map_or(RESPONSE_TIMEOUT, Duration::from_secs_f64)
    }

    /// Returns how long an operation may go without progress.
    pub(super) fn stall(&self) -> Duration {
        self.timeout.map_or(STALL_TIMEOUT, Duration::from_secs_f64)
    }
}

/// Parses a duration of 0.1 to 3600 seconds.
///
/// # Errors
/// The text is no number in this range.
pub fn parse_seconds(text: &str) -> Result<f64, String> {
    let found: Option<f64> = text.parse().ok();
    found.filter(|found| (0.1..=3600.0).contains(found)).ok_or_else(|| "0.1 to 3600".to_owned())
}

/// Options and requests of every command that talks to a coordinator.
#[derive(Debug, Args)]
pub(super) struct AdminClient {
    #[command(flatten)]
    pub(super) address: CoordinatorAddress,
    #[command(flatten)]
    pub(super) timeouts: Timeouts,
    /// Print one JSON object
    #[arg(long)]
    pub(super) json: bool,
    // It keeps to the cluster that answered first.
    #[command(flatten)]
    pub(super) cluster: Caller,
}

/// The user's certificate from the global option `--tls`, and the client that presents it. Only the
/// commands that contain this load the certificate.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) certificates: Certificates,
    pub(super) client: RpcClient,
}

impl std::ops::Deref for Caller {
    type Target = RpcClient;

    fn deref(&self) -> &RpcClient {
        &self.client
    }
}

impl FromArgMatches for Caller {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let dir = matches.try_get_one::<PathBuf>("tls").ok().flatten().map(PathBuf::as_path);
        let certificates = Certificates::load(dir, ProcessKind::Command).map_err(|error| {
            clap::Error::raw(clap::error::ErrorKind::InvalidValue, format!("{error}\n"))
        })?;
        Ok(Self { client: certificates.client(), certificates })
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

impl Args for Caller {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl AdminClient {
    /// Sends a request to the coordinator.
    ///
    /// # Errors
    /// The coordinator cannot be reached.
    pub(super) async fn ask(&self, request: &Request) -> Result<Answer, Error> {
        Ok(ask(&self.cluster, &self.address.coordinator, request, self.timeouts.response()).await?)
    }

    /// Repeats a request while the coordinator is not ready for it, within the time of an answer.
    pub(super) async fn ask_until_ready(&self, request: &Request) -> Result<Answer, Error> {
        let deadline = Instant::now() + self.timeouts.response();
        loop {
            match self.ask(request).await? {
                Answer::Denied(Denial { reason: DenialReason::NotReady, .. })
                    if Instant::now() < deadline =>
                {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                answer => return Ok(answer),
            }
        }
    }

    /// Returns the state of the cluster.
    ///
    /// # Errors
    /// The coordinator cannot be reached, or refuses.
    pub(super) async fn state(&self) -> Result<ClusterState, Error> {
        match self.ask(&Request::State).await? {
            Answer::State(state) => Ok(state),
            answer => Err(answer_error(answer)),
        }
    }

    /// Returns since when something is wrong, and why; nothing if the coordinator does not tell.
    pub(super) async fn diagnostics(&self) -> Option<Diagnostics> {
        match self.ask(&Request::Diagnostics).await {
            Ok(Answer::Diagnostics(diagnostics)) => Some(diagnostics),
            _ => None,
        }
    }

    /// Returns the latest entries of the cluster's history.
    ///
    /// # Errors
    /// The coordinator cannot be reached, or refuses.
    pub(super) async fn history(&self, limit: u32) -> Result<Vec<HistoryEntry>, Error> {
        match self.ask(&Request::History { limit }).await? {
            Answer::History(rows) => Ok(rows),
            answer => Err(answer_error(answer)),
        }
    }

    /// Has the coordinator do something, and returns its description of what was done.
    ///
    /// # Errors
    /// The coordinator cannot be reached, or refuses.
    pub(super) async fn execute(&self, request: &Request) -> Result<String, Error> {
        match self.ask_until_ready(request).await? {
            Answer::Done { text } => Ok(text),
            answer => Err(answer_error(answer)),
        }
    }

    /// Prints what was done.
    pub(super) fn print_done(&self, text: &str) -> Result<(), Error> {
        if self.json {
            print_json(&json!({ "done": text }))
        } else {
            print_line(format_args!("{text}"))
        }
    }
}

/// Turns an answer other than the expected one into an error.
pub(super) fn answer_error(answer: Answer) -> Error {
    Error::refused(answer_text(answer))
}

/// Like [`answer_error`], for a single shard.
pub(super) fn shard_answer_error(shard: ShardId, answer: Answer) -> Error {
    Error::Refused { shard, text: answer_text(answer) }
}

fn answer_text(answer: Answer) -> String {
    match answer {
        Answer::Denied(Denial { text, .. }) => text,
        _ => UNEXPECTED_ANSWER.to_owned(),
    }
}

/// Asks for confirmation before anything is changed.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Confirm {
    /// Do not ask for confirmation
    #[arg(short = 'a', long = "yes")]
    yes: bool,
}

impl Confirm {
    /// Shows a plan and asks whether to carry it out.
    ///
    /// # Errors
    /// The answer was no, or there is no terminal to ask on. Nothing was changed.
    pub(super) fn plan(self, plan: &Page, json: bool, question: &str) -> Result<(), Error> {
        if self.yes {
            return if json { Ok(()) } else { plan.print(false) };
        }
        if json {
            return Err(Error::refused(
                "nothing was done: cannot ask for confirmation with --json; use -a to \
                        skip the question",
            ));
        }
        plan.print(false)?;
        if confirm(question)? {
            Ok(())
        } else {
            Err(Error::Partial("not confirmed; nothing was changed".to_owned()))
        }
    }
}

//! The requests of the administrator's commands to the coordinator.
//!
//! [`AdminClient`] is a group of options for clap, which finds the cluster and loads the
//! certificate while the command line is parsed. A refusal of the coordinator becomes an error with
//! its original text.

use std::path::Path;
use std::time::{Duration, Instant};

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches, arg};
use outrigger_cluster::internals::admin::{Answer, ClusterState, Diagnostics, Request, Task};
use outrigger_cluster::internals::{HistoryEntry, ask_coordinator};
use outrigger_net::internals::rpc::RpcClient;
use outrigger_node::{Certificates, ProcessKind};
use outrigger_replica::internals::{Denial, DenialReason};
use serde_json::json;

use super::confirm::DryRun;
use super::context::{ClusterOptions, Context};
use super::timeouts::Timeouts;
use crate::output::{print_answer, print_error};
use crate::{Error, Verdict};

const UNEXPECTED_ANSWER: &str =
    "the coordinator sent an unexpected answer; does it run another release?";
/// Pause before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Options and requests of every command that talks to a coordinator.
#[derive(Clone, Debug)]
pub(super) struct AdminClient {
    /// Where the cluster is.
    pub(super) address: Context,
    pub(super) timeouts: Timeouts,
    pub(super) json: bool,
    /// Once one cluster has answered, this talks to no other.
    pub(super) cluster: Caller,
    dry_run: DryRun,
}

/// The user's certificate, and the client that presents it.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) certificates: Certificates,
    pub(super) client: RpcClient,
}

impl Caller {
    pub(super) fn load(tls: Option<&Path>) -> Result<Self, Error> {
        let certificates = Certificates::load(tls, ProcessKind::Command)?;
        Ok(Self { client: certificates.client(), certificates })
    }
}

impl std::ops::Deref for Caller {
    type Target = RpcClient;

    fn deref(&self) -> &RpcClient {
        &self.client
    }
}

impl FromArgMatches for AdminClient {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let address =
            ClusterOptions::from_arg_matches(matches)?.resolve().map_err(invalid_value)?;
        Ok(Self {
            cluster: Caller::load(address.tls.as_deref()).map_err(invalid_value)?,
            address,
            timeouts: Timeouts::from_arg_matches(matches)?,
            json: matches.get_flag("json"),
            dry_run: DryRun::from_arg_matches(matches)?,
        })
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

fn invalid_value(error: Error) -> clap::Error {
    clap::Error::raw(ErrorKind::InvalidValue, format!("{error}\n"))
}

impl Args for AdminClient {
    fn augment_args(command: Command) -> Command {
        Timeouts::augment_args(command).arg(arg!(--json "Print JSON").global(true))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl AdminClient {
    /// Sends a request to the coordinator.
    ///
    /// # Errors
    /// The coordinator cannot be reached. A dry run never gets past a request that changes
    /// something, even where its command has no plan to show.
    pub(super) async fn ask(&self, request: &Request) -> Result<Answer, Error> {
        self.dry_run.stop(self, request.change()).await?;
        self.send(request).await
    }

    async fn send(&self, request: &Request) -> Result<Answer, Error> {
        let max_wait = self.timeouts.response();
        Ok(ask_coordinator(&self.cluster, &self.address.coordinator, request, max_wait).await?)
    }

    /// Returns the name for a plan. The coordinator is asked, because an address may lead to
    /// another cluster than the user thinks.
    pub(super) async fn name(&self) -> String {
        match self.state().await {
            Ok(state) => state.name,
            Err(_) => self.address.label(),
        }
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
        match self.send(&Request::State).await? {
            Answer::State(state) => {
                self.address.refresh(&state);
                Ok(state)
            }
            answer => Err(answer_error(answer)),
        }
    }

    /// Returns the causes and times of the present faults; `None` if the coordinator does not tell.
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

    /// Fails a dry run if the coordinator would refuse to plan its task.
    pub(super) async fn check(&self, task: Task) -> Result<Task, Error> {
        if self.dry_run.is_set {
            self.execute(&Request::Check(task.clone())).await?;
        }
        Ok(task)
    }

    /// Prints what was done. Any warning makes the exit code 1.
    pub(super) fn print_outcome(&self, text: &str, warnings: &[String]) -> Result<Verdict, Error> {
        print_answer(self.json, &json!({ "done": text, "warnings": warnings }), text)?;
        for warning in warnings {
            print_error(format_args!("warning: {warning}"));
        }
        Ok(Verdict::good_if(warnings.is_empty()))
    }

    /// Prints what was done.
    pub(super) fn print_done(&self, text: &str) -> Result<(), Error> {
        print_answer(self.json, &json!({ "done": text }), text)
    }
}

/// Turns an answer other than the expected one into an error.
pub(super) fn answer_error(answer: Answer) -> Error {
    match answer {
        Answer::Denied(Denial { text, .. }) => Error::refused(text),
        _ => Error::refused(UNEXPECTED_ANSWER),
    }
}

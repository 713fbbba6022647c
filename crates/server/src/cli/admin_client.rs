//! What the administrator's commands share: their common options, requests to the coordinator, dry
//! runs and confirmations.
//!
//! [`AdminClient`] is a group of options for clap, which finds the cluster and loads the
//! certificate while the command line is parsed. A refusal of the coordinator becomes an error with
//! its original text.
//!
//! A dry run prints its plan and returns [`Error::DryRun`], which ends the command with success. So
//! a command needs no branch for it: nothing after the `?` of [`Confirm::plan`] or [`DryRun::stop`]
//! runs.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches, arg};
use outrigger_cluster::internals::admin::{Answer, ClusterState, Diagnostics, Request, Task};
use outrigger_cluster::internals::{HistoryEntry, ask_coordinator};
use outrigger_net::internals::rpc::RpcClient;
use outrigger_node::{Certificates, ProcessKind};
use outrigger_replica::internals::{Denial, DenialReason};
use serde_json::json;

use super::context::{ClusterOptions, Context};
use super::page::Page;
use crate::output::{confirm, print_answer, print_error, print_json, print_line};
use crate::{Error, Verdict};

const UNEXPECTED_ANSWER: &str =
    "the coordinator sent an unexpected answer; does it run another release?";
/// The name of the cluster in the plan of a command that concerns none.
pub(super) const NO_CLUSTER: &str = "";
/// Pause before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Default time limit of an answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Default time without progress after which an operation is given up.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limits.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Timeouts {
    /// Seconds to wait for an answer [default: 10], or for a longer operation to make progress
    /// [default: 60]
    #[arg(long, value_name = "SECONDS", global = true, value_parser = parse_seconds)]
    timeout: Option<Duration>,
}

impl Timeouts {
    /// Returns the time limit of an answer.
    pub(super) fn response(&self) -> Duration {
        self.timeout.unwrap_or(RESPONSE_TIMEOUT)
    }

    /// Returns how long an operation may go without progress.
    pub(super) fn stall(&self) -> Duration {
        self.timeout.unwrap_or(STALL_TIMEOUT)
    }
}

/// Parses a duration of 0.1 to 3600 seconds.
///
/// # Errors
/// The text is no number in this range.
pub fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    match text.parse() {
        Ok(seconds) if (0.1..=3600.0).contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => bail!("give 0.1 to 3600 seconds"),
    }
}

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

/// The option of a command that changes something without asking first.
#[derive(Clone, Copy, Debug)]
pub(super) struct DryRun {
    pub(super) is_set: bool,
}

// A derived parser would take the flag out of the matches before `AdminClient` has seen it.
impl FromArgMatches for DryRun {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self { is_set: matches!(matches.try_get_one("dry-run"), Ok(Some(true))) })
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

impl Args for DryRun {
    fn augment_args(command: Command) -> Command {
        command.arg(arg!(--"dry-run" "Show the plan and change nothing").global(true))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl DryRun {
    /// Ends a dry run with these steps as its plan, if there are any.
    pub(super) async fn stop(
        self,
        client: &AdminClient,
        steps: impl IntoIterator<Item = String>,
    ) -> Result<(), Error> {
        let steps = Vec::from_iter(steps).join("; ");
        if !self.is_set || steps.is_empty() {
            return Ok(());
        }
        self.stop_for(&client.name().await, &steps, client.json)
    }

    /// Like [`Self::stop`], where no coordinator can tell the name. It may be [`NO_CLUSTER`].
    pub(super) fn stop_for(self, name: &str, steps: &str, json: bool) -> Result<(), Error> {
        self.stop_with(name, Page::default().line(format!("plan: {steps}")), json)
    }

    fn stop_with(self, name: &str, plan: &Page, json: bool) -> Result<(), Error> {
        if !self.is_set {
            return Ok(());
        }

        if json {
            let lines: Vec<_> = plan.text().lines().map(str::to_owned).collect();
            print_json(&json!({ "cluster": name, "plan": lines, "details": plan.json() }))?;
        } else {
            print_plan(name, plan.clone().line("this is a dry run; nothing was changed"))?;
        }
        Err(Error::DryRun)
    }
}

fn print_plan(name: &str, plan: &Page) -> Result<(), Error> {
    if name != NO_CLUSTER {
        print_line(format_args!("cluster {name}"))?;
    }
    plan.print_text()
}

/// Asks for confirmation before anything is changed.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Confirm {
    /// Do not ask for confirmation
    #[arg(short = 'a', long = "yes")]
    yes: bool,
    #[command(flatten)]
    pub(super) dry_run: DryRun,
}

impl Confirm {
    /// Shows a plan below the name of its cluster, and asks whether to carry it out.
    ///
    /// # Errors
    /// This is a dry run, the answer was no, or there is no terminal to ask on.
    pub(super) async fn plan(
        self,
        plan: &Page,
        client: &AdminClient,
        question: &str,
    ) -> Result<(), Error> {
        self.plan_for(&client.name().await, plan, client.json, question)
    }

    /// Shows a plan without a question. A dry run ends with it.
    pub(super) fn show(self, name: &str, plan: &Page, json: bool) -> Result<(), Error> {
        self.dry_run.stop_with(name, plan, json)?;
        if json { Ok(()) } else { print_plan(name, plan) }
    }

    /// Like [`Self::plan`], where no coordinator can tell the name.
    pub(super) fn plan_for(
        self,
        name: &str,
        plan: &Page,
        json: bool,
        question: &str,
    ) -> Result<(), Error> {
        self.show(name, plan, json)?;
        if self.yes {
            return Ok(());
        }
        if json {
            return Err(Error::refused(
                "nothing was done: cannot ask for confirmation with --json; use -a to \
                 skip the question",
            ));
        }

        if confirm(question)? {
            Ok(())
        } else {
            Err(Error::partial("not confirmed; nothing was changed"))
        }
    }
}

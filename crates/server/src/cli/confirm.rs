//! Dry runs and confirmations.
//!
//! A dry run prints its plan and returns [`Error::DryRun`], which ends the command with success. So
//! a command needs no branch for it: nothing after the `?` of [`Confirm::plan`] or [`DryRun::stop`]
//! runs.

use clap::{ArgMatches, Args, Command, FromArgMatches, arg};
use serde_json::json;

use super::admin_client::AdminClient;
use super::page::Page;
use crate::Error;
use crate::output::{self, confirm, print_json, print_line};

/// The name of the cluster in the plan of a command that concerns none.
pub(super) const NO_CLUSTER: &str = "";

/// The option of a command that changes something without asking first.
#[derive(Clone, Copy, Default, Debug)]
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

        output::is_the_result();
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
#[derive(Clone, Copy, Default, Debug, Args)]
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

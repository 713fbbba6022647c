//! `outrigger operations`: lists, follows and cancels the operations that other commands submit.
//!
//! An operation, such as a recovery or an expansion, is recorded in the catalog and carried out by
//! the coordinator. The command that has submitted it only watches, through [`Follow`].

mod follow;
mod stall;
mod streamed_bytes;

use clap::{Args, Subcommand};
use outrigger_cluster::internals::admin::{Answer, OperationId, OperationState, Outcome, Request};

pub(super) use self::follow::{Follow, Report, submit};
use super::admin_client::{AdminClient, answer_error};
use super::confirm::Confirm;
use super::page::{Label, Page, Row, UNTITLED};
use super::time::utc;
use crate::{Error, Verdict};

const COLUMNS: &[Label] = &[
    ("Id", "id"),
    ("Operation", "title"),
    ("By", "administrator"),
    ("Submitted", "submitted"),
    ("Outcome", "outcome"),
    ("Step", "step"),
];

#[derive(Debug, Args)]
pub(super) struct Operations {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    client: AdminClient,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the running and the latest finished operations [default]
    List,
    /// Show the progress of an operation until it finishes
    Follow {
        /// Number of the operation
        id: u64,
    },
    /// Stop an operation before its next step
    Cancel {
        /// Number of the operation
        id: u64,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl Operations {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let all = follow::list(client).await?;

        match self.verb.unwrap_or(Verb::List) {
            Verb::List => {
                crate::output::is_the_result();
                let mut page = Page::default();
                add_table(&mut page, UNTITLED, &all);
                page.print(client.json)?;
                Ok(Verdict::Good)
            }
            Verb::Follow { id } => {
                let operation = find(&all, id)?;
                Follow::default().follow(client, Some(operation.id)).await?.print(client, "done")
            }
            Verb::Cancel { id, confirm } => {
                let operation = find(&all, id)?;
                confirm.plan(&cancellation_plan(operation), client, "Cancel it?").await?;
                cancel(client, operation.id).await
            }
        }
    }
}

fn find(all: &[OperationState], id: u64) -> Result<&OperationState, Error> {
    all.iter()
        .find(|operation| operation.id == OperationId(id))
        .ok_or_else(|| Error::refused(format!("the catalog has no operation {id}")))
}

fn cancellation_plan(operation: &OperationState) -> Page {
    let OperationState { id, title, .. } = operation;
    let mut plan = Page::default();
    plan.line(format!("plan: cancel operation {id} ({title})"));
    plan.line("replicas that it has created are removed, unless they are in sync already");
    plan.line(
        "the new contents of an expansion are removed, with anything written directly to them",
    );
    plan
}

async fn cancel(client: &AdminClient, id: OperationId) -> Result<Verdict, Error> {
    let text = match client.ask_until_ready(&Request::Cancel(id)).await? {
        Answer::Done { text } => text,
        // An expansion takes further steps to undo itself.
        Answer::Submitted(id) => {
            let report = Follow::default().follow(client, Some(id)).await?;
            if report.operation.outcome != Some(Outcome::Cancelled) {
                return report.print(client, "done");
            }
            format!(
                "operation {id} is cancelled, and its contents are removed; next: `outrigger \
                 remove-host` for each of their hosts"
            )
        }
        answer => return Err(answer_error(answer)),
    };

    client.print_done(&text)?;
    Ok(Verdict::Good)
}

pub(super) fn add_table(page: &mut Page, title: &str, all: &[OperationState]) {
    page.rows("operations", title, COLUMNS, all.iter().map(row).collect());
}

fn row(operation: &OperationState) -> Row {
    let step = match operation.outcome {
        None => follow::step_text(operation),
        Some(_) => operation.failures.join("; "),
    };

    Row::new([
        operation.id.0.into(),
        operation.title.as_str().into(),
        operation.administrator.as_str().into(),
        utc(operation.submitted_at).into(),
        follow::outcome_text(operation).into(),
        step.into(),
    ])
    .bad_if(operation.outcome == Some(Outcome::Failed))
}

//! `outrigger operations`: lists, follows and cancels the operations that other commands submit.

mod follow;
mod streamed_bytes;

use clap::{Args, Subcommand};
use outrigger_cluster::internals::admin::{Answer, OperationId, OperationState, Outcome, Request};

pub(super) use self::follow::{Follow, Report, submit};
use super::admin_client::{AdminClient, Confirm, answer_error};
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
    /// Show the progress of an operation until it has an outcome
    Follow {
        /// Number of the operation
        id: u64,
    },
    /// End an operation before its next step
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
        let mut page = Page::default();
        let all = follow::list(client).await?;
        let find = |id| {
            let unknown = || Error::refused(format!("the catalog has no operation {id}"));
            all.iter().find(|operation| operation.id == OperationId(id)).ok_or_else(unknown)
        };

        match self.verb.unwrap_or(Verb::List) {
            Verb::List => {
                add_table(&mut page, UNTITLED, &all);
                page.print(client.json)?;
            }
            Verb::Follow { id } => {
                // `follow` takes an option, because a submission with nothing to do has no id.
                let id = Some(find(id)?.id);
                return Follow::default().follow(client, id).await?.print(client, "done");
            }
            Verb::Cancel { id, confirm } => {
                let OperationState { id, title, .. } = find(id)?;
                page.line(format!("plan: cancel operation {id} ({title})"));
                page.line("replicas that it has created and not brought in sync are removed");
                page.line(
                    "so are the contents of an expansion, with anything written directly to them",
                );
                confirm.plan(&page, client, "Cancel it?").await?;
                return cancel(client, *id).await;
            }
        }

        Ok(Verdict::Good)
    }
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
    let row = |operation: &OperationState| {
        let step = match operation.outcome {
            None => follow::step_text(operation),
            Some(_) => operation.failures.join("; "),
        };
        Row::new([
            operation.id.0.into(),
            operation.title.as_str().into(),
            operation.administrator.as_str().into(),
            utc(operation.submitted_at).into(),
            operation.outcome.map_or("running".to_owned(), |outcome| outcome.to_string()).into(),
            step.into(),
        ])
        .bad_if(operation.outcome == Some(Outcome::Failed))
    };
    page.rows("operations", title, COLUMNS, all.iter().map(row).collect());
}

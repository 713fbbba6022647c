//! Submits an operation and shows its progress. Nothing here changes the course of an operation,
//! so the command can be interrupted at any time.

use std::time::Duration;

use clap::Args;
use outrigger_cluster::internals::CATALOG;
use outrigger_cluster::internals::admin::{
    Answer, OperationId, OperationState, Outcome, RecoverMode, Request, Task,
};
use tokio::time::{Instant, sleep};

use super::stall::StallDetector;
use super::streamed_bytes::streamed_bytes;
use crate::cli::admin_client::{AdminClient, answer_error};
use crate::cli::page::{Cell, Fact, Label, Page, Row, UNTITLED};
use crate::output::{print_error, print_line};
use crate::wait_progress::WaitProgress;
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPLICAS: &[Label] = &[
    ("Host", "host"),
    ("Port", "port"),
    ("Dbid", "dbid"),
    ("Content", "content"),
    ("Type", "type"),
    ("Bytes sent", "moved_bytes"),
];

/// How to follow an operation.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(in crate::cli) struct Follow {
    /// Only submit the operation; `outrigger operations` shows its progress
    #[arg(long)]
    no_wait: bool,
    /// Show progress line by line
    #[arg(short = 's', long, conflicts_with = "no_progress")]
    sequential: bool,
    /// Show no progress
    #[arg(long)]
    no_progress: bool,
}

/// An operation as it was last seen, and what to say about it.
pub(in crate::cli) struct Report {
    pub(in crate::cli) operation: OperationState,
    pub(in crate::cli) page: Page,
    is_good: bool,
}

impl Report {
    /// Prints the report, with `done` as its last line if the operation has succeeded.
    pub(in crate::cli) fn print(
        mut self,
        client: &AdminClient,
        done: &str,
    ) -> Result<Verdict, Error> {
        let id = self.operation.id;
        if self.operation.outcome == Some(Outcome::Done) {
            self.page.remark("notes", done);
        }

        // A task with nothing to do was never recorded, and has no id.
        if client.json && id != OperationId::default() {
            let outcome = outcome_text(&self.operation);
            let facts = vec![Fact::new("", "id", id.0), Fact::new("", "outcome", outcome)];
            self.page.facts("operation", UNTITLED, facts);
        }

        self.page.print(client.json)?;
        Ok(Verdict::good_if(self.is_good))
    }
}

/// Has the coordinator record a task as an operation. Returns `None` if nothing has to be done.
pub(in crate::cli) async fn submit(
    client: &AdminClient,
    task: Task,
) -> Result<Option<OperationId>, Error> {
    match client.ask_until_ready(&Request::Submit(task)).await? {
        Answer::Submitted(id) => Ok(Some(id)),
        Answer::Done { .. } => Ok(None),
        answer => Err(answer_error(answer)),
    }
}

pub(super) async fn list(client: &AdminClient) -> Result<Vec<OperationState>, Error> {
    match client.ask(&Request::Operations).await? {
        Answer::Operations(all) => Ok(all),
        answer => Err(answer_error(answer)),
    }
}

impl Follow {
    /// Submits a task and follows it.
    pub(in crate::cli) async fn run(
        self,
        client: &AdminClient,
        task: Task,
    ) -> Result<Report, Error> {
        let client = with_all_coordinators(client).await?;
        let id = submit(&client, task).await?;
        self.follow(&client, id).await
    }

    /// Waits until an operation has its outcome, or makes no progress. `None` stands for a task
    /// with nothing to do.
    pub(in crate::cli) async fn follow(
        self,
        client: &AdminClient,
        id: Option<OperationId>,
    ) -> Result<Report, Error> {
        let operation = match id {
            None => OperationState { outcome: Some(Outcome::Done), ..OperationState::default() },
            Some(id) if self.no_wait => OperationState { id, ..OperationState::default() },
            Some(id) => self.watch(client, id).await?,
        };

        let mut page = replicas_page(client, &operation).await;
        add_outcome(&mut page, &operation);

        let is_good = self.no_wait || operation.outcome == Some(Outcome::Done);
        Ok(Report { operation, page, is_good })
    }

    /// Polls an operation, and any that continues it, and returns the last state that was seen.
    async fn watch(
        self,
        client: &AdminClient,
        mut id: OperationId,
    ) -> Result<OperationState, Error> {
        if !client.json {
            print_line(format_args!(
                "following operation {id}; it continues even if you interrupt this command"
            ))?;
        }

        let has_bar = !(client.json || self.no_progress || self.sequential);
        let bar = WaitProgress::new("waiting for the coordinator", has_bar);
        let mut stall = StallDetector::new(Instant::now());
        let mut printed_waits = Vec::new();

        loop {
            let answer = fetch(client, id).await;
            match &answer {
                Ok(operation) => {
                    match operation.outcome {
                        Some(Outcome::ContinuedAs(next)) => id = next,
                        Some(_) => return answer,
                        None => bar.set_percent(operation.percent(), step_text(operation)),
                    }

                    stall.observe(Instant::now(), id, operation);
                    if self.sequential {
                        print_new_waits(operation, &mut printed_waits);
                    }
                }
                // An error is waited out too, because another coordinator may be taking over.
                Err(_) => stall.observe_error(),
            }

            if stall.has_stalled(Instant::now(), client.timeouts.stall()) {
                return answer;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns a client that also knows the standby. The standby may become the coordinator during an
/// operation, and the user need not have named it.
async fn with_all_coordinators(client: &AdminClient) -> Result<AdminClient, Error> {
    let mut client = client.clone();
    let instances = client.state().await?.instances;
    let coordinators = instances.into_iter().filter(|instance| instance.row.shard == CATALOG);

    for address in coordinators.flat_map(|instance| instance.row.addresses) {
        if client.address.coordinator.split(',').all(|known| known != address) {
            client.address.coordinator.extend([",", &address]);
        }
    }
    Ok(client)
}

async fn fetch(client: &AdminClient, id: OperationId) -> Result<OperationState, Error> {
    let operation = list(client).await?.into_iter().find(|operation| operation.id == id);
    operation.ok_or_else(|| Error::Partial(format!("the catalog no longer has operation {id}")))
}

/// Prints the waits that are not among those of the previous answer, which `previous` holds.
fn print_new_waits(operation: &OperationState, previous: &mut Vec<String>) {
    let latest: Vec<_> = operation.waits.iter().map(|wait| wait.text.clone()).collect();
    for line in latest.iter().filter(|line| !previous.contains(*line)) {
        print_error(format_args!("{line}"));
    }
    *previous = latest;
}

/// Adds the warnings and failures of an operation, and how it has ended or what it waits for.
fn add_outcome(page: &mut Page, operation: &OperationState) {
    for warning in &operation.warnings {
        page.remark("warnings", format!("warning: {warning}"));
    }
    for failure in &operation.failures {
        page.remark("failed", failure);
    }

    let id = operation.id;
    match operation.outcome {
        None => {
            for wait in &operation.waits {
                page.remark("failed", format!("no progress: {}", wait.text));
            }
            let next =
                format!("operation {id} goes on; `outrigger operations` follows or cancels it");
            page.remark("next", next);
        }
        // Each command words its own success, in `Report::print`.
        Some(Outcome::Done) => {}
        Some(outcome) => {
            page.line(format!("operation {id}: {outcome}"));
        }
    }
}

pub(super) fn outcome_text(operation: &OperationState) -> String {
    operation.outcome.map_or("running".to_owned(), |outcome| outcome.to_string())
}

/// Returns a text such as `2 of 3, moving rows: 80 of 512 buckets of rows have moved`.
pub(super) fn step_text(operation: &OperationState) -> String {
    let OperationState { completed_steps, total_steps, step, .. } = operation;
    let step = step.as_deref().unwrap_or_default();
    let text = format!("{} of {total_steps}, {step}", completed_steps.saturating_add(1));
    match &operation.waits[..] {
        [] => text,
        [wait] => format!("{text}: {}", wait.text),
        [wait, others @ ..] => format!("{text}: {}, and {} more", wait.text, others.len()),
    }
}

/// Lists the replicas that an operation has brought in sync.
async fn replicas_page(client: &AdminClient, operation: &OperationState) -> Page {
    let mut page = Page::default();
    if operation.replicas.is_empty() {
        return page;
    }

    // The table is only a summary, so a failure to get it must not hide the outcome.
    let Ok(state) = client.state().await else { return page };

    let mut rows = Vec::new();
    for result in &operation.replicas {
        let found =
            state.instances.iter().find(|instance| instance.row.instance == result.instance);
        let Some(instance) = found else { continue };
        let moved_bytes = streamed_bytes(&client.cluster, &state, &instance.row).await;
        rows.push(Row::new([
            instance.row.host.as_str().into(),
            instance.row.port().into(),
            instance.dbid.into(),
            instance.row.shard.into(),
            match result.mode {
                RecoverMode::Auto => "incremental".into(),
                RecoverMode::Full => "full".into(),
            },
            Cell::or_dash(moved_bytes),
        ]));
    }

    page.rows("recovered", "Instances that are now in sync:", REPLICAS, rows);
    for warning in state.consistency_warnings {
        page.remark(
            "consistency_warnings",
            format!("warning: {}; see `outrigger state -e`", warning.text),
        );
    }
    page
}

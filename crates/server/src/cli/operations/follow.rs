//! Submits an operation and shows its progress. Nothing here changes the course of an operation,
//! so the command can be interrupted at any time.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use outrigger_cluster::internals::admin::{
    Answer, OperationId, OperationState, Outcome, RecoverMode, Request, Task,
};
use tokio::time::{Instant, sleep};

use super::streamed_bytes::streamed_bytes;
use crate::cli::admin_client::{AdminClient, answer_error};
use crate::cli::page::{Cell, Fact, Label, Page, Row, UNTITLED};
use crate::output::{print_error, print_line};
use crate::wait_progress::WaitProgress;
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to follow an operation that waits only for an administrator. An agent that was just
/// started connects sooner, and the next way of recovery is tried sooner.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);
const REPLICAS: &[Label] = &[
    ("Host", "host"),
    ("Port", "port"),
    ("Dbid", "dbid"),
    ("Content", "content"),
    ("Type", "type"),
    ("Moved bytes", "moved_bytes"),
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
        let OperationState { id, outcome, .. } = self.operation;
        if outcome == Some(Outcome::Done) {
            self.page.remark("notes", done);
        }

        if client.json && id != OperationId::default() {
            let outcome = outcome.map_or("running".to_owned(), |outcome| outcome.to_string());
            let facts = vec![Fact::new("", "id", id.0), Fact::new("", "outcome", outcome)];
            self.page.facts("operation", UNTITLED, facts);
        }

        self.page.print(client.json)?;
        Ok(Verdict::good_if(self.is_good))
    }
}

/// Returns `None` if nothing has to be done.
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
        // The coordinator may change meanwhile, and the user need not have named the standby.
        let mut client = client.clone();
        let rows =
            client.state().await?.instances.into_iter().filter(|instance| instance.row.shard.0 < 0);
        for address in rows.flat_map(|instance| instance.row.addresses) {
            if client.address.coordinator.split(',').all(|known| known != address) {
                client.address.coordinator.extend([",", &address]);
            }
        }

        let id = submit(&client, task).await?;
        self.follow(&client, id).await
    }

    /// Waits until an operation has its outcome, or makes no progress.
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

        let id = operation.id;
        let mut page = replicas_page(client, &operation).await;
        for warning in &operation.warnings {
            page.remark("warnings", format!("warning: {warning}"));
        }

        for failure in &operation.failures {
            page.remark("failed", failure);
        }

        match operation.outcome {
            None => {
                for wait in &operation.waits {
                    page.remark("failed", format!("no progress: {}", wait.text));
                }
                let next =
                    format!("operation {id} goes on; `outrigger operations` follows or cancels it");
                page.remark("next", next);
            }
            Some(Outcome::Done) => {}
            Some(outcome) => {
                page.line(format!("operation {id}: {outcome}"));
            }
        }

        let is_good = self.no_wait || operation.outcome == Some(Outcome::Done);
        Ok(Report { operation, page, is_good })
    }

    async fn watch(
        self,
        client: &AdminClient,
        mut id: OperationId,
    ) -> Result<OperationState, Error> {
        if !client.json {
            print_line(format_args!("following operation {id}; it goes on if you interrupt this"))?;
        }

        let has_bar = !(client.json || self.no_progress || self.sequential);
        let bar = WaitProgress::new("waiting for the coordinator", has_bar);
        let mut seen = BTreeSet::new();
        let mut printed: Vec<String> = Vec::new();
        let mut progressed = Instant::now();
        let mut blocked_since = None;

        loop {
            let lost = || Error::Partial(format!("the catalog no longer has operation {id}"));
            let found = list(client).await;
            let found = found.and_then(|all| {
                all.into_iter().find(|operation| operation.id == id).ok_or_else(lost)
            });
            let was_blocked_since = blocked_since.take();

            if let Ok(operation) = &found {
                match operation.outcome {
                    Some(Outcome::ContinuedAs(next)) => id = next,
                    Some(_) => return found,
                    None => bar.set_percent(operation.percent(), step_text(operation)),
                }

                let waits = operation.waits.iter();
                // A process that exits again and again returns to positions that it has had.
                let position = waits.clone().map(|wait| wait.position).fold(0, u64::wrapping_add);
                if seen.insert((id, operation.completed_steps, waits.len(), position)) {
                    progressed = Instant::now();
                }
                if waits.len() > 0 && waits.clone().all(|wait| wait.is_blocked) {
                    blocked_since = was_blocked_since.or(Some(Instant::now()));
                }

                if self.sequential {
                    let latest: Vec<_> = waits.map(|wait| wait.text.clone()).collect();
                    for line in latest.iter().filter(|line| !printed.contains(*line)) {
                        print_error(format_args!("{line}"));
                    }
                    printed = latest;
                }
            }

            let is_blocked = blocked_since
                .is_some_and(|since| since.max(progressed).elapsed() >= BLOCKED_TIMEOUT);

            // An error is waited out too, because another coordinator may be taking over.
            if is_blocked || progressed.elapsed() >= client.timeouts.stall() {
                return found;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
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
    let mut rows = Vec::new();
    if operation.replicas.is_empty() {
        return page;
    }
    let Ok(state) = client.state().await else { return page };

    for result in &operation.replicas {
        let found =
            state.instances.iter().find(|instance| instance.row.instance == result.instance);
        let Some(instance) = found else { continue };
        let moved_bytes = streamed_bytes(&client.cluster, &state, &instance.row).await;
        rows.push(Row::new([
            instance.row.host.as_str().into(),
            u64::from(instance.row.port()).into(),
            u64::from(instance.dbid.0).into(),
            Cell::Signed(instance.row.shard.0.into()),
            match result.mode {
                RecoverMode::Auto => "incremental".into(),
                RecoverMode::Full => "full".into(),
            },
            moved_bytes.map_or(Cell::Missing("-"), Cell::from),
        ]));
    }

    page.rows("recovered", "Instances that have come in sync:", REPLICAS, rows);
    for warning in state.consistency_warnings {
        page.remark(
            "consistency_warnings",
            format!("warning: {}; see `outrigger state -e`", warning.text),
        );
    }
    page
}

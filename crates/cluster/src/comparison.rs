//! Comparison of two replicas of a shard over the network.
//!
//! It ends with an error when it makes no progress within the time limit.
//! [`outrigger_replica::compare`] decides what is asked.

use std::time::Duration;

use outrigger_net::rpc::{RpcClient, RpcConnection, RpcError, RpcTarget};
use outrigger_node::Error;
use outrigger_replica::compare::{Comparison, ComparisonReport, NextAction};
use outrigger_replica::transfer::{TransferRequest, TransferResponse};
use tokio::time::{Instant, sleep, timeout};

/// Compares two replicas and returns what was found.
///
/// # Errors
/// A replica cannot be reached, refuses, or makes no progress.
pub async fn compare(
    client: &RpcClient,
    mut comparison: Comparison,
    targets: [&RpcTarget; 2],
    time_limit: Duration,
) -> Result<ComparisonReport, Error> {
    let [one, other] = targets;
    let (one_line, other_line) = tokio::join!(client.connect(one), client.connect(other));
    let lines = [
        one_line.map_err(|broken| comparison_error(one, broken))?,
        other_line.map_err(|broken| comparison_error(other, broken))?,
    ];

    let mut last_progress = Instant::now();
    loop {
        match comparison.next() {
            NextAction::Done => return Ok(comparison.report().clone()),
            NextAction::Wait(millis) if last_progress.elapsed() < time_limit => {
                sleep(Duration::from_millis(millis)).await;
            }
            NextAction::Wait(_) => {
                let cause = format!("it made no progress within {} ms", time_limit.as_millis());
                return Err(comparison_error(other, RpcError(cause)));
            }
            NextAction::Send(asks) => {
                let waits = asks
                    .iter()
                    .flatten()
                    .any(|ask| matches!(ask, TransferRequest::TakeSnapshot(_)));
                let [a, b] = &asks;
                let (a, b) = tokio::join!(
                    ask(&lines[0], a.as_ref(), time_limit),
                    ask(&lines[1], b.as_ref(), time_limit)
                );
                let answers = [
                    a.map_err(|broken| comparison_error(one, broken))?,
                    b.map_err(|broken| comparison_error(other, broken))?,
                ];
                let taken = comparison.handle_responses(answers);
                taken.map_err(Error::refused)?;
                if !waits {
                    last_progress = Instant::now();
                }
            }
        }
    }
}

async fn ask(
    line: &RpcConnection,
    ask: Option<&TransferRequest>,
    time_limit: Duration,
) -> Result<Option<TransferResponse>, RpcError> {
    let Some(ask) = ask else { return Ok(None) };
    let late = |_| RpcError(format!("no answer within {} ms", time_limit.as_millis()));
    timeout(time_limit, line.call(ask)).await.map_err(late)?.map(Some)
}

fn comparison_error(target: &RpcTarget, RpcError(cause): RpcError) -> Error {
    Error::peer(
        target.addresses.join(", "),
        "this replica cannot be compared",
        cause,
        "see its condition with `outrigger state`",
    )
}

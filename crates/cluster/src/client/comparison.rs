//! Comparison of two replicas of a shard over the network.
//!
//! It ends with an error when it makes no progress within the time limit.
//! [`outrigger_replica::compare`] decides what is asked.

use std::fmt::Display;
use std::time::Duration;

use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcError, RpcTarget};
use outrigger_node::Error;
use outrigger_replica::internals::{
    Comparison, ComparisonAction, ComparisonReport, TransferRequest, TransferResponse,
};
use tokio::time::{Instant, sleep, timeout};

/// Compares two replicas and returns what was found.
///
/// # Errors
/// A replica cannot be reached, refuses, or makes no progress.
pub async fn compare_replicas(
    client: &RpcClient,
    mut comparison: Comparison,
    targets: [&RpcTarget; 2],
    time_limit: Duration,
) -> Result<ComparisonReport, Error> {
    let [left, right] = targets;
    let (to_left, to_right) = tokio::join!(client.connect(left), client.connect(right));
    let to_left = to_left.map_err(|error| comparison_error(left, error))?;
    let to_right = to_right.map_err(|error| comparison_error(right, error))?;

    let mut last_progress = Instant::now();
    loop {
        match comparison.next() {
            ComparisonAction::Done => return Ok(comparison.report().clone()),
            ComparisonAction::Wait(pause) if last_progress.elapsed() < time_limit => {
                sleep(pause).await;
            }
            ComparisonAction::Wait(_) => {
                let cause = format!("it made no progress within {} ms", time_limit.as_millis());
                return Err(comparison_error(right, cause));
            }
            ComparisonAction::Send(requests) => {
                let (from_left, from_right) = tokio::join!(
                    ask(&to_left, requests[0].as_ref(), time_limit),
                    ask(&to_right, requests[1].as_ref(), time_limit)
                );
                let responses = [
                    from_left.map_err(|error| comparison_error(left, error))?,
                    from_right.map_err(|error| comparison_error(right, error))?,
                ];
                comparison.handle_responses(responses).map_err(Error::refused)?;

                if !comparison.is_stalled() {
                    last_progress = Instant::now();
                }
            }
        }
    }
}

async fn ask(
    connection: &RpcConnection,
    request: Option<&TransferRequest>,
    time_limit: Duration,
) -> Result<Option<TransferResponse>, RpcError> {
    let Some(request) = request else { return Ok(None) };
    match timeout(time_limit, connection.call(request)).await {
        Ok(response) => response.map(Some),
        Err(_) => Err(RpcError::Timeout { limit: time_limit }),
    }
}

fn comparison_error(target: &RpcTarget, cause: impl Display) -> Error {
    Error::peer(
        target.addresses.join(", "),
        "this replica cannot be compared",
        cause,
        "see its condition with `outrigger state`",
    )
}

//! Comparison of the logs of two replicas over the network.
//!
//! It ends with an error when a replica does not answer within the time limit.
//! [`outrigger_replica::compare`] decides what is asked.

use std::fmt::Display;
use std::time::Duration;

use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcError, RpcTarget};
use outrigger_node::Error;
use outrigger_replica::internals::{
    Comparison, ComparisonAction, ComparisonReport, TransferRequest, TransferResponse,
};
use tokio::time::timeout;

/// Compares two replicas and returns what was found.
///
/// # Errors
/// A replica cannot be reached, refuses, or does not answer.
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

    while let ComparisonAction::Send(request) = comparison.next() {
        let (from_left, from_right) =
            tokio::join!(ask(&to_left, &request, time_limit), ask(&to_right, &request, time_limit));
        let responses = [
            from_left.map_err(|error| comparison_error(left, error))?,
            from_right.map_err(|error| comparison_error(right, error))?,
        ];
        comparison.handle_responses(responses).map_err(Error::refused)?;
    }
    Ok(comparison.report().clone())
}

async fn ask(
    connection: &RpcConnection,
    request: &TransferRequest,
    time_limit: Duration,
) -> Result<TransferResponse, RpcError> {
    match timeout(time_limit, connection.call(request)).await {
        Ok(response) => response,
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

//! Dialer: keeps one connection open, and dials again when it closes.
//!
//! There is one connection at a time. The delay between attempts grows until a handshake succeeds,
//! so a peer that refuses is not flooded. The state machine sends the greeting at `Connected`.
//!
//! With [`TransportConfig::path_failover`], an address that drops packets delays the next one by
//! 200 ms only. A silent connection fails over to another address that answers.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use super::connection_task::{ConnectionEnd, Side, new_shared};
use super::establish::establish_and_run;
use super::path_failover::wait_for_path_failover;
use super::staggered_dial::{DialledStream, HEAD_START, StaggeredDials};
use super::{OnEvent, PeerEvent, TransportConfig, backoff_micros};
use crate::error::Error;
use crate::path_monitor::PathOptions;

/// Dials until it is dropped, which also closes the connection.
#[derive(Debug)]
pub struct Dialer {
    task: AbortHandle,
}

impl Drop for Dialer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Dials `addresses` (`host:port`) in turn, and again when the connection closes. Must be called
/// within a tokio runtime.
#[must_use]
pub fn dial(addresses: Vec<String>, settings: TransportConfig, on_event: OnEvent) -> Dialer {
    Dialer { task: tokio::spawn(redial_loop(addresses, settings, on_event)).abort_handle() }
}

async fn redial_loop(addresses: Vec<String>, settings: TransportConfig, on_event: OnEvent) {
    let deadline = Duration::from_millis(settings.connect_millis);
    let head_start =
        if settings.path_failover.is_some() { deadline.min(HEAD_START) } else { deadline };
    let mut dials = StaggeredDials::default();
    let mut attempt = 0;
    for next in addresses.iter().cycle() {
        let (address, ended) = match dials.dial(next, head_start, &settings).await {
            Ok(reached) => {
                let address = reached.address.clone();
                (
                    address,
                    run_until_path_failover(reached, &addresses, &settings, &on_event, &dials)
                        .await,
                )
            }
            Err(error) => (next.clone(), Err(error)),
        };
        match ended {
            Ok(ended) => attempt = if ended.handshake_done { 0 } else { attempt + 1 },
            Err(error) => {
                on_event(PeerEvent::Unreachable { address, error });
                attempt += 1;
            }
        }
        // Without randomness, the delay is the shortest one.
        let random = getrandom::u64().unwrap_or(0);
        let micros = backoff_micros(attempt, random);
        tokio::time::sleep(Duration::from_micros(micros)).await;
    }
}

/// Runs a connection until it closes or fails over to another address. An error means that it
/// closed before the first event.
async fn run_until_path_failover(
    reached: DialledStream,
    addresses: &[String],
    settings: &TransportConfig,
    on_event: &OnEvent,
    dials: &StaggeredDials,
) -> Result<ConnectionEnd, Error> {
    let DialledStream { stream, address, connect_time } = reached;
    let (remote, side) = (address.clone(), Side::Dialled);
    let shared = new_shared(settings);
    let known = Arc::clone(&shared);
    let others: Vec<_> = addresses.iter().filter(|other| **other != address).cloned().collect();
    let path = settings.path_failover.map(|path| extend_probe_timeout(path, connect_time));
    let failover = async {
        match &path {
            Some(path) => {
                wait_for_path_failover(
                    &known.last_received,
                    &others,
                    path,
                    || true,
                    || known.send_keepalive(),
                )
                .await
            }
            None => std::future::pending().await,
        }
    };
    let finished = establish_and_run(stream, remote, side, settings, on_event, shared, dials);
    tokio::select! {
        ended = finished => ended,
        _ = failover => {
            tracing::info!(%address, "the connection is silent; switching to another address \
                                      that answers");
            Ok(ConnectionEnd { handshake_done: known.limits().is_some() })
        }
    }
}

/// Extends the probe's deadline by two connect times: an answer takes one round trip, and the first
/// one under TLS takes two. So a distant peer does not count as silent.
fn extend_probe_timeout(path: PathOptions, connect_time: Duration) -> PathOptions {
    let two = u64::try_from(connect_time.as_millis()).unwrap_or(u64::MAX).saturating_mul(2);
    PathOptions { probe_timeout_millis: path.probe_timeout_millis.saturating_add(two), ..path }
}

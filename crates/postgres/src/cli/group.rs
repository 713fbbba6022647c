//! The commands' client for the group. It tolerates a minority of nodes being down or unresponsive.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use rustls::AlertDescription;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::config::{Config, client_address};
use crate::log::{Order, Receipt, Refusal, State};
use crate::protocol::{Client, Endpoint, Environment, Purpose, SqlError, code};
use crate::service::{RETRY_PAUSE, Request};

/// How long a command waits for the group's own failover.
pub(super) const PATIENCE: Duration = Duration::from_secs(15);

pub(super) struct Group {
    pub(super) peers: Vec<String>,
    pub(super) tls: Option<PathBuf>,
}

/// The latest state, from the node that has answered first.
pub(super) struct View {
    pub(super) node: String,
    /// The group's name as a standby, and that of its replication slot.
    pub(super) name: String,
    pub(super) state: State,
}

impl Group {
    /// Takes the nodes from `peers`, or from the file of a node if that list is empty.
    pub(super) fn new(file: &Path, peers: Vec<String>, tls: Option<PathBuf>) -> Result<Self> {
        let group = if peers.is_empty() {
            let config = Config::read(file).context("name the group with --config or --peers")?;
            Self { peers: config.node.peers, tls: tls.or(config.admin_tls) }
        } else {
            Self { peers, tls }
        };

        // A wrong address or an unreadable certificate fails now, instead of being retried.
        group.conninfo(&group.peers)?;
        Ok(group)
    }

    /// Returns the connection string with which libpq tries these nodes in order.
    pub(super) fn conninfo(&self, nodes: &[String]) -> Result<String> {
        let mut hosts = Vec::new();
        let mut ports = Vec::new();
        for node in nodes {
            let (host, port) = client_address(node)?;
            hosts.push(host);
            ports.push(port.to_string());
        }

        Ok(format!("host={} port={} {}", hosts.join(","), ports.join(","), self.tls_keywords()?))
    }

    fn tls_keywords(&self) -> Result<String> {
        let Some(dir) = &self.tls else { return Ok("sslmode=disable".to_owned()) };

        ensure!(
            !matches!(dir.join("identity.pem").try_exists(), Ok(false)),
            "{dir:?} has no operator's or reader's certificate; install one there, or use --tls"
        );

        let advice =
            || format!("run this as the owner of the certificate in {dir:?}, or use --tls");
        File::open(dir.join("identity.pem")).with_context(advice)?;

        // The path is absolute, because a standby reads it from its own working directory.
        let dir = dir.canonicalize().with_context(advice)?;
        let dir = dir.to_string_lossy().replace('\\', "\\\\").replace(' ', "\\ ");
        Ok(format!(
            "sslmode=verify-ca sslrootcert={dir}/authority.pem \
             sslcert={dir}/identity.pem sslkey={dir}/identity.pem"
        ))
    }

    /// Sends one request to one node, without retrying.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: &str,
        request: &Request,
    ) -> Result<T> {
        // The PG* variables and `~/.postgresql` are meant for PostgreSQL, so they are left out.
        let conninfo = self.conninfo(&[node.to_owned()])?;
        let endpoint = Endpoint::parse_in(&conninfo, Environment::new())?.remove(0);
        let mut client = Client::connect(&endpoint, Purpose::Sql).await.map_err(|error| {
            let message = if is_certificate_rejected(&error) {
                format!("{node} rejects this certificate; use a valid operator's, not a host's")
            } else {
                format!("cannot connect to {endpoint}, the port after {node}")
            };
            error.context(message)
        })?;

        client.timeout = PATIENCE;
        let answer = client.value(&request.to_query()?).await?;
        Ok(serde_json::from_str(&answer)?)
    }

    /// Asks all nodes at once. Any answer is the latest state, because the read is linearizable.
    pub(super) async fn view(&self) -> Result<View> {
        let views = self.peers.iter().map(|node| self.view_from(node).boxed_local());
        let (first, _slower) = select_ok(views).await.context("the group does not answer")?;
        Ok(first)
    }

    async fn view_from(&self, node: &str) -> Result<View> {
        let (state, name) = with_retries(async || self.ask(node, &Request::State).await).await?;
        Ok(View { node: node.to_owned(), name, state })
    }

    /// Returns the earliest position since which some node has observed the source waiting for the
    /// group. Stops waiting for other nodes once that position is within the group's log, which
    /// ends at `end`.
    pub(super) async fn watched_from(&self, end: u64) -> Result<u64, Refusal> {
        let mut answers = FuturesUnordered::new();
        for node in &self.peers {
            answers.push(with_retries(async move || self.ask(node, &Request::WatchedFrom).await));
        }

        let mut positions = Vec::new();
        let mut refusal = Refusal::Unwatched;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Ok(position)) if position <= end => return Ok(position),
                Ok(Ok(position)) => positions.push(position),
                Ok(Err(Refusal::Unwatched)) | Err(_) => {}
                Ok(Err(reason)) => refusal = reason,
            }
        }
        positions.into_iter().min().ok_or(refusal)
    }

    /// Retries an order until the group executes or refuses it. An order identifies the state that
    /// it applies to, so it is safe to retry after any failure.
    pub(super) async fn submit(&self, order: Order) -> Result<Receipt> {
        let request = Request::Order(order);

        let reply: Result<Receipt, Refusal> = with_retries(async || {
            let live_node = self.view().await?.node;
            self.ask(&live_node, &request).await
        })
        .await?;

        if reply.is_err() {
            let state = self.view().await?.state;
            if state.reflects(order) {
                return Ok(state.receipt());
            }
        }
        Ok(reply?)
    }
}

/// Retries `attempt` for up to [`PATIENCE`]. Permission errors and version mismatches are returned
/// at once, because waiting does not fix them.
pub(super) async fn with_retries<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let error = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };

        let is_final =
            matches!(SqlError::code_of(&error), Some(code::NOT_AUTHORIZED | code::NOT_SUPPORTED));
        if is_final || is_certificate_rejected(&error) || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns whether a node has answered our certificate with a TLS alert.
fn is_certificate_rejected(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref().and_then(io::Error::get_ref);
    matches!(
        cause.and_then(|cause| cause.downcast_ref()),
        Some(rustls::Error::AlertReceived(
            AlertDescription::BadCertificate
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateRevoked
                | AlertDescription::CertificateUnknown
                | AlertDescription::UnknownCA
        ))
    )
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_request_is_not_repeated_after_its_certificate_was_rejected() {
        for (alert, is_repeated) in
            [(AlertDescription::CertificateUnknown, false), (AlertDescription::InternalError, true)]
        {
            let failure = Cell::new(Some(rustls::Error::AlertReceived(alert)));
            let attempt = async || match failure.take() {
                Some(error) => Err(io::Error::other(error)).context("cannot connect"),
                None => Ok(()),
            };

            assert_eq!(with_retries(attempt).await.is_ok(), is_repeated, "{alert:?}");
        }
    }
}

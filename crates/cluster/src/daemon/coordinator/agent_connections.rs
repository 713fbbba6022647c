//! The coordinator's connections to the agents of its hosts.
//!
//! One task for each agent keeps a connection to the first of its addresses that answers. On that
//! connection it does three things at once: it watches the agent's status, sends the coordinator's
//! requests, and forwards events for the agent's log.
//!
//! The agent answers a watch request as soon as one of its instances changes. That is how the
//! coordinator learns of a crashed primary without waiting for missed heartbeats.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcError};
use tokio::sync::mpsc::{
    Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel,
};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::events::{EventSender, LoopEvent};
use crate::agent::{AgentRequest, AgentResponse};
use crate::client::agent_rpc::AgentTarget;
use crate::coordinator::Input;

/// Time until an unreachable agent is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit of an answer. An agent answers a watch request at least once a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two requests for the state of a host's certificate files.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(2);
/// Events that wait for an agent that is not connected. Later ones are dropped.
const MAX_WAITING_EVENTS: usize = 256;

/// The connections to all agents. They close when this is dropped.
pub(super) struct AgentConnections {
    cluster: RpcClient,
    events: EventSender,
    connections: BTreeMap<String, AgentConnection>,
}

struct AgentConnection {
    addresses: Vec<String>,
    requests: UnboundedSender<AgentRequest>,
    log_lines: Sender<String>,
    task: AbortHandle,
}

impl Drop for AgentConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl AgentConnections {
    pub(super) fn new(client: &RpcClient, events: EventSender) -> Self {
        // An agent learns of a new generation from the orders of its coordinator.
        let cluster = client.for_cluster(client.id().any_generation());
        Self { cluster, events, connections: BTreeMap::new() }
    }

    /// Connects to these agents and disconnects from all others.
    pub(super) fn set_agents(&mut self, agents: Vec<(String, Vec<String>)>) {
        self.connections.retain(|host, _| agents.iter().any(|(name, _)| name == host));
        for (host, addresses) in agents {
            if self.connections.get(&host).is_some_and(|kept| kept.addresses == addresses) {
                continue;
            }

            if self.connections.remove(&host).is_some() {
                // Otherwise the coordinator would wait for ever for answers on the old connection.
                let lost = Input::AgentConnection { host: host.clone(), connected: false };
                self.events.send_input(lost);
            }

            let connection = self.connect(&host, addresses);
            self.connections.insert(host, connection);
        }
    }

    fn connect(&self, host: &str, addresses: Vec<String>) -> AgentConnection {
        let (requests, request_queue) = unbounded_channel();
        let (log_lines, line_queue) = channel(MAX_WAITING_EVENTS);
        let task = ConnectionTask {
            host: host.to_owned(),
            agent: AgentTarget::of_host(&self.cluster, host, &addresses),
            events: self.events.clone(),
        };

        let task = tokio::spawn(task.run(request_queue, line_queue)).abort_handle();
        AgentConnection { addresses, requests, log_lines, task }
    }

    /// Closes all connections.
    pub(super) fn clear(&mut self) {
        self.connections.clear();
    }

    /// Has an agent write an event into its log, as soon as it is connected.
    pub(super) fn log_event(&self, host: &str, text: &str) {
        if let Some(connection) = self.connections.get(host) {
            let time = humantime::format_rfc3339_seconds(SystemTime::now());
            // The queue is full if the agent has been away for long. Its log then lacks this line,
            // because the coordinator must not wait for it.
            drop(connection.log_lines.try_send(format!("{text} at={time}")));
        }
    }

    /// Sends a request to an agent. Without a connection it is dropped.
    pub(super) fn send(&self, host: &str, request: AgentRequest) {
        if let Some(connection) = self.connections.get(host) {
            drop(connection.requests.send(request));
        }
    }
}

/// The task that keeps one agent connected.
struct ConnectionTask {
    host: String,
    agent: AgentTarget,
    events: EventSender,
}

impl ConnectionTask {
    async fn run(self, mut requests: UnboundedReceiver<AgentRequest>, mut lines: Receiver<String>) {
        let mut was_incompatible = false;
        loop {
            let error = match self.connect(was_incompatible).await {
                Ok(connection) => {
                    was_incompatible = false;
                    self.serve(&connection, &mut requests, &mut lines).await
                }
                Err(error) => {
                    tracing::debug!(host = %self.host, why = %error, "an agent cannot be reached");
                    error
                }
            };

            if error.is_incompatible() && !was_incompatible {
                let host = self.host.clone();
                self.events.send_input(Input::AgentIncompatible { host, cause: error.to_string() });
                was_incompatible = true;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn connect(&self, was_incompatible: bool) -> Result<RpcConnection, RpcError> {
        let connection = self.agent.connect().await?;

        // The handshake succeeds with such an agent, which would count as connected again.
        if was_incompatible {
            call(&connection, AgentRequest::Watch { known_revision: None }).await?;
        }
        Ok(connection)
    }

    /// Uses a connection until it fails, and returns the cause.
    async fn serve(
        &self,
        connection: &RpcConnection,
        requests: &mut UnboundedReceiver<AgentRequest>,
        lines: &mut Receiver<String>,
    ) -> RpcError {
        // Requests that were meant for an earlier connection are discarded, because the coordinator
        // repeats them.
        while requests.try_recv().is_ok() {}
        self.report_connection(true);

        let error = tokio::select! {
            Err(error) = self.watch_status(connection) => error,
            Err(error) = self.send_requests(connection, requests) => error,
            Err(error) = self.forward_log_lines(connection, lines) => error,
        };
        tracing::info!(
            host = %self.host, why = %error,
            "lost the connection to an agent; reconnecting"
        );
        self.report_connection(false);
        error
    }

    /// Keeps one request waiting for the next change of the agent's status.
    async fn watch_status(&self, connection: &RpcConnection) -> Result<Infallible, RpcError> {
        let mut known_revision = None;
        loop {
            let response = call(connection, AgentRequest::Watch { known_revision }).await?;
            if let AgentResponse::Status { revision, .. } = &response {
                known_revision = Some(*revision);
            }
            self.report_response(response);
        }
    }

    /// Sends the coordinator's requests, one at a time.
    async fn send_requests(
        &self,
        connection: &RpcConnection,
        requests: &mut UnboundedReceiver<AgentRequest>,
    ) -> Result<Infallible, RpcError> {
        while let Some(request) = requests.recv().await {
            self.report_response(call(connection, request).await?);
        }
        Err(RpcError::Cancelled { reason: "the coordinator has no more requests" })
    }

    /// Sends lines for the agent's log. While there are none, it asks for the state of the host's
    /// certificate files.
    async fn forward_log_lines(
        &self,
        connection: &RpcConnection,
        lines: &mut Receiver<String>,
    ) -> Result<(), RpcError> {
        let mut request = AgentRequest::Certificate;
        loop {
            if let AgentResponse::Certificate(Some(report)) = connection.call(&request).await? {
                self.events.send(LoopEvent::Certificate { host: self.host.clone(), report });
            }

            request = match timeout(CERTIFICATE_INTERVAL, lines.recv()).await {
                Ok(Some(text)) => AgentRequest::LogEvent { text },
                Ok(None) => return Ok(()),
                Err(_elapsed) => AgentRequest::Certificate,
            };
        }
    }

    fn report_connection(&self, connected: bool) {
        self.events.send_input(Input::AgentConnection { host: self.host.clone(), connected });
    }

    fn report_response(&self, response: AgentResponse) {
        self.events.send_input(Input::AgentResponse { host: self.host.clone(), response });
    }
}

async fn call(
    connection: &RpcConnection,
    request: AgentRequest,
) -> Result<AgentResponse, RpcError> {
    let response = timeout(RESPONSE_TIMEOUT, connection.call(&request)).await;
    response.unwrap_or(Err(RpcError::Timeout { limit: RESPONSE_TIMEOUT }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_is_replaced_for_a_new_address_is_reported_as_lost() {
        let (events, mut queue) = unbounded_channel();
        let mut connections =
            AgentConnections::new(&RpcClient::new(None), EventSender::new(events));
        for address in ["127.0.0.1:1", "127.0.0.1:1", "127.0.0.2:1"] {
            connections.set_agents(vec![("sdw1".to_owned(), vec![address.to_owned()])]);
        }

        let Ok(LoopEvent::Coordinator(event)) = queue.try_recv() else { panic!("no event") };
        assert!(matches!(event, Input::AgentConnection { connected: false, .. }));
        assert!(queue.try_recv().is_err());
    }
}

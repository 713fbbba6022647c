//! The coordinator's connections to the agents of its hosts.
//!
//! There is one connection to each agent at a time, at the first address that answers. Reports of
//! an agent, and the closing of its connection, are passed on at once.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use outrigger_net::internals::rpc::{RpcClient, RpcConnection, RpcError};
use tokio::sync::mpsc::{
    Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel,
};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::event_loop::LoopEvent;
use crate::agent::{AgentRequest, AgentResponse};
use crate::client::agent_rpc::AgentTarget;
use crate::coordinator::Input;

/// Time until an unreachable agent is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit of an answer. An agent answers a watch request every second, so a silent one is gone.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two requests for the state of a host's certificate files.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(2);
/// Events that wait for an agent that is not connected. Later ones are dropped.
const MAX_WAITING_EVENTS: usize = 256;

/// The connections to all agents. They close when this is dropped.
pub(super) struct AgentConnections {
    cluster: RpcClient,
    events: UnboundedSender<LoopEvent>,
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
    pub(super) fn new(client: &RpcClient, events: UnboundedSender<LoopEvent>) -> Self {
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
                drop(self.events.send(LoopEvent::Coordinator(lost)));
            }

            let (requests, queue) = unbounded_channel();
            let (log_lines, lines) = channel(MAX_WAITING_EVENTS);
            let connection_task = ConnectionTask {
                host: host.clone(),
                addresses: addresses.clone(),
                cluster: self.cluster.clone(),
                events: self.events.clone(),
            };
            let task = tokio::spawn(connection_task.run(queue, lines)).abort_handle();
            self.connections.insert(host, AgentConnection { addresses, requests, log_lines, task });
        }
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

struct ConnectionTask {
    host: String,
    addresses: Vec<String>,
    cluster: RpcClient,
    events: UnboundedSender<LoopEvent>,
}

impl ConnectionTask {
    async fn run(self, mut requests: UnboundedReceiver<AgentRequest>, mut lines: Receiver<String>) {
        let agent = AgentTarget::of_host(&self.cluster, &self.host, &self.addresses);
        loop {
            match agent.connect().await {
                Ok(connection) => {
                    // Requests that were meant for an earlier connection are discarded, because the
                    // coordinator repeats them.
                    while requests.try_recv().is_ok() {}

                    self.send_event(Input::AgentConnection {
                        host: self.host.clone(),
                        connected: true,
                    });

                    let reason = tokio::select! {
                        error = self.serve(&connection, &mut requests) => error,
                        Err(error) = self.forward_events(&connection, &mut lines) => error,
                    };
                    tracing::info!(host = %self.host, why = %reason, "lost the connection to an \
                                                                      agent; reconnecting");
                    self.send_event(Input::AgentConnection {
                        host: self.host.clone(),
                        connected: false,
                    });
                }
                Err(reason) => {
                    tracing::debug!(host = %self.host, why = %reason, "an agent cannot be reached");
                }
            }

            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends events to the agent, and asks for its certificate in between.
    async fn forward_events(
        &self,
        connection: &RpcConnection,
        lines: &mut Receiver<String>,
    ) -> Result<(), RpcError> {
        let mut request = AgentRequest::Certificate;
        loop {
            if let AgentResponse::Certificate(Some(report)) = connection.call(&request).await? {
                drop(self.events.send(LoopEvent::Certificate(self.host.clone(), report)));
            }

            request = match timeout(CERTIFICATE_INTERVAL, lines.recv()).await {
                Ok(Some(text)) => AgentRequest::LogEvent { text },
                Ok(None) => return Ok(()),
                Err(_) => AgentRequest::Certificate,
            };
        }
    }

    fn send_event(&self, event: Input) {
        // If the queue is closed, the process is exiting.
        drop(self.events.send(LoopEvent::Coordinator(event)));
    }

    /// Watches the agent and sends requests until the connection closes.
    async fn serve(
        &self,
        connection: &RpcConnection,
        requests: &mut UnboundedReceiver<AgentRequest>,
    ) -> RpcError {
        let call = async |request| {
            let response = timeout(RESPONSE_TIMEOUT, connection.call(&request)).await;
            response.unwrap_or(Err(RpcError::Timeout { limit: RESPONSE_TIMEOUT }))
        };
        let report =
            |response| self.send_event(Input::AgentResponse { host: self.host.clone(), response });

        let watching = async {
            let mut known_revision = None;
            loop {
                let response = call(AgentRequest::Watch { known_revision }).await?;
                if let AgentResponse::Status { revision, .. } = &response {
                    known_revision = Some(*revision);
                }
                report(response);
            }
        };

        let asking = async {
            while let Some(request) = requests.recv().await {
                report(call(request).await?);
            }
            Err(RpcError::Cancelled { reason: "the coordinator has no more requests" })
        };

        let Err(error): Result<Infallible, _> = tokio::select! {
            result = watching => result,
            result = asking => result,
        };
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_is_replaced_for_a_new_address_is_reported_as_lost() {
        let (events, mut queue) = unbounded_channel();
        let mut connections = AgentConnections::new(&RpcClient::new(None), events);
        for address in ["127.0.0.1:1", "127.0.0.1:1", "127.0.0.2:1"] {
            connections.set_agents(vec![("sdw1".to_owned(), vec![address.to_owned()])]);
        }

        let Ok(LoopEvent::Coordinator(event)) = queue.try_recv() else { panic!("no event") };
        assert!(matches!(event, Input::AgentConnection { connected: false, .. }));
        assert!(queue.try_recv().is_err());
    }
}

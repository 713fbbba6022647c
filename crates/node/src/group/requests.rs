//! Requests at the port of a node: votes, forwarded writes, and those of administrators.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use outrigger_cluster::agent::{AgentRequest, AgentResponse};
use outrigger_net::transport::ConnectionId;
use outrigger_replica::config::voters::VoterRequest;
use outrigger_replica::runtime::{ClientHandle, Replica, RequestHandler};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::admin::NodeReport;
use super::founding::InitError;
use super::local_node::LocalNode;
use super::protocol::{NodeRequest, NodeResponse, decode, describe, encode};
use super::switchover::take_over;
use crate::application::ApplicationRequests;
use crate::state_machine::WriteName;

/// The part of a node that knows its state machine.
pub(super) trait NodeService: Send + Sync {
    /// Writes an encoded command, if this node is the primary.
    fn write_encoded(
        self: Arc<Self>,
        name: Option<WriteName>,
        command: Vec<u8>,
    ) -> Pin<Box<dyn Future<Output = NodeResponse> + Send>>;
}

pub(super) struct NodeRequests {
    local: Arc<LocalNode>,
    tasks: Handle,
    /// Unset at the port of a node whose replica is not open.
    service: OnceLock<Weak<dyn NodeService>>,
    /// The connection over which the primary last asked for a vote.
    primary_connection: Arc<Mutex<Option<ConnectionId>>>,
}

impl NodeRequests {
    pub(super) fn new(local: Arc<LocalNode>, tasks: Handle) -> Arc<Self> {
        Arc::new(Self {
            local,
            tasks,
            service: OnceLock::new(),
            primary_connection: Arc::default(),
        })
    }

    pub(super) fn set_service(&self, service: Weak<dyn NodeService>) {
        self.service.set(service).ok();
    }

    fn respond_later(
        &self,
        caller: &ClientHandle,
        op: u64,
        response: impl Future<Output = NodeResponse> + Send + 'static,
    ) {
        let caller = caller.clone();
        self.tasks.spawn(async move { caller.respond(op, encode(&response.await)) });
    }

    /// Answers a candidate on another thread, because a vote waits for the disk.
    fn vote(&self, caller: &ClientHandle, op: u64, body: &Bytes) {
        let Ok(request) = VoterRequest::decode(body) else { return };
        let (local, caller) = (Arc::clone(&self.local), caller.clone());
        let connection = Arc::clone(&self.primary_connection);
        self.tasks.spawn(async move {
            let voting = Arc::clone(&local);
            let voted = tokio::task::spawn_blocking(move || voting.answer_vote(&request)).await;
            let Ok(Some((body, is_primary))) = voted else {
                let denied = AgentResponse::Denied("this node has no vote yet".into());
                return caller.respond(op, denied.encode().unwrap_or_default());
            };
            caller.respond(op, AgentResponse::Voted { body }.encode().unwrap_or_default());
            if is_primary && connection.lock().replace(caller.id()) != Some(caller.id()) {
                // The connection may outlive the node, and must not keep its directory locked.
                let vote = Arc::clone(&local.vote);
                drop(local);
                caller.closed().await;
                // Another connection may have taken its place meanwhile.
                if *connection.lock() == Some(caller.id())
                    && let Some(host) = vote.lock().as_mut()
                {
                    host.primary_disconnected();
                }
            }
        });
    }
}

impl ApplicationRequests for NodeRequests {
    fn set_replica(&self, _: &Replica) {}

    /// Only nodes and administrators ask nodes. So a client's certificate permits nothing here.
    fn moves_rows(&self, _: &[u8]) -> bool {
        true
    }
}

impl RequestHandler for NodeRequests {
    fn request(&self, caller: &ClientHandle, op: u64, body: Bytes) {
        if let Ok(AgentRequest::Vote { body }) = AgentRequest::decode(&body) {
            return self.vote(caller, op, &body);
        }
        let Some(request) = decode::<NodeRequest>(&body) else { return caller.hang_up() };
        if request.needs_names() && !caller.is_named() {
            return caller.refuse_unnamed();
        }
        let respond = |response| caller.respond(op, encode(&response));
        let not_primary = || respond(NodeResponse::NotWritten("it has no open replica".to_owned()));
        let local = Arc::clone(&self.local);
        match request {
            NodeRequest::Describe => respond(NodeResponse::Description(local.describe())),
            NodeRequest::DescribeAt { address } => self.respond_later(caller, op, async move {
                let silent = || NodeResponse::Refused(format!("{address} does not answer"));
                describe(&address).await.map_or_else(silent, NodeResponse::Description)
            }),
            NodeRequest::Report => respond(NodeResponse::Report(NodeReport::of(&local))),
            NodeRequest::Init => self.respond_later(caller, op, async move {
                match local.init().await {
                    Ok(()) => NodeResponse::Changed,
                    Err(InitError::Refused { reason }) => NodeResponse::Refused(reason),
                    Err(InitError::Unfinished { reason }) => NodeResponse::InDoubt(reason),
                }
            }),
            NodeRequest::Write { name, command } => {
                let Some(service) = self.service.get().and_then(Weak::upgrade) else {
                    return not_primary();
                };
                self.respond_later(caller, op, service.write_encoded(name, command));
            }
            NodeRequest::Change(change) => {
                let Some(member) = local.member() else { return not_primary() };
                self.respond_later(caller, op, async move { member.change_members(&change).await });
            }
            NodeRequest::TakeOver => {
                let Some(member) = local.member() else { return not_primary() };
                self.respond_later(caller, op, async move { take_over(&member).await });
            }
        }
    }
}

//! Requests at the port of a node: votes, forwarded writes, and those of administrators.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use outrigger_cluster::agent::{AgentRequest, AgentResponse};
use outrigger_cluster::voters::VoterRequest;
use outrigger_net::transport::ConnectionId;
use outrigger_replica::runtime::{ClientHandle, Replica, RequestHandler};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::admin::NodeReport;
use super::member::{Member, SharedVote, vote};
use super::protocol::{NodeRequest, NodeResponse, decode, encode};
use super::switchover::take_over;
use crate::application::ApplicationRequests;
use crate::state_machine::WriteName;

/// The part of a node that knows its state machine.
pub(super) trait NodeService: Send + Sync {
    fn member(&self) -> &Member;

    /// Writes an encoded command, if this node is the primary.
    fn write_encoded(
        self: Arc<Self>,
        name: Option<WriteName>,
        command: Vec<u8>,
    ) -> Pin<Box<dyn Future<Output = NodeResponse> + Send>>;
}

pub(super) struct NodeRequests {
    tasks: Handle,
    vote: OnceLock<SharedVote>,
    service: OnceLock<Weak<dyn NodeService>>,
    /// The connection over which the primary last asked for a vote.
    primary_connection: Arc<Mutex<Option<ConnectionId>>>,
}

impl NodeRequests {
    pub(super) fn new(tasks: Handle) -> Arc<Self> {
        Arc::new(Self {
            tasks,
            vote: OnceLock::new(),
            service: OnceLock::new(),
            primary_connection: Arc::default(),
        })
    }

    pub(super) fn set_vote(&self, vote: &SharedVote) {
        self.vote.set(Arc::clone(vote)).ok();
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
        let (Ok(request), Some(shared)) = (VoterRequest::decode(body), self.vote.get()) else {
            return;
        };
        let (shared, caller) = (Arc::clone(shared), caller.clone());
        let connection = Arc::clone(&self.primary_connection);
        self.tasks.spawn(async move {
            let voting = Arc::clone(&shared);
            let voted = tokio::task::spawn_blocking(move || vote(&voting, &request)).await;
            let Ok(Some((body, is_primary))) = voted else {
                let denied = AgentResponse::Denied("this node has no vote yet".into());
                return caller.respond(op, denied.encode().unwrap_or_default());
            };
            caller.respond(op, AgentResponse::Voted { body }.encode().unwrap_or_default());
            if is_primary && connection.lock().replace(caller.id()) != Some(caller.id()) {
                caller.closed().await;
                // Another connection may have taken its place meanwhile.
                if *connection.lock() == Some(caller.id())
                    && let Some(host) = shared.lock().as_mut()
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
        let service = self.service.get().and_then(Weak::upgrade);
        let (Some(request), Some(service)) = (decode(&body), service) else {
            return caller.hang_up();
        };
        match request {
            NodeRequest::Describe => {
                caller.respond(op, encode(&NodeResponse::Description(service.member().describe())));
            }
            NodeRequest::Write { name, command } => {
                self.respond_later(caller, op, service.write_encoded(name, command));
            }
            NodeRequest::Change(change) => {
                let changing = async move { service.member().change_members(&change).await };
                self.respond_later(caller, op, changing);
            }
            NodeRequest::Report => {
                caller.respond(op, encode(&NodeResponse::Report(NodeReport::of(service.member()))));
            }
            NodeRequest::TakeOver => {
                self.respond_later(caller, op, async move { take_over(service.member()).await });
            }
        }
    }
}

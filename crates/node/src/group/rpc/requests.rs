//! Serves the requests that reach a node: votes, forwarded writes and administration.
//!
//! The handlers run on the network thread, so they pass anything that may wait to the node's tasks.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};

use outrigger_net::internals::rpc::{ClientHandle, Encoding, Reply, Services};
use outrigger_net::internals::{ConnectionId, PeerIdentity};
use outrigger_replica::internals::voters::VoterRequest;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::command_parts::{PartialCommands, Received};
use super::forwarded_write::ForwardedWrite;
use super::protocol::{NodeRequest, NodeResponse};
use super::read_index::read_index;
use super::write_batch::{ForwardedWrites, UnsentAnswers};
use crate::group::admin::report::NodeReport;
use crate::group::local_node::LocalNode;
use crate::group::storage::archive;
use crate::node_core::{CopyPurpose, Input, Request};
use crate::state_machine::CommandEncoding;

/// Accepts forwarded writes, so that [`NodeRequests`] need not know the type of the state.
pub(crate) trait NodeService: Send + Sync {
    /// Writes encoded commands if this node is the primary, and returns a response for each.
    fn write_encoded(
        self: Arc<Self>,
        encoding: CommandEncoding,
        writes: Vec<ForwardedWrite>,
    ) -> Pin<Box<dyn Future<Output = Vec<NodeResponse>> + Send>>;
}

pub(crate) struct NodeRequests {
    local: Arc<LocalNode>,
    tasks: Handle,
    partial_commands: PartialCommands,
    unsent_answers: Arc<UnsentAnswers>,
    /// Unset at the port of a node whose replica is not open.
    service: OnceLock<Weak<dyn NodeService>>,
    /// The connection over which the primary last asked for a vote.
    primary_connection: Arc<Mutex<Option<ConnectionId>>>,
}

impl NodeRequests {
    pub(crate) fn new(local: Arc<LocalNode>, tasks: Handle) -> Arc<Self> {
        Arc::new(Self {
            local,
            tasks,
            partial_commands: PartialCommands::default(),
            unsent_answers: Arc::default(),
            service: OnceLock::new(),
            primary_connection: Arc::default(),
        })
    }

    pub(crate) fn set_service(&self, service: Weak<dyn NodeService>) {
        self.service.set(service).ok();
    }

    pub(crate) fn services(self: &Arc<Self>) -> Services {
        let votes = Arc::clone(self);
        let others = Arc::clone(self);
        Services::default()
            .serve(move |request, reply| votes.vote(request, reply))
            .serve(move |request, reply| others.answer(request, reply))
    }

    fn respond_later(
        &self,
        reply: Reply<NodeRequest>,
        response: impl Future<Output = NodeResponse> + Send + 'static,
    ) {
        self.tasks.spawn(async move { reply.send(&response.await) });
    }

    fn pass_to_core(&self, reply: Reply<NodeRequest>, request: Request) {
        let inbox = self.local.inbox.clone();
        self.respond_later(reply, async move { inbox.request(request).await.into() });
    }

    /// Answers a request for this node's vote, in a task if the answer has to wait for the disk.
    fn vote(&self, request: VoterRequest, reply: Reply<VoterRequest>) {
        *self.local.asked_at.lock() = Instant::now();

        // A new connection of the primary has to be watched, which the network thread cannot do.
        let is_watched = *self.primary_connection.lock() == Some(reply.caller().id());
        let vote =
            self.local.vote.try_handle(&request, |is_from_primary| is_watched || !is_from_primary);
        if let Some(vote) = vote {
            return reply.send(&Ok(vote));
        }

        let local = Arc::clone(&self.local);
        let connection = Arc::clone(&self.primary_connection);
        self.tasks.spawn(async move {
            let voting = Arc::clone(&local);
            let voted = tokio::task::spawn_blocking(move || voting.vote.handle(&request)).await;
            let Ok(Some(vote)) = voted else {
                return reply.send(&Err("this node has no vote yet".into()));
            };

            let caller = reply.caller().clone();
            reply.send(&Ok(vote.reply));

            // Only the first request on a connection starts to watch it.
            if vote.is_for_primary && connection.lock().replace(caller.id()) != Some(caller.id()) {
                watch_primary_connection(local, connection, caller).await;
            }
        });
    }

    fn answer(&self, request: NodeRequest, reply: Reply<NodeRequest>) {
        // A report does not count as contact, because an administrator may reach a node that is cut
        // off from its group.
        if request != NodeRequest::Report {
            *self.local.asked_at.lock() = Instant::now();
        }

        let local = Arc::clone(&self.local);
        match request {
            NodeRequest::Describe => self.pass_to_core(reply, Request::Describe),
            NodeRequest::DescribeAt { address } => {
                self.respond_later(reply, describe_at(local, address));
            }
            NodeRequest::Introduce { address } => {
                self.pass_to_core(reply, Request::Introduce { address });
            }
            NodeRequest::Report => self.respond_later(reply, async move {
                NodeResponse::Report(Box::new(NodeReport::checked(&local).await))
            }),
            NodeRequest::ForcePrimary(request) => {
                self.pass_to_core(reply, Request::ForcePrimary(request))
            }
            NodeRequest::Fence(fence) => self.pass_to_core(reply, Request::Fence(fence)),
            NodeRequest::Init => self.pass_to_core(reply, Request::Init),
            NodeRequest::Write { name, required_version, forwarding, encoding, command } => {
                let Some(service) = self.service.get().and_then(Weak::upgrade) else {
                    return reply.send(&no_open_replica());
                };
                let awaits_apply = false;
                let write =
                    ForwardedWrite { name, required_version, forwarding, awaits_apply, command };
                let responses = service.write_encoded(encoding, vec![write]);
                self.tasks.spawn(async move {
                    if let Some(response) = responses.await.pop() {
                        reply.send(&response);
                    }
                });
            }
            NodeRequest::WriteBatch { encoding, writes } => {
                let Some(service) = self.service.get().and_then(Weak::upgrade) else {
                    return reply.send(&no_open_replica());
                };
                let Ok(ForwardedWrites(writes)) = ForwardedWrites::decode(&writes) else {
                    let reason = "the primary cannot decode the request".to_owned();
                    return reply.send(&NodeResponse::NotWritten(reason));
                };

                let responses = service.write_encoded(encoding, writes);
                let unsent = Arc::clone(&self.unsent_answers);
                let patience = local.config.write_timeout;
                self.tasks
                    .spawn(async move { unsent.send(responses.await, reply, patience).await });
            }
            NodeRequest::MoreAnswers(id) => self.unsent_answers.ask(id, reply),
            NodeRequest::WritePart(part) => {
                let limit = local.config.max_command_bytes;
                match self.partial_commands.add(part, limit, reply.caller(), &self.tasks) {
                    Received::Complete(write) => self.answer(write, reply),
                    Received::Answered(response) => reply.send(&response),
                }
            }
            NodeRequest::ReadIndex => {
                let Some(member) = local.member() else { return reply.send(&no_open_replica()) };
                let Some(permit) = local.reads.admit() else {
                    return reply.send(&NodeResponse::Overloaded);
                };

                let replica = member.replica().clone();
                let limit = local.config.write_timeout;
                self.respond_later(reply, async move {
                    let _permit = permit;
                    read_index(&replica, limit).await
                });
            }
            NodeRequest::Skip(command) => self.pass_to_core(reply, Request::Skip(command)),
            NodeRequest::CreateRestorePoint { .. } | NodeRequest::Compare
                if !local.member().is_some_and(|member| member.is_serving()) =>
            {
                reply.send(&NodeResponse::NotWritten("it is not the primary".to_owned()));
            }
            NodeRequest::CreateRestorePoint { name } => self.respond_later(reply, async move {
                match archive::create_restore_point(&local, name).await {
                    Ok(()) => NodeResponse::Changed,
                    Err(error) => NodeResponse::Refused(error.to_string()),
                }
            }),
            NodeRequest::BeginArchive => self.respond_later(reply, async move {
                match archive::begin(&local).await {
                    Ok(()) => NodeResponse::Changed,
                    Err(error) => NodeResponse::Refused(error.to_string()),
                }
            }),
            NodeRequest::Compare => {
                self.pass_to_core(reply, Request::Copy(CopyPurpose::Comparison))
            }
            NodeRequest::TryClone => self.pass_to_core(reply, Request::TryClone),
            NodeRequest::ConfirmMirror(mirror) => {
                self.pass_to_core(reply, Request::Copy(CopyPurpose::Confirmation(mirror)));
            }
            NodeRequest::Change(change) => self.pass_to_core(reply, Request::Change(change)),
            NodeRequest::Succeed if !is_from_primary(&local, reply.caller()) => {
                reply.send(&NodeResponse::Refused(
                    "only the primary chooses its successor".to_owned(),
                ));
            }
            NodeRequest::TakeOver | NodeRequest::Succeed => {
                self.pass_to_core(reply, Request::TakeOver);
            }
        }
    }
}

/// Describes the node at `address`, or gives the cause if the handshake with it has failed.
async fn describe_at(local: Arc<LocalNode>, address: String) -> NodeResponse {
    let request = Request::DescribeAt { address: address.clone() };
    let response = local.inbox.request(request).await.into();
    match (response, local.status.borrow().handshake_errors.get(&address)) {
        (NodeResponse::Refused(_), Some(error)) => NodeResponse::Refused(error.to_string()),
        (response, _) => response,
    }
}

fn no_open_replica() -> NodeResponse {
    NodeResponse::NotWritten("it has no open replica".to_owned())
}

/// Notifies the vote and the core when the primary's connection closes, so that a killed primary is
/// detected without waiting for a timeout.
async fn watch_primary_connection(
    local: Arc<LocalNode>,
    latest: Arc<Mutex<Option<ConnectionId>>>,
    caller: ClientHandle,
) {
    caller.closed().await;
    local.inbox.send(Input::ReplicaChanged);

    tokio::task::spawn_blocking(move || {
        // The primary may have reconnected meanwhile.
        if let Some(host) = local.vote.host.lock().as_mut()
            && *latest.lock() == Some(caller.id())
        {
            host.primary_disconnected();
        }
    });
}

fn is_from_primary(local: &LocalNode, caller: &ClientHandle) -> bool {
    match caller.peer_identity() {
        Some(PeerIdentity::Instance { id, .. }) => {
            local.shard_config().is_some_and(|config| config.primary == *id)
        }
        // An administrator may choose a successor too. Without TLS, or with an ordinary
        // certificate, nothing shows which instance calls.
        _ => true,
    }
}

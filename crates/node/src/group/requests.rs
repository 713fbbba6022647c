//! Requests at the port of a node: votes, forwarded writes, and those of administrators.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use outrigger_net::rpc::{ClientHandle, Reply, Services};
use outrigger_net::{ConnectionId, PeerIdentity};
use outrigger_replica::voters::{VoterReply, VoterRequest};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::command_parts::PartialCommands;
use super::local_node::LocalNode;
use super::protocol::{NodeRequest, NodeResponse, describe};
use super::reads::read_index;
use super::report::NodeReport;
use super::switchover::take_over;
use crate::ErrorKind;
use crate::state_machine::WriteName;

/// The part of a node that knows its state machine.
pub(super) trait NodeService: Send + Sync {
    /// Writes an encoded command, if this node is the primary.
    fn write_encoded(
        self: Arc<Self>,
        name: Option<WriteName>,
        command: Bytes,
    ) -> Pin<Box<dyn Future<Output = NodeResponse> + Send>>;
}

pub(super) struct NodeRequests {
    local: Arc<LocalNode>,
    tasks: Handle,
    partial_commands: PartialCommands,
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
            partial_commands: PartialCommands::default(),
            service: OnceLock::new(),
            primary_connection: Arc::default(),
        })
    }

    pub(super) fn set_service(&self, service: Weak<dyn NodeService>) {
        self.service.set(service).ok();
    }

    pub(super) fn services(self: &Arc<Self>) -> Services {
        let (votes, others) = (Arc::clone(self), Arc::clone(self));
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

    /// Answers a request on the network thread, unless it needs the disk or reveals a new
    /// connection of the primary.
    fn try_vote(&self, request: &VoterRequest, caller: ConnectionId) -> Option<VoterReply> {
        let mut vote = self.local.vote.try_lock()?;
        let host = vote.as_mut()?;
        let is_primary = request.from == host.acceptor().accepted().config.primary;
        if is_primary && *self.primary_connection.lock() != Some(caller) {
            return None;
        }
        self.local.on_accepted(&host.acceptor().accepted().config);
        host.try_handle(request)
    }

    /// Answers a candidate. Only other threads wait for the vote, because it waits for the disk.
    fn vote(&self, request: VoterRequest, reply: Reply<VoterRequest>) {
        *self.local.asked_at.lock() = Instant::now();
        if let Some(vote) = self.try_vote(&request, reply.caller().id()) {
            return reply.send(&Ok(vote));
        }
        let (local, caller) = (Arc::clone(&self.local), reply.caller().clone());
        let connection = Arc::clone(&self.primary_connection);
        self.tasks.spawn(async move {
            let voting = Arc::clone(&local);
            let voted = tokio::task::spawn_blocking(move || voting.answer_vote(&request)).await;
            let Ok(Some((vote, is_primary))) = voted else {
                return reply.send(&Err("this node has no vote yet".into()));
            };
            reply.send(&Ok(vote));
            if is_primary && connection.lock().replace(caller.id()) != Some(caller.id()) {
                // The connection may outlive the node, and must not keep its directory locked.
                let vote = Arc::clone(&local.vote);
                let changed = local.member().map(|member| Arc::clone(&member.changed));
                drop(local);
                caller.closed().await;
                changed.iter().for_each(|changed| changed.notify_one());
                tokio::task::spawn_blocking(move || {
                    // Another connection may have taken its place meanwhile.
                    if let Some(host) = vote.lock().as_mut()
                        && *connection.lock() == Some(caller.id())
                    {
                        host.primary_disconnected();
                    }
                });
            }
        });
    }

    fn answer(&self, request: NodeRequest, reply: Reply<NodeRequest>) {
        // An administrator may reach a node that its group cannot.
        if request != NodeRequest::Report {
            *self.local.asked_at.lock() = Instant::now();
        }
        let not_primary = || NodeResponse::NotWritten("it has no open replica".to_owned());
        let local = Arc::clone(&self.local);
        match request {
            NodeRequest::Describe => reply.send(&NodeResponse::Description(local.describe())),
            NodeRequest::DescribeAt { address } => self.respond_later(reply, async move {
                let silent = || NodeResponse::Refused(format!("{address} does not answer"));
                describe(local.tls(), &address).await.map_or_else(silent, NodeResponse::Description)
            }),
            NodeRequest::Report => self.respond_later(reply, async move {
                NodeResponse::Report(NodeReport::checked(&local).await)
            }),
            NodeRequest::ForcePrimary => {
                let Some(member) = local.member() else { return reply.send(&not_primary()) };
                self.respond_later(reply, async move {
                    let forced = member.force_primary().await.map_err(|denial| denial.text);
                    forced.map_or_else(NodeResponse::Refused, NodeResponse::Forced)
                });
            }
            NodeRequest::Init => self.respond_later(reply, async move {
                match local.init().await {
                    Ok(()) => NodeResponse::Changed,
                    Err(error) if error.kind() == ErrorKind::Refused => {
                        NodeResponse::Refused(error.to_string())
                    }
                    Err(error) => NodeResponse::InDoubt(error.to_string()),
                }
            }),
            NodeRequest::Write { name, command } => {
                let Some(service) = self.service.get().and_then(Weak::upgrade) else {
                    return reply.send(&not_primary());
                };
                self.respond_later(reply, service.write_encoded(name, command));
            }
            NodeRequest::WritePart(part) => {
                match self.partial_commands.add(part, reply.caller(), &self.tasks) {
                    Some(write) => self.answer(write, reply),
                    None => reply.send(&NodeResponse::NotWritten("a part is missing".to_owned())),
                }
            }
            NodeRequest::ReadIndex => {
                let Some(member) = local.member() else { return reply.send(&not_primary()) };
                let (replica, limit) = (member.replica().clone(), local.config.write_timeout);
                self.respond_later(reply, async move { read_index(&replica, limit).await });
            }
            NodeRequest::Change(change) => {
                let Some(member) = local.member() else { return reply.send(&not_primary()) };
                self.respond_later(reply, async move { member.change_members(&change).await });
            }
            NodeRequest::Succeed if !is_from_primary(&local, reply.caller()) => {
                reply.send(&NodeResponse::Refused(
                    "only the primary chooses its successor".to_owned(),
                ));
            }
            NodeRequest::TakeOver | NodeRequest::Succeed => {
                let Some(member) = local.member() else { return reply.send(&not_primary()) };
                self.respond_later(reply, async move { take_over(&member).await });
            }
        }
    }
}

fn is_from_primary(local: &LocalNode, caller: &ClientHandle) -> bool {
    match caller.peer_identity() {
        Some(PeerIdentity::Instance { id, .. }) => {
            local.shard_config().is_some_and(|config| config.primary == *id)
        }
        _ => true,
    }
}

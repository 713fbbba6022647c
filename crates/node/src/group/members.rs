//! Administration of a group through one of its nodes.

use std::time::Duration;

pub use outrigger_replica::voters::MemberKind;
use tokio::time::{Instant, sleep};

use super::protocol::{NO_MEMBER, NodeRequest, NodeResponse, ask_within, outcome};
use super::report::reports;
use super::{Node, NodeRole, RETRY_INTERVAL, Shared, WriteError, no_replica};
use crate::error::Error;
use crate::node_core::{MemberChange, Request, Response, target};
use crate::state_machine::ReplicatedState;

/// How much longer a node waits for a change of the members than the primary does.
const CHANGE_MARGIN: Duration = Duration::from_secs(2);

/// One member of a group, as [`Node::members`] finds it.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The address by which its group knows it.
    pub address: String,
    /// Its role; `None` if it does not answer.
    pub role: Option<NodeRole>,
    /// Whether it has caught up with the primary, so that it can take over.
    pub is_in_sync: bool,
    /// How much less it has applied than the member that has applied most, in bytes of log space;
    /// `None` if it holds no data or does not answer.
    pub lag_bytes: Option<u64>,
    /// Why it has failed, cannot write or is not up to date, or what it waits for.
    pub trouble: Option<String>,
}

impl<S: ReplicatedState> Node<S> {
    /// Asks every member of the group for its status, and returns them in the order of their
    /// addresses. A member has two seconds to answer. An empty node knows no members.
    pub async fn members(&self) -> Vec<MemberStatus> {
        let local = &self.shared.local;
        let (members, group) = (local.members(), local.group().map(|group| group.0));
        let mut nodes = reports(local.tls(), members.clone()).await;
        nodes.retain(|_, node| node.as_ref().is_ok_and(|node| node.group == group));
        let newest = nodes.values().flatten().max_by_key(|node| node.recency());
        let applied = nodes.values().flatten().map(|node| node.applied).max().unwrap_or(0);
        let status = |address: String| {
            let node = nodes.get(&address).and_then(|node| node.as_ref().ok());
            let in_sync = newest.and_then(|newest| newest.replicas.get(&address));
            MemberStatus {
                role: node.map(|node| node.role),
                is_in_sync: in_sync == Some(&true),
                lag_bytes: in_sync.and(node).map(|node| applied - node.applied),
                trouble: node.and_then(|node| node.trouble.clone().or(node.waiting.clone())),
                address,
            }
        };
        members.into_iter().map(status).collect()
    }

    /// Adds a new node to the group: one that was started with an empty directory, and with nodes
    /// of this group among its peers. It also turns a witness or a read replica into a replica.
    ///
    /// This returns when the node is recorded, and [`Node::members`] shows how it catches up. Any
    /// node accepts it; with TLS only the primary does, because the certificate of a host gives no
    /// right to administer another node.
    ///
    /// # Errors
    /// [`WriteError::NotWritten`] or [`WriteError::InDoubt`]. The call can be repeated after both.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change may be partly recorded. Repeating the call finishes it.
    pub async fn add_node(
        &self,
        address: impl Into<String>,
        kind: MemberKind,
    ) -> Result<(), WriteError> {
        self.shared.change(MemberChange::Add { address: address.into(), kind }).await
    }

    /// Removes a node, whether it runs or not. A primary switches over to a mirror first. The node
    /// keeps its files, and can be shut down when this has returned.
    ///
    /// # Errors
    /// As [`Node::add_node`]. The removal is refused if the group has no member at this
    /// address, or if the other nodes could not go on.
    ///
    /// # Cancel safety
    /// As [`Node::add_node`].
    pub async fn remove_node(&self, address: impl Into<String>) -> Result<(), WriteError> {
        self.shared.change(MemberChange::Remove { address: address.into() }).await
    }

    /// Makes the mirror at `address` the primary. Writes wait meanwhile, and none fails. Any node
    /// accepts this; with TLS only the primary and that mirror do.
    ///
    /// # Errors
    /// The node is no mirror that is in sync, does not answer, or does not catch up.
    ///
    /// # Cancel safety
    /// If the future is dropped, the switchover may or may not happen.
    pub async fn switch_over(&self, address: &str) -> Result<(), Error> {
        let local = &self.shared.local;
        let (member, config) = local.member().zip(local.shard_config()).ok_or_else(no_replica)?;
        let mirror = config.replicas.iter().find(|it| it.addresses.iter().any(|at| at == address));
        let mirror = mirror
            .ok_or_else(|| Error::refused(format!("the group has no replica at {address}")))?;
        let node =
            target(mirror.addresses.clone(), local.group().unwrap_or_default(), mirror.instance);
        if mirror.instance == local.instance {
            return outcome(&node, Ok(local.inbox.request(Request::TakeOver).await.into()));
        }
        let request =
            if member.is_primary() { NodeRequest::Succeed } else { NodeRequest::TakeOver };
        outcome(&node, ask_within(local.tls(), &node, &request, local.config.write_timeout).await)
    }

    /// Makes this node the primary although no majority of the nodes answers, or although it may
    /// lack writes. Use it only when a majority has lost its files for good. Nodes without files
    /// can then join again.
    ///
    /// By this call an administrator guarantees that no other node serves, and accepts the loss of
    /// what this node lacks. Returns a description of what could not be proved.
    ///
    /// # Errors
    /// The node holds no data, it reaches another primary, or no voter answers.
    ///
    /// # Durability
    /// Writes need only this node's disk from then on, until another replica has caught up.
    pub async fn force_primary(&self) -> Result<String, Error> {
        match self.shared.local.inbox.request(Request::ForcePrimary).await {
            Response::Forced(unproved) => Ok(unproved),
            Response::Refused(reason) => Err(Error::refused(reason)),
            _ => Err(no_replica()),
        }
    }
}

impl<S: ReplicatedState> Shared<S> {
    /// Changes the members here if this node is the primary, or else at the primary.
    async fn change(&self, change: MemberChange) -> Result<(), WriteError> {
        let deadline = Instant::now() + self.local.config.write_timeout;
        let was_member = match &change {
            MemberChange::Remove { address } => self.local.members().contains(address),
            _ => false,
        };
        let mut may_be_changed = false;

        loop {
            let response = if self.local.member().is_some_and(|member| member.is_primary()) {
                self.local.inbox.request(Request::Change(change.clone())).await.into()
            } else if self.local.tls().is_some() {
                let reason = "with TLS, only the primary and an administrator's certificate can change the \
                              members";
                return Err(WriteError::NotWritten { reason: reason.to_owned() });
            } else {
                let request = NodeRequest::Change(change.clone());
                // The primary's own answer comes at its deadline.
                self.forwarder.forward(&self.local, &request, deadline + CHANGE_MARGIN).await
            };

            may_be_changed |= matches!(response, NodeResponse::InDoubt(_));
            match response {
                NodeResponse::Changed => return Ok(()),
                // An earlier attempt of this call has removed it.
                NodeResponse::NoMember if was_member && may_be_changed => return Ok(()),
                NodeResponse::NoMember => {
                    return Err(WriteError::NotWritten { reason: NO_MEMBER.to_owned() });
                }
                NodeResponse::Refused(reason) => return Err(WriteError::NotWritten { reason }),
                NodeResponse::NotWritten(reason) | NodeResponse::InDoubt(reason)
                    if Instant::now() >= deadline =>
                {
                    return Err(WriteError::InDoubt { reason });
                }
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}

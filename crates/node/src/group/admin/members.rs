//! Administration of a group through one of its nodes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use outrigger_replica::voters::MemberKind;
use tokio::time::{Instant, sleep};

use super::report::reports;
use crate::error::{Error, ErrorKind};
use crate::group::rpc::protocol::{NO_MEMBER, NodeRequest, NodeResponse, ask_within, outcome};
use crate::group::{Node, NodeRole, Shared, WriteError, no_replica};
use crate::handle::RETRY_INTERVAL;
use crate::node_core::{ForceRequest, MemberChange, NewGeneration, Readiness, Request, target};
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
    /// Whether it does its full part in the group; `None` if it does not answer.
    pub readiness: Option<Readiness>,
    /// Whether it is in the recorded set and its log has caught up, so that it can take over;
    /// `None` if that is unknown, because no primary answers.
    pub is_in_sync: Option<bool>,
    /// How much less it has applied than the member that has applied most, in bytes of log space;
    /// `None` if it holds no data or does not answer.
    pub lag_bytes: Option<u64>,
    /// The [`command_version`](crate::NodeConfig::command_version) that it has announced last, even
    /// if it does not answer; `None` if it holds no data.
    pub command_version: Option<u32>,
    /// Why it has failed, cannot write or is not up to date, or what it waits for.
    pub trouble: Option<String>,
}

impl<S: ReplicatedState> Node<S> {
    /// Asks every member of the group for its status, and returns them in the order of their
    /// addresses. A member has three seconds to accept the connection, and then two to answer. An
    /// empty node knows no members.
    pub async fn members(&self) -> Vec<MemberStatus> {
        let local = &self.shared.local;
        let (members, group) = (local.members(), local.group().map(|group| group.0));
        let mut nodes = reports(local.tls(), members.clone()).await;
        nodes.retain(|_, node| node.as_ref().is_ok_and(|node| node.group == group));
        let newest = nodes.values().flatten().max_by_key(|node| node.recency());
        let applied = nodes.values().flatten().map(|node| node.applied).max().unwrap_or(0);
        let replicas = local.newest_value().map(|value| value.config.replicas).unwrap_or_default();

        let status = |address: String| {
            let at_address = replicas.iter().filter(|it| it.addresses.contains(&address));
            let node = nodes.get(&address).and_then(|node| node.as_ref().ok());
            let replica = newest.and_then(|newest| newest.replicas.get(&address));
            MemberStatus {
                role: node.map(|node| node.role),
                readiness: node.map(|node| node.readiness),
                is_in_sync: newest.and_then(|newest| newest.is_in_sync(&address)),
                lag_bytes: replica.and(node).map(|node| applied - node.applied),
                command_version: at_address.map(|replica| replica.command_version).min(),
                trouble: node.and_then(|node| node.trouble.clone().or(node.waiting.clone())),
                address,
            }
        };
        members.into_iter().map(status).collect()
    }

    /// Adds a new node to the group: one that was started with an empty directory, and with nodes
    /// of this group among its peers. It also turns a witness or a read replica into a replica, and
    /// takes back a node that was named as lost.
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

    /// Makes the mirror at `address` the primary. Writes wait meanwhile, and none fails, except
    /// those of a [`PrimaryGuard`](crate::PrimaryGuard), whose epoch ends. Any node accepts this;
    /// with TLS only the primary and that mirror do.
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

    /// Forces a recovery: starts the next generation of the group without the nodes at the
    /// addresses in `lost`. Use it when a majority is lost for good. Any survivor accepts it, also
    /// a witness.
    ///
    /// Every other member has to answer. The survivors close their replicas, and the one with the
    /// best log becomes the primary. A write is lost only if every replica that has acknowledged it
    /// is named as lost, or has lost its data.
    ///
    /// The caller has to make sure that the named nodes are off. If they run all the same, they may
    /// go on answering writes, which the new generation never sees. They stand down as soon as they
    /// reach a survivor, and return only by [`Node::add_node`].
    ///
    /// # Errors
    /// - [`ErrorKind::Refused`] if a member neither answers nor is named, a named one answers, or no
    ///   survivor holds the data. Nothing has changed then.
    /// - [`ErrorKind::Timeout`] if the forced recovery was interrupted. The survivors may then be
    ///   fenced, and serve nothing until a repeated call succeeds.
    ///
    /// # Durability
    /// Writes need only the new primary's disk, until another replica has caught up.
    ///
    /// # Cancel safety
    /// If the future is dropped, the forced recovery goes on. It waits for as long as a survivor
    /// takes to close its replica, which includes a call of `apply` that is running.
    pub async fn force_primary(
        &self,
        lost: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<NewGeneration, Error> {
        let request = Request::ForcePrimary(force_request(lost)?);
        force_outcome(self.shared.local.inbox.request(request).await.into())
    }
}

pub(crate) fn force_request(
    lost: impl IntoIterator<Item = impl Into<String>>,
) -> Result<ForceRequest, Error> {
    Ok(ForceRequest {
        lost: lost.into_iter().map(Into::into).collect(),
        unix_seconds: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        nonce: crate::random()?,
    })
}

pub(crate) fn force_outcome(response: NodeResponse) -> Result<NewGeneration, Error> {
    let reason = match response {
        NodeResponse::Forced(generation) => return Ok(generation),
        NodeResponse::Refused(reason) => return Err(Error::refused(reason)),
        NodeResponse::InDoubt(reason) => reason,
        _ => "the node sent an unexpected answer".to_owned(),
    };

    let error =
        Error::new(ErrorKind::Timeout, format!("the forced recovery has not finished: {reason}"));
    Err(error.with_advice("the group may be down until this has been repeated with success"))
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

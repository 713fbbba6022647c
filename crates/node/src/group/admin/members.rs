//! Administration of a group through one of its nodes.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use outrigger_replica::internals::voters::MemberKind;
use outrigger_wal::ClusterId;
use tokio::time::{Instant, sleep};

use super::report::{ReportedCondition, Reports, reports};
use crate::error::{Error, ErrorKind};
use crate::group::rpc::protocol::{NO_MEMBER, NodeRequest, NodeResponse, ask_within, outcome};
use crate::group::{Node, NodeRole, Shared, WriteError, no_replica};
use crate::handle::Owner;
use crate::node_core::{
    ForceRequest, MemberChange, NewGeneration, Program, Readiness, Request, target,
};
use crate::overload::RETRY_INTERVAL;
use crate::process::on_runtime;
use crate::state_machine::ReplicatedState;

/// How much longer than the primary a forwarding node waits for a membership change.
const CHANGE_MARGIN: Duration = Duration::from_secs(2);

/// The status of one member of a group, as returned by [`Node::members`].
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The address by which the group knows the member.
    pub address: String,
    /// The member's role, or `None` if it does not answer.
    pub role: Option<NodeRole>,
    /// Whether the member is ready, or `None` if it does not answer.
    pub readiness: Option<Readiness>,
    /// Whether the member is in the in-sync set and has caught up, so that it can take over. `None`
    /// if that is unknown because no primary answers.
    pub is_in_sync: Option<bool>,
    /// How far the member's applied position lags behind the most advanced member's, in bytes of
    /// log space. `None` if it holds no data or does not answer.
    pub lag_bytes: Option<u64>,
    /// The [`command_version`](crate::NodeConfig::command_version) that the member last announced,
    /// which is known even if it does not answer. `None` if it holds no data.
    pub command_version: Option<u32>,
    /// Why the member has failed, cannot write or is out of date, or what it is waiting for. It
    /// also tells if a node of another group answers in its place.
    pub trouble: Option<String>,
    /// All of the member's [conditions](crate::NodeStatus::conditions).
    #[serde(default)]
    pub conditions: Vec<ReportedCondition>,
    /// The member's build and versions, or `None` if it does not answer.
    pub program: Option<Program>,
    /// The member's [`schema_version`](crate::NodeStatus::schema_version).
    pub schema_version: Option<u32>,
}

/// Returns a message for each address at which a node of another group than `own` has answered.
fn foreign_nodes(nodes: &Reports, own: Option<ClusterId>) -> BTreeMap<String, String> {
    let foreign_nodes = nodes.iter().filter_map(|(address, node)| {
        let group = ClusterId(node.as_ref().ok()?.group?);
        let message = format!("a node of another group, {group}, answers at this address");
        (!group.is_same_cluster(own?)).then(|| (address.clone(), message))
    });
    foreign_nodes.collect()
}

impl<S: ReplicatedState> Node<S> {
    /// Asks every member of the group for its status, and returns them in the order of their
    /// addresses. A member has three seconds to accept the connection, and then two to answer. An
    /// empty node knows no members.
    pub async fn members(&self) -> Vec<MemberStatus> {
        let local = &self.shared.local;
        let members = local.members();
        let group = local.group().map(|group| group.0);

        // A node of another group may have taken over a member's address.
        let asked = pin!(reports(local.tls(), members.clone()));
        let mut nodes = on_runtime(self.shared.runtime(), asked).await;
        let foreign_nodes = foreign_nodes(&nodes, local.group());
        nodes.retain(|_, node| node.as_ref().is_ok_and(|node| node.group == group));

        let newest = nodes.values().flatten().max_by_key(|node| node.recency());
        let applied = nodes.values().flatten().map(|node| node.applied).max().unwrap_or(0);
        let replicas = local.newest_value().map(|value| value.config.replicas).unwrap_or_default();

        let mut statuses = Vec::new();
        for address in members {
            let at_address = replicas.iter().filter(|replica| replica.addresses.contains(&address));
            let node = nodes.get(&address).and_then(|node| node.as_ref().ok());
            let holds_data = newest.is_some_and(|newest| newest.replicas.contains_key(&address));

            statuses.push(MemberStatus {
                role: node.map(|node| node.role),
                readiness: node.map(|node| node.readiness),
                is_in_sync: newest.and_then(|newest| newest.is_in_sync(&address)),
                lag_bytes: node.filter(|_| holds_data).map(|node| applied - node.applied),
                command_version: at_address.map(|replica| replica.command_version).min(),
                trouble: match node {
                    Some(node) => node.trouble.clone().or(node.waiting.clone()),
                    None => foreign_nodes.get(&address).cloned(),
                },
                conditions: node.map(|node| node.conditions.clone()).unwrap_or_default(),
                program: node.and_then(|node| node.program.clone()),
                schema_version: node.and_then(|node| node.schema_version),
                address,
            });
        }
        statuses
    }

    /// Adds a node to the group. Start the new node first, with an empty directory and with a
    /// member of this group among its peers. This call also turns a witness or a read replica into
    /// a full replica, and readmits a node that a forced recovery declared lost.
    ///
    /// It returns once the change is recorded; use [`Node::members`] to watch the node catch up.
    /// Without TLS, call it on any node. With TLS, call it on the primary, because a host's
    /// certificate does not permit it to administer another node.
    ///
    /// # Errors
    /// [`WriteError::NotWritten`] or [`WriteError::InDoubt`]. It is safe to retry after either.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change may be partly recorded. Repeating the call finishes it.
    pub async fn add_node(
        &self,
        address: impl Into<String>,
        kind: MemberKind,
    ) -> Result<(), WriteError> {
        let change = MemberChange::Add { address: address.into(), kind };
        on_runtime(self.shared.runtime(), pin!(self.shared.change(change))).await
    }

    /// Removes a node, whether it runs or not. A primary switches over to a mirror first. The node
    /// keeps its files, and can be shut down when this has returned.
    ///
    /// # Errors
    /// As [`Node::add_node`]. The removal is refused if the group has no member at this
    /// address, or if the remaining nodes could not operate without it.
    ///
    /// # Cancel safety
    /// As [`Node::add_node`].
    pub async fn remove_node(&self, address: impl Into<String>) -> Result<(), WriteError> {
        let change = MemberChange::Remove { address: address.into() };
        on_runtime(self.shared.runtime(), pin!(self.shared.change(change))).await
    }

    /// Makes the mirror at `address` the primary. Writes wait during the switchover. Only those of
    /// a [`PrimaryGuard`](crate::PrimaryGuard) fail, because its epoch ends. Without TLS, call this
    /// on any node. With TLS, call it on the primary or on that mirror.
    ///
    /// # Errors
    /// The node is not an in-sync mirror, does not answer, or does not catch up.
    ///
    /// # Cancel safety
    /// If the future is dropped, the switchover may or may not happen.
    pub async fn switch_over(&self, address: &str) -> Result<(), Error> {
        let local = &self.shared.local;
        let member = local.member().ok_or_else(no_replica)?;
        let config = local.shard_config().ok_or_else(no_replica)?;
        let mirror = config
            .replicas
            .iter()
            .find(|replica| replica.addresses.iter().any(|known| known == address))
            .ok_or_else(|| Error::refused(format!("the group has no replica at {address}")))?;

        let node =
            target(mirror.addresses.clone(), local.group().unwrap_or_default(), mirror.instance);
        if mirror.instance == local.instance {
            return outcome(&node, Ok(local.inbox.request(Request::TakeOver).await.into()));
        }

        // With TLS, `TakeOver` needs an administrator's certificate, and `Succeed` the primary's.
        let request =
            if member.is_primary() { NodeRequest::Succeed } else { NodeRequest::TakeOver };
        let answer = pin!(ask_within(local.tls(), &node, &request, local.config.write_timeout));
        outcome(&node, on_runtime(self.shared.runtime(), answer).await)
    }

    /// Forces a recovery, which starts a new generation of the group without the nodes at the
    /// addresses in `lost`. Use it when a majority is permanently lost. Call it on any survivor,
    /// including a witness.
    ///
    /// Every member that is not in `lost` must answer. The survivors close their replicas, and the
    /// one with the best log becomes the primary. A write is lost only if every replica that
    /// acknowledged it is in `lost` or has lost its data.
    ///
    /// You must make sure that the lost nodes are stopped. If they are still running, they may keep
    /// acknowledging writes that the new generation never sees. They stop serving as soon as they
    /// reach a survivor, and can rejoin only through [`Node::add_node`].
    ///
    /// # Errors
    /// - [`ErrorKind::Refused`] if a member outside `lost` does not answer, a member in `lost` does
    ///   answer, or no survivor holds the data. Nothing has changed in that case.
    /// - [`ErrorKind::Timeout`] if the recovery was interrupted. The survivors may already be
    ///   fenced, and then serve nothing until a retry succeeds.
    ///
    /// # Durability
    /// Until another replica has caught up, writes are durable only on the new primary.
    ///
    /// # Cancel safety
    /// If the future is dropped, the recovery continues. It waits for every survivor to close its
    /// replica, and therefore for any running call of `apply`.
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
        nonce: crate::process::random()?,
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
    /// Changes the members locally if this node is the primary, and forwards the change otherwise.
    /// Retries until the write timeout, so that the call survives a failover.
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
                let reason = "with TLS, only the primary and an administrator's certificate can \
                              change the members";
                return Err(WriteError::NotWritten { reason: reason.to_owned() });
            } else {
                let request = NodeRequest::Change(change.clone());
                // The primary may answer only at its own deadline, and that answer has the reason.
                self.forwarder.forward(&self.local, &request, deadline + CHANGE_MARGIN, None).await
            };

            may_be_changed |= matches!(response, NodeResponse::InDoubt(_));
            match response {
                NodeResponse::Changed => return Ok(()),
                // An earlier attempt of this call has removed the node.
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

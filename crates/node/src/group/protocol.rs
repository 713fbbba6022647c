//! Requests between the nodes of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::rpc::{Call, RpcConnection, RpcError, RpcTarget, Service};
use outrigger_net::{Role, Tls, derive_encoding};
use outrigger_replica::ReadToken;
use outrigger_replica::voters::{MemberKind, RegisterValue, VoterId};
use outrigger_wal::{ClusterId, Epoch, InstanceId, Lsn, ShardId};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::command_parts::CommandPart;
use super::report::NodeReport;
use crate::error::Error;
use crate::state_machine::WriteName;

/// The only shard of a group.
pub(super) const SHARD: ShardId = ShardId(0);
/// Time that a node has to describe itself.
pub(super) const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum NodeRequest {
    Describe,
    /// Write an encoded command, if the node is the primary.
    Write {
        name: Option<WriteName>,
        command: Bytes,
    },
    WritePart(CommandPart),
    /// Confirm that the node is the primary, and tell how far the log is committed.
    ReadIndex,
    /// Change the members of the group, if the node is the primary.
    Change(MemberChange),
    /// Report the state of the node to an administrator.
    Report,
    /// Become the primary by a switchover.
    TakeOver,
    /// The same, at the request of the primary.
    Succeed,
    /// Become the primary, although that may lose writes.
    ForcePrimary,
    /// Found a group, unless the node is a member of one.
    Init,
    /// Describe the node that the receiver reaches at this address.
    DescribeAt {
        address: String,
    },
}

derive_encoding!(NodeRequest, NodeResponse);

impl Call for NodeRequest {
    type Response = NodeResponse;

    const SERVICES: &'static [Service] =
        &[Service::NodeDiscovery, Service::NodeFounding, Service::NodePeers, Service::NodeAdmin];

    fn service(&self) -> Service {
        match self {
            Self::Describe | Self::Report => Service::NodeDiscovery,
            Self::Init => Service::NodeFounding,
            Self::Write { .. }
            | Self::WritePart(_)
            | Self::ReadIndex
            | Self::DescribeAt { .. }
            | Self::Succeed
            | Self::Change(MemberChange::Rejoin { .. } | MemberChange::Release { .. }) => {
                Service::NodePeers
            }
            Self::Change(_) | Self::TakeOver | Self::ForcePrimary => Service::NodeAdmin,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum MemberChange {
    /// Add the new node at this address.
    Add { address: String, kind: MemberKind },
    /// Accept the node at this address, which is a member that lost its files, has moved, or has
    /// caught up and needs its vote.
    Rejoin { address: String },
    /// Take this replica out of the in-sync set, because its state is corrupt.
    Release { instance: u128 },
    /// Remove the node at this address.
    Remove { address: String },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum NodeResponse {
    Description(Description),
    /// The encoded reply of the state machine.
    Written(Bytes, WireToken),
    ReadIndex(WireToken),
    Overloaded,
    /// Nothing was written.
    NotWritten(String),
    /// The write may take effect.
    InDoubt(String),
    /// The write took effect, but its reply is lost.
    ReplyLost(String),
    /// The session of a named write has ended.
    SessionEnded,
    /// The members, or their roles, are as requested.
    Changed,
    /// They cannot change in this way, or the command of a write cannot be decoded.
    Refused(String),
    /// The node is the primary. The text says what could not be proved.
    Forced(String),
    Report(NodeReport),
}

/// A [`ReadToken`] without the names of its fields, because every forwarded write gets one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct WireToken(u64, u128, u64);

impl From<ReadToken> for WireToken {
    fn from(ReadToken { epoch, end }: ReadToken) -> Self {
        Self(epoch.number, epoch.nonce, end.0)
    }
}

impl From<WireToken> for ReadToken {
    fn from(WireToken(number, nonce, end): WireToken) -> Self {
        Self { epoch: Epoch { number, nonce }, end: Lsn(end) }
    }
}

/// What a node says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) address: String,
    pub(super) instance: u128,
    /// Tells apart processes that run with copies of one directory.
    pub(super) process: u128,
    /// `None` if the node is empty.
    pub(super) group: Option<u128>,
    pub(super) terms: FoundingTerms,
    /// Whether somebody is asking this node to found a group.
    pub(super) wants_founding: bool,
    /// Whether it reads the first state of a new group from an archive.
    pub(super) is_restoring: bool,
    /// Whether it is the primary. It may still wait for the replicas that its first commit needs.
    pub(super) is_primary: bool,
    /// The addresses of the new nodes that it is adding to its group.
    pub(super) invited: Vec<String>,
    /// `None` if the node has no vote yet.
    pub(super) vote: Option<VoteState>,
    /// The addresses of the primary; empty if the node knows none.
    pub(super) primary: Vec<String>,
    /// The address at which the node serves clients.
    pub(super) client_address: Option<String>,
}

/// The nodes that have described themselves, by the address at which they were asked.
pub(super) type Survey = BTreeMap<String, Description>;

/// The settings in which all nodes of a new group have to agree.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct FoundingTerms {
    pub(super) peers: Vec<String>,
    pub(super) replicas: usize,
    pub(super) min_in_sync: Option<u8>,
    /// A hash of the state to restore or import, because its URL may hold a secret.
    pub(super) restore: Option<u64>,
    /// A node that joins later has to agree in this one, too.
    pub(super) segment_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct VoteState {
    pub(super) id: u64,
    /// Whether a primary has ever started.
    pub(super) has_started: bool,
    /// The value that the vote has accepted last.
    pub(super) accepted: RegisterValue,
}

impl Description {
    pub(super) fn has_started(&self) -> bool {
        self.vote.as_ref().is_some_and(|vote| vote.has_started)
    }

    pub(super) fn group(&self) -> Option<ClusterId> {
        self.group.map(ClusterId)
    }

    pub(super) fn voter(&self) -> Option<VoterId> {
        self.vote.as_ref().map(|vote| VoterId(vote.id))
    }

    /// Returns the value that the node's vote has accepted last.
    pub(super) fn accepted(&self) -> Option<RegisterValue> {
        Some(self.vote.as_ref()?.accepted.clone())
    }

    /// Returns the addresses of the primary and the members that the node knows.
    pub(super) fn known_addresses(&self) -> Vec<String> {
        let value = self.accepted();
        let members = value.iter().flat_map(|value| value.voters.iter());
        members.flat_map(|(_, addresses)| addresses).chain(&self.primary).cloned().collect()
    }

    /// Names this node, which was reached at `address`. An empty node has no name yet.
    pub(super) fn target(&self, address: &str) -> Option<RpcTarget> {
        Some(target(vec![address.to_owned()], self.group()?, InstanceId(self.instance)))
    }
}

/// Names a node of a group.
pub(super) const fn target(
    addresses: Vec<String>,
    group: ClusterId,
    instance: InstanceId,
) -> RpcTarget {
    RpcTarget { addresses, cluster: group, shard: SHARD, instance, role: Role::Operator }
}

/// Stands for whichever node is at this address.
pub(super) fn anybody_at(address: &str) -> RpcTarget {
    target(vec![address.to_owned()], ClusterId::default(), InstanceId::default())
}

/// Asks whichever node is at this address to describe itself.
pub(super) async fn describe(tls: Option<&Tls>, address: &str) -> Option<Description> {
    ask_to_describe(tls, &anybody_at(address), &NodeRequest::Describe, DESCRIBE_TIMEOUT).await
}

pub(super) async fn describe_all(tls: Option<&Tls>, addresses: BTreeSet<String>) -> Survey {
    let ask = |address: String| {
        let tls = tls.cloned();
        async move { describe(tls.as_ref(), &address).await.map(|node| (address, node)) }
    };
    let asked: JoinSet<_> = addresses.into_iter().map(ask).collect();
    asked.join_all().await.into_iter().flatten().collect()
}

pub(super) async fn ask_to_describe(
    tls: Option<&Tls>,
    target: &RpcTarget,
    request: &NodeRequest,
    limit: Duration,
) -> Option<Description> {
    match timeout(limit, ask(tls, target, request)).await {
        Ok(Ok(NodeResponse::Description(description))) => Some(description),
        _ => None,
    }
}

/// Sends one request to a node, over a connection of its own.
pub(super) async fn ask(
    tls: Option<&Tls>,
    target: &RpcTarget,
    request: &NodeRequest,
) -> Result<NodeResponse, RpcError> {
    RpcConnection::connect(target, tls).await?.call(request).await
}

pub(super) async fn ask_within(
    tls: Option<&Tls>,
    node: &RpcTarget,
    request: &NodeRequest,
    limit: Duration,
) -> Result<NodeResponse, String> {
    let answer = timeout(limit, ask(tls, node, request)).await;
    answer.map_err(|_| format!("no answer within {limit:?}"))?.map_err(|RpcError(cause)| cause)
}

/// Returns what the answer to an administrative request means.
pub(super) fn outcome(node: &RpcTarget, answer: Result<NodeResponse, String>) -> Result<(), Error> {
    let (what, cause) = match answer {
        Ok(NodeResponse::Changed) => return Ok(()),
        Ok(NodeResponse::Refused(cause) | NodeResponse::NotWritten(cause)) => ("refused", cause),
        Ok(NodeResponse::InDoubt(cause)) | Err(cause) => ("the outcome is unknown", cause),
        Ok(_) => ("the outcome is unknown", "it sent an unexpected answer".to_owned()),
    };
    let advice = "check the state of the group, then repeat the request";
    Err(Error::peer(node.addresses.join(", "), what, cause, advice))
}

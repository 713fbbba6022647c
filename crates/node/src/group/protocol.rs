//! Requests between the nodes of a group.
//!
//! They are bodies of requests at a node's port: `N`, then the message in the encoding of
//! `postcard`. Votes travel as requests to agents, so an agent and a node are the same to a
//! candidate.

use bytes::Bytes;
use outrigger_cluster::voters::RegisterValue;
use outrigger_net::message::Role;
use outrigger_wal::{ClusterId, InstanceId, ShardId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::admin::NodeReport;
use crate::rpc::{RpcConnection, RpcError, RpcTarget};
use crate::state_machine::WriteName;

/// The only shard of a group.
pub(super) const SHARD: ShardId = ShardId(0);
const MAGIC: u8 = b'N';

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum NodeRequest {
    /// Describe the node.
    Describe,
    /// Write an encoded command, if the node is the primary.
    Write { name: Option<WriteName>, command: Vec<u8> },
    /// Change the members of the group, if the node is the primary.
    Change(MemberChange),
    /// Report the state of the node to an administrator.
    Report,
    /// Become the primary by a switchover.
    TakeOver,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum MemberChange {
    /// Add the new node at this address.
    Add { address: String, holds_data: bool },
    /// Accept the node at this address, which is a member that lost its files or has moved.
    Rejoin { address: String },
    /// Remove the node at this address.
    Remove { address: String },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum NodeResponse {
    Description(Description),
    /// The encoded reply of the state machine.
    Written(Vec<u8>),
    /// Nothing was written.
    NotWritten(String),
    /// The write may take effect.
    InDoubt(String),
    /// The write took effect, but its reply is lost.
    ReplyLost(String),
    /// The members, or their roles, are as requested.
    Changed,
    /// They cannot change in this way.
    Refused(String),
    Report(NodeReport),
}

/// What a node says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) address: String,
    pub(super) instance: u128,
    pub(super) cluster: u128,
    /// Whether the log of the replica is empty.
    pub(super) is_empty: bool,
    /// `None` if the node has no vote yet.
    pub(super) vote: Option<VoteState>,
    /// The addresses of the primary; empty if the node knows none.
    pub(super) primary: Vec<String>,
    /// The address at which the node serves clients.
    pub(super) client_address: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct VoteState {
    pub(super) id: u64,
    /// Whether a primary has ever started.
    pub(super) has_started: bool,
    /// The encoded value that the vote has accepted last.
    pub(super) accepted: Vec<u8>,
}

impl Description {
    pub(super) fn has_started(&self) -> bool {
        self.vote.as_ref().is_some_and(|vote| vote.has_started)
    }
}

impl VoteState {
    pub(super) fn accepted(&self) -> Option<RegisterValue> {
        RegisterValue::decode(&self.accepted).ok()
    }
}

/// Connects to a node, of whichever group.
pub(super) async fn connect(addresses: Vec<String>) -> Result<RpcConnection, RpcError> {
    let (cluster, instance) = (ClusterId::default(), InstanceId::default());
    let target = RpcTarget { addresses, cluster, shard: SHARD, instance, role: Role::Operator };
    RpcConnection::connect(&target).await
}

/// Sends one request to a node, over a connection of its own.
pub(super) async fn ask(
    addresses: Vec<String>,
    request: &NodeRequest,
) -> Result<NodeResponse, RpcError> {
    let connection = connect(addresses).await?;
    let body = connection.request(encode(request))?.wait().await?;
    decode(&body).ok_or_else(|| RpcError("it does not answer as a node of a group".to_owned()))
}

pub(super) fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_extend(message, vec![MAGIC]).map(Bytes::from).unwrap_or_default()
}

/// Returns `None` if the body is no message of this kind.
pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let (&MAGIC, message) = body.split_first()? else { return None };
    postcard::from_bytes(message).ok()
}

//! The requests that a node accepts from its peers and from administrators, and its responses.

use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::{Call, RpcConnection, RpcError, RpcTarget, Service};
use outrigger_net::{RefusalReason, Tls, derive_encoding};
use outrigger_replica::ReadToken;
use outrigger_replica::internals::generation::Fence;
use outrigger_wal::{Epoch, InstanceId, Lsn};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::command_parts::CommandPart;
use super::forwarded_write::Forwarding;
use crate::error::Error;
use crate::group::admin::report::NodeReport;
use crate::node_core::{
    CopyPurpose, Description, ForceRequest, JoinDenial, MemberChange, NewGeneration, Request,
    Response,
};
use crate::state_machine::{CommandEncoding, FailedCommand, WriteName};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum NodeRequest {
    Describe,
    /// Write an encoded command, if the node is the primary.
    Write {
        name: Option<WriteName>,
        required_version: u32,
        forwarding: Option<Forwarding>,
        /// The encoding of the command, and the one in which the sender expects the reply.
        #[serde(default, skip_serializing_if = "CommandEncoding::is_default")]
        encoding: CommandEncoding,
        command: Bytes,
    },
    WritePart(CommandPart),
    /// Confirm that the node is the primary, and return how far the log is committed.
    ReadIndex,
    /// Change the members of the group, if the node is the primary.
    Change(MemberChange),
    /// Report the state of the node to an administrator.
    Report,
    /// Become the primary by a switchover.
    TakeOver,
    /// Become the primary by a switchover, at the request of the primary.
    Succeed,
    /// Force a recovery, which starts the next generation of the group.
    ForcePrimary(ForceRequest),
    /// Leave the present generation for one that is being started.
    Fence(Fence),
    /// Bootstrap a group, unless the node is a member of one.
    Init,
    /// Describe the node that the receiver reaches at this address.
    DescribeAt {
        address: String,
    },
    /// Describe the node. If it is empty, it may find its group at the sender's address.
    Introduce {
        address: String,
    },
    /// Write several encoded commands, as [`write_batch`](super::write_batch) describes.
    WriteBatch {
        encoding: CommandEncoding,
        writes: Bytes,
    },
    /// Send the next [`NodeResponse::Answers`] to a batch.
    MoreAnswers(u64),
    /// Create a restore point, if the node is the primary.
    CreateRestorePoint {
        name: String,
    },
    /// Compare the states of the replicas, if the node is the primary.
    Compare,
    /// Promise not to apply a command that has failed.
    Skip(Box<FailedCommand>),
    /// Find out whether a clone of the state is quick.
    TryClone,
    /// Confirm that a majority has the state of this mirror, if the node is the primary.
    ConfirmMirror(InstanceId),
    /// Create the group's archive, which is missing.
    BeginArchive,
}

impl NodeRequest {
    /// Converts a request of the core for sending. Returns `None` for a request that a core never
    /// sends to another node.
    pub(crate) fn of_core(request: Request) -> Option<Self> {
        Some(match request {
            Request::Describe => Self::Describe,
            Request::DescribeAt { address } => Self::DescribeAt { address },
            Request::Introduce { address } => Self::Introduce { address },
            Request::Init => Self::Init,
            Request::Change(change) => Self::Change(change),
            // A core asks for this only as the primary.
            Request::TakeOver => Self::Succeed,
            Request::Fence(fence) => Self::Fence(fence),
            Request::TryClone => Self::TryClone,
            Request::Copy(CopyPurpose::Confirmation(mirror)) => Self::ConfirmMirror(mirror),
            Request::Copy(_)
            | Request::ForcePrimary(_)
            | Request::Skip(_)
            | Request::Leave
            | Request::Close => {
                return None;
            }
        })
    }
}

derive_encoding!(NodeRequest, NodeResponse);

impl Call for NodeRequest {
    type Response = NodeResponse;

    const SERVICES: &'static [Service] =
        &[Service::NodeDiscovery, Service::NodeBootstrap, Service::NodePeers, Service::NodeAdmin];

    fn service(&self) -> Service {
        match self {
            Self::Describe | Self::Introduce { .. } | Self::Report => Service::NodeDiscovery,
            Self::Init => Service::NodeBootstrap,
            Self::Write { .. }
            | Self::WritePart(_)
            | Self::WriteBatch { .. }
            | Self::MoreAnswers(_)
            | Self::ReadIndex
            | Self::DescribeAt { .. }
            | Self::Succeed
            | Self::TryClone
            | Self::ConfirmMirror(_)
            | Self::CreateRestorePoint { .. }
            | Self::Fence(_)
            | Self::Change(MemberChange::Rejoin { .. } | MemberChange::Join { .. }) => {
                Service::NodePeers
            }
            Self::Change(_)
            | Self::TakeOver
            | Self::ForcePrimary(_)
            | Self::Compare
            | Self::BeginArchive
            | Self::Skip(_) => Service::NodeAdmin,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum NodeResponse {
    Description(Box<Description>),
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
    /// The client session of a named write has ended.
    SessionEnded,
    /// The write requires a newer version of the commands than a replica has.
    OlderReplica {
        required: u32,
        lowest: u32,
    },
    /// The members, or their roles, are as requested.
    Changed,
    /// The requested change is not allowed, or the command of a write cannot be decoded.
    Refused(String),
    Forced(NewGeneration),
    Report(Box<NodeReport>),
    /// The node that is to be removed is not a member.
    NoMember,
    /// The command exceeds the primary's `max_command_bytes`.
    TooLarge {
        bytes: usize,
        limit: usize,
    },
    /// A part of a command has arrived, and the next one is expected.
    PartReceived,
    JoinDenied(JoinDenial),
    /// The encoded answers to the next writes of a batch, and the id that fetches the rest.
    Answers {
        answers: Bytes,
        rest: Option<u64>,
    },
    /// The replicas have hashed their states at this LSN or later, or are doing so.
    Compared(Lsn),
}

/// The reason in [`NodeResponse::Refused`] that stands for a reused name. It is a part of the
/// protocol, and never changes. A node of release 0.2 would repeat a write until its timeout if the
/// answer were a variant that it does not know.
pub(crate) const NAME_REUSED: &str = "the name of the write was used for another command";

/// Why the removal of a node that is not a member fails.
pub(crate) const NO_MEMBER: &str = "the group has no member at this address";

impl NodeResponse {
    /// Converts a response for the core. Returns `None` if no request of a core has this response.
    pub(crate) fn into_core(self) -> Option<Response> {
        Some(match self {
            Self::Description(node) => Response::Description(node),
            Self::Changed => Response::Done,
            Self::Forced(generation) => Response::Forced(generation),
            Self::Refused(reason) => Response::Refused(reason),
            Self::NoMember => Response::NoMember,
            Self::JoinDenied(denial) => Response::JoinDenied(denial),
            Self::NotWritten(reason) => Response::Unavailable(reason),
            Self::InDoubt(reason) => Response::InDoubt(reason),
            _ => return None,
        })
    }
}

impl From<Response> for NodeResponse {
    fn from(response: Response) -> Self {
        match response {
            Response::Description(node) => Self::Description(node),
            Response::Done => Self::Changed,
            Response::Forced(generation) => Self::Forced(generation),
            Response::Compared(at) => Self::Compared(at),
            Response::FetchFrom(_) => {
                Self::Refused("only its own store may ask for that".to_owned())
            }
            Response::Refused(reason) => Self::Refused(reason),
            Response::NoMember => Self::NoMember,
            Response::JoinDenied(denial) => Self::JoinDenied(denial),
            Response::Unavailable(reason) => Self::NotWritten(reason),
            Response::InDoubt(reason) => Self::InDoubt(reason),
            Response::Failed(error) => Self::InDoubt(error.to_string()),
        }
    }
}

/// A [`ReadToken`] encoded without field names, to keep the response to each forwarded write small.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct WireToken(u64, u128, u64);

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

/// Sends one request to a node, over a connection of its own.
pub(crate) async fn ask(
    tls: Option<&Tls>,
    target: &RpcTarget,
    request: &NodeRequest,
) -> Result<NodeResponse, RpcError> {
    RpcConnection::connect(target, tls).await?.call(request).await
}

pub(crate) async fn ask_within(
    tls: Option<&Tls>,
    node: &RpcTarget,
    request: &NodeRequest,
    limit: Duration,
) -> Result<NodeResponse, RpcError> {
    let answer = timeout(limit, ask(tls, node, request)).await;
    answer.map_err(|_| RpcError::Timeout { limit })?
}

/// Fails if the node has denied the caller the right to its request. Nothing has changed then, and
/// no retry can succeed.
pub(crate) fn check_permitted(answer: &Result<NodeResponse, RpcError>) -> Result<(), Error> {
    let Err(RpcError::Refused { reason: RefusalReason::Denied, text }) = answer else {
        return Ok(());
    };

    Err(Error::refused(text).with_advice("use the certificate of an operator"))
}

/// Returns what the answer to an administrative request means.
pub(crate) fn outcome(
    node: &RpcTarget,
    answer: Result<NodeResponse, RpcError>,
) -> Result<(), Error> {
    check_permitted(&answer)?;

    let (what, cause) = match answer {
        Ok(NodeResponse::Changed) => return Ok(()),
        Ok(NodeResponse::Refused(cause) | NodeResponse::NotWritten(cause)) => ("refused", cause),
        Ok(NodeResponse::NoMember) => return Err(Error::refused(NO_MEMBER)),
        Ok(NodeResponse::InDoubt(cause)) => ("the outcome is unknown", cause),
        Err(error) => ("the outcome is unknown", error.to_string()),
        Ok(_) => ("the outcome is unknown", "it sent an unexpected answer".to_owned()),
    };
    let advice = "check the state of the group, then repeat the request";
    Err(Error::peer(node.addresses.join(", "), what, cause, advice))
}

//! Validation of the handshake messages `Hello` and `Welcome`, and negotiation of capabilities.
//!
//! The checks follow the decision tables in `docs/design/replication.md` in their order; the first
//! row that applies decides. [`super::compare_histories`] compares the log histories.

use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

use crate::message::{Capabilities, Envelope, Message, RefusalReason, Role};
use crate::service::Naming;

/// Smallest block limit that can be negotiated: a control block takes one page.
pub(crate) const MIN_BLOCK_BYTES: u32 = 4096;

/// Identity and capabilities of this side.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalIdentity {
    /// The cluster and generation that a peer must belong to as well.
    pub cluster: ClusterId,
    /// The shard that a peer must replicate as well.
    pub shard: ShardId,
    /// The id by which configurations and peers know this side.
    pub instance: InstanceId,
    /// The log; nil if there is none yet. The replica then adopts the log of the primary that
    /// connects to it.
    pub log: LogId,
    /// Capabilities of this side.
    pub capabilities: Capabilities,
}

/// Result of the negotiation between two sides.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Negotiated {
    /// Highest common protocol version.
    pub protocol: u16,
    /// Common features.
    pub features: u64,
    /// Highest common block format; 0 if the connection carries no blocks.
    pub block_format: u16,
    /// Largest block that the primary sends, in bytes; 0 if the connection carries no blocks.
    pub max_block_bytes: u32,
}

type Refusal = (RefusalReason, String);

fn refuse<T>(reason: RefusalReason, text: String) -> Result<T, Refusal> {
    Err((reason, text))
}

/// Checks a `Hello` on the side that accepted the connection.
///
/// # Errors
/// The reason of the first row that applies, with an explanation. The caller sends it as
/// `Refuse` and logs it.
pub fn check_hello(
    local: &LocalIdentity,
    envelope: &Envelope,
    hello: &Message,
) -> Result<Negotiated, Refusal> {
    let Message::Hello { role, from, to, log, capabilities, .. } = hello else {
        return refuse(
            RefusalReason::UnexpectedMessage,
            "the first message must be a Hello".to_owned(),
        );
    };

    check_cluster_and_shard(local, envelope)?;
    let replicates = *role == Role::Primary;
    let meant_for_any = *to == InstanceId::default() && !replicates;
    if *to != local.instance && !meant_for_any {
        return refuse(
            RefusalReason::WrongInstance,
            format!("this is instance {}, not {to}; check the addresses of both", local.instance),
        );
    }

    if replicates && (*from == local.instance || *from == InstanceId::default()) {
        return refuse(
            RefusalReason::WrongInstance,
            format!("{from} cannot be the primary of instance {}", local.instance),
        );
    }

    if replicates || *log != LogId::default() {
        check_log(local, *log)?;
    }

    let blocks = if replicates { BlockFlow::Incoming } else { BlockFlow::None };
    negotiate(&local.capabilities, capabilities, blocks)
}

/// Returns what a `Hello` names. If [`check_hello`] has accepted it, the names are those of this
/// side.
#[must_use]
pub fn naming(envelope: &Envelope, hello: &Message) -> Naming {
    match hello {
        _ if envelope.cluster == ClusterId::default() => Naming::Nothing,
        Message::Hello { to, .. } if *to != InstanceId::default() => Naming::Instance,
        _ => Naming::Cluster,
    }
}

/// Checks the answer to `hello`, which was sent in the envelope `sent`.
///
/// # Errors
/// The reason of the first row that applies, with an explanation. The caller closes the
/// connection.
pub fn check_welcome(
    local: &LocalIdentity,
    sent: &Envelope,
    hello: &Message,
    envelope: &Envelope,
    welcome: &Message,
) -> Result<Negotiated, Refusal> {
    let Message::Hello { role, to: dialled, .. } = hello else {
        return refuse(RefusalReason::UnexpectedMessage, "no Hello was sent".to_owned());
    };
    let Message::Welcome { from, protocol, capabilities, .. } = welcome else {
        return refuse(
            RefusalReason::UnexpectedMessage,
            "the answer to a Hello must be Welcome or Refuse".to_owned(),
        );
    };

    check_cluster_and_shard(local, envelope)?;
    if envelope.session != sent.session {
        return refuse(
            RefusalReason::UnexpectedMessage,
            "the answer belongs to another session".to_owned(),
        );
    }

    if *dialled != InstanceId::default() && from != dialled {
        return refuse(
            RefusalReason::WrongInstance,
            format!("instance {from} answered where {dialled} was dialled; check the addresses"),
        );
    }

    let blocks = if *role == Role::Primary { BlockFlow::Outgoing } else { BlockFlow::None };
    let negotiated = negotiate(&local.capabilities, capabilities, blocks)?;
    if *protocol != negotiated.protocol {
        return refuse(
            RefusalReason::NoCommonVersion,
            format!(
                "protocol {protocol} was chosen instead of {}, the highest common one",
                negotiated.protocol
            ),
        );
    }
    Ok(negotiated)
}

fn check_cluster_and_shard(local: &LocalIdentity, envelope: &Envelope) -> Result<(), Refusal> {
    if envelope.cluster != local.cluster {
        let text = if local.cluster == ClusterId::default() {
            format!("this process belongs to no cluster yet, so not to {}", envelope.cluster)
        } else {
            format!("this is cluster {}, not {}", local.cluster, envelope.cluster)
        };
        return refuse(RefusalReason::WrongCluster, text);
    }

    if envelope.shard != local.shard {
        return refuse(
            RefusalReason::WrongShard,
            format!("this is shard {}, not {}", local.shard, envelope.shard),
        );
    }
    Ok(())
}

fn check_log(local: &LocalIdentity, log: LogId) -> Result<(), Refusal> {
    if log == LogId::default() {
        return refuse(RefusalReason::WrongLog, "a primary must name its log".to_owned());
    }
    if local.log != LogId::default() && local.log != log {
        return refuse(
            RefusalReason::WrongLog,
            format!("this replica has log {}, not {log}", local.log),
        );
    }
    Ok(())
}

/// Direction in which the connection carries blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockFlow {
    None,
    Incoming,
    Outgoing,
}

/// Negotiates what both sides support.
fn negotiate(
    local: &Capabilities,
    remote: &Capabilities,
    blocks: BlockFlow,
) -> Result<Negotiated, Refusal> {
    let Some(protocol) = highest_common(local.protocols, remote.protocols) else {
        return refuse(
            RefusalReason::NoCommonVersion,
            format!(
                "protocol versions {} here, {} there; upgrade the older side",
                range(local.protocols),
                range(remote.protocols)
            ),
        );
    };

    let my_features = local.required_features | local.optional_features;
    let their_features = remote.required_features | remote.optional_features;
    let unknown =
        (remote.required_features & !my_features) | (local.required_features & !their_features);
    if unknown != 0 {
        return refuse(
            RefusalReason::UnknownFeature,
            format!("one side requires features that the other does not know: {unknown:#x}"),
        );
    }

    let features = my_features & their_features;
    if blocks == BlockFlow::None {
        return Ok(Negotiated { protocol, features, block_format: 0, max_block_bytes: 0 });
    }
    let Some(block_format) = highest_common(local.block_formats, remote.block_formats) else {
        return refuse(
            RefusalReason::NoCommonFormat,
            format!(
                "block formats {} here, {} there; upgrade the older side",
                range(local.block_formats),
                range(remote.block_formats)
            ),
        );
    };

    let (sent, taken) = match blocks {
        BlockFlow::Outgoing => (local.max_block_bytes, remote.max_block_bytes),
        BlockFlow::Incoming | BlockFlow::None => (remote.max_block_bytes, local.max_block_bytes),
    };
    if sent > taken || sent < MIN_BLOCK_BYTES {
        return refuse(
            RefusalReason::BlocksTooLarge,
            format!(
                "block limit {} bytes here, {} there",
                local.max_block_bytes, remote.max_block_bytes
            ),
        );
    }
    Ok(Negotiated { protocol, features, block_format, max_block_bytes: sent })
}

/// Returns the highest value in both ranges.
fn highest_common(local: (u16, u16), remote: (u16, u16)) -> Option<u16> {
    let highest = local.1.min(remote.1);
    (highest >= local.0.max(remote.0)).then_some(highest)
}

fn range((lowest, highest): (u16, u16)) -> String {
    format!("{lowest} to {highest}")
}

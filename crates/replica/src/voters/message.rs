//! Messages between a candidate and a voter.

use outrigger_net::internals::rpc::{Call, Service};
use outrigger_net::{ConfigVersion, derive_encoding};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId};
use serde::{Deserialize, Serialize};

use super::list::VoterId;
use super::value::RegisterValue;
use crate::config::Denial;

/// A request from a candidate to one voter.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct VoterRequest {
    /// The candidate's cluster.
    pub cluster: ClusterId,
    /// The voter that is meant. Any other one refuses the request, because addresses are reused.
    pub voter: VoterId,
    /// The candidate.
    pub from: InstanceId,
    /// Request id, echoed in the reply. A resent request keeps its id.
    pub op: u64,
    /// What the voter is asked to do.
    pub request: PaxosRequest,
}

/// Operation of a [`VoterRequest`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum PaxosRequest {
    /// Returns the accepted value and changes nothing.
    Read,
    /// A read by the primary, which shows that it is alive.
    Watch {
        /// Its commit LSN and epoch; [`DurableMark::NONE`] while it does not serve.
        commit: DurableMark,
    },
    /// Phase 1: promises to reject every epoch below this one.
    Prepare {
        /// Higher than every epoch number that the candidate has seen.
        epoch: Epoch,
    },
    /// Phase 2: accepts a value, which its epoch and version identify.
    Accept {
        /// What the voter is to store in place of its present value.
        value: RegisterValue,
    },
}

/// Reply of a voter.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct VoterReply {
    /// The voter's cluster.
    pub cluster: ClusterId,
    /// The voter that replies.
    pub voter: VoterId,
    /// The id of the request.
    pub op: u64,
    /// How long the voter has not heard the primary of its newest value, in milliseconds. A
    /// candidate that holds its promise counts like the primary, until that candidate gives up.
    pub primary_silence_millis: u32,
    /// The epoch of a coordinator that the voter's host has worked under, if the voter holds only
    /// older values. It was away meanwhile, or was rolled back to a disk snapshot.
    pub missed_epoch: Option<u64>,
    /// The highest commit LSN that a primary has sent to the voter, with its epoch (S6).
    pub commit: DurableMark,
    /// What the voter has done with the request.
    pub reply: PaxosReply,
}

/// Result of a [`PaxosRequest`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum PaxosReply {
    /// Result of [`PaxosRequest::Read`] and [`PaxosRequest::Watch`].
    Current {
        /// The highest epoch that the voter has promised.
        promised: Epoch,
        /// The newest value that the voter has accepted.
        newest: RegisterValue,
    },
    /// The voter rejects every lower epoch from now on.
    Promised {
        /// The promised epoch.
        epoch: Epoch,
        /// The newest value that the voter has accepted.
        newest: RegisterValue,
    },
    /// The voter holds the proposed value durably.
    Accepted {
        /// Epoch of the accepted value.
        epoch: Epoch,
        /// Version of the accepted value.
        version: ConfigVersion,
    },
    /// The voter rejected the request and changed nothing.
    Rejected {
        /// Which of the voter's checks the request has failed.
        reason: RejectReason,
        /// The highest epoch that the voter has promised.
        promised: Epoch,
        /// The newest value that the voter has accepted.
        newest: RegisterValue,
    },
    /// The request was for another cluster or voter; nothing changed.
    Misdirected {
        /// The mismatch.
        text: String,
        /// The newest value of the voter that has replaced the other one.
        newest: Option<RegisterValue>,
    },
}

/// Reason why a voter rejects a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum RejectReason {
    /// The voter has promised a higher epoch.
    #[error("the voter has promised a higher epoch")]
    LowerEpoch,
    /// The voter has promised the same epoch number with another nonce.
    #[error("the voter has promised this epoch number with another nonce")]
    ForeignNonce,
    /// The voter holds a later version of the same epoch.
    #[error("the voter holds a later version of this epoch")]
    LowerVersion,
    /// The voter holds another value with the same epoch and version, which identify one value
    /// forever.
    #[error("the voter holds another value with this epoch and version")]
    ConflictingValue,
}

derive_encoding!(VoterRequest, VoterReply);

impl Call for VoterRequest {
    /// A process without a working voter denies the request.
    type Response = Result<VoterReply, Denial>;

    const SERVICES: &'static [Service] = &[Service::Vote];

    fn service(&self) -> Service {
        Service::Vote
    }
}

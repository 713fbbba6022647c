//! State of a proposer: the purpose and phase of its current round.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_wal::Epoch;

use super::list::VoterId;
use super::message::PaxosRequest;
use super::value::RegisterValue;

/// Purpose of a round.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Purpose {
    /// Reads the recorded value.
    Read,
    /// Starts a new epoch of the current coordinator, with at least this number.
    Start { nonce: u128, number: u64 },
    /// Makes a standby the coordinator.
    Activate { nonce: u128 },
}

/// Phase of a round.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[expect(clippy::large_enum_variant, reason = "a process has one")]
pub(super) enum Stage {
    Idle,
    /// Reads the accepted values; no voter promises anything.
    Reading {
        purpose: Purpose,
        replies: BTreeMap<VoterId, RegisterValue>,
    },
    /// Phase 1 (prepare).
    Preparing {
        purpose: Purpose,
        epoch: Epoch,
        replies: BTreeMap<VoterId, RegisterValue>,
    },
    /// Phase 2 (accept). A change is pending while `value` differs from `recorded`, the last
    /// recorded value of the epoch.
    Accepting {
        value: RegisterValue,
        replies: BTreeSet<VoterId>,
        recorded: Option<RegisterValue>,
    },
}

impl Stage {
    /// Returns the request of this phase.
    pub(super) fn request(&self) -> Option<PaxosRequest> {
        match self {
            Self::Idle => None,
            Self::Reading { .. } => Some(PaxosRequest::Read),
            Self::Preparing { epoch, .. } => Some(PaxosRequest::Prepare { epoch: *epoch }),
            Self::Accepting { value, .. } => Some(PaxosRequest::Accept { value: value.clone() }),
        }
    }

    pub(super) fn has_reply_from(&self, voter: VoterId) -> bool {
        match self {
            Self::Idle => false,
            Self::Reading { replies, .. } | Self::Preparing { replies, .. } => {
                replies.contains_key(&voter)
            }
            Self::Accepting { replies, .. } => replies.contains(&voter),
        }
    }

    /// Returns the number of voters that have replied in this phase.
    pub(super) fn answered(&self) -> usize {
        match self {
            Self::Idle => 0,
            Self::Reading { replies, .. } | Self::Preparing { replies, .. } => replies.len(),
            Self::Accepting { replies, .. } => replies.len(),
        }
    }
}

/// Returns the newest of these values.
pub(super) fn newest(replies: &BTreeMap<VoterId, RegisterValue>) -> Option<&RegisterValue> {
    replies.values().max_by_key(|value| value.order())
}

//! Actions, results and errors of a [`PaxosProposer`].

use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId};

use super::list::{VoterChangeError, VoterId};
use super::message::VoterRequest;
use crate::config::register::Conflict;

#[cfg(doc)]
use super::proposer::PaxosProposer;

/// Identity of a proposer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ProposerIdentity {
    /// The cluster and generation that it names in its requests.
    pub cluster: ClusterId,
    /// The candidate, which has a replica of the catalog.
    pub instance: InstanceId,
}

/// Action that a [`PaxosProposer`] requests from its driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProposerAction {
    /// Send this request to the voter that it names.
    Send(VoterRequest),
    /// This value is recorded, and the candidate is its primary.
    Recorded(ShardConfig),
    /// Result of [`PaxosProposer::read`].
    Read(QuorumRead),
    /// The newest value rules the candidate out. If no voter has promised yet, nothing has changed.
    Ineligible(Ineligibility),
    /// A voter has promised a higher or foreign epoch, so this epoch has ended.
    Preempted {
        /// The epoch of this candidate.
        own: Epoch,
        /// The epoch that the voter has promised.
        by: Epoch,
        /// The newest value of that voter, recorded or not.
        newest: ShardConfig,
    },
    /// A voter refused a request that was not meant for it.
    Misdirected {
        /// The voter that the reply names as its sender.
        voter: VoterId,
        /// The mismatch.
        text: String,
    },
}

/// Result of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QuorumRead {
    /// The newest recorded value, or else the newest accepted one.
    pub config: ShardConfig,
    /// Whether a majority holds this value. Otherwise nobody may act on it.
    pub is_recorded: bool,
    /// The newest accepted value. It differs from `config` if only a minority holds it.
    pub newest: ShardConfig,
}

/// Reason why the newest value rules a candidate out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ineligibility {
    /// The candidate has no replica in it.
    NotAReplica(ShardConfig),
    /// Another instance is the primary in it.
    Deposed(ShardConfig),
    /// The candidate is not in sync in it and may lack committed changes.
    NotInSync(ShardConfig),
    /// The candidate is in sync in it, but its log does not reach what it once held (S6).
    RolledBack(RolledBack),
}

/// Evidence that the disk of a replica was rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct RolledBack {
    /// The end of its log, with the epoch of its history.
    pub end: DurableMark,
    /// What it is known to have held.
    pub held: DurableMark,
}

/// Error of [`PaxosProposer::change`] and [`PaxosProposer::change_voters`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposalError {
    /// This process has no epoch of its own.
    #[error("this process is not the coordinator")]
    NotCoordinator,
    /// No majority has accepted the previous change yet.
    #[error("the change to version {} is pending; wait until it is recorded", open.0)]
    ChangePending {
        /// Version of the pending change.
        open: ConfigVersion,
    },
    /// The recorded configuration does not allow the change.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    /// The recorded list of voters does not allow the change.
    #[error(transparent)]
    Voters(#[from] VoterChangeError),
}

//! Replicated register for the catalog's own configuration, held by voters on up to five hosts.
//!
//! The protocol is Paxos for a single compare-and-swap register (safety rule S8). A value is
//! recorded once a majority of the voters holds it durably. Every later start of a coordinator, or
//! activation of a standby, finds that value or a newer one. No clock decides.
//!
//! The nodes of a group use the same register for the group's configuration. The primary of the
//! catalog is the coordinator, so in this module both words mean the primary that the register
//! names. It gets its epoch in one of these ways, each of which is an election:
//! - A *start*: the recorded primary takes a new epoch, as it must after a restart (S5).
//! - An *activation*: an operator makes another replica the primary.
//! - A *takeover*: a replica activates itself, because the primary is silent or has stepped down.
//!
//! `crates/node/src/voter_client.rs` connects the [`QuorumClient`] of a coordinator to the voters,
//! and `crates/node/src/node_core/` steps that of a node.

mod acceptor;
mod event;
mod file;
mod invariants;
mod list;
mod membership;
mod message;
mod outcome;
mod position;
mod proposer;
mod quorum_client;
mod round;
mod succession;
mod text;
mod value;
mod voter;

pub use acceptor::Acceptor;
pub use event::{Action, Event, Input, QuorumOptions};
pub use file::VoterFile;
pub use list::{MAX_VOTERS, VoterChange, VoterChangeError, VoterId, VoterList};
pub use membership::{MemberKind, MemberStep, NodeIdentity, admit_member, remove_member};
pub use message::{PaxosReply, PaxosRequest, RejectReason, VoterReply, VoterRequest};
pub use outcome::{
    Ineligibility, ProposalError, ProposerAction, ProposerIdentity, QuorumRead, RolledBack,
};
pub use position::ReplicaPosition;
pub use proposer::PaxosProposer;
pub use quorum_client::QuorumClient;
pub use value::RegisterValue;
pub use voter::Voter;

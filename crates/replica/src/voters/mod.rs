//! Replicated register for the catalog's own configuration, held by one voter on each host.
//!
//! The protocol is Paxos for a single compare-and-swap register (safety rule S8). A value is
//! recorded once a majority of the voters holds it durably. Every later start of a coordinator, or
//! activation of a standby, finds that value or a newer one. No clock decides.
//!
//! `crates/node/src/voter_client.rs` connects them.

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
pub use membership::{
    MemberKind, MemberStep, NodeIdentity, admit_member, release_member, remove_member,
};
pub use message::{PaxosReply, PaxosRequest, RejectReason, VoterReply, VoterRequest};
pub use outcome::{
    CatalogReplacement, ElectionOutcome, Ineligibility, ProposalError, ProposerAction,
    ProposerIdentity, QuorumRead, RolledBack,
};
pub use position::ReplicaPosition;
pub use proposer::PaxosProposer;
pub use quorum_client::QuorumClient;
pub use value::RegisterValue;
pub use voter::Voter;

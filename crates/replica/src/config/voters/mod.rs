//! Replicated register for the catalog's own configuration, held by one voter on each host.
//!
//! The protocol is Paxos for a single compare-and-swap register (safety rule S8). A value is
//! recorded once a majority of the voters holds it durably. Every later start of a coordinator, or
//! activation of a standby, finds that value or a newer one. No clock decides.
//!
//! # Layout
//! - [`VoterList`]: the voters, which can change one at a time
//! - [`membership`]: how the nodes of a group are added, replaced and removed
//! - [`RegisterValue`]: a configuration, and the voters that own it
//! - [`Acceptor`]: promises and accepted value of one voter, as a pure function; [`VoterFile`]
//!   makes it durable
//! - [`Voter`]: adds whom it hears, and when it saves the commit LSN
//! - [`ReplicaPosition`]: whether a candidate's log reaches that commit LSN
//! - [`VoterRequest`], [`VoterReply`]: the messages
//! - [`PaxosProposer`]: one candidate's rounds, without time, so that a model checker can explore
//!   them
//! - [`QuorumClient`]: adds retries and timeouts; serves the process's own replica and the operator
//!
//! `crates/node/src/voter_client.rs` connects them.

mod acceptor;
mod event;
mod file;
mod list;
pub mod membership;
mod message;
mod outcome;
mod position;
mod proposer;
mod quorum_client;
mod round;
mod text;
mod value;
mod voter;

pub use acceptor::Acceptor;
pub use event::{Action, Event, Input, QuorumOptions};
pub use file::VoterFile;
pub use list::{MAX_VOTERS, VoterChange, VoterChangeError, VoterId, VoterList};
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

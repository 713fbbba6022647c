//! A Paxos register that stores the configuration of a group, or of a cluster's catalog.
//!
//! The register is replicated on *voters* and is updated by compare-and-swap (safety rule S8). A
//! value is *recorded* once a majority of the voters holds it durably, and every later candidate
//! for primary finds that value or a newer one. Safety does not depend on clocks.
//!
//! In a cluster, the primary of the catalog is the coordinator. This module therefore uses both
//! words for the primary in the register's configuration. A primary obtains its epoch in one of
//! three ways, each of which is an election:
//! - A *start*: the recorded primary takes a new epoch, as it must after a restart (S5).
//! - An *activation*: an operator makes another replica the primary.
//! - A *takeover*: a replica activates itself, because the primary is silent or has stepped down.
//!
//! [`QuorumClient`] does no I/O. The crate `outrigger-node` drives it: in `voter_client` for a
//! coordinator, and in `node_core` for the node of a group.

mod acceptor;
mod event;
mod failover_timing;
mod file;
mod invariants;
mod list;
mod membership;
mod message;
mod outcome;
mod position;
mod proposer;
mod quorum_client;
mod removals;
mod round;
mod text;
mod value;
mod voter;

pub use acceptor::Acceptor;
pub use event::{Action, Event, Input, QuorumOptions};
pub use file::VoterFile;
pub use list::{MAX_VOTERS, VoterChange, VoterId, VoterList};
pub use membership::{MemberKind, MemberStep, NodeIdentity, admit_member, remove_member};
pub use message::{PaxosReply, PaxosRequest, RejectReason, VoterReply, VoterRequest};
pub use outcome::{ProposerAction, ProposerIdentity};
pub use position::ReplicaPosition;
pub use proposer::PaxosProposer;
pub use quorum_client::QuorumClient;
pub use removals::NodeId;
pub use value::RegisterValue;
pub use voter::Voter;

//! What the group knows and decides about PostgreSQL's log, without I/O.
//!
//! A position is a plain `u64` here, which keeps it apart from the LSNs of the group's own log.

mod catch_up;
mod commit_wait;
mod coverage;
mod group_log;
mod guarantee;
mod history;
mod observations;
mod refusal;
mod retention;
mod scanner;
mod state;
mod switchover_request;
mod trimming;

pub(crate) use catch_up::CatchUp;
pub(crate) use commit_wait::{CommitWait, WaitCause};
pub(crate) use coverage::{Receiver, Uncovered};
pub(crate) use group_log::{Fence, Log, Server};
pub(crate) use guarantee::{CommitGuarantee, StandbyNames};
pub(crate) use history::{Branch, History, parse_position};
pub(crate) use observations::Observations;
pub(crate) use refusal::Refusal;
pub(crate) use retention::{LogLocation, Policy, Waiting, WhenFull};
pub(crate) use scanner::{Digest, Scanner, System, take};
pub(crate) use state::{Command, Mode, Order, Receipt, Revision, State, TakeOverCheck};
pub(crate) use switchover_request::{PrimaryTask, SwitchoverRequests, TaskHealth};
pub(crate) use trimming::Checkpoint;

//! What the group knows and decides about PostgreSQL's log, without I/O.
//!
//! A position is a plain `u64` here, which keeps it apart from the LSNs of the group's own log.

mod catch_up;
mod group_log;
mod history;
mod promise;
mod refusal;
mod retention;
mod scanner;
mod sightings;
mod state;
mod trimming;
mod vacancy;

pub(crate) use catch_up::CatchUp;
pub(crate) use group_log::{Fence, Log, Server};
pub(crate) use history::{Branch, History, parse_position};
pub(crate) use promise::{Promise, StandbyNames};
pub(crate) use refusal::Refusal;
pub(crate) use retention::{Policy, Reach};
pub(crate) use scanner::{Digest, Scanner, System, take};
pub(crate) use sightings::Sightings;
pub(crate) use state::{Command, Mode, Order, Receipt, Rehearsal, Revision, State};
pub(crate) use trimming::Checkpoint;
pub(crate) use vacancy::{Duty, Performance, Vacancies};

//! What a coordinator cannot prove about a replica, or has found to contradict its catalog.

use serde::{Deserialize, Serialize};

use crate::catalog::tables::Dbid;

/// A sign that a disk went back in time, or a case in which that would not be noticed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Caveat {
    /// What was found, for programs.
    pub kind: CaveatKind,
    pub dbid: Dbid,
    /// When it was found, in microseconds UTC.
    pub since_micros: u64,
    /// What was found.
    pub text: String,
}

/// The subject of a [`Caveat`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CaveatKind {
    /// Its shard began an epoch without it, and this coordinator has never heard it. Only the
    /// recorded durable floor vouches for the new primary (S6).
    NotCompared,
    /// Its log ends below its durable floor (S6).
    BelowFloor,
    /// It is in an epoch that has the number of the recorded one, and another nonce (S0).
    EpochConflict,
    /// It knows a coordinator or a configuration that this catalog lacks (S8).
    AheadOfCatalog,
    /// It has commits that its primary lacks. Only an administrator has it rebuilt.
    HasLostCommits,
}

//! What a coordinator cannot prove about a replica, or has found to contradict its catalog.

use serde::{Deserialize, Serialize};

use crate::catalog::tables::Dbid;

/// A sign that a disk went back in time, or a case in which that would not be noticed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConsistencyWarning {
    pub kind: ConsistencyWarningKind,
    /// The replica that it is about; `None` if the catalog has no row for it.
    pub dbid: Option<Dbid>,
    /// When it was found, in microseconds UTC.
    pub since_micros: u64,
    /// The message for administrators.
    pub text: String,
}

/// The subject of a [`ConsistencyWarning`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ConsistencyWarningKind {
    /// The shard began an epoch without the replica, which this coordinator has never heard. The
    /// new primary's log was therefore checked only against its recorded durable floor (S6).
    NotCompared,
    /// The replica's log ends below its durable floor (S6).
    BelowFloor,
    /// The replica's epoch has the number of the recorded one, but another nonce (S0).
    EpochConflict,
    /// The replica knows a coordinator or a configuration that this catalog lacks (S8).
    AheadOfCatalog,
    /// The replica has commits that its primary lacks, so it is rebuilt only on request.
    HasLostCommits,
}

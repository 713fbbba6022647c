//! The rows of the fault table that concern failover, and how often each happened in a run.
//! docs/failover.md has the table.
//!
//! `faults` and `operator` cause them, and the checker decides whether the cluster handles them
//! correctly.

use std::collections::BTreeMap;

/// The rows: their number and what is counted.
pub const FAULT_TABLE: [(u8, &str); 26] = [
    (42, "a replaced primary appends a write"),
    (43, "a promotion arrives after a later one was recorded"),
    (44, "two coordinators run at once, or one was replaced"),
    (45, "a promotion is refused because no replica verifiably has all commits"),
    (
        46,
        "a primary cannot remove a replica from the in-sync set, because no coordinator records it",
    ),
    (47, "a process is killed during a promotion"),
    (48, "the log of an old primary is truncated at the divergence point"),
    (49, "a crash during the truncation of a log"),
    (50, "a crash during the rebuild of a replica"),
    (51, "a crash while segments are created, renamed or removed"),
    (52, "a crash while a checkpoint or the control file is written"),
    (53, "a replica has a longer log than the next primary"),
    (54, "a coordinator lacks records, and its activation is refused or raises an alarm"),
    (55, "both replicas are down, and one returns"),
    (56, "two processes answer under one identity"),
    (57, "mirrors disconnect and reconnect under load"),
    (58, "a host is stopped normally and started again under load"),
    (59, "an invalid request is refused"),
    (60, "all hosts lose power at once"),
    (61, "an agent is put back from an image that lacks votes"),
    (62, "the list of voters changes"),
    (63, "a replica is put back from an image that lacks log"),
    (64, "one channel to a host is closed, and the others work"),
    (65, "the name of a host changes"),
    (66, "a host stays dead, and the others must commit"),
    (67, "the standby is restored from a disk snapshot and activated"),
];

/// The event counters of a run.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Counts {
    /// By row of the fault table.
    pub rows: BTreeMap<u8, u64>,
    /// By name, for events without a row.
    pub by_name: BTreeMap<&'static str, u64>,
    /// The number of simulated events.
    pub events: u64,
}

impl Counts {
    pub(super) fn count_row(&mut self, row: u8) {
        *self.rows.entry(row).or_default() += 1;
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.by_name.entry(what).or_default() += 1;
    }

    /// Returns how often a row happened.
    #[must_use]
    pub fn of_row(&self, row: u8) -> u64 {
        self.rows.get(&row).copied().unwrap_or(0)
    }

    /// Returns how often a named event happened.
    #[must_use]
    pub fn get(&self, what: &str) -> u64 {
        self.by_name.get(what).copied().unwrap_or(0)
    }

    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        for (row, seen) in &other.rows {
            *self.rows.entry(*row).or_default() += seen;
        }
        for (what, seen) in &other.by_name {
            *self.by_name.entry(what).or_default() += seen;
        }
        self.events += other.events;
    }
}

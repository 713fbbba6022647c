//! Linearizable reads: the other replicas confirm that this one is still primary (Raft's
//! ReadIndex).
//!
//! A deposed primary may not know that it is deposed, and then holds outdated rows. Its successor
//! has the promise of some member of every majority (S5). So the primary asks the members after a
//! read has arrived. If a majority answers in the current epoch, no later epoch had served when the
//! read arrived. Then everything that was committed by that time is here.
//!
//! Reads are numbered. A request carries the number of the last read that had arrived, and its
//! answer confirms no later one. Each replica has at most one request in flight; further reads
//! share the next one. No clock is involved.

use outrigger_net::ShardConfig;

use super::output::Output;
use super::peers::Peers;
use crate::rules::{Rule, Rules};

/// Numbers of the linearizable reads in one epoch.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct ReadIndex {
    received: u64,
    confirmed: u64,
}

impl ReadIndex {
    /// Returns the number of the last read for which the other replicas confirmed this primary.
    pub(super) const fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Records that this many reads have arrived.
    pub(super) fn on_reads(&mut self, count: u64) {
        self.received = self.received.max(count);
    }

    /// Sends due requests and counts the reads that a majority has confirmed.
    pub(super) fn poll(
        &mut self,
        config: &ShardConfig,
        rules: Rules,
        peers: &mut Peers,
        output: &mut Output<'_>,
    ) {
        if !rules.enforces(Rule::S1Read) {
            self.confirmed = self.received;
        }

        if self.received > self.confirmed {
            let confirmed = peers.confirmed_reads(config, self.received, output);
            self.confirmed = self.confirmed.max(confirmed);
        }
    }
}

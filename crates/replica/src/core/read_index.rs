//! Linearizable reads: the other replicas confirm that this one is still primary (Raft's
//! ReadIndex).
//!
//! A deposed primary may not know that it was deposed, and would then serve stale data. However, a
//! successor serves only after some member of every majority has promised to reject older
//! epochs (S5). So after a read arrives, the primary asks the members to confirm its epoch. If a
//! majority does, no successor was serving when the read arrived, and the primary has everything
//! that was committed by then.
//!
//! Confirmations are batched. Reads are numbered, and a request covers all reads that had arrived
//! when it was sent. At most one request per replica is in flight, and later reads share the next
//! request. No clock or lease is involved.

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

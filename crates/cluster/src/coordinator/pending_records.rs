//! The records that were appended to the catalog's log, and wait for its decision.
//!
//! Each record carries a ticket, which the catalog repeats in its outcome. The ticket leads back to
//! the purpose of the record, and to the request that waits for it.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::ShardConfig;
use outrigger_net::internals::rpc::Encoding;
use outrigger_wal::{InstanceId, ShardId};

use super::connections::Requester;
use super::event::{Action, Event};
use crate::catalog::{Change, Record, Ticket};

/// The purpose of a record in the catalog's log, and the request that waits for it.
#[derive(Debug)]
pub(super) enum PendingRecord {
    RecordClusterId,
    /// The durable floors that replicas have reported.
    Reports,
    Batch {
        id: u64,
    },
    PartitionMap {
        id: u64,
    },
    /// A promotion that the coordinator has decided itself.
    FailOver {
        shard: ShardId,
    },
    /// The shutdown of a cluster without mirrors.
    ShutDown,
    /// A change of configuration that an instance has asked for.
    Swap {
        requester: Requester,
        shard: ShardId,
        new: ShardConfig,
    },
    /// A promotion that an administrator has asked for.
    Promote {
        requester: Requester,
        shard: ShardId,
        to: InstanceId,
    },
}

/// The pending records of this epoch.
#[derive(Debug)]
pub(super) struct PendingRecords {
    records: BTreeMap<Ticket, PendingRecord>,
    last_ticket: u64,
    limit: usize,
}

impl PendingRecords {
    pub(super) const fn new(limit: usize) -> Self {
        Self { records: BTreeMap::new(), last_ticket: 0, limit }
    }

    /// Forgets the records of an earlier epoch. The ticket numbers continue.
    pub(super) fn clear(&mut self) {
        self.records.clear();
    }

    /// Appends a change to the catalog's log. Returns false if it cannot be encoded, or if too many
    /// records are pending.
    pub(super) fn append(
        &mut self,
        epoch: u64,
        utc_micros: u64,
        change: Change,
        pending: PendingRecord,
        out: &mut Vec<Action>,
    ) -> bool {
        // A quarter of the limit is reserved, so that batches cannot delay a failover.
        let room = match pending {
            PendingRecord::Batch { .. } | PendingRecord::Reports => {
                self.limit.saturating_mul(3) / 4
            }
            _ => self.limit,
        };
        if self.records.len() >= room.max(1) {
            return false;
        }

        self.last_ticket = self.last_ticket.saturating_add(1);
        let ticket = Ticket { epoch, number: self.last_ticket };
        match (Record { ticket, at: utc_micros, change }).encode() {
            Ok(record) => {
                self.records.insert(ticket, pending);
                out.push(Action::Append { ticket, record });
                true
            }
            Err(error) => {
                out.push(Action::Event(Event::Refused { text: error.to_string() }));
                false
            }
        }
    }

    /// Removes a record that was decided, or that could not be appended.
    pub(super) fn take(&mut self, ticket: Ticket) -> Option<PendingRecord> {
        self.records.remove(&ticket)
    }

    pub(super) fn has_failover(&self, shard: ShardId) -> bool {
        self.records.values().any(|record| match record {
            PendingRecord::FailOver { shard: pending_shard } => *pending_shard == shard,
            _ => false,
        })
    }

    pub(super) fn has_shutdown(&self) -> bool {
        self.records.values().any(|record| matches!(record, PendingRecord::ShutDown))
    }

    /// Lets a repeated compare-and-swap request wait for the record of the first one. Only the
    /// answer goes to the new connection. Returns false if there is no such record.
    pub(super) fn redirect_swap(
        &mut self,
        requester: Requester,
        shard: ShardId,
        config: &ShardConfig,
    ) -> bool {
        for record in self.records.values_mut() {
            if let PendingRecord::Swap { requester: waiting, shard: pending_shard, new } = record
                && *pending_shard == shard
                && *new == *config
            {
                *waiting = requester;
                return true;
            }
        }
        false
    }

    pub(super) fn count(&self, is_wanted: impl Fn(&PendingRecord) -> bool) -> usize {
        self.records.values().filter(|record| is_wanted(record)).count()
    }

    pub(super) fn check_invariants(&self, epoch: u64) {
        assert!(self.records.len() <= self.limit.max(1), "too many records are pending");

        let mut failovers = BTreeSet::new();
        for (ticket, record) in &self.records {
            assert_eq!(ticket.epoch, epoch, "a record of another epoch is pending");
            if let PendingRecord::FailOver { shard } = record {
                assert!(failovers.insert(shard), "two failovers of content {shard} are pending");
            }
        }
    }
}

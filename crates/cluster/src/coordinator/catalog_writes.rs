//! The way of a change through the catalog.
//!
//! 1. [`Coordinator::append`] turns it into a record with a ticket, and remembers its purpose as a
//!    [`PendingRecord`]. Changes that belong together go through [`super::change_batches`].
//! 2. The catalog's replica commits the record, and the catalog then applies or refuses it.
//! 3. [`Coordinator::take_outcomes`] finds the purpose by the ticket, and answers the requester.
//!
//! So no request is answered before the catalog has decided it.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::Denial;
use outrigger_wal::ShardId;

use super::change_batches::{BatchAnswer, BatchOrder};
use super::connections::Requester;
use super::event::{Action, Event};
use super::{Coordinator, PendingRecord};
use crate::catalog::tables::{Dbid, truncate_text};
use crate::catalog::{Change, Ticket};

/// The pause before a change of configuration is proposed again, if the catalog has not recorded it.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);

impl Coordinator {
    /// Appends a change to the catalog's log. Returns false if it cannot be written, or if too many
    /// changes are pending.
    pub(super) fn append(
        &mut self,
        change: Change,
        pending: PendingRecord,
        out: &mut Vec<Action>,
    ) -> bool {
        let Some(epoch) = self.catalog.epoch() else { return false };

        // S11: a catalog that lacks changes no longer knows which replicas have every commit.
        if self.is_outdated && matches!(change, Change::SwapConfig { .. }) {
            return false;
        }

        let utc_micros = self.utc_micros();
        self.records.append(epoch.number, utc_micros, change, pending, out)
    }

    /// Submits independent changes that nobody waits for. A refusal is not reported.
    pub(super) fn submit_changes(&mut self, changes: Vec<Change>, out: &mut Vec<Action>) {
        let id = self.batches.insert(BatchOrder::Concurrent, changes, None, String::new());
        self.advance_batch(id, out);
    }

    /// Submits independent changes. `requester` gets `text` as the answer when all are made.
    pub(super) fn submit_and_answer(
        &mut self,
        changes: Vec<Change>,
        requester: Requester,
        text: String,
        out: &mut Vec<Action>,
    ) {
        let id = self.batches.insert(BatchOrder::Concurrent, changes, Some(requester), text);
        self.advance_batch(id, out);
    }

    /// Adds an entry about an instance to the history, or with `None` about the whole cluster.
    pub(super) fn add_history(&mut self, dbid: Option<Dbid>, text: String, out: &mut Vec<Action>) {
        let text = truncate_text(text);
        self.submit_changes(vec![Change::Note { dbid, text }], out);
    }

    /// S6: records what the replicas have reported.
    pub(super) fn settle_reports(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return;
        }

        let reports = self.reports.take_due(self.now);
        if !reports.is_empty() {
            // If this fails, the next reports follow within a second.
            self.append(Change::RecordReports { reports }, PendingRecord::Reports, out);
        }
    }

    /// Appends the changes of a batch that need not wait. Answers its requester once it is
    /// complete.
    pub(super) fn advance_batch(&mut self, id: u64, out: &mut Vec<Action>) {
        while let Some(change) = self.batches.next_change(id) {
            if !self.append(change.clone(), PendingRecord::Batch { id }, out) {
                self.batches.put_back(id, change);
                break;
            }
        }

        let Some(BatchAnswer { requester, result }) = self.batches.take_answer(id) else { return };
        self.operation_batch_decided(id, result.as_ref().err());
        match (requester, result) {
            (Some(requester), Ok(answer)) => self.respond(requester, &answer, out),
            (Some(requester), Err(denial)) => self.deny(requester, denial, out),
            (None, _) => {}
        }
    }

    fn batch_change_decided(&mut self, id: u64, result: Result<(), Denial>, out: &mut Vec<Action>) {
        let connections = &self.connections;
        self.batches
            .change_decided(id, result, |requester| connections.peer(requester.link).is_some());
        self.advance_batch(id, out);
    }

    /// Handles a record that did not enter the catalog's log, and so will never be applied.
    pub(super) fn append_failed(&mut self, ticket: Ticket, text: &str, out: &mut Vec<Action>) {
        match self.records.take(ticket) {
            Some(PendingRecord::Promote { requester, .. }) => {
                let text = format!("the catalog cannot accept changes at the moment: {text}");
                self.deny(requester, text, out);
            }
            // The requester repeats a compare-and-swap itself.
            Some(PendingRecord::Swap { .. } | PendingRecord::Reports) | None => {}
            Some(PendingRecord::FailOver { shard }) => {
                self.primary_changes.back_off(shard, self.now.plus(RETRY_PAUSE));
            }
            Some(PendingRecord::ShutDown) => {
                self.primary_changes.back_off_all(self.now.plus(RETRY_PAUSE));
            }
            Some(PendingRecord::Batch { id }) => {
                self.batch_change_decided(id, Err(text.into()), out);
            }
            Some(PendingRecord::PartitionMap { id }) => {
                out.push(Action::PartitionMapDecided { id, result: Err(text.into()) });
            }
            Some(PendingRecord::RecordClusterId) => {
                // The creation of the cluster, or the next epoch, records the id instead.
                let text = format!("the cluster's id is not recorded yet: {text}");
                out.push(Action::Event(Event::Refused { text }));
            }
        }
    }

    /// Handles the decisions of the catalog, and answers the requesters.
    pub(super) fn take_outcomes(&mut self, out: &mut Vec<Action>) {
        for outcome in self.catalog.take_outcomes() {
            let result = outcome.result;
            let Some(pending) = self.records.take(outcome.ticket) else { continue };
            if result.is_ok() {
                self.note_recorded(outcome.shard, &pending, out);
            }

            match pending {
                PendingRecord::RecordClusterId
                | PendingRecord::Reports
                | PendingRecord::ShutDown => {}
                PendingRecord::Batch { id } => {
                    let result = result.map_err(|error| error.to_string().into());
                    self.batch_change_decided(id, result, out);
                }
                PendingRecord::PartitionMap { id } => {
                    let result = result.map_err(|error| error.to_string().into());
                    out.push(Action::PartitionMapDecided { id, result });
                }
                PendingRecord::FailOver { shard } => self.failover_decided(shard, &result),
                PendingRecord::Swap { requester, shard, .. } => {
                    self.send_swap_result(requester, shard, result.is_ok(), out);
                }
                PendingRecord::Promote { requester, shard, to } => {
                    self.promotion_decided(requester, shard, to, result, out);
                }
            }
        }
    }

    /// Reports a recorded configuration.
    fn note_recorded(
        &mut self,
        shard: Option<ShardId>,
        pending: &PendingRecord,
        out: &mut Vec<Action>,
    ) {
        let Some(shard) = shard else { return };
        let Some(config) = self.catalog.config(shard) else { return };

        if matches!(pending, PendingRecord::Promote { .. } | PendingRecord::FailOver { .. }) {
            self.counters.promotions = self.counters.promotions.saturating_add(1);
        }

        self.note_uncompared(shard, &config, out);
        let ShardConfig { version, epoch, primary, .. } = config;
        out.push(Action::Event(Event::ConfigRecorded { shard, version, epoch, primary }));
    }
}

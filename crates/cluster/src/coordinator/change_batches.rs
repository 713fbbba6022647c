//! Batches of catalog changes that belong together.
//!
//! The changes are appended in order. Many may be in flight at once, or only one if a later change
//! must not be made without an earlier one. A change of the run state or of an operation waits for
//! all others. The requester gets one answer: when all changes are decided, or when one was
//! refused. Changes after a refused one are not appended.
//!
//! A batch with a requester begins with an empty record, which tests whether the catalog can
//! commit. If the requester has given up before that record is applied, the batch is dropped,
//! because a command that has reported a failure must not take effect later.

use std::collections::{BTreeMap, VecDeque};

use outrigger_replica::internals::Denial;

use super::connections::Requester;
use super::pending_records::{PendingRecord, PendingRecords};
use crate::admin::Answer;
use crate::catalog::Change;

#[derive(Debug)]
struct ChangeBatch {
    queued: VecDeque<Change>,
    /// Changes that were appended, but not decided yet.
    in_flight: usize,
    requester: Option<Requester>,
    /// The answer to the requester after success.
    answer: Answer,
    failure: Option<Denial>,
    order: BatchOrder,
    /// Whether the empty first record has been decided, or is not needed.
    is_confirmed: bool,
}

/// How many changes of a batch may be in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BatchOrder {
    /// As many as allowed: the changes are independent.
    Concurrent,
    /// One: later changes must not be made if an earlier one is refused.
    Sequential,
}

/// The answer to the requester of a batch.
pub(super) struct BatchAnswer {
    pub(super) requester: Option<Requester>,
    pub(super) result: Result<Answer, Denial>,
}

impl ChangeBatch {
    /// Returns whether the next change must wait for those in flight.
    fn must_wait(&self) -> bool {
        let must_go_alone =
            matches!(self.queued.front(), Some(Change::SetRunState(_) | Change::PutOperations(_)));
        self.in_flight > 0
            && (must_go_alone || !self.is_confirmed || self.order == BatchOrder::Sequential)
    }

    fn is_over(&self) -> bool {
        self.in_flight == 0 && (self.queued.is_empty() || self.failure.is_some())
    }
}

/// The batches that are not complete.
#[derive(Debug, Default)]
pub(super) struct ChangeBatches {
    batches: BTreeMap<u64, ChangeBatch>,
    last_id: u64,
    /// The batch that creates the cluster.
    creation: Option<u64>,
}

impl ChangeBatches {
    /// Forgets the batches of an earlier epoch. Their numbers are not used again.
    pub(super) fn clear(&mut self) {
        self.batches.clear();
        self.creation = None;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.batches.contains_key(&id)
    }

    /// Adds a batch, and returns its number. `requester` gets `answer` when all changes are
    /// made.
    pub(super) fn insert(
        &mut self,
        order: BatchOrder,
        changes: Vec<Change>,
        requester: Option<Requester>,
        answer: impl Into<Answer>,
    ) -> u64 {
        let batch = ChangeBatch {
            is_confirmed: requester.is_none() || changes.is_empty(),
            queued: changes.into(),
            in_flight: 0,
            requester,
            answer: answer.into(),
            failure: None,
            order,
        };

        self.last_id = self.last_id.wrapping_add(1);
        self.batches.insert(self.last_id, batch);
        self.last_id
    }

    /// Marks the last batch as the one that creates the cluster.
    pub(super) const fn mark_creation(&mut self) {
        self.creation = Some(self.last_id);
    }

    /// Returns whether the batch that creates the cluster is not complete.
    pub(super) fn is_creating(&self) -> bool {
        self.creation.is_some_and(|id| self.batches.contains_key(&id))
    }

    /// Returns the next change to append, unless it must wait. It counts as in flight.
    pub(super) fn next_change(&mut self, id: u64) -> Option<Change> {
        let batch = self.batches.get_mut(&id)?;
        if batch.failure.is_some() || batch.must_wait() {
            return None;
        }

        let change = if batch.is_confirmed {
            batch.queued.pop_front()?
        } else {
            Change::RecordReports { reports: Vec::new() }
        };
        batch.in_flight = batch.in_flight.saturating_add(1);
        Some(change)
    }

    /// Takes back a change that was not appended.
    pub(super) fn put_back(&mut self, id: u64, change: Change) {
        let Some(batch) = self.batches.get_mut(&id) else { return };
        batch.in_flight = batch.in_flight.saturating_sub(1);
        if batch.in_flight > 0 {
            // The change is appended again when one of those in flight is decided.
            batch.queued.push_front(change);
        } else {
            batch.failure =
                Some("the catalog cannot accept changes at the moment; try again".into());
        }
    }

    /// Records that a change was decided, or could not be appended. `waits` tells whether a
    /// requester still waits for its answer.
    pub(super) fn change_decided(
        &mut self,
        id: u64,
        result: Result<(), Denial>,
        waits: impl FnOnce(Requester) -> bool,
    ) {
        let Some(batch) = self.batches.get_mut(&id) else { return };
        batch.in_flight = batch.in_flight.saturating_sub(1);

        if !batch.is_confirmed && batch.requester.is_some_and(|requester| !waits(requester)) {
            batch.failure = Some("the command stopped waiting for an answer".into());
        }
        batch.is_confirmed = true;

        if let Err(reason) = result {
            batch.failure.get_or_insert(reason);
        }
    }

    /// Removes a batch if it is complete, and returns its answer.
    pub(super) fn take_answer(&mut self, id: u64) -> Option<BatchAnswer> {
        if !self.batches.get(&id)?.is_over() {
            return None;
        }

        let ChangeBatch { requester, answer, failure, .. } = self.batches.remove(&id)?;
        let result = match failure {
            None => Ok(answer),
            Some(denial) => Err(format!("not all changes were recorded: {}", denial.text).into()),
        };
        Some(BatchAnswer { requester, result })
    }

    pub(super) fn check_invariants(&self, records: &PendingRecords) {
        for (batch_id, batch) in &self.batches {
            let pending = records
                .count(|record| matches!(record, PendingRecord::Batch { id } if id == batch_id));
            assert_eq!(batch.in_flight, pending, "batch {batch_id} has miscounted its records");
            assert!(pending > 0, "batch {batch_id} has no record whose decision would advance it");

            if batch.order == BatchOrder::Sequential || !batch.is_confirmed {
                assert_eq!(pending, 1, "batch {batch_id} did not wait for its previous change");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use outrigger_replica::internals::LinkId;

    use super::*;

    fn batch(order: BatchOrder) -> (ChangeBatches, u64) {
        let change = |value| Change::Set { key: "switchover_timeout".to_owned(), value };
        let requester = Requester { link: LinkId(1), op: 7 };
        let mut batches = ChangeBatches::default();
        let changes = vec![change(1), change(2)];
        let id = batches.insert(order, changes, Some(requester), "done".to_owned());
        let first = batches.next_change(id);
        assert_eq!(first, Some(Change::RecordReports { reports: Vec::new() }));
        assert_eq!(batches.next_change(id), None);
        (batches, id)
    }

    #[test]
    fn the_requester_is_answered_after_the_last_decision() {
        let (mut batches, id) = batch(BatchOrder::Concurrent);
        batches.change_decided(id, Ok(()), |_| true);
        assert!(batches.next_change(id).is_some());
        assert!(batches.next_change(id).is_some());

        batches.change_decided(id, Ok(()), |_| true);
        assert!(batches.take_answer(id).is_none());
        batches.change_decided(id, Ok(()), |_| true);

        let answer = batches.take_answer(id).map(|answer| answer.result);
        assert_eq!(answer, Some(Ok("done".to_owned().into())));
        assert!(batches.is_empty());
    }

    #[test]
    fn a_sequential_batch_ends_at_the_first_refusal() {
        let (mut batches, id) = batch(BatchOrder::Sequential);
        batches.change_decided(id, Ok(()), |_| true);
        assert!(batches.next_change(id).is_some());
        assert!(batches.next_change(id).is_none());
        batches.change_decided(id, Err("taken".into()), |_| true);
        assert!(batches.next_change(id).is_none());
        assert!(batches.take_answer(id).is_some_and(|answer| answer.result.is_err()));
    }

    #[test]
    fn a_command_that_has_ended_takes_no_effect_later() {
        let (mut batches, id) = batch(BatchOrder::Concurrent);
        batches.change_decided(id, Ok(()), |_| false);
        assert_eq!(batches.next_change(id), None);
        assert!(batches.take_answer(id).is_some_and(|answer| answer.result.is_err()));
    }
}

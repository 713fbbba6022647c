//! The consequences of a comparison that has found a mirror to differ from its primary.
//!
//! Two replicas have no majority, so the primary's state counts: it is the one that clients have
//! seen. The mirror stays in the in-sync set, because its log is sound and is the second copy of
//! every commit. But it is not promoted, and clients are not sent to it.
//!
//! The catalog [records](crate::catalog::state_mismatch) the mismatch. The record is withdrawn when
//! a later comparison finds equal states, or when a recovery has rebuilt the mirror.
//!
//! An accepted data loss or a forced recovery can still make such a mirror the primary. Its state
//! counts from then on, so the record moves to the other replicas.

use std::collections::BTreeMap;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::Denial;
use outrigger_wal::{InstanceId, Lsn, Micros};

use super::Coordinator;
use super::catalog_writes::RETRY_PAUSE;
use super::change_batches::BatchOrder;
use super::event::Action;
use crate::catalog::tables::Instance;
use crate::catalog::{CatalogState, Change, state_mismatch};

/// The findings that the catalog has yet to record.
#[derive(Debug, Default)]
pub(super) struct StateMismatches {
    /// By mirror: the LSN at which it differs, or `None` if it is equal.
    unrecorded: BTreeMap<InstanceId, Option<Lsn>>,
    /// The batch of the last proposal, and the earliest time of the next.
    proposal: Option<(u64, Micros)>,
}

impl StateMismatches {
    pub(super) fn set(&mut self, mirror: InstanceId, at: Option<Lsn>) {
        self.unrecorded.insert(mirror, at);
    }

    pub(super) fn is_unrecorded(&self, mirror: InstanceId) -> bool {
        self.unrecorded.contains_key(&mirror)
    }
}

impl Coordinator {
    /// Returns whether a replica is known to have another state than its primary. A mismatch counts
    /// from the moment at which it is found, and until its withdrawal is recorded.
    pub(super) fn differs(&self, config: &ShardConfig, instance: InstanceId) -> bool {
        let has_mismatch = |replica| {
            matches!(self.mismatches.unrecorded.get(&replica), Some(Some(_)))
                || self.catalog.read(|it| state_mismatch::recorded(&it.settings, replica).is_some())
        };
        instance != config.primary && (has_mismatch(instance) || has_mismatch(config.primary))
    }

    pub(super) fn row_differs(&self, row: &Instance) -> bool {
        self.catalog.config(row.shard).is_some_and(|config| self.differs(&config, row.instance))
    }

    /// Refuses to make a mirror that differs the primary.
    pub(super) fn check_same_state(&self, mirror: &Instance) -> Result<(), Denial> {
        if self.row_differs(mirror) {
            let name = self.catalog.name_of(mirror.instance);
            let text = format!(
                "the state of {name} differs from that of its primary; run `outrigger recover` first"
            );
            return Err(text.into());
        }
        Ok(())
    }

    /// Proposes what the catalog has yet to record. Returns when that is next needed.
    pub(super) fn settle_mismatches(&mut self, out: &mut Vec<Action>) -> Option<Micros> {
        self.catalog.epoch()?;

        // ORDER: only the catalog's decision shows whether a finding still has to be proposed.
        let last = self.mismatches.proposal;
        if last.is_some_and(|(batch, _)| self.batches.contains(batch)) {
            return None;
        }

        let changes = self.catalog.shared().read(|state| self.mismatch_changes(state));
        if changes.is_empty() {
            return None;
        }
        if let Some((_, retry_at)) = last
            && self.now < retry_at
        {
            return Some(retry_at);
        }

        let batch = self.batches.insert(BatchOrder::Sequential, changes, None, String::new());
        let retry_at = self.now.plus(RETRY_PAUSE);
        self.mismatches.proposal = Some((batch, retry_at));
        self.advance_batch(batch, out);
        Some(retry_at)
    }

    /// Returns changes that must be applied in sequence.
    fn mismatch_changes(&mut self, state: &CatalogState) -> Vec<Change> {
        let recorded = |instance| state_mismatch::recorded(&state.settings, instance);
        let unrecorded = &mut self.mismatches.unrecorded;
        unrecorded.retain(|mirror, at| at.is_some() != recorded(*mirror).is_some());

        let mut changes = Vec::new();
        for (&mirror, &at) in &*unrecorded {
            changes.extend(record_with_history(state, mirror, at));
        }

        for config in state.shards.values().filter_map(|entry| entry.register.config()) {
            let Some(at) = recorded(config.primary) else { continue };

            // ORDER: the others are recorded first, so that the mismatch is never forgotten.
            for replica in config.replicas.iter().filter(|it| recorded(it.instance).is_none()) {
                changes.extend(record_with_history(state, replica.instance, Some(at)));
            }
            changes.push(state_mismatch::record(config.primary, None));
        }
        changes
    }
}

fn record_with_history(state: &CatalogState, mirror: InstanceId, at: Option<Lsn>) -> [Change; 2] {
    let text = match at {
        Some(at) => format!(
            "its state differs from that of its primary at LSN {at}, so it is not promoted until \
             `outrigger recover` has rebuilt it"
        ),
        None => "its state equals that of its primary again".to_owned(),
    };
    let dbid = state.row_of(mirror).map(|(dbid, _)| dbid);
    [state_mismatch::record(mirror, at), Change::Note { dbid, text }]
}

//! S8: whether the catalog is known to have the newest configuration of each shard.
//!
//! After a forced activation of a standby the catalog may lack changes. It certainly does if an
//! instance has followed a newer coordinator, as after voters were restored from a disk snapshot.
//!
//! A shard is verified when every replica of it has reported to this coordinator, or when an
//! administrator has accepted the loss of what the others have (S10). The catalog is verified when
//! all shards are.

use std::time::Duration;

use outrigger_replica::Rule;
use outrigger_wal::{Micros, ShardId};

use super::PendingRecord;
use super::replica_reports::ReplicaReports;
use super::served_catalog::ServedCatalog;
use crate::catalog::state::{UNVERIFIED_EPOCH, VERIFIED_EPOCH};
use crate::catalog::{CatalogState, Change};
use crate::config::settings;

/// The pause before a record is proposed again after the catalog accepted no change.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The progress of the verification.
#[derive(Debug)]
pub(super) struct Verification {
    is_unverified: bool,
    /// Whether an instance knows a newer catalog, and this is not recorded yet.
    is_contradicted: bool,
    /// The earliest time of the next record; `None` while one is pending.
    record_at: Option<Micros>,
}

/// A record about the verification, and its text for the history.
pub(super) struct VerificationRecord {
    pub(super) change: Change,
    pub(super) pending: PendingRecord,
    pub(super) text: &'static str,
}

impl Verification {
    pub(super) const fn new() -> Self {
        Self { is_unverified: false, is_contradicted: false, record_at: Some(Micros(0)) }
    }

    /// Forgets the pending record of an earlier epoch.
    pub(super) const fn restart(&mut self) {
        self.is_contradicted = false;
        self.record_at = Some(Micros(0));
    }

    /// Notes that an instance knows a newer catalog than this one. From now on each shard needs the
    /// reports of all its replicas.
    pub(super) const fn contradict(&mut self) {
        self.is_unverified = true;
        self.is_contradicted = true;
    }

    /// Checks whether the catalog is verified. Returns what must be recorded about it now.
    pub(super) fn advance(
        &mut self,
        catalog: &ServedCatalog,
        reports: &ReplicaReports,
        now: Micros,
    ) -> Option<VerificationRecord> {
        let forced = unrecorded_forced_epoch(catalog);
        let mark = catalog.read(CatalogState::unverified_epoch);

        // Without a record, as when this epoch was verified before, the process remembers it.
        self.is_contradicted &= mark.is_none();
        self.is_unverified = forced != Some(None) || mark.is_some() || self.is_contradicted;

        if !self.is_unverified || self.record_at.is_none_or(|at| now < at) {
            return None;
        }

        let record = if let Some(Some(value)) = forced {
            VerificationRecord {
                change: Change::Set { key: UNVERIFIED_EPOCH.to_owned(), value },
                pending: PendingRecord::MarkUnverified,
                text: "a standby was activated by force; a content fails over only after every \
                       replica of it has reported",
            }
        } else if self.is_contradicted {
            let value = catalog.epoch()?.number;
            if catalog.read(|state| settings::mark(state, VERIFIED_EPOCH)) >= value {
                return None;
            }

            VerificationRecord {
                change: Change::Set { key: UNVERIFIED_EPOCH.to_owned(), value },
                pending: PendingRecord::MarkUnverified,
                text: "an instance knows a newer catalog than this coordinator; a content changes \
                       only after every replica of it has reported",
            }
        } else {
            let value = mark?;
            let shards: Vec<ShardId> = catalog.read(|state| state.shards.keys().copied().collect());
            if !shards.iter().all(|shard| has_complete_reports(*shard, catalog, reports)) {
                return None;
            }

            VerificationRecord {
                change: Change::Set { key: VERIFIED_EPOCH.to_owned(), value },
                pending: PendingRecord::MarkVerified,
                text: "every replica of every content has reported; the catalog is verified",
            }
        };
        self.record_at = None;
        Some(record)
    }

    pub(super) const fn awaits_record(&self) -> bool {
        self.record_at.is_none()
    }

    /// Allows the next record at once, because the catalog has decided on the last one.
    pub(super) fn record_decided(&mut self, now: Micros) {
        self.record_at = Some(now);
    }

    /// Delays the next record, because the last one could not be appended.
    pub(super) fn back_off(&mut self, now: Micros) {
        self.record_at = Some(now.plus(RETRY_PAUSE));
    }

    pub(super) fn is_verified(
        &self,
        shard: ShardId,
        catalog: &ServedCatalog,
        reports: &ReplicaReports,
    ) -> bool {
        !self.is_unverified
            || !catalog.rules().enforces(Rule::S8Proof)
            || has_complete_reports(shard, catalog, reports)
    }

    /// Returns whether a change must wait until its shard is verified.
    ///
    /// A lost configuration may have the same version as the new one. Replicas that know the lost
    /// one could then not be told apart from the others. A change that accepts data loss does not
    /// wait (S10).
    pub(super) fn must_wait(
        &self,
        change: &Change,
        catalog: &ServedCatalog,
        reports: &ReplicaReports,
    ) -> bool {
        let Change::SwapConfig { shard, new, .. } = change else { return false };
        let loses =
            catalog.config(*shard).is_some_and(|config| config.accepted_loss != new.accepted_loss);
        !loses && !self.is_verified(*shard, catalog, reports)
    }

    /// Returns when the next record must be proposed.
    pub(super) fn deadline(&self, now: Micros) -> Option<Micros> {
        self.record_at.filter(|at| *at > now)
    }
}

/// Returns the epoch that began with a forced activation, if the catalog has not recorded it yet.
/// The outer `None` means that this is not known yet.
fn unrecorded_forced_epoch(catalog: &ServedCatalog) -> Option<Option<u64>> {
    // Without voters there is no standby, and so no forced activation.
    if catalog.own_config().is_none() && catalog.voters().is_empty() {
        return Some(None);
    }

    let own = catalog.own_config()?;
    // A living coordinator that is forced hears of its new epoch while it still serves in the old
    // one, whose reports prove nothing about the time since.
    if catalog.epoch().is_some_and(|serving| own.epoch.number != serving.number) {
        return None;
    }

    let noted = catalog.read(|state| settings::mark(state, UNVERIFIED_EPOCH));
    Some(own.accepted_loss.map(|loss| loss.epoch).filter(|forced| *forced > noted))
}

/// Returns whether every replica has reported, or an administrator has accepted the loss of what
/// the others have (S10).
fn has_complete_reports(shard: ShardId, catalog: &ServedCatalog, reports: &ReplicaReports) -> bool {
    // An accepted loss counts only for the recorded unverified epoch, not for a newer one.
    let settled = unrecorded_forced_epoch(catalog) == Some(None)
        && catalog.read(|state| state.is_loss_accepted(shard));
    let config = catalog.config(shard);
    settled || config.is_some_and(|config| reports.missing_followers(shard, &config).is_empty())
}

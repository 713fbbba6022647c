//! Base backup grants: decides whether another replica may copy the primary's state, and retains
//! the log that it will need.
//!
//! A replica may be rebuilt while it is still a member, because a recorded set that never drops
//! failed members has no other way to restore it. Its earlier acknowledgements may still count
//! towards commits, so the backup includes everything that it has acknowledged.
//!
//! The log that is retained for a rebuild or a repair is limited in size. [`crate::rebuild`]
//! transfers the state.

use std::collections::BTreeMap;

use outrigger_net::ConfigVersion;
use outrigger_wal::{Epoch, EpochEntry, InstanceId, Lsn};

use super::ReplicaCore;
use super::peers::Peer;
use crate::rules::Rule;

/// Log is retained from here on if nobody needs any: every other position is lower.
const NOTHING_RETAINED: Lsn = Lsn(u64::MAX);

/// Reason why a base backup is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupRefused {
    /// Only a serving primary knows which replicas are members.
    #[error("the source does not serve as primary; use the acting primary")]
    NotServing,
    /// Source and target are the same instance.
    #[error("an instance cannot be rebuilt from itself")]
    SameInstance,
    /// The replica is the mirror of a pair that will go on without it, or is just joining.
    #[error(
        "cannot rebuild an in-sync replica; stop it and retry once it has left the in-sync set"
    )]
    InSync,
    /// The replica is still running.
    #[error("the replica is still connected to its primary; stop it before the rebuild")]
    Connected,
}

/// Permission to take a base backup, with the state of the source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupGrant {
    /// The primary of the shard, as the source knows it.
    pub primary: InstanceId,
    /// The epoch in which the primary serves.
    pub epoch: Epoch,
    /// The configuration version of the source.
    pub version: ConfigVersion,
    /// Epoch of the coordinator that recorded this version.
    pub coordinator_epoch: u64,
    /// Commit LSN of the source.
    pub commit: Lsn,
    /// End of the log that belongs to the backup. It includes the epoch's first block and what the
    /// replica has acknowledged, so it may lie after `commit`.
    pub log_end: Lsn,
    /// The LSN from which the source keeps the log for its readers. The backup includes that log,
    /// or replacing every disk in turn would lose it.
    pub readers_need: Lsn,
    /// Epochs of the source's log, oldest first.
    pub epochs: Vec<EpochEntry>,
}

/// Reason to retain log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum RetainReason {
    /// The rebuild of this replica. The log is released once the replica has joined, however it got
    /// there.
    Rebuild(InstanceId),
    /// The repair of corrupt log.
    Repair,
    /// The archive. Its replication slot has the limits of a mirror's for bytes and free space.
    Archive,
}

/// Start of the retained log for each reason.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct RetentionHolds(BTreeMap<RetainReason, Lsn>);

impl RetentionHolds {
    pub(super) fn set(&mut self, reason: RetainReason, from: Option<Lsn>, start: Lsn) {
        match from {
            // `Lsn::ZERO` stands for the whole log. Without this bound it would count as too far
            // behind the end.
            Some(from) => self.0.insert(reason, from.max(start)),
            None => self.0.remove(&reason),
        };
    }

    /// Returns the LSN from which log is retained. Holds more than `max_bytes` before `end` are
    /// ignored.
    pub(super) fn retain_from(&self, end: Lsn, max_bytes: u64) -> Lsn {
        let oldest = Lsn(end.0.saturating_sub(max_bytes));
        let holds = self.0.values().copied().filter(|from| *from >= oldest);
        holds.min().unwrap_or(NOTHING_RETAINED)
    }

    /// Returns whether log is retained for a rebuild of this replica. Then
    /// `max_backup_retain_bytes` limits it.
    pub(super) fn has_rebuild(&self, replica: InstanceId) -> bool {
        self.0.contains_key(&RetainReason::Rebuild(replica))
    }

    /// Releases the log for a replica that has caught up.
    pub(super) fn release_rebuild(&mut self, replica: InstanceId) {
        self.0.remove(&RetainReason::Rebuild(replica));
    }
}

impl ReplicaCore {
    /// Grants `to` a base backup of this primary.
    ///
    /// # Errors
    /// [`BackupRefused`] if this replica does not serve, or if `to` is still in use.
    pub fn grant_backup(&self, to: InstanceId) -> Result<BackupGrant, BackupRefused> {
        let primary = self.phase.primary().ok_or(BackupRefused::NotServing)?;
        let config = self.config().ok_or(BackupRefused::NotServing)?;

        let epoch = primary.epoch;
        let peers = &primary.peers;
        let peer = peers.get(to);
        let counted = peer.filter(|_| self.rules.enforces(Rule::S6Backup));
        let acknowledged = counted.map_or(Lsn::ZERO, Peer::observed_durable);
        let durable = self.log.durable();
        let is_serving = self.serving_epoch().is_some();
        let log_end = if is_serving { self.commit.max(acknowledged) } else { durable };

        // The epoch's first commit may have to wait for the very replica that asks.
        let may_need_it = !config.shrinks_on_failure()
            && self.control_writer.is_persisted(primary.generation)
            && !self.phase.has_stepped_down();
        let is_durable = durable >= primary.first_block_end.max(acknowledged);
        if !(is_serving || may_need_it) || !is_durable {
            return Err(BackupRefused::NotServing);
        }

        if to == self.instance() {
            return Err(BackupRefused::SameInstance);
        }

        let is_joining = peers.counts(config, to) && !config.is_member(to);
        if is_joining || !config.may_rebuild(to) {
            return Err(BackupRefused::InSync);
        }
        if peer.and_then(Peer::connection).is_some() {
            return Err(BackupRefused::Connected);
        }

        Ok(BackupGrant {
            primary: self.instance(),
            epoch,
            version: config.version,
            coordinator_epoch: self.control.coordinator_epoch,
            commit: self.commit,
            log_end,
            readers_need: self.readers_need(),
            epochs: self.log.epochs().to_vec(),
        })
    }

    /// Retains the log from `from` on, or releases it for `None`. Returns the start of the log,
    /// from which on it is retained at most.
    pub fn retain_log(&mut self, reason: RetainReason, from: Option<Lsn>) -> Lsn {
        let start = self.log.start();
        self.slots.set_hold(reason, from, start);
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_on_the_whole_log_begins_at_its_start() {
        let mut holds = RetentionHolds::default();
        holds.set(RetainReason::Repair, Some(Lsn::ZERO), Lsn(95));
        assert_eq!(holds.retain_from(Lsn(100), 10), Lsn(95));
        holds.set(RetainReason::Repair, None, Lsn(95));
        assert_eq!(holds.retain_from(Lsn(100), 10), NOTHING_RETAINED);
    }

    #[test]
    fn log_is_retained_for_the_slowest_hold_within_the_limit() {
        let mut holds = RetentionHolds::default();
        assert_eq!(holds.retain_from(Lsn(100), 10), NOTHING_RETAINED);
        holds.0.insert(RetainReason::Rebuild(InstanceId(1)), Lsn(70));
        holds.0.insert(RetainReason::Repair, Lsn(80));
        assert_eq!(holds.retain_from(Lsn(100), 1000), Lsn(70));
        assert_eq!(holds.retain_from(Lsn(100), 30), Lsn(70));
        assert_eq!(
            holds.retain_from(Lsn(100), 29),
            Lsn(80),
            "a hold that is too far behind is ignored"
        );
        assert_eq!(holds.retain_from(Lsn(100), 10), NOTHING_RETAINED);

        holds.release_rebuild(InstanceId(1));
        assert_eq!(
            holds.retain_from(Lsn(100), 1000),
            Lsn(80),
            "a replica in sync needs no older log"
        );
    }
}

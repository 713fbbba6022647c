//! Durable floor: the LSN up to which this replica is known to have held the log durably (S6).
//!
//! The durable floor never exceeds what is durable here. It is persisted and reported at regular
//! intervals. A replica whose log ends below it has lost data, for example in a rollback of its
//! disk.

use outrigger_net::ShardConfig;
use outrigger_wal::{DurableMark, Epoch, EpochEntry, InstanceId, Lsn};

use super::ReplicaCore;
use super::event::Action;
use super::phase::Phase;
use crate::control::ControlFile;

/// The epoch that the log's history belongs to, and the last truncation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct LogHistory {
    epoch: Epoch,
    /// Number of the last epoch for which the log was truncated, or 0.
    truncated_for: u64,
}

impl LogHistory {
    /// Returns the history of a recovered log with these epochs.
    ///
    /// S6: after a truncation, the log's history belongs to the epoch that required it, and the
    /// configuration store must learn that. This also holds if recovery finished the truncation, or
    /// if its first report was lost.
    pub(super) fn recovered(control: &ControlFile, epochs: &[EpochEntry]) -> Self {
        let last = epochs.last().map_or(Epoch::NONE, |entry| entry.epoch);
        let followed =
            if control.truncation.is_some() || control.durable.epoch == control.epoch.number {
                control.epoch
            } else {
                // The replica has promised a later epoch since, so only the number is left.
                Epoch { number: control.durable.epoch, nonce: 0 }
            };

        if followed.number > last.number {
            Self::truncated(followed)
        } else {
            Self { epoch: last, truncated_for: 0 }
        }
    }

    /// Returns the history of a log that was truncated for this epoch.
    pub(super) const fn truncated(epoch: Epoch) -> Self {
        Self { epoch, truncated_for: epoch.number }
    }

    pub(super) const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns what is durable here, as a mark for the configuration store.
    pub(super) const fn durable_mark(&self, durable: Lsn) -> DurableMark {
        DurableMark { epoch: self.epoch.number, lsn: durable }
    }

    /// Returns whether the log was truncated for this epoch since it was opened.
    pub(super) const fn is_truncated_for(&self, epoch: Epoch) -> bool {
        self.truncated_for == epoch.number
    }
}

/// Returns the recorded durable floor of a replica if its log ends below it. `end` has the last
/// epoch that the log has followed.
///
/// A mark from before that epoch proves nothing, because it may include records that were never
/// committed and were truncated since. Nor does a mark beyond an accepted loss (S10).
pub(crate) fn is_below_floor(
    config: &ShardConfig,
    instance: InstanceId,
    end: DurableMark,
) -> Option<Lsn> {
    let mark = config.replica(instance)?.durable;
    let accepted_end = config.accepted_loss_end(instance, mark.epoch);
    let floor = accepted_end.map_or(mark.lsn, |accepted| accepted.min(mark.lsn));
    (end.epoch <= mark.epoch && end.lsn < floor).then_some(floor)
}

impl ReplicaCore {
    /// Persists that this replica may lack records that it has acknowledged.
    ///
    /// The blocks that it gets again name commits that its disk does not hold, so they are no
    /// evidence for recovery either (L5).
    pub(super) fn mark_lost(&mut self) {
        self.control.is_lost = true;
        self.control.has_joined = false;
        self.control_writer.persist();
    }

    /// Persists and reports the durable LSN at regular intervals.
    pub(super) fn poll_report(&mut self, out: &mut Vec<Action>) {
        if self.now.since(self.reported_at) < self.options.report_interval {
            return;
        }

        if self.control.durable.lsn != self.log.durable() || self.control.commit.lsn != self.commit
        {
            self.control_writer.persist();
        }

        self.report(None, out);
        if matches!(self.phase, Phase::Mirror(_)) {
            // A pushed configuration may have been lost.
            out.push(Action::ReadConfig);
        }
    }

    pub(super) fn report(&mut self, truncated_at: Option<Lsn>, out: &mut Vec<Action>) {
        self.reported_at = self.now;
        let durable = self.log.durable();
        let last = self.log.epochs().iter().rfind(|entry| entry.start < durable);
        out.push(Action::Report {
            epoch: self.history.epoch(),
            log_epoch: last.map_or(0, |entry| entry.epoch.number),
            durable,
            commit: self.commit,
            applied: self.apply_queue.applied(),
            truncated_at,
            coordinator_epoch: self.control_writer.coordinator_epoch(),
        });
    }

    /// Records that the log's history belongs to this epoch, and reports it at once. A coordinator
    /// that switches several shards over, one after the other, waits for the report.
    pub(super) fn set_history_epoch(&mut self, epoch: Epoch, out: &mut Vec<Action>) {
        if self.history.epoch != epoch {
            self.history.epoch = epoch;
            self.failed_elections = 0;
            self.report(None, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind};

    use super::*;

    const ME: InstanceId = InstanceId(1);

    const fn epoch(number: u64) -> Epoch {
        Epoch { number, nonce: 7 }
    }

    fn config(durable: DurableMark) -> ShardConfig {
        let me = ReplicaInfo {
            instance: ME,
            addresses: Vec::new(),
            is_member: true,
            excluded: false,
            kind: ReplicaKind::Full,
            durable,
            command_version: 0,
        };

        ShardConfig {
            version: ConfigVersion(1),
            epoch: epoch(3),
            primary: ME,
            replicas: vec![me],
            min_in_sync: MinInSync::One,
            recheck_epoch: 0,
            accepted_loss: None,
            commit: DurableMark::NONE,
        }
    }

    #[test]
    fn a_mark_from_before_the_last_followed_epoch_proves_no_loss() {
        let end = DurableMark { epoch: 3, lsn: Lsn(500) };
        let floor = |mark| is_below_floor(&config(mark), ME, end);
        assert_eq!(floor(DurableMark { epoch: 1, lsn: Lsn(900) }), None);
        assert_eq!(floor(DurableMark { epoch: 3, lsn: Lsn(900) }), Some(Lsn(900)));
        assert_eq!(floor(DurableMark { epoch: 3, lsn: Lsn(500) }), None);
    }

    #[test]
    fn recovery_tells_a_truncation_by_the_control_file() {
        let epochs = [EpochEntry { epoch: epoch(1), start: Lsn::ZERO, instance: ME }];
        let mut control = ControlFile { epoch: epoch(3), ..ControlFile::default() };
        let history = LogHistory::recovered(&control, &epochs);
        assert_eq!((history.epoch(), history.is_truncated_for(epoch(3))), (epoch(1), false));

        control.durable.epoch = 3;
        assert_eq!(LogHistory::recovered(&control, &epochs), LogHistory::truncated(epoch(3)));

        control.epoch = epoch(4);
        let history = LogHistory::recovered(&control, &epochs);
        assert_eq!(history.epoch().number, 3, "a later promise does not undo the truncation");
    }
}

//! Durable floor: the LSN up to which this replica is known to have held the log durably (S6).
//!
//! The durable floor never exceeds what is durable here. It is persisted and reported at regular
//! intervals.

use outrigger_net::ShardConfig;
use outrigger_wal::format::EpochEntry;
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};

use super::ReplicaCore;
use super::event::Action;
use super::phase::Phase;
use crate::control::ControlFile;

/// The epoch that the log's history belongs to, and the last truncation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct LogHistory {
    epoch: Epoch,
    /// The last truncation since the log was opened: the epoch that required it, and the divergence
    /// point.
    last_truncation: DurableMark,
}

impl LogHistory {
    /// Returns the history of a recovered log with these epochs, which ends at `end`.
    ///
    /// S6: after a truncation, the log's history belongs to the epoch that required it, and the
    /// configuration store must learn that. This also holds if recovery finished the truncation, or
    /// if its first report was lost.
    pub(super) fn recovered(control: &ControlFile, epochs: &[EpochEntry], end: Lsn) -> Self {
        let last = epochs.last().map_or(Epoch::NONE, |entry| entry.epoch);
        let was_truncated =
            control.truncation.is_some() || control.durable.epoch == control.epoch.number;
        if was_truncated && control.epoch.number > last.number {
            // Earlier durable marks count only up to the truncation point, even before the
            // truncation is reported.
            Self::truncated(control.epoch, end)
        } else {
            Self { epoch: last, last_truncation: DurableMark::NONE }
        }
    }

    /// Returns the history of a log that was truncated to `at` for this epoch.
    pub(super) const fn truncated(epoch: Epoch, at: Lsn) -> Self {
        Self { epoch, last_truncation: DurableMark { epoch: epoch.number, lsn: at } }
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
        self.last_truncation.epoch == epoch.number
    }

    /// Returns the durable floor of this replica from the recorded configuration, reduced by
    /// accepted losses (S10).
    ///
    /// The recorded mark counts at most up to the start of the next epoch in this log. The log may
    /// have been truncated for a later epoch that has no block here yet. Then the mark counts up to
    /// the divergence point.
    pub(super) fn recorded_floor(
        &self,
        config: &ShardConfig,
        me: InstanceId,
        epochs: &[EpochEntry],
    ) -> Lsn {
        let Some(replica) = config.replica(me) else { return Lsn::ZERO };
        let mark = replica.durable;
        let mut limit = mark.valid_up_to(epochs);
        if mark.epoch < self.last_truncation.epoch {
            limit = limit.min(self.last_truncation.lsn);
        }
        config.accepted_loss_end(me, mark.epoch).map_or(limit, |end| limit.min(end))
    }
}

impl ReplicaCore {
    /// Returns the durable floor from the recorded configuration.
    pub(super) fn recorded_floor(&self, config: &ShardConfig) -> Lsn {
        self.history.recorded_floor(config, self.instance(), self.log.epochs())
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
        out.push(Action::Report {
            epoch: self.history.epoch(),
            durable: self.log.durable(),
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
            in_sync: true,
            excluded: false,
            kind: ReplicaKind::Full,
            durable,
        };

        ShardConfig {
            version: ConfigVersion(1),
            epoch: epoch(3),
            primary: ME,
            replicas: vec![me],
            min_in_sync: MinInSync::ONE,
            accepted_loss: None,
        }
    }

    #[test]
    fn a_mark_from_before_a_truncation_counts_up_to_the_divergence_point() {
        let epochs = [EpochEntry { epoch: epoch(1), start: Lsn::ZERO, instance: ME }];
        let history = LogHistory::truncated(epoch(3), Lsn(500));
        let floor = |mark| history.recorded_floor(&config(mark), ME, &epochs);
        assert_eq!(floor(DurableMark { epoch: 1, lsn: Lsn(900) }), Lsn(500));
        assert_eq!(floor(DurableMark { epoch: 3, lsn: Lsn(900) }), Lsn(900));
    }

    #[test]
    fn recovery_tells_a_truncation_by_the_control_file() {
        let epochs = [EpochEntry { epoch: epoch(1), start: Lsn::ZERO, instance: ME }];
        let mut control = ControlFile { epoch: epoch(3), ..ControlFile::default() };
        let history = LogHistory::recovered(&control, &epochs, Lsn(500));
        assert_eq!((history.epoch(), history.is_truncated_for(epoch(3))), (epoch(1), false));

        control.durable.epoch = 3;
        assert_eq!(
            LogHistory::recovered(&control, &epochs, Lsn(500)),
            LogHistory::truncated(epoch(3), Lsn(500))
        );
    }
}

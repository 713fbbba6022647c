//! Checkpoint scheduling: decides when a replica asks its store for a checkpoint.
//!
//! A store with incremental checkpoints is asked after a fixed amount of log. A store that rewrites
//! its whole state is asked when the records since the last checkpoint are about as large as the
//! state. A restart then replays about as much as it loads (Ongaro's dissertation, section 5.1.2).
//! The padding of blocks does not count, as long as the log that it fills is retained anyway.
//!
//! A full checkpoint takes memory and may pause the store, so the replicas stagger their
//! checkpoints. This needs no messages: the log is divided into periods, and each replica uses a
//! different offset within the period. The possible period lengths differ by factors of two, so
//! replicas with slightly different state sizes nearly always choose the same length.

use outrigger_wal::{Block, InstanceId, Lsn};

use super::CoreOptions;

#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointSchedule {
    min_period_bytes: u64,
    max_period_bytes: u64,
    min_free_bytes: u64,
    retain_bytes: u64,
}

/// How much of some log is records, and how much is padding.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Density {
    record_bytes: u64,
    log_bytes: u64,
}

impl Density {
    pub(crate) fn add(&mut self, block: &Block) {
        self.record_bytes = self.record_bytes.saturating_add(block.header().true_len.into());
        self.log_bytes = self.log_bytes.saturating_add(block.end().since(block.lsn()));
    }

    /// Returns how much log it takes to hold so many bytes of records.
    fn log_for(self, record_bytes: u64) -> u64 {
        let product = u128::from(record_bytes).saturating_mul(self.log_bytes.into());
        let log_bytes = product.checked_div(self.record_bytes.into());
        log_bytes.map_or(record_bytes, |bytes| bytes.try_into().unwrap_or(u64::MAX))
    }
}

/// The place of a replica among those of its shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StaggerPosition {
    index: u64,
    replicas: u64,
}

impl StaggerPosition {
    pub(crate) fn of(own: InstanceId, replicas: impl Iterator<Item = InstanceId>) -> Self {
        let mut stagger = Self { index: 0, replicas: 1 };
        for other in replicas.filter(|replica| *replica != own) {
            stagger.index = stagger.index.saturating_add(u64::from(other < own));
            stagger.replicas = stagger.replicas.saturating_add(1);
        }
        stagger
    }
}

/// What the time of the next checkpoint depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointNeed {
    /// As [`StateStore::rewritten_bytes`](crate::StateStore::rewritten_bytes).
    pub(crate) rewritten_bytes: Option<u64>,
    /// That of the log since the last checkpoint.
    pub(crate) density: Density,
    /// Free space on the log's disk, if it is known.
    pub(crate) free_bytes: Option<u64>,
    pub(crate) stagger: StaggerPosition,
}

impl CheckpointSchedule {
    pub(crate) fn new(checkpoint_bytes: u64, options: &CoreOptions) -> Self {
        // LIMIT: a new replica and the archive need the log from the latest checkpoint on. Most of
        // their budget must be left for what is written while they copy it.
        let budget_bytes = options.max_backup_retain_bytes.min(options.slots.max_bytes);
        Self {
            min_period_bytes: checkpoint_bytes.max(1),
            max_period_bytes: budget_bytes / 4,
            min_free_bytes: options.slots.min_free_bytes,
            retain_bytes: options.retain_bytes,
        }
    }

    /// Returns the applied LSN from which a checkpoint is due, if the previous one was at `last`.
    pub(crate) fn next(&self, last: Lsn, need: CheckpointNeed) -> Lsn {
        let soon = Lsn(last.0.saturating_add(self.min_period_bytes));
        let Some(state_bytes) = need.rewritten_bytes else { return soon };

        // Only a checkpoint frees log, and it needs room itself, for a state that may have grown.
        let reserve_bytes = self.min_free_bytes.saturating_add(state_bytes.saturating_mul(2));
        if need.free_bytes.is_some_and(|free_bytes| free_bytes < reserve_bytes) {
            return soon;
        }

        let padded_bytes = need.density.log_for(state_bytes).min(self.retain_bytes);
        let period = self.period_bytes(state_bytes.max(padded_bytes));
        let StaggerPosition { index, replicas } = need.stagger;
        let offset = period.checked_div(replicas).unwrap_or(0).saturating_mul(index);

        // A checkpoint shortly before the turn, such as one that somebody asked for, stands for it.
        let earliest = last.0.saturating_add(period.div_ceil(2));
        let start = earliest.saturating_sub(offset).checked_next_multiple_of(period);
        Lsn(start.unwrap_or(u64::MAX).saturating_add(offset))
    }

    /// Returns the least log between a checkpoint and the next that this schedule asks for.
    pub(crate) const fn min_distance_bytes(&self) -> u64 {
        self.min_period_bytes.div_ceil(2)
    }

    /// Returns between two and four thirds of the state's size, within the limits.
    fn period_bytes(&self, state_bytes: u64) -> u64 {
        let limit = state_bytes.saturating_add(state_bytes / 3).min(self.max_period_bytes);
        let mut period = self.min_period_bytes;
        while period <= limit / 2 {
            period = period.saturating_mul(2);
        }
        period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    fn need(instance: InstanceId, state_bytes: u64) -> CheckpointNeed {
        let stagger = StaggerPosition::of(instance, [9, 2, 5].map(InstanceId).into_iter());
        let density = Density::default();
        CheckpointNeed { rewritten_bytes: Some(state_bytes), density, free_bytes: None, stagger }
    }

    /// Returns where 20 checkpoints are taken after the one at `last`, each a little late.
    fn checkpoints(last: u64, need: CheckpointNeed) -> Vec<u64> {
        let schedule = CheckpointSchedule::new(64 * MIB, &CoreOptions::default());
        let next = |last: &u64| Some(schedule.next(Lsn(*last), need).0 + MIB);
        std::iter::successors(next(&last), next).take(20).collect()
    }

    fn period(need: CheckpointNeed) -> u64 {
        let taken = checkpoints(0, need);
        (taken[19] - taken[0]) / 19
    }

    #[test]
    fn a_state_is_written_after_about_as_much_log_within_the_limits() {
        for state_bytes in (64..20_000).step_by(37).map(|mib| mib * MIB) {
            let period = period(need(InstanceId(5), state_bytes));
            assert!((2 * state_bytes..=4 * state_bytes).contains(&(3 * period)), "{state_bytes}");
        }

        assert_eq!(period(need(InstanceId(5), 0)), 64 * MIB);
        assert_eq!(period(need(InstanceId(5), u64::MAX)), 16 * GIB);
    }

    #[test]
    fn padding_does_not_count_as_long_as_its_log_is_retained_anyway() {
        let padded = |state_bytes, record_bytes| {
            let density = Density { record_bytes, log_bytes: 4096 };
            period(CheckpointNeed { density, ..need(InstanceId(5), state_bytes) })
        };
        assert_eq!(padded(128 * MIB, 4096), 128 * MIB);
        assert_eq!(padded(128 * MIB, 1024), 512 * MIB);
        assert_eq!(padded(128 * MIB, 200), GIB);
        assert_eq!(padded(8 * GIB, 200), 8 * GIB);
        assert_eq!(padded(MIB, 200), 64 * MIB);
    }

    #[test]
    fn replicas_take_turns_even_if_they_begin_with_the_same_snapshot() {
        for last in (0..3 * GIB).step_by(100 << 20) {
            let mut all = Vec::new();
            for (instance, state_mib) in [(2, 990), (5, 1_024), (9, 1_100)] {
                let taken = checkpoints(last, need(InstanceId(instance), state_mib * MIB));
                assert!((GIB / 2..=GIB * 3 / 2 + MIB).contains(&(taken[0] - last)));
                all.extend(taken);
            }

            all.sort_unstable();
            assert!(all.windows(2).all(|pair| pair[1] - pair[0] >= GIB / 3), "{all:?}");
        }
    }

    #[test]
    fn checkpoints_stay_frequent_if_they_are_incremental_or_the_disk_is_filling_up() {
        let large = need(InstanceId(5), 8 * GIB);
        assert_eq!(period(CheckpointNeed { rewritten_bytes: None, ..large }), 65 * MIB);
        assert_eq!(period(CheckpointNeed { free_bytes: Some(16 * GIB), ..large }), 65 * MIB);
        assert_eq!(period(CheckpointNeed { free_bytes: Some(17 * GIB), ..large }), 8 * GIB);
    }
}

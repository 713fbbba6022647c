//! Tracks the corrupt log ranges that have not been repaired yet.
//!
//! The replica refuses appends while there is a corrupt range of which no replica has a good copy.

use std::sync::atomic::{AtomicBool, Ordering};

use outrigger_wal::Lsn;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::ReplicaError;

/// The corrupt ranges that are known and not repaired.
#[derive(Debug, Default)]
pub(super) struct CorruptionState {
    /// Read on each append.
    is_read_only: AtomicBool,
    ranges: Mutex<Vec<UnrepairedRange>>,
}

impl CorruptionState {
    pub(super) fn list(&self) -> Vec<UnrepairedRange> {
        self.ranges.lock().clone()
    }

    /// Replaces the ranges. Returns those that were not known before.
    pub(super) fn replace(&self, ranges: Vec<UnrepairedRange>) -> Vec<UnrepairedRange> {
        let mut list = self.ranges.lock();
        let is_new = |range: &UnrepairedRange| !list.iter().any(|old| old.from == range.from);
        let new = ranges.iter().filter(|range| is_new(range)).cloned().collect();

        let is_any_lost = ranges.iter().any(|range| range.is_lost_everywhere);
        self.is_read_only.store(is_any_lost, Ordering::Relaxed);
        *list = ranges;
        new
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    /// Returns an error if appends are refused.
    pub(super) fn check_writable(&self) -> Result<(), ReplicaError> {
        if !self.is_read_only() {
            return Ok(());
        }

        let list = self.ranges.lock();
        let Some(lost) = list.iter().find(|corruption| corruption.is_lost_everywhere) else {
            return Ok(());
        };

        Err(ReplicaError::ReadOnly(format!(
            "the log from LSN {} to {} is corrupt on every replica: {}",
            lost.from, lost.to, lost.cause
        )))
    }
}

/// A range of the log that this replica cannot read, and has not repaired yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnrepairedRange {
    /// Start of the first corrupt block.
    pub from: Lsn,
    /// Start of the next intact block.
    pub to: Lsn,
    /// The cause of the corruption, and why the range is not repaired.
    pub cause: String,
    /// Whether the range is lost on every replica. The shard then refuses writes.
    pub is_lost_everywhere: bool,
}

#[cfg(test)]
mod tests {
    use outrigger_wal::Lsn;

    use super::*;

    #[test]
    fn appends_are_refused_while_a_range_is_corrupt_on_every_replica() {
        let corruption = |from| UnrepairedRange {
            from: Lsn(from),
            to: Lsn(from + 1),
            cause: "checksum".to_owned(),
            is_lost_everywhere: false,
        };

        let lost_everywhere = UnrepairedRange { is_lost_everywhere: true, ..corruption(1) };

        let corruptions = CorruptionState::default();
        assert_eq!(corruptions.replace(vec![corruption(1)]).len(), 1);
        assert!(corruptions.check_writable().is_ok());
        assert_eq!(corruptions.replace(vec![lost_everywhere, corruption(9)]), [corruption(9)]);

        let refused = corruptions.check_writable().unwrap_err().to_string();
        assert!(refused.contains("read-only"), "{refused}");
        assert!(refused.contains("0/1 to 0/2"), "{refused}");
        assert_eq!(corruptions.replace(Vec::new()), []);
        assert!(corruptions.check_writable().is_ok());
    }
}

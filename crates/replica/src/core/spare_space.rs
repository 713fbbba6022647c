//! Decides how many recycled segment files a replica keeps for reuse.
//!
//! A checkpoint of a large state frees many segments at once, and the log needs as many again
//! before the next checkpoint. Deleting the files can stall the device, and their replacements
//! would have to be filled with zeros. So the replica estimates the distance between checkpoints,
//! as PostgreSQL does in `UpdateCheckPointDistanceEstimate`, and keeps enough files to cover it.

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SpareSpace {
    distance_bytes: u64,
}

impl SpareSpace {
    /// Notes a checkpoint that is `distance_bytes` after the previous one. The estimate rises at
    /// once and falls slowly, so that a checkpoint that somebody asked for changes little.
    pub(super) fn on_checkpoint(&mut self, distance_bytes: u64) {
        // The same checkpoint may be reported twice.
        if distance_bytes > 0 {
            let decayed = self.distance_bytes.saturating_sub(self.distance_bytes / 10);
            self.distance_bytes = decayed.max(distance_bytes);
        }
    }

    /// Returns the space for spare files. They never take more than is free beyond the reserve, so
    /// they are gone before the disk counts as short of space.
    pub(super) fn bytes(self, free_bytes: u64, reserve_bytes: u64) -> u64 {
        let wanted = self.distance_bytes.saturating_add(self.distance_bytes / 4);

        // Checkpoints come early once two of them no longer fit, and spare files must not cause
        // that. A state has up to one and a half times the size of the distance.
        let reserve_bytes = reserve_bytes.saturating_add(self.distance_bytes.saturating_mul(3));
        wanted.min(free_bytes.saturating_sub(reserve_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_space_follows_the_distance_of_checkpoints() {
        let mut space = SpareSpace::default();
        for distance in [100, 8_000, 0, 0, 0, 1] {
            space.on_checkpoint(distance);
        }
        assert_eq!(space.bytes(u64::MAX, 0), 9_000);

        (0..50).for_each(|_| space.on_checkpoint(100));
        assert_eq!(space.bytes(u64::MAX, 0), 125);
    }

    #[test]
    fn spare_space_is_given_up_before_the_disk_is_short() {
        let space = SpareSpace { distance_bytes: 8_000 };
        assert_eq!([27_000, 25_000, 0].map(|free| space.bytes(free, 1_000)), [2_000, 0, 0]);
    }
}

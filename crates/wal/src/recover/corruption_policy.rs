//! A switch with which tests can make recovery mistake corruption for a torn tail.
//!
//! Without the feature `seeded-bugs`, [`CorruptionPolicy`] is zero-sized, and recovery always
//! checks whether an invalid block had been durable.

/// Rule that decides where a log with corrupt blocks ends.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct CorruptionPolicy {
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    truncates_at_first_corrupt_block: bool,
}

impl CorruptionPolicy {
    /// Seeded bug: the log ends at the first block with a wrong checksum, even if that block was
    /// durable.
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    #[must_use]
    pub const fn truncate_at_first_corrupt_block() -> Self {
        Self { truncates_at_first_corrupt_block: true }
    }

    /// Returns whether the evidence of durability decides.
    #[cfg_attr(
        not(all(feature = "seeded-bugs", debug_assertions)),
        expect(clippy::unused_self, reason = "`self` is used only with the feature `seeded-bugs`")
    )]
    pub(super) const fn uses_evidence(self) -> bool {
        #[cfg(all(feature = "seeded-bugs", debug_assertions))]
        {
            !self.truncates_at_first_corrupt_block
        }

        #[cfg(not(all(feature = "seeded-bugs", debug_assertions)))]
        {
            true
        }
    }
}

//! The size of a test that goes through many cases.
//!
//! Each case recovers or verifies a whole log, so trying all of them takes long. The default run
//! tries a sample, and a twin of the test that is ignored as slow tries every case.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sweep {
    /// Every nth case. A prime does not fall into step with the bits of a byte, or with pages.
    OneIn(usize),
    Full,
}

impl Sweep {
    /// Returns the distance between two cases that are tried.
    pub(crate) const fn step(self) -> usize {
        match self {
            Self::OneIn(step) => step,
            Self::Full => 1,
        }
    }

    /// Scales a count that the full sweep reaches to this one.
    pub(crate) const fn share_of(self, count: u64) -> u64 {
        count / self.step() as u64
    }
}

//! Combines two records of one host's generation state.

use super::generation_state::GenerationState;

impl GenerationState {
    /// Returns the state that keeps the promises of both records. Their order does not matter, and
    /// merging the result with either of them changes nothing.
    #[must_use]
    pub fn merged(mut self, other: Self) -> Self {
        // A host that has entered a generation is done with the fences of earlier ones.
        if self.generation != other.generation {
            return std::cmp::max_by_key(self, other, |state| state.generation);
        }

        for fence in other.fences {
            match self.fences.iter_mut().find(|own| own.generation == fence.generation) {
                Some(own) => {
                    own.excluded.extend(fence.excluded);
                    own.adopted.extend(fence.adopted);
                }
                None => self.fences.push(fence),
            }
        }
        self.fences.sort_by_key(|fence| fence.generation);
        self.superseded_by = self.superseded_by.max(other.superseded_by);
        self
    }
}

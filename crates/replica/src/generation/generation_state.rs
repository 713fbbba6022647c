//! A host's persistent record of its generation, of the fences that it has accepted, and of any
//! later generation that was started without it.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::derive_encoding;
use outrigger_wal::{ClusterId, InstanceId};
use serde::{Deserialize, Serialize};

use crate::rules::{Rule, Rules};

/// The order to leave one generation for a new one that is being started.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Fence {
    /// The generation whose logs the new one continues.
    pub parent: ClusterId,
    /// The id of the generation that is being started.
    pub generation: ClusterId,
    /// Replicas of the parent that stay out of the new generation.
    pub excluded: BTreeSet<InstanceId>,
    /// Replicas that come in although they are not of the parent, each with its own generation.
    pub adopted: BTreeMap<InstanceId, ClusterId>,
}

/// The generation of a host, and what keeps it from working in that generation.
///
/// A host saves this durably before it answers the request that has changed it.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct GenerationState {
    pub(super) generation: ClusterId,
    /// The fences since it entered its generation, oldest first. Each of these forced recoveries
    /// may have succeeded on another host.
    pub(super) fences: Vec<Fence>,
    /// The latest generation that is known to have been started without this host.
    pub(super) superseded_by: Option<ClusterId>,
}

derive_encoding!(version 1 => GenerationState);

/// How a host is affected when it learns that a generation has started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GenerationOutcome {
    /// The host works in that generation.
    Own,
    /// The host was fenced for it, and has entered it now.
    Entered,
    /// It was started without this host, which does no more work until it is readmitted.
    Superseded,
    /// It is another cluster, or a generation that this host has left.
    Refused,
}

/// The reason why a host refuses a fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FenceError {
    /// The host is not in the generation that the fence ends.
    #[error("it is of generation {found}, not of {parent}")]
    OtherGeneration {
        /// The generation that the host is in.
        found: ClusterId,
        /// The generation that the forced recovery continues.
        parent: ClusterId,
    },
    /// The host knows of a later forced recovery, which takes precedence.
    #[error("another forced recovery has begun since, of generation {later}")]
    Overtaken {
        /// The generation of that forced recovery.
        later: ClusterId,
    },
}

impl GenerationState {
    /// Returns the generation state of a host that works in this generation.
    #[must_use]
    pub const fn new(generation: ClusterId) -> Self {
        Self { generation, fences: Vec::new(), superseded_by: None }
    }

    /// Returns the last generation that the host has entered.
    #[must_use]
    pub const fn generation(&self) -> ClusterId {
        self.generation
    }

    /// Returns whether the host works in its generation: it is neither fenced nor superseded.
    #[must_use]
    pub const fn is_active(&self) -> bool {
        self.fences.is_empty() && self.superseded_by.is_none()
    }

    /// Returns whether the host's replicas may run.
    #[must_use]
    pub fn allows_replicas(&self, rules: Rules) -> bool {
        self.is_active() || !rules.enforces(Rule::S11Fence)
    }

    /// Returns the fence of the forced recovery for which the host waits.
    #[must_use]
    pub fn last_fence(&self) -> Option<&Fence> {
        self.fences.last()
    }

    /// Returns the latest generation that the host knows to have been started.
    #[must_use]
    pub fn latest_started(&self) -> ClusterId {
        self.superseded_by.unwrap_or(self.generation)
    }

    /// Returns the latest generation that was started or that the host was fenced for, if that is
    /// later than `generation`. The host then takes no part in a forced recovery for `generation`.
    #[must_use]
    pub fn later_than(&self, generation: ClusterId) -> Option<ClusterId> {
        let latest = self.last_promised().max(self.latest_started());
        latest.is_later_than(generation).then_some(latest)
    }

    /// Returns whether the host has entered this generation, or was fenced for it.
    #[must_use]
    pub fn is_of(&self, generation: ClusterId) -> bool {
        self.generation == generation
            || self.fences.iter().any(|fence| fence.generation == generation)
    }

    /// Returns the last generation that the host has entered or was fenced for.
    pub(super) fn last_promised(&self) -> ClusterId {
        self.last_fence().map_or(self.generation, |fence| fence.generation)
    }

    /// Records a fence. One for the same generation can only exclude more replicas, because it may
    /// be an earlier one that has come late.
    ///
    /// # Errors
    /// The host is not of the fence's parent, has a later fence, or knows that a later generation
    /// was started. Nothing has changed then.
    pub fn fence(&mut self, mut fence: Fence, rules: Rules) -> Result<(), FenceError> {
        if !self.is_of(fence.parent) && rules.enforces(Rule::S11OneParent) {
            return Err(FenceError::OtherGeneration {
                found: self.generation,
                parent: fence.parent,
            });
        }

        let later = self.last_promised().max(self.latest_started());
        let is_repeated = self.last_fence().is_some_and(|last| last.generation == fence.generation);
        let is_current =
            fence.generation.is_later_than(later) || (is_repeated && fence.generation == later);
        if !is_current && rules.enforces(Rule::S11Order) {
            return Err(FenceError::Overtaken { later });
        }

        if let Some(last) = self.fences.pop_if(|_| is_repeated) {
            fence.excluded.extend(last.excluded);
        }
        self.fences.push(fence);
        Ok(())
    }

    /// Takes note of a generation that was started, as another host has told.
    pub fn observe_generation(&mut self, started: ClusterId) -> GenerationOutcome {
        if started == self.generation && self.is_active() {
            return GenerationOutcome::Own;
        }
        if self.superseded_by.is_some_and(|latest| latest.is_later_than(started)) {
            return GenerationOutcome::Refused;
        }

        if self.last_fence().is_some_and(|fence| fence.generation == started) {
            *self = Self::new(started);
            GenerationOutcome::Entered
        } else if started.is_later_than(self.last_promised()) {
            self.superseded_by = Some(started);
            GenerationOutcome::Superseded
        } else {
            GenerationOutcome::Refused
        }
    }

    /// Enters a generation that was started without this host, because an administrator has asked
    /// for that. Returns whether it did. The host's replicas still have to be admitted one by one.
    pub fn readmit(&mut self, started: ClusterId) -> bool {
        let may_enter =
            self.superseded_by == Some(started) && started.is_later_than(self.last_promised());
        if may_enter {
            *self = Self::new(started);
        }
        may_enter
    }

    /// Returns the generation that a replica's log belongs to, for a forced recovery from `parent`.
    /// `label` is the id in its control file.
    ///
    /// A replica does not run while its host is fenced. So a fence after `parent` has changed the
    /// id, but not the log.
    pub(super) fn origin(
        &self,
        parent: ClusterId,
        instance: InstanceId,
        label: ClusterId,
    ) -> ClusterId {
        let of_parent = self.fences.iter().position(|fence| fence.generation == parent);
        let since_parent = &self.fences[of_parent.map_or(0, |position| position + 1)..];
        match since_parent.iter().find(|fence| fence.generation == label) {
            Some(fence) => fence.adopted.get(&instance).copied().unwrap_or(parent),
            None => label,
        }
    }

    /// Returns the id that the last fence gives to a replica whose control file has `label`.
    #[must_use]
    pub fn fenced_label(&self, instance: InstanceId, label: ClusterId) -> ClusterId {
        let Some(fence) = self.last_fence() else { return label };
        let origin = self.origin(fence.parent, instance, label);

        let is_wanted = origin == fence.parent || fence.adopted.get(&instance) == Some(&origin);
        if is_wanted && !fence.excluded.contains(&instance) { fence.generation } else { origin }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_takes_no_fence_for_a_generation_that_is_already_replaced() {
        let parent = ClusterId(7);
        let [slow, started, next] = [1, 2, 3].map(|seconds| parent.next_generation(seconds, 0));
        let fence = |generation| Fence {
            parent,
            generation,
            excluded: BTreeSet::new(),
            adopted: BTreeMap::new(),
        };
        let overtaken = Err(FenceError::Overtaken { later: started });

        for was_fenced in [false, true] {
            let mut generation_state = GenerationState::new(parent);
            if was_fenced {
                generation_state.fence(fence(slow), Rules::all()).unwrap();
            }

            assert_eq!(generation_state.observe_generation(started), GenerationOutcome::Superseded);
            assert_eq!(generation_state.fence(fence(slow), Rules::all()), overtaken);
            assert_eq!(generation_state.fence(fence(next), Rules::all()), Ok(()));
        }
    }
}

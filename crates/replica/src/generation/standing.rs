//! Where a host stands among the generations of its cluster.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::derive_encoding;
use outrigger_wal::{ClusterId, InstanceId};
use serde::{Deserialize, Serialize};

use crate::rules::{Rule, Rules};

/// The order to leave one generation for a new one that is being founded.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Seal {
    /// The generation whose logs the new one continues.
    pub parent: ClusterId,
    /// The id of the generation that is being founded.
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
pub struct Standing {
    generation: ClusterId,
    /// The seals since it entered its generation, oldest first. Each of these foundings may have
    /// succeeded on another host.
    seals: Vec<Seal>,
    /// The latest generation that is known to have been founded without this host.
    superseded_by: Option<ClusterId>,
}

derive_encoding!(version 1 => Standing);

/// What a host has made of a generation that was founded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Meeting {
    /// The host works in that generation.
    Own,
    /// The host was sealed for it, and has entered it now.
    Entered,
    /// It was founded without this host, which does no more work until it is readmitted.
    Superseded,
    /// It is another cluster, or a generation that this host has left.
    Refused,
}

/// The reason why a host refuses a seal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SealError {
    /// The host is not in the generation that the seal ends.
    #[error("it is of generation {found}, not of {parent}")]
    OtherGeneration {
        /// The generation that the host is in.
        found: ClusterId,
        /// The generation that the founding continues.
        parent: ClusterId,
    },
    /// The host knows of a later founding, which takes precedence.
    #[error("another founding has begun since, of generation {later}")]
    Overtaken {
        /// The generation of that founding.
        later: ClusterId,
    },
}

impl Standing {
    /// Returns the standing of a host that works in this generation.
    #[must_use]
    pub const fn new(generation: ClusterId) -> Self {
        Self { generation, seals: Vec::new(), superseded_by: None }
    }

    /// Returns the last generation that the host has entered.
    #[must_use]
    pub const fn generation(&self) -> ClusterId {
        self.generation
    }

    /// Returns whether the host works in its generation: it is neither sealed nor superseded.
    #[must_use]
    pub const fn is_active(&self) -> bool {
        self.seals.is_empty() && self.superseded_by.is_none()
    }

    /// Returns whether the host's replicas may run.
    #[must_use]
    pub fn allows_replicas(&self, rules: Rules) -> bool {
        self.is_active() || !rules.enforces(Rule::S11Seal)
    }

    /// Returns the seal of the founding for which the host waits.
    #[must_use]
    pub fn last_seal(&self) -> Option<&Seal> {
        self.seals.last()
    }

    /// Returns the latest generation that the host knows to have been founded.
    #[must_use]
    pub fn latest_founded(&self) -> ClusterId {
        self.superseded_by.unwrap_or(self.generation)
    }

    /// Returns whether the host has entered this generation, or was sealed for it.
    #[must_use]
    pub fn is_of(&self, generation: ClusterId) -> bool {
        self.generation == generation || self.seals.iter().any(|seal| seal.generation == generation)
    }

    /// Returns the last generation that the host has entered or was sealed for.
    pub(super) fn last_promised(&self) -> ClusterId {
        self.last_seal().map_or(self.generation, |seal| seal.generation)
    }

    /// Records a seal. One for the same generation can only exclude more replicas, because it may be
    /// an earlier one that has come late.
    ///
    /// # Errors
    /// The host is not of the seal's parent, has a later seal, or knows that a later generation was
    /// founded. Nothing has changed then.
    pub fn seal(&mut self, mut seal: Seal, rules: Rules) -> Result<(), SealError> {
        if !self.is_of(seal.parent) && rules.enforces(Rule::S11OneParent) {
            return Err(SealError::OtherGeneration { found: self.generation, parent: seal.parent });
        }

        let later = self.last_promised().max(self.latest_founded());
        let is_repeated = self.last_seal().is_some_and(|last| last.generation == seal.generation);
        let is_current =
            seal.generation.is_later_than(later) || (is_repeated && seal.generation == later);
        if !is_current && rules.enforces(Rule::S11Order) {
            return Err(SealError::Overtaken { later });
        }

        if let Some(last) = self.seals.pop_if(|_| is_repeated) {
            seal.excluded.extend(last.excluded);
        }
        self.seals.push(seal);
        Ok(())
    }

    /// Takes note of a generation that was founded, as another host has told.
    pub fn meet(&mut self, founded: ClusterId) -> Meeting {
        if founded == self.generation && self.is_active() {
            return Meeting::Own;
        }
        if self.superseded_by.is_some_and(|latest| latest.is_later_than(founded)) {
            return Meeting::Refused;
        }

        if self.last_seal().is_some_and(|seal| seal.generation == founded) {
            *self = Self::new(founded);
            Meeting::Entered
        } else if founded.is_later_than(self.last_promised()) {
            self.superseded_by = Some(founded);
            Meeting::Superseded
        } else {
            Meeting::Refused
        }
    }

    /// Enters a generation that was founded without this host, because an administrator has asked
    /// for that. Returns whether it did. The host's replicas still have to be admitted one by one.
    pub fn readmit(&mut self, founded: ClusterId) -> bool {
        let may_enter =
            self.superseded_by == Some(founded) && founded.is_later_than(self.last_promised());
        if may_enter {
            *self = Self::new(founded);
        }
        may_enter
    }

    /// Returns the generation that a replica's log belongs to, for a founding from `parent`.
    /// `label` is the id in its control file.
    ///
    /// A replica does not run while its host is sealed. So a seal after `parent` has changed the
    /// id, but not the log.
    pub(super) fn origin(
        &self,
        parent: ClusterId,
        instance: InstanceId,
        label: ClusterId,
    ) -> ClusterId {
        let of_parent = self.seals.iter().position(|seal| seal.generation == parent);
        let since_parent = &self.seals[of_parent.map_or(0, |position| position + 1)..];
        match since_parent.iter().find(|seal| seal.generation == label) {
            Some(seal) => seal.adopted.get(&instance).copied().unwrap_or(parent),
            None => label,
        }
    }

    /// Returns the id that the last seal gives to a replica whose control file has `label`.
    #[must_use]
    pub fn sealed_label(&self, instance: InstanceId, label: ClusterId) -> ClusterId {
        let Some(seal) = self.last_seal() else { return label };
        let origin = self.origin(seal.parent, instance, label);

        let is_wanted = origin == seal.parent || seal.adopted.get(&instance) == Some(&origin);
        if is_wanted && !seal.excluded.contains(&instance) { seal.generation } else { origin }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_takes_no_seal_for_a_generation_that_is_already_replaced() {
        let parent = ClusterId(7);
        let [slow, founded, next] = [1, 2, 3].map(|seconds| parent.next_generation(seconds, 0));
        let seal = |generation| Seal {
            parent,
            generation,
            excluded: BTreeSet::new(),
            adopted: BTreeMap::new(),
        };
        let overtaken = Err(SealError::Overtaken { later: founded });

        for was_sealed in [false, true] {
            let mut standing = Standing::new(parent);
            if was_sealed {
                standing.seal(seal(slow), Rules::all()).unwrap();
            }

            assert_eq!(standing.meet(founded), Meeting::Superseded);
            assert_eq!(standing.seal(seal(slow), Rules::all()), overtaken);
            assert_eq!(standing.seal(seal(next), Rules::all()), Ok(()));
        }
    }
}

//! The catalog's encoding of the bucket map. Decoding rejects states that a bucket cannot reach.

use outrigger_cluster::internals::{MoveProgress, PartitionMap};
use outrigger_net::CodecError;

use super::{BucketAssignment, BucketCount, Buckets, MAX_PAST, MapVersion, MoveState, Moving};
use crate::encoding::STORED;

impl Buckets {
    /// Returns the map as the catalog stores it. `planned` is the number of buckets that the
    /// current expansion moves.
    #[must_use]
    pub fn to_partition_map(&self, planned: u32) -> PartitionMap {
        let moves: Vec<_> = self.moves().collect();
        let shards = moves.iter().flat_map(|(moving, _)| [moving.from, moving.to]);
        let left = moves.iter().filter(|(_, state)| *state != MoveState::Moved).count();
        let left = u32::try_from(left).unwrap_or(u32::MAX);
        let progress = MoveProgress { moved: planned.saturating_sub(left), planned };
        PartitionMap {
            version: self.version.0,
            shards: self.counts().into_keys().chain(shards).collect(),
            moves: (!moves.is_empty()).then_some(progress),
            value: STORED.encode(self),
        }
    }

    /// Reads a map from the catalog.
    ///
    /// # Errors
    /// Fails if another service, or another release, has written it.
    pub fn from_partition_map(map: &PartitionMap) -> Result<Self, CodecError> {
        let mut buckets = Self::decode(&map.value)?;
        // The version is higher in a recovered catalog.
        buckets.version = buckets.version.max(MapVersion(map.version));
        Ok(buckets)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let map: Self = STORED.decode(bytes)?;
        if BucketCount::new(map.assignments.len()).is_none() {
            return Err(CodecError::Malformed { what: "there is not one owner for each bucket" });
        }

        for assignment in &map.assignments {
            if !(MapVersion::FIRST..=map.version).contains(&assignment.since) {
                let what = "a bucket was assigned in an unknown version of the map";
                return Err(CodecError::Malformed { what });
            }
            if !has_consistent_owners(assignment) {
                let what = "the owners of a bucket contradict each other";
                return Err(CodecError::Malformed { what });
            }
        }
        Ok(map)
    }
}

fn has_consistent_owners(assignment: &BucketAssignment) -> bool {
    let BucketAssignment { owner, past_owners, moving, .. } = assignment;
    if owner.0 < 0 || past_owners.len() > MAX_PAST {
        return false;
    }

    for (index, past) in past_owners.iter().enumerate() {
        if past.0 < 0 || past == owner || past_owners[..index].contains(past) {
            return false;
        }
    }

    match moving {
        None => true,
        Some(Moving { other: source, state: MoveState::Moved }) => past_owners.contains(source),
        Some(Moving { other: target, state: MoveState::Copying | MoveState::Handoff }) => {
            target.0 >= 0 && target != owner
        }
    }
}

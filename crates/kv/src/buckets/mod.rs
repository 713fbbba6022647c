//! Bucket map: assigns each row to a shard by the hash of its key.
//!
//! Each bucket has one owner. Every change of the map, however many buckets it affects, gets the
//! next version. A bucket records its past owners, and the map version at which its current owner
//! acquired it. A write may have reached any of them, so a client asks all of them for its outcome.
//!
//! A migration has three states: *copying* (the old owner serves), *handoff* (nobody serves) and
//! *moved* (the new owner serves). `migration` moves the rows.
//!
//! An expansion moves as few buckets as an even distribution allows.

pub(crate) mod archived;
mod catalog;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use outrigger_wal::ShardId;
use serde::{Deserialize, Serialize};

use crate::encoding::{bounded_list, bucket_list};

pub(crate) use crate::bucket_hash::{Bucket, BucketCount};

/// Maximum number of past owners of a bucket.
pub(crate) const MAX_PAST: usize = 64;

/// Version of a bucket map. No map has a version below [`Self::FIRST`].
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize,
)]
pub struct MapVersion(pub u64);

impl MapVersion {
    /// Version of a cluster's first map.
    pub const FIRST: Self = Self(1);

    const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Step of a bucket migration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MoveStep {
    /// Start copying rows.
    Begin,
    /// Stop serving the buckets.
    BeginHandoff,
    /// Make the targets the owners.
    FinishHandoff,
    /// End the migration.
    End,
    /// Make the targets the owners, because their logs say that they are.
    Adopt,
    /// Leave the buckets with their owners, before any target has become one.
    Cancel,
}

/// State of a bucket's migration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MoveState {
    /// Rows are being copied; the old owner serves.
    Copying,
    /// Nobody serves the bucket, and requests wait.
    Handoff,
    /// The new owner serves; the old one has not deleted its rows yet.
    Moved,
}

/// Migration of a bucket from one shard to another.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct BucketMove {
    /// The bucket that moves.
    pub bucket: Bucket,
    /// The old owner.
    pub from: ShardId,
    /// The new owner.
    pub to: ShardId,
}

/// Owner of a bucket, with its history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BucketAssignment {
    /// The shard that serves the bucket; during a handoff, the one that served it last.
    pub owner: ShardId,
    /// Version of the map that made it the owner.
    pub since: MapVersion,
    /// Earlier owners, each once, without the current one.
    #[serde(deserialize_with = "bounded_list")]
    pub past_owners: Vec<ShardId>,
    /// `None` unless the bucket is migrating.
    pub moving: Option<Moving>,
}

/// The migration of a bucket, as its assignment records it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Moving {
    /// The shard that is not the owner: the target, and after the move the source.
    pub other: ShardId,
    pub state: MoveState,
}

/// Reason why a map or a change of it is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BucketsError {
    /// No shard would hold the rows.
    #[error("rows need at least one content")]
    NoShards,
    /// Too many shards, or one that cannot hold rows.
    #[error(
        "{found} contents cannot hold the rows: give 1 to {most} contents, none of them \
         negative"
    )]
    Shards {
        /// Number of shards given.
        found: usize,
        /// Number of buckets.
        most: usize,
    },
    /// The bucket is already migrating.
    #[error("bucket {} is already moving: wait until the move has ended", bucket.number())]
    Moving { bucket: Bucket },
    /// The step does not fit the bucket's owner or the state of its migration.
    #[error("bucket {} of content {owner} cannot take this step of a move", bucket.number())]
    InvalidStep { bucket: Bucket, owner: ShardId },
    /// The bucket has had too many owners.
    #[error("bucket {} cannot move again: it already had {MAX_PAST} owners", bucket.number())]
    TooManyPast { bucket: Bucket },
}

/// Assignment of buckets to shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Buckets {
    version: MapVersion,
    /// One for each bucket, in their order.
    #[serde(deserialize_with = "bucket_list")]
    assignments: Vec<BucketAssignment>,
}

impl Buckets {
    /// Creates an even first map. Each shard gets a contiguous range, in the order of shard ids.
    ///
    /// # Errors
    /// Fails if these shards cannot hold rows.
    pub fn even(shards: &[ShardId]) -> Result<Self, BucketsError> {
        let count = BucketCount::for_contents(shards.len()).get();
        let shards = plan::validated(shards, count)?;

        let mut assignments = Vec::with_capacity(count);
        for (index, &owner) in shards.iter().enumerate() {
            let range_end = count * (index + 1) / shards.len();
            let assignment = BucketAssignment {
                owner,
                since: MapVersion::FIRST,
                past_owners: Vec::new(),
                moving: None,
            };
            assignments.resize(range_end, assignment);
        }
        Ok(Self { version: MapVersion::FIRST, assignments })
    }

    /// Returns the fewest moves after which exactly these shards hold all buckets, with at most one
    /// bucket difference between them. Does not change the map.
    ///
    /// # Errors
    /// Fails if these shards cannot hold rows, or if a bucket is migrating.
    pub fn plan_expansion(&self, shards: &[ShardId]) -> Result<Vec<BucketMove>, BucketsError> {
        plan::plan_expansion(self, shards)
    }

    /// Takes a step in the migration of buckets, under a version of at least `min_version`.
    ///
    /// # Errors
    /// Fails without any change if one of the buckets cannot take this step.
    pub fn take_step(
        &mut self,
        step: MoveStep,
        moves: &[BucketMove],
        min_version: MapVersion,
    ) -> Result<(), BucketsError> {
        self.raise_version(min_version);
        match step {
            MoveStep::Begin => self.begin_moves(moves),
            MoveStep::BeginHandoff => self.begin_handoff(moves),
            MoveStep::FinishHandoff => self.finish_handoff(moves),
            MoveStep::End => self.end_moves(moves),
            MoveStep::Cancel => self.cancel(moves),
            MoveStep::Adopt => self.adopt(moves),
        }
    }

    /// Starts migrations: rows are copied from now on.
    fn begin_moves(&mut self, moves: &[BucketMove]) -> Result<(), BucketsError> {
        self.change(moves, |assignment, planned| match assignment.moving {
            Some(_) => Err(BucketsError::Moving { bucket: planned.bucket }),
            None if planned.from != assignment.owner
                || planned.to == assignment.owner
                || planned.to.0 < 0 =>
            {
                Err(invalid_step(assignment, planned))
            }
            None => {
                assignment.moving = Some(Moving { other: planned.to, state: MoveState::Copying });
                Ok(())
            }
        })
    }

    /// Starts the handoff: nobody serves these buckets from now on.
    fn begin_handoff(&mut self, moves: &[BucketMove]) -> Result<(), BucketsError> {
        self.change(moves, |assignment, planned| {
            if assignment.owner != planned.from
                || assignment.moving
                    != Some(Moving { other: planned.to, state: MoveState::Copying })
            {
                return Err(invalid_step(assignment, planned));
            }
            assignment.moving = Some(Moving { other: planned.to, state: MoveState::Handoff });
            Ok(())
        })
    }

    /// Makes the targets the owners of these buckets.
    fn finish_handoff(&mut self, moves: &[BucketMove]) -> Result<(), BucketsError> {
        let version = self.version.next();
        self.change(moves, |assignment, planned| {
            let handoff = Some(Moving { other: planned.to, state: MoveState::Handoff });
            if assignment.owner != planned.from || assignment.moving != handoff {
                return Err(invalid_step(assignment, planned));
            }
            hand_over(assignment, planned, version)
        })
    }

    /// Records handoffs that happened under a later map, which was lost together with its catalog.
    fn adopt(&mut self, moves: &[BucketMove]) -> Result<(), BucketsError> {
        let version = self.version.next();
        self.change(moves, |assignment, planned| {
            if assignment.owner != planned.from || planned.to == planned.from {
                return Err(invalid_step(assignment, planned));
            }
            hand_over(assignment, planned, version)
        })
    }

    fn cancel(&mut self, moves: &[BucketMove]) -> Result<(), BucketsError> {
        let version = self.version.next();
        self.change(moves, |assignment, planned| {
            match assignment.moving.take() {
                Some(Moving { state: MoveState::Copying, .. }) => {}
                // The owner may have released the bucket, and acquires it again under this version.
                Some(Moving { state: MoveState::Handoff, .. }) => assignment.since = version,
                Some(Moving { state: MoveState::Moved, .. }) | None => {
                    return Err(invalid_step(assignment, planned));
                }
            }
            Ok(())
        })
    }

    /// Ends migrations. Before the handoff this cancels them; after the handoff it records that the
    /// old owners have deleted their rows.
    fn end_moves(&mut self, moves: &[BucketMove]) -> Result<(), BucketsError> {
        self.change(moves, |assignment, planned| {
            let can_end = match assignment.moving {
                Some(Moving { other: to, state: MoveState::Copying }) => {
                    (assignment.owner, to) == (planned.from, planned.to)
                }
                Some(Moving { other: from, state: MoveState::Moved }) => {
                    (from, assignment.owner) == (planned.from, planned.to)
                }
                _ => false,
            };
            if !can_end {
                return Err(invalid_step(assignment, planned));
            }

            assignment.moving = None;
            Ok(())
        })
    }

    /// Applies all changes under the next version, or none.
    fn change(
        &mut self,
        moves: &[BucketMove],
        mut change: impl FnMut(&mut BucketAssignment, &BucketMove) -> Result<(), BucketsError>,
    ) -> Result<(), BucketsError> {
        let mut changed = self.assignments.clone();
        for planned in moves {
            if let Some(assignment) = changed.get_mut(planned.bucket.index()) {
                change(assignment, planned)?;
            }
        }

        if changed != self.assignments {
            self.assignments = changed;
            self.version = self.version.next();
        }
        Ok(())
    }

    /// Makes the next change take at least this version. Coordinator epochs use different minimums,
    /// so two maps never share a version.
    fn raise_version(&mut self, min_version: MapVersion) {
        self.version = self.version.max(MapVersion(min_version.0.saturating_sub(1)));
    }

    /// Returns the migrations in progress.
    pub fn moves(&self) -> impl Iterator<Item = (BucketMove, MoveState)> {
        self.iter().filter_map(|(bucket, assignment)| {
            let Moving { other, state } = assignment.moving?;
            let (from, to) = match state {
                MoveState::Moved => (other, assignment.owner),
                MoveState::Copying | MoveState::Handoff => (assignment.owner, other),
            };
            Some((BucketMove { bucket, from, to }, state))
        })
    }

    /// Returns the map's version.
    #[must_use]
    pub const fn version(&self) -> MapVersion {
        self.version
    }

    /// Returns the number of buckets.
    #[must_use]
    pub fn count(&self) -> BucketCount {
        BucketCount::new(self.assignments.len()).unwrap_or(BucketCount::MIN)
    }

    /// Returns the owner of a row's bucket.
    #[must_use]
    pub fn assignment_of(&self, key: &[u8]) -> &BucketAssignment {
        self.assignment(self.count().bucket_of(key))
    }

    /// Returns the owner of a bucket.
    ///
    /// # Panics
    /// May panic if the bucket is of a cluster with more buckets.
    #[must_use]
    pub fn assignment(&self, bucket: Bucket) -> &BucketAssignment {
        &self.assignments[bucket.index()]
    }

    /// Returns the shard that holds a row.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.assignment_of(key).owner
    }

    /// Returns all buckets with their owners, by number.
    pub fn iter(&self) -> impl Iterator<Item = (Bucket, &BucketAssignment)> {
        self.count().buckets().zip(&self.assignments)
    }

    /// Returns the number of buckets of each shard that has any.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<ShardId, usize> {
        let mut counts = BTreeMap::new();
        for assignment in &self.assignments {
            *counts.entry(assignment.owner).or_insert(0) += 1;
        }
        counts
    }
}

fn hand_over(
    assignment: &mut BucketAssignment,
    planned: &BucketMove,
    version: MapVersion,
) -> Result<(), BucketsError> {
    assignment.past_owners.retain(|past| *past != planned.to);
    if !assignment.past_owners.contains(&planned.from) {
        assignment.past_owners.push(planned.from);
    }

    if assignment.past_owners.len() > MAX_PAST {
        return Err(BucketsError::TooManyPast { bucket: planned.bucket });
    }

    assignment.owner = planned.to;
    assignment.since = version;
    assignment.moving = Some(Moving { other: planned.from, state: MoveState::Moved });
    Ok(())
}

const fn invalid_step(assignment: &BucketAssignment, planned: &BucketMove) -> BucketsError {
    BucketsError::InvalidStep { bucket: planned.bucket, owner: assignment.owner }
}

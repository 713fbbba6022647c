//! The bucket map for a restore that goes on after the last cut of an expansion.
//!
//! The shards' archived logs end at different steps of a move, so their records decide who owns a
//! bucket. A target acquires a bucket only after all its rows, so the latest acquisition wins. If
//! there is none, the bucket stays with its source, which must then be restored to a position
//! before it deletes the rows.
//!
//! The restored cluster's [migration](crate::migration) brings the logs in line with the new map,
//! and finishes the moves.

use std::collections::BTreeMap;

use outrigger_wal::{Lsn, ShardId};

use super::{Bucket, BucketMove, Buckets, BucketsError, MapVersion, MoveState};

/// A step of a move that the map does not know of.
pub(crate) struct Step {
    pub(crate) shard: i32,
    /// The start of the block that has it.
    pub(crate) block: Lsn,
    pub(crate) bucket: Bucket,
    /// The version of the map under which the shard has acquired or released the bucket.
    pub(crate) version: MapVersion,
    pub(crate) kind: StepKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StepKind {
    Acquire,
    Release,
    /// The first deletion of a row after a release.
    Delete,
}

/// Returns the latest acquisition of each bucket that has one.
fn acquisitions(steps: &[Step]) -> BTreeMap<Bucket, (MapVersion, i32)> {
    let mut latest = BTreeMap::new();
    for step in steps.iter().filter(|step| step.kind == StepKind::Acquire) {
        let found = latest.entry(step.bucket).or_insert((step.version, step.shard));
        *found = (step.version, step.shard).max(*found);
    }
    latest
}

/// Returns a test for the steps in which the last owner of a bucket deletes its rows.
pub(crate) fn loses_rows<'a>(
    map: &'a Buckets,
    steps: &[Step],
) -> impl Fn(&&Step) -> bool + use<'a> {
    let acquired = acquisitions(steps);
    move |step| {
        let assignment = map.assignment(step.bucket);
        let (since, owner) =
            acquired.get(&step.bucket).copied().unwrap_or((assignment.since, assignment.owner.0));
        step.kind == StepKind::Delete && step.shard == owner && step.version > since
    }
}

impl Buckets {
    /// Gives each bucket to its last owner, under a version that overrides all these steps.
    pub(crate) fn take_logged_steps(&mut self, steps: &[Step]) -> Result<(), BucketsError> {
        let newest = steps.iter().map(|step| step.version).max().unwrap_or_default();
        self.raise_version(newest.next());

        let mut adopted = Vec::new();
        for (bucket, (_, shard)) in acquisitions(steps) {
            let from = self.assignment(bucket).owner;
            if from.0 != shard {
                adopted.push(BucketMove { bucket, from, to: ShardId(shard) });
            }
        }
        self.adopt(&adopted)?;

        // An owner that has released a bucket acquires it again under this version. A recorded
        // handoff needs no such step, because the migration resumes it.
        self.version = self.version.next();
        for Step { shard, bucket, .. } in steps {
            let Some(assignment) = self.assignments.get_mut(bucket.index()) else { continue };
            let state = assignment.moving.map(|moving| moving.state);
            if assignment.owner.0 == *shard && state != Some(MoveState::Handoff) {
                assignment.since = self.version;
            }
        }
        Ok(())
    }
}

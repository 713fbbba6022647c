//! The comparison of the bucket map with the logs of the shards that receive or give up buckets.
//!
//! Usually the map records each step before a shard takes it. Two things break that order:
//! - A new generation takes its map from a backup, which may be older than the logs. A target may
//!   then own a bucket that the map has not given to it. Its log is right, and the map adopts that.
//! - A target that has lost commits may no longer know that it owns a bucket. The source may have
//!   deleted the rows by then, so the map is right, and the target acquires the bucket again.
//!
//! The source of a cancelled handoff gets its buckets back in the same way. A past owner that has
//! lost its release records it again, because it would accept direct writes.
//!
//! A shard that has begun empty takes no write to a bucket before it has acquired that here, and
//! releases all others. It acquires a moving bucket only after the target was compared, because the
//! target may own it already.
//!
//! Each shard is compared once in each of its epochs. No routed write depends on that for its
//! safety, because a shard refuses whatever contradicts its log.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_wal::ShardId;

use super::{MigrationAction, MigrationRequest, needs_refill};
use crate::buckets::{Bucket, BucketMove, Buckets, MapVersion, MoveState, MoveStep};
use crate::encoding::MAX_LIST_ITEMS;
use crate::store::{MoveToken, Ownership, OwnershipChange};

/// The progress of the comparisons under one coordinator.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnershipCheck {
    /// The epoch in which each shard's log has agreed with the map.
    agreed: BTreeMap<ShardId, u64>,
    /// The shard that was asked last, with its epoch.
    asked: Option<(ShardId, u64)>,
    /// What its log says, until that is compared.
    answer: Option<Vec<(Bucket, Ownership)>>,
}

impl OwnershipCheck {
    /// Returns the next question or correction, or `None` if all shards agree with the map.
    pub(super) fn next_action(
        &mut self,
        map: &Buckets,
        emptied: &BTreeSet<ShardId>,
        epoch_of: impl Fn(ShardId) -> u64,
    ) -> Option<MigrationAction> {
        if let Some((answer, (shard, epoch))) = self.answer.take().zip(self.asked) {
            let is_emptied = emptied.contains(&shard);
            let mut outgoing = map.moves().filter(|(moving, _)| moving.from == shard);
            let is_map_certain =
                !is_emptied || outgoing.all(|(moving, _)| self.has_agreed(moving.to));

            if let Some(action) = correction(map, shard, &answer, is_emptied, is_map_certain) {
                return Some(action);
            }
            if is_map_certain {
                self.agreed.insert(shard, epoch);
            }
        }

        let mut due = participants(map);
        due.extend(emptied);
        due.retain(|shard| self.agreed.get(shard) != Some(&epoch_of(*shard)));

        // The shards take turns, so one that is down does not hold up the others.
        let last = self.asked.map(|(shard, _)| shard);
        let shard = *due.iter().find(|shard| Some(**shard) > last).or(due.first())?;
        self.asked = Some((shard, epoch_of(shard)));
        Some(MigrationAction::Send(shard, MigrationRequest::ReadOwnership))
    }

    /// Returns whether the log of a shard has agreed with the map, in any of its epochs.
    pub(super) fn has_agreed(&self, shard: ShardId) -> bool {
        self.agreed.contains_key(&shard)
    }

    pub(super) fn answered(&mut self, buckets: Vec<(Bucket, Ownership)>) {
        self.answer = Some(buckets);
    }
}

/// Returns the shards that have received or given up a bucket, or are to receive one.
fn participants(map: &Buckets) -> BTreeSet<ShardId> {
    let moved = map.iter().filter(|(_, assignment)| assignment.since > MapVersion::FIRST);
    let owners = moved.flat_map(|(_, assignment)| {
        assignment.past_owners.iter().copied().chain([assignment.owner])
    });
    owners.chain(map.moves().map(|(moving, _)| moving.to)).collect()
}

/// Returns a step that brings the map and the log of a shard closer, unless they agree. The shard
/// acquires moving buckets only if `is_map_certain`.
fn correction(
    map: &Buckets,
    shard: ShardId,
    log: &[(Bucket, Ownership)],
    is_emptied: bool,
    is_map_certain: bool,
) -> Option<MigrationAction> {
    let mut adopted = Vec::new();
    let mut unreleased = Vec::new();
    let mut forgotten: BTreeMap<u64, Vec<Bucket>> = BTreeMap::new();

    let log: BTreeMap<_, _> = log.iter().map(|(bucket, owned)| (bucket.number(), *owned)).collect();
    for (bucket, assignment) in map.iter() {
        let ownership = log.get(&bucket.number()).copied();
        let since = assignment.since.0;
        let logged = match ownership {
            Some(Ownership::OwnedSince(map_version) | Ownership::NotOwned { map_version, .. }) => {
                map_version
            }
            None if is_emptied => 0,
            None => MapVersion::FIRST.0,
        };

        if assignment.owner == shard {
            // An acquisition would hide from the move that the source has the last copy.
            let awaits_refill =
                matches!(assignment.moving, Some((_, MoveState::Moved))) && needs_refill(ownership);
            let awaits_target = assignment.moving.is_some() && !is_map_certain;
            if logged < since && !awaits_refill && !awaits_target {
                forgotten.entry(since).or_default().push(bucket);
            }
        } else if logged > since && matches!(ownership, Some(Ownership::OwnedSince(_))) {
            adopted.push(BucketMove { bucket, from: assignment.owner, to: shard });
        } else if ownership.is_none() && (is_emptied || assignment.past_owners.contains(&shard)) {
            unreleased.push(bucket);
        }
    }

    if !adopted.is_empty() {
        return Some(MigrationAction::Record(MoveStep::Adopt, adopted));
    }

    if !unreleased.is_empty() {
        unreleased.truncate(MAX_LIST_ITEMS);

        // No attempt has this token, so it lets nobody delete rows.
        let token = MoveToken::default();
        let change = OwnershipChange::Release { map_version: map.version().0, token };
        let request = MigrationRequest::SetOwnership { buckets: unreleased, change };
        return Some(MigrationAction::Send(shard, request));
    }

    let (map_version, mut buckets) = forgotten.pop_first()?;
    buckets.truncate(MAX_LIST_ITEMS);

    let change = OwnershipChange::Acquire { map_version };
    Some(MigrationAction::Send(shard, MigrationRequest::SetOwnership { buckets, change }))
}

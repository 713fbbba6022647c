//! Compares the bucket map with the logs of the shards that receive or release buckets.
//!
//! Usually the map records each step before a shard takes it. Two things break that order:
//! - A new generation takes its map from a backup, which may be older than the logs. A target may
//!   then own a bucket that the map has not given to it. Its log is right, and the map adopts that.
//! - A target that has lost commits may no longer know that it owns a bucket. The source may have
//!   deleted the rows by then, so the map is right, and the target acquires the bucket again.
//!
//! The source of a cancelled handoff gets its buckets back in the same way. A past owner that has
//! lost its release records it again, because it would otherwise accept direct writes.
//!
//! Each shard is compared once in each of its epochs. Usually no write waits for that, because a
//! shard refuses whatever contradicts its log. But one that may have lost commits takes no write
//! until it is *confirmed* here: its log then refuses every bucket that another shard may own.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_wal::ShardId;

use super::{MigrationAction, MigrationRequest, REFILL_VERSION, needs_refill};
use crate::buckets::{Bucket, BucketMove, Buckets, MapVersion, MoveState, MoveStep, Moving};
use crate::encoding::MAX_LIST_ITEMS;
use crate::store::{MoveToken, Ownership, OwnershipChange};

/// What the shards and the map may have lost.
#[derive(Clone, Debug, Default)]
pub(super) struct Rechecks {
    /// The `recheck_epoch` of each shard that has one.
    pub(super) epochs: BTreeMap<ShardId, u64>,
    /// Whether the map may lack steps that were taken in an earlier generation.
    pub(super) is_map_inherited: bool,
}

/// The progress of the comparisons under one coordinator.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnershipCheck {
    /// For each shard, the epoch in which its log agreed with the map and, if necessary, was
    /// confirmed.
    agreed: BTreeMap<ShardId, u64>,
    /// The shards from whose logs the map has nothing more to adopt.
    compared: BTreeSet<ShardId>,
    /// The shard that was asked last, with its epoch.
    asked: Option<(ShardId, u64)>,
    /// What its log says, until that is compared.
    answer: Option<Vec<(Bucket, Ownership)>>,
    /// Whether the last action was its confirmation.
    is_confirming: bool,
}

impl OwnershipCheck {
    /// Returns the next question, correction or confirmation, if there is one.
    pub(super) fn next_action(
        &mut self,
        map: &Buckets,
        rechecks: &Rechecks,
        epoch_of: impl Fn(ShardId) -> u64,
    ) -> Option<MigrationAction> {
        self.is_confirming = false;

        // An answer from an earlier epoch may describe records that have since been lost.
        let asked = self.asked.filter(|(shard, epoch)| *epoch == epoch_of(*shard));
        if let Some((answer, (shard, epoch))) = self.answer.take().zip(asked) {
            let recheck = self.unconfirmed(rechecks).find(|(waiting, _)| *waiting == shard);
            match correction(map, shard, &answer, recheck.is_some()) {
                // Plan the moves first, because otherwise the expansion would end after the adopted
                // ones.
                Some(MigrationAction::Record(..)) if awaits_plan(map, shard) => return None,
                Some(action) => return Some(action),
                None => self.compared.insert(shard),
            };

            match recheck {
                None => {
                    self.agreed.insert(shard, epoch);
                }
                Some((_, recheck_epoch)) if self.knows_moves_from(shard, map, rechecks) => {
                    self.is_confirming = true;

                    let request = MigrationRequest::Confirm { recheck_epoch };
                    return Some(MigrationAction::Send(shard, request));
                }
                Some(_) => {}
            }
        }

        let mut due = participants(map);
        due.retain(|shard| self.agreed.get(shard) != Some(&epoch_of(*shard)));
        due.extend(self.unconfirmed(rechecks).map(|(shard, _)| shard));

        // The shards are asked in rotation, so that one that is down does not block the others.
        let last = self.asked.map(|(shard, _)| shard);
        let shard = *due.iter().find(|shard| Some(**shard) > last).or(due.first())?;
        self.asked = Some((shard, epoch_of(shard)));
        Some(MigrationAction::Send(shard, MigrationRequest::ReadOwnership))
    }

    /// Returns the shards that this coordinator has yet to confirm, with their `recheck_epoch`.
    pub(super) fn unconfirmed(&self, rechecks: &Rechecks) -> impl Iterator<Item = (ShardId, u64)> {
        let epochs = rechecks.epochs.iter().map(|(shard, epoch)| (*shard, *epoch));
        epochs.filter(|(shard, epoch)| self.agreed.get(shard) < Some(epoch))
    }

    /// Returns whether the map has every bucket that another shard has acquired from `source`.
    fn knows_moves_from(&self, source: ShardId, map: &Buckets, rechecks: &Rechecks) -> bool {
        let outgoing = map.moves().filter(|(moving, _)| moving.from == source);
        let unplanned = rechecks.epochs.keys().copied().filter(|shard| awaits_plan(map, *shard));
        let mut targets = outgoing.map(|(moving, _)| moving.to).chain(unplanned);
        !rechecks.is_map_inherited || targets.all(|target| self.compared.contains(&target))
    }

    pub(super) fn answered(&mut self, buckets: Vec<(Bucket, Ownership)>) {
        self.answer = Some(buckets);
    }

    /// Notes that the last request has succeeded.
    pub(super) fn done(&mut self) {
        if self.is_confirming {
            self.agreed.extend(self.asked);
        }
    }
}

/// Returns whether a shard is new, and the map has no moves yet.
fn awaits_plan(map: &Buckets, shard: ShardId) -> bool {
    map.iter().all(|(_, assignment)| assignment.owner != shard && assignment.moving.is_none())
}

/// Returns the shards that have received or given up a bucket, or are to receive one.
fn participants(map: &Buckets) -> BTreeSet<ShardId> {
    let moved = map.iter().filter(|(_, assignment)| assignment.since > MapVersion::FIRST);
    let owners = moved.flat_map(|(_, assignment)| {
        assignment.past_owners.iter().copied().chain([assignment.owner])
    });
    owners.chain(map.moves().map(|(moving, _)| moving.to)).collect()
}

/// Returns a step that reconciles the map with a shard's log, or `None` if they agree.
fn correction(
    map: &Buckets,
    shard: ShardId,
    log: &[(Bucket, Ownership)],
    is_unconfirmed: bool,
) -> Option<MigrationAction> {
    let is_new = awaits_plan(map, shard);
    let mut adopted = Vec::new();
    let mut unreleased: BTreeMap<u64, Vec<Bucket>> = BTreeMap::new();
    let mut forgotten: BTreeMap<u64, Vec<Bucket>> = BTreeMap::new();

    let log: BTreeMap<_, _> = log.iter().map(|(bucket, owned)| (bucket.number(), *owned)).collect();
    for (bucket, assignment) in map.iter() {
        let ownership = log.get(&bucket.number()).copied();
        let since = assignment.since.0;
        let logged = match ownership {
            Some(Ownership::OwnedSince(map_version) | Ownership::NotOwned { map_version, .. }) => {
                map_version
            }
            None => MapVersion::FIRST.0,
        };

        let is_writable = !matches!(ownership, Some(Ownership::NotOwned { .. }));
        let mut release = |map_version| unreleased.entry(map_version).or_default().push(bucket);

        if assignment.owner == shard {
            match assignment.moving {
                Some(Moving { state: MoveState::Moved, .. })
                    if needs_refill(ownership) && is_unconfirmed && is_writable =>
                {
                    release(REFILL_VERSION);
                }
                // If the target acquired the bucket now, the migration would not notice that the
                // source has the last copy.
                Some(Moving { state: MoveState::Moved, .. }) if needs_refill(ownership) => {}
                // The record that ends the handoff may not have reached the catalog yet.
                Some(Moving { state: MoveState::Handoff, .. }) if is_unconfirmed && is_writable => {
                    release(map.version().0);
                }
                _ if logged < since => forgotten.entry(since).or_default().push(bucket),
                _ => {}
            }
        } else if logged > since && is_writable {
            adopted.push(BucketMove { bucket, from: assignment.owner, to: shard });
        } else if is_writable {
            // A client may know of a move that both the map and the target have lost.
            let is_target = is_new || assignment.moving.is_some_and(|moving| moving.other == shard);
            if assignment.past_owners.contains(&shard) || (is_unconfirmed && is_target) {
                release(map.version().0);
            }
        }
    }

    if !adopted.is_empty() {
        return Some(MigrationAction::Record(MoveStep::Adopt, adopted));
    }

    if let Some((map_version, mut buckets)) = unreleased.pop_first() {
        buckets.truncate(MAX_LIST_ITEMS);

        // No attempt has this token, so it authorizes no deletion.
        let token = MoveToken::default();
        let change = OwnershipChange::Release { map_version, token };
        let request = MigrationRequest::SetOwnership { buckets, change };
        return Some(MigrationAction::Send(shard, request));
    }

    let (map_version, mut buckets) = forgotten.pop_first()?;
    buckets.truncate(MAX_LIST_ITEMS);

    let change = OwnershipChange::Acquire { map_version };
    Some(MigrationAction::Send(shard, MigrationRequest::SetOwnership { buckets, change }))
}

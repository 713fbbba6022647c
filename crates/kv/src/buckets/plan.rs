//! Even distribution of buckets with the fewest moves. Deterministic.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_wal::ShardId;

use super::{BucketMove, Buckets, BucketsError};

/// Returns the shards, sorted and without duplicates, if they can share `buckets`.
pub(super) fn validated(
    shards: &[ShardId],
    buckets: usize,
) -> Result<BTreeSet<ShardId>, BucketsError> {
    let set: BTreeSet<_> = shards.iter().copied().collect();
    if set.is_empty() {
        return Err(BucketsError::NoShards);
    }
    if set.len() > buckets || set.first().is_some_and(|first| first.0 < 0) {
        return Err(BucketsError::Shards { found: set.len(), most: buckets });
    }
    Ok(set)
}

pub(super) fn plan_expansion(
    map: &Buckets,
    shards: &[ShardId],
) -> Result<Vec<BucketMove>, BucketsError> {
    let shards = validated(shards, map.count().get())?;
    if let Some((bucket, _)) = map.iter().find(|(_, assignment)| assignment.moving.is_some()) {
        return Err(BucketsError::Moving { bucket });
    }

    let mut open_shares = shares(&map.counts(), &shards);

    // Each shard keeps its first buckets, up to its share. The rest go to shards that have too few.
    let mut surplus = Vec::new();
    for (bucket, assignment) in map.iter() {
        match open_shares.get_mut(&assignment.owner) {
            Some(share) if *share > 0 => *share -= 1,
            _ => surplus.push((bucket, assignment.owner)),
        }
    }

    let receivers = open_shares.iter().flat_map(|(to, lacking)| std::iter::repeat_n(*to, *lacking));
    Ok(surplus
        .into_iter()
        .zip(receivers)
        .map(|((bucket, from), to)| BucketMove { bucket, from, to })
        .collect())
}

/// Returns the number of buckets for each shard. The remainder goes to the shards that hold most
/// now, which minimizes moves.
fn shares(held: &BTreeMap<ShardId, usize>, shards: &BTreeSet<ShardId>) -> BTreeMap<ShardId, usize> {
    let buckets: usize = held.values().sum();
    let share = buckets / shards.len();
    let remainder = buckets % shards.len();
    let mut order: Vec<_> = shards.iter().copied().collect();
    // The sort is stable, so equal shards stay ordered by id.
    order.sort_by_key(|shard| std::cmp::Reverse(held.get(shard).copied().unwrap_or(0)));

    let (larger, smaller) = order.split_at(remainder);
    let larger = larger.iter().map(|shard| (*shard, share + 1));
    let smaller = smaller.iter().map(|shard| (*shard, share));
    larger.chain(smaller).collect()
}

//! Reads the moves of rows in the archived logs, for a restore that goes on after the last cut of an
//! expansion.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_archive::ArchiveError;
use outrigger_archive::internals::{Layout, Reconciled, RowMap, Tail};
use outrigger_cluster::internals::PartitionMap;

use crate::buckets::archived::{Step, StepKind, loses_rows};
use crate::buckets::{Bucket, Buckets, MapVersion};
use crate::store::{Op, OwnershipChange, Write};

/// Returns the map that results from the map of `layout` and the tails after it.
///
/// # Errors
/// The archive cannot be read, or is not that of a key-value store.
pub fn reconcile(layout: &Layout, tails: &[Tail<'_>]) -> Result<Reconciled, ArchiveError> {
    let archived = PartitionMap::of_layout(layout).ok_or_else(|| unreadable("there is no map"))?;
    let mut map = Buckets::from_partition_map(&archived).map_err(unreadable)?;

    let mut steps = Vec::new();
    let mut epoch = 0;
    for tail in tails {
        epoch = epoch.max(read_steps(tail, &map, &mut steps)?);
    }

    // A shard that stops early may in turn lack the acquisition of another shard's rows.
    let mut stops = BTreeMap::new();
    while let Some(step) = steps.iter().find(loses_rows(&map, &steps)) {
        let Step { shard, block, .. } = *step;
        stops.insert(shard, block);
        steps.retain(|step| step.shard != shard || step.block < block);
    }

    let mut result = archived;
    if !steps.is_empty() {
        map.take_logged_steps(&steps).map_err(unreadable)?;
        let moves = u32::try_from(map.moves().count()).unwrap_or(u32::MAX);
        let planned = result.moves.map_or(moves, |progress| progress.planned.max(moves));
        result = map.to_partition_map(planned);
    }

    let PartitionMap { version, shards, moves, value } = result;
    Ok(Reconciled {
        map: RowMap { version, moves, value: value.to_vec() },
        epoch,
        shards: shards.iter().map(|shard| shard.0).collect(),
        stops,
    })
}

/// Returns whether a record may be the write of a client. All others only move or mark rows.
#[must_use]
pub fn is_client_write(body: &Bytes) -> bool {
    !matches!(
        Write::decode(body).map(|write| write.op),
        Ok(Op::Settle | Op::ChangeOwnership { .. } | Op::MoveRow { .. })
    )
}

/// Adds the steps of a tail, and returns the newest epoch of its tokens.
fn read_steps(tail: &Tail<'_>, map: &Buckets, steps: &mut Vec<Step>) -> Result<u64, ArchiveError> {
    let shard = tail.shard;
    let mut released = BTreeMap::new();
    let mut epoch = 0;

    tail.read(|block, record| {
        let (number, map_version, kind) = match Write::decode(&record.body).map_err(unreadable)?.op
        {
            Op::ChangeOwnership { bucket, change: OwnershipChange::Acquire { map_version } } => {
                (bucket, map_version, StepKind::Acquire)
            }
            Op::ChangeOwnership {
                bucket,
                change: OwnershipChange::Release { map_version, token },
            } => {
                epoch = epoch.max(token.epoch);
                let latest = released.entry(bucket).or_default();
                *latest = map_version.max(*latest);
                (bucket, map_version, StepKind::Release)
            }
            Op::ChangeOwnership { change: OwnershipChange::Receive { token }, .. } => {
                epoch = epoch.max(token.epoch);
                return Ok(());
            }
            Op::MoveRow { key, value: None, .. } => {
                let bucket = map.count().bucket_of(&key).number();
                let Some(map_version) = released.remove(&bucket) else { return Ok(()) };
                (bucket, map_version, StepKind::Delete)
            }
            _ => return Ok(()),
        };

        let bucket = Bucket::new(number).filter(|bucket| bucket.count() == map.count());
        let bucket = bucket.ok_or_else(|| unreadable("a record names an unknown bucket"))?;
        let version = MapVersion(map_version);
        if version > map.assignment(bucket).since {
            steps.push(Step { shard, block, bucket, version, kind });
        }
        Ok(())
    })?;
    Ok(epoch)
}

fn unreadable(cause: impl std::fmt::Display) -> ArchiveError {
    ArchiveError::NotRestorable(format!("the moves of rows in the archive cannot be read: {cause}"))
}

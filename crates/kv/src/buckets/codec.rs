//! Encoding of a bucket map, in little-endian order, and its place in the catalog.
//!
//! The map starts with the format's version `u8` (1) and its own version `u64`. Then follows for
//! each bucket:
//!
//! - the owner `i32`
//! - the version of the map that assigned it, `u64`
//! - the past owners: count `u16`, then `i32` each
//! - the state of its migration `u8`: 0 none, 1 copying, 2 handoff, 3 moved
//! - the other shard `i32`, unless that state is 0
//!
//! Decoding is total and accepts only states that a bucket can reach.

use bytes::Bytes;
use outrigger_cluster::catalog::{MoveProgress, PartitionMap};
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};

use super::{BUCKETS, BucketAssignment, Buckets, MapVersion, MoveState};

/// Maximum number of past owners of a bucket.
pub const MAX_PAST: usize = 64;

const VERSION: u8 = 1;
const PAST: &str = "the number of past owners";
const PAST_BYTES: usize = 4;

impl Buckets {
    /// Returns the map as the catalog stores it. `planned` is the number of buckets that the
    /// current expansion moves.
    ///
    /// # Errors
    /// Never fails for a map that was built by its own methods.
    pub fn to_partition_map(&self, planned: u32) -> Result<PartitionMap, CodecError> {
        let moves: Vec<_> = self.moves().collect();
        let shards = moves.iter().flat_map(|(one, _)| [one.from, one.to]);
        let left = moves.iter().filter(|(_, state)| *state != MoveState::Moved).count();
        let left = u32::try_from(left).unwrap_or(u32::MAX);
        let progress = MoveProgress { moved: planned.saturating_sub(left), planned };
        Ok(PartitionMap {
            version: self.version.0,
            shards: self.counts().into_keys().chain(shards).collect(),
            moves: (!moves.is_empty()).then_some(progress),
            value: self.encode()?,
        })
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

    /// Encodes the map.
    pub(super) fn encode(&self) -> Result<Bytes, CodecError> {
        let mut put = FieldWriter::versioned(VERSION);
        put.u64(self.version.0);
        for assignment in &self.assignments {
            put.i32(assignment.owner.0);
            put.u64(assignment.since.0);
            put.list(PAST, MAX_PAST, &assignment.past_owners, |put, owner| put.i32(owner.0));
            match assignment.moving {
                None => put.u8(0),
                Some((other, state)) => {
                    put.u8(match state {
                        MoveState::Copying => 1,
                        MoveState::Handoff => 2,
                        MoveState::Moved => 3,
                    });
                    put.i32(other.0);
                }
            }
        }
        put.finish()
    }

    /// Decodes a map.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::versioned(bytes, VERSION)?;
        let version = MapVersion(take.u64()?);
        let rows =
            (0..BUCKETS).map(|_| take_assignment(&mut take, version)).collect::<Result<_, _>>()?;
        take.expect_end()?;
        Ok(Self { version, assignments: rows })
    }
}

fn take_assignment(
    take: &mut FieldReader<'_>,
    version: MapVersion,
) -> Result<BucketAssignment, CodecError> {
    let owner = take.shard()?;
    let since = MapVersion(take.u64()?);
    let past = take.list(PAST, MAX_PAST, PAST_BYTES, FieldReader::shard)?;
    let moving = match take.u8()? {
        0 => None,
        1 => Some((take.shard()?, MoveState::Copying)),
        2 => Some((take.shard()?, MoveState::Handoff)),
        3 => Some((take.shard()?, MoveState::Moved)),
        _ => return Err(CodecError::Malformed { what: "unknown state of a migration" }),
    };
    if since < MapVersion::FIRST || since > version {
        return Err(CodecError::Malformed {
            what: "a bucket was assigned in an unknown version of \
                                                  the map",
        });
    }
    let twice = past.iter().enumerate().any(|(at, found)| {
        *found == owner || found.0 < 0 || past.iter().take(at).any(|other| other == found)
    });
    let nowhere = moving.is_some_and(|(other, state)| {
        other == owner || other.0 < 0 || (state == MoveState::Moved && !past.contains(&other))
    });
    if owner.0 < 0 || twice || nowhere {
        return Err(CodecError::Malformed { what: "the owners of a bucket contradict each other" });
    }
    Ok(BucketAssignment { owner, since, past_owners: past, moving })
}

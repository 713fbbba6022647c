//! Buckets, and the hash that puts each row into one.
//!
//! A cluster chooses the number of its buckets when it is created, and keeps it. Each possible
//! count uses a separate range of bucket numbers, so a shard can compute a row's bucket without the
//! map.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// A new cluster has at least this many buckets for each content, so that they stay about equally
/// large after an expansion.
const BUCKETS_PER_CONTENT: usize = 16;

/// The number of buckets in a cluster: a power of two from 1,024 to 8,192.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BucketCount(u16);

impl BucketCount {
    /// The count of a cluster that begins with up to 64 contents.
    pub const MIN: Self = Self(1 << 10);
    /// The count of a cluster that begins with more than 256 contents. A larger map would not fit
    /// into a record of the catalog.
    pub const MAX: Self = Self(1 << 13);

    /// Returns the count for a new cluster with this many contents.
    #[must_use]
    pub fn for_contents(contents: usize) -> Self {
        let wanted = contents.saturating_mul(BUCKETS_PER_CONTENT).checked_next_power_of_two();
        wanted.and_then(|wanted| Self::new(wanted.max(Self::MIN.get()))).unwrap_or(Self::MAX)
    }

    /// Returns `None` unless a cluster can have this many buckets.
    pub(crate) fn new(count: usize) -> Option<Self> {
        let count = u16::try_from(count).ok()?;
        let is_valid = count.is_power_of_two() && (Self::MIN.0..=Self::MAX.0).contains(&count);
        is_valid.then_some(Self(count))
    }

    #[must_use]
    pub const fn get(self) -> usize {
        self.0 as usize
    }

    /// Returns the bucket of a row, from the upper bits of the XXH3-64 (seed 0) of its key. This
    /// never changes.
    #[must_use]
    pub fn bucket_of(self, key: &[u8]) -> Bucket {
        let index = xxh3_64(key) >> (u64::BITS - self.0.ilog2());
        Bucket(self.first_number() + u16::try_from(index).unwrap_or_default())
    }

    /// Returns all buckets, in the order of their numbers.
    pub fn buckets(self) -> impl Iterator<Item = Bucket> {
        (self.first_number()..self.first_number() + self.0).map(Bucket)
    }

    /// The bucket numbers of all smaller counts come before this one.
    const fn first_number(self) -> u16 {
        self.0 - Self::MIN.0
    }
}

/// A group of rows that has one owning shard and moves between shards as a unit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "u16")]
pub struct Bucket(u16);

/// No cluster can have a bucket with this number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the bucket number is out of range")]
pub struct InvalidBucket;

impl TryFrom<u16> for Bucket {
    type Error = InvalidBucket;

    fn try_from(number: u16) -> Result<Self, Self::Error> {
        Self::new(number).ok_or(InvalidBucket)
    }
}

impl Bucket {
    /// Returns the bucket with this number, if any cluster can have one.
    #[must_use]
    pub const fn new(number: u16) -> Option<Self> {
        let end = BucketCount::MAX.first_number() + BucketCount::MAX.0;
        if number < end { Some(Self(number)) } else { None }
    }

    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }

    /// Returns the number of buckets in this bucket's cluster.
    #[must_use]
    pub const fn count(self) -> BucketCount {
        BucketCount(1 << (self.0 + BucketCount::MIN.0).ilog2())
    }

    /// Returns the position among the buckets of its cluster.
    pub(crate) const fn index(self) -> usize {
        (self.0 - self.count().first_number()) as usize
    }
}

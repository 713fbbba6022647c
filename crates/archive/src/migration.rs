//! Reads what early 0.1 stored in an archive, and in the catalog of a second site.
//!
//! Early 0.1 (commit ae661369) used the same envelope version as 0.1, but laid out two manifests
//! differently, and hashed layouts differently. Everything is converted in memory, so reading an
//! archive never changes it. A manifest gets the current layout when its owner next updates it.
//!
//! Postcard stores no names, so [`decode_manifest`](crate::document::decode_manifest) tries both
//! layouts, and accepts a manifest only if exactly one meaning accounts for all of its bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_wal::ClusterId;
use xxhash_rust::xxh3::xxh3_64;

use crate::clock::Uptime;
use crate::cluster_manifest::{ClusterManifest, Layout, Period};
use crate::document::Migrated;
use crate::manifest::Manifest;
use crate::target::Time;
use crate::timeline::Position;

/// The revision of a shard's manifest, and its fields before `uploader`.
type BeforeUploader =
    (u64, ClusterId, i32, Position, u64, Uptime, Duration, Option<Position>, Duration);

/// Postcard's encodings of `Some`, and of an empty set.
const SOME: u8 = 1;
const EMPTY_SET: u8 = 0;

impl Migrated for Manifest {
    /// Decodes an early manifest of a shard, whose `uploader` was a bare id.
    fn decode_earlier(plain: &[u8]) -> Option<(u64, Self)> {
        let (_, rest) = postcard::take_from_bytes::<BeforeUploader>(plain).ok()?;

        // Zero meant that there was none. That is also the encoding of `None`, so the layouts agree.
        if rest.first() == Some(&0) {
            return None;
        }
        postcard::from_bytes_exact(&[plain.strip_suffix(rest)?, &[SOME], rest].concat()).ok()
    }
}

impl Migrated for ClusterManifest {
    /// Decodes an early manifest of a cluster, which ended before `uncut_shards`.
    fn decode_earlier(plain: &[u8]) -> Option<(u64, Self)> {
        let (revision, mut manifest): (u64, Self) =
            postcard::from_bytes_exact(&[plain, &[EMPTY_SET]].concat()).ok()?;

        // The expansion of an embedder's cluster began no new period, so the layout lacks the added
        // shards, and a restore would leave their data out. The last cut has them.
        for period in manifest.periods.iter_mut().filter(|period| is_embedders(&period.layout)) {
            period.layout.shards.extend(period.last.positions.keys());
        }
        Some((revision, manifest))
    }
}

/// Splits the periods that were widened when they were decoded, so that the times before a
/// shard was added can be restored without it. Only the shards' own manifests have those times.
pub(crate) fn split_at_expansions(cluster: &mut ClusterManifest, shards: &BTreeMap<i32, Manifest>) {
    for mut period in std::mem::take(&mut cluster.periods) {
        let mut additions = BTreeSet::new();
        for shard in added_shards(&period) {
            let added_at = match shards.get(&shard) {
                // If the first timeline has expired, the shard may have had data at any time.
                Some(manifest) => manifest.timeline(1).map_or(Time(0), |first| first.began),
                // It has not been archived yet, which must not make the other shards unrestorable.
                None => period.last.ended,
            };
            additions.insert((added_at, shard));
        }

        let mut absent = BTreeSet::from_iter(additions.iter().map(|(_, shard)| *shard));
        for (added_at, shard) in additions {
            if added_at > period.first.ended {
                let mut before = period.clone();
                before.layout.shards = &period.layout.shards - &absent;
                before.last.began = added_at;
                before.last.ended = added_at;
                before.is_open = false;
                cluster.periods.push(before);

                period.first.began = added_at;
                period.first.ended = added_at;
            }
            absent.remove(&shard);
        }
        cluster.periods.push(period);
    }
}

/// Returns the shards of a widened period that its first cut lacks. Any other period begins with a
/// cut of its whole layout.
fn added_shards(period: &Period) -> impl Iterator<Item = i32> {
    let is_added = |shard: &i32| {
        is_embedders(&period.layout)
            && !period.first.positions.contains_key(shard)
            && period.last.positions.contains_key(shard)
    };
    period.layout.shards.iter().copied().filter(is_added)
}

const fn is_embedders(layout: &Layout) -> bool {
    layout.map.is_some() && !layout.is_key_value
}

impl Layout {
    /// Returns whether the [fingerprint](Self::fingerprint) that a second site has stored names this
    /// layout.
    #[must_use]
    pub fn has_fingerprint(&self, stored: u64) -> bool {
        // The early hash covered only the map, which identifies a layout of the key-value store. No
        // other cluster is followed.
        let map = self.map.as_ref().filter(|_| self.is_key_value);
        stored == self.fingerprint() || map.is_some_and(|map| stored == xxh3_64(&map.value))
    }
}

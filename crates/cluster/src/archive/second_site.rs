//! How a second site follows an expansion of its source, and how it is promoted.
//!
//! The followers repeat the source's moves of rows like any other log, each at its own pace. So
//! between two layouts a row may have left one shard and not yet reached the other. The site
//! therefore crosses an expansion in two changes of its catalog:
//!
//! 1. The settings name the source's new layout, which lets the followers go on towards it.
//! 2. Once all of them have reached it, the catalog gets its partition map.
//!
//! In between the site is *in transit*: it is not promoted, and its own archive records no cut.

use outrigger_archive::ArchiveError;
use outrigger_archive::internals::{FollowMode, FollowSource, Inventory, Layout};
use outrigger_wal::ShardId;

use super::settings::{ArchiveSettings, FollowSettings, ShardReport};
use crate::catalog::{Change, PartitionMap};

impl PartitionMap {
    /// Returns the map of an archived layout.
    #[must_use]
    pub fn of_layout(layout: &Layout) -> Option<Self> {
        layout.map.as_ref().map(|map| Self {
            version: map.version,
            shards: layout.shards.iter().copied().map(ShardId).collect(),
            moves: map.moves,
            value: map.value.clone().into(),
        })
    }
}

impl FollowSettings {
    /// Returns whether the followers head for another layout than the site's `own`.
    pub(super) fn is_in_transit(&self, own: &Layout) -> bool {
        own.map.is_some() && !own.has_fingerprint(self.source.layout)
    }

    /// Returns whether [`Self::next_change`] may find a change. It needs the inventory of the
    /// source, which costs requests to its archive.
    pub(super) fn is_change_due(&self, own: &Layout, shards: &[ShardReport]) -> bool {
        if self.is_in_transit(own) {
            return true;
        }

        match self.mode {
            FollowMode::Follow => shards.iter().any(|report| report.follow.is_layout_over),
            mode => mode == FollowMode::PreparePromotion,
        }
    }

    /// Returns the source after its expansion, and fails if the site has too few `shards` for it.
    pub(super) fn next_source(
        &self,
        shards: usize,
        source: &Inventory,
    ) -> Result<Option<FollowSource>, ArchiveError> {
        let Some(expanded) = self.source.expanded(source)? else { return Ok(None) };
        let needed = expanded.layout_in(source)?.shards.len();
        if needed > shards {
            return Err(ArchiveError::NotRestorable(format!(
                "the source was expanded to {needed} contents (shards); to keep following it, \
                 expand this site to the same number with `outrigger expand FILE`"
            )));
        }

        Ok(Some(expanded))
    }

    /// Returns the next change of the catalog, which has these `settings` and the layout `own`.
    /// `may_move` tells whether the site's own archive is ready for moves of rows.
    pub(super) fn next_change(
        &self,
        settings: &ArchiveSettings,
        own: &Layout,
        shards: &[ShardReport],
        may_move: bool,
        source: &Inventory,
    ) -> Result<Option<Change>, ArchiveError> {
        let Some(own_map) = &own.map else { return Ok(None) };
        if self.is_in_transit(own) {
            return self.end_transit(own_map.version, shards, source);
        }

        let next = self.next_settings(shards.len(), may_move, source)?;
        if next == *self {
            return Ok(None);
        }

        let value = ArchiveSettings { follow: Some(next), ..settings.clone() }.encode();
        Ok(Some(Change::SetArchiveSettings { expected: Some(settings.encode()), value }))
    }

    /// Returns the change to the new partition map, once all its shards have reached the new
    /// layout.
    fn end_transit(
        &self,
        own_version: u64,
        shards: &[ShardReport],
        source: &Inventory,
    ) -> Result<Option<Change>, ArchiveError> {
        let layout = self.source.layout_in(source)?;
        let arrived =
            shards.iter().filter(|report| report.follow.has_layout).map(|report| &report.shard.0);
        if arrived.ne(&layout.shards) {
            return Ok(None);
        }
        let Some(mut map) = PartitionMap::of_layout(layout) else { return Ok(None) };

        // Versions must grow, and a rebuilt catalog may have given its map a higher one than the
        // source's.
        map.version = map.version.max(own_version.saturating_add(1));
        Ok(Some(Change::SetPartitionMap { expected: Some(own_version), map: map.into() }))
    }

    /// Returns the settings for the next step: following an expansion of the source, or else
    /// completing a promotion. They are unchanged if neither is due.
    fn next_settings(
        &self,
        shards: usize,
        may_move: bool,
        source: &Inventory,
    ) -> Result<Self, ArchiveError> {
        let mut next = self.clone();
        let is_promoting = self.mode == FollowMode::PreparePromotion;
        if let Some(expanded) = self.next_source(shards, source)? {
            // A site in transit cannot be promoted without the source's archive. So it waits until
            // the expansion is complete and crosses it in one go, unless it is being promoted now.
            let layout = expanded.layout_in(source)?;
            let is_settled = layout.map.as_ref().is_some_and(|map| map.moves.is_none());
            if may_move && (is_settled || is_promoting) {
                next.source = expanded;
            }
        } else if is_promoting {
            next.mode = FollowMode::Promote;
        }
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use outrigger_archive::Location;
    use outrigger_archive::internals::{Archive, ConsistentCut, RowMap};
    use outrigger_wal::ClusterId;

    use super::*;

    #[test]
    fn of_two_writers_that_replace_the_same_settings_the_first_wins() {
        let mut state = crate::catalog::CatalogState::default();
        let mut set = |expected: Option<&'static str>, value: &'static str| {
            let change = Change::SetArchiveSettings {
                expected: expected.map(Into::into),
                value: value.into(),
            };
            state.apply(1, &change, outrigger_replica::internals::Rules::all()).is_ok()
        };
        assert!(set(None, "old"));
        assert!(set(Some("old"), "first"));
        assert!(set(Some("old"), "first"));
        assert!(!set(Some("old"), "second"));
        assert_eq!(state.archive_settings, Some("first".into()));
    }

    #[test]
    fn a_site_in_transit_gets_neither_map_nor_promotion_before_all_shards_have_arrived() {
        let [old, new] = [1_u8, 2].map(|count| Layout {
            shards: (0..count.into()).collect(),
            map: Some(RowMap { version: count.into(), moves: None, value: vec![count] }),
            is_key_value: true,
        });

        let dir = tempfile::tempdir().unwrap();
        let location = Location::new(format!("file://{}", dir.path().display()));
        let archive = Archive::open(&location).unwrap();
        archive.begin(ClusterId(1)).unwrap();
        archive
            .record_layout(ClusterId(1), 1, &new, true, Some(&ConsistentCut::default()))
            .unwrap();

        let mut source = FollowSource::default();
        let inventory = Inventory::read(&archive).unwrap();
        source.layout = new.fingerprint();

        let follow = FollowSettings { location, source, mode: FollowMode::PreparePromotion };
        let next = |shards: &[ShardReport]| {
            follow.next_change(&ArchiveSettings::default(), &old, shards, true, &inventory).unwrap()
        };
        let mut shards =
            [0, 1].map(ShardId).map(|shard| ShardReport { shard, ..ShardReport::default() });
        shards[0].follow.has_layout = true;
        assert!(next(&shards).is_none());

        shards[1].follow.has_layout = true;
        assert!(matches!(next(&shards), Some(Change::SetPartitionMap { expected: Some(1), .. })));
    }
}

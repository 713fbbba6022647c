//! A simulated file: the page cache that a running system sees, and the platter, which survives a
//! power cut.
//!
//! Only bytes that a sync or a durable write covered are certain to be on the platter. A sector of
//! 512 bytes is written atomically, larger ranges are not.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::internals::disk::{Page, SparseBytes};

use super::survival::{CrashReport, Survival};
use crate::rng::Rng;

/// The largest unit that the disk writes atomically.
pub(super) const SECTOR_BYTES: u64 = 512;
const SECTOR_USIZE: usize = 512;
/// A set of the sectors of a page has one bit for each.
pub(super) const ALL_SECTORS: u8 = 0xFF;

/// The cached and the durable contents of a file.
#[derive(Clone, Default)]
pub(super) struct SimFile {
    cache: SparseBytes,
    platter: SparseBytes,
    /// Pages that are not on the platter yet, with the stamp of their last change.
    dirty: BTreeMap<u64, u64>,
    /// The platter before the file was emptied, until that change is durable.
    before_empty: Option<SparseBytes>,
    /// Sectors that cannot be read until they are written again.
    unreadable: BTreeSet<u64>,
}

/// The pages that a sync must make durable, as they were when it was submitted.
#[derive(Clone)]
pub(super) struct Snapshot {
    pages: Vec<(u64, u64, Option<Page>)>,
    len: u64,
}

impl SimFile {
    /// Returns a file with durable contents.
    pub(super) fn durable(contents: &[u8]) -> Self {
        let mut file = Self::default();
        file.cache.write(0, contents);
        file.platter = file.cache.clone();
        file
    }

    pub(super) const fn cache(&self) -> &SparseBytes {
        &self.cache
    }

    pub(super) const fn platter(&self) -> &SparseBytes {
        &self.platter
    }

    /// Reads from the cache. Returns `None` if a sector in the range is unreadable.
    pub(super) fn read(&self, at: u64, len: u64) -> Option<Bytes> {
        let end = at.saturating_add(len).min(self.cache.len());
        let sectors = at / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES);
        if !sectors.is_empty() && self.unreadable.range(sectors).next().is_some() {
            return None;
        }
        Some(self.cache.read(at, len))
    }

    /// Reads what the device holds. Dirty pages are sent to it first, without becoming durable.
    /// Clean pages come from the platter, whatever the cache contains. Returns `None` if a sector
    /// in the range is unreadable.
    pub(super) fn read_device(&self, at: u64, len: u64) -> Option<Bytes> {
        let shown = self.read(at, len)?;
        let mut found = SparseBytes::default();
        found.write(0, &shown);

        for page in pages(at, shown.len() as u64) {
            if !self.dirty.contains_key(&page) {
                let start = (page * PAGE_BYTES).max(at);
                let end = (page + 1).saturating_mul(PAGE_BYTES).min(at + shown.len() as u64);
                found.zero(start - at, end - start);
                found.write(start - at, &self.platter.read(start, end - start));
            }
        }
        Some(found.read(0, shown.len() as u64))
    }

    /// Writes to the cache.
    pub(super) fn write(&mut self, at: u64, bytes: &[u8], stamp: u64) {
        self.cache.write(at, bytes);
        self.touch(at, bytes.len() as u64, stamp);
    }

    /// Writes zeros to the cache.
    pub(super) fn zero(&mut self, at: u64, len: u64, stamp: u64) {
        self.cache.zero(at, len);
        self.touch(at, len, stamp);
    }

    fn touch(&mut self, at: u64, len: u64, stamp: u64) {
        for page in pages(at, len) {
            self.dirty.insert(page, stamp);
        }

        for sector in at / SECTOR_BYTES..at.saturating_add(len).div_ceil(SECTOR_BYTES) {
            if self.unreadable.is_empty() {
                break;
            }
            self.unreadable.remove(&sector);
        }
    }

    /// Writes through to the platter: these bytes and the length that they need, nothing else.
    pub(super) fn write_durably(&mut self, at: u64, bytes: &[u8], stamp: u64) {
        let end = at.saturating_add(bytes.len() as u64);
        let before: BTreeSet<u64> = pages(at, bytes.len() as u64)
            .filter(|page| self.dirty.contains_key(page) && !covers(at, end, *page))
            .collect();
        self.write(at, bytes, stamp);

        for page in pages(at, bytes.len() as u64) {
            self.write_sectors(page, sectors_within(at, end, page));
            if !before.contains(&page) {
                self.dirty.remove(&page);
            }
        }

        self.before_empty = None;
        if self.platter.len() < end {
            self.platter.set_len(end);
        }
    }

    /// Returns what a sync that is submitted now must cover.
    pub(super) fn snapshot(&self) -> Snapshot {
        let pages = self
            .dirty
            .iter()
            .map(|(page, stamp)| (*page, *stamp, self.cache.page(*page).cloned()))
            .collect();
        Snapshot { pages, len: self.cache.len() }
    }

    /// Completes a sync. A page that was written again meanwhile becomes durable in its earlier
    /// version.
    pub(super) fn synced(&mut self, snapshot: Snapshot) {
        self.before_empty = None;
        for (page, stamp, contents) in snapshot.pages {
            let Some(now) = self.dirty.get(&page) else {
                continue;
            };
            if *now == stamp {
                self.dirty.remove(&page);
            }
            self.platter.set_page(page, contents);
        }

        if self.platter.len() < snapshot.len {
            self.platter.set_len(snapshot.len);
        }
    }

    /// Fails a sync of these pages. Some were written, at least one was not, and all are clean now.
    /// The cache still returns them, but no later sync writes them.
    pub(super) fn fail_sync(&mut self, range: Range<u64>, rng: &mut Rng) {
        let failing: Vec<u64> = self.dirty.range(range).map(|(page, _)| *page).collect();
        let lost = rng.pick(&failing).copied();
        for page in failing {
            if Some(page) != lost && rng.chance_per_mille(500) {
                self.write_sectors(page, ALL_SECTORS);
            }
            self.dirty.remove(&page);
        }
    }

    /// Lets the operating system write some dirty sectors of the range.
    pub(super) fn write_back(&mut self, range: Range<u64>, per_mille: u32, rng: &mut Rng) {
        let dirty: Vec<u64> = self.dirty.range(range).map(|(page, _)| *page).collect();
        for page in dirty {
            if rng.chance_per_mille(per_mille) {
                let sectors =
                    if rng.chance_per_mille(700) { ALL_SECTORS } else { random_sectors(rng) };
                self.write_sectors(page, sectors);
            }
        }
    }

    /// Empties the file. The old contents can return until this is durable.
    pub(super) fn empty(&mut self) {
        let old = std::mem::take(&mut self.platter);
        self.before_empty.get_or_insert(old);
        self.cache = SparseBytes::default();
        self.dirty.clear();
        self.unreadable.clear();
    }

    /// Drops clean pages from the cache, so that reads return what the platter holds.
    pub(super) fn drop_clean_pages(&mut self) {
        let dirty: Vec<(u64, Option<Page>)> =
            self.dirty.keys().map(|page| (*page, self.cache.page(*page).cloned())).collect();
        let len = self.cache.len();
        self.cache = self.platter.clone();
        self.cache.set_len(len);

        for (page, contents) in dirty {
            self.cache.set_page(page, contents);
        }
    }

    /// Clears the cache. Any part of the dirty data may have reached the platter.
    pub(super) fn power_cut(&mut self, rng: &mut Rng, report: &mut CrashReport) {
        match self.before_empty.take() {
            Some(old) if rng.chance_per_mille(500) => {
                self.platter = old;
                report.pages_lost += self.dirty.len() as u64;
            }
            _ => self.keep_some_dirty_pages(rng, report),
        }

        self.dirty.clear();
        self.cache = self.platter.clone();
    }

    /// Clears the cache. `names` decides whether a changed size survives, `pages` which sectors of
    /// a changed page do. Both receive the next number, as the report counts them.
    pub(super) fn power_cut_to(
        &mut self,
        names: &dyn Fn(u64) -> bool,
        pages: &dyn Fn(u64) -> u8,
        report: &mut CrashReport,
    ) {
        let has_unsynced_size =
            self.before_empty.is_some() || self.platter.len() != self.cache.len();
        let keeps_size = !has_unsynced_size || names(report.names_kept + report.names_lost);
        if has_unsynced_size && keeps_size {
            report.names_kept += 1;
        }
        if has_unsynced_size && !keeps_size {
            report.names_lost += 1;
        }

        let old = self.before_empty.take();
        let dirty = std::mem::take(&mut self.dirty);
        if keeps_size {
            self.platter.set_len(self.cache.len());
        } else if let Some(old) = old {
            // The file was never emptied, so no later write can have survived.
            self.cache = old.clone();
            self.platter = old;
        }

        let end = self.platter.len();
        for page in dirty.into_keys().filter(|page| page.saturating_mul(PAGE_BYTES) < end) {
            if is_same_page(self.cache.page(page), self.platter.page(page)) {
                continue;
            }

            let sectors = pages(report.pages_kept + report.pages_lost + report.pages_torn);
            match sectors {
                0 => report.pages_lost += 1,
                ALL_SECTORS => report.pages_kept += 1,
                _ => report.pages_torn += 1,
            }
            self.write_sectors(page, sectors);
        }

        self.cache = self.platter.clone();
    }

    fn keep_some_dirty_pages(&mut self, rng: &mut Rng, report: &mut CrashReport) {
        let dirty: Vec<u64> = self.dirty.keys().copied().collect();
        let survival = Survival::random(&dirty, rng);
        for page in dirty {
            let sectors = survival.sectors(page, rng);
            match sectors {
                0 => report.pages_lost += 1,
                ALL_SECTORS => report.pages_kept += 1,
                _ => report.pages_torn += 1,
            }
            self.write_sectors(page, sectors);
        }

        let durable = self.platter.len();
        let seen = self.cache.len();
        let len = match rng.below(4) {
            0 => durable,
            1 => rng.range(durable..seen) / SECTOR_BYTES * SECTOR_BYTES,
            _ => seen,
        };
        self.platter.set_len(len.max(durable));
    }

    /// Flips a bit in the cache and on the platter. Returns whether the byte exists.
    pub(super) fn flip_bit(&mut self, at: u64, bit: u8) -> bool {
        if at >= self.cache.len() {
            return false;
        }

        for side in [&mut self.cache, &mut self.platter] {
            let there = side.read(at, 1).first().copied();
            if let Some(byte) = there {
                side.write(at, &[byte ^ (1 << (bit % 8))]);
            }
        }
        true
    }

    /// Simulates a lost write: the device never wrote the page of this byte, and the cache no
    /// longer has it. The page reads as zeros. Returns whether it exists.
    pub(super) fn lose_page(&mut self, at: u64) -> bool {
        let page = at / PAGE_BYTES;
        if at >= self.cache.len() {
            return false;
        }

        self.dirty.remove(&page);
        self.cache.set_page(page, None);
        self.platter.set_page(page, None);
        true
    }

    /// Simulates a misdirected write: the page of the first byte was written over that of the
    /// second one. Returns whether both exist.
    pub(super) fn misdirect_page(&mut self, at: u64, to: u64) -> bool {
        let written = self.cache.page(at / PAGE_BYTES).cloned();
        if to >= self.cache.len() || !self.lose_page(at) {
            return false;
        }

        self.dirty.remove(&(to / PAGE_BYTES));
        self.cache.set_page(to / PAGE_BYTES, written.clone());
        self.platter.set_page(to / PAGE_BYTES, written);
        true
    }

    /// Makes the sector at this byte unreadable until it is written again.
    pub(super) fn break_sector(&mut self, at: u64) {
        self.unreadable.insert(at / SECTOR_BYTES);
    }

    /// Writes sectors of a page from the cache to the platter. Bit 0 is the first sector.
    fn write_sectors(&mut self, page: u64, sectors: u8) {
        let from = self.cache.page(page);
        match sectors {
            0 => {}
            ALL_SECTORS => self.platter.set_page(page, from.cloned()),
            _ => {
                let mut merged =
                    self.platter.page(page).cloned().unwrap_or_else(|| Arc::new([0; 4096]));
                let whole = Arc::make_mut(&mut merged);
                for (index, into) in whole.as_chunks_mut::<SECTOR_USIZE>().0.iter_mut().enumerate()
                {
                    if sectors & (1 << index) == 0 {
                        continue;
                    }
                    match from.and_then(|page| page.as_chunks::<SECTOR_USIZE>().0.get(index)) {
                        Some(bytes) => into.copy_from_slice(bytes),
                        None => into.fill(0),
                    }
                }
                self.platter.set_page(page, Some(merged));
            }
        }
    }
}

/// Returns whether two pages are equal. A missing page consists of zeros.
fn is_same_page(left: Option<&Page>, right: Option<&Page>) -> bool {
    match (left, right) {
        (Some(left), Some(right)) => left == right,
        (Some(page), None) | (None, Some(page)) => page.iter().all(|byte| *byte == 0),
        (None, None) => true,
    }
}

/// Returns a random set of sectors.
pub(super) fn random_sectors(rng: &mut Rng) -> u8 {
    rng.next_u64().to_le_bytes()[0]
}

/// Returns the pages that a range of bytes touches.
pub(super) fn pages(at: u64, len: u64) -> Range<u64> {
    if len == 0 {
        return 0..0;
    }
    at / PAGE_BYTES..at.saturating_add(len).div_ceil(PAGE_BYTES)
}

fn covers(at: u64, end: u64, page: u64) -> bool {
    sectors_within(at, end, page) == ALL_SECTORS
        && at <= page * PAGE_BYTES
        && end >= (page + 1).saturating_mul(PAGE_BYTES)
}

/// Returns the sectors of a page that a range of bytes touches.
fn sectors_within(at: u64, end: u64, page: u64) -> u8 {
    let start = page * PAGE_BYTES;
    let mut sectors = 0;
    for sector in 0..8_u64 {
        let from = start + sector * SECTOR_BYTES;
        if at < from + SECTOR_BYTES && from < end {
            sectors |= 1 << sector;
        }
    }
    sectors
}

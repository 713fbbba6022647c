//! The reader of archived log. An object holds the stored bytes of blocks, one after the other.
//!
//! Every block is verified, and so is the running hash across objects.

use std::sync::mpsc::sync_channel;
use std::thread::Builder;

use bytes::{Buf, Bytes};
use outrigger_wal::format::{Block, Record, RecordFlag};
use outrigger_wal::{LogId, Lsn};

use crate::archive::{Archive, ObjectRef};
use crate::error::{ArchiveError, Result};
use crate::manifest::Manifest;
use crate::options::MAX_LOG_INDEX_ENTRIES;
use crate::target::Time;
use crate::timeline::{Extent, Timeline, Tip, Window};

/// Smaller objects are not worth a thread that reads ahead.
const READ_AHEAD_BYTES: u64 = 1 << 20;

/// Passes the blocks of an object to `take`, and moves `tip` after them.
pub(crate) fn for_each_block(
    name: &str,
    mut payload: Bytes,
    log: u128,
    tip: &mut Tip,
    mut take: impl FnMut(Block) -> Result<()>,
) -> Result<()> {
    while !payload.is_empty() {
        let at = Lsn(tip.lsn);
        let block = Block::open(payload.clone(), at, LogId(log)).map_err(|cause| {
            ArchiveError::corrupt(name, format!("has an invalid block at LSN {at}: {cause}"))
        })?;
        if !tip.advance(&block) {
            return Err(ArchiveError::corrupt(
                name,
                format!("breaks the running hash at LSN {at}"),
            ));
        }
        payload.advance(block.stored().len());
        take(block)?;
    }
    Ok(())
}

/// Returns the records of a block that end after `from` and by `to`, without voids.
pub(crate) fn records(block: &Block, from: u64, to: u64) -> Result<Vec<Record>> {
    let corrupt =
        |cause: String| ArchiveError::corrupt(&format!("the block at LSN {}", block.lsn()), cause);
    let records = block.records().map_err(|cause| corrupt(cause.to_string()))?;
    let records = records.map(|record| record.map_err(|cause| corrupt(cause.to_string())));
    let is_skipped = |it: &Record| it.flag == RecordFlag::Void || it.end.0 <= from || it.end.0 > to;
    records.filter(|record| !record.as_ref().is_ok_and(is_skipped)).collect()
}

impl Archive {
    /// Returns the log objects of an extent.
    pub(crate) fn expand(&self, extent: &Extent) -> Result<Vec<Extent>> {
        if !extent.is_index {
            return Ok(vec![extent.clone()]);
        }
        let listed: Vec<Extent> = self.read_index(&extent.object)?;
        // The name of an object has its first LSN, so no object is listed twice.
        let follow = |from: u64, it: &Extent| {
            let is_named = it.object.name.contains(&format!("-{from:016x}."));
            (it.from == from && it.to > from && is_named && !it.is_index).then_some(it.to)
        };
        // A round of the uploader may add some entries beyond the option.
        if listed.len() > 2 * MAX_LOG_INDEX_ENTRIES
            || listed.iter().try_fold(extent.from, follow) != Some(extent.to)
        {
            return Err(ArchiveError::corrupt(&extent.object.name, "does not list its range"));
        }
        Ok(listed)
    }

    /// Passes the blocks that overlap this range of a timeline to `take`.
    pub(crate) fn read_log(
        &self,
        manifest: &Manifest,
        timeline: &Timeline,
        from: u64,
        to: u64,
        mut take: impl FnMut(Block) -> Result<()>,
    ) -> Result<()> {
        let overlaps = |it: &Extent| it.to > from && it.from < to && from < to;
        let mut extents = Vec::new();
        for extent in timeline.extents.iter().filter(|it| overlaps(it)) {
            extents.extend(self.expand(extent)?.into_iter().filter(overlaps));
        }
        let mut tip =
            Tip { lsn: extents.first().map_or(from, |it| it.from.min(from)), ..Tip::default() };
        self.read_ahead(extents.iter().map(|it| it.object.clone()).collect(), |payloads| {
            for (extent, payload) in extents.iter().zip(payloads) {
                if extent.from != tip.lsn {
                    break;
                }
                for_each_block(&extent.object.name, payload?, manifest.log, &mut tip, |block| {
                    if block.end().0 > from && block.lsn().0 < to { take(block) } else { Ok(()) }
                })?;
            }
            Ok(())
        })?;
        if tip.lsn < to { Err(manifest.expired()) } else { Ok(()) }
    }

    /// Passes the payloads of objects to `take`, and reads the next while it works on one.
    fn read_ahead(
        &self,
        objects: Vec<ObjectRef>,
        take: impl FnOnce(&mut dyn Iterator<Item = Result<Bytes>>) -> Result<()>,
    ) -> Result<()> {
        if objects.iter().all(|it| it.bytes < READ_AHEAD_BYTES) {
            return take(&mut self.read_each(objects));
        }
        std::thread::scope(|scope| {
            let (sender, payloads) = sync_channel(0);
            let read = move || self.read_each(objects).try_for_each(|it| sender.send(it).ok());
            Builder::new().spawn_scoped(scope, read).map_err(ArchiveError::local)?;
            take(&mut payloads.into_iter())
        })
    }

    /// Returns the start of the first block in a window that was sealed after `time`, or its end.
    pub(crate) fn lsn_at(
        &self,
        manifest: &Manifest,
        window: &Window<'_>,
        time: Time,
    ) -> Result<u64> {
        let is_later = |it: &Extent| it.sealed > time && it.from < window.end;
        let Some(extent) = window.timeline.extents.iter().find(|it| is_later(it)) else {
            return Ok(window.end);
        };
        let mut lsn = window.end;
        if let Some(extent) = self.expand(extent)?.into_iter().find(is_later) {
            self.read_log(manifest, window.timeline, extent.from, extent.to, |block| {
                if Time(block.header().sealed_micros) > time {
                    lsn = lsn.min(block.lsn().0);
                }
                Ok(())
            })?;
        }
        Ok(lsn)
    }
}

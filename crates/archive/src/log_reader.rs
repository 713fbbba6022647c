//! The reader of archived log. An object holds the stored bytes of blocks, one after the other.
//!
//! Every block is verified, and so is the running hash across objects.

use std::sync::mpsc::sync_channel;
use std::thread::Builder;

use bytes::{Buf, Bytes};
use outrigger_wal::{Block, LogId, Lsn, Record, RecordFlag};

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
    log: LogId,
    tip: &mut Tip,
    mut take: impl FnMut(Block) -> Result<()>,
) -> Result<()> {
    while !payload.is_empty() {
        let at = Lsn(tip.lsn);
        let block = Block::open(payload.clone(), at, log).map_err(|cause| {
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

    let mut records = Vec::new();
    for record in block.records().map_err(|cause| corrupt(cause.to_string()))? {
        let record = record.map_err(|cause| corrupt(cause.to_string()))?;
        if record.flag != RecordFlag::Void && from < record.end.0 && record.end.0 <= to {
            records.push(record);
        }
    }
    Ok(records)
}

/// Returns whether the entries of an index are log objects that fill its range without a gap.
pub(crate) fn covers_exactly(entries: &[Extent], index: &Extent) -> bool {
    let mut from = index.from;
    for entry in entries {
        // An object's name contains its first LSN, so no object can be listed twice.
        let has_own_name = entry.object.name.contains(&format!("-{from:016x}."));
        if entry.from != from || entry.to <= from || entry.is_index || !has_own_name {
            return false;
        }
        from = entry.to;
    }
    from == index.to
}

impl Archive {
    /// Returns the log objects of an extent.
    pub(crate) fn expand(&self, extent: &Extent) -> Result<Vec<Extent>> {
        if !extent.is_index {
            return Ok(vec![extent.clone()]);
        }

        let listed: Vec<Extent> = self.read_index(&extent.object)?;

        // A round of the uploader may add some entries beyond the option.
        if listed.len() > 2 * MAX_LOG_INDEX_ENTRIES || !covers_exactly(&listed, extent) {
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
        let overlaps = |extent: &Extent| extent.to > from && extent.from < to && from < to;
        let mut extents = Vec::new();
        for extent in timeline.extents.iter().filter(|extent| overlaps(extent)) {
            extents.extend(self.expand(extent)?.into_iter().filter(overlaps));
        }

        let start = extents.first().map_or(from, |first| first.from.min(from));
        let mut tip = Tip { lsn: start, ..Tip::default() };
        let log = timeline.branch.log;
        let objects = extents.iter().map(|extent| extent.object.clone()).collect();
        self.read_ahead(objects, |payloads| {
            for (extent, payload) in extents.iter().zip(payloads) {
                if extent.from != tip.lsn {
                    break;
                }
                for_each_block(&extent.object.name, payload?, log, &mut tip, |block| {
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
        if objects.iter().all(|object| object.bytes < READ_AHEAD_BYTES) {
            return take(&mut self.read_each(objects));
        }

        std::thread::scope(|scope| {
            let (sender, payloads) = sync_channel(0);
            let read = move || {
                for payload in self.read_each(objects) {
                    if sender.send(payload).is_err() {
                        break;
                    }
                }
            };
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
        let is_later = |extent: &Extent| extent.sealed > time && extent.from < window.end;
        let Some(extent) = window.timeline.extents.iter().find(|extent| is_later(extent)) else {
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

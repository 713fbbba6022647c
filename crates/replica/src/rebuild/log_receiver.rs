//! Receives the log during a rebuild: reassembles blocks, verifies them, and writes them to the new
//! segment files.
//!
//! A block is written once it is complete, its checksums are correct, and it continues the running
//! hash. Blocks from an earlier attempt are read back and reused. As a final check, the rebuild
//! runs log recovery with the new replica's control file.

use bytes::Bytes;
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp};
use outrigger_wal::internals::{PAGE_BYTES, RecoverOptions, recover};
use outrigger_wal::{Block, FileId, Lsn, RunningHash};

use super::RebuildError;
use crate::control::Identity;
use crate::transfer::blocks::{BlockAssembler, write_op};

/// Writes received blocks into the new log.
#[derive(Debug)]
pub(super) struct LogReceiver {
    segment_bytes: u64,
    from: Lsn,
    pub(super) blocks: BlockAssembler,
    hash: Option<RunningHash>,
    /// The segment that is being written.
    segment: Option<u64>,
    /// The write of the latest consecutive blocks. One write for each would be slow if they are small.
    unwritten: Option<DiskOp>,
}

impl LogReceiver {
    /// Continues with the log in the directory if it is usable. Otherwise it starts with the
    /// segment at `from`.
    pub(super) fn resume(
        disk: &mut dyn Disk,
        identity: &Identity,
        from: Lsn,
        to: Lsn,
    ) -> Result<Self, RebuildError> {
        let Identity { log, shard, segment_bytes, .. } = *identity;
        let mut receiver = Self {
            segment_bytes,
            from,
            blocks: BlockAssembler::new(log, from, to),
            hash: None,
            segment: None,
            unwritten: None,
        };

        let options = RecoverOptions::default()
            .with_log(Some(log))
            .with_shard(Some(shard))
            .with_segment_bytes(Some(segment_bytes));

        match recover(disk, &options) {
            Ok(Some(found)) if found.start <= from && from < found.end && found.end <= to => {
                // The retained log moves on between two sessions, and may take hours to fetch again.
                let (first_needed, _) = receiver.segment_offset(from);
                for number in found.segments.iter().filter(|number| **number < first_needed) {
                    disk.blocking().remove(FileId::Segment(*number))?;
                }

                receiver.blocks.at = found.end;
                receiver.hash = Some(found.hash);
                receiver.segment = found.end.0.saturating_sub(1).checked_div(segment_bytes);
            }
            Ok(None) => {}
            _ => Self::remove_log(disk)?,
        }

        if receiver.segment.is_none() {
            receiver.create_segment(disk, from.0.checked_div(segment_bytes).unwrap_or_default())?;
        }
        Ok(receiver)
    }

    /// Deletes everything in the directory of the log.
    pub(super) fn remove_log(disk: &mut dyn Disk) -> Result<(), RebuildError> {
        let mut disk = disk.blocking();
        let (files, _) = disk.list(outrigger_wal::Dir::Log)?;
        for file in files {
            disk.remove(file)?;
        }
        Ok(())
    }

    /// Returns the length of the log that is present, in bytes.
    pub(super) const fn done_bytes(&self) -> u64 {
        self.blocks.at.0.saturating_sub(self.from.0)
    }

    /// Takes stored bytes of blocks. Returns the LSN at which they do not continue the log, if any.
    pub(super) fn receive(
        &mut self,
        disk: &mut dyn Disk,
        bytes: &[Bytes],
    ) -> Result<Option<Lsn>, RebuildError> {
        self.blocks.push(bytes);
        loop {
            let at = self.blocks.at;
            let block = match self.blocks.next_block() {
                Ok(Some(block)) => block,
                Ok(None) => return self.flush(disk).map(|()| None),
                Err(error) => {
                    tracing::debug!(%error, %at, "a received block is corrupt");
                    return Ok(Some(at));
                }
            };

            if block.end() > self.blocks.to || !self.write_block(disk, &block)? {
                return Ok(Some(at));
            }
        }
    }

    /// Adds a block to the next write. Returns `false` if it does not continue the log.
    fn write_block(&mut self, disk: &mut dyn Disk, block: &Block) -> Result<bool, RebuildError> {
        let continues_log = match self.hash {
            Some(hash) => hash == block.hash_before(),
            None => block.segment_head_entry().is_some(),
        };
        if !continues_log {
            return Ok(false);
        }

        let (number, at) = self.segment_offset(block.lsn());
        let (last_number, _) = self.segment_offset(Lsn(block.end().0.saturating_sub(1)));
        if last_number != number {
            return Ok(false);
        }

        if self.segment != Some(number) {
            self.flush(disk)?;
            self.sync(disk)?;
            self.create_segment(disk, number)?;
        }

        match (&mut self.unwritten, write_op(block, FileId::Segment(number), at)) {
            (Some(DiskOp::Write { parts, .. }), DiskOp::Write { parts: more, .. }) => {
                parts.extend(more)
            }
            (unwritten, write) => *unwritten = Some(write),
        }

        // A block may span more of the log than it stores, and the next one is then not adjacent.
        let written_bytes = (block.stored().len() + block.padding_bytes()) as u64;
        if block.lsn().saturating_add(written_bytes) != block.end() {
            self.flush(disk)?;
        }

        self.hash = Some(block.hash_after());
        Ok(true)
    }

    fn flush(&mut self, disk: &mut dyn Disk) -> Result<(), RebuildError> {
        if let Some(write) = self.unwritten.take() {
            disk.blocking().run(write)?;
        }
        Ok(())
    }

    fn segment_offset(&self, at: Lsn) -> (u64, u64) {
        let number = at.0.checked_div(self.segment_bytes).unwrap_or_default();
        (number, at.0.checked_rem(self.segment_bytes).unwrap_or_default())
    }

    /// Creates a segment of zeros. It gets its name only after they are durable.
    fn create_segment(&mut self, disk: &mut dyn Disk, number: u64) -> Result<(), RebuildError> {
        let mut disk = disk.blocking();
        let prepared = FileId::Prepared(0);
        disk.run(DiskOp::Create(prepared))?;

        // The part that blocks will fill reads as zeros without being written.
        let filled = self.blocks.to.0.saturating_sub(number.saturating_mul(self.segment_bytes));
        let at = filled.min(self.segment_bytes.saturating_sub(PAGE_BYTES));
        disk.run(DiskOp::Zero { file: prepared, at, len: self.segment_bytes.saturating_sub(at) })?;
        disk.publish(prepared, FileId::Segment(number))?;
        self.segment = Some(number);
        Ok(())
    }

    /// Makes the current segment durable.
    pub(super) fn sync(&self, disk: &mut dyn Disk) -> Result<(), RebuildError> {
        if let Some(number) = self.segment {
            disk.blocking().run(DiskOp::Sync(FileId::Segment(number)))?;
        }
        Ok(())
    }
}

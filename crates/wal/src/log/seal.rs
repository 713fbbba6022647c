//! The write path of the log: seals pending records into blocks, and batches blocks into writes.
//!
//! Each write holds complete, consecutive blocks of one segment, whose file and name are durable.
//! [`Log::poll`] decides when to write, and [`Log::complete`] processes completions.

use bytes::Bytes;

use super::{Log, WriteInFlight, next_op_id};
use crate::append::PendingBlock;
use crate::buffer_pool::{copy_to_pages, zeroed_pages};
use crate::disk::{DiskOp, FileId, OpId};
use crate::format::{Block, EpochEntry, Kind, MAX_EPOCH_ENTRIES, Seal, SegmentHead};
use crate::lsn::{Lsn, Micros, PAGE, PAGE_BYTES, RunningHash};

static ZERO_PAGE: [u8; PAGE] = [0; PAGE];

/// Consecutive blocks of one segment, which go to the disk in one write.
#[derive(Default)]
struct WriteBatch {
    parts: Vec<Bytes>,
    /// Length of the write: the blocks with their padding.
    padded_bytes: u64,
    stored_bytes: u64,
    end: Lsn,
    hash: RunningHash,
}

impl WriteBatch {
    fn push(&mut self, block: &Block) {
        if let Some(pages) = block.pages() {
            self.parts.push(pages.clone());
        } else if block.kind() != Kind::Data {
            // One unaligned part would make the disk copy the whole write.
            self.parts.push(copy_to_pages(block.stored()));
        } else {
            self.parts.push(block.stored().clone());
            if block.padding_bytes() > 0 {
                self.parts.push(Bytes::from_static(&ZERO_PAGE).slice(..block.padding_bytes()));
            }
        }

        self.padded_bytes += padded_bytes(block);
        self.stored_bytes += block.stored().len() as u64;
        self.end = block.end();
        self.hash = block.hash_after();
    }
}

fn padded_bytes(block: &Block) -> u64 {
    (block.stored().len() as u64).next_multiple_of(PAGE_BYTES)
}

impl Log {
    /// Seals and writes pending records, one write at a time, while there are write slots. With
    /// compression, this seals one block per step, and full blocks even before a slot is free.
    pub(super) fn seal_due(
        &mut self,
        now: Micros,
        sealed: &mut Vec<Block>,
        out: &mut Vec<(OpId, DiskOp)>,
    ) {
        self.seal_again_at = None;
        if self.is_sealing {
            let commit = if self.options.standalone { self.durable } else { self.commit };
            self.appender.on_progress(now, self.durable, commit);
        }

        while self.is_due() || self.should_seal_ahead() {
            let mut pending = std::mem::take(&mut self.pending);
            self.take_due(now, &mut pending);
            let is_empty = pending.is_empty();
            for unsealed in pending.drain(..) {
                let block = self.seal(unsealed);
                sealed.push(block.clone());
                self.accept(now, block);
            }

            self.pending = pending;
            if is_empty {
                return;
            }

            self.write(out);
            if self.compression.take_has_compressed() {
                // Completions wait while this thread compresses. Return now; the deadline brings
                // the caller back for the next block.
                if (self.is_due() && self.appender.continue_flush()) || self.should_seal_ahead() {
                    self.seal_again_at = Some(now);
                }
                return;
            }
        }
    }

    /// Takes the blocks for one write. If blocks are to be compressed, takes one Data block and
    /// what lies before it.
    fn take_due(&mut self, now: Micros, pending: &mut Vec<PendingBlock>) {
        let is_due = self.is_due();
        if is_due && !self.compression.is_on() {
            self.seal_again_at = self.appender.take(now, self.options.max_write_bytes, pending);
            return;
        }

        loop {
            self.seal_again_at = self.appender.take(now, 1, pending);
            if matches!(pending.last(), Some(PendingBlock::Data { .. })) {
                return;
            }

            let has_more = if is_due && !self.appender.is_held(now) {
                self.appender.has_pending()
            } else {
                self.appender.has_full_block()
            };
            if !has_more {
                return;
            }
        }
    }

    /// Returns whether a block that is sealed now could be written at once.
    fn is_due(&self) -> bool {
        self.is_sealing && self.waiting.is_empty() && self.has_slot()
    }

    /// Returns whether to seal a full block now, even without a free write slot.
    fn should_seal_ahead(&self) -> bool {
        if !self.is_sealing || !self.compression.is_on() || !self.appender.has_full_block() {
            return false;
        }

        let waiting_bytes: u64 = self.waiting.iter().map(|block| block.stored().len() as u64).sum();
        waiting_bytes < self.options.max_write_bytes
    }

    /// Returns the header values for the next block, which starts at `lsn`.
    fn seal_at(&self, lsn: Lsn) -> Seal {
        Seal {
            log: self.id,
            lsn,
            epoch: self.epoch.number,
            hash_before: self.hash,
            durable: self.durable,
            // A replica may know of commits that it never held. Its headers claim no more than the
            // log holds.
            commit: self.sealed_commit().min(lsn),
            sealed_micros: self.wall_micros,
        }
    }

    fn seal(&mut self, pending: PendingBlock) -> Block {
        if let Some(entry) = self.next_epoch.take() {
            self.epoch = entry.epoch;
            self.epochs.push(entry);
        }

        match pending {
            PendingBlock::Data { lsn, body } => {
                let seal = self.seal_at(lsn);
                self.compression.seal(body, &seal)
            }
            PendingBlock::Pad { lsn, extent } => Block::pad(extent, &self.seal_at(lsn)),
            PendingBlock::SegmentHead { lsn } => {
                let head = SegmentHead {
                    log: self.id,
                    shard: self.shard,
                    segment_bytes: self.segment_bytes,
                    start: lsn,
                    predecessor_end: self.end,
                    predecessor_hash: self.hash,
                    epochs: self.recent_epochs(),
                };
                Block::segment_head(&head, &self.seal_at(lsn))
            }
            PendingBlock::EpochBegin { lsn, begin } => {
                Block::epoch_begin(&begin, &self.seal_at(lsn))
            }
            PendingBlock::Open { lsn, open } => Block::open_mark(&open, &self.seal_at(lsn)),
            PendingBlock::Watermark { lsn } => Block::watermark(&self.seal_at(lsn)),
        }
    }

    fn recent_epochs(&self) -> Vec<EpochEntry> {
        let skip = self.epochs.len().saturating_sub(MAX_EPOCH_ENTRIES);
        self.epochs.iter().skip(skip).copied().collect()
    }

    /// Appends a block to the log.
    pub(super) fn accept(&mut self, now: Micros, block: Block) {
        debug_assert_eq!(block.lsn(), self.end, "a block does not start at the end of the log");
        debug_assert_eq!(block.hash_before(), self.hash, "a block breaks the running hash");

        let new_epoch = match block.kind() {
            Kind::SegmentHead => {
                block.segment_head_entry().and_then(|head| head.starting_epoch().copied())
            }
            Kind::EpochBegin => block.epoch_begin_entry().map(|begin| EpochEntry {
                epoch: begin.epoch,
                start: begin.from,
                instance: begin.instance,
            }),
            _ => None,
        };
        if let Some(entry) = new_epoch
            && self.epochs.last() != Some(&entry)
        {
            self.epoch = entry.epoch;
            self.epochs.push(entry);
        }
        let needs_watermark = self.is_sealing && block.kind() != Kind::Watermark;
        self.busy_since = if needs_watermark { Some(now) } else { None };
        if !matches!(block.kind(), Kind::Watermark | Kind::Pad | Kind::SegmentHead) {
            self.content_end = block.end();
        }
        self.end = block.end();
        self.hash = block.hash_after();
        self.index.insert(block.lsn());
        self.tail.push(block.clone());
        self.unwritten_bytes = self.unwritten_bytes.saturating_add(block.stored().len() as u64);
        self.waiting.push_back(block);
    }

    /// Starts writes while there are slots. Each write holds consecutive blocks.
    pub(super) fn write(&mut self, out: &mut Vec<(OpId, DiskOp)>) {
        while self.has_slot() {
            let Some(first) = self.waiting.front() else { return };
            let start = first.lsn();
            let segment = start.0 / self.segment_bytes;
            if !self.segments.may_write(segment, first.end()) {
                return;
            }

            let WriteBatch { mut parts, padded_bytes, stored_bytes, end, hash } =
                self.take_batch(segment);
            let with_another_block = padded_bytes + u64::from(self.options.target_block_bytes);
            let is_full = with_another_block > self.options.max_write_bytes;
            let dsync = self.needs_own_sync(start, end, is_full);
            if dsync {
                self.writes = self.writes.saturating_add(1);
            }

            let at = start.0 % self.segment_bytes;
            let zero_bytes = self.segments.zeros_after(segment, at..at + padded_bytes);
            let has_zeros = dsync && zero_bytes > 0;
            if has_zeros {
                parts.push(zeroed_pages(zero_bytes));
            }

            let op = next_op_id(&mut self.next_op);
            let write = WriteInFlight {
                op,
                segment,
                dsync,
                end,
                hash,
                stored_bytes,
                has_zeros,
                is_done: false,
            };
            self.in_flight.push_back(write);

            out.push((op, DiskOp::Write { file: FileId::Segment(segment), at, parts, dsync }));
        }
    }

    /// Takes the first waiting block, and as many after it as fit into the same write.
    fn take_batch(&mut self, segment: u64) -> WriteBatch {
        let mut batch = WriteBatch::default();

        while let Some(block) = self.waiting.front() {
            let length = padded_bytes(block);
            let fits = block.lsn().0 / self.segment_bytes == segment
                && batch.padded_bytes + length <= self.options.max_write_bytes
                && self.segments.may_write(segment, block.end());
            if !fits && !batch.parts.is_empty() {
                break;
            }

            // A compressed block or a pad stores less than its extent, so a gap follows.
            let leaves_gap = block.end().since(block.lsn()) > length;
            batch.push(block);
            self.waiting.pop_front();
            if leaves_gap {
                break;
            }
        }

        batch
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::create::{CreateOptions, create};
    use crate::disk::Disk;
    use crate::disk::memory::MemoryDisk;
    use crate::format::Compress;
    use crate::log::LogOptions;
    use crate::lsn::{Epoch, InstanceId, LogId, Lsn, ShardId};
    use crate::recover::{RecoverOptions, recover};

    /// The log is polled only after an append that asks for it, after a completion, and at its
    /// deadline. All write slots are filled nevertheless.
    #[test]
    fn appends_fill_free_write_slots_with_and_without_compression() {
        for compress in [Compress::Off, Compress::On] {
            let mut disk = MemoryDisk::new();
            let log = LogId(7);
            let shard = ShardId(0);
            let segment_bytes = 1 << 20;
            create(&mut disk, &CreateOptions { log, shard, segment_bytes }).expect("a log");

            let known = RecoverOptions {
                log: Some(log),
                shard: Some(shard),
                segment_bytes: Some(segment_bytes),
                ..RecoverOptions::default()
            };

            let recovered =
                recover(&mut disk, &known).expect("the log is valid").expect("the log exists");
            let mut log =
                Log::new(recovered, LogOptions { compress, ..LogOptions::default() }, OpId(0));
            let epoch = Epoch { number: 1, nonce: 1 };
            let _begins = log.begin_epoch(epoch, InstanceId(1)).expect("the epoch is new");
            let now = Micros(1);
            let mut end = Lsn::ZERO;

            let mut must_step = true;
            let mut out = Vec::new();
            let mut done = Vec::new();
            let mut held_writes = VecDeque::new();

            for turn in 0..400_usize {
                while std::mem::take(&mut must_step) || log.deadline().is_some_and(|at| at <= now) {
                    log.poll(now, &mut Vec::new(), &mut out);
                    for (op, io) in out.drain(..) {
                        match io {
                            DiskOp::Write { file: FileId::Segment(_), .. } => {
                                held_writes.push_back((op, io))
                            }
                            io => disk.submit(op, io),
                        }
                    }

                    disk.reap(None, &mut done);
                    for (op, result) in done.drain(..) {
                        must_step |= log.complete(now, op, &result, &mut out);
                    }
                }

                assert!(
                    !log.has_slot() || log.end() >= end,
                    "{compress:?}, turn {turn}: records were left unsealed"
                );

                if turn % 3 == 2 {
                    let writes = held_writes.len().min(turn % 4);
                    held_writes.drain(..writes).for_each(|(op, io)| disk.submit(op, io));
                    disk.reap(None, &mut done);
                    for (op, result) in done.drain(..) {
                        must_step |= log.complete(now, op, &result, &mut out);
                    }
                } else {
                    let record = vec![7; [20, 30_000, 9_000, 200_000, 0][turn % 5]];
                    if let Ok((at, is_due)) = log.appender().append_batch_with_hint(&[&record]) {
                        end = at.end;
                        must_step = is_due;
                    }
                }
            }

            assert!(log.end().0 > 8 << 20, "{compress:?}: {}", log.end());
        }
    }
}

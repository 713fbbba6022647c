//! Gives a log its own space where its segments share space with other files, as after `cp -a` on
//! XFS or btrfs.
//!
//! A write to shared space needs new space, so on a full disk it would fail in the middle of a
//! record, and that is final. The log therefore first overwrites such space after its end with
//! zeros. They replace nothing that matters, so they can be retried until the disk has room.

use std::collections::BTreeMap;
use std::ops::Range;

use super::RETRY_DELAY;
use crate::disk::{DiskError, DiskOp, DiskOutput, FileId, OpId};
use crate::lsn::{Lsn, Micros, PAGE_BYTES};

/// Bytes per write, and so the most that a retry repeats.
const CHUNK_BYTES: u64 = 1 << 20;

#[derive(Clone, Default, Debug)]
pub(super) struct Unsharing {
    /// The offsets that still need zeros, by segment. An empty range awaits the sync of its file.
    remaining: BTreeMap<u64, Range<u64>>,
    running: Option<OpId>,
    retry_at: Option<Micros>,
    fault: Option<DiskError>,
}

impl Unsharing {
    /// `shared` is [`RecoveredLog::shared`](crate::RecoveredLog::shared), and `end` the end of the
    /// log.
    pub(super) fn new(shared: &BTreeMap<u64, u64>, segment_bytes: u64, end: Lsn) -> Self {
        let mut remaining = BTreeMap::new();
        for (&segment, &shared_bytes) in shared {
            let from = end.since(Lsn(segment.saturating_mul(segment_bytes)));
            let to = shared_bytes.min(segment_bytes).next_multiple_of(PAGE_BYTES);
            if from < to {
                remaining.insert(segment, from..to);
            }
        }

        Self { remaining, ..Self::default() }
    }

    /// Starts the next operation if it is due.
    pub(super) fn advance(
        &mut self,
        now: Micros,
        mut next_op: impl FnMut() -> OpId,
        out: &mut Vec<(OpId, DiskOp)>,
    ) {
        self.retry_at.take_if(|at| now >= *at);
        if self.is_busy() || self.retry_at.is_some() {
            return;
        }
        let Some((&segment, offsets)) = self.remaining.first_key_value() else { return };

        // ORDER: the zeros are durable before the segment takes blocks, so that none lands on one.
        let file = FileId::Segment(segment);
        let disk_op = match chunk_bytes(offsets) {
            0 => DiskOp::Sync(file),
            len => DiskOp::Zero { file, at: offsets.start, len },
        };

        let op = next_op();
        self.running = Some(op);
        out.push((op, disk_op));
    }

    /// Forgets a completed operation. Returns `false` if it was not started here.
    pub(super) fn reap(&mut self, op: OpId) -> bool {
        self.running.take_if(|running| *running == op).is_some()
    }

    /// Processes the result of the operation that was reaped.
    ///
    /// # Errors
    /// All errors, except a full disk while zeros are written.
    pub(super) fn complete(
        &mut self,
        now: Micros,
        result: &Result<DiskOutput, DiskError>,
    ) -> Result<(), DiskError> {
        let Some(mut first) = self.remaining.first_entry() else { return Ok(()) };
        let len = chunk_bytes(first.get());

        match result {
            Ok(_) if len == 0 => {
                first.remove();
            }
            Ok(_) => {
                first.get_mut().start += len;
                self.fault = None;
            }
            Err(fault @ DiskError::NoSpace { .. }) if len > 0 => {
                if self.fault.replace(fault.clone()).is_none() {
                    tracing::warn!(
                        %fault,
                        "the log's files share their space with other files, and the disk has no \
                         room to separate them; free some space, and waiting records are written"
                    );
                }
                self.retry_at = Some(now.plus(RETRY_DELAY));
            }
            Err(fault) => return Err(fault.clone()),
        }
        Ok(())
    }

    /// Returns whether blocks for this segment have to wait.
    pub(super) fn delays(&self, segment: u64) -> bool {
        self.remaining.contains_key(&segment)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.remaining.is_empty()
    }

    pub(super) const fn is_busy(&self) -> bool {
        self.running.is_some()
    }

    pub(super) const fn deadline(&self) -> Option<Micros> {
        self.retry_at
    }

    pub(super) const fn fault(&self) -> Option<&DiskError> {
        self.fault.as_ref()
    }
}

fn chunk_bytes(offsets: &Range<u64>) -> u64 {
    (offsets.end - offsets.start).min(CHUNK_BYTES)
}

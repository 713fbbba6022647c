//! An in-flight io_uring write, which owns all the memory that the kernel reads for it.

use bytes::Bytes;

use crate::disk::plain::aligned::{AlignedBuffer, covers_pages};
use crate::disk::plain::files::{DirectFile, Files};
use crate::disk::{DiskOp, FileId, OpId};
use crate::platform::{IoVec, WriteQueue};

/// The part of a write that is not written yet.
#[derive(Debug)]
struct Remaining {
    iovecs: Vec<IoVec>,
    /// Number of ranges that are written completely.
    done_iovecs: usize,
    done_bytes: u64,
}

impl Remaining {
    const fn new(iovecs: Vec<IoVec>) -> Self {
        Self { iovecs, done_iovecs: 0, done_bytes: 0 }
    }

    fn iovecs(&self) -> &[IoVec] {
        self.iovecs.get(self.done_iovecs..).unwrap_or_default()
    }

    /// Advances by `wrote` bytes, and returns whether the write is complete.
    fn advance(&mut self, wrote: u32) -> bool {
        self.done_bytes = self.done_bytes.saturating_add(u64::from(wrote));
        let mut wrote = usize::try_from(wrote).unwrap_or(usize::MAX);
        while let Some(iovec) = self.iovecs.get_mut(self.done_iovecs) {
            if wrote < iovec.len {
                iovec.base = iovec.base.saturating_add(wrote);
                iovec.len -= wrote;
                return false;
            }
            wrote -= iovec.len;
            self.done_iovecs += 1;
        }
        true
    }
}

/// One write. Its owner boxes it, so that the iovecs stay in place.
pub(super) struct RingWrite {
    op: OpId,
    file: FileId,
    at: u64,
    parts: Vec<Bytes>,
    dsync: bool,
    aligned: Option<AlignedBuffer>,
    direct: DirectFile,
    descriptor: i32,
    remaining: Remaining,
}

impl RingWrite {
    /// Prepares a write of whole pages. Returns the operation if it is something else, or
    /// if the file does not support direct I/O.
    pub(super) fn new(op: OpId, io: DiskOp, files: &Files) -> Result<Box<Self>, DiskOp> {
        let (file, at, parts, dsync) = match io {
            DiskOp::Write { file, at, parts, dsync } if covers_pages(at, &parts) => {
                (file, at, parts, dsync)
            }
            other => return Err(other),
        };

        // An error is ignored here, because the pool's threads will meet it again and report it.
        let Ok(Some(direct)) = files.direct_file(file) else {
            return Err(DiskOp::Write { file, at, parts, dsync });
        };
        let Some(descriptor) = direct.descriptor() else {
            return Err(DiskOp::Write { file, at, parts, dsync });
        };

        if !dsync {
            direct.mark_unsynced();
        }

        let aligned = files.to_aligned(&parts);
        let iovec =
            |bytes: &[u8]| IoVec { base: bytes.as_ptr().expose_provenance(), len: bytes.len() };
        let iovecs = match &aligned {
            Some(aligned) => vec![iovec(aligned.bytes())],
            None => parts.iter().map(|part| iovec(part)).collect(),
        };
        Ok(Box::new(Self {
            op,
            file,
            at,
            parts,
            dsync,
            aligned,
            direct,
            descriptor,
            remaining: Remaining::new(iovecs),
        }))
    }

    pub(super) const fn op(&self) -> OpId {
        self.op
    }

    pub(super) const fn file(&self) -> FileId {
        self.file
    }

    /// Adds the unwritten part to the queue. The write must be neither advanced nor dropped before
    /// its completion has arrived.
    pub(super) fn push_to(&self, queue: &dyn WriteQueue, user_data: u64) {
        let at = self.at.saturating_add(self.remaining.done_bytes);
        queue.push(self.descriptor, self.remaining.iovecs(), at, self.dsync, user_data);
    }

    /// Advances by `wrote` bytes, and returns whether the write is complete.
    pub(super) fn advance(&mut self, wrote: u32) -> bool {
        self.remaining.advance(wrote)
    }

    /// Returns the operation. Must be called only when the kernel has answered or has never seen
    /// the write.
    pub(super) fn into_op(self, files: &Files) -> (OpId, DiskOp) {
        let Self { op, file, at, parts, dsync, aligned, direct, .. } = self;
        files.recycle(aligned);
        drop(direct);
        (op, DiskOp::Write { file, at, parts, dsync })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_write_continues_where_it_stopped() {
        let fields = |iovec: &IoVec| (iovec.base, iovec.len);
        let iovecs = [(1000, 5), (7000, 1), (9000, 3)].map(|(base, len)| IoVec { base, len });
        let mut remaining = Remaining::new(iovecs.to_vec());
        assert!(!remaining.advance(4));
        assert_eq!(
            remaining.iovecs().iter().map(fields).collect::<Vec<_>>(),
            [(1004, 1), (7000, 1), (9000, 3)]
        );
        assert!(!remaining.advance(2));
        assert_eq!(remaining.iovecs().iter().map(fields).collect::<Vec<_>>(), [(9000, 3)]);
        assert!(!remaining.advance(1));
        assert_eq!(
            (remaining.iovecs().iter().map(fields).collect::<Vec<_>>(), remaining.done_bytes),
            (vec![(9001, 2)], 7)
        );
        assert!(remaining.advance(2));
        assert!(remaining.iovecs().is_empty());
    }
}

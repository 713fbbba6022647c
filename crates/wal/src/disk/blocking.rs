//! Blocking use of a disk, one operation at a time: for opening, recovering and verifying a log.
//!
//! The running log keeps several operations in flight instead (`crates/wal/src/log`).

use std::time::Duration;

use bytes::Bytes;

use super::{Dir, Disk, DiskError, DiskOp, DiskOutput, FileId, OpId};

const WAIT: Duration = Duration::from_secs(1);

/// Borrowed disk whose operations block until they complete.
pub struct BlockingDisk<'a> {
    disk: &'a mut dyn Disk,
    next: u64,
}

/// Gives every disk a blocking interface.
pub trait DiskExt {
    /// Returns the blocking interface. No other operation may be in flight on the disk.
    fn blocking(&mut self) -> BlockingDisk<'_>;
}

impl DiskExt for dyn Disk + '_ {
    fn blocking(&mut self) -> BlockingDisk<'_> {
        BlockingDisk { disk: self, next: u64::MAX / 2 }
    }
}

impl<D: Disk> DiskExt for D {
    fn blocking(&mut self) -> BlockingDisk<'_> {
        BlockingDisk { disk: self, next: u64::MAX / 2 }
    }
}

impl BlockingDisk<'_> {
    /// Performs one operation and returns its result.
    pub fn run(&mut self, io: DiskOp) -> Result<DiskOutput, DiskError> {
        let op = OpId(self.next);
        self.next = self.next.wrapping_add(1);
        self.disk.submit_and_wait(op, io);

        let mut done = Vec::new();
        loop {
            self.disk.reap(Some(WAIT), &mut done);
            if let Some(at) = done.iter().position(|(id, _)| *id == op) {
                return done.swap_remove(at).1;
            }
        }
    }

    /// Waits for writes of a dead process; see [`Disk::wait_for_orphaned_writes`].
    pub(crate) fn wait_for_orphaned_writes(&mut self, file: FileId) -> Result<(), DiskError> {
        self.disk.wait_for_orphaned_writes(file)
    }

    /// See [`Disk::shared_bytes`].
    pub(crate) fn shared_bytes(&mut self, file: FileId) -> Result<u64, DiskError> {
        self.disk.shared_bytes(file)
    }

    /// Reads up to `len` bytes from offset `at`; fewer at the end of the file.
    ///
    /// # Errors
    /// [`DiskError::NotFound`], or another error of the disk.
    pub fn read(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        match self.run(DiskOp::Read { file, at, len })? {
            DiskOutput::Bytes(bytes) => Ok(bytes),
            _ => Err(wrong_output(file.name(), "reading")),
        }
    }

    /// Reads up to `len` bytes from the device itself; see [`DiskOp::ReadDevice`].
    ///
    /// # Errors
    /// The disk's error, also where the bytes are not known to come from the device.
    pub fn read_device(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        match self.run(DiskOp::ReadDevice { file, at, len })? {
            DiskOutput::Bytes(bytes) => Ok(bytes),
            _ => Err(wrong_output(file.name(), "reading")),
        }
    }

    /// Returns the size of a file in bytes, or `None` if there is none.
    pub fn len(&mut self, file: FileId) -> Result<Option<u64>, DiskError> {
        match self.run(DiskOp::Len(file))? {
            DiskOutput::Len(len) => Ok(len),
            _ => Err(wrong_output(file.name(), "reading the size")),
        }
    }

    /// Lists a directory: the log's own files, and the foreign names.
    pub fn list(&mut self, dir: Dir) -> Result<(Vec<FileId>, Vec<String>), DiskError> {
        match self.run(DiskOp::List(dir))? {
            DiskOutput::Files { ours, foreign } => Ok((ours, foreign)),
            _ => Err(wrong_output(format!("the {dir:?} directory"), "listing")),
        }
    }

    /// Replaces a small file atomically: writes `temporary`, syncs it, renames it to `file` and
    /// syncs the directory.
    ///
    /// # Errors
    /// The first error; `file` is then unchanged or replaced, never partial.
    pub fn replace(
        &mut self,
        temporary: FileId,
        file: FileId,
        bytes: Bytes,
    ) -> Result<(), DiskError> {
        self.run(DiskOp::Create(temporary))?;
        self.run(DiskOp::Write { file: temporary, at: 0, parts: vec![bytes], dsync: false })?;
        self.publish(temporary, file)
    }

    /// Renames a written file to its final name, and replaces an existing file: syncs `temporary`,
    /// renames it, and syncs the directory.
    ///
    /// # Errors
    /// The first error; the final name then belongs to the old file or to the new one, and either
    /// is complete.
    pub fn publish(&mut self, temporary: FileId, file: FileId) -> Result<(), DiskError> {
        // ORDER: the bytes are durable before the name refers to them, and the name before this
        // returns.
        self.run(DiskOp::Sync(temporary))?;
        self.run(DiskOp::Rename(temporary, file))?;
        self.run(DiskOp::SyncDir(file.dir()))?;
        Ok(())
    }

    /// Makes the names of the last segments durable by renaming each file away and back. A directory
    /// sync may have failed after the first rename: the page cache then shows the names, but no
    /// later sync writes them. A power cut in between can lose any of the segments.
    ///
    /// # Errors
    /// The first error.
    pub(crate) fn persist_names(&mut self, segments: &[u64]) -> Result<(), DiskError> {
        // If this is interrupted, the temporary name tells the next recovery to call
        // `repeat_removal`.
        for &number in segments.iter().rev() {
            self.run(DiskOp::Rename(FileId::Segment(number), FileId::RewrittenSegment(number)))?;
        }

        for &number in segments {
            self.run(DiskOp::Rename(FileId::RewrittenSegment(number), FileId::Segment(number)))?;
        }

        self.run(DiskOp::SyncDir(Dir::Log))?;
        Ok(())
    }

    /// Removes the clean-close mark durably, before anything is written. Succeeds if there is none.
    ///
    /// # Errors
    /// The first error. The mark may then reappear after a crash, but it is empty and has no
    /// meaning.
    pub fn remove_clean_mark(&mut self) -> Result<(), DiskError> {
        // ORDER: the mark is durably empty before its name is removed. After a failed directory
        // sync, the next one can succeed without making the removal durable. A power cut would then
        // restore the mark, and recovery would take everything after it for corruption. A mark that
        // looks empty is emptied again, because the sync of an earlier attempt may have failed.
        if self.len(FileId::CleanMark)?.is_some() {
            self.run(DiskOp::Create(FileId::CleanMark))?;
            self.run(DiskOp::Sync(FileId::CleanMark))?;
        }
        self.remove(FileId::CleanMark)
    }

    /// Removes the last segment durably.
    pub(crate) fn remove_last_segment(&mut self, number: u64) -> Result<(), DiskError> {
        // ORDER: the file keeps a temporary name until the segment's name is durably gone. If the
        // sync fails, no later one covers the removal, and a power cut would bring the blocks back.
        // The temporary name tells the next recovery to call `repeat_removal`.
        let temporary = FileId::RewrittenSegment(number);
        self.run(DiskOp::Rename(FileId::Segment(number), temporary))?;
        self.run(DiskOp::SyncDir(Dir::Log))?;
        self.run(DiskOp::Remove(temporary))?;
        Ok(())
    }

    /// Makes the absence of a segment after the last one durable. A sync writes only names that
    /// have changed, so the name is created first.
    pub(crate) fn repeat_removal(&mut self, number: u64) -> Result<(), DiskError> {
        // The removed file is emptied first, because a full disk may have no room for a name.
        self.run(DiskOp::Create(FileId::RewrittenSegment(number)))?;
        self.run(DiskOp::Create(FileId::Segment(number)))?;
        self.remove(FileId::Segment(number))
    }

    /// Removes a file durably: removes the name and syncs the directory. Succeeds if there is none.
    ///
    /// # Errors
    /// The first error; the file may then reappear after a crash.
    pub fn remove(&mut self, file: FileId) -> Result<(), DiskError> {
        self.run(DiskOp::Remove(file))?;
        self.run(DiskOp::SyncDir(file.dir()))?;
        Ok(())
    }
}

/// A faulty [`Disk`] must not make a file look empty or missing, because recovery acts on that.
fn wrong_output(file: String, operation: &'static str) -> DiskError {
    let cause = "the disk returned the result of another kind of operation".to_owned();
    DiskError::Failed { file, operation, cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Completes every operation without any data.
    struct FaultyDisk(Vec<OpId>);

    impl Disk for FaultyDisk {
        fn submit(&mut self, op: OpId, _: DiskOp) {
            self.0.push(op);
        }

        fn reap(
            &mut self,
            _: Option<Duration>,
            done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
        ) {
            done.extend(self.0.drain(..).map(|op| (op, Ok(DiskOutput::Done))));
        }
    }

    #[test]
    fn a_result_of_the_wrong_kind_is_not_taken_for_an_empty_log() {
        let mut disk = FaultyDisk(Vec::new());
        let mut disk = disk.blocking();

        disk.read(FileId::Segment(0), 0, 1).unwrap_err();
        disk.read_device(FileId::Segment(0), 0, 1).unwrap_err();
        disk.len(FileId::Segment(0)).unwrap_err();
        disk.list(Dir::Log).unwrap_err();
    }
}

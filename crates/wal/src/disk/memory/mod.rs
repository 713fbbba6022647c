//! An in-memory disk that never loses data.
//!
//! Every operation completes before `submit` returns. Clones share their files, so a log can be
//! dropped and then reopened on a clone, but each clone reaps only its own completions. To test
//! crashes and disk faults, use the simulator's disk (`crates/sim`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{Disk, DiskError, DiskOp, DiskOutput, FileId, OpId};

mod sparse;

pub use sparse::{Page, SparseBytes};

/// Disk in memory; clones share its files.
#[derive(Default)]
pub struct MemoryDisk {
    files: Arc<Mutex<BTreeMap<FileId, SparseBytes>>>,
    done: Vec<(OpId, Result<DiskOutput, DiskError>)>,
}

impl MemoryDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl Clone for MemoryDisk {
    fn clone(&self) -> Self {
        Self { files: Arc::clone(&self.files), done: Vec::new() }
    }
}

impl Disk for MemoryDisk {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        let result = execute(&mut self.files.lock(), io);
        self.done.push((op, result));
    }

    fn reap(
        &mut self,
        _wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        done.append(&mut self.done);
    }
}

fn execute(files: &mut BTreeMap<FileId, SparseBytes>, io: DiskOp) -> Result<DiskOutput, DiskError> {
    match io {
        DiskOp::Write { file, at, parts, dsync: _ } => {
            let bytes = find(files, file)?;
            let total =
                parts.iter().try_fold(0_u64, |sum, part| sum.checked_add(part.len() as u64));
            check_end(file, "write", at, total)?;

            let mut at = at;
            for part in &parts {
                bytes.write(at, part);
                at += part.len() as u64;
            }
        }
        DiskOp::Zero { file, at, len } | DiskOp::Allocate { file, at, len } => {
            let bytes = find(files, file)?;
            check_end(file, "zero", at, Some(len))?;
            bytes.zero(at, len);
        }
        DiskOp::Sync(file) => {
            find(files, file)?;
        }
        DiskOp::Read { file, at, len } | DiskOp::ReadDevice { file, at, len } => {
            return Ok(DiskOutput::Bytes(find(files, file)?.read(at, u64::from(len))));
        }
        DiskOp::Create(file) => {
            files.insert(file, SparseBytes::default());
        }
        DiskOp::Rename(from, to) if from.dir() != to.dir() => {
            return Err(DiskError::Failed {
                file: from.name(),
                operation: "rename",
                cause: format!("{to} is in another directory"),
            });
        }
        DiskOp::Rename(from, to) => {
            let bytes =
                files.remove(&from).ok_or_else(|| DiskError::NotFound { file: from.name() })?;
            files.insert(to, bytes);
        }
        DiskOp::Remove(file) => {
            files.remove(&file);
        }
        DiskOp::SyncDir(_) => {}
        DiskOp::Len(file) => return Ok(DiskOutput::Len(files.get(&file).map(SparseBytes::len))),
        DiskOp::List(dir) => {
            let ours = files.keys().copied().filter(|file| file.dir() == dir).collect();
            return Ok(DiskOutput::Files { ours, foreign: Vec::new() });
        }
    }

    Ok(DiskOutput::Done)
}

fn find(
    files: &mut BTreeMap<FileId, SparseBytes>,
    file: FileId,
) -> Result<&mut SparseBytes, DiskError> {
    files.get_mut(&file).ok_or_else(|| DiskError::NotFound { file: file.name() })
}

/// Largest file size, as on common file systems: offsets are signed 64-bit numbers.
const MAX_FILE_BYTES: u64 = i64::MAX as u64;

fn check_end(
    file: FileId,
    operation: &'static str,
    at: u64,
    len: Option<u64>,
) -> Result<(), DiskError> {
    match len.and_then(|len| at.checked_add(len)) {
        Some(end) if end <= MAX_FILE_BYTES => Ok(()),
        _ => Err(DiskError::Failed {
            file: file.name(),
            operation,
            cause: "the file would grow beyond the largest possible offset".to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::DiskExt;
    use bytes::Bytes;

    #[test]
    fn files_outlive_the_handle_that_wrote_them() {
        let mut disk = MemoryDisk::new();
        let again = disk.clone();
        disk.blocking().replace(FileId::ControlNew, FileId::Control(1), "kept".into()).unwrap();
        drop(disk);
        let mut disk = again;
        assert_eq!(disk.blocking().read(FileId::Control(1), 0, 9).unwrap(), "kept");
        assert_eq!(disk.blocking().len(FileId::ControlNew).unwrap(), None);
    }

    #[test]
    fn completions_go_to_the_clone_that_submitted() {
        let mut one = MemoryDisk::new();
        let mut two = one.clone();
        one.submit(OpId(1), DiskOp::Create(FileId::CleanMark));

        let mut done = Vec::new();
        two.reap(None, &mut done);
        assert_eq!(done, []);

        one.reap(None, &mut done);
        assert_eq!(done, [(OpId(1), Ok(DiskOutput::Done))]);
    }

    #[test]
    fn offsets_that_overflow_are_refused() {
        let mut disk = MemoryDisk::new();
        let file = FileId::Segment(0);
        disk.blocking().run(DiskOp::Create(file)).unwrap();

        let parts = vec![Bytes::from_static(b"x")];
        let write = DiskOp::Write { file, at: u64::MAX, parts, dsync: true };
        assert!(matches!(disk.blocking().run(write), Err(DiskError::Failed { .. })));

        let zero = DiskOp::Zero { file, at: 1, len: u64::MAX };
        assert!(matches!(disk.blocking().run(zero), Err(DiskError::Failed { .. })));
        assert_eq!(disk.blocking().len(file).unwrap(), Some(0));
    }
}

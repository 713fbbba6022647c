//! Plain programs that copy a log, and that fill a tree from a file of rows.

use std::fs::{self, File};
use std::io::{BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::sync_channel;

use lsm_tree::{AbstractTree, Config, SequenceNumberCounter};
use outrigger_kv::internals::LsmOptions;
use outrigger_testkit::{Error, ensure};
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{FileId, Lsn};
use rustix::fs::{Advice, fadvise};

pub(super) const KEY_BYTES: usize = 16;
/// Key and value.
pub(super) const ROW_BYTES: usize = 1024;
const FILE_BYTES: usize = 16 << 20;

/// Removes the files below a path from the page cache. A compaction may delete some meanwhile.
pub(super) fn evict(path: &Path) -> Result<(), Error> {
    if let Ok(entries) = fs::read_dir(path) {
        for entry in entries {
            evict(&entry?.path())?;
        }
    } else if let Ok(file) = File::open(path) {
        fadvise(file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

/// Copies the log up to `end` into durable files of 16 MiB.
pub(super) fn copy_log(log: &Path, end: Lsn, target: &Path) -> Result<(), Error> {
    fs::create_dir(target)?;
    let mut buffer = vec![0; FILE_BYTES];
    for at in (0..end.0).step_by(FILE_BYTES) {
        let segment = File::open(log.join(FileId::Segment(at / DEFAULT_SEGMENT_BYTES).name()))?;
        segment.read_exact_at(&mut buffer, at % DEFAULT_SEGMENT_BYTES)?;
        let mut file = File::create(target.join(at.to_string()))?;
        file.write_all(&buffer)?;
        file.sync_all()?;
    }
    Ok(File::open(target)?.sync_all()?)
}

/// Checks each row and inserts it into the bare tree. Another thread flushes, and nothing compacts.
pub(super) fn insert_rows(rows: &Path, target: &Path) -> Result<(), Error> {
    let counter = SequenceNumberCounter::default;
    let tree = Config::new(target, counter(), counter()).open()?;
    let flush = || -> lsm_tree::Result<()> {
        tree.flush(&tree.get_flush_lock(), u64::MAX)?;
        Ok(())
    };
    let mut file = BufReader::with_capacity(1 << 20, File::open(rows)?);
    let mut entry = [0; ROW_BYTES + 4];
    std::thread::scope(|scope| {
        let (sealed, due) = sync_channel(0);
        let flusher = scope.spawn(move || due.iter().try_for_each(|()| flush()));
        for number in 0..fs::metadata(rows)?.len() / entry.len() as u64 {
            file.read_exact(&mut entry)?;
            let (row, checksum) = entry.split_at(ROW_BYTES);
            ensure(crc32fast::hash(row).to_le_bytes() == checksum, "a row is corrupt")?;

            let (_, memtable_bytes) = tree.insert(&row[..KEY_BYTES], &row[KEY_BYTES..], number);
            if memtable_bytes >= LsmOptions::default().memtable_bytes {
                tree.rotate_memtable();
                sealed.send(())?;
            }
        }

        drop(sealed);
        flusher.join().map_err(|_| "the flush has panicked")??;
        tree.rotate_memtable();
        Ok(flush()?)
    })
}

//! A store that is one large file and ignores its records, so that a benchmark measures only how
//! files are moved.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use outrigger_replica::{FileSource, Snapshot, StateStore, StoreError, StoreFile};
use outrigger_testkit::{Error, ensure};
use outrigger_wal::{Lsn, Record};
use parking_lot::Mutex;

const DATA_FILE: &str = "data";
/// The LSN of the checkpoint, in decimal.
const LSN_FILE: &str = "at";

#[derive(Debug)]
pub(super) struct FileStore {
    dir: PathBuf,
    applied: AtomicU64,
    checkpointed: Mutex<Lsn>,
}

impl FileStore {
    /// Writes the files of a store at LSN zero.
    pub(super) fn create(dir: &Path, mebibytes: u64) -> io::Result<()> {
        let mut data = vec![0; 1 << 20];
        fastrand::fill(&mut data);

        fs::create_dir_all(dir)?;
        let mut file = File::create(dir.join(DATA_FILE))?;
        for _ in 0..mebibytes {
            // A device must not be able to store equal blocks only once.
            data.rotate_left(1);
            file.write_all(&data)?;
        }
        file.sync_all()
    }

    pub(super) fn open(dir: &Path) -> Result<Self, StoreError> {
        let at = match fs::read_to_string(dir.join(LSN_FILE)) {
            Ok(at) => at.parse().map_err(StoreError::other)?,
            Err(cause) if cause.kind() == ErrorKind::NotFound => 0,
            Err(cause) => return Err(StoreError::io(dir, "opening", &cause)),
        };
        Ok(Self { dir: dir.to_owned(), applied: at.into(), checkpointed: Mutex::new(Lsn(at)) })
    }
}

impl StateStore for FileStore {
    fn apply(&self, run: &[Record]) -> Result<(), StoreError> {
        if let Some(last) = run.last() {
            self.advance(last.end);
        }
        Ok(())
    }

    fn applied(&self) -> Lsn {
        Lsn(self.applied.load(Ordering::Acquire))
    }

    fn advance(&self, to: Lsn) {
        self.applied.fetch_max(to.0, Ordering::AcqRel);
    }

    // Nothing is synced, because no benchmark outlives a crash.
    fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let mut checkpointed = self.checkpointed.lock();
        let at = self.applied();
        fs::write(self.dir.join(LSN_FILE), at.0.to_string()).map_err(StoreError::other)?;
        *checkpointed = at;
        Ok(at)
    }

    fn checkpointed(&self) -> Lsn {
        *self.checkpointed.lock()
    }

    fn snapshot(&self) -> Result<Snapshot, StoreError> {
        let at = self.applied();
        let lsn = FileSource::Inline(at.0.to_string().into());
        let data = FileSource::OnDisk { path: self.dir.join(DATA_FILE), hash: None };
        let files = vec![
            StoreFile { name: LSN_FILE.to_owned(), source: lsn },
            StoreFile { name: DATA_FILE.to_owned(), source: data },
        ];
        Ok(Snapshot::new(at, files, ()))
    }
}

/// The baseline for moving files: copies a directory with `cp`, and syncs its file system.
pub(super) fn cp_and_sync(from: &Path, to: &Path) -> Result<(), Error> {
    let copied = Command::new("cp").args(["-R", "--reflink=never"]).args([from, to]).status()?;
    ensure(copied.success(), "`cp` has failed")?;
    ensure(Command::new("sync").arg("-f").arg(to).status()?.success(), "`sync` has failed")
}

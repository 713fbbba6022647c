//! Copies of a database: from a running one for other nodes, and from an existing file for an import.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use outrigger_replica::StoreError;
use outrigger_wal::internals::disk::create_private;
use rusqlite::Connection;
use rusqlite::backup::{Backup, StepResult};

use crate::error::failed;

/// The name of the database in the directory of a state.
pub(crate) const FILE_NAME: &str = "state.sqlite3";
/// Pages that are copied between two looks at the flag that cancels a copy.
const PAGES_PER_STEP: i32 = 1024;

/// Returns the name of a file that SQLite keeps beside a database, such as its `-wal`.
pub(crate) fn companion(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Copies what `source` sees in its read transaction, page by page. `VACUUM INTO` would renumber
/// the rows of some tables, and move pages that a rebuild could otherwise skip.
pub(crate) fn back_up(
    source: &Connection,
    file: &Path,
    is_cancelled: &AtomicBool,
) -> Result<(), StoreError> {
    create_private(file).map_err(|cause| StoreError::io(file, "creating a copy", &cause))?;
    let failed = failed(file, "copying the database");
    let mut copy = Connection::open(file).map_err(&failed)?;
    copy.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF").map_err(&failed)?;

    let backup = Backup::new(source, &mut copy).map_err(&failed)?;
    while !is_cancelled.load(Ordering::Relaxed) {
        match backup.step(PAGES_PER_STEP).map_err(&failed)? {
            StepResult::Done => return Ok(()),
            StepResult::More => {}
            _ => return Err(StoreError::other("another process has locked the database")),
        }
    }
    Err(StoreError::Cancelled)
}

/// Copies a closed database with its journals, so that SQLite recovers the copy and not the original.
pub(crate) fn import(from: &Path, dir: &Path) -> Result<(), StoreError> {
    // The directory of an earlier group's state, or of a backup, holds the file under our name.
    let from = if from.is_dir() { &from.join(FILE_NAME) } else { from };
    let file = dir.join(FILE_NAME);

    // SQLite keeps the journals beside the file that a link leads to.
    let from = from
        .canonicalize()
        .map_err(|cause| StoreError::other(format_args!("{cause}; give the database's file")))?;

    for suffix in ["", "-wal", "-journal"] {
        let source = companion(&from, suffix);
        let copied = File::open(&source).and_then(|mut source| {
            let mut target = create_private(companion(&file, suffix))?;
            io::copy(&mut source, &mut target)?;
            target.sync_all()
        });

        match copied {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound && !suffix.is_empty() => {}
            Err(cause) => {
                return Err(StoreError::other(format_args!(
                    "cannot copy {}: {cause}",
                    source.display()
                )));
            }
            Ok(()) => {}
        }
    }

    let count = "SELECT count(*) FROM sqlite_schema WHERE name != 'outrigger_entries'";
    let tables = Connection::open(&file).and_then(|db| db.query_row(count, [], |row| row.get(0)));
    match tables.map_err(StoreError::other)? {
        0_i64 => {
            Err(StoreError::other("the database has no tables, so the group would begin empty"))
        }
        _ => Ok(()),
    }
}

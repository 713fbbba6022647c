//! `store dump`: prints the rows of a stopped instance in the form that `kv load` reads.
//!
//! The rows that somebody has to rescue are the newest, so they are in the log and not in a
//! checkpoint. The files may be their last copy, and opening a store changes it, so the log is
//! replayed into a temporary copy of the store.

use std::fs::{self, File};
use std::path::Path;

use outrigger_kv::internals::{LsmOptions, LsmStore, Rows};
use outrigger_replica::StateStore;
use outrigger_replica::internals::{DataPart, Replay};
use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::{DirLock, PlainDisk, is_volume_entry};
use outrigger_wal::internals::{VerifyOptions, scan_blocks, verify};

use crate::output::{Lines, print_error};
use crate::scratch::scratch_dir;
use crate::{Error, Verdict};

const OTHER_PROGRAM: &str =
    "if an embedder's program has written it, only that program can read it";

#[derive(Clone, Copy)]
pub(crate) struct StoreDumpOptions {
    /// Whether to leave out the log that is not known to be committed.
    pub(crate) committed: bool,
    pub(crate) json: bool,
}

/// Prints the rows of the replica in `dir`. If its log is damaged, these are the rows before the
/// damage, and the verdict is bad.
///
/// # Errors
/// There is no store, it is in use, or it cannot be copied or read.
pub(crate) fn dump(dir: &Path, options: StoreDumpOptions) -> Result<Verdict, Error> {
    let original = super::part_dir(dir, DataPart::store);
    let has_tree = check_store(dir, &original)?;

    let _lock = lock_for_reading(dir)?;
    let copy = scratch_dir()?;
    copy_directory(&original, copy.path())?;
    let store = LsmStore::open(copy.path(), LsmOptions::default())
        .map_err(|error| Error::at(&original, error))?;

    let replayed = replay(&super::part_dir(dir, DataPart::log), &store, options);
    if let Err(error) = &replayed {
        // With neither a tree nor a row, nothing shows that this was a key-value store at all.
        if !has_tree && store.rows().next().is_none() {
            return Err(Error::path(dir, format!("has no readable rows: {error}"), OTHER_PROGRAM));
        }

        let at = store.applied();
        print_error(format_args!("warning: changes after LSN {at} may be missing: {error}"));
    }

    let moving_rows = print_rows(&store, &original, options)?;
    if moving_rows > 0 {
        print_error(format_args!(
            "warning: an expansion was moving {moving_rows} of these rows, so another content may \
             have had newer values"
        ));
    }
    print_error(format_args!(
        "warning: `kv load` overwrites newer rows with these, and brings deleted ones back; the \
         runbook shows how to load only the missing keys"
    ));
    Ok(Verdict::good_if(replayed.is_ok()))
}

/// Checks that `store_dir` is that of a key-value store, and returns whether its LSM tree exists.
fn check_store(data_dir: &Path, store_dir: &Path) -> Result<bool, Error> {
    if !store_dir.is_dir() {
        return Err(Error::path(
            data_dir,
            "is not a data directory: it has no store/",
            "give the data directory of an instance",
        ));
    }
    if LsmStore::exists(store_dir) {
        return Ok(true);
    }

    // An empty directory may be a store that was lost, whose rows are still in the log.
    let mut entries = fs::read_dir(store_dir).into_iter().flatten().flatten();
    if entries.any(|entry| !is_volume_entry(&entry.file_name())) {
        return Err(Error::path(store_dir, "holds no key-value store", OTHER_PROGRAM));
    }
    Ok(false)
}

/// Prints all rows, and returns how many of them an expansion was moving. Errors name `original`,
/// because the copy means nothing to the user.
fn print_rows(store: &LsmStore, original: &Path, options: StoreDumpOptions) -> Result<u64, Error> {
    crate::output::is_the_result();
    let mut lines = Lines::new();
    let mut moving_rows = 0;
    for row in store.rows() {
        let (key, value) = row.map_err(|error| Error::at(original, error))?;
        moving_rows += u64::from(store.bucket_ownership().may_read(&key).is_none());
        lines.row(&key, &value, options.json)?;
    }

    lines.finish()?;
    Ok(moving_rows)
}

/// Applies the log after the store's checkpoint, and reports how much of it is committed.
fn replay(log: &Path, store: &LsmStore, options: StoreDumpOptions) -> Result<(), Error> {
    let mut disk = super::open(log)?;
    let checkpoint = store.applied();
    let extent = Extent::read(&mut disk, checkpoint).map_err(|error| Error::log(log, error))?;
    report_commit(extent, options);

    let mut replay = Replay::new();
    for block in scan_blocks(&mut disk, checkpoint).map_err(|error| Error::log(log, error))? {
        let block = block.map_err(|error| Error::log(log, error))?;
        if options.committed && block.end() > extent.commit {
            break;
        }
        replay.apply(store, &[block]).map_err(|error| Error::at(log, error))?;
    }

    check_log(log, &mut disk)
}

/// How far a log goes.
#[derive(Clone, Copy)]
struct Extent {
    /// The LSN up to which it is known to be committed.
    commit: Lsn,
    /// The end of its last block with records.
    records_end: Lsn,
}

impl Extent {
    fn read(disk: &mut PlainDisk, checkpoint: Lsn) -> Result<Self, outrigger_wal::Error> {
        // A store holds only committed records, and each block has the commit LSN at its sealing.
        let mut extent = Self { commit: checkpoint, records_end: checkpoint };

        // An unreadable block only ends this pass. The replay meets it again and reports it, after
        // it has applied what comes before.
        for block in scan_blocks(disk, checkpoint)?.map_while(Result::ok) {
            extent.commit = extent.commit.max(block.commit());
            if block.header().record_count > 0 {
                extent.records_end = block.end();
            }
        }
        Ok(extent)
    }
}

/// Fails if the log is corrupt. A replay alone would not show that: after a crash, a scan takes a
/// corrupt block for the end of the log.
fn check_log(log: &Path, disk: &mut PlainDisk) -> Result<(), Error> {
    let report = verify(disk, &VerifyOptions::default()).map_err(|error| Error::log(log, error))?;
    let damage =
        report.findings.first().map(|finding| format!("at LSN {}: {}", finding.lsn, finding.cause));
    match damage.or_else(|| report.tail?.suspicion) {
        Some(cause) => {
            Err(Error::path(log, cause, "`outrigger wal salvage` can read past the damage"))
        }
        None => Ok(()),
    }
}

fn report_commit(extent: Extent, options: StoreDumpOptions) {
    let Extent { commit, records_end } = extent;
    if records_end <= commit {
        return print_error(format_args!("all records up to LSN {commit} are committed"));
    }

    let treatment = if options.committed {
        "they are left out"
    } else {
        "they are included, and --committed leaves them out"
    };
    print_error(format_args!(
        "warning: the log from LSN {commit} to {records_end} is not known to be committed, so its \
         writes may or may not have been acknowledged; {treatment}"
    ));
}

/// Keeps an instance from starting, without the lock file that a read-only disk would refuse.
fn lock_for_reading(dir: &Path) -> Result<File, Error> {
    let failed = |cause| Error::file("cannot be locked", dir, cause);
    let directory = File::open(dir).map_err(failed)?;
    if directory.try_lock_shared().is_err() {
        // This waits for a process that is exiting, and names any other holder.
        drop(DirLock::acquire(dir)?);
        directory.try_lock_shared().map_err(|error| failed(error.into()))?;
    }
    Ok(directory)
}

fn copy_directory(from: &Path, to: &Path) -> Result<(), Error> {
    let unreadable = |cause| Error::file("cannot be read", from, cause);
    for entry in fs::read_dir(from).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        if is_volume_entry(&entry.file_name()) {
            continue;
        }

        let source = entry.path();
        let target = to.join(entry.file_name());
        let failed = |cause| Error::file("cannot be copied into TMPDIR", &source, cause);

        if source.is_dir() {
            fs::create_dir(&target).map_err(failed)?;
            copy_directory(&source, &target)?;
        } else {
            fs::copy(&source, &target).map_err(failed)?;
        }
    }
    Ok(())
}

//! Offline inspection of logs and stores, without their instance.
//!
//! Logs are only read. [`outrigger_wal::internals::verify`] decides what makes a log sound.

mod dump;
mod salvage;
mod store;
mod verify;

use std::path::{Path, PathBuf};

use outrigger_replica::internals::DataPart;
use outrigger_wal::internals::disk::{PlainDisk, PlainOptions};

use crate::Error;

pub(crate) use dump::{DumpOptions, dump};
pub(crate) use salvage::salvage;
pub(crate) use store::{StoreDumpOptions, dump as dump_store};
pub(crate) use verify::verify;

/// Returns the directory of a log: `dir` itself, or `wal/` in it if `dir` is a data directory.
pub(crate) fn log_directory(dir: &Path) -> Result<PathBuf, Error> {
    let found =
        std::fs::metadata(dir).map_err(|cause| Error::file("cannot be read", dir, cause))?;
    if !found.is_dir() {
        return Err(Error::path(
            dir,
            "is not a directory",
            "give a data directory, or the directory wal/ of one",
        ));
    }

    let below = part_dir(dir, DataPart::log);
    Ok(if below.is_dir() { below } else { dir.to_owned() })
}

/// Returns the log or the store of a data directory.
///
/// `dir` may also be a `set-aside` directory in one. If a part has a volume of its own, it was set
/// aside on that volume, and is looked for there.
fn part_dir<'a>(dir: &'a Path, part: fn(&'a Path) -> DataPart<'a>) -> PathBuf {
    let path = part(dir).path();
    match dir.parent().zip(dir.file_name()) {
        Some((data_dir, name)) if !path.exists() => part(data_dir).path_in(name),
        _ => path,
    }
}

/// Opens the directory of a log for reading. Missing directories are not created.
fn open(directory: &Path) -> Result<PlainDisk, Error> {
    let options = PlainOptions::new(directory).with_threads(1);
    PlainDisk::open(options).map_err(|fault| Error::log(directory, fault.into()))
}

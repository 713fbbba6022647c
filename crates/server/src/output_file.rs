//! Files that a command writes at a path that its user has typed.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use outrigger_wal::internals::disk::create_private;

use crate::Error;

/// How much of an existing file is read to recognize it.
const MAX_LINE_BYTES: u64 = 1 << 20;

/// Creates a file. An existing one is replaced only if it is empty, or if `is_ours` recognizes its
/// first line as earlier output of the same command.
///
/// # Errors
/// The file has other contents, or cannot be created.
pub(crate) fn create(path: &Path, is_ours: impl FnOnce(&str) -> bool) -> Result<File, Error> {
    if path.metadata().is_ok_and(|found| found.is_file() && found.len() > 0) {
        let file = File::open(path).map_err(|cause| Error::file("cannot be read", path, cause))?;
        let first = BufReader::new(file.take(MAX_LINE_BYTES)).lines().next().and_then(Result::ok);
        if !first.is_some_and(|line| is_ours(&line)) {
            return Err(Error::path(
                path,
                "exists, and is not an earlier output of this command",
                "choose another file, or remove this one",
            ));
        }
    }

    create_private(path).map_err(|cause| Error::file("cannot be written", path, cause))
}

//! The files with the output of instances: two for each, of a limited size.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Stdio;

/// Size at which a file is emptied. Its content goes to the second file.
const MAX_BYTES: u64 = 64 << 20;

/// Opens the file for a process. If that fails, as on a full disk, it shares the agent's output.
pub(super) fn open(path: &Path) -> Stdio {
    File::options().create(true).append(true).open(path).map(Stdio::from).unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), %error, "a log file cannot be opened; logging here");
        Stdio::inherit()
    })
}

/// Empties a file that is too large. A process appends to it, so the content moves, not the file.
pub(super) fn limit(path: &Path) {
    if let Err(error) = limit_to(path, MAX_BYTES) {
        tracing::warn!(path = %path.display(), %error, "old lines of a log file cannot be kept");
    }
}

fn limit_to(path: &Path, max_bytes: u64) -> io::Result<()> {
    if !fs::metadata(path).is_ok_and(|file| file.len() > max_bytes) {
        return Ok(());
    }
    // The limit matters most on a disk that has no room for the copy.
    let copied = fs::copy(path, path.with_extension("log.1"));
    File::options().write(true).open(path)?.set_len(0).and(copied.map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_file_is_bounded_even_if_its_old_lines_cannot_be_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (path, older) = (dir.path().join("2.log"), dir.path().join("2.log.1"));
        for (text, left) in [("first", ""), ("second", ""), ("3rd", "3rd")] {
            fs::write(&path, text).unwrap();
            limit_to(&path, 4).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), left);
        }
        assert_eq!(fs::read_to_string(&older).unwrap(), "second");
        fs::remove_file(&older).unwrap();
        fs::create_dir(&older).unwrap();
        limit_to(&path, 2).unwrap_err();
        assert_eq!(fs::read_to_string(&path).unwrap(), "");
    }
}

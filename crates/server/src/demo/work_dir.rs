//! Working directory of the demo, removed at the end unless it is to be kept.
//!
//! A directory that is not empty is refused and left alone. Only what the demo created is removed.

use std::path::{Path, PathBuf};

use outrigger_wal::internals::disk::remove_all;

use crate::Error;
use crate::output::print_error;

#[derive(Debug)]
pub(super) struct WorkDir {
    path: PathBuf,
    keep: bool,
    /// Directories that the demo created, the deepest first.
    created: Vec<PathBuf>,
}

impl WorkDir {
    pub(super) fn create(dir: Option<&Path>, keep: bool) -> Result<Self, Error> {
        let path = match dir {
            Some(dir) => dir.to_owned(),
            None => std::env::temp_dir().join(format!("outrigger-demo-{}", std::process::id())),
        };

        // A relative path would mean another directory to the instances, which have other working
        // directories.
        let path = std::path::absolute(&path).map_err(|cause| cannot_create(&path, cause))?;
        let created: Vec<_> = path
            .ancestors()
            .take_while(|path| !path.as_os_str().is_empty() && !path.exists())
            .map(Path::to_owned)
            .collect();

        std::fs::create_dir_all(&path).map_err(|cause| cannot_create(&path, cause))?;

        // Checked even if the path did not exist: `new/..` is a directory with other files.
        if std::fs::read_dir(&path).map_err(|cause| cannot_create(&path, cause))?.next().is_some() {
            return Err(Error::path(path, "is not empty", "name an empty or new directory"));
        }
        Ok(Self { path, keep, created })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Says what an interruption leaves behind.
    pub(super) fn interruption_note(&self) -> String {
        if self.keep {
            format!("everything was stopped; its files are kept in {}", self.path.display())
        } else {
            "everything was stopped and cleared away".to_owned()
        }
    }

    fn remove_created(&self) -> std::io::Result<()> {
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(is_demo_entry) {
                remove_all(&entry.path()).map_err(std::io::Error::other)?;
            }
        }
        self.created.iter().try_for_each(std::fs::remove_dir)
    }
}

fn cannot_create(path: &Path, cause: std::io::Error) -> Error {
    Error::file("cannot be made", path, cause)
}

/// Returns whether the demo gives this name. Its user may add other files while it runs.
fn is_demo_entry(name: &str) -> bool {
    name.strip_prefix('h').is_some_and(|number| number.parse::<u32>().is_ok())
        || [super::ACK_LOG, "cluster.toml", "contexts", "tls", "archive", "new"].contains(&name)
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if self.keep {
            return;
        }

        if let Err(error) = self.remove_created()
            && self.path.exists()
        {
            print_error(format_args!("{}: cannot be removed: {error}", self.path.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_demo_removes_no_file_of_its_user() {
        let home = tempfile::tempdir().unwrap();
        let keep = false;
        let work_dir = WorkDir::create(Some(home.path()), keep).unwrap();
        let notes = home.path().join("notes");
        let own = home.path().join("cluster.toml");
        [&notes, &own].iter().for_each(|file| std::fs::write(file, "text").unwrap());
        drop(work_dir);
        assert!(notes.exists());
        assert!(!own.exists());
        assert!(WorkDir::create(Some(&home.path().join("missing/..")), keep).is_err());
        assert!(notes.exists());
    }
}

//! The files that a value has saved, and the temporary directories of the test.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use outrigger_wal::internals::disk::write_private;

use crate::group::conformance::Verdict;
use crate::state_machine::Listing;

/// A snapshot's directory, and what it held when it was complete.
pub(super) struct SavedFiles {
    dir: Scratch,
    contents: Contents,
}

/// The bytes of each file by its relative path, and `None` for each directory. A directory comes
/// before its entries.
type Contents = BTreeMap<PathBuf, Option<Vec<u8>>>;

impl SavedFiles {
    pub(super) fn read(dir: Scratch) -> Verdict<Self> {
        Ok(Self { contents: read_contents(dir.path())?, dir })
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the snapshot as another node receives it: at another path, and without hard links.
    pub(super) fn transfer_to(self, dir: Scratch) -> Verdict<Self> {
        for (name, bytes) in &self.contents {
            let path = dir.path().join(name);
            match bytes {
                Some(bytes) => write_private(&path, bytes).map_err(cannot("write", &path))?,
                None => create_unsynced_dir(&path)?,
            }
        }
        Ok(Self { dir, contents: self.contents })
    }

    /// `culprit` is what has run since the last look.
    pub(super) fn expect_unchanged(&self, culprit: &str) -> Verdict {
        let found = read_contents(self.dir())?;
        let mut names = self.contents.keys().chain(found.keys());
        let Some(name) = names.find(|name| self.contents.get(*name) != found.get(*name)) else {
            return Ok(());
        };

        let message = format!(
            "{culprit} has changed {name:?} in a snapshot, which a node would then find corrupt; \
             only read or copy these files, and share hard links only to files that never change"
        );
        Err(message.into())
    }
}

fn read_contents(dir: &Path) -> Verdict<Contents> {
    let Listing { files, directories } = Listing::of(dir)?;
    let mut contents = Contents::from_iter(directories.into_iter().map(|name| (name, None)));
    for name in files {
        let path = dir.join(&name);
        contents.insert(name, Some(fs::read(&path).map_err(cannot("read", &path))?));
    }
    Ok(contents)
}

/// A directory that the test has created, and that is removed when this is dropped.
pub(super) struct Scratch(pub(super) PathBuf);

impl Scratch {
    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // What stays only takes space in the caller's directory.
        fs::remove_dir_all(&self.0).ok();
    }
}

/// Fails if the directory exists, because its files would then be somebody else's.
pub(super) fn create_unsynced_dir(path: &Path) -> Verdict {
    Ok(DirBuilder::new().mode(0o700).create(path).map_err(cannot("create", path))?)
}

fn cannot(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot {verb} {}: {error}", path.display())
}

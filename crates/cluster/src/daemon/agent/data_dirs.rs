//! Where an agent lets instances keep their data.
//!
//! Paths arrive over the network, and administrators mistype them. They are compared after all
//! symbolic links are resolved, because two different paths can name one directory.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use outrigger_node::Error;
use outrigger_node::internals::{check_available, directory_owner};
use outrigger_wal::InstanceId;

use crate::agent::{InstanceSpec, NewDataDir};
use crate::catalog::tables::Dbid;
use crate::config::AgentConfig;

/// The specifications that an agent has.
pub(super) type Specs = BTreeMap<Dbid, InstanceSpec>;

/// The limits that an agent's file sets for data directories.
#[derive(Clone, Debug)]
pub(super) struct DataDirs {
    agent_dir: PathBuf,
    /// The directories below which data may be kept. If there are none, it may be anywhere.
    roots: Vec<PathBuf>,
}

impl DataDirs {
    pub(super) fn new(config: &AgentConfig) -> Self {
        let own = &config.data_dir;
        let agent_dir = own.canonicalize().unwrap_or_else(|_| own.clone());
        Self { agent_dir, roots: config.data_roots.clone() }
    }

    /// Checks that the agent may work in a directory at all. Without roots this does not touch the
    /// disk, which may hang.
    pub(super) fn check_permitted(&self, dir: &Path) -> Result<(), Error> {
        if !dir.is_absolute() || dir.components().any(|part| part == Component::ParentDir) {
            return Err(refusal(dir, "is not an absolute path without `..`".to_owned()));
        }
        if self.roots.is_empty() {
            return Ok(());
        }

        let resolved = resolve(dir)?;
        let mut roots = self.roots.iter().filter_map(|root| resolve(root).ok());
        if roots.any(|root| resolved.starts_with(root)) {
            return Ok(());
        }

        Err(Error::path(
            dir,
            "is outside the `data_roots` of the agent",
            "choose a directory below one of them, or add one to the agent's file",
        ))
    }

    /// Checks that an instance may be created or rebuilt in a directory.
    pub(super) fn check_new(
        &self,
        instance: InstanceId,
        dir: &Path,
        specs: &Specs,
    ) -> Result<(), Error> {
        self.check_permitted(dir)?;

        // A directory that the instance has marked as its own has passed these checks before.
        if directory_owner(dir) == Some(instance) {
            return Ok(());
        }

        self.check_separate(dir)?;
        check_apart_from_others(instance, dir, specs)?;
        check_available(dir, Some(instance))
    }

    /// Checks the directories of several new instances, also against each other.
    pub(super) fn check_all_new(&self, dirs: &[NewDataDir], specs: &Specs) -> Result<(), Error> {
        let mut earlier: Vec<PathBuf> = Vec::new();
        for NewDataDir { instance, path } in dirs {
            let dir = Path::new(path);
            self.check_new(*instance, dir, specs)?;
            let resolved = resolve(dir)?;
            if let Some(other) = earlier.iter().find(|other| overlap(&resolved, other)) {
                return Err(overlap_error(dir, other, "the directory of another new instance"));
            }
            earlier.push(resolved);
        }
        Ok(())
    }

    /// Checks that a directory is apart from the agent's, and not inside that of any instance,
    /// including those of other agents on this machine.
    pub(super) fn check_separate(&self, dir: &Path) -> Result<(), Error> {
        let resolved = resolve(dir)?;
        if overlap(&resolved, &self.agent_dir) {
            return Err(overlap_error(dir, &self.agent_dir, "the agent's own directory"));
        }

        for parent in resolved.ancestors().skip(1) {
            if let Some(owner) = directory_owner(parent) {
                let what = format!("the directory of instance {owner}");
                return Err(overlap_error(dir, parent, &what));
            }
        }
        Ok(())
    }
}

/// Checks that a directory does not overlap that of another instance of this agent, which may not
/// have been created yet.
fn check_apart_from_others(instance: InstanceId, dir: &Path, specs: &Specs) -> Result<(), Error> {
    let resolved = resolve(dir)?;
    for (dbid, spec) in specs {
        if spec.instance == instance || spec.is_removed() {
            continue;
        }

        // A specification whose own directory is refused must not block everything below it.
        let other = Path::new(&spec.data_dir);
        let overlaps = resolve(other).is_ok_and(|other| overlap(&resolved, &other));
        if overlaps && check_available(other, Some(spec.instance)).is_ok() {
            return Err(overlap_error(dir, other, &format!("the directory of dbid {dbid}")));
        }
    }
    Ok(())
}

fn overlap(left: &Path, right: &Path) -> bool {
    left.starts_with(right) || right.starts_with(left)
}

fn overlap_error(dir: &Path, other: &Path, what: &str) -> Error {
    refusal(dir, format!("overlaps {}, which is {what}", other.display()))
}

fn refusal(dir: &Path, cause: String) -> Error {
    Error::path(dir, cause, "choose another directory")
}

/// Resolves the links in a path whose last parts may not exist yet. A dangling link is an error.
fn resolve(path: &Path) -> Result<PathBuf, Error> {
    let is_missing =
        path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    match path.parent().zip(path.file_name()) {
        Some((parent, name)) if is_missing => Ok(resolve(parent)?.join(name)),
        _ => path.canonicalize().map_err(|cause| Error::file("cannot be used", path, cause)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use outrigger_node::internals::write_owner_marker;
    use outrigger_replica::internals::layout::OWNER_MARKER;

    use super::*;

    #[test]
    fn links_hide_neither_a_way_out_of_the_roots_nor_an_overlap() {
        let home = tempfile::tempdir().unwrap();
        let path = |name: &str| home.path().canonicalize().unwrap().join(name);
        for dir in ["root/agent", "root/used", "root/disk/lost+found", "root-2"] {
            fs::create_dir_all(path(dir)).unwrap();
        }

        write_owner_marker(&path("root/used"), OWNER_MARKER, InstanceId(9)).unwrap();
        for (link, to) in [("out", "root-2"), ("in", "root/used"), ("same", "root"), ("no", "x")] {
            symlink(path(to), path("root").join(link)).unwrap();
        }

        let dirs = DataDirs { agent_dir: path("root/agent"), roots: vec![path("root")] };
        let check = |names: &[&str]| {
            let ids = (1..).map(InstanceId);
            let paths = names.iter().map(|name| path(name).display().to_string());
            let new: Vec<_> =
                ids.zip(paths).map(|(instance, path)| NewDataDir { instance, path }).collect();
            dirs.check_all_new(&new, &Specs::new())
        };
        check(&["root/new/deep", "root/disk", "root/same/other"]).unwrap();

        for refused in [
            &["root-2/a"][..],
            &["root/out/a"],
            &["root/new/../../root-2"],
            &["root/no"],
            &["root/in/a"],
            &["root/same/agent/a"],
            &["root/a", "root/same/a/b"],
        ] {
            assert!(check(refused).is_err(), "{refused:?}");
        }
    }
}

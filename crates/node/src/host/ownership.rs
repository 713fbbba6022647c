//! Determines which instance owns a data directory, so that only that instance's files are ever
//! deleted.
//!
//! The control file proves ownership. Since it is created last and can be lost, a marker file with
//! the instance id serves as a second proof. The marker is written only into an empty directory or
//! next to a control file with the same id, so a directory of unrelated files is never claimed.

use std::ffi::OsStr;
use std::fs::{self, DirEntry, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use outrigger_replica::Replica;
use outrigger_replica::internals::layout::{
    CONTROL, Cleanup, FOUND_IN_LOG, INIT_MARKER, LOG, OWNER_MARKER, REBUILDING, RESTORE, SET_ASIDE,
};
use outrigger_replica::internals::{DataPart, check_volumes};
use outrigger_wal::internals::disk::{
    DirLock, LOCK_NAME, PROBE_NAME, create_private, is_log_entry, make_dir, remove_all,
};
use outrigger_wal::{Dir, FileId, InstanceId};
use rustix::fs::CWD;

use crate::error::Error;

/// The size of the largest marker or lock file.
const MAX_MARKER_BYTES: u64 = 64;

/// Returns the instance that a directory belongs to, if anything proves that.
pub fn directory_owner(dir: &Path) -> Option<InstanceId> {
    // Reading a control file opens the log's disk, which is not done in any other directory.
    let has_control = CONTROL.iter().any(|slot| dir.join(slot).is_file());
    if has_control && let Ok(identity) = Replica::read_identity(dir) {
        return Some(identity.instance);
    }

    read_marker(dir, INIT_MARKER).or_else(|| read_marker(dir, OWNER_MARKER))
}

/// Returns the instance that a marker names.
pub(crate) fn read_marker(dir: &Path, name: &str) -> Option<InstanceId> {
    let path = dir.join(name);
    if !is_small_file(&path.symlink_metadata().ok()?) {
        return None;
    }

    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Writes a marker durably.
pub fn write_owner_marker(dir: &Path, name: &str, instance: InstanceId) -> Result<(), Error> {
    let path = dir.join(name);
    let write = || {
        let mut file = create_private(&path)?;
        file.write_all(format!("{instance}\n").as_bytes())?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|cause| Error::file("cannot be written", &path, cause))
}

fn is_small_file(metadata: &fs::Metadata) -> bool {
    metadata.is_file() && metadata.len() <= MAX_MARKER_BYTES
}

/// Returns whether an entry may be in a directory that counts as empty: `lost+found` of a mount
/// point, an empty volume, or what an instance writes before it has any data.
pub fn is_without_data(entry: &DirEntry) -> bool {
    let name = entry.file_name();
    let is_marker = [LOCK_NAME, INIT_MARKER, OWNER_MARKER].iter().any(|marker| name == *marker);
    name == "lost+found"
        || DataPart::is_preparation(&entry.path())
        || (is_marker && entry.metadata().is_ok_and(|metadata| is_small_file(&metadata)))
}

/// Checks that an instance may use a directory: it is missing, empty, or already this instance's.
/// A restore that waits for its instance counts as empty.
///
/// # Errors
/// The directory holds anything else, or cannot be read.
pub fn check_available(dir: &Path, instance: Option<InstanceId>) -> Result<(), Error> {
    let owner = directory_owner(dir);
    if owner.is_some() && owner == instance {
        return Ok(());
    }

    let unreadable = |cause| Error::file("cannot be read", dir, cause);
    for entry in directory_entries(dir).map_err(unreadable)? {
        let name = entry.file_name();
        let is_restore = name == RESTORE && has_restore_begun(&entry.path());
        let is_being_created = name == INIT_MARKER && owner.is_some();
        if is_being_created || !(is_restore || is_without_data(&entry)) {
            let found = match owner {
                Some(owner) => format!("it belongs to instance {owner}"),
                None => format!("it holds {}", name.display()),
            };
            return Err(Error::path(
                dir,
                format!("is not empty: {found}"),
                "choose an empty directory, or move these files away",
            ));
        }
    }

    Ok(check_volumes(dir)?)
}

/// Lists a directory; one that does not exist is empty.
pub fn directory_entries(dir: &Path) -> io::Result<Vec<DirEntry>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listing => listing?.collect(),
    }
}

/// What [`remove_owned`] has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Removal {
    /// The directory is gone, or has no data left.
    Complete,
    /// The directory has files that are not provably this instance's. They are untouched.
    OtherFilesRemain,
}

/// Removes the files of an instance, and then its directory if nothing else is in it. Its volumes
/// are emptied, and stay where they are.
///
/// # Errors
/// A process uses the directory, or a file cannot be removed. The call can be repeated.
pub fn remove_owned(dir: &Path, instance: InstanceId) -> Result<Removal, Error> {
    let failed = |cause| Error::file("cannot be removed", dir, cause);
    if directory_owner(dir) == Some(instance) {
        let _lock = DirLock::acquire(dir)?;
        DataPart::store(dir).check_replaceable().map_err(io::Error::other).map_err(failed)?;
        super::set_aside::preserve_kept(dir)?;
        remove_parts(dir).map_err(failed)?;

        for name in Cleanup::Removal.after_parts() {
            remove_all(&dir.join(name)).map_err(io::Error::other).map_err(failed)?;
        }

        // This fails for a mount point, a link, and a directory with other files, which all stay.
        fs::remove_dir(dir).ok();
    }

    let is_empty = directory_entries(dir).map_err(failed)?.iter().all(is_without_data);
    Ok(if is_empty { Removal::Complete } else { Removal::OtherFilesRemain })
}

fn remove_parts(dir: &Path) -> io::Result<()> {
    for name in [REBUILDING, SET_ASIDE, RESTORE] {
        DataPart::remove_work(dir, name).map_err(io::Error::other)?;
    }

    let [log, store] = DataPart::both(dir);
    if log.is_volume() {
        log.release_volume().map_err(io::Error::other)?;
    } else {
        remove_log_dir(&log.path(), Dir::Log)?;
    }

    let removed = if store.is_volume() { store.release_volume() } else { store.clear() };
    removed.map_err(io::Error::other)
}

/// Removes the files that the log has named, and leaves any others.
fn remove_log_dir(path: &Path, kind: Dir) -> io::Result<()> {
    // Nothing proves that the target of a link belongs to this instance.
    if !path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }

    for entry in directory_entries(path)? {
        let name = entry.file_name();
        if kind == Dir::Log && name == "saved" {
            remove_log_dir(&entry.path(), Dir::Saved)?;
        } else if is_log_file(kind, &name) {
            fs::remove_file(entry.path())?;
        }
    }

    // This fails for a directory with other files, which stays.
    fs::remove_dir(path).ok();
    Ok(())
}

fn is_log_file(kind: Dir, name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| {
        FileId::parse(kind, name).is_some()
            || (kind == Dir::Log && [LOCK_NAME, PROBE_NAME].contains(&name))
    })
}

/// Moves what the log has not named from `wal/` to `found-in-wal/`, because a rebuild replaces
/// `wal/` as a whole.
pub(crate) fn move_other_files_out_of_log(dir: &Path) -> Result<(), Error> {
    let log = dir.join(LOG);
    let found = dir.join(FOUND_IN_LOG);

    // On a volume, only the files of the log are replaced.
    if DataPart::log(dir).is_volume() || !log.is_dir() {
        return Ok(());
    }

    for entry in
        directory_entries(&log).map_err(|cause| Error::file("cannot be read", &log, cause))?
    {
        let name = entry.file_name();
        if !is_log_entry(&name) {
            make_dir(&found).map_err(|cause| {
                Error::file("cannot be created", &found, io::Error::other(cause))
            })?;
            let flags = rustix::fs::RenameFlags::NOREPLACE;
            rustix::fs::renameat_with(CWD, entry.path(), CWD, found.join(name), flags).map_err(
                |cause| Error::file("cannot be moved away", &entry.path(), cause.into()),
            )?;
        }
    }

    Ok(())
}

#[cfg(feature = "archive")]
use outrigger_archive::internals::restore::has_begun as has_restore_begun;

/// A program that cannot restore treats what a restore has left as somebody else's files.
#[cfg(not(feature = "archive"))]
const fn has_restore_begun(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use outrigger_replica::Identity;

    use super::*;
    use crate::host::ReplicaDir;

    const OWN: InstanceId = InstanceId(7);

    fn create_replica(dir: &Path, instance: InstanceId) {
        let identity = Identity { instance, segment_bytes: 1 << 20, ..Identity::default() };
        Replica::init(dir, identity).unwrap();
        write(dir, "store/table");
    }

    fn write(dir: &Path, name: &str) {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), "precious").unwrap();
    }

    #[test]
    fn nothing_is_removed_without_proof_even_if_the_names_are_ours() {
        let home = tempfile::tempdir().unwrap();
        let foreign = home.path().join("foreign");
        let other = home.path().join("other");
        write(&foreign, "store/table");
        create_replica(&other, InstanceId(8));

        for dir in [foreign, other] {
            assert!(check_available(&dir, Some(OWN)).is_err());
            assert_eq!(remove_owned(&dir, OWN).unwrap(), Removal::OtherFilesRemain);
            assert!(dir.join("store/table").exists());
        }
    }

    #[test]
    fn only_known_entries_are_removed_and_no_link_is_followed() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("data");
        create_replica(&dir, OWN);

        let kept = ["data/notes", "data/wal/notes", "data/lost+found/1", "elsewhere/table"];
        kept.iter().for_each(|name| write(home.path(), name));
        std::os::unix::fs::symlink(home.path().join("elsewhere"), dir.join("rebuilding")).unwrap();
        assert_eq!(remove_owned(&dir, OWN).unwrap(), Removal::OtherFilesRemain);
        assert!(kept.iter().all(|name| home.path().join(name).exists()));
        assert_eq!(
            (
                directory_entries(&dir).unwrap().len(),
                directory_entries(&dir.join("wal")).unwrap().len()
            ),
            (3, 1)
        );
    }

    #[test]
    fn what_an_administrator_has_kept_outlives_the_instance() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("data");
        create_replica(&dir, OWN);
        write(&dir, "set-aside/store/table");
        assert_eq!(remove_owned(&dir, OWN).unwrap(), Removal::OtherFilesRemain);
        assert!(dir.join("set-aside.1/store/table").exists());
    }

    #[test]
    fn volumes_stay_in_place_when_their_files_are_set_aside_or_removed() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("data");
        fs::create_dir(&dir).unwrap();
        for name in ["wal", "store"] {
            write(home.path(), &format!("{name}/lost+found/1"));
            std::os::unix::fs::symlink(home.path().join(name), dir.join(name)).unwrap();
        }

        let identity = Identity { instance: OWN, segment_bytes: 1 << 20, ..Identity::default() };
        let create = || {
            let mut locked = ReplicaDir::lock_or_create(&dir).unwrap();
            locked.init(identity).unwrap();
            locked.finish_init().unwrap();
            write(&dir, "store/table");
        };
        create();
        write(&dir, "store/neighbour/control-0");
        remove_owned(&dir, OWN).unwrap_err();
        assert!(!DataPart::log(&dir).is_vacant(), "a refusal comes before any change");
        fs::remove_dir_all(dir.join("store/neighbour")).unwrap();

        write(&dir, "wal/outrigger-volume/rebuilding/wal/1");
        assert_eq!(remove_owned(&dir, OWN).unwrap(), Removal::Complete);
        for part in DataPart::both(&dir) {
            assert_eq!(directory_entries(&part.path()).unwrap().len(), 1);
        }

        // An earlier attempt was killed after it had moved none, one or both of the parts.
        let [log, store] = DataPart::both(&dir);
        let mut kept = format!("set-aside.{}", identity.cluster);
        for moved in 0..=2 {
            create();
            [store, log][..moved].iter().for_each(|part| part.move_out(&kept).unwrap());
            ReplicaDir::lock(&dir).unwrap().set_generation_aside(identity.cluster).unwrap();

            assert!(store.path_in(&kept).join("table").exists() && log.path_in(&kept).exists());
            assert!(dir.join(&kept).join("control-0").exists());
            kept.push_str(".again");
        }

        write(&store.path_in("set-aside"), "table");
        assert_eq!(remove_owned(&dir, OWN).unwrap(), Removal::OtherFilesRemain);
        assert!(store.path_in("set-aside.1").join("table").exists());
        for path in [log.path(), store.path()] {
            assert!(path.is_symlink() && path.join("lost+found/1").exists());
        }
    }

    #[test]
    fn the_marker_proves_ownership_after_the_control_file_is_lost() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("data");
        create_replica(&dir, OWN);
        write_owner_marker(&dir, OWNER_MARKER, OWN).unwrap();
        ["control-0", "control-1"].iter().for_each(|name| write(&dir, name));
        check_available(&dir, Some(OWN)).unwrap();

        let lock = DirLock::acquire(&dir).unwrap();
        assert!(remove_owned(&dir, OWN).is_err(), "a process uses it");
        drop(lock);
        assert_eq!(remove_owned(&dir, OWN).unwrap(), Removal::Complete);
        assert!(!dir.exists());
    }
}

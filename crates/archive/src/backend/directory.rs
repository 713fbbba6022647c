//! Archive storage in a directory. Files are readable only by their owner, even if other users can
//! access the directory.
//!
//! Compare-and-swap takes no lock, so that a suspended process cannot block other writers. A writer
//! stages its file, lists and removes the staged files of competing writers, compares the current
//! version, and then renames its file into place. If two writers race, the one that lists last
//! either removes the other's staged file or sees the other's update, so at most one succeeds.

use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use bytes::Bytes;
use futures_util::{Stream, stream};
use outrigger_wal::DiskError;
use outrigger_wal::internals::disk::{link, make_dir, private_options, replace};
use xxhash_rust::xxh3::xxh3_128;

use super::reserve::{self, Reserve};
use crate::objects::{CLUSTER_MANIFEST, Condition, MAX_OBJECT_BYTES, Version};

/// Derives a file's version from its contents, because timestamps and inode numbers can repeat.
pub(super) fn version(bytes: &[u8]) -> Version {
    Version { tag: Some(xxh3_128(bytes).to_string()), generation: None }
}

/// Reads a file one MiB at a time, in another thread, because a mount may hang.
pub(super) fn parts(file: fs::File, size: u64) -> impl Stream<Item = io::Result<Bytes>> {
    stream::try_unfold(file.take(size), async |mut rest| {
        let read = move || {
            let mut part = vec![0; usize::try_from(rest.limit().min(1 << 20)).unwrap_or(0)];
            rest.read_exact(&mut part)?;
            if part.is_empty() { Ok(None) } else { Ok(Some((part.into(), rest))) }
        };
        tokio::task::spawn_blocking(read).await?
    })
}

/// Writes an object below `root`, atomically and durably. Returns whether the condition held.
pub(super) fn write(
    root: &Path,
    name: &str,
    bytes: &[u8],
    condition: &Condition,
) -> io::Result<bool> {
    let random = random_id()?;
    let path = root.join(name);
    let staged = if let Condition::Unchanged(_) = condition {
        path.with_file_name(format!("{random:032x}.staged"))
    } else {
        // Only the probe of a new archive creates the root. If an upload did so after the archive
        // was moved away, moving it back would put it inside the new directory.
        if *condition != Condition::Always {
            fs::metadata(root)?;
        }

        make_dir(path.parent().unwrap_or(root)).map_err(io::Error::other)?;

        // The listings of `object_store` leave out names of this form.
        root.join(format!("{name}#{random}"))
    };

    // Write the file before competing with other writers. Otherwise two swaps would keep removing
    // each other's staged files.
    let result = stage_within_reserve(root, &staged, bytes, condition)
        .and_then(|()| publish(&staged, &path, condition));
    // Errors are ignored: a rename has already removed the staged name, and leftover staged files
    // never appear in listings.
    drop(fs::remove_file(&staged));

    match result {
        Err(error) if is_gone(&error) && matches!(condition, Condition::Unchanged(_)) => Ok(false),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        Ok(is_written) => Ok(is_written),
    }
}

fn random_id() -> io::Result<u128> {
    match ring::rand::generate(&ring::rand::SystemRandom::new()) {
        Ok(random) => Ok(u128::from_le_bytes(random.expose())),
        Err(_) => Err(io::Error::other("cannot read the system's random source")),
    }
}

/// Gives a staged file its name. Returns whether the condition held.
fn publish(staged: &Path, path: &Path, condition: &Condition) -> io::Result<bool> {
    match condition {
        Condition::Always => {
            replace(staged, path).map_err(io::Error::other)?;
            Ok(true)
        }
        Condition::Absent => link(staged, path).map_err(io::Error::other),
        Condition::Unchanged(expected) => swap(path, staged, expected),
    }
}

/// Stages a file. Only a manifest update may use the [`reserve`].
fn stage_within_reserve(
    root: &Path,
    staged: &Path,
    bytes: &[u8],
    condition: &Condition,
) -> io::Result<()> {
    if !matches!(condition, Condition::Unchanged(_)) {
        reserve::keep(root)?;
        return stage(root, staged, bytes);
    }

    match stage(root, staged, bytes) {
        Err(error) if reserve::is_out_of_space(&error) => {
            drop(fs::remove_file(staged));
            reserve::release(root, Reserve::Routine);
            stage(root, staged, bytes)
        }
        result => result,
    }
}

fn stage(root: &Path, staged: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = private_options().create_new(true).open(staged)?;

    // Commands that run as root also update manifests, and the cluster must still be able to read
    // them.
    if file.metadata()?.uid() == 0
        && let Ok(owner) = fs::metadata(root.join(CLUSTER_MANIFEST))
        && owner.uid() != 0
    {
        fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    }

    file.write_all(bytes)?;
    file.sync_all()
}

/// Returns whether this is the name of one of our staged files. The directory may contain unrelated
/// files.
fn is_staged(path: &Path) -> bool {
    let stem = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".staged"));
    stem.is_some_and(|stem| stem.len() == 32 && stem.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}

/// Replaces a file by the staged one if it has the expected version. Returns whether it did.
fn swap(path: &Path, staged: &Path, expected: &Version) -> io::Result<bool> {
    fs::metadata(staged)?;

    // ORDER: stage, list, compare, rename.
    for entry in fs::read_dir(path.parent().unwrap_or(path))? {
        let other = entry?.path();
        if other != staged && is_staged(&other) {
            match fs::remove_file(other) {
                Err(error) if is_gone(&error) => {}
                removed => removed?,
            }
        }
    }

    // LIMIT: as in a read, a file that is too large counts as empty.
    let is_too_large = fs::metadata(path)?.len() > MAX_OBJECT_BYTES;
    let contents = if is_too_large { Vec::new() } else { fs::read(path)? };
    if version(&contents) != *expected {
        return Ok(false);
    }

    match replace(staged, path) {
        Ok(()) => Ok(true),
        Err(DiskError::NotFound { .. }) => Ok(false),
        Err(error) => Err(io::Error::other(error)),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_swap_removes_no_file_that_another_program_has_staged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("manifest");
        let foreign = dir.path().join("dump.staged");
        [&path, &foreign].iter().for_each(|file| fs::write(file, "").unwrap());
        let unchanged = Condition::Unchanged(version(b""));
        assert!(write(dir.path(), "manifest", b"new", &unchanged).unwrap());
        assert!(foreign.exists());
    }

    #[test]
    fn an_upload_does_not_create_an_archive_that_was_moved_away() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("moved");
        write(&root, "log/object", b"", &Condition::Absent).unwrap_err();
        assert!(!root.exists());
    }

    #[test]
    fn concurrent_swaps_lose_no_update() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("manifest");
        fs::write(&path, "").unwrap();

        let grow = || {
            let old = fs::read(&path).unwrap();
            let unchanged = Condition::Unchanged(version(&old));
            write(dir.path(), "manifest", &vec![0; old.len() + 1], &unchanged).unwrap()
        };

        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| std::iter::repeat_with(grow).filter(|won| *won).take(100).count());
            }
        });
        assert_eq!(fs::read(&path).unwrap().len(), 400);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn an_object_is_written_once_and_leaves_no_staged_file() {
        let dir = tempfile::tempdir().unwrap();
        let create = |bytes| write(dir.path(), "log/object", bytes, &Condition::Absent).unwrap();
        assert_eq!([create(b"1"), create(b"2")], [true, false]);
        assert_eq!(fs::read(dir.path().join("log/object")).unwrap(), b"1");
        assert_eq!(fs::read_dir(dir.path().join("log")).unwrap().count(), 1);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_manifest_is_replaced_on_a_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let run = |program, args: &[&str]| {
            assert!(Command::new(program).args(args).arg(root).status().unwrap().success());
        };
        run("mount", &["-t", "tmpfs", "-o", "size=4m", "tmpfs"]);
        let _unmount = Unmount(root);

        assert!(write(root, "manifest", &[0], &Condition::Absent).unwrap());
        fs::write(root.join("of another program"), vec![0; 4 << 20]).unwrap_err();

        for number in 0..3 {
            let unchanged = Condition::Unchanged(version(&[number]));
            assert!(write(root, "manifest", &[number + 1], &unchanged).unwrap());

            let upload = write(root, &format!("log/{number}"), &[0; 1 << 20], &Condition::Absent);
            assert_eq!(upload.unwrap_err().kind(), ErrorKind::StorageFull);
        }

        // Another program consumes the space that a routine manifest update has released.
        reserve::release(root, Reserve::Routine);
        fs::write(root.join("more of it"), vec![0; 4 << 20]).unwrap_err();
        let replace = || write(root, "manifest", &[4], &Condition::Unchanged(version(&[3])));
        replace().unwrap_err();
        reserve::release(root, Reserve::Deletion);
        assert!(replace().unwrap());
    }

    struct Unmount<'a>(&'a Path);

    impl Drop for Unmount<'_> {
        fn drop(&mut self) {
            drop(Command::new("umount").arg("-l").arg(self.0).status());
        }
    }

    #[test]
    fn what_root_writes_belongs_to_the_owner_of_the_archive() {
        let dir = tempfile::tempdir().unwrap();
        let put = |name| write(dir.path(), name, b"", &Condition::Always).unwrap();
        let owner = |name| dir.path().join(name).metadata().unwrap().uid();
        put("cluster");

        // This succeeds only for root. Any other user owns both files anyway.
        drop(std::os::unix::fs::chown(dir.path().join("cluster"), Some(65_534), None));
        put("manifest");
        assert_eq!(owner("manifest"), owner("cluster"));
    }
}

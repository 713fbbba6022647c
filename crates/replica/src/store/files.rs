//! A snapshot: the files of a store at one LSN, for other replicas and for the archive.
//!
//! File names are relative and stay inside the store's directory. A file with a known hash is
//! verified while it is read, and a mismatch ends the read with an error. [`crate::rebuild`]
//! transfers the chunks.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Write;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use outrigger_wal::internals::disk::{create_private, make_dir, read_ahead};
use outrigger_wal::{DiskError, Lsn};
use rustix::buffer::spare_capacity;
use xxhash_rust::xxh3::Xxh3Default;

use super::StoreError;

/// How far the device is asked to read ahead, in bytes.
const READAHEAD_BYTES: u64 = 4 << 20;
/// Size of the pieces in which files are copied, in bytes.
const COPY_BYTES: usize = 256 << 10;
/// Longest file name, in bytes.
const MAX_NAME_BYTES: usize = 200;

/// The files of a store at one LSN. In an empty directory they open as that store. They stay
/// unchanged until this value is dropped.
pub struct Snapshot {
    at: Lsn,
    files: std::vec::IntoIter<StoreFile>,
    /// The remaining bytes of an inline file.
    pending: Option<FileChunk>,
    open_file: Option<OpenFile>,
    _guard: Box<dyn Send>,
    is_revoked: Option<Box<dyn Fn() -> bool + Send>>,
}

/// A file of a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreFile {
    /// Name below the store's directory, with `/` between directories.
    pub name: String,
    /// Source of its bytes.
    pub source: FileSource,
}

/// Source of the bytes of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FileSource {
    /// In memory.
    Inline(Bytes),
    /// In a file on disk, which does not change.
    OnDisk {
        /// Where the file is on this host. It need not end in the file's name in the snapshot.
        path: PathBuf,
        /// XXH3-128 of the whole file as it was written; `None` if it is unknown.
        hash: Option<u128>,
    },
}

/// A position in a file of a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FilePosition {
    /// Name of the file below the store's directory.
    pub name: String,
    /// Offset in the file, in bytes.
    pub offset: u64,
}

/// A chunk of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileChunk {
    /// Position of its first byte.
    pub position: FilePosition,
    /// The content of this part, which is empty only for an empty file.
    pub bytes: Bytes,
}

struct OpenFile {
    name: String,
    path: PathBuf,
    file: File,
    at: u64,
    /// End of the range that the device was asked to read ahead.
    readahead_end: u64,
    hasher: Xxh3Default,
    hash: Option<u128>,
}

impl Snapshot {
    /// Creates the list of the files with the state at `at`. They must exist unchanged until
    /// `guard` is dropped.
    #[must_use]
    pub fn new(at: Lsn, files: Vec<StoreFile>, guard: impl Send + 'static) -> Self {
        Self {
            at,
            files: files.into_iter(),
            pending: None,
            open_file: None,
            _guard: Box::new(guard),
            is_revoked: None,
        }
    }

    /// Creates the snapshot that consists of the files `names` below `dir`, with `/` between
    /// directories. They must exist unchanged until `guard` is dropped, which may then delete them.
    /// Names must be relative paths inside the directory, made of ASCII letters, digits and `._-/`.
    #[must_use]
    pub fn in_directory(
        at: Lsn,
        dir: impl AsRef<Path>,
        names: impl IntoIterator<Item = impl Into<String>>,
        guard: impl Send + 'static,
    ) -> Self {
        let files = names.into_iter().map(|name| {
            let name = name.into();
            let source = FileSource::OnDisk { path: dir.as_ref().join(&name), hash: None };
            StoreFile { name, source }
        });
        Self::new(at, files.collect(), guard)
    }

    /// Creates the snapshot of a small store, which is one file with these bytes.
    #[must_use]
    pub fn inline(at: Lsn, name: impl Into<String>, bytes: impl Into<Bytes>) -> Self {
        let file = StoreFile { name: name.into(), source: FileSource::Inline(bytes.into()) };
        Self::new(at, vec![file], ())
    }

    /// Makes [`next_chunk`](Self::next_chunk) fail once `is_revoked` returns `true`, so that a long
    /// upload lets go of a store that has to close. A transfer to another replica ends too. The
    /// function is dropped after the guard.
    #[doc(hidden)]
    #[must_use]
    pub fn revocable(self, is_revoked: impl Fn() -> bool + Send + 'static) -> Self {
        let earlier = self.is_revoked;
        let either = move || earlier.as_ref().is_some_and(|earlier| earlier()) || is_revoked();
        Self { is_revoked: Some(Box::new(either)), ..self }
    }

    /// Adds a file, before the first one that has a greater name.
    #[doc(hidden)]
    #[must_use]
    pub fn with_file(self, file: StoreFile) -> Self {
        let mut files: Vec<_> = self.files.collect();
        files.insert(files.partition_point(|other| other.name < file.name), file);
        Self { files: files.into_iter(), ..self }
    }

    /// Checks that each file exists and has a valid name.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        for file in self.files() {
            check_name(&file.name)?;
            if let FileSource::OnDisk { path, .. } = &file.source {
                path.metadata().map_err(|cause| {
                    StoreError::io(path, "listing a file of a snapshot", &cause)
                })?;
            }
        }
        Ok(())
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.is_revoked.as_ref().is_some_and(|is_revoked| is_revoked())
    }

    pub(crate) const fn is_revocable(&self) -> bool {
        self.is_revoked.is_some()
    }

    /// Returns the LSN of the state.
    #[must_use]
    pub const fn at(&self) -> Lsn {
        self.at
    }

    /// Returns the files that [`next_chunk`](Self::next_chunk) has not begun to read.
    #[must_use]
    pub fn files(&self) -> &[StoreFile] {
        self.files.as_slice()
    }

    /// Returns the next chunk, which has at most `chunk_bytes` bytes of one file. An empty file
    /// yields one empty chunk.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if its hash is wrong.
    pub fn next_chunk(&mut self, chunk_bytes: usize) -> Result<Option<FileChunk>, StoreError> {
        if self.is_revoked() {
            return Err(StoreError::other(
                "the snapshot was revoked, because its store is closing",
            ));
        }

        loop {
            if let Some(FileChunk { position, mut bytes }) = self.pending.take() {
                let rest = bytes.split_off(bytes.len().min(chunk_bytes));
                if !rest.is_empty() {
                    let offset = position.offset.saturating_add(bytes.len() as u64);
                    let position = FilePosition { name: position.name.clone(), offset };
                    self.pending = Some(FileChunk { position, bytes: rest });
                }
                return Ok(Some(FileChunk { position, bytes }));
            }

            if let Some(open) = &mut self.open_file {
                let at = open.at;
                let bytes = open.read(chunk_bytes)?;
                let position = FilePosition { name: open.name.clone(), offset: at };
                if bytes.is_empty() {
                    self.open_file = None;
                }

                // An empty file yields one chunk, too.
                if !bytes.is_empty() || at == 0 {
                    return Ok(Some(FileChunk { position, bytes }));
                }
            }

            let Some(StoreFile { name, source }) = self.files.next() else {
                return Ok(None);
            };

            match source {
                FileSource::Inline(bytes) => {
                    self.pending =
                        Some(FileChunk { position: FilePosition { name, offset: 0 }, bytes });
                }
                FileSource::OnDisk { path, hash } => {
                    self.open_file = Some(OpenFile::new(name, path, hash)?)
                }
            }
        }
    }

    /// Copies the files into the empty or missing directory `dir`, which then opens as the store.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written, or has an invalid name or a wrong hash.
    ///
    /// # Durability
    /// The files and their names are synced before this returns.
    pub fn write_to(mut self, dir: &Path) -> Result<(), StoreError> {
        make_dir(dir)?;

        let mut next = self.next_chunk(COPY_BYTES)?;
        while let Some(name) = next.as_ref().map(|chunk| chunk.position.name.clone()) {
            check_name(&name)?;
            let path = dir.join(&name);
            let parent = path.parent().unwrap_or(dir);
            let failed = |cause| StoreError::io(&path, "writing a file of a snapshot", &cause);
            make_dir(parent)?;

            let mut file = create_private(&path).map_err(failed)?;
            while let Some(chunk) = next.take_if(|chunk| chunk.position.name == name) {
                file.write_all(&chunk.bytes).map_err(failed)?;
                next = self.next_chunk(COPY_BYTES)?;
            }

            file.sync_all().map_err(failed)?;
            File::open(parent).and_then(|parent| parent.sync_all()).map_err(failed)?;
        }
        Ok(())
    }

    /// Reads all files into memory, and returns their bytes by name.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if its hash is wrong.
    #[doc(hidden)]
    pub fn into_memory(mut self) -> Result<BTreeMap<String, Bytes>, StoreError> {
        let mut files: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        while let Some(chunk) = self.next_chunk(COPY_BYTES)? {
            files.entry(chunk.position.name).or_default().extend_from_slice(&chunk.bytes);
        }
        Ok(files.into_iter().map(|(name, bytes)| (name, bytes.into())).collect())
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("at", &self.at).finish_non_exhaustive()
    }
}

impl OpenFile {
    fn new(name: String, path: PathBuf, hash: Option<u128>) -> Result<Self, StoreError> {
        let file = File::open(&path).map_err(|cause| read_error(&path, &cause))?;
        Ok(Self { name, path, file, at: 0, readahead_end: 0, hasher: Xxh3Default::new(), hash })
    }

    /// Returns the next bytes, or none at the end of the file. Verifies the hash of the whole file
    /// at its end.
    fn read(&mut self, chunk_bytes: usize) -> Result<Bytes, StoreError> {
        while self.readahead_end < self.at.saturating_add(READAHEAD_BYTES) {
            // The hint is optional: without it the device uses its own read-ahead.
            let end = self.readahead_end.saturating_add(READAHEAD_BYTES);
            read_ahead(&self.file, self.readahead_end..end);
            self.readahead_end = end;
        }

        let mut bytes = Vec::with_capacity(chunk_bytes);
        // `read_to_end` would begin with small reads, and need six calls for a chunk.
        while bytes.len() < chunk_bytes {
            match rustix::io::read(&self.file, spare_capacity(&mut bytes)) {
                Ok(0) => break,
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(cause) => return Err(read_error(&self.path, &cause.into())),
            }
        }

        self.at = self.at.saturating_add(bytes.len() as u64);
        self.hasher.update(&bytes);
        if bytes.len() < chunk_bytes
            && self.hash.is_some_and(|hash| hash != self.hasher.digest128())
        {
            let place = self.path.display().to_string();
            let what = "its checksum is wrong".to_owned();
            return Err(StoreError::Corrupt { place, what });
        }
        Ok(bytes.into())
    }
}

fn read_error(path: &Path, cause: &std::io::Error) -> StoreError {
    let operation = "reading a file of a snapshot";
    match DiskError::of_open(path, operation, cause) {
        refused @ DiskError::Refused { .. } => refused.into(),
        _ => StoreError::Io { path: path.to_owned(), operation, cause: cause.to_string() },
    }
}

pub(crate) fn check_name(name: &str) -> Result<(), StoreError> {
    if is_safe_name(name) {
        return Ok(());
    }

    Err(StoreError::other(format_args!(
        "the name {name:?} in a snapshot is too long, leaves its directory, or has other characters \
         than ASCII letters, digits, `.`, `_`, `-` and `/`"
    )))
}

/// Returns whether a file may have this name. The name must be relative, stay inside the store's
/// directory, and have no special characters.
#[must_use]
pub fn is_safe_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte);
    name.len() <= MAX_NAME_BYTES
        && !name.is_empty()
        && !name.ends_with('/')
        && name.bytes().all(plain)
        && Path::new(name).components().all(|part| matches!(part, Component::Normal(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use xxhash_rust::xxh3::xxh3_128;

    fn read_all(mut files: Snapshot, chunk_bytes: usize) -> Result<Vec<FileChunk>, StoreError> {
        std::iter::from_fn(|| files.next_chunk(chunk_bytes).transpose()).collect()
    }

    fn file(path: &Path, hash: Option<u128>) -> StoreFile {
        StoreFile {
            name: "tables/7".to_owned(),
            source: FileSource::OnDisk { path: path.to_owned(), hash },
        }
    }

    #[test]
    fn files_are_reassembled_from_chunks() {
        let dir = tempfile::tempdir().unwrap();
        for len in [0, 1, 99, 100, 101, 200, 250] {
            let path = dir.path().join("file");
            let bytes: Vec<u8> = (0..len).collect();
            std::fs::write(&path, &bytes).unwrap();

            let small = StoreFile {
                name: "current".to_owned(),
                source: FileSource::Inline(Bytes::from_static(b"here")),
            };
            let files = vec![small, file(&path, Some(xxh3_128(&bytes)))];
            let found = read_all(Snapshot::new(Lsn(5), files, ()), 100).unwrap();
            assert_eq!(&*found[0].bytes, b"here");

            let mut whole = Vec::new();
            for piece in &found[1..] {
                let place =
                    FilePosition { name: "tables/7".to_owned(), offset: whole.len() as u64 };
                assert_eq!(piece.position, place);
                assert!(piece.bytes.len() <= 100);
                whole.extend_from_slice(&piece.bytes);
            }

            assert_eq!(whole, bytes);
            assert_eq!(found.len(), 1 + usize::from(len).div_ceil(100).max(1), "{len} bytes");
        }
    }

    #[test]
    fn a_snapshot_is_copied_to_a_directory_and_read_from_it() {
        let dir = tempfile::tempdir().unwrap();
        let lengths = [("a/long", COPY_BYTES + 1), ("empty", 0), ("short", 1)];
        let files = lengths.map(|(name, len)| (name.to_owned(), Bytes::from(vec![7; len])));
        let inline = |(name, bytes)| StoreFile { name, source: FileSource::Inline(bytes) };
        Snapshot::new(Lsn(5), files.clone().map(inline).into(), ()).write_to(dir.path()).unwrap();

        let copy = Snapshot::in_directory(Lsn(5), &dir, lengths.map(|(name, _)| name), ());
        assert_eq!(copy.into_memory().unwrap(), files.into());
        Snapshot::inline(Lsn(5), "../outside", "").write_to(&dir.path().join("a")).unwrap_err();
    }

    #[test]
    fn a_corrupt_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let written = [7; 250];
        for at in [0, 100, 249] {
            let mut found = written;
            found[at] ^= 1;
            std::fs::write(&path, found).unwrap();
            let files = vec![file(&path, Some(xxh3_128(&written)))];
            let end = read_all(Snapshot::new(Lsn(5), files, ()), 100);
            assert!(matches!(end, Err(StoreError::Corrupt { .. })), "{end:?}");
        }

        std::fs::write(&path, &written[..200]).unwrap();
        let files = vec![file(&path, Some(xxh3_128(&written)))];
        let end = read_all(Snapshot::new(Lsn(5), files, ()), 100);
        assert!(matches!(end, Err(StoreError::Corrupt { .. })), "{end:?}");
    }

    #[test]
    fn names_outside_the_store_directory_are_rejected() {
        for name in ["current", "v17", "tables/4711", "a/b/c.sst"] {
            assert!(is_safe_name(name), "{name}");
        }

        let long = "x".repeat(MAX_NAME_BYTES + 1);
        for name in
            ["", "/etc/passwd", "..", "../x", "a/../../b", "a/", ".", "./a", "a\0b", "a b", &long]
        {
            assert!(!is_safe_name(name), "{name}");
        }
    }
}

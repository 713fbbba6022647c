//! The snapshot file of an in-memory state, which is used for restarts, base backups and archiving.
//! For a state that the application owns, such a file holds the manifest of the other files.
//!
//! The file is written and read as a stream, so the encoded state is never held in memory. The
//! current snapshot is never modified in place, but is replaced atomically.
//!
//! If the previous snapshot's file is large, it is kept for the next snapshot to overwrite.
//! Deleting a large file can stall the whole device, including the log's fsyncs, for hundreds of
//! milliseconds.
//!
//! | bytes | field |
//! |---|---|
//! | 7, 1 | magic, format version |
//! | 8 | the applied LSN, little-endian |
//! | 4 | the version of the state's shape, which the embedder declares, little-endian |
//! | any | the encoded state |
//! | 16 | XXH3-128 of all bytes before, little-endian |

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Take, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use outrigger_replica::{FileSource, Snapshot, StoreError, StoreFile};
use outrigger_wal::internals::disk::{
    evict, link, make_dir, move_to, private_options, remove_all, replace,
};
use outrigger_wal::{DiskError, Lsn};
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::Xxh3;

use super::byte_runs::ByteSequences;
use super::encoding::{
    Original, StateError, decode_earlier_state, decode_state, decode_stored_state, encode_state,
    longest_string,
};
use super::file_snapshot::SnapshotDir;
use super::in_memory::FetchSnapshot;

pub(crate) const FILE: &str = "snapshot";
/// The snapshot that is being written, or the spare file into which the next one will be.
const NEW_FILE: &str = "snapshot-new";
/// A second name of the snapshot, which keeps its file while it is replaced.
const OLD_FILE: &str = "snapshot-old";
/// A smaller file is deleted sooner than it is renamed twice.
const MIN_SPARE_BYTES: u64 = 4 << 20;
const MAGIC: [u8; 7] = *b"OUTRSNP";
const VERSION: u8 = 3;
const CHECKSUM_BYTES: u64 = 16;
const BUFFER_BYTES: usize = 256 << 10;
/// Bytes between two syncs of a new file.
const SYNC_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct SnapshotFile {
    dir: PathBuf,
    /// The version that this program writes, and the highest that it reads.
    state_version: u32,
    /// Held while the snapshot is read beside a writer, because its file may become the spare one.
    readers: RwLock<()>,
    sequences: Mutex<ByteSequences>,
}

/// A snapshot whose checksum is right.
#[derive(Clone, Copy, Default)]
pub(super) struct Checked {
    pub(super) at: Lsn,
    pub(super) bytes: u64,
    /// XXH3-128 of the whole file.
    pub(super) hash: u128,
    state_version: u32,
}

impl SnapshotFile {
    /// Creates the directory if it does not exist.
    pub(super) fn open(dir: &Path, state_version: u32) -> Result<Self, StoreError> {
        make_dir(dir)?;
        SnapshotDir::remove_abandoned(dir)?;

        // After a crash, either may be a second name of the snapshot.
        remove_all(&dir.join(NEW_FILE))?;
        remove_all(&dir.join(OLD_FILE))?;
        Ok(Self {
            dir: dir.to_owned(),
            state_version,
            readers: RwLock::new(()),
            sequences: Mutex::default(),
        })
    }

    /// Decodes the state; `None` if no snapshot was written yet.
    pub(super) fn load<T: Serialize + DeserializeOwned>(
        &self,
    ) -> Result<Option<(Checked, T)>, StoreError> {
        let Some(path) = self.existing()? else { return Ok(None) };

        let decode = |body: &mut BufReader<Contents>, max_string_bytes, found_version| {
            if found_version < self.state_version {
                decode_earlier_state(body, max_string_bytes)
            } else {
                let reopen = || Ok(Reader::open(&path).map_err(io::Error::other)?.contents);
                decode_stored_state(body, max_string_bytes, reopen)
            }
        };
        match read_state(&path, self.state_version, decode)? {
            (checked, Ok(state)) => Ok(Some((checked, state))),
            // The checksum is right, so this is not corruption.
            (_, Err(reason)) => Err(StoreError::other(format_args!(
                "this program cannot decode the snapshot in {}: {reason}; run the release that \
                 wrote it, or one whose state can read it; a release that drops a field on purpose \
                 needs a higher `STATE_VERSION`",
                self.dir.display()
            ))),
        }
    }

    /// Writes a new snapshot, and lets it replace the previous one if it is read back as the same
    /// state. It is durable when this returns.
    pub(super) fn save<T: Serialize + DeserializeOwned>(
        &self,
        at: Lsn,
        state: T,
    ) -> Result<Checked, StoreError> {
        self.save_as::<T>(at, state, &|_| true)
    }

    /// As [`Self::save`], for a state that is read back as a `T` which `is_right` has to accept. The
    /// state is dropped as soon as it is encoded.
    pub(super) fn save_as<T: Serialize + DeserializeOwned>(
        &self,
        at: Lsn,
        state: impl Serialize,
        is_right: &dyn Fn(&T) -> bool,
    ) -> Result<Checked, StoreError> {
        let new = self.new_file()?;
        let checked = self.write_and_read_back(&new, at, state, is_right).inspect_err(|_| {
            // A file that stays only takes space, and the caller needs the first error.
            fs::remove_file(&new).ok();
        })?;

        self.swap_with(&new)?;
        Ok(checked)
    }

    /// Replaces the snapshot with that of a mirror, if its LSN `fits`. It is durable when this
    /// returns. With `None` nothing has changed.
    ///
    /// The mirror has decoded the file with the same program, so its checksum is proof enough here.
    pub(super) fn adopt(
        &self,
        fetch: FetchSnapshot<'_>,
        fits: impl FnOnce(Lsn) -> bool,
    ) -> Result<Option<Checked>, StoreError> {
        let new = self.new_file()?;
        let receive = || {
            let mut file = NewFile::open(&new)?;
            fetch(&mut file)?;
            file.finish()
        };

        let received = receive().map_err(StoreError::other);
        match received.and_then(|()| Reader::open(&new)?.finish()) {
            Ok(checked) if checked.state_version == self.state_version && fits(checked.at) => {
                self.swap_with(&new)?;
                return Ok(Some(checked));
            }
            Ok(Checked { at, .. }) => {
                tracing::info!(%at, "a mirror's snapshot does not fit; cloning the state instead");
            }
            Err(error) => {
                tracing::info!(%error, "cannot take a mirror's snapshot; cloning the state instead");
            }
        }
        Ok(None)
    }

    /// Verifies the checksum, as [`StateStore::verify`](outrigger_replica::StateStore::verify).
    pub(super) fn verify(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<(), StoreError> {
        let _reading = self.readers.read();
        let Some(path) = self.existing()? else { return Ok(()) };

        let mut reader = Reader::open(&path)?;
        while let bytes @ 1.. = reader.skip_chunk()? {
            if !keep_going(bytes as u64) {
                return Ok(());
            }
        }
        reader.finish().map(drop)
    }

    /// Returns the snapshot under a second name, which outlives its replacement by the next one;
    /// `None` if there is no intact snapshot.
    pub(super) fn share(&self) -> Result<Option<Snapshot>, StoreError> {
        let _reading = self.readers.read();
        let Some(original) = self.existing()? else { return Ok(None) };
        let dir = SnapshotDir::create(&self.dir)?;
        let path = dir.link(&original, FILE)?;

        let Checked { at, hash, .. } = match Reader::open(&path).and_then(Reader::finish) {
            Err(StoreError::Corrupt { what, .. }) => {
                tracing::warn!(path = %original.display(), "the snapshot is corrupt: {what}");
                return Ok(None);
            }
            checked => checked?,
        };

        let source = FileSource::OnDisk { path, hash: Some(hash) };
        Ok(Some(Snapshot::new(at, vec![StoreFile { name: FILE.to_owned(), source }], dir)))
    }

    /// Returns the path for the next snapshot, whose file may be overwritten.
    fn new_file(&self) -> Result<PathBuf, StoreError> {
        // The state is all in memory, so it outlives even the removal of its directory.
        make_dir(&self.dir)?;

        let new = self.dir.join(NEW_FILE);
        if self.may_be_read(&new) {
            remove_all(&new)?;
        }
        Ok(new)
    }

    /// Returns whether somebody may still read the snapshot that the spare file has held.
    fn may_be_read(&self, spare: &Path) -> bool {
        // ORDER: the readers first, because one of them may be about to link the file.
        self.readers.is_locked() || !spare.metadata().is_ok_and(|file| file.nlink() == 1)
    }

    /// Makes `new` the snapshot, and leaves the previous file under that name if it is large.
    fn swap_with(&self, new: &Path) -> Result<(), DiskError> {
        let current = self.dir.join(FILE);
        let old = self.dir.join(OLD_FILE);
        let is_large = current.metadata().is_ok_and(|file| file.len() >= MIN_SPARE_BYTES);
        // Some file systems have no hard links.
        let is_kept = is_large && link(&current, &old).is_ok();

        // ORDER: the old file can be overwritten only once its replacement is durable.
        replace(new, &current)?;
        if is_kept {
            move_to(&old, new)?;
        }
        Ok(())
    }

    fn existing(&self) -> Result<Option<PathBuf>, StoreError> {
        let path = self.dir.join(FILE);
        let exists = path.try_exists().map_err(read_error(&path))?;
        Ok(exists.then_some(path))
    }

    fn write_and_read_back<T: Serialize + DeserializeOwned>(
        &self,
        path: &Path,
        at: Lsn,
        state: impl Serialize,
        is_right: &dyn Fn(&T) -> bool,
    ) -> Result<Checked, StoreError> {
        let sequences = *self.sequences.lock();
        let original =
            write(path, at, self.state_version, sequences, &state).map_err(
                |error| match error {
                    StateError::Io(cause) => self.write_error(&cause),
                    StateError::Invalid(reason) => StoreError::UnreadableSnapshot { reason },
                },
            )?;

        // The decoded state takes its place in memory.
        drop(state);

        let unreadable =
            |error: StateError| StoreError::UnreadableSnapshot { reason: error.to_string() };
        let read_back =
            |body: &mut BufReader<Contents>, bytes, _| original.read_back(body, bytes, is_right);
        let (checked, needed) = read_state(path, self.state_version, read_back)?;
        if needed.map_err(unreadable)? == ByteSequences::Runs || sequences == ByteSequences::Plain {
            return Ok(checked);
        }

        // Only decoding shows what serde buffers, so the first such snapshot is written twice.
        *self.sequences.lock() = ByteSequences::Plain;
        let (_, state) =
            read_state(path, self.state_version, |body, bytes, _| decode_state(body, bytes))?;
        let state: T = state.map_err(unreadable)?;
        self.write_and_read_back(path, at, state, is_right)
    }

    fn write_error(&self, cause: &io::Error) -> StoreError {
        StoreError::io(&self.dir, "writing the snapshot", cause)
    }
}

fn write(
    path: &Path,
    at: Lsn,
    state_version: u32,
    sequences: ByteSequences,
    state: &impl Serialize,
) -> Result<Original, StateError> {
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, NewFile::open(path)?);
    writer.write_all(&[&MAGIC[..], &[VERSION], &at.0.to_le_bytes()].concat())?;
    writer.write_all(&state_version.to_le_bytes())?;
    let original = encode_state(state, sequences, &mut writer)?;

    let mut new = writer.into_inner().map_err(io::Error::from)?;
    new.file.write_all(&new.checksum.digest128().to_le_bytes())?;
    new.finish()?;
    Ok(original)
}

struct NewFile {
    file: File,
    checksum: Xxh3,
    unsynced_bytes: usize,
}

impl NewFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = private_options().open(path);
        let file =
            file.map_err(|cause| DiskError::of_open(path, "writing the snapshot", &cause))?;
        Ok(Self { file, checksum: Xxh3::new(), unsynced_bytes: 0 })
    }

    /// Cuts off what remains of an earlier snapshot, and syncs the file.
    fn finish(mut self) -> io::Result<()> {
        let bytes = self.file.stream_position()?;
        self.file.set_len(bytes)?;
        self.file.sync_data()?;

        // The page cache proves nothing about the device. If this hint is ignored, the cache is read.
        evict(&self.file, 0..bytes);
        Ok(())
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // ORDER: synced in parts. Otherwise the log's own writes would wait for all of it.
        if self.unsynced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }

        let written = self.file.write(&bytes[..bytes.len().min(SYNC_BYTES)])?;
        self.checksum.update(&bytes[..written]);
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Gives the encoded state, the length of its longest string and its version to `decode`. The inner
/// error is the reason why an intact file could not be decoded.
fn read_state<T>(
    path: &Path,
    supported: u32,
    decode: impl FnOnce(&mut BufReader<Contents>, u64, u32) -> Result<T, StateError>,
) -> Result<(Checked, Result<T, StateError>), StoreError> {
    // The checksum gets a pass of its own, because the embedder's types may panic on corrupt bytes,
    // or allocate memory for a corrupt length. That pass also sizes the decoder's buffer.
    let mut reader = Reader::open(path)?;
    let max_string_bytes = longest_string(&mut reader.contents).map_err(read_error(path))?;
    let found = reader.finish()?.state_version;
    if found > supported {
        return Err(StoreError::NewerState { path: path.to_owned(), found, supported });
    }

    let mut reader = Reader::open(path)?;
    let decoded = match decode(&mut reader.contents, max_string_bytes, found) {
        Ok(state) => Ok(state),
        Err(invalid @ StateError::Invalid(_)) => Err(invalid),
        Err(StateError::Io(cause)) => return Err(read_error(path)(cause)),
    };
    Ok((reader.finish()?, decoded))
}

/// One pass over a snapshot. What it reads counts only once [`Reader::finish`] has succeeded.
struct Reader<'a> {
    path: &'a Path,
    bytes: u64,
    head: [[u8; 8]; 2],
    state_version: u32,
    contents: BufReader<Contents>,
}

impl<'a> Reader<'a> {
    fn open(path: &'a Path) -> Result<Self, StoreError> {
        let file = File::open(path).map_err(read_error(path))?;
        let bytes = file.metadata().map_err(read_error(path))?.len();
        let file = file.take(bytes.saturating_sub(CHECKSUM_BYTES));
        let contents = Contents { file, checksum: Xxh3::new() };
        let mut contents = BufReader::with_capacity(BUFFER_BYTES, contents);

        let mut head = [[0; 8]; 2];
        contents.read_exact(head.as_flattened_mut()).map_err(read_error(path))?;
        let mut state_version = [0; 4];
        contents.read_exact(&mut state_version).map_err(read_error(path))?;
        Ok(Self { path, bytes, head, state_version: u32::from_le_bytes(state_version), contents })
    }

    /// Returns the number of bytes that it has skipped, which is zero at the end.
    fn skip_chunk(&mut self) -> Result<usize, StoreError> {
        let bytes = self.contents.fill_buf().map_err(read_error(self.path))?.len();
        self.contents.consume(bytes);
        Ok(bytes)
    }

    fn finish(mut self) -> Result<Checked, StoreError> {
        while self.skip_chunk()? > 0 {}

        let Self { path, bytes, head: [[magic @ .., version], at], state_version, contents } = self;
        let Contents { file, mut checksum } = contents.into_inner();
        let mut stored = [0; 16];
        file.into_inner().read_exact(&mut stored).map_err(read_error(path))?;

        let corrupt = |what: &str| StoreError::Corrupt {
            place: path.display().to_string(),
            what: what.to_owned(),
        };
        if checksum.digest128() != u128::from_le_bytes(stored) {
            return Err(corrupt("its checksum does not match"));
        }
        if magic != MAGIC {
            return Err(corrupt("it is no snapshot"));
        }
        if version != VERSION {
            return Err(StoreError::other_version(path, version, VERSION));
        }

        checksum.update(&stored);
        Ok(Checked {
            at: Lsn(u64::from_le_bytes(at)),
            bytes,
            hash: checksum.digest128(),
            state_version,
        })
    }
}

/// The bytes of a file before its checksum.
struct Contents {
    file: Take<File>,
    checksum: Xxh3,
}

impl Read for Contents {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        self.checksum.update(&buffer[..read]);
        Ok(read)
    }
}

pub(super) fn read_error(path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let operation = "reading the snapshot";
    move |cause| match DiskError::of_open(path, operation, &cause) {
        refused @ DiskError::Refused { .. } => refused.into(),
        _ => StoreError::io(path, operation, &cause),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later snapshots are shorter, so that remains of an earlier one would show.
    fn save(file: &SnapshotFile, number: u8) {
        let state = number.to_string().repeat((5 << 20) - usize::from(number));
        file.save(Lsn(number.into()), state).unwrap();
    }

    #[test]
    fn large_snapshots_take_turns_in_two_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = SnapshotFile::open(dir.path(), 0).unwrap();
        save(&file, 1);
        // While it is open, no other file can get its inode.
        let first = File::open(dir.path().join(FILE)).unwrap();

        save(&file, 2);
        save(&file, 3);

        let third = dir.path().join(FILE).metadata().unwrap();
        assert_eq!(third.ino(), first.metadata().unwrap().ino());
        assert_eq!(file.load::<String>().unwrap().unwrap().0.at, Lsn(3));
    }

    #[test]
    fn a_snapshot_that_is_shared_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let file = SnapshotFile::open(dir.path(), 0).unwrap();
        save(&file, 1);
        let shared = file.share().unwrap().unwrap();

        save(&file, 2);
        save(&file, 3);

        let FileSource::OnDisk { path, .. } = &shared.files()[0].source else { panic!() };
        assert_eq!(Reader::open(path).unwrap().finish().unwrap().at, Lsn(1));
    }

    #[test]
    fn a_snapshot_that_is_being_verified_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let file = SnapshotFile::open(dir.path(), 0).unwrap();
        save(&file, 1);

        let mut later = 2..=3;
        let verified = file.verify(&mut |_| {
            later.by_ref().for_each(|number| save(&file, number));
            true
        });
        verified.unwrap();
    }
}

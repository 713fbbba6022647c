//! Atomic, redundant storage for a small value. The value is kept in two copies, called file slots,
//! each with a write counter (its `generation`) and a checksum.
//!
//! [`DualSlotFile`] writes both slots before it reports success. A crash between the two writes
//! leaves one new and one old slot, so opening the file copies the newer value to both. Bit rot in
//! one slot therefore never brings an old value back.
//!
//! A change needs no free disk space, because the previous file's blocks are reused for the next
//! one.
//!
//! [`crate::slot`] defines the layout of a slot.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_wal::DiskError;
use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::config::ConfigError;
use crate::slot::{HEAD_BYTES, SlotError, SlotFormat};

/// The largest file that is read, in bytes: 64 MiB.
pub(crate) const MAX_BYTES: usize = 64 << 20;

/// File sizes are rounded up to a multiple of this, so a value can grow a little on a full disk.
const ALLOCATION_BYTES: usize = 64 << 10;

/// The purpose of a file. Its first eight bytes say it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FileKind {
    /// A checkpoint of the catalog.
    Catalog,
    /// The persistent state of an agent.
    Agent,
    /// The promises and the accepted value of a voter.
    Voter,
    /// The generation state of a node of a group.
    GenerationState,
    /// The commands that a node of a group skips.
    Skips,
}

impl FileKind {
    /// Returns the bytes of a slot that, by itself, opens with this value.
    #[must_use]
    pub fn encode_slot(self, body: &Bytes) -> Bytes {
        self.format().encode(1, body)
    }

    const fn format(self) -> SlotFormat {
        let magic = match self {
            Self::Catalog => *b"\x89ORK\r\n\x1a\n",
            Self::Agent => *b"\x89ORA\r\n\x1a\n",
            Self::Voter => *b"\x89ORV\r\n\x1a\n",
            Self::GenerationState => *b"\x89ORN\r\n\x1a\n",
            Self::Skips => *b"\x89ORX\r\n\x1a\n",
        };
        SlotFormat { magic, version: 2 }
    }
}

/// Storage for two slots.
pub trait SlotStorage: Send {
    /// Returns the bytes of slot 0 or 1, or `None` if it does not exist.
    fn read(&mut self, slot: u8) -> Result<Option<Bytes>, ConfigError>;

    /// Replaces slot 0 or 1. After a crash the slot has the old bytes or the new ones, never a
    /// mixture.
    ///
    /// # Errors
    /// An I/O error.
    ///
    /// # Durability
    /// The bytes and their name are durable when this returns.
    fn replace(&mut self, slot: u8, bytes: &Bytes) -> Result<(), ConfigError>;

    /// Returns the location, for messages.
    fn location(&self) -> String;
}

/// A value in two slots.
pub struct DualSlotFile {
    slots: Box<dyn SlotStorage>,
    kind: FileKind,
    generation: u64,
    failed: Option<ConfigError>,
}

impl std::fmt::Debug for DualSlotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let place = self.slots.location();
        f.debug_struct("DualSlotFile").field("place", &place).finish_non_exhaustive()
    }
}

impl DualSlotFile {
    /// Reads the value from the newer slot, or `None` if both are missing. Both slots have the
    /// returned value.
    ///
    /// # Errors
    /// [`ConfigError::Corrupt`], [`ConfigError::UnknownVersion`] or an I/O error.
    pub fn open(
        slots: Box<dyn SlotStorage>,
        kind: FileKind,
    ) -> Result<(Self, Option<Bytes>), ConfigError> {
        let mut file = Self { slots, kind, generation: 0, failed: None };
        let mut best: Option<(u64, Bytes)> = None;
        let mut corruption = None;
        let mut found = [None, None];

        for (slot, found) in [0, 1].into_iter().zip(&mut found) {
            let Some(bytes) = file.slots.read(slot)? else { continue };
            match kind.format().decode(&bytes) {
                Ok((generation, body)) => {
                    *found = Some(generation);
                    if best.as_ref().is_none_or(|(newest, _)| *newest < generation) {
                        best = Some((generation, body));
                    }
                }
                Err(SlotError::UnknownVersion(found)) => {
                    return Err(ConfigError::UnknownVersion {
                        place: file.slots.location(),
                        found,
                        known: kind.format().version,
                    });
                }
                Err(SlotError::Corrupt(what)) => corruption = Some(what),
            }
        }

        let Some((generation, body)) = best else {
            return match corruption {
                Some(what) => Err(ConfigError::Corrupt { place: file.slots.location(), what }),
                None => Ok((file, None)),
            };
        };

        file.generation = generation;

        // ORDER: both slots have the value before the caller acts on it. Bit rot in one of them
        // could revert it otherwise.
        if found != [Some(generation); 2] {
            file.save(&body)?;
        }
        Ok((file, Some(body)))
    }

    /// Replaces the value.
    ///
    /// # Errors
    /// An I/O error. All later calls fail too: whether the old or the new value is stored is known
    /// only after the file is opened again.
    ///
    /// After [`ConfigError::Refused`], later calls may succeed. Until one has, opening the file
    /// finds the old value or the new one, as after a crash during this call.
    ///
    /// # Durability
    /// Both slots are durable when this returns.
    pub fn save(&mut self, body: &Bytes) -> Result<(), ConfigError> {
        self.check_writable()?;

        let found = body.len();
        let cap = MAX_BYTES - HEAD_BYTES;
        if found > cap {
            let cause = CodecError::TooLong { what: "the value", found, cap };
            return Err(ConfigError::Unwritable { place: self.location(), cause });
        }

        self.generation = self.generation.saturating_add(1);
        let bytes = self.kind.format().encode(self.generation, body);
        for slot in [0, 1] {
            if let Err(error) = self.slots.replace(slot, &bytes) {
                if !matches!(error, ConfigError::Refused(_)) {
                    self.failed = Some(error.clone());
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns whether values can still be saved.
    ///
    /// # Errors
    /// The I/O error that made the file read-only.
    pub fn check_writable(&self) -> Result<(), ConfigError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Returns the location, for messages.
    #[must_use]
    pub fn location(&self) -> String {
        self.slots.location()
    }
}

/// Slots in two files of one directory, `{stem}-0` and `{stem}-1`, with mode 0600.
///
/// The files stay open, so that a save needs no free file descriptor. An embedded node shares its
/// descriptors with the server's clients, and a burst of those must not end its vote. A file system
/// that cannot exchange two names still needs a new file for each save.
#[derive(Clone, Debug)]
pub struct FileSlots {
    dir: PathBuf,
    stem: &'static str,
    /// The directory and its files, by device and inode. Names would not do as keys, because every
    /// save exchanges two of them.
    open_files: BTreeMap<(u64, u64), Arc<File>>,
}

impl FileSlots {
    /// Returns the slots named `stem` in `dir`, which must exist.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>, stem: &'static str) -> Self {
        Self { dir: dir.into(), stem, open_files: BTreeMap::new() }
    }

    /// Returns all files that the slots may use.
    pub fn files(&self) -> [PathBuf; 3] {
        ["0", "1", "new"].map(|name| self.path(name))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{}-{name}", self.stem))
    }

    /// Returns the file that has this name now, and opens it only if it is not open yet.
    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<Arc<File>> {
        if let Ok(metadata) = fs::metadata(path)
            && let Some(file) = self.open_files.get(&(metadata.dev(), metadata.ino()))
        {
            return Ok(Arc::clone(file));
        }
        options.open(path).map(Arc::new)
    }

    fn open_dir(&self) -> io::Result<Arc<File>> {
        self.open(&self.dir, OpenOptions::new().read(true))
    }

    /// Opens the file that the next value is written to, and creates it if it is missing.
    fn open_spare(&self) -> io::Result<Arc<File>> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        self.open(&self.path("new"), &options)
    }

    /// Opens the existing files ahead of the next save, and closes those that have lost their name.
    /// Errors are left to the save that needs the file.
    fn keep_files_open(&mut self) {
        let files = self.files().map(|path| self.open(&path, OpenOptions::new().write(true)));
        let dir = self.open_dir();

        self.open_files.clear();
        for file in files.into_iter().chain([dir]).flatten() {
            // A file that is not retained here is opened by its name when it is needed.
            if let Ok(metadata) = file.metadata() {
                self.open_files.insert((metadata.dev(), metadata.ino()), file);
            }
        }
    }
}

fn io_error(path: &Path, operation: &'static str) -> impl Fn(io::Error) -> ConfigError {
    let place = path.display().to_string();
    move |cause| ConfigError::Io { place: place.clone(), operation, cause: cause.to_string() }
}

fn open_error(path: &Path, operation: &'static str) -> impl Fn(io::Error) -> ConfigError {
    move |cause| match DiskError::of_open(path, operation, &cause) {
        refused @ DiskError::Refused { .. } => ConfigError::Refused(refused),
        _ => io_error(path, operation)(cause),
    }
}

impl SlotStorage for FileSlots {
    fn read(&mut self, slot: u8) -> Result<Option<Bytes>, ConfigError> {
        let path = self.path(&slot.to_string());
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(cause) => return Err(open_error(&path, "opening")(cause)),
        };
        let mut bytes = Vec::new();
        let cap = (MAX_BYTES as u64).saturating_add(1);
        file.take(cap).read_to_end(&mut bytes).map_err(io_error(&path, "reading"))?;

        self.keep_files_open();
        Ok(Some(Bytes::from(bytes)))
    }

    fn replace(&mut self, slot: u8, bytes: &Bytes) -> Result<(), ConfigError> {
        let new = self.path("new");
        let path = self.path(&slot.to_string());

        // ORDER: everything is opened first, so that a refusal leaves no rename without its sync.
        let dir = self.open_dir().map_err(open_error(&self.dir, "opening"))?;
        let file = self.open_spare().map_err(open_error(&new, "creating"))?;
        file.write_all_at(bytes, 0).map_err(io_error(&new, "writing"))?;
        let file_bytes = file.metadata().map_err(io_error(&new, "reading"))?.len();
        let padded_bytes = bytes.len().next_multiple_of(ALLOCATION_BYTES) as u64;
        if let Ok(missing) = usize::try_from(padded_bytes.saturating_sub(file_bytes)) {
            // The padding is optional: on a full disk the value is stored without it.
            file.write_all_at(&vec![0; missing], file_bytes).ok();
        }
        // ORDER: the bytes are durable before the name points at them. The name is durable before
        // this returns.
        file.sync_all().map_err(io_error(&new, "syncing"))?;
        // The exchange keeps the old file under the other name, and the next call overwrites it.
        // The plain rename is for the first call, and for file systems without exchange.
        if renameat_with(CWD, &new, CWD, &path, RenameFlags::EXCHANGE).is_err() {
            fs::rename(&new, &path).map_err(io_error(&path, "renaming"))?;
            // The rename has used up the spare file. If this fails, the next save tries again.
            self.open_spare().ok();
        }
        self.keep_files_open();

        dir.sync_all().map_err(io_error(&self.dir, "syncing"))
    }

    fn location(&self) -> String {
        self.path("{0,1}").display().to_string()
    }
}

/// Slots in memory, for tests. Clones share them, like processes share a disk.
#[derive(Clone, Debug, Default)]
pub struct MemorySlots {
    inner: Arc<Mutex<Memory>>,
}

#[derive(Debug, Default)]
struct Memory {
    slots: [Option<Bytes>; 2],
    /// How many more replacements succeed; `None` if all do.
    left: Option<u32>,
}

impl MemorySlots {
    /// Makes replacements fail after the next `left` ones. `None`: all succeed.
    pub fn fail_after(&self, left: Option<u32>) {
        self.inner.lock().left = left;
    }

    /// Sets the bytes of slot 0 or 1.
    pub fn set(&self, slot: u8, bytes: Option<Bytes>) {
        if let Some(stored) = self.inner.lock().slots.get_mut(usize::from(slot)) {
            *stored = bytes;
        }
    }
}

impl SlotStorage for MemorySlots {
    fn read(&mut self, slot: u8) -> Result<Option<Bytes>, ConfigError> {
        Ok(self.inner.lock().slots.get(usize::from(slot)).cloned().flatten())
    }

    fn replace(&mut self, slot: u8, bytes: &Bytes) -> Result<(), ConfigError> {
        let mut inner = self.inner.lock();
        match &mut inner.left {
            Some(0) => {
                let cause = "no room".to_owned();
                return Err(ConfigError::Io {
                    place: self.location(),
                    operation: "writing",
                    cause,
                });
            }
            Some(left) => *left = left.saturating_sub(1),
            None => {}
        }

        if let Some(stored) = inner.slots.get_mut(usize::from(slot)) {
            *stored = Some(bytes.clone());
        }
        Ok(())
    }

    fn location(&self) -> String {
        "memory".to_owned()
    }
}

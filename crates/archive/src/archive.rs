//! Access to an archive, which consists of immutable objects and of manifests that are updated by
//! compare-and-swap.
//!
//! Each manifest has a backup copy, which is used if the manifest is missing or corrupt. The copy
//! is written second and its revision never decreases, so it contains every update that was
//! reported as successful.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::document::{Checked, MAX_MANIFEST_BYTES, decode_index, decode_manifest, encode};
use crate::envelope::{ENVELOPE_BYTES, Keys};
use crate::error::{ArchiveError, Result};
use crate::objects::{Condition, MAX_OBJECT_BYTES, Objects};

/// Limits of the objects that are read at the same time.
const READ_OBJECTS: usize = 16;
const READ_BYTES: u64 = 16 << 20;
const MAX_PAYLOAD_BYTES: u64 = MAX_OBJECT_BYTES - ENVELOPE_BYTES;
const MAX_SWAP_ATTEMPTS: usize = 20;
/// The finding for a manifest whose copy is newer.
pub(crate) const OUTDATED: &str = "was replaced by an older version";

/// A safety rule of the archive. The simulator finds a violation without any one of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// An object is written only if its name is free.
    WriteIfAbsent,
    /// A manifest is replaced only if it is unchanged.
    CompareAndSwap,
    /// An object is removed from its manifest before it is deleted.
    FloorBeforeDeletion,
    /// A manifest only accepts objects that were uploaded since the last deletion began.
    SameSeries,
    /// A snapshot enters a timeline only if both have the same history.
    SameHistory,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 5] = [
        Self::WriteIfAbsent,
        Self::CompareAndSwap,
        Self::FloorBeforeDeletion,
        Self::SameSeries,
        Self::SameHistory,
    ];
}

/// An immutable object, as a manifest names it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ObjectRef {
    pub(crate) name: String,
    /// Length and SHA-256 of the payload.
    pub(crate) bytes: u64,
    pub(crate) hash: [u8; 32],
}

/// Returns the hash that identifies a payload. It is cryptographic because clients choose what a
/// snapshot contains, and a chunk with a known hash is not uploaded again.
pub(crate) fn content_hash(payload: &[u8]) -> [u8; 32] {
    digest(&SHA256, payload).as_ref().try_into().unwrap_or_default()
}

/// Returns a hash of a name. Large sets store these instead of names, to save memory.
pub(crate) fn name_hash(name: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name.as_bytes())
}

impl ObjectRef {
    pub(crate) fn new(name: String, payload: &[u8]) -> Self {
        Self { name, bytes: payload.len() as u64, hash: content_hash(payload) }
    }
}

/// A manifest and its revision, which grows with each change.
struct VersionedManifest<T> {
    revision: u64,
    manifest: T,
}

/// One of the two copies of a manifest, as it was read.
struct ManifestCopy<T> {
    /// An error if the copy is missing or corrupt.
    contents: Result<VersionedManifest<T>>,
    /// The precondition that makes a write succeed only if this copy has not changed since.
    condition: Condition,
}

impl<T> ManifestCopy<T> {
    fn revision(&self) -> Option<u64> {
        self.contents.as_ref().ok().map(|found| found.revision)
    }
}

/// An archive. Clones share its connections.
#[derive(Clone)]
pub struct Archive {
    pub(crate) objects: Arc<dyn Objects>,
    key_file: Option<PathBuf>,
    disabled: Option<Rule>,
    is_interrupted: Arc<AtomicBool>,
}

impl std::fmt::Debug for Archive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Archive").finish_non_exhaustive()
    }
}

impl Archive {
    /// Prepares the access to an archive, with the credentials of the environment. It sends no
    /// request.
    ///
    /// # Errors
    /// Those of [`Location::check`](crate::Location::check).
    #[cfg(feature = "directory")]
    pub fn open(location: &crate::options::Location) -> Result<Self> {
        Self::open_with_timeout(location, crate::backend::TIMEOUT)
    }

    /// As [`Self::open`]. A request fails once the store has been silent for `timeout`.
    ///
    /// # Errors
    /// As [`Self::open`].
    #[cfg(feature = "directory")]
    pub fn open_with_timeout(
        location: &crate::Location,
        timeout: std::time::Duration,
    ) -> Result<Self> {
        location.check()?;
        let backend = crate::backend::Backend::open(&location.url, timeout)?;
        Ok(Self::new(Arc::new(backend), location.key_file.clone()))
    }

    /// Returns the archive in a store of your own.
    #[must_use]
    pub fn new(objects: Arc<dyn Objects>, key_file: Option<PathBuf>) -> Self {
        // The file is read again for each object, and the working directory may change meanwhile.
        let key_file = key_file.map(|path| std::path::absolute(&path).unwrap_or(path));
        Self { objects, key_file, disabled: None, is_interrupted: Arc::default() }
    }

    /// Disables a safety rule.
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    #[must_use]
    pub fn without(self, disabled: Option<Rule>) -> Self {
        Self { disabled, ..self }
    }

    pub(crate) fn enforces(&self, rule: Rule) -> bool {
        debug_assert!(Rule::ALL.contains(&rule), "the simulator would never disable {rule:?}");
        self.disabled != Some(rule)
    }

    /// Cancels all requests of this handle and its clones.
    pub fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Relaxed);
        self.objects.interrupt();
    }

    /// Fails after [`Self::interrupt`], for work that sends no requests.
    pub(crate) fn check_running(&self) -> Result<()> {
        if self.is_interrupted.load(Ordering::Relaxed) {
            Err(ArchiveError::local("the archiver stops"))
        } else {
            Ok(())
        }
    }

    /// Reads the key file for each object, so that a new key needs no restart.
    pub(crate) fn keys(&self) -> Result<Keys> {
        Keys::read(self.key_file.as_deref())
    }

    /// Writes an immutable object. Returns `false` if its name is taken.
    pub(crate) fn create(&self, name: &str, payload: Vec<u8>) -> Result<bool> {
        let condition =
            if self.enforces(Rule::WriteIfAbsent) { Condition::Absent } else { Condition::Always };
        self.write(name, payload, condition)
    }

    fn write(&self, name: &str, payload: Vec<u8>, condition: Condition) -> Result<bool> {
        check_size(&payload)?;
        self.objects.write(name, self.keys()?.seal(name, payload)?, condition)
    }

    /// Writes an object that is named by its contents, unless it exists.
    pub(crate) fn create_hashed(&self, object: &ObjectRef, payload: Vec<u8>) -> Result<()> {
        // S3 also reports a conflict with a request that is still in progress, and that request may
        // yet fail.
        if !self.create(&object.name, payload)? {
            checked(object, self.read_unlisted(&object.name)?)?;
        }
        Ok(())
    }

    /// Reads an object that no manifest names yet.
    pub(crate) fn read_unlisted(&self, name: &str) -> Result<Bytes> {
        self.payload(name, self.objects.read(name)?.map(|(stored, _)| stored))
    }

    fn payload(&self, name: &str, stored: Option<Bytes>) -> Result<Bytes> {
        let keys = self.keys()?;
        match stored {
            Some(stored) => keys.open(name, stored),
            None => Err(ArchiveError::corrupt(name, "is missing")),
        }
    }

    /// Reads and checks objects, several at a time. Yields one result for each, in their order.
    pub(crate) fn read_each(&self, objects: Vec<ObjectRef>) -> impl Iterator<Item = Result<Bytes>> {
        into_groups(objects).into_iter().flat_map(move |group| {
            let limits: Vec<_> = group
                .iter()
                .map(|object| (&*object.name, object.bytes.saturating_add(ENVELOPE_BYTES)))
                .collect();
            let results = self.objects.read_many(&limits);

            group.into_iter().zip(results).map(move |(object, stored)| {
                let payload = self.payload(&object.name, stored?)?;
                checked(&object, payload)
            })
        })
    }

    /// As [`Objects::read_many`], for a reader without the key: returns the objects as an
    /// unencrypted archive would hold them. A corrupt one is empty.
    ///
    /// # Errors
    /// An object cannot be read, or the key is wrong.
    pub fn read_decrypted(&self, names: &[(&str, u64)]) -> Result<Vec<Option<Bytes>>> {
        let keys = self.keys()?;
        let decrypt = |name, stored| match keys.open(name, stored) {
            Err(ArchiveError::Corrupt { .. }) => Ok(Bytes::new()),
            payload => Keys::read(None)?.seal(name, payload?.into()),
        };

        let mut decrypted = Vec::new();
        for ((name, _), stored) in names.iter().zip(self.objects.read_many(names)) {
            match stored? {
                Some(stored) => decrypted.push(Some(decrypt(name, stored)?)),
                None => decrypted.push(None),
            }
        }
        Ok(decrypted)
    }

    pub(crate) fn read_index<T: DeserializeOwned>(&self, object: &ObjectRef) -> Result<T> {
        let payload = checked(object, self.read_unlisted(&object.name)?)?;
        decode_index(&object.name, &payload)
    }

    fn read_copy<T: Checked>(&self, name: &str) -> Result<ManifestCopy<T>> {
        let (stored, version) = self.objects.read(name)?.unzip();
        let condition = version.map_or(Condition::Absent, Condition::Unchanged);

        let decoded =
            self.payload(name, stored).and_then(|payload| decode_manifest(name, &payload));
        let contents = match decoded {
            Ok((revision, manifest)) => Ok(VersionedManifest { revision, manifest }),
            Err(corruption @ ArchiveError::Corrupt { .. }) => Err(corruption),
            Err(error) => return Err(error),
        };
        Ok(ManifestCopy { contents, condition })
    }

    pub(crate) fn read_manifest<T: Checked>(&self, name: &str) -> Result<Option<T>> {
        let main = self.read_copy(name)?;
        if let Ok(found) = main.contents {
            return Ok(Some(found.manifest));
        }

        let copy = self.read_copy(&copy_of(name))?;
        Ok(newer(main, copy)?.map(|found| found.manifest))
    }

    /// Reads both copies of a manifest, returns the newer one, and reports what is wrong with them.
    pub(crate) fn check_manifest<T: Checked>(
        &self,
        name: &str,
        findings: &mut Vec<ArchiveError>,
    ) -> Result<Option<T>> {
        // ORDER: the copy is written last, so it is never newer than a later read of the manifest.
        let copy = self.read_copy::<T>(&copy_of(name))?;
        let main = self.read_copy::<T>(name)?;

        let mut newest: Option<VersionedManifest<T>> = None;
        for stored in [copy, main] {
            match (stored.contents, &newest) {
                (Err(corruption), _) => findings.push(corruption),
                (Ok(main), Some(copy)) if copy.revision > main.revision => {
                    findings.push(ArchiveError::corrupt(name, OUTDATED));
                }
                (Ok(found), _) => newest = Some(found),
            }
        }

        Ok(newest.map(|found| found.manifest))
    }

    /// Replaces a manifest with the result of `change`, and returns the new manifest. After a
    /// conflict `change` is called again, and may then see its own earlier result.
    pub(crate) fn update<T: Checked + Clone + PartialEq>(
        &self,
        name: &str,
        mut change: impl FnMut(Option<T>) -> Result<T>,
    ) -> Result<T> {
        let copy_name = copy_of(name);
        for _ in 0..MAX_SWAP_ATTEMPTS {
            // ORDER: as in `check_manifest`.
            let copy = self.read_copy::<T>(&copy_name)?;
            let main = self.read_copy::<T>(name)?;
            let main_revision = main.revision();
            let main_condition = main.condition.clone();
            let copy_revision = copy.revision();
            let copy_condition = copy.condition.clone();

            let revision = main_revision.max(copy_revision);
            let old = newer(main, copy)?.map(|found| found.manifest);
            let new = change(old.clone())?;
            new.check().map_err(|flaw| ArchiveError::Local(format!("the new {name} {flaw}")))?;

            let is_changed = old.as_ref() != Some(&new);
            let mut next = revision.unwrap_or(0);
            if is_changed {
                next = next.saturating_add(1);
            }

            // Even without a change, this repairs a copy that is missing, corrupt or outdated.
            let swap = |name: &str, found: Option<u64>, condition: Condition| {
                if !is_changed && found == revision {
                    return Ok(true);
                }
                let condition =
                    if self.enforces(Rule::CompareAndSwap) { condition } else { Condition::Always };
                self.write(name, encode(&(next, &new), MAX_MANIFEST_BYTES)?, condition)
            };
            if swap(name, main_revision, main_condition)?
                && swap(&copy_name, copy_revision, copy_condition)?
            {
                return Ok(new);
            }
        }

        Err(ArchiveError::Unavailable(format!("{name} changed during each attempt to replace it")))
    }
}

/// Returns the newer sound copy of a manifest, or `None` if it was never written.
fn newer<T>(main: ManifestCopy<T>, copy: ManifestCopy<T>) -> Result<Option<VersionedManifest<T>>> {
    if main.condition == Condition::Absent && copy.condition == Condition::Absent {
        return Ok(None);
    }

    match (main.contents, copy.contents) {
        (Ok(main), Ok(copy)) if copy.revision > main.revision => Ok(Some(copy)),
        (Ok(found), _) | (_, Ok(found)) => Ok(Some(found)),
        (Err(error), Err(_)) => Err(error),
    }
}

/// Splits objects into the groups that are read at the same time.
fn into_groups(objects: Vec<ObjectRef>) -> Vec<Vec<ObjectRef>> {
    let mut groups: Vec<Vec<ObjectRef>> = Vec::new();
    let mut group_bytes = 0;

    for object in objects {
        group_bytes = object.bytes.saturating_add(group_bytes);
        match groups.last_mut() {
            Some(group) if group.len() < READ_OBJECTS && group_bytes <= READ_BYTES => {
                group.push(object);
            }
            _ => {
                group_bytes = object.bytes;
                groups.push(vec![object]);
            }
        }
    }
    groups
}

fn copy_of(name: &str) -> String {
    format!("{name}-copy")
}

fn checked(object: &ObjectRef, payload: Bytes) -> Result<Bytes> {
    if payload.len() as u64 == object.bytes && content_hash(&payload) == object.hash {
        return Ok(payload);
    }
    Err(ArchiveError::corrupt(&object.name, "is not the object that the manifest names"))
}

/// Rejects a payload that is too large for a restore to read.
fn check_size(payload: &[u8]) -> Result<()> {
    if payload.len() as u64 <= MAX_PAYLOAD_BYTES {
        return Ok(());
    }
    Err(ArchiveError::local(
        "an object of the archive would exceed 64 MiB; use smaller rows, or more contents",
    ))
}

//! The interface to an object store.

use bytes::Bytes;

use crate::error::Result;

/// The maximum size of a stored object, in bytes.
pub(crate) const MAX_OBJECT_BYTES: u64 = 64 << 20;

/// The manifest of the cluster, which every archive has from its beginning.
pub(crate) const CLUSTER_MANIFEST: &str = "cluster";

/// The version of an object, as its store names it.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Version {
    /// The `ETag` of S3 and Azure.
    pub tag: Option<String>,
    /// The generation of Google Cloud Storage.
    pub generation: Option<String>,
}

/// The condition of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The write is unconditional.
    Always,
    /// No object has the name.
    Absent,
    /// The object still has this version.
    Unchanged(Version),
}

/// An object in a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// When it was written, in seconds since 1970; 0 if the store does not tell.
    pub written_at: i64,
}

/// An object store. Reads see the latest write, but listings may lag.
///
/// A request that fails may still take effect at any later time, even twice.
pub trait Objects: Send + Sync {
    /// Writes an object atomically and durably. Returns `false` if the condition did not hold.
    fn write(&self, name: &str, bytes: Bytes, condition: Condition) -> Result<bool>;

    /// Reads an object with its version. One above 64 MiB is corrupt, and may be returned as empty.
    fn read(&self, name: &str) -> Result<Option<(Bytes, Version)>>;

    /// Reads several objects, at the same time if the store can. Each name has a limit in bytes,
    /// above which the object may be returned as empty.
    fn read_many(&self, names: &[(&str, u64)]) -> Vec<Result<Option<Bytes>>> {
        names.iter().map(|(name, _)| Ok(self.read(name)?.map(|(bytes, _)| bytes))).collect()
    }

    /// Passes every object below a directory to `found`, possibly more than once.
    fn list(&self, directory: &str, found: &mut dyn FnMut(Listed)) -> Result<()>;

    /// Returns those of the objects that are in cold storage, and so are listed but cannot be read.
    /// It transfers next to nothing of them.
    fn find_cold<'a>(&self, _names: &[&'a str]) -> Result<Vec<&'a str>> {
        Ok(Vec::new())
    }

    /// Waits until a name that has just been written may be written again.
    fn pause_before_rewrite(&self) {}

    /// Deletes objects. It is not an error if one is missing.
    fn delete(&self, names: Vec<String>) -> Result<()>;

    /// Frees the space that the store has reserved for the manifest that precedes a deletion.
    /// Returns whether it has such a reserve, so that a failed write is worth repeating.
    fn release_reserve(&self) -> bool {
        false
    }

    /// Returns a value that distinguishes this location from that of a copy, if the store has one.
    fn place(&self) -> Option<u64> {
        None
    }

    /// Makes all requests fail immediately from now on, including those in progress.
    fn interrupt(&self) {}
}

//! A listing of a shard's objects and their sizes, used to find missing and truncated objects
//! without reading them.

use std::collections::BTreeMap;

use crate::archive::{Archive, ObjectRef, name_hash};
use crate::error::Result;

/// The names and sizes that the store lists below one directory. It may lag behind the writes.
#[derive(Default)]
pub(crate) struct Listing {
    /// The stored size of each object in bytes, by the hash of its name.
    sizes: BTreeMap<u64, u64>,
    envelope_bytes: u64,
}

impl Listing {
    /// Returns whether the object is listed with the size that it was written with.
    pub(crate) fn has_complete(&self, object: &ObjectRef) -> bool {
        self.size_of(object) == object.bytes.saturating_add(self.envelope_bytes)
    }

    /// Returns whether the object is missing from the listing or is empty.
    pub(crate) fn lacks(&self, object: &ObjectRef) -> bool {
        self.size_of(object) == 0
    }

    /// Removes the object whose name has this hash.
    pub(crate) fn remove(&mut self, name_hash: u64) {
        self.sizes.remove(&name_hash);
    }

    pub(crate) fn len(&self) -> usize {
        self.sizes.len()
    }

    fn size_of(&self, object: &ObjectRef) -> u64 {
        self.sizes.get(&name_hash(&object.name)).copied().unwrap_or(0)
    }
}

impl Archive {
    pub(crate) fn listing(&self, directory: &str) -> Result<Listing> {
        let mut sizes = BTreeMap::new();
        self.objects.list(directory, &mut |name, bytes| {
            sizes.insert(name_hash(&name), bytes);
        })?;

        Ok(Listing { sizes, envelope_bytes: self.keys()?.envelope_bytes() })
    }
}

//! A listing of a shard's objects and their sizes, used to find missing and truncated objects
//! without reading them.

use std::collections::{BTreeMap, BTreeSet};

use crate::archive::{Archive, ObjectRef, name_hash};
use crate::error::Result;
use crate::objects::Listed;

/// By default, lifecycle rules move no smaller object to cold storage.
const MIN_COLD_BYTES: u64 = 128 << 10;
/// How many of the oldest objects of a kind and size are tried first.
const FIRST_SAMPLE: usize = 2;
/// How many objects are tried at the same time.
const MAX_SAMPLE: usize = 32;

/// The names and sizes that the store lists below one directory. It may lag behind the writes.
#[derive(Default)]
pub(crate) struct Listing {
    /// The stored size of each object in bytes, by the hash of its name.
    sizes: BTreeMap<u64, u64>,
    envelope_bytes: u64,
    /// The times and names of the objects that a lifecycle rule may have moved. A rule selects by
    /// prefix, size and age, so they are grouped by their directory and the magnitude of their size.
    large: BTreeMap<(String, u32), BTreeSet<(i64, String)>>,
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

/// Which objects of a listing are tried for being in cold storage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ColdSearch {
    /// The oldest ones of each group, until some can be read. That takes a few requests.
    Oldest,
    All,
}

impl Archive {
    pub(crate) fn listing(&self, directory: &str) -> Result<Listing> {
        let envelope_bytes = self.keys()?.envelope_bytes();
        let mut listing = Listing { envelope_bytes, ..Listing::default() };
        self.objects.list(directory, &mut |Listed { name, bytes, written_at }| {
            listing.sizes.insert(name_hash(&name), bytes);
            if bytes >= MIN_COLD_BYTES {
                let (kind, _) = name.rsplit_once('/').unwrap_or_default();
                let group = listing.large.entry((kind.to_owned(), bytes.ilog2() / 2)).or_default();
                group.insert((written_at, name));
            }
        })?;
        Ok(listing)
    }

    /// Returns a listing without the objects that are found to be in cold storage.
    pub(crate) fn readable_listing(&self, directory: &str, search: ColdSearch) -> Result<Listing> {
        let mut listing = self.listing(directory)?;

        for group in std::mem::take(&mut listing.large).values() {
            let mut oldest_first = group.iter().map(|(_, name)| name.as_str()).peekable();
            let mut count = if search == ColdSearch::All { MAX_SAMPLE } else { FIRST_SAMPLE };
            while oldest_first.peek().is_some() {
                let sample: Vec<_> = oldest_first.by_ref().take(count).collect();
                let cold = self.objects.find_cold(&sample)?;
                if cold.is_empty() && search == ColdSearch::Oldest {
                    break;
                }

                for name in cold {
                    listing.remove(name_hash(name));
                }
                count = MAX_SAMPLE;
            }
        }
        Ok(listing)
    }
}

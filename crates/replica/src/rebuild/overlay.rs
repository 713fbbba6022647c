//! The state during a rebuild: fetched chunks, laid over the old store.
//!
//! Chunks of earlier sessions remain useful. The latest chunk that covers a key determines its
//! pair, and the old store determines all others. The hash of each range tells whether the result
//! is right. The pairs come in key order, each from one place.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, Bytes};
use outrigger_net::rpc;
use outrigger_wal::disk::{BlockingDisk, Dir, DiskError, DiskOp, FileId};

use crate::slot::{HEAD_BYTES, SlotFormat};
use crate::store::{KeyRange, Pair, StateStore, StoreError};
use crate::transfer::chunk::decode_verified;
use crate::transfer::{RangeDigest, RangeHash};

const FORMAT: SlotFormat = SlotFormat { magic: *b"\x89ORK\r\n\x1a\n", version: 1 };

/// Size at which a file takes no more chunks. Several chunks share a file, because creating one may
/// wait for the file system.
const FILE_BYTES: u64 = 4 << 20;

/// Location of a chunk in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ChunkLocation {
    file: u64,
    at: u64,
    len: u32,
}

/// Maps each key range to the latest chunk that covers it. All other keys belong to the old store.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    /// First key of a range, with the first key after it and its chunk.
    ranges: BTreeMap<Bytes, (Option<Bytes>, ChunkLocation)>,
    /// Number and end of the file that takes the next chunk.
    open_file: Option<(u64, u64)>,
    next_file: u64,
    pub(super) bytes: u64,
}

impl Overlay {
    /// Loads the chunks in the directory, and ignores incomplete ones.
    pub(super) fn load(disk: &mut BlockingDisk<'_>) -> Result<Self, DiskError> {
        let mut overlay = Self::default();
        let (files, _) = disk.list(Dir::Instance)?;
        for file in files {
            let FileId::Chunk(number) = file else { continue };
            overlay.next_file = number.saturating_add(1);
            let len = u32::try_from(disk.len(file)?.unwrap_or_default()).unwrap_or(u32::MAX);
            let mut rest = disk.read(file, 0, len)?;
            let offset_of = |rest: &Bytes| u64::from(len).saturating_sub(rest.len() as u64);

            let mut at = 0;
            while let Some((digest, _)) = decode(&mut rest) {
                let len = u32::try_from(offset_of(&rest).saturating_sub(at)).unwrap_or(u32::MAX);
                overlay.bytes = overlay.bytes.saturating_add(digest.bytes);
                overlay.cover(&digest.range, ChunkLocation { file: number, at, len });
                at = offset_of(&rest);
            }

            if at == 0 {
                disk.remove(file)?;
            }
        }

        Ok(overlay)
    }

    /// Stores a chunk and puts it over the existing ones.
    ///
    /// Chunks are not synced. One that is lost or cut short in a power failure is fetched again.
    /// Only the finished store must be durable, and it is verified as a whole.
    pub(super) fn add(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        digest: &RangeDigest,
        encoded: &Bytes,
    ) -> Result<(), DiskError> {
        let (file, at) = match self.open_file {
            Some((file, end)) if end < FILE_BYTES => (file, end),
            _ => {
                disk.run(DiskOp::Create(FileId::Chunk(self.next_file)))?;
                (self.next_file, 0)
            }
        };
        self.next_file = file.saturating_add(1);

        let parts = vec![encode_header(digest), encoded.clone()];
        let len = parts.iter().map(Bytes::len).fold(0, usize::saturating_add);
        disk.run(DiskOp::Write { file: FileId::Chunk(file), at, parts, dsync: false })?;
        self.open_file = Some((file, at.saturating_add(len as u64)));
        self.bytes = self.bytes.saturating_add(digest.bytes);

        let len = u32::try_from(len).unwrap_or(u32::MAX);
        self.cover(&digest.range, ChunkLocation { file, at, len });
        Ok(())
    }

    /// Splits a range into spans that each have one chunk, or none.
    fn spans(&self, range: &KeyRange) -> VecDeque<(KeyRange, Option<ChunkLocation>)> {
        let mut spans = VecDeque::new();
        let mut at = range.from.clone();
        let begins_before = self.ranges.range::<Bytes, _>(..=&at).next_back();
        let after = self
            .ranges
            .range::<Bytes, _>((std::ops::Bound::Excluded(&at), std::ops::Bound::Unbounded));

        for (from, (to, chunk)) in begins_before.into_iter().chain(after) {
            if range.to.as_ref().is_some_and(|end| from >= end) {
                break;
            }
            if to.as_ref().is_some_and(|to| *to <= at) {
                continue;
            }

            if *from > at {
                spans.push_back((KeyRange { from: at, to: Some(from.clone()) }, None));
            }

            let begin = from.max(&range.from).clone();
            let end = earlier(to.as_ref(), range.to.as_ref());
            spans.push_back((KeyRange { from: begin, to: end.clone() }, Some(*chunk)));

            match end {
                Some(end) => at = end,
                None => return spans,
            }
        }

        if range.to.as_ref().is_none_or(|end| at < *end) {
            spans.push_back((KeyRange { from: at, to: range.to.clone() }, None));
        }
        spans
    }

    /// Assigns a range to a chunk. Ranges that it overlaps keep only their parts outside of it.
    fn cover(&mut self, range: &KeyRange, chunk: ChunkLocation) {
        let before = self.ranges.range::<Bytes, _>(..&range.from).next_back();
        let before = before.filter(|(_, (to, _))| to.as_ref().is_none_or(|to| *to > range.from));
        let after = self
            .ranges
            .range::<Bytes, _>(&range.from..)
            .take_while(|(from, _)| range.to.as_ref().is_none_or(|end| *from < end));
        let hidden: Vec<_> = before
            .into_iter()
            .chain(after)
            .map(|(from, (to, location))| (from.clone(), to.clone(), *location))
            .collect();

        for (from, to, location) in hidden {
            self.ranges.remove(&from);
            if from < range.from {
                self.ranges.insert(from, (Some(range.from.clone()), location));
            }

            if let Some(end) = &range.to
                && to.as_ref().is_none_or(|to| to > end)
            {
                self.ranges.insert(end.clone(), (to, location));
            }
        }

        self.ranges.insert(range.from.clone(), (range.to.clone(), chunk));
    }
}

/// Returns the earlier of two ends of ranges, where `None` is after every key.
fn earlier(a: Option<&Bytes>, b: Option<&Bytes>) -> Option<Bytes> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b).clone()),
        (a, b) => a.or(b).cloned(),
    }
}

/// The pairs of a range, as they are known during the rebuild.
pub(super) struct View<'a, 'b> {
    disk: &'a mut BlockingDisk<'b>,
    base: Option<&'a dyn StateStore>,
    spans: VecDeque<(KeyRange, Option<ChunkLocation>)>,
    current: Box<dyn Iterator<Item = Result<Pair, StoreError>> + Send>,
    /// File of a chunk that could not be read.
    pub(super) unreadable_file: Option<u64>,
}

impl<'a, 'b> View<'a, 'b> {
    pub(super) fn new(
        overlay: &Overlay,
        disk: &'a mut BlockingDisk<'b>,
        base: Option<&'a dyn StateStore>,
        range: &KeyRange,
    ) -> Self {
        let spans = overlay.spans(range);
        let current = Box::new(std::iter::empty());
        Self { disk, base, spans, current, unreadable_file: None }
    }

    pub(super) fn hash(&mut self) -> Result<RangeHash, StoreError> {
        let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
        for pair in self {
            let (key, value) = pair?;
            crate::store::hash_pair(|bytes| hash.update(bytes), &key, &value);
        }
        Ok(RangeHash::from_digest(&hash.finish()))
    }

    fn open(
        &mut self,
        range: KeyRange,
        chunk: Option<ChunkLocation>,
    ) -> Result<Box<dyn Iterator<Item = Result<Pair, StoreError>> + Send>, StoreError> {
        let Some(ChunkLocation { file, at, len }) = chunk else {
            return Ok(match self.base {
                Some(base) => Box::new(base.snapshot(&range)?),
                None => Box::new(std::iter::empty()),
            });
        };

        let failed = |cause: String| StoreError::Source { cause };
        let name = FileId::Chunk(file);
        let mut read = self.disk.read(name, at, len).map_err(|error| failed(error.to_string()))?;
        let Some((_, pairs)) = decode(&mut read) else {
            self.unreadable_file = Some(file);
            return Err(failed(format!("chunk file {name} is corrupt at byte {at}")));
        };
        Ok(Box::new(pairs.into_iter().filter(move |(key, _)| range.contains(key)).map(Ok)))
    }
}

impl Iterator for View<'_, '_> {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(pair) = self.current.next() {
                return Some(pair);
            }

            let (range, chunk) = self.spans.pop_front()?;
            match self.open(range, chunk) {
                Ok(pairs) => self.current = pairs,
                Err(error) => {
                    self.spans.clear();
                    return Some(Err(error));
                }
            }
        }
    }
}

/// Encodes what precedes the pairs: a [slot](crate::slot) with their digest.
fn encode_header(digest: &RangeDigest) -> Bytes {
    // Without its header, a chunk is ignored.
    rpc::encode(digest).map(|digest| FORMAT.encode(0, &digest)).unwrap_or_default()
}

/// Decodes the first chunk, if it is complete.
fn decode(bytes: &mut Bytes) -> Option<(RangeDigest, Vec<Pair>)> {
    let (_, header) = FORMAT.decode(bytes).ok()?;
    bytes.advance(HEAD_BYTES.saturating_add(header.len()));
    let digest: RangeDigest = rpc::decode(&header).ok()?;
    let len = usize::try_from(digest.bytes).ok().filter(|len| *len <= bytes.len())?;
    // The hash in the header verifies the pairs.
    let pairs = decode_verified(&digest, &bytes.split_to(len))?;
    Some((digest, pairs))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::chunk::put_bytes;

    fn range(from: &'static str, to: &'static str) -> KeyRange {
        KeyRange { from: from.into(), to: (!to.is_empty()).then(|| to.into()) }
    }

    fn location(file: u64) -> ChunkLocation {
        ChunkLocation { file, at: 0, len: 0 }
    }

    fn layout(overlay: &Overlay, of: &KeyRange) -> String {
        let name = |(range, chunk): (KeyRange, Option<ChunkLocation>)| {
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            let to = range.to.as_ref().map(text).unwrap_or_default();
            let chunk = chunk.map_or("-".to_owned(), |chunk| chunk.file.to_string());
            format!("{}..{to}:{chunk}", text(&range.from))
        };
        overlay.spans(of).into_iter().map(name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_latest_chunk_that_covers_a_key_wins() {
        let mut overlay = Overlay::default();
        let all = KeyRange::all();
        assert_eq!(layout(&overlay, &all), "..:-");

        overlay.cover(&range("d", "h"), location(1));
        assert_eq!(layout(&overlay, &all), "..d:- d..h:1 h..:-");
        overlay.cover(&range("e", "f"), location(2));
        assert_eq!(layout(&overlay, &all), "..d:- d..e:1 e..f:2 f..h:1 h..:-");

        overlay.cover(&range("a", "e"), location(3));
        assert_eq!(layout(&overlay, &all), "..a:- a..e:3 e..f:2 f..h:1 h..:-");
        assert_eq!(layout(&overlay, &range("b", "g")), "b..e:3 e..f:2 f..g:1");
        assert_eq!(layout(&overlay, &range("h", "k")), "h..k:-");

        overlay.cover(&range("g", ""), location(4));
        assert_eq!(layout(&overlay, &range("f", "")), "f..g:1 g..:4");
        overlay.cover(&all, location(5));
        assert_eq!(layout(&overlay, &all), "..:5");
        assert_eq!(layout(&overlay, &range("b", "c")), "b..c:5");
    }

    #[test]
    fn truncated_or_corrupt_chunks_are_ignored() {
        let mut encoded = bytes::BytesMut::new();
        put_bytes(&mut encoded, b"k");
        put_bytes(&mut encoded, b"v");

        let digest = RangeDigest {
            range: range("a", "z"),
            bytes: encoded.len() as u64,
            hash: RangeHash::of(&encoded),
        };

        let bytes = Bytes::from([encode_header(&digest), encoded.freeze()].concat());
        assert!(decode(&mut bytes.clone()).is_some());
        for at in 0..bytes.len() {
            assert!(decode(&mut bytes.slice(..at)).is_none());
            let mut flipped = bytes.to_vec();
            flipped[at] ^= 4;
            assert!(decode(&mut flipped.into()).is_none(), "byte {at}");
        }
    }
}

//! Finds a filled field that serde has dropped where [`strict`](super::strict) cannot see it: inside
//! `flatten`, `tag` and `untagged`.
//!
//! The decoded state is encoded again, and the filled values of both streams of CBOR are tallied by
//! the name of their field. A name that has lost values has been dropped, unless another name has
//! gained exactly those, which is what `#[serde(alias)]` does. Neither stream is held in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::byte_runs::{self, ByteSequences};

/// The hash of every collection that is filled.
const COLLECTION: u64 = 1;
/// Longer names are cut, because the keys of a map look like names too.
const MAX_NAME_BYTES: usize = 64;

/// Returns the name of a field that has a value in the bytes that `open` yields, but not in `state`,
/// which was decoded from them.
pub(super) fn find<R: Read>(
    state: &impl Serialize,
    open: impl Fn() -> io::Result<R>,
) -> io::Result<Option<String>> {
    let compare = |tally: &mut dyn FnMut(&[u8], Tally)| {
        io::copy(&mut open()?, &mut Scanner::new(&mut |name, hash| tally(name, Tally::of(hash))))?;
        let mut subtract = |name: &[u8], hash| tally(name, Tally::of(hash).negated());
        ByteSequences::Runs.encode(state, Scanner::new(&mut subtract)).map_err(io::Error::other)
    };

    // Usually the same release has written the bytes, and one sum shows that without any memory.
    let mut total = Tally::default();
    compare(&mut |_, tally| total.add(tally))?;
    if total == Tally::default() {
        return Ok(None);
    }

    let mut missing = BTreeMap::<Vec<u8>, Tally>::new();
    compare(&mut |name, tally| missing.entry(name.to_vec()).or_default().add(tally))?;
    let differences: BTreeSet<_> = missing.values().collect();

    let is_lost = |tally: &Tally| tally.count > 0 && !differences.contains(&tally.negated());
    let lost = missing.iter().find(|(_, tally)| is_lost(tally));
    Ok(lost.map(|(name, _)| String::from_utf8_lossy(name).into_owned()))
}

/// The number of some values, and the sum of their hashes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Tally {
    count: i64,
    sum: u64,
}

impl Tally {
    const fn of(hash: u64) -> Self {
        Self { count: 1, sum: hash }
    }

    const fn add(&mut self, other: Self) {
        self.count += other.count;
        self.sum = self.sum.wrapping_add(other.sum);
    }

    const fn negated(self) -> Self {
        Self { count: -self.count, sum: self.sum.wrapping_neg() }
    }
}

/// Parses the CBOR (RFC 8949, section 3) that is written to it, and reports the name and the hash of
/// each field that is not null, false, zero or empty. All collections have the same hash, because
/// the fields within them are reported by themselves.
struct Scanner<'a> {
    report: &'a mut dyn FnMut(&[u8], u64),
    /// The bytes so far of the head of an item.
    head: Vec<u8>,
    /// The first bytes of the current string, and the number that have yet to come.
    string: Vec<u8>,
    string_left: u64,
    /// Whether the current string is a run, which stands for a collection.
    is_run: bool,
    /// The collections that enclose the current item, innermost last.
    open: Vec<Collection>,
}

struct Collection {
    is_map: bool,
    /// Keys and values count separately. `None` if a break ends the collection.
    items: Option<u64>,
    items_read: u64,
    /// The latest key, if it is a string.
    name: Option<Vec<u8>>,
}

const BREAK: u8 = 0xFF;

impl<'a> Scanner<'a> {
    fn new(report: &'a mut dyn FnMut(&[u8], u64)) -> Self {
        Self {
            report,
            head: Vec::new(),
            string: Vec::new(),
            string_left: 0,
            is_run: false,
            open: Vec::new(),
        }
    }

    fn on_head_byte(&mut self, byte: u8) {
        self.head.push(byte);
        let initial = self.head[0];
        let (mut argument, argument_bytes) = match initial & 0x1F {
            small @ ..24 => (Some(u64::from(small)), 0),
            width @ 24..28 => (Some(0), 1 << (width - 24)),
            _ => (None, 0),
        };
        if self.head.len() <= argument_bytes {
            return;
        }

        for byte in self.head.drain(..).skip(1) {
            argument = argument.map(|high| (high << 8) | u64::from(byte));
        }
        self.on_head(initial, argument);
    }

    fn on_head(&mut self, initial: u8, argument: Option<u64>) {
        if initial == BREAK {
            self.open.pop();
            return self.end_item();
        }

        // Only its first item shows that a collection is filled.
        if let [.., outer, inner] = &self.open[..]
            && inner.items_read == 0
            && let Some(name) = outer.field()
            && initial >> 5 != 6
        {
            (self.report)(name, COLLECTION);
        }

        match (initial >> 5, argument) {
            (2 | 3, Some(bytes @ 1..)) => {
                self.string.clear();
                self.string_left = bytes;
            }
            (2..=5, Some(0)) => self.end_item(),
            // A string of indefinite length is a list of pieces.
            (major @ 2..=5, _) => {
                let is_map = major == 5;
                let items = argument.map(|count| count.saturating_mul(1 + u64::from(is_map)));
                self.open.push(Collection { is_map, items, items_read: 0, name: None });
            }
            // A tag belongs to the item that follows it.
            (6, tag) => self.is_run = tag == Some(byte_runs::TAG),
            (major, argument) => {
                let argument = argument.unwrap_or_default();
                let is_empty =
                    matches!(initial, 0xF4 | 0xF6 | 0xF7) || (argument == 0 && major != 1);
                if !is_empty {
                    self.on_value(xxh3_64_with_seed(&argument.to_le_bytes(), major.into()));
                }
                self.end_item();
            }
        }
    }

    fn on_string(&mut self) {
        match self.open.last_mut() {
            _ if self.is_run => self.on_value(COLLECTION),
            Some(map) if map.is_map && map.items_read % 2 == 0 => {
                map.name = Some(self.string.clone());
            }
            _ => self.on_value(xxh3_64(&self.string)),
        }
        self.end_item();
    }

    fn on_value(&mut self, hash: u64) {
        if let Some(name) = self.open.last().and_then(Collection::field) {
            (self.report)(name, hash);
        }
    }

    /// Counts an item, and closes the collections that it completes.
    fn end_item(&mut self) {
        self.is_run = false;
        while let Some(collection) = self.open.last_mut() {
            collection.items_read += 1;
            if collection.items_read % 2 == 0 {
                collection.name = None;
            }
            if collection.items != Some(collection.items_read) {
                return;
            }
            self.open.pop();
        }
    }
}

impl Collection {
    /// Returns the name of the field whose value is being read.
    fn field(&self) -> Option<&[u8]> {
        self.name.as_deref()
    }
}

impl Write for Scanner<'_> {
    fn write(&mut self, mut bytes: &[u8]) -> io::Result<usize> {
        let written = bytes.len();
        while let Some((&first, rest)) = bytes.split_first() {
            if self.string_left == 0 {
                self.on_head_byte(first);
                bytes = rest;
                continue;
            }

            let wanted = usize::try_from(self.string_left).unwrap_or(usize::MAX);
            let (piece, rest) = bytes.split_at(wanted.min(bytes.len()));
            self.string.extend(piece.iter().take(MAX_NAME_BYTES - self.string.len()));
            self.string_left -= piece.len() as u64;
            bytes = rest;
            if self.string_left == 0 {
                self.on_string();
            }
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn lost(before: &Value, after: &Value) -> Option<String> {
        let mut encoded = Vec::new();
        ciborium::into_writer(before, &mut encoded).unwrap();
        find(after, || Ok(&encoded[..])).unwrap()
    }

    #[test]
    fn a_field_is_lost_if_it_has_a_value_however_many_others_are_gained() {
        let filled = [json!(1), json!(-1), json!(0.5), json!(true), json!("x".repeat(9_000))];
        for value in filled.into_iter().chain([json!([0]), json!({ "a": 0 })]) {
            let before = json!([{ "id": 1, "old": value }, { "id": 2, "old": null }]);
            let after = json!([{ "id": 1, "new": true }, { "id": 2, "new": true }]);
            assert_eq!(lost(&before, &after).as_deref(), Some("old"), "{before}");
        }

        for empty in
            [json!(null), json!(0), json!(0.0), json!(false), json!(""), json!([]), json!({})]
        {
            assert_eq!(lost(&json!({ "id": 1, "old": empty }), &json!({ "id": 1 })), None);
        }
    }

    #[test]
    fn an_alias_loses_nothing_even_beside_a_new_field() {
        let before = json!({ "old": { "a": 1, "kind": "Old" }, "b": "x" });
        let after = json!({ "new": { "c": 1, "kind": "New", "added": 7 }, "b": "x" });
        assert_eq!(lost(&before, &after), None);
    }
}

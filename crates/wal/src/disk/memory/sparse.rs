//! Sparse file in memory: only pages that were written take space, so a zero-filled segment costs
//! nothing.
//!
//! Bytes that were never written read as zeros. Clones share pages until one side writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::lsn::{PAGE, PAGE_BYTES};

/// The bytes of one page.
pub type Page = Arc<[u8; PAGE]>;

/// A file's bytes in pages; an absent page holds zeros.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub struct SparseBytes {
    len: u64,
    pages: BTreeMap<u64, Page>,
}

impl SparseBytes {
    /// Returns the length in bytes.
    #[must_use]
    pub const fn len(&self) -> u64 {
        self.len
    }

    /// Whether the length is zero.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Sets the length. Truncation removes the bytes after it. An extension reads as zeros, or as
    /// the pages that [`Self::set_page`] has put there.
    pub fn set_len(&mut self, len: u64) {
        let keep = len.div_ceil(PAGE_BYTES);
        drop(self.pages.split_off(&keep));
        let inside = offset_in_page(len);
        if inside > 0
            && let Some(page) = self.pages.get_mut(&(len / PAGE_BYTES))
        {
            Arc::make_mut(page)[inside..].fill(0);
        }
        self.len = len;
    }

    /// Writes `bytes` at offset `at`, and extends the file if necessary.
    pub fn write(&mut self, at: u64, bytes: &[u8]) {
        let mut at = at;
        let mut rest = bytes;
        while !rest.is_empty() {
            let inside = offset_in_page(at);
            let (piece, later) = rest.split_at(rest.len().min(PAGE - inside));
            let page = self.pages.entry(at / PAGE_BYTES).or_insert_with(|| Arc::new([0; PAGE]));
            Arc::make_mut(page)[inside..inside + piece.len()].copy_from_slice(piece);
            at = at.saturating_add(piece.len() as u64);
            rest = later;
        }
        self.len = self.len.max(at);
    }

    /// Writes `len` zeros at offset `at`, and extends the file if necessary.
    pub fn zero(&mut self, at: u64, len: u64) {
        let end = at.saturating_add(len);
        let touched: Vec<u64> = self
            .pages
            .range(at / PAGE_BYTES..end.div_ceil(PAGE_BYTES))
            .map(|(number, _)| *number)
            .collect();

        for number in touched {
            let start = number.saturating_mul(PAGE_BYTES);
            if at <= start && start.saturating_add(PAGE_BYTES) <= end {
                self.pages.remove(&number);
            } else if let Some(page) = self.pages.get_mut(&number) {
                let from = offset_in_page(at.max(start));
                let to = usize::try_from(end - start).unwrap_or(PAGE).min(PAGE);
                Arc::make_mut(page)[from..to].fill(0);
            }
        }

        self.len = self.len.max(end);
    }

    /// Reads up to `len` bytes from offset `at`; fewer at the end.
    #[must_use]
    pub fn read(&self, at: u64, len: u64) -> Bytes {
        let end = at.saturating_add(len).min(self.len);
        let capacity = usize::try_from(end.saturating_sub(at)).unwrap_or(0);
        let mut got = BytesMut::with_capacity(capacity);
        let mut at = at;

        while at < end {
            let inside = offset_in_page(at);
            let piece = usize::try_from(end - at).unwrap_or(PAGE).min(PAGE - inside);
            match self.pages.get(&(at / PAGE_BYTES)) {
                Some(page) => got.extend_from_slice(&page[inside..inside + piece]),
                None => got.resize(got.len() + piece, 0),
            }
            at += piece as u64;
        }
        got.freeze()
    }

    /// Returns the page with this number, or `None` if it holds zeros.
    #[must_use]
    pub fn page(&self, number: u64) -> Option<&Page> {
        self.pages.get(&number)
    }

    /// Replaces a page without changing the length; `None` is a page of zeros.
    pub fn set_page(&mut self, number: u64, page: Option<Page>) {
        match page {
            Some(page) => self.pages.insert(number, page),
            None => self.pages.remove(&number),
        };
    }
}

fn offset_in_page(at: u64) -> usize {
    usize::try_from(at % PAGE_BYTES).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparse_bytes_behave_like_a_vector() {
        let mut sparse = SparseBytes::default();
        let mut plain: Vec<u8> = Vec::new();
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..400 {
            let at = rng.usize(..20_000);
            let len = rng.usize(1..9_000);
            match rng.u8(..8) {
                0 => {
                    sparse.set_len(at as u64);
                    plain.resize(at, 0);
                }
                1..=3 => {
                    sparse.zero(at as u64, len as u64);
                    plain.resize(plain.len().max(at + len), 0);
                    plain[at..at + len].fill(0);
                }
                _ => {
                    let bytes = vec![rng.u8(1..); len];
                    sparse.write(at as u64, &bytes);
                    plain.resize(plain.len().max(at + len), 0);
                    plain[at..at + len].copy_from_slice(&bytes);
                }
            }

            assert_eq!(sparse.len(), plain.len() as u64);
            assert_eq!(sparse.read(0, u64::MAX), plain);
            let middle = plain.get(at..(at + len).min(plain.len())).unwrap_or_default();
            assert_eq!(sparse.read(at as u64, len as u64), middle);
        }
    }

    #[test]
    fn zeros_take_no_memory_and_clones_do_not_see_later_writes() {
        let mut sparse = SparseBytes::default();
        sparse.zero(0, 1 << 40);
        assert_eq!(sparse.pages.len(), 0);

        sparse.write(1 << 30, b"here");
        let before = sparse.clone();
        sparse.write(1 << 30, b"gone");
        assert_eq!(before.read(1 << 30, 4), "here");
        assert_eq!(sparse.read(1 << 30, 4), "gone");
    }
}

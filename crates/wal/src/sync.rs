//! Synchronization primitives of the log, in one module so that a model checker can replace them.
//!
//! `tests/interleavings` compiles [`crate::watermark::Watermark`] and `wal/combining_lock` against its own
//! version of this module, and explores their thread interleavings.

pub(crate) use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence};

pub(crate) use parking_lot::Mutex;

use crate::platform::platform;

/// Number of futex words on which threads sleep. It is high enough that all pages in flight have a
/// word each. Records of 16 KiB lie four pages apart; with 32 shared words, each wake-up woke eight
/// threads instead of one.
pub(crate) const WORDS: u64 = 512;

/// Sleeps while `word` holds `seen`. It may return early.
pub(crate) fn sleep_while(word: &AtomicU32, seen: u32) {
    platform().sleep_while(word, seen);
}

/// Wakes all threads that sleep on `word`.
pub(crate) fn wake_all(word: &AtomicU32) {
    platform().wake_all(word);
}

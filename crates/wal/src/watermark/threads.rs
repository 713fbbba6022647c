//! Threads that sleep until an LSN is reached.
//!
//! A thread sleeps on the futex word of the log page that it is waiting for. Only pages that are
//! far apart share a word. Blocks begin at page boundaries, so threads that wait for different
//! blocks sleep on different words. One call wakes all threads whose LSN is reached, and only
//! rarely any other.
//!
//! No wake-up is lost, and there is no allocation and no lock.

use crate::lsn::{Lsn, PAGE_BYTES};
use crate::sync::{AtomicU32, Ordering, WORDS, fence, sleep_while, wake_all};

#[derive(Debug, Default)]
struct Word {
    /// Increases with each wake-up.
    wakeups: AtomicU32,
    sleepers: AtomicU32,
}

#[derive(Debug)]
pub(super) struct Threads {
    words: Box<[Word]>,
}

impl Default for Threads {
    fn default() -> Self {
        Self { words: (0..WORDS).map(|_| Word::default()).collect() }
    }
}

impl Threads {
    /// Sleeps until `is_over` returns `true`. It may change only before a call of [`Threads::wake`]
    /// or [`Threads::wake_all`].
    pub(super) fn sleep(&self, lsn: Lsn, is_over: impl Fn() -> bool) {
        let Some(word) = self.word(page_before(lsn)) else { return };
        word.sleepers.fetch_add(1, Ordering::Relaxed);
        loop {
            let seen = word.wakeups.load(Ordering::Acquire);

            // Pairs with the fence of the waking thread: either this thread sees what was done, or
            // the other thread sees this one.
            fence(Ordering::SeqCst);

            if is_over() {
                break;
            }
            sleep_while(&word.wakeups, seen);
        }

        word.sleepers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Wakes the threads that wait for an LSN after `from` and up to `to`.
    pub(super) fn wake(&self, from: Lsn, to: Lsn) {
        fence(Ordering::SeqCst);
        let first = from.0 / PAGE_BYTES;
        let last = page_before(to);

        // If there are more pages than words, each word is woken once.
        for page in first..=last.min(first.saturating_add(WORDS - 1)) {
            if let Some(word) = self.word(page) {
                word.wake();
            }
        }
    }

    pub(super) fn wake_all(&self) {
        fence(Ordering::SeqCst);
        self.words.iter().for_each(Word::wake);
    }

    /// Returns how many threads may wait for an LSN after `from` and up to `to`.
    pub(super) fn waiting(&self, from: Lsn, to: Lsn) -> u32 {
        let first = from.0 / PAGE_BYTES;
        let last = page_before(to);
        (first..=last.min(first.saturating_add(WORDS - 1)))
            .filter_map(|page| self.word(page))
            .fold(0, |sum, word| sum.saturating_add(word.sleepers.load(Ordering::Relaxed)))
    }

    fn word(&self, page: u64) -> Option<&Word> {
        self.words.get(usize::try_from(page % WORDS).ok()?)
    }
}

impl Word {
    fn wake(&self) {
        if self.sleepers.load(Ordering::Relaxed) > 0 {
            self.wakeups.fetch_add(1, Ordering::Release);
            wake_all(&self.wakeups);
        }
    }
}

/// Returns the page that holds the last byte before `lsn`.
const fn page_before(lsn: Lsn) -> u64 {
    lsn.0.saturating_sub(1) / PAGE_BYTES
}

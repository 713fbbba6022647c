//! Queue of the async tasks that wait on a watermark, sorted by LSN.
//!
//! Tasks whose LSN has been reached are taken from the front without scanning the rest. A new task
//! usually has the highest LSN so far, and is then appended without a search.

use std::collections::VecDeque;
use std::task::Waker;

use crate::lsn::Lsn;

/// Identifies a waiting task: its LSN and a unique number.
pub(super) type Key = (Lsn, u64);

#[derive(Debug, Default)]
pub(super) struct Tasks {
    waiting: VecDeque<(Key, Waker)>,
    next: u64,
}

impl Tasks {
    pub(super) fn insert(&mut self, lsn: Lsn, waker: Waker) -> Key {
        self.next = self.next.wrapping_add(1);
        let key = (lsn, self.next);
        match self.waiting.back() {
            Some((last, _)) if *last > key => {
                let at = self.waiting.partition_point(|(other, _)| *other < key);
                self.waiting.insert(at, (key, waker));
            }
            _ => self.waiting.push_back((key, waker)),
        }
        key
    }

    /// Sets the waker of a task. Returns `false` if the task no longer waits.
    pub(super) fn update_waker(&mut self, key: Key, waker: &Waker) -> bool {
        let found = self.position(key).and_then(|at| self.waiting.get_mut(at));
        if let Some((_, old)) = found {
            old.clone_from(waker);
            return true;
        }
        false
    }

    pub(super) fn remove(&mut self, key: Key) {
        if let Some(at) = self.position(key) {
            drop(self.waiting.remove(at));
        }
    }

    /// Removes and returns the tasks that wait for `reached` or less, the lowest LSN first.
    pub(super) fn take(&mut self, reached: Lsn) -> Vec<Waker> {
        let count = self.waiting.partition_point(|((lsn, _), _)| *lsn <= reached);
        self.waiting.drain(..count).map(|(_, waker)| waker).collect()
    }

    /// Returns the lowest LSN that a task waits for.
    pub(super) fn first(&self) -> Option<Lsn> {
        self.waiting.front().map(|((lsn, _), _)| *lsn)
    }

    fn position(&self, key: Key) -> Option<usize> {
        self.waiting.binary_search_by(|(other, _)| other.cmp(&key)).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lsns(tasks: &Tasks) -> Vec<u64> {
        tasks.waiting.iter().map(|((lsn, _), _)| lsn.0).collect()
    }

    #[test]
    fn tasks_are_kept_in_lsn_order() {
        let mut tasks = Tasks::default();
        let keys: Vec<Key> =
            [5, 9, 7, 5, 12, 1].map(|lsn| tasks.insert(Lsn(lsn), Waker::noop().clone())).into();
        assert_eq!(lsns(&tasks), [1, 5, 5, 7, 9, 12]);

        tasks.remove(keys[2]);
        tasks.remove(keys[2]);
        assert!(
            !tasks.update_waker(keys[2], Waker::noop())
                && tasks.update_waker(keys[1], Waker::noop())
        );
        assert_eq!(tasks.take(Lsn(5)).len(), 3);
        assert_eq!((lsns(&tasks), tasks.first()), (vec![9, 12], Some(Lsn(9))));
    }
}

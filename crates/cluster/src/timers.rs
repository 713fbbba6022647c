//! One deadline for each of many keys, so that finding those that are due does not visit the rest.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_wal::Micros;

#[derive(Debug)]
pub(crate) struct Timers<K> {
    by_key: BTreeMap<K, Micros>,
    by_time: BTreeSet<(Micros, K)>,
}

impl<K: Copy + Ord> Timers<K> {
    pub(crate) const fn new() -> Self {
        Self { by_key: BTreeMap::new(), by_time: BTreeSet::new() }
    }

    /// Sets or replaces the deadline of a key.
    pub(crate) fn set(&mut self, key: K, deadline: Micros) {
        match self.by_key.insert(key, deadline) {
            Some(previous) if previous == deadline => return,
            Some(previous) => {
                self.by_time.remove(&(previous, key));
            }
            None => {}
        }
        self.by_time.insert((deadline, key));
    }

    pub(crate) fn remove(&mut self, key: K) {
        if let Some(deadline) = self.by_key.remove(&key) {
            self.by_time.remove(&(deadline, key));
        }
    }

    /// Returns the keys whose deadline has come. They stay due until they are set again.
    pub(crate) fn due(&self, now: Micros) -> impl Iterator<Item = K> {
        self.by_time.iter().take_while(move |(deadline, _)| *deadline <= now).map(|(_, key)| *key)
    }

    /// Returns the earliest deadline.
    pub(crate) fn next(&self) -> Option<Micros> {
        self.by_time.first().map(|(deadline, _)| *deadline)
    }
}

//! Errors that the status shows for a while after they were last seen.
//!
//! These are about other nodes. A node keeps asking for as long as it needs a peer, and never learns
//! that a peer which it no longer needs was repaired, so such an error has to expire.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_wal::Micros;

use crate::error::Error;

/// How long an error is shown unless it recurs. A node asks again within two seconds.
const SHOWN_FOR: Duration = Duration::from_secs(10);

/// The latest error about each subject, such as an address.
#[derive(Default, Debug)]
pub(super) struct RecentErrors<K>(BTreeMap<K, (Error, Micros)>);

impl<K: Ord> RecentErrors<K> {
    pub(super) fn record(&mut self, subject: K, error: Error, now: Micros) {
        self.0.insert(subject, (error, now));
    }

    pub(super) fn remove(&mut self, subject: &K) -> Option<Error> {
        self.0.remove(subject).map(|(error, _)| error)
    }

    pub(super) fn expire(&mut self, now: Micros) {
        self.0.retain(|_, (_, seen_at)| now.since(*seen_at) < SHOWN_FOR);
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &Error)> {
        self.0.iter().map(|(subject, (error, _))| (subject, error))
    }
}

//! Support for model checking a running log: independent copies, and fingerprints of its state.
//!
//! Two logs with the same fingerprint behave alike from then on, as long as their disks do. The
//! fingerprint leaves out operation ids, times, counters and cached blocks.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use super::Log;

impl Log {
    /// Gives this log an appender of its own, after it was cloned.
    pub fn detach(&mut self) {
        self.appender = Arc::new(self.appender.detached_clone());
    }

    /// Hashes everything that decides the log's behaviour.
    pub fn fingerprint<H: Hasher>(&self, into: &mut H) {
        let Self { end, hash, durable, commit, epoch, is_sealing, .. } = self;
        (end, hash.0, durable, commit, epoch.number, epoch.nonce, is_sealing).hash(into);
        self.sealed_commit().hash(into);
        self.next_epoch.is_some().hash(into);
        self.busy_since.is_some().hash(into);

        for entry in &self.epochs {
            (entry.epoch.number, entry.start).hash(into);
        }

        for write in &self.in_flight {
            (write.end, write.has_zeros, write.is_done).hash(into);
        }

        (self.in_flight.len(), self.waiting.len(), self.poison.is_some()).hash(into);
        self.appender.fingerprint(into);
    }
}

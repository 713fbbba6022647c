//! Admission control: limits the requests that wait for an answer, per connection and in total.
//!
//! Even when the total limit is reached, every connection keeps a few reserved slots. A slot is
//! freed when its permit is dropped.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrigger_net::internals::ConnectionId;
use parking_lot::Mutex;

/// LIMIT: the waiting requests of one connection. A router sends no more than this on one.
pub(super) const MAX_PER_CONNECTION: usize = 2048;
/// LIMIT: the waiting requests of all connections. Beyond it, each gets only its reserved slots.
const MAX_TOTAL: usize = 8192;
/// Slots that every connection gets regardless of the others. A client session never has more writes
/// open than this.
const RESERVED_PER_CONNECTION: usize = 64;

/// Clones share the same limits.
#[derive(Clone, Default)]
pub(super) struct Admission(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    total: usize,
    by_connection: BTreeMap<ConnectionId, usize>,
}

/// Slot of a request that waits, released when this is dropped.
#[must_use = "dropping the permit releases the slot"]
pub(super) struct AdmissionPermit {
    admission: Admission,
    connection: ConnectionId,
}

impl Admission {
    /// Admits one more request of this connection; `None` if a limit is reached.
    pub(super) fn admit(&self, connection: ConnectionId) -> Option<AdmissionPermit> {
        let mut table = self.0.lock();
        let waiting = table.by_connection.get(&connection).copied().unwrap_or(0);
        let has_slot = waiting < RESERVED_PER_CONNECTION || table.total < MAX_TOTAL;
        if waiting >= MAX_PER_CONNECTION || !has_slot {
            return None;
        }

        table.total = table.total.saturating_add(1);
        table.by_connection.insert(connection, waiting.saturating_add(1));
        Some(AdmissionPermit { admission: self.clone(), connection })
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.lock().total
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        let mut table = self.admission.0.lock();
        table.total = table.total.saturating_sub(1);
        match table
            .by_connection
            .get(&self.connection)
            .map_or(0, |waiting| waiting.saturating_sub(1))
        {
            0 => table.by_connection.remove(&self.connection),
            remaining => table.by_connection.insert(self.connection, remaining),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit_many(admission: &Admission, connection: u64, count: usize) -> Vec<AdmissionPermit> {
        (0..count).map_while(|_| admission.admit(ConnectionId(connection))).collect()
    }

    #[test]
    fn every_connection_keeps_its_reserved_slots_when_others_fill_the_limit() {
        let admission = Admission::default();
        let full = MAX_TOTAL / MAX_PER_CONNECTION;
        let mut greedy: Vec<_> =
            (0..full).map(|at| admit_many(&admission, at as u64, MAX_PER_CONNECTION + 1)).collect();
        assert!(greedy.iter().all(|permits| permits.len() == MAX_PER_CONNECTION));
        assert_eq!(admission.count(), MAX_TOTAL);

        let reserved = admit_many(&admission, 77, MAX_PER_CONNECTION);
        assert_eq!(reserved.len(), RESERVED_PER_CONNECTION);

        // When one of them is gone, there is room for as many requests.
        greedy.pop();
        assert_eq!(
            admit_many(&admission, 77, MAX_PER_CONNECTION).len(),
            MAX_PER_CONNECTION - RESERVED_PER_CONNECTION
        );

        drop((greedy, reserved));
        assert_eq!(admission.count(), 0);
        assert!(admission.0.lock().by_connection.is_empty());
    }
}

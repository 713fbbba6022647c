//! The record of which replicas have another state than their primary.
//!
//! It is kept among the settings, under names that no administrator can set. A standby of 0.2
//! applies such a change like any other, whereas it would fail at a new kind of record. The agents'
//! backups have the settings too, so the record outlives a forced recovery.
//!
//! For the same reason the catalog does not refuse the promotion of such a replica: all releases
//! must decide a record alike. The coordinator proposes none.

use std::collections::BTreeMap;

use outrigger_wal::{InstanceId, Lsn};

use super::Change;

/// Stands for "no mismatch", because a setting cannot be removed. No state is compared at LSN 0.
const NONE: u64 = 0;

/// Returns the LSN at which the state of a replica was found to differ, if that is recorded.
pub(crate) fn recorded(settings: &BTreeMap<String, u64>, instance: InstanceId) -> Option<Lsn> {
    settings.get(&key(instance)).filter(|at| **at != NONE).map(|at| Lsn(*at))
}

/// Returns the change that sets [`recorded`].
pub(crate) fn record(instance: InstanceId, at: Option<Lsn>) -> Change {
    Change::Set { key: key(instance), value: at.map_or(NONE, |at| at.0) }
}

/// Stored in catalogs, so this is a format.
fn key(instance: InstanceId) -> String {
    format!("state_mismatch.{:032x}", instance.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_name_and_value_stay_the_same() {
        let key = "state_mismatch.000000000000000000000000000000ab".to_owned();
        let instance = InstanceId(0xAB);
        assert_eq!(record(instance, Some(Lsn(7))), Change::Set { key: key.clone(), value: 7 });
        assert_eq!(record(instance, None), Change::Set { key: key.clone(), value: 0 });

        assert_eq!(recorded(&[(key.clone(), 7)].into(), instance), Some(Lsn(7)));
        assert_eq!(recorded(&[(key, 0)].into(), instance), None);
    }
}

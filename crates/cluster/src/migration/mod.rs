//! Reads the catalog, an agent's state and a restore's job as early 0.1 stored them.
//!
//! Early 0.1 (commit ae661369) used the same version numbers as 0.1, with other names and shapes:
//! lists of pairs where there are now maps and structs, and zero or an empty string where there is
//! now `None`. A value is converted in memory whenever it is read, and is stored in the current
//! shape the next time it changes. So this migration writes nothing, and cannot be interrupted.
//!
//! The two shapes cannot be confused. A value is converted only if the current decoder refuses it,
//! and only if every converted field has exactly its early shape. The few zeros that the current
//! decoder accepts are values that no later release writes.

mod shapes;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use ciborium::Value;
use outrigger_wal::Lsn;

use crate::agent::AgentState;
use crate::archive::restore::{HostJob, Task};
use crate::catalog::tables::Dbid;
use crate::catalog::{CatalogBackup, CatalogState, Change, Record};
use crate::stored::Stored;

/// The dbid of an event that concerned the whole cluster. No instance has it.
const WHOLE_CLUSTER: Dbid = Dbid(0);

impl Stored for Record {
    fn reshape(value: &mut Value) -> Option<()> {
        shapes::record(value)
    }

    fn clear_zeros(&mut self) {
        match &mut self.change {
            // The first map has version 1, and encoded settings are never empty.
            Change::SetPartitionMap { expected, .. } => {
                expected.take_if(|version| *version == 0);
            }
            Change::SetArchiveSettings { expected, .. } => clear_if_empty(expected),
            Change::Note { dbid, .. } => {
                dbid.take_if(|dbid| *dbid == WHOLE_CLUSTER);
            }
            _ => {}
        }
    }
}

/// A checkpoint of the catalog.
impl Stored for (CatalogState, Lsn) {
    fn reshape(value: &mut Value) -> Option<()> {
        shapes::catalog(value.as_array_mut()?.first_mut()?)
    }

    fn clear_zeros(&mut self) {
        clear_catalog_zeros(&mut self.0);
    }
}

impl Stored for CatalogBackup {
    fn reshape(value: &mut Value) -> Option<()> {
        shapes::catalog_backup(value)
    }

    fn clear_zeros(&mut self) {
        clear_catalog_zeros(&mut self.rows);
    }
}

impl Stored for AgentState {
    fn reshape(value: &mut Value) -> Option<()> {
        shapes::agent_state(value)
    }
}

impl Stored for HostJob {
    fn reshape(value: &mut Value) -> Option<()> {
        shapes::restore_job(value)
    }
}

impl Stored for Task {
    fn reshape(value: &mut Value) -> Option<()> {
        shapes::restore_task(value)
    }
}

// The small files that have always had the same shape.
impl Stored for crate::archive::instance::Saved {}
impl Stored for crate::daemon::agent::machine::Record {}
impl Stored for std::collections::BTreeSet<String> {}
impl Stored for outrigger_wal::ClusterId {}

fn clear_catalog_zeros(catalog: &mut CatalogState) {
    clear_if_empty(&mut catalog.archive_settings);
    for row in &mut catalog.history {
        row.dbid.take_if(|dbid| *dbid == WHOLE_CLUSTER);
    }
}

fn clear_if_empty(bytes: &mut Option<Bytes>) {
    bytes.take_if(|bytes| bytes.is_empty());
}

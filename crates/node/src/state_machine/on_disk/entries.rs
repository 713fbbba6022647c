//! The entries that a node keeps in an embedder's database, besides those of its [`History`].
//!
//! | key | value, big-endian |
//! |---|---|
//! | 0 | the mark: a text, the version of all entries, the applied LSN, and the `STATE_VERSION` |
//! | 0, 7 | the schema version, and up to which version the local migrations are done |
//! | 0, 8 | the applied LSN at which `open` has last raised the `STATE_VERSION` |

use std::path::Path;

use outrigger_replica::StoreError;
use outrigger_wal::Lsn;

use super::{NodeEntries, OnDiskStateMachine};
use crate::state_machine::history::History;

/// The key of the mark.
pub(in crate::state_machine) const MARK: &[u8] = &[0];
pub(in crate::state_machine) const SCHEMA: &[u8] = &[0, 7];
pub(in crate::state_machine) const CONVERSION: &[u8] = &[0, 8];
/// The value of the mark, followed by [`VERSION`] and the fields of a [`Mark`].
const APPLIED_PREFIX: &[u8] = b"outrigger: applied ";
/// The version of all entries of the node.
const VERSION: u8 = 2;

pub(in crate::state_machine) struct Mark {
    pub(in crate::state_machine) applied: Lsn,
    pub(super) state_version: u32,
}

impl Mark {
    fn decode(fields: &[u8]) -> Option<Self> {
        let (applied, state_version) = fields.split_first_chunk()?;
        Some(Self {
            applied: Lsn(u64::from_be_bytes(*applied)),
            state_version: u32::from_be_bytes(state_version.try_into().ok()?),
        })
    }
}

pub(in crate::state_machine) fn applied_mark(at: Lsn, state_version: u32) -> Vec<u8> {
    [APPLIED_PREFIX, &[VERSION], &at.0.to_be_bytes(), &state_version.to_be_bytes()].concat()
}

pub(super) fn commit_with_mark<'a, M: OnDiskStateMachine>(
    machine: &'a M,
    mut transaction: M::Transaction<'a>,
    at: Lsn,
) -> Result<(), StoreError> {
    M::set_node_entry(&mut transaction, MARK, Some(&applied_mark(at, M::STATE_VERSION)))?;
    machine.commit(transaction)
}

/// Returns the mark if there is one, and refuses a state whose version is above `supported`.
pub(in crate::state_machine) fn mark_of(
    entries: &NodeEntries,
    dir: &Path,
    supported: u32,
) -> Result<Option<Mark>, StoreError> {
    match entries.get(MARK).and_then(|mark| mark.strip_prefix(APPLIED_PREFIX)) {
        Some([VERSION, fields @ ..]) => match Mark::decode(fields) {
            Some(mark) if mark.state_version > supported => Err(StoreError::NewerState {
                path: dir.to_owned(),
                found: mark.state_version,
                supported,
            }),
            mark => Ok(mark),
        },
        Some(&[found, ..]) => Err(StoreError::other_version(dir, found, VERSION)),
        _ => Ok(None),
    }
}

pub(in crate::state_machine) fn history_of(entries: &NodeEntries) -> Result<History, StoreError> {
    let mut history = History::default();
    for (key, value) in entries {
        if ![MARK, SCHEMA, CONVERSION].contains(&key.as_slice()) {
            history.import(key, value)?;
        }
    }
    Ok(history)
}

/// Which migrations a database has had.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(in crate::state_machine) struct Schema {
    /// The number of migrations that the log has reached.
    pub(in crate::state_machine) version: u32,
    /// The number of those that are done here. The next one, if there is any, is a local one.
    pub(in crate::state_machine) done: u32,
}

impl Schema {
    pub(in crate::state_machine) fn of(entries: &NodeEntries) -> Result<Self, StoreError> {
        let Some([a, b, c, d, done @ ..]) = fixed::<8>(entries, SCHEMA)? else {
            return Ok(Self::default());
        };
        let version = u32::from_be_bytes([a, b, c, d]);
        Ok(Self { version, done: u32::from_be_bytes(done).min(version) })
    }

    pub(in crate::state_machine) fn encode(self) -> Vec<u8> {
        [self.version.to_be_bytes(), self.done.to_be_bytes()].concat()
    }
}

pub(in crate::state_machine) fn conversion_of(
    entries: &NodeEntries,
) -> Result<Option<Lsn>, StoreError> {
    Ok(fixed(entries, CONVERSION)?.map(|at| Lsn(u64::from_be_bytes(at))))
}

fn fixed<const N: usize>(entries: &NodeEntries, key: &[u8]) -> Result<Option<[u8; N]>, StoreError> {
    let value = entries.get(key).map(|value| value.as_slice().try_into());
    value.transpose().map_err(|_| StoreError::UnknownFormat {
        place: "the database".to_owned(),
        what: format!("the node's entry {key:?} does not have {N} bytes"),
    })
}

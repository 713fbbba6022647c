//! The client sessions of a key-value store, and the marks of a follower beside them.
//!
//! A status is never wrong: a write that was once reported as applied is never reported as refused,
//! nor the other way round. At worst the outcome is no longer known.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_node::internals::{Known, SessionLimits, Sessions, WriteName};
use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};

use super::{ClientId, Pair, SESSION_PREFIX};

/// Start of the exported key of a mark. It sorts before the pairs of the sessions.
const MARK_PREFIX: [u8; 2] = [SESSION_PREFIX, 0];

/// Status of a named write, as far as this replica has applied the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteStatus {
    /// The write has not been in the log, but may still arrive. A settlement decides it.
    Unknown,
    /// The write took effect.
    Applied {
        /// End of the write's record.
        end: Lsn,
    },
    /// The write has no effect, even if it arrives later.
    Refused {
        /// End of the record that decided this.
        end: Lsn,
    },
    /// The write is older than what the table remembers, so its status cannot be determined.
    TooOld,
    /// The client's session has ended. The write may have taken effect before that, but not after.
    SessionEnded {
        /// Start of the record that displaced the session.
        at: Lsn,
    },
}

/// Whether a write has taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteOutcome {
    Applied,
    Refused,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Decision {
    end: u64,
    is_applied: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ClientSessions {
    limits: SessionLimits,
    sessions: Sessions<Decision>,
    /// The highest number that each reserved id has settled, which also settles all lower numbers.
    /// Marks are kept apart from the sessions, because if a mark evicted a session, a follower
    /// would treat a repeated write differently from its source.
    marks: BTreeMap<ClientId, u64>,
}

impl ClientSessions {
    pub(crate) fn new(limits: SessionLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    pub(crate) fn status(&self, client: ClientId, sequence: u64) -> WriteStatus {
        if client == ClientId::NONE || client.is_reserved() {
            let is_settled = self.mark(client) >= Some(sequence);
            return if is_settled {
                WriteStatus::Refused { end: Lsn::ZERO }
            } else {
                WriteStatus::Unknown
            };
        }

        let name = WriteName { session: client.0, sequence };
        match self.sessions.find(name) {
            // The sessions may have forgotten this write after it was applied. `Unknown` would let
            // a settlement record it as refused.
            Known::New if self.sessions.may_be_forgotten(name) => WriteStatus::TooOld,
            Known::New => WriteStatus::Unknown,
            Known::Decided(&Decision { end, is_applied: true }) => {
                WriteStatus::Applied { end: Lsn(end) }
            }
            Known::Decided(&Decision { end, .. }) => WriteStatus::Refused { end: Lsn(end) },
            Known::Forgotten => WriteStatus::TooOld,
            Known::SessionEnded { at } => WriteStatus::SessionEnded { at },
        }
    }

    /// Returns whether a write with this id and sequence number would take effect if it were next
    /// in the log.
    pub(super) fn is_new(&self, client: ClientId, sequence: u64) -> bool {
        matches!(self.sessions.find(WriteName { session: client.0, sequence }), Known::New)
    }

    /// Records whether the write in the record from `at` to `end` took effect.
    pub(super) fn record(
        &mut self,
        client: ClientId,
        sequence: u64,
        at: Lsn,
        end: Lsn,
        outcome: WriteOutcome,
    ) {
        if client.is_reserved() {
            let mark = self.marks.entry(client).or_default();
            *mark = sequence.max(*mark);
        } else {
            let name = WriteName { session: client.0, sequence };
            let is_applied = outcome == WriteOutcome::Applied;
            self.sessions.insert(name, at, Decision { end: end.0, is_applied }, self.limits);
        }
    }

    pub(crate) fn mark(&self, client: ClientId) -> Option<u64> {
        self.marks.get(&client).copied()
    }

    fn mark_pairs(&self) -> impl Iterator<Item = Pair> {
        self.marks.iter().map(|(client, value)| {
            let key = [&MARK_PREFIX[..], &client.0.to_be_bytes()].concat();
            (key.into(), Bytes::copy_from_slice(&value.to_be_bytes()))
        })
    }

    /// Returns the exported pairs, in key order.
    pub(crate) fn export(&self) -> impl Iterator<Item = Pair> {
        self.mark_pairs().chain(self.sessions.export(SESSION_PREFIX))
    }

    /// Returns the pairs that changed since the last call, and the marks. Pairs without a value are
    /// gone.
    pub(crate) fn drain_changed(&mut self) -> BTreeMap<Bytes, Option<Bytes>> {
        let mut changes = self.sessions.drain_changed(SESSION_PREFIX);
        changes.extend(self.mark_pairs().map(|(key, value)| (key, Some(value))));
        changes
    }

    /// Adds a pair that the store has. Pairs must come in key order.
    pub(crate) fn import(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let client = key.strip_prefix(&MARK_PREFIX).and_then(|client| client.try_into().ok());
        let (Some(client), Ok(value)) = (client, value.try_into()) else {
            return self.sessions.import(key, value);
        };
        self.marks.insert(ClientId(u128::from_be_bytes(client)), u64::from_be_bytes(value));
        Ok(())
    }
}

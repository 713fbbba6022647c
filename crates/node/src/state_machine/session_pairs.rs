//! The table of named writes as pairs in the state of an embedder. Each write changes a few of
//! them.
//!
//! | key | value |
//! |---|---|
//! | 0, 1, session | start of the last record, and the oldest known sequence number |
//! | 0, 2, session, sequence number | encoded reply |
//! | 0, 3, start of a record | id of the session that ended there |
//!
//! Numbers are big-endian.

use std::collections::VecDeque;

use bytes::Bytes;
use outrigger_replica::store::{Pair, StoreError};

use super::entry::WriteName;
use super::sessions::{Forgotten, Sessions};

const SESSION: u8 = 1;
const REPLY: u8 = 2;
const ENDED: u8 = 3;

/// Changed pairs. Without a value, the pair is removed.
pub(super) type Changes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The table, and the records at which its ended sessions have ended.
#[derive(Default)]
pub(super) struct StoredSessions {
    pub(super) table: Sessions,
    ended_at: VecDeque<u64>,
}

impl StoredSessions {
    /// Reads the table from its pairs, in key order.
    pub(super) fn load(
        pairs: impl Iterator<Item = Result<Pair, StoreError>>,
    ) -> Result<Self, StoreError> {
        let mut loaded = Self::default();
        for pair in pairs {
            let (key, value) = pair?;
            loaded.add(&key, &value).ok_or_else(|| StoreError::Corrupt {
                place: "the table of named writes".to_owned(),
                what: format!("the pair {key:?} cannot be read"),
            })?;
        }
        Ok(loaded)
    }

    fn add(&mut self, key: &[u8], value: &Bytes) -> Option<()> {
        let number = |bytes: &[u8]| Some(u64::from_be_bytes(bytes.try_into().ok()?));
        let (kind, key) = key.get(1..)?.split_first()?;
        match *kind {
            SESSION => {
                let session = self.table.open.entry(u128::from_be_bytes(key.try_into().ok()?));
                let session = session.or_default();
                session.last_used = number(value.get(..8)?)?;
                session.oldest_known = number(value.get(8..)?)?;
            }
            REPLY => {
                let (session, sequence) = key.split_at_checked(16)?;
                let session =
                    self.table.open.get_mut(&u128::from_be_bytes(session.try_into().ok()?));
                session?.replies.insert(number(sequence)?, value.to_vec());
            }
            ENDED => {
                self.ended_at.push_back(number(key)?);
                self.table.ended.push(u128::from_be_bytes(value[..].try_into().ok()?));
            }
            _ => return None,
        }
        Some(())
    }

    /// Remembers the reply of a write, and adds the changed pairs to `changes`.
    pub(super) fn insert(
        &mut self,
        name: WriteName,
        at: outrigger_wal::Lsn,
        reply: Vec<u8>,
        changes: &mut Changes,
    ) {
        let WriteName { session, sequence } = name;
        changes.push((reply_key(session, sequence), Some(reply.clone())));
        let Forgotten { replies, session: ended, oldest_ended } =
            self.table.insert(name, at, reply);
        changes.extend(replies.into_iter().map(|(of, number)| (reply_key(of, number), None)));
        if let Some(ended) = ended {
            changes.push((session_key(ended), None));
            self.ended_at.push_back(at.0);
            changes.push((ended_key(at.0), Some(ended.to_be_bytes().to_vec())));
        }
        if oldest_ended && let Some(oldest) = self.ended_at.pop_front() {
            changes.push((ended_key(oldest), None));
        }
        if let Some(header) = self.table.open.get(&session) {
            let value = [header.last_used.to_be_bytes(), header.oldest_known.to_be_bytes()];
            changes.push((session_key(session), Some(value.concat())));
        }
    }
}

fn session_key(session: u128) -> Vec<u8> {
    [&[0, SESSION][..], &session.to_be_bytes()].concat()
}

fn reply_key(session: u128, sequence: u64) -> Vec<u8> {
    [&[0, REPLY][..], &session.to_be_bytes(), &sequence.to_be_bytes()].concat()
}

fn ended_key(at: u64) -> Vec<u8> {
    [&[0, ENDED][..], &at.to_be_bytes()].concat()
}

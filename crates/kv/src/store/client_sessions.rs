//! Client sessions: the table that makes named writes exactly-once. It remembers the status of the
//! latest writes of the latest clients.
//!
//! Guarantees:
//! - The size is bounded by the number of clients times writes.
//! - The same log gives the same table on every replica.
//! - A status is never wrong; at worst it is [`WriteStatus::TooOld`]. A write that was once
//!   reported as applied is never reported as refused, nor the other way round.
//!
//! A full table evicts the client that has been inactive for longest. A later write of a client
//! without a session counts as new. It can no longer be settled as refused, because it may be a
//! forgotten write that was applied. Once the client has a session again, the same holds for writes
//! below the first one in it.
//!
//! [`super::decide()`] decides which writes of a batch take effect.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use outrigger_replica::store::StoreError;
use outrigger_wal::Lsn;

use super::SESSION_PREFIX;
use super::codec::ClientId;

const VERSION: u8 = 1;
const APPLIED: u8 = 1;
const REFUSED: u8 = 2;
const ENTRY_BYTES: usize = 8 + 8 + 1;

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
}

/// Size limits of the client sessions. They are part of the state, so all replicas of a shard must
/// have the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionLimits {
    /// Number of writes remembered for each client, at least 1. A client with no more writes in
    /// flight always gets a definite status. Default 64.
    pub writes_per_client: usize,
    /// Number of clients remembered, at least 1. The client that has been inactive for longest is
    /// evicted first. Default 4096.
    pub clients: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { writes_per_client: 64, clients: 4096 }
    }
}

/// An error of decoding an exported session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// A newer release wrote the session.
    #[error(
        "client session version {found} is newer than this release supports ({VERSION}); \
         upgrade this replica"
    )]
    NewerFormat {
        /// Version of the session.
        found: u8,
    },
    /// Lengths, order or tags are invalid.
    #[error("the client session is malformed")]
    Malformed,
}

impl From<SessionError> for StoreError {
    fn from(error: SessionError) -> Self {
        Self::other(format_args!("cannot read a client session: {error}"))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    sequence: u64,
    end: Lsn,
    applied: bool,
}

impl Entry {
    const fn status(self) -> WriteStatus {
        if self.applied {
            WriteStatus::Applied { end: self.end }
        } else {
            WriteStatus::Refused { end: self.end }
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct ClientSession {
    /// Writes with lower numbers were dropped or may have been, also together with an evicted
    /// session.
    oldest_known: u64,
    /// LSN of the record that last used the session.
    last_used: Lsn,
    /// Sorted by sequence number.
    entries: Vec<Entry>,
}

impl ClientSession {
    fn status(&self, sequence: u64) -> WriteStatus {
        match self.entries.binary_search_by_key(&sequence, |entry| entry.sequence) {
            Ok(at) => self.entries.get(at).map_or(WriteStatus::Unknown, |entry| entry.status()),
            Err(_) if sequence < self.oldest_known => WriteStatus::TooOld,
            Err(_) => WriteStatus::Unknown,
        }
    }

    /// Implements [`ClientSessions::is_new`] for a client that has this session. `limit` is the
    /// number of writes that it remembers.
    fn is_new(&self, sequence: u64, limit: usize) -> bool {
        match self.status(sequence) {
            WriteStatus::Unknown => true,
            // A session that is not full has dropped nothing: its lower bound is the write that it
            // began with. An older write may have been overtaken by that one.
            WriteStatus::TooOld => self.entries.len() < limit.max(1),
            WriteStatus::Applied { .. } | WriteStatus::Refused { .. } => false,
        }
    }

    fn insert(&mut self, entry: Entry, limit: usize) {
        match self.entries.binary_search_by_key(&entry.sequence, |found| found.sequence) {
            Ok(at) => {
                if let Some(found) = self.entries.get_mut(at) {
                    *found = entry;
                }
            }
            Err(at) => self.entries.insert(at, entry),
        }
        let excess = self.entries.len().saturating_sub(limit.max(1));
        if let Some(last) = self.entries.drain(..excess).next_back() {
            self.oldest_known = self.oldest_known.max(last.sequence.saturating_add(1));
        }
    }

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(17 + self.entries.len() * ENTRY_BYTES);
        out.put_u8(VERSION);
        out.put_u64_le(self.oldest_known);
        out.put_u64_le(self.last_used.0);
        for entry in &self.entries {
            out.put_u64_le(entry.sequence);
            out.put_u64_le(entry.end.0);
            out.put_u8(if entry.applied { APPLIED } else { REFUSED });
        }
        out.freeze()
    }

    fn decode(mut from: &[u8]) -> Result<Self, SessionError> {
        let bad = |_| SessionError::Malformed;
        check_version(from.try_get_u8().map_err(bad)?)?;
        let floor = from.try_get_u64_le().map_err(bad)?;
        let used = Lsn(from.try_get_u64_le().map_err(bad)?);
        let mut entries: Vec<Entry> = Vec::with_capacity(from.len() / ENTRY_BYTES);
        while !from.is_empty() {
            let entry = Entry {
                sequence: from.try_get_u64_le().map_err(bad)?,
                end: Lsn(from.try_get_u64_le().map_err(bad)?),
                applied: match from.try_get_u8().map_err(bad)? {
                    APPLIED => true,
                    REFUSED => false,
                    _ => return Err(SessionError::Malformed),
                },
            };
            if entries.last().is_some_and(|last| last.sequence >= entry.sequence) {
                return Err(SessionError::Malformed);
            }
            entries.push(entry);
        }
        Ok(Self { oldest_known: floor, last_used: used, entries })
    }
}

const fn check_version(found: u8) -> Result<(), SessionError> {
    match found {
        VERSION => Ok(()),
        found if found > VERSION => Err(SessionError::NewerFormat { found }),
        _ => Err(SessionError::Malformed),
    }
}

/// The sessions of all clients.
#[derive(Clone, Debug, Default)]
pub struct ClientSessions {
    limits: SessionLimits,
    sessions: BTreeMap<ClientId, ClientSession>,
    /// Number of clients that were evicted.
    evicted: u64,
    /// Clients whose exported pair changed since the last call of
    /// [`ClientSessions::drain_changed`]. `None` stands for the number of evicted clients.
    changed: BTreeSet<Option<ClientId>>,
}

impl ClientSessions {
    /// Creates an empty table.
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Returns the status of a write. It is [`WriteStatus::Unknown`] for [`ClientId::NONE`].
    #[must_use]
    pub fn status(&self, client: ClientId, sequence: u64) -> WriteStatus {
        match self.sessions.get(&client) {
            Some(session) => session.status(sequence),
            None if self.evicted > 0 && client != ClientId::NONE && !client.is_reserved() => {
                WriteStatus::TooOld
            }
            None => WriteStatus::Unknown,
        }
    }

    /// Returns whether a write of this name takes effect if it comes next in the log.
    ///
    /// A client without a session counts as new, even if clients were evicted. So do writes below
    /// the first one of its new session, as long as that session has dropped none.
    #[must_use]
    pub fn is_new(&self, client: ClientId, sequence: u64) -> bool {
        let limit = self.limits.writes_per_client;
        self.sessions.get(&client).is_none_or(|session| session.is_new(sequence, limit))
    }

    /// Records the status of a write, for the first time or again. `at` is the start of the record.
    pub(super) fn record(
        &mut self,
        client: ClientId,
        sequence: u64,
        at: Lsn,
        end: Lsn,
        applied: bool,
    ) {
        let limit = self.limits.writes_per_client;
        let entry = Entry { sequence, end, applied };
        self.session_mut(client, sequence, at).insert(entry, limit);
    }

    /// Marks the client as active, so that it is not evicted next.
    pub(super) fn touch(&mut self, client: ClientId, at: Lsn) {
        // A client that this batch has evicted stays evicted: an empty session would know none of
        // its writes.
        if let Some(session) = self.sessions.get_mut(&client) {
            session.last_used = at;
            self.changed.insert(Some(client));
        }
    }

    /// Returns the session of a client. A new session begins with the write `first`.
    fn session_mut(&mut self, client: ClientId, first: u64, at: Lsn) -> &mut ClientSession {
        // The client may have been evicted earlier, so nothing is known of its older writes.
        let floor = if self.evicted > 0 { first } else { 0 };
        if !self.sessions.contains_key(&client) && !client.is_reserved() && self.is_full() {
            let clients = self.sessions.iter().filter(|(id, _)| !id.is_reserved());
            let oldest = clients.min_by_key(|(id, session)| (session.last_used, **id));
            if let Some(oldest) = oldest.map(|(id, _)| *id) {
                self.sessions.remove(&oldest);
                self.evicted = self.evicted.saturating_add(1);
                self.changed.insert(Some(oldest));
                self.changed.insert(None);
            }
        }
        self.changed.insert(Some(client));
        let begun = || ClientSession { oldest_known: floor, ..ClientSession::default() };
        let session = self.sessions.entry(client).or_insert_with(begun);
        session.last_used = at;
        session
    }

    fn is_full(&self) -> bool {
        let reserved = self.sessions.range(ClientId::RESERVED).count();
        self.sessions.len().saturating_sub(reserved) >= self.limits.clients.max(1)
    }

    /// Returns the highest sequence number in the session of a client.
    pub(super) fn last_sequence(&self, client: ClientId) -> Option<u64> {
        Some(self.sessions.get(&client)?.entries.last()?.sequence)
    }

    /// Returns the exported pairs, in key order.
    #[must_use]
    pub fn export(&self) -> Vec<(Bytes, Bytes)> {
        let count = self.export_pair(None).1.map(|value| (export_key(None), value));
        let windows = self
            .sessions
            .iter()
            .map(|(client, session)| (export_key(Some(*client)), session.encode()));
        count.into_iter().chain(windows).collect()
    }

    /// Returns the exported pairs that changed since the last call. The value is `None` if the pair
    /// is gone.
    pub fn drain_changed(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|client| self.export_pair(client)).collect()
    }

    fn export_pair(&self, client: Option<ClientId>) -> (Bytes, Option<Bytes>) {
        let value = match client {
            Some(client) => self.sessions.get(&client).map(ClientSession::encode),
            None if self.evicted == 0 => None,
            None => {
                let mut out = BytesMut::with_capacity(9);
                out.put_u8(VERSION);
                out.put_u64_le(self.evicted);
                Some(out.freeze())
            }
        };
        (export_key(client), value)
    }

    /// Imports one exported pair.
    ///
    /// # Errors
    /// Fails if the pair is malformed, or of a newer release.
    pub fn import(&mut self, key: &[u8], mut value: &[u8]) -> Result<(), SessionError> {
        let Some((&SESSION_PREFIX, client)) = key.split_first() else {
            return Err(SessionError::Malformed);
        };
        if client.is_empty() {
            check_version(value.try_get_u8().map_err(|_| SessionError::Malformed)?)?;
            let Ok(count) = <[u8; 8]>::try_from(value) else {
                return Err(SessionError::Malformed);
            };
            self.evicted = u64::from_le_bytes(count);
            self.changed.insert(None);
            return Ok(());
        }
        let Ok(client) = <[u8; 16]>::try_from(client) else {
            return Err(SessionError::Malformed);
        };
        let client = ClientId(u128::from_be_bytes(client));
        self.sessions.insert(client, ClientSession::decode(value)?);
        self.changed.insert(Some(client));
        Ok(())
    }
}

fn export_key(client: Option<ClientId>) -> Bytes {
    let mut key = BytesMut::with_capacity(17);
    key.put_u8(SESSION_PREFIX);
    if let Some(client) = client {
        key.put_u128(client.0);
    }
    key.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: ClientId = ClientId(1);

    fn small() -> ClientSessions {
        ClientSessions::new(SessionLimits { writes_per_client: 2, clients: 2 })
    }

    fn note(
        sessions: &mut ClientSessions,
        client: ClientId,
        sequence: u64,
        at: u64,
        applied: bool,
    ) {
        sessions.record(client, sequence, Lsn(at), Lsn(at + 1), applied);
    }

    /// Applies a record that settles the write.
    fn settle(sessions: &mut ClientSessions, client: ClientId, sequence: u64, at: u64) {
        use super::super::{BucketOwnership, Op, Write, decide};
        use outrigger_wal::format::{Record, RecordFlag};
        let body = Write { client, sequence, op: Op::Settle }.encode().unwrap();
        let record = Record { lsn: Lsn(at), end: Lsn(at + 1), flag: RecordFlag::Record, body };
        decide(sessions, &BucketOwnership::default(), &[record], &mut Vec::new()).unwrap();
    }

    #[test]
    fn the_latest_writes_are_remembered_and_older_ones_are_in_doubt() {
        let mut sessions = small();
        for sequence in 1..=3 {
            note(&mut sessions, CLIENT, sequence, sequence * 10, sequence != 2);
        }
        assert_eq!(sessions.status(CLIENT, 1), WriteStatus::TooOld);
        assert_eq!(sessions.status(CLIENT, 0), WriteStatus::TooOld);
        assert_eq!(sessions.status(CLIENT, 2), WriteStatus::Refused { end: Lsn(21) });
        assert_eq!(sessions.status(CLIENT, 3), WriteStatus::Applied { end: Lsn(31) });
        assert_eq!(sessions.status(CLIENT, 4), WriteStatus::Unknown);
        assert!(!sessions.is_new(CLIENT, 1), "a forgotten write never takes effect again");
    }

    #[test]
    fn a_write_that_arrives_out_of_order_is_still_unknown() {
        let mut sessions = small();
        note(&mut sessions, CLIENT, 9, 10, true);
        assert_eq!(sessions.status(CLIENT, 8), WriteStatus::Unknown);
        note(&mut sessions, CLIENT, 8, 20, true);
        assert_eq!(sessions.status(CLIENT, 8), WriteStatus::Applied { end: Lsn(21) });
    }

    #[test]
    fn the_least_recently_used_client_is_evicted_and_reported_too_old() {
        let mut sessions = small();
        note(&mut sessions, ClientId(1), 1, 10, true);
        note(&mut sessions, ClientId(2), 1, 20, true);
        sessions.touch(ClientId(1), Lsn(30));
        note(&mut sessions, ClientId(3), 1, 40, true);
        assert_eq!(sessions.status(ClientId(1), 1), WriteStatus::Applied { end: Lsn(11) });
        assert_eq!(sessions.status(ClientId(2), 1), WriteStatus::TooOld);
        assert_eq!(sessions.status(ClientId(4), 1), WriteStatus::TooOld);
        assert_eq!(sessions.status(ClientId::NONE, 1), WriteStatus::Unknown);
    }

    #[test]
    fn applied_writes_of_evicted_clients_are_never_reported_unknown_or_refused() {
        let mut sessions = small();
        note(&mut sessions, CLIENT, 5, 10, true);
        // Other clients cause its eviction, and it returns.
        note(&mut sessions, ClientId(2), 1, 20, true);
        note(&mut sessions, ClientId(3), 1, 30, true);
        note(&mut sessions, CLIENT, 7, 40, true);
        // The exported pairs contain what the table remembers of that.
        let mut replica = small();
        for (key, value) in sessions.export() {
            replica.import(&key, &value).unwrap();
        }
        for mut sessions in [sessions, replica] {
            assert_eq!(sessions.status(CLIENT, 5), WriteStatus::TooOld);
            settle(&mut sessions, CLIENT, 5, 50);
            assert_eq!(
                sessions.status(CLIENT, 5),
                WriteStatus::TooOld,
                "it may have been applied, so \
                it must not be refused"
            );
            // A write that the first one of the session has overtaken takes effect and is
            // remembered.
            assert!(sessions.is_new(CLIENT, 6));
            note(&mut sessions, CLIENT, 6, 60, true);
            assert_eq!(sessions.status(CLIENT, 6), WriteStatus::Applied { end: Lsn(61) });
            // Now the session is full, and may have dropped older writes.
            assert!(!sessions.is_new(CLIENT, 5));
            // Nothing behind the first write was forgotten.
            settle(&mut sessions, CLIENT, 8, 70);
            assert_eq!(sessions.status(CLIENT, 8), WriteStatus::Refused { end: Lsn(71) });
        }
    }

    #[test]
    fn exported_sessions_are_imported_and_only_changes_are_drained() {
        let mut sessions = small();
        for client in 1..=3 {
            for sequence in 1..=3 {
                note(&mut sessions, ClientId(client), sequence, sequence * 10, sequence % 2 == 0);
            }
        }
        let pairs = sessions.export();
        assert!(pairs.is_sorted());
        let mut replica = small();
        for (key, value) in &pairs {
            replica.import(key, value).unwrap();
        }
        assert_eq!(replica.export(), pairs);
        assert_eq!(
            sessions.drain_changed().len(),
            4,
            "three clients and the number of evicted \
                                                       ones"
        );
        note(&mut sessions, ClientId(3), 4, 100, true);
        let changed = sessions.drain_changed();
        assert_eq!(changed.len(), 1);
        assert!(
            pairs
                .iter()
                .all(|pair| (&pair.0, Some(&pair.1)) != (&changed[0].0, changed[0].1.as_ref()))
        );
        assert!(sessions.drain_changed().is_empty());
    }

    #[test]
    fn malformed_sessions_are_refused() {
        let mut sessions = small();
        note(&mut sessions, CLIENT, 1, 10, true);
        note(&mut sessions, CLIENT, 2, 20, true);
        let (key, value) = sessions.export().remove(0);
        let mut replica = small();
        for len in 0..value.len() {
            let whole = len >= 17 && (len - 17) % ENTRY_BYTES == 0;
            assert_eq!(replica.import(&key, &value[..len]).is_ok(), whole, "{len} bytes");
        }
        assert_eq!(replica.import(&key[..5], &value), Err(SessionError::Malformed));
        assert_eq!(replica.import(b"", &value), Err(SessionError::Malformed));
        let mut newer = value.to_vec();
        newer[0] = 2;
        assert_eq!(replica.import(&key, &newer), Err(SessionError::NewerFormat { found: 2 }));
        let mut swapped = value[..17].to_vec();
        swapped.extend_from_slice(&value[17 + ENTRY_BYTES..]);
        swapped.extend_from_slice(&value[17..17 + ENTRY_BYTES]);
        assert_eq!(replica.import(&key, &swapped), Err(SessionError::Malformed));
    }
}

//! Client sessions: the table that deduplicates retried writes by session id and sequence number
//! (section 6.3 of Ongaro's dissertation on Raft).
//!
//! The table is part of the replicated state, so it is the same on every replica. It keeps the
//! results of the latest writes of the most recently active sessions. For an evicted session it
//! records only that the session has ended, so that a late retry is rejected instead of applied
//! twice. That record is dropped in the end too, but an id that a node has [issued](issue) contains
//! an LSN, by which the table still recognises a session that it may have forgotten.
//!
//! A store either serializes the whole table, or keeps it as key-value pairs so that a write
//! changes only a few entries. Each key starts with a prefix byte that the store chooses, and
//! numbers are big-endian:
//!
//! | rest of the key | value |
//! |---|---|
//! | 1, session | start of its last record, and the oldest known sequence number |
//! | 2, session, sequence number | the result of the write in postcard, and its digest if it has one |
//! | 3, start of a record | id of the session that ended there |

mod by_sequence;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use ciborium::tag::Captured;
use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::by_sequence::BySequence;

/// Number of ended sessions that are remembered. An older id counts as new, unless it was issued.
const MAX_ENDED: usize = 1 << 18;

/// From its highest bit, an issued id has this mark in 44 bits, the LSN of its issue in MiB in 36,
/// and a number in 48. The mark is long enough that no id which a program draws will have it.
const ISSUED_MARK: u128 = 0xE55_107D_1D5A;
const MARK_SHIFT: u32 = 84;
const LSN_SHIFT: u32 = 48;
const LSN_UNIT_SHIFT: u32 = 20;

/// Returns the id of a new session. `committed` must not be after any record that the session writes.
pub(crate) fn issue(committed: Lsn, number: u64) -> u128 {
    let lsn = u128::from(committed.0 >> LSN_UNIT_SHIFT).min((1 << (MARK_SHIFT - LSN_SHIFT)) - 1);
    (ISSUED_MARK << MARK_SHIFT) | (lsn << LSN_SHIFT) | (u128::from(number) % (1 << LSN_SHIFT))
}

fn issued_at(session: u128) -> Option<u64> {
    let lsn = (session % (1 << MARK_SHIFT)) >> LSN_SHIFT << LSN_UNIT_SHIFT;
    u64::try_from(lsn).ok().filter(|_| session >> MARK_SHIFT == ISSUED_MARK)
}

/// A lower tag is a part of the value's own encoding.
const MIN_DIGEST: u64 = 256;

const SESSION: u8 = 1;
const WRITE: u8 = 2;
const ENDED: u8 = 3;

/// Name of a write that takes effect at most once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WriteName {
    /// Random id that the client chose.
    pub session: u128,
    /// The client's number for the write. Numbers may have gaps, and may arrive out of order.
    pub sequence: u64,
}

/// Size limits of a table. They shape the state, so all replicas of a shard must have the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SessionLimits {
    /// Number of writes remembered for each session, at least 1. A client with no more writes in
    /// flight always gets a definite answer. Default 64.
    pub writes_per_client: usize,
    /// Number of open sessions, at least 1. The one that has not written for longest ends first.
    /// Default 4096.
    pub clients: usize,
}

impl SessionLimits {
    outrigger_wal::setters! {
        with_writes_per_client(writes_per_client: usize);
        with_clients(clients: usize);
    }
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { writes_per_client: 64, clients: 4096 }
    }
}

/// What the table knows of a write. Only a new write may take effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Known<T> {
    /// The table has not seen the write.
    New,
    /// The write was decided, with this result.
    Decided(T),
    /// The write is older than what its session remembers, and may have taken effect.
    Forgotten,
    /// The session has ended. The write may have taken effect before that.
    SessionEnded {
        /// Start of the record that displaced the session.
        at: Lsn,
    },
}

/// The sessions of all clients, with a `T` for each write that is remembered.
///
/// Every named write looks up a random id, for which a tree would take several cache misses. The
/// order of the hash tables never shows.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(serialize = "T: Serialize"))]
pub struct Sessions<T> {
    /// A clone for a snapshot shares the sessions, because commands wait until it is complete.
    #[serde(serialize_with = "serialize_in_order")]
    open: HashMap<u128, Arc<Session<T>>>,
    ended: EndedSessions,
    /// The last use and the id of each session that was open at some earlier time, oldest last.
    /// Whatever has written since is younger than all of these.
    #[serde(skip)]
    by_age: Vec<(u64, u128)>,
    /// Open sessions that have written since the last [`Sessions::drain_changed`].
    #[serde(skip)]
    changed: HashSet<u128>,
    /// Keys, without their first byte, of the pairs that the store has and must remove.
    #[serde(skip)]
    removed: Vec<Vec<u8>>,
}

fn in_order<T>(by_id: &HashMap<u128, T>) -> BTreeMap<&u128, &T> {
    by_id.iter().collect()
}

fn serialize_in_order<T: Serialize, S: Serializer>(
    by_id: &HashMap<u128, T>,
    to: S,
) -> Result<S::Ok, S::Error> {
    in_order(by_id).serialize(to)
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Session<T> {
    last_used: u64,
    /// Writes with lower sequence numbers were forgotten.
    oldest_known: u64,
    replies: BySequence<Reply<T>>,
    #[serde(skip)]
    is_stored: bool,
}

/// The digest is stored where release 0.2 skips it, because a replica of that release may fetch the
/// state during an upgrade: in CBOR as a tag on the value, and in a pair after the value. It would
/// refuse an unknown field or key.
#[derive(Clone, Debug)]
struct Reply<T> {
    value: T,
    digest: Option<NonZeroU64>,
    /// Whether the store has its pair. A busy client's writes are mostly forgotten before that, and
    /// then cost the store nothing.
    is_stored: bool,
}

impl<T: Serialize> Serialize for Reply<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Captured(self.digest.map(u64::from), &self.value).serialize(to)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Reply<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let Captured(tag, value) = Captured::deserialize(from)?;
        let digest = tag.filter(|tag| *tag >= MIN_DIGEST).and_then(NonZeroU64::new);
        Ok(Self { value, digest, is_stored: false })
    }
}

/// The ids of ended sessions, and the records at which they ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "VecDeque<(u64, u128)>", into = "VecDeque<(u64, u128)>")]
struct EndedSessions {
    by_id: HashMap<u128, u64>,
    oldest_first: VecDeque<(u64, u128)>,
    /// The store has the pairs of those that ended up to this record.
    stored_until: Option<u64>,
}

impl EndedSessions {
    fn push(&mut self, at: u64, session: u128) {
        self.by_id.insert(session, at);
        self.oldest_first.push_back((at, session));
    }
}

impl From<VecDeque<(u64, u128)>> for EndedSessions {
    fn from(oldest_first: VecDeque<(u64, u128)>) -> Self {
        let by_id = oldest_first.iter().map(|&(at, session)| (session, at)).collect();
        Self { by_id, oldest_first, stored_until: None }
    }
}

impl From<EndedSessions> for VecDeque<(u64, u128)> {
    fn from(ended: EndedSessions) -> Self {
        ended.oldest_first
    }
}

impl<T> Default for Sessions<T> {
    fn default() -> Self {
        Self {
            open: HashMap::new(),
            ended: EndedSessions::default(),
            by_age: Vec::new(),
            changed: HashSet::new(),
            removed: Vec::new(),
        }
    }
}

impl<T: Clone> Sessions<T> {
    /// Returns what is known of a write.
    #[must_use]
    pub fn find(&self, name: WriteName) -> Known<&T> {
        let Some(session) = self.open.get(&name.session) else {
            return match self.ended.by_id.get(&name.session) {
                Some(&at) => Known::SessionEnded { at: Lsn(at) },
                None => Known::New,
            };
        };

        match session.replies.get(name.sequence) {
            Some(reply) => Known::Decided(&reply.value),
            None if name.sequence < session.oldest_known => Known::Forgotten,
            None => Known::New,
        }
    }

    /// Returns the digest that a decided write was inserted with.
    pub(crate) fn digest(&self, name: WriteName) -> Option<NonZeroU64> {
        self.open.get(&name.session)?.replies.get(name.sequence)?.digest
    }

    /// Returns whether a write that counts as new may belong to a session which ended so long ago
    /// that even its id is forgotten.
    #[must_use]
    pub fn may_be_forgotten(&self, name: WriteName) -> bool {
        let first = self.open.get(&name.session).and_then(|session| session.replies.iter().next());
        self.ended.oldest_first.len() >= MAX_ENDED
            && first.is_none_or(|(first, _)| name.sequence < *first)
    }

    /// Returns whether an issued session that the table does not know must not begin with the record
    /// at `at`, because it may have ended and been forgotten.
    ///
    /// A session is issued before it writes, and writes before it ends. So each forgotten one was
    /// issued before the oldest remembered one has ended.
    pub(crate) fn has_expired(&self, session: u128, at: Lsn) -> bool {
        let Some(issued) = issued_at(session).filter(|_| !self.open.contains_key(&session)) else {
            return false;
        };
        let ended = &self.ended.oldest_first;
        let oldest_end = ended.front().filter(|_| ended.len() >= MAX_ENDED).map(|(end, _)| *end);

        // An id from another log, or from log that a forced recovery has given up, could write
        // before its LSN, and would then escape the first condition.
        oldest_end.is_some_and(|end| issued < end) || at.0 < issued
    }

    /// Remembers the result of a write whose record starts at `at`, unless its session has ended.
    pub fn insert(&mut self, name: WriteName, at: Lsn, value: T, limits: SessionLimits) {
        self.insert_with_digest(name, at, value, None, limits);
    }

    /// As [`Self::insert`], with a number that identifies the contents of the write.
    pub(crate) fn insert_with_digest(
        &mut self,
        name: WriteName,
        at: Lsn,
        value: T,
        digest: Option<NonZeroU64>,
        limits: SessionLimits,
    ) {
        debug_assert!(digest.is_none_or(|digest| digest.get() >= MIN_DIGEST));

        let WriteName { session: id, sequence } = name;
        if !self.open.contains_key(&id) {
            if self.ended.by_id.contains_key(&id) {
                return;
            }
            if self.open.len() >= limits.clients {
                self.end_oldest(at);
            }
        }

        let begin = || Session {
            last_used: 0,
            oldest_known: 0,
            replies: BySequence::default(),
            is_stored: false,
        };

        let session = Arc::make_mut(self.open.entry(id).or_insert_with(|| Arc::new(begin())));
        session.last_used = at.0;
        session.replies.insert(sequence, Reply { value, digest, is_stored: false });

        while let Some((sequence, reply)) =
            session.replies.pop_beyond(limits.writes_per_client.max(1))
        {
            session.oldest_known = session.oldest_known.max(sequence.saturating_add(1));
            if reply.is_stored {
                self.removed.push(write_key(id, sequence));
            }
        }
        self.changed.insert(id);
    }

    /// Removes the session that has not written for longest.
    fn take_oldest(&mut self) -> Option<(u128, Arc<Session<T>>)> {
        loop {
            if self.by_age.is_empty() {
                self.by_age.extend(self.open.iter().map(|(id, session)| (session.last_used, *id)));
                self.by_age.sort_unstable_by(|left, right| right.cmp(left));
            }

            let (last_used, id) = self.by_age.pop()?;
            if self.open.get(&id).is_some_and(|session| session.last_used == last_used) {
                return self.open.remove_entry(&id);
            }
        }
    }

    fn end_oldest(&mut self, at: Lsn) {
        let Some((id, session)) = self.take_oldest() else { return };

        self.changed.remove(&id);
        let stored = session.replies.iter().filter(|(_, reply)| reply.is_stored);
        self.removed.extend(stored.map(|(sequence, _)| write_key(id, *sequence)));
        if session.is_stored {
            self.removed.push(session_key(id));
        }

        self.ended.push(at.0, id);

        if self.ended.oldest_first.len() > MAX_ENDED
            && let Some((at, id)) = self.ended.oldest_first.pop_front()
        {
            self.ended.by_id.remove(&id);
            if self.ended.stored_until.is_some_and(|stored_until| at <= stored_until) {
                self.removed.push(ended_key(at));
            }
        }
    }
}

impl<T: Clone + Serialize + DeserializeOwned> Sessions<T> {
    /// Returns all pairs, in key order.
    pub fn export(&self, prefix: u8) -> impl Iterator<Item = (Bytes, Bytes)> {
        let heads = in_order(&self.open)
            .into_iter()
            .map(|(id, session)| (session_key(*id), session.head()));
        let writes = in_order(&self.open).into_iter().flat_map(|(id, session)| {
            session.replies.iter().map(|(number, reply)| (write_key(*id, *number), reply.encode()))
        });
        let ended = self.ended.oldest_first.iter().map(ended_pair);
        heads.chain(writes).chain(ended).map(move |(key, value)| (with_prefix(prefix, &key), value))
    }

    /// Returns the pairs that have changed since the last call or import, which the caller must
    /// store. Those without a value are removed.
    pub fn drain_changed(&mut self, prefix: u8) -> BTreeMap<Bytes, Option<Bytes>> {
        let mut changes = BTreeMap::new();
        let mut change = |key: Vec<u8>, value| changes.insert(with_prefix(prefix, &key), value);
        for key in self.removed.drain(..) {
            change(key, None);
        }

        for id in std::mem::take(&mut self.changed) {
            let Some(session) = self.open.get_mut(&id).map(Arc::make_mut) else { continue };
            session.is_stored = true;
            change(session_key(id), Some(session.head()));
            for (sequence, reply) in
                session.replies.iter_mut().filter(|(_, reply)| !reply.is_stored)
            {
                reply.is_stored = true;
                change(write_key(id, *sequence), Some(reply.encode()));
            }
        }

        let EndedSessions { oldest_first, stored_until, .. } = &mut self.ended;
        let unstored = oldest_first.iter().rev().take_while(|(at, _)| Some(*at) > *stored_until);
        for (key, value) in unstored.map(ended_pair) {
            change(key, Some(value));
        }

        *stored_until = oldest_first.back().map(|(at, _)| *at);
        changes
    }

    /// Adds a pair that the store has. Pairs must come in key order.
    ///
    /// # Errors
    /// Fails if the pair is malformed.
    pub fn import(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.try_import(key, value).ok_or_else(|| StoreError::Corrupt {
            place: "the table of client sessions".to_owned(),
            what: format!("the pair \"{}\" cannot be read", key.escape_ascii()),
        })
    }

    fn try_import(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
        let id = |bytes: &[u8]| bytes.try_into().ok().map(u128::from_be_bytes);
        match key.get(1..)?.split_first()? {
            (&SESSION, key) => {
                let session = Session {
                    last_used: number(value.get(..8)?)?,
                    oldest_known: number(value.get(8..)?)?,
                    replies: BySequence::default(),
                    is_stored: true,
                };
                self.open.insert(id(key)?, Arc::new(session));
            }
            (&WRITE, key) => {
                let (session, sequence) = key.split_at_checked(16)?;
                let (value, rest) = postcard::take_from_bytes(value).ok()?;
                let digest = if rest.is_empty() { None } else { NonZeroU64::new(number(rest)?) };
                let reply = Reply { value, digest, is_stored: true };
                let session = Arc::make_mut(self.open.get_mut(&id(session)?)?);
                session.replies.insert(number(sequence)?, reply);
            }
            (&ENDED, key) => {
                self.ended.push(number(key)?, id(value)?);
                self.ended.stored_until = number(key);
            }
            _ => return None,
        }

        Some(())
    }
}

impl<T> Session<T> {
    fn head(&self) -> Bytes {
        [self.last_used.to_be_bytes(), self.oldest_known.to_be_bytes()].concat().into()
    }
}

impl<T: Serialize> Reply<T> {
    fn encode(&self) -> Bytes {
        // Results are numbers or bytes, which always have an encoding.
        let mut bytes = postcard::to_vec(&self.value).unwrap_or_default();
        if let Some(digest) = self.digest {
            bytes.extend(digest.get().to_be_bytes());
        }
        bytes.into()
    }
}

fn with_prefix(prefix: u8, key: &[u8]) -> Bytes {
    [&[prefix], key].concat().into()
}

fn session_key(session: u128) -> Vec<u8> {
    [&[SESSION][..], &session.to_be_bytes()].concat()
}

fn write_key(session: u128, sequence: u64) -> Vec<u8> {
    [&[WRITE][..], &session.to_be_bytes(), &sequence.to_be_bytes()].concat()
}

fn ended_key(at: u64) -> Vec<u8> {
    [&[ENDED][..], &at.to_be_bytes()].concat()
}

fn ended_pair(&(at, session): &(u64, u128)) -> (Vec<u8>, Bytes) {
    (ended_key(at), Bytes::copy_from_slice(&session.to_be_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: SessionLimits = SessionLimits { writes_per_client: 2, clients: 2 };

    const fn name(session: u128, sequence: u64) -> WriteName {
        WriteName { session, sequence }
    }

    /// Returns the table after these writes. Each remembers its position, which begins at 1.
    fn table(writes: impl IntoIterator<Item = WriteName>) -> Sessions<u64> {
        let mut table = Sessions::default();
        for (at, name) in (1..).zip(writes) {
            table.insert(name, Lsn(at), at, SMALL);
        }
        table
    }

    #[test]
    fn the_latest_writes_are_remembered_in_any_order_and_older_ones_are_not_new() {
        let table = table([name(1, 2), name(1, 9), name(1, 7)]);
        let known = [1, 2, 7, 8, 9].map(|sequence| table.find(name(1, sequence)));
        let [seventh, ninth] = [&3, &2].map(Known::Decided);
        assert_eq!(known, [Known::Forgotten, Known::Forgotten, seventh, Known::New, ninth]);
    }

    #[test]
    fn the_session_that_has_not_written_for_longest_ends_and_stays_ended() {
        let table = table([name(1, 1), name(2, 1), name(1, 2), name(3, 1), name(2, 2)]);
        assert_eq!(table.find(name(1, 1)), Known::Decided(&1));
        assert_eq!(table.find(name(2, 1)), Known::SessionEnded { at: Lsn(4) });
        assert_eq!(table.find(name(2, 2)), Known::SessionEnded { at: Lsn(4) });
        assert_eq!(table.find(name(4, 1)), Known::New);
        assert!(!table.may_be_forgotten(name(4, 1)));
    }

    #[test]
    fn a_restart_does_not_change_which_sessions_end() {
        let limits = SessionLimits { writes_per_client: 2, clients: 8 };
        let mut running = Sessions::default();
        let mut restarted = Sessions::default();
        for at in 1..2_000_u64 {
            let session = at / 5 + xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()) % 12;
            running.insert(name(session.into(), at), Lsn(at), at, limits);
            restarted.insert(name(session.into(), at), Lsn(at), at, limits);

            restarted = postcard::from_bytes(&postcard::to_vec(&restarted).unwrap()).unwrap();
            assert_eq!(running.ended.oldest_first, restarted.ended.oldest_first);
        }
        assert!(running.ended.oldest_first.len() > 300);
    }

    #[test]
    fn a_write_of_a_session_whose_id_is_forgotten_is_not_certainly_new() {
        let others = (2..).take(MAX_ENDED + 2).map(|session| name(session, 1));
        let mut table = table([name(1, 5)].into_iter().chain(others));
        assert!(table.find(name(1, 5)) == Known::New);
        assert!(table.may_be_forgotten(name(1, 5)));
        table.insert(name(1, 6), Lsn(u64::MAX), 0, SMALL);
        assert!(table.may_be_forgotten(name(1, 5)));
        assert!(!table.may_be_forgotten(name(1, 7)));
    }

    #[test]
    fn an_issued_session_stays_ended_when_its_id_is_forgotten() {
        const MIB: u64 = 1 << 20;
        let mut table = Sessions::default();
        let early = issue(Lsn(MIB), 1);
        assert!(table.has_expired(early, Lsn(MIB - 1)) && !table.has_expired(early, Lsn(MIB)));
        table.insert(name(early, 1), Lsn(MIB), 0, SMALL);

        let mut at = Lsn(MIB);
        for session in (1..).take(MAX_ENDED + 2) {
            at = at.saturating_add(64);
            table.insert(name(session, 1), at, 0, SMALL);
        }

        assert_eq!(table.find(name(early, 1)), Known::New);
        assert!(table.has_expired(early, at));
        assert!(!table.has_expired(issue(at, 1), at) && !table.has_expired(u128::MAX, at));
    }

    #[test]
    fn the_stored_changes_add_up_to_the_export_also_across_restarts() {
        for interval in 1..20 {
            let mut table = Sessions::default();
            let mut stored = BTreeMap::new();
            for at in 1..200_u64 {
                table.insert(name((at / 9 + at % 2).into(), at), Lsn(at), at, SMALL);
                if at % interval != 0 {
                    continue;
                }

                for (key, value) in table.drain_changed(7) {
                    match value {
                        Some(value) => drop(stored.insert(key, value)),
                        None => assert!(stored.remove(&key).is_some()),
                    }
                }

                assert!(table.export(7).eq(stored.clone()), "{interval}, {at}");
                if at % 3 == 0 {
                    table = Sessions::default();
                    stored.iter().for_each(|(key, value)| table.import(key, value).unwrap());
                }
                assert!(table.drain_changed(7).is_empty());
            }
        }
    }

    #[test]
    fn truncated_pairs_are_refused() {
        let mut table = table([name(1, 1), name(2, 1), name(3, 1)]);
        for (key, value) in table.clone().export(0) {
            assert!((0..key.len()).all(|len| table.import(&key[..len], &value).is_err()));
            assert!((0..value.len()).all(|len| table.import(&key, &value[..len]).is_err()));
        }
    }
}

//! Replies of named writes, so that a repeated write gets the reply of the first one.
//!
//! The table is part of the state, so every replica has the same. Its size is bounded: it remembers
//! the latest replies of the latest sessions. Of older sessions it remembers only that they
//! existed, so that their writes do not take effect again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use outrigger_wal::Lsn;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::encoding::decode_message;
use super::entry::WriteName;
use super::replies::WriteReply;

/// Sessions that are remembered. The one that was not used for longest is forgotten first.
const MAX_SESSIONS: usize = 4_096;
/// Ended sessions of which the table knows that they existed.
const MAX_ENDED: usize = 1 << 18;
/// Replies of one session that are remembered.
const MAX_REPLIES: usize = 256;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sessions {
    pub(super) open: BTreeMap<u128, Session>,
    pub(super) ended: EndedSessions,
}

/// The ids of ended sessions. A snapshot has only their order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "VecDeque<u128>", into = "VecDeque<u128>")]
pub(super) struct EndedSessions {
    ids: BTreeSet<u128>,
    oldest_first: VecDeque<u128>,
}

impl EndedSessions {
    pub(super) fn push(&mut self, session: u128) {
        self.ids.insert(session);
        self.oldest_first.push_back(session);
    }
}

impl From<VecDeque<u128>> for EndedSessions {
    fn from(oldest_first: VecDeque<u128>) -> Self {
        Self { ids: oldest_first.iter().copied().collect(), oldest_first }
    }
}

impl From<EndedSessions> for VecDeque<u128> {
    fn from(ended: EndedSessions) -> Self {
        ended.oldest_first
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Session {
    /// Start of the record that last used the session.
    pub(super) last_used: u64,
    /// Replies with lower sequence numbers were forgotten.
    pub(super) oldest_known: u64,
    /// Encoded replies by sequence number.
    pub(super) replies: BTreeMap<u64, Vec<u8>>,
}

/// What the table knows of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Known {
    /// The write has not taken effect.
    New,
    /// The write took effect, with this encoded reply.
    Reply(Vec<u8>),
    /// The write is too old: it may have taken effect.
    Forgotten,
    /// The session has ended: the write may have taken effect.
    SessionEnded,
}

impl Known {
    /// Returns the reply of a write that must not take effect again.
    pub(super) fn reply<R: DeserializeOwned>(self) -> Option<WriteReply<R>> {
        match self {
            Self::New => None,
            Self::Forgotten => Some(WriteReply::Forgotten),
            Self::SessionEnded => Some(WriteReply::SessionEnded),
            // An earlier release may have written a reply that this one cannot read.
            Self::Reply(reply) => {
                Some(decode_message(&reply).map_or(WriteReply::Forgotten, WriteReply::Reply))
            }
        }
    }
}

/// What the table forgot because of a new write.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Forgotten {
    /// Replies, by session and sequence number.
    pub(super) replies: Vec<(u128, u64)>,
    /// Session that has ended.
    pub(super) session: Option<u128>,
    /// Whether the oldest ended session was forgotten, too.
    pub(super) oldest_ended: bool,
}

impl Sessions {
    pub(super) fn find(&self, name: WriteName) -> Known {
        let Some(session) = self.open.get(&name.session) else {
            let has_ended = self.ended.ids.contains(&name.session);
            return if has_ended { Known::SessionEnded } else { Known::New };
        };
        match session.replies.get(&name.sequence) {
            Some(reply) => Known::Reply(reply.clone()),
            None if name.sequence < session.oldest_known => Known::Forgotten,
            None => Known::New,
        }
    }

    /// Remembers the reply of a new write. `at` is the start of its record.
    pub(super) fn insert(&mut self, name: WriteName, at: Lsn, reply: Vec<u8>) -> Forgotten {
        let mut forgotten = Forgotten::default();
        if !self.open.contains_key(&name.session) && self.open.len() >= MAX_SESSIONS {
            let oldest = self.open.iter().min_by_key(|(id, session)| (session.last_used, **id));
            if let Some(id) = oldest.map(|(id, _)| *id) {
                self.end(id, &mut forgotten);
            }
        }
        let session = self.open.entry(name.session).or_default();
        session.last_used = at.0;
        session.replies.insert(name.sequence, reply);
        while session.replies.len() > MAX_REPLIES
            && let Some((sequence, _)) = session.replies.pop_first()
        {
            session.oldest_known = sequence.saturating_add(1);
            forgotten.replies.push((name.session, sequence));
        }
        forgotten
    }

    fn end(&mut self, session: u128, forgotten: &mut Forgotten) {
        let replies = self.open.remove(&session).unwrap_or_default().replies;
        forgotten.replies.extend(replies.into_keys().map(|sequence| (session, sequence)));
        forgotten.session = Some(session);
        self.ended.push(session);
        if self.ended.oldest_first.len() > MAX_ENDED
            && let Some(oldest) = self.ended.oldest_first.pop_front()
        {
            self.ended.ids.remove(&oldest);
            forgotten.oldest_ended = true;
        }
    }
}

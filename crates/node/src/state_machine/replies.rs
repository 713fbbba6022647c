//! Replies of a state machine, and the callers that wait for them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::codec::MessageCodec;
use super::command_digest::CommandDigest;
use super::entry::{Head, Stamp};
use super::history::History;
use crate::parts::WholeLsn;
use crate::sessions::{Known, Sessions, WriteName};

/// Replies that callers wait for. A reply is `None` until its command is applied.
pub struct Replies<R> {
    /// Distinguishes the records of this store from those of others, and of earlier runs.
    origin: u64,
    waiting: Arc<Mutex<Waiting<R>>>,
    latest_micros: AtomicU64,
    latest_skipped: AtomicU64,
    skips_known_from: AtomicU64,
    /// Set by whatever drives the store, and read without waiting for `apply`.
    pub(crate) whole: WholeLsn,
}

struct Waiting<R> {
    last_number: u64,
    /// Each reply comes with a committed LSN at or after the end of its record.
    replies: HashMap<ReplyId, Option<(WriteReply<R>, Lsn)>, foldhash::fast::RandomState>,
}

/// Names a write in its record, so that every store that waits for its reply recognises it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub(crate) struct ReplyId {
    /// The store of the node that was given the write.
    origin: u64,
    number: u64,
}

/// Result of a write that was applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum WriteReply<R> {
    Reply(R),
    /// A named write that is too old: it may have taken effect before.
    Forgotten,
    /// A named write whose client session has ended: it may have taken effect before.
    SessionEnded,
    /// A named write whose name belongs to another command.
    NameReused,
}

impl<R> WriteReply<R> {
    /// Returns the reply of a write that must not take effect again.
    pub(super) fn of_repeated(
        codec: &MessageCodec<R>,
        sessions: &Sessions<Vec<u8>>,
        name: Option<WriteName>,
        digest: Option<CommandDigest>,
        at: Lsn,
    ) -> Option<Self> {
        let name = name?;
        let is_other_command = || {
            let first = sessions.digest(name).map(CommandDigest);
            first.zip(digest).is_some_and(|(first, digest)| first.is_of_other_command(digest))
        };

        match sessions.find(name) {
            Known::New if sessions.has_expired(name.session, at) => Some(Self::SessionEnded),
            Known::New => None,
            Known::Forgotten => Some(Self::Forgotten),
            Known::SessionEnded { .. } => Some(Self::SessionEnded),
            Known::Decided(_) if is_other_command() => Some(Self::NameReused),
            Known::Decided(bytes) => {
                // An earlier release may have written a reply that this one cannot read. And no
                // bytes stand for a reply that could not be encoded, unless they are its encoding.
                let is_genuine = |reply: &R| {
                    !bytes.is_empty() || codec.encode(reply).is_ok_and(|it| it == *bytes)
                };
                let reply = codec.decode(bytes).ok().filter(is_genuine);
                Some(reply.map_or(Self::Forgotten, Self::Reply))
            }
        }
    }
}

/// A place for one reply. It does not keep the store open.
pub(crate) struct ReplyTicket<R> {
    waiting: Arc<Mutex<Waiting<R>>>,
    id: ReplyId,
    is_taken: bool,
}

impl<R> Replies<R> {
    pub(crate) fn new() -> Result<Self, StoreError> {
        let origin = getrandom::u64().map_err(|error| StoreError::Other {
            cause: format!("cannot draw a random number: {error}"),
        })?;
        let waiting = Arc::new(Mutex::new(Waiting { last_number: 0, replies: HashMap::default() }));
        Ok(Self {
            origin,
            waiting,
            latest_micros: 0.into(),
            latest_skipped: 0.into(),
            skips_known_from: 0.into(),
            whole: WholeLsn::default(),
        })
    }

    /// Keeps a place for the reply of a write. `forwarded` is the id that another node has given it.
    pub(crate) fn reserve(&self, forwarded: Option<ReplyId>) -> ReplyTicket<R> {
        let mut waiting = self.waiting.lock();
        let id = forwarded.unwrap_or_else(|| {
            waiting.last_number = waiting.last_number.wrapping_add(1);
            ReplyId { origin: self.origin, number: waiting.last_number }
        });

        waiting.replies.insert(id, None);
        ReplyTicket { waiting: Arc::clone(&self.waiting), id, is_taken: false }
    }

    /// Encodes the record of a command in postcard, and keeps a place for its reply.
    #[cfg(test)]
    pub(crate) fn prepare<C: Serialize + serde::de::DeserializeOwned>(
        &self,
        name: Option<WriteName>,
        stamp: Stamp,
        command: &[u8],
    ) -> Result<(ReplyTicket<R>, Vec<u8>), super::codec::MessageError> {
        let ticket = self.reserve(None);
        let codec = const { super::CommandCodec::<C, ()>::new(super::CommandEncoding::Postcard) };
        codec.command.decode(command)?;
        let record = super::entry::encode(codec.encoding, &ticket.head(name, stamp), command)?;
        Ok((ticket, record))
    }

    /// Encodes the record of a command for a conformance test, and keeps a place for its reply.
    #[cfg(feature = "conformance")]
    pub(crate) fn record_of<C>(
        &self,
        codec: &super::CommandCodec<C, R>,
        stamp: Stamp,
        command: &C,
    ) -> Result<(ReplyTicket<R>, Vec<u8>), super::codec::MessageError> {
        let ticket = self.reserve(None);
        let command = codec.command.encode(command)?;
        let record = super::entry::encode(codec.encoding, &ticket.head(None, stamp), &command)?;
        Ok((ticket, record))
    }

    /// Returns the time of the command that got the latest reply, without waiting for `apply`.
    pub(crate) fn latest_time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_micros(self.latest_micros.load(Ordering::Relaxed))
    }

    /// Returns an LSN after which no applied record has repeated a named write, without waiting for
    /// `apply`.
    pub(crate) fn latest_skipped(&self) -> Lsn {
        Lsn(self.latest_skipped.load(Ordering::Acquire))
    }

    /// As [`History::skips_known_from`], without waiting for `apply`.
    pub(crate) fn skips_known_from(&self) -> Lsn {
        Lsn(self.skips_known_from.load(Ordering::Acquire))
    }

    /// A store calls this when it opens, and before the records of `history` count as applied.
    pub(super) fn note_skipped(&self, history: &History) {
        self.latest_skipped.store(history.latest_skipped().0, Ordering::Release);
        self.skips_known_from.store(history.skips_known_from().0, Ordering::Release);
        self.latest_micros.store(history.latest_micros(), Ordering::Relaxed);
    }

    /// Gives a reply to the caller that waits for it, if it is a caller of this store.
    pub(super) fn hand_out(&self, head: &Head, end: Lsn, reply: WriteReply<R>) {
        self.latest_micros.store(head.stamp.micros, Ordering::Relaxed);
        if let Some(place) = self.waiting.lock().replies.get_mut(&head.reply) {
            *place = Some((reply, end));
        }
    }
}

impl<R> ReplyTicket<R> {
    pub(crate) const fn id(&self) -> ReplyId {
        self.id
    }

    /// Returns the head for the record of the command whose reply this is.
    pub(super) const fn head(&self, name: Option<WriteName>, stamp: Stamp) -> Head {
        Head { reply: self.id, name, stamp }
    }

    /// Returns the reply; `None` if the command was not applied here.
    #[cfg(test)]
    pub(crate) fn take(mut self) -> Option<WriteReply<R>> {
        self.try_take().map(|(reply, _)| reply)
    }

    /// Returns the reply with an LSN that includes its record, or keeps the place if it has not come.
    pub(crate) fn try_take(&mut self) -> Option<(WriteReply<R>, Lsn)> {
        match self.waiting.lock().replies.entry(self.id) {
            Entry::Occupied(place) if place.get().is_some() => {
                self.is_taken = true;
                place.remove()
            }
            _ => None,
        }
    }
}

impl<R> Drop for ReplyTicket<R> {
    fn drop(&mut self) {
        if !self.is_taken {
            self.waiting.lock().replies.remove(&self.id);
        }
    }
}

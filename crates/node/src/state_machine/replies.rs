//! Replies of a state machine, and the callers that wait for them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use outrigger_replica::StoreError;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::encoding::{MessageError, decode_message};
use super::entry::{self, Head, Stamp};
use crate::sessions::{Known, Sessions, WriteName};

/// Replies that callers wait for. A reply is `None` until its command is applied.
pub struct Replies<R> {
    /// Distinguishes the records of this store from those of others, and of earlier runs.
    origin: u64,
    waiting: Mutex<Waiting<R>>,
    latest_micros: AtomicU64,
}

struct Waiting<R> {
    last_number: u64,
    replies: HashMap<u64, Option<WriteReply<R>>>,
}

/// Result of a write that was applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum WriteReply<R> {
    Reply(R),
    /// A named write that is too old: it may have taken effect before.
    Forgotten,
    /// A named write whose session has ended: it may have taken effect before.
    SessionEnded,
}

impl<R: DeserializeOwned> WriteReply<R> {
    /// Returns the reply of a write that must not take effect again.
    pub(super) fn of_repeated(
        sessions: &Sessions<Vec<u8>>,
        name: Option<WriteName>,
    ) -> Option<Self> {
        match sessions.find(name?) {
            Known::New => None,
            Known::Forgotten => Some(Self::Forgotten),
            Known::SessionEnded { .. } => Some(Self::SessionEnded),
            // An earlier release may have written a reply that this one cannot read.
            Known::Decided(reply) => {
                Some(decode_message(reply).map_or(Self::Forgotten, Self::Reply))
            }
        }
    }
}

/// A place for one reply.
pub(crate) struct ReplyTicket<'a, R> {
    replies: &'a Replies<R>,
    number: u64,
}

impl<R> Replies<R> {
    pub(super) fn new() -> Result<Self, StoreError> {
        let origin = getrandom::u64().map_err(|error| StoreError::Other {
            cause: format!("cannot draw a random number: {error}"),
        })?;
        let waiting = Mutex::new(Waiting { last_number: 0, replies: HashMap::new() });
        Ok(Self { origin, waiting, latest_micros: AtomicU64::new(0) })
    }

    /// Encodes the record of a command, and keeps a place for its reply.
    ///
    /// # Errors
    /// The command cannot be decoded. In the log, it would stop every replica.
    pub(crate) fn prepare<C: DeserializeOwned>(
        &self,
        name: Option<WriteName>,
        stamp: Stamp,
        command: &[u8],
    ) -> Result<(ReplyTicket<'_, R>, Vec<u8>), MessageError> {
        decode_message::<C>(command)?;
        let mut waiting = self.waiting.lock();
        waiting.last_number = waiting.last_number.wrapping_add(1);

        let number = waiting.last_number;
        waiting.replies.insert(number, None);
        drop(waiting);

        let ticket = ReplyTicket { replies: self, number };
        let record = entry::encode(&Head { origin: self.origin, number, name, stamp }, command)?;
        Ok((ticket, record))
    }

    /// Returns the time of the command that got the latest reply, without waiting for `apply`.
    pub(crate) fn latest_time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_micros(self.latest_micros.load(Ordering::Relaxed))
    }

    /// Gives a reply to the caller that waits for it, if it is a caller of this store.
    pub(super) fn hand_out(&self, head: &Head, reply: WriteReply<R>) {
        self.latest_micros.store(head.stamp.micros, Ordering::Relaxed);
        if head.origin == self.origin
            && let Some(place) = self.waiting.lock().replies.get_mut(&head.number)
        {
            *place = Some(reply);
        }
    }
}

impl<R> ReplyTicket<'_, R> {
    /// Returns the reply; `None` if the command was not applied here.
    pub(crate) fn take(self) -> Option<WriteReply<R>> {
        let ticket = std::mem::ManuallyDrop::new(self);
        ticket.replies.waiting.lock().replies.remove(&ticket.number).flatten()
    }
}

impl<R> Drop for ReplyTicket<'_, R> {
    fn drop(&mut self) {
        self.replies.waiting.lock().replies.remove(&self.number);
    }
}

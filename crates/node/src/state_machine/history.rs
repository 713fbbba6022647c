//! Replicated bookkeeping that accompanies the embedder's state: client sessions, the time of the
//! latest command, the encoding of commands, and the records that were skipped as duplicates.
//!
//! This history is derived from the log alone and is part of every snapshot, so it is the same on
//! all replicas, apart from the [digests](super::command_digest) of commands. An on-disk store keeps
//! it under keys that start with a zero byte. Besides the entries of [`Sessions`], there are these:
//!
//! | rest of the key | value |
//! |---|---|
//! | 4 | the time of the latest command |
//! | 5, end of a record that was skipped, or 0 if none is forgotten | nothing |
//! | 6 | the encoding of commands and replies: 0 for postcard, 1 for CBOR |

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use outrigger_replica::StoreError;
use outrigger_wal::{Lsn, Record};
use serde::{Deserialize, Serialize};

use super::codec::{CommandCodec, CommandEncoding};
use super::command_digest::{CommandDigest, ProgramId};
use super::context::{ApplyContext, ReplayEnd};
use super::entry::{self, Head, Stamp};
use super::replies::WriteReply;
use crate::sessions::{SessionLimits, Sessions};

const SESSION_LIMITS: SessionLimits = SessionLimits { writes_per_client: 256, clients: 4096 };
/// Number of skipped records that are remembered, unless the state retains the log with more.
pub(super) const MAX_SKIPPED: usize = 1 << 16;

const TIME_KEY: &[u8] = &[0, 4];
const SKIPPED_PREFIX: &[u8] = &[0, 5];
const ENCODING_KEY: &[u8] = &[0, 6];

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct History {
    /// The encoded replies of named writes.
    sessions: Sessions<Vec<u8>>,
    /// The time of the latest command, in microseconds since 1970.
    micros: u64,
    /// The ends of the latest records that repeated a named write. The change feed has to leave
    /// them out, and cannot tell them from the others by reading the log.
    skipped: BTreeSet<u64>,
    /// The encoding of the commands so far, and of the replies in `sessions`; `None` before the
    /// first command, and in the snapshots of early 0.1, which had only postcard.
    encoding: Option<CommandEncoding>,
    /// The program that takes the digests; `None` before the first named write of this process.
    #[serde(skip)]
    pub(super) program: Option<ProgramId>,
    /// Whether a store on disk has the entry of `encoding`.
    #[serde(skip)]
    is_encoding_stored: bool,
    /// A store on disk has the entries of `skipped` up to this one.
    #[serde(skip)]
    stored_until: u64,
    /// The ends that have left `skipped`, and whose entries a store on disk must remove.
    #[serde(skip)]
    forgotten: Vec<u64>,
    /// The LSN from which the state retains the log. A feed needs all of `skipped` after it.
    #[serde(skip)]
    pub(super) retained_from: Option<Lsn>,
}

impl History {
    /// Returns the time of the latest command, in microseconds since 1970.
    pub(super) const fn latest_micros(&self) -> u64 {
        self.micros
    }

    /// Refuses a history that was written with another encoding. A store calls this when it opens,
    /// so that it neither misreads a reply nor becomes a primary whose commands stop the others.
    pub(super) fn check_encoding(&self, own: CommandEncoding) -> Result<(), StoreError> {
        own.check(self.encoding.unwrap_or(own)).map_err(StoreError::other)
    }

    /// Gives the command of a record to `apply`, unless it must not take effect again. The head
    /// that is returned has the time which the command saw.
    pub(super) fn apply<C, R>(
        &mut self,
        codec: &CommandCodec<C, R>,
        record: &Record,
        replay_end: &ReplayEnd,
        apply: impl FnOnce(C) -> Result<R, StoreError>,
    ) -> Result<(Head, WriteReply<R>), StoreError> {
        let (mut head, command) = entry::decode(codec, record)?;
        self.encoding = Some(codec.encoding);
        let context = self.context_of(record, head.stamp, replay_end);
        head.stamp.micros = self.micros;

        let digest = head.name.and_then(|_| self.digest_of(codec, record, &command));
        if let Some(reply) =
            WriteReply::of_repeated(&codec.reply, &self.sessions, head.name, digest, record.lsn)
        {
            self.add_skip(record.end);
            return Ok((head, reply));
        }

        let reply = entry::attribute_failure(record, || context.scope(|| apply(command)))?;
        if let Some(name) = head.name {
            let encoded = entry::encode_reply(codec, record, &reply)?;
            let digest = digest.map(|CommandDigest(digest)| digest);
            self.sessions.insert_with_digest(name, record.lsn, encoded, digest, SESSION_LIMITS);
        }
        Ok((head, WriteReply::Reply(reply)))
    }

    /// Returns `None` if the embedder's serde code fails, which must not stop a replica at a command
    /// that it can apply.
    fn digest_of<C, R>(
        &mut self,
        codec: &CommandCodec<C, R>,
        record: &Record,
        command: &C,
    ) -> Option<CommandDigest> {
        let digest = || {
            let program =
                *self.program.get_or_insert_with(|| ProgramId::of_this_process(&codec.layout()));
            Some(CommandDigest::new(program, (codec.hash_command)(command)?))
        };
        entry::catch_panic(record, digest).ok()?
    }

    fn add_skip(&mut self, end: Lsn) {
        // A full set says that nothing is known before its first entry. Nothing is forgotten when it
        // fills, so it then gets a first entry that is no record.
        if self.skipped.insert(end.0) && self.skipped.len() == MAX_SKIPPED {
            self.skipped.insert(0);
        }

        // Nothing is known before the first entry that remains, so the second one decides.
        while self.skipped.len() > MAX_SKIPPED
            && let Some(&second) = self.skipped.iter().nth(1)
            && self.retained_from.is_none_or(|from| second <= from.0)
            && let Some(oldest) = self.skipped.pop_first()
        {
            if oldest <= self.stored_until {
                self.forgotten.push(oldest);
            }
        }
    }

    /// Moves the time on to that of a record, and returns the context in which it is applied.
    pub(super) fn context_of(
        &mut self,
        record: &Record,
        stamp: Stamp,
        replay_end: &ReplayEnd,
    ) -> ApplyContext {
        self.micros = self.micros.max(stamp.micros);
        let time = SystemTime::UNIX_EPOCH + Duration::from_micros(self.micros);
        let is_replay = replay_end.covers(record.end);
        ApplyContext { is_replay, ..ApplyContext::new(record.end, stamp.epoch, time) }
    }

    /// Returns whether any command or migration was applied.
    pub(super) const fn has_begun(&self) -> bool {
        self.encoding.is_some() || self.micros > 0
    }

    /// Returns whether the applied record that ends here was skipped; `None` if that is forgotten.
    pub(super) fn was_skipped(&self, end: Lsn) -> Option<bool> {
        (end >= self.skips_known_from()).then(|| self.skipped.contains(&end.0))
    }

    /// Returns the end of the first record of which it is known whether it was skipped, or zero.
    pub(super) fn skips_known_from(&self) -> Lsn {
        let oldest = self.skipped.first().filter(|_| self.skipped.len() >= MAX_SKIPPED);
        Lsn(oldest.copied().unwrap_or_default())
    }

    /// Returns the end of the latest record that was skipped, or zero.
    pub(super) fn latest_skipped(&self) -> Lsn {
        Lsn(self.skipped.last().copied().unwrap_or_default())
    }

    /// As [`Sessions::drain_changed`].
    pub(super) fn drain_changed(&mut self) -> BTreeMap<Bytes, Option<Bytes>> {
        let key = |end: u64| Bytes::from([SKIPPED_PREFIX, &end.to_be_bytes()].concat());
        let mut changes = self.sessions.drain_changed(0);
        changes.insert(TIME_KEY.into(), Some(Bytes::copy_from_slice(&self.micros.to_be_bytes())));
        changes.extend(self.forgotten.drain(..).map(|end| (key(end), None)));

        if let Some(encoding) = self.encoding
            && !std::mem::replace(&mut self.is_encoding_stored, true)
        {
            changes.insert(ENCODING_KEY.into(), Some(stored_encoding(encoding).into()));
        }

        if self.skipped.first() == Some(&0) {
            changes.insert(key(0), Some(Bytes::new()));
        }
        for &end in self.skipped.range(self.stored_until.saturating_add(1)..) {
            changes.insert(key(end), Some(Bytes::new()));
            self.stored_until = end;
        }
        changes
    }

    /// As [`Sessions::import`].
    pub(super) fn import(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
        if key == TIME_KEY
            && let Some(micros) = number(value)
        {
            self.micros = micros;
        } else if let Some(end) = key.strip_prefix(SKIPPED_PREFIX).and_then(number) {
            self.skipped.insert(end);
            self.stored_until = end;
        } else if key == ENCODING_KEY
            && let Some(encoding) = [CommandEncoding::Postcard, CommandEncoding::Cbor]
                .into_iter()
                .find(|encoding| stored_encoding(*encoding) == value)
        {
            self.encoding = Some(encoding);
            self.is_encoding_stored = true;
        } else {
            self.sessions.import(key, value)?;
        }
        Ok(())
    }
}

const fn stored_encoding(encoding: CommandEncoding) -> &'static [u8] {
    match encoding {
        CommandEncoding::Postcard => &[0],
        CommandEncoding::Cbor => &[1],
    }
}

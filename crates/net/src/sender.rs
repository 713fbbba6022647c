//! The primary's side of the replication stream to one replica.
//!
//! The sender is a state machine without I/O: the caller reports what was sent and received, and
//! the sender returns the next message. It starts in `Probing`, and moves to `Streaming` once the
//! logs agree and the replica is ready. If the logs have no common point to continue from, it moves
//! to `NeedsBaseBackup`.
//!
//! An acknowledgement counts only if it belongs to this stream session and matches the primary's
//! running hash (safety rule S1). Its LSN must not exceed what was sent, and must never decrease.
//! The replica core (`crates/replica`) decides what is committed.

use std::collections::VecDeque;
use std::time::Duration;

use outrigger_wal::{Block, InstanceId, Lsn, Micros, RunningHash};

use crate::handshake::{Verdict, compare_histories, find_divergence};
use crate::message::{History, Message, RebuildRisk, SessionId};

/// Size of a `Data` message, in stored bytes. A replica hears nothing else until one is complete.
const FRAME_BYTES: u64 = 256 << 10;
/// The same on a fast stream, where fewer messages save processor time. With the padding of its blocks,
/// it still fits into one write, and into a pooled buffer of the replica.
const LARGE_FRAME_BYTES: u64 = 1000 << 10;
/// A stream is fast if its last sample of this many bytes was acknowledged within this time.
const SAMPLE_BYTES: u64 = 16 << 20;
const FAST_SAMPLE_TIME: Duration = Duration::from_millis(500);

/// State of the stream to one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SenderStage {
    /// The `Hello` was sent; the answer is outstanding.
    Probing,
    /// The `Start` was sent; the replica truncates its log if necessary.
    Starting,
    /// Blocks are being sent.
    Streaming,
    /// The logs have no common point to continue from; the replica needs a base backup.
    NeedsBaseBackup,
}

/// Reason for rejecting an acknowledgement; the connection is then closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AckError {
    /// It arrived before the stream started.
    #[error("the replica acknowledged log before the stream started")]
    BeforeStreaming,
    /// It covers log that was not sent.
    #[error("the replica acknowledged log up to {durable}, but only log up to {sent} was sent")]
    BeyondSent {
        /// The acknowledged LSN.
        durable: Lsn,
        /// The LSN up to which log was sent.
        sent: Lsn,
    },
    /// It is lower than an earlier one.
    #[error("the replica acknowledged log up to {durable}, after it had acknowledged {before}")]
    MovedBack {
        /// The acknowledged LSN.
        durable: Lsn,
        /// The LSN of the earlier acknowledgement.
        before: Lsn,
    },
    /// It is not at the end of a sent block, or its running hash differs.
    #[error(
        "the replica acknowledged log up to {durable} with another running hash: the logs \
         have diverged"
    )]
    HashMismatch {
        /// The acknowledged LSN.
        durable: Lsn,
    },
}

/// Next step after the answer to a `Hello`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WelcomeOutcome {
    /// Send `Start` with this LSN and the primary's running hash there.
    Start(Lsn),
    /// The replica cannot continue from its log.
    NeedsBaseBackup {
        /// Why streaming cannot bring the replica up to date, for an administrator.
        text: String,
        /// What replacing its data would cost.
        risk: RebuildRisk,
    },
}

/// The primary's end of the replication stream to one replica. It does no I/O: you report what
/// arrives, and send the messages that it returns.
///
/// This example passes one block to a [`Receiver`](crate::Receiver), and its acknowledgement back.
///
/// ```
/// use outrigger_net::{History, Message, Receiver, ReceiverStage, Sender, SessionId, WelcomeOutcome};
/// use outrigger_wal::{BlockBuilder, Epoch, EpochEntry, InstanceId, LogId, Lsn, Micros};
/// use outrigger_wal::{RecordFlag, RunningHash, Seal};
///
/// let (primary, mirror, log, now) = (InstanceId(1), InstanceId(2), LogId(7), Micros(0));
/// let epoch = Epoch { number: 1, nonce: 42 };
/// let mut sender = Sender::new(mirror, SessionId(1), 1 << 20, now);
/// let mut receiver = Receiver::new(primary, SessionId(1), epoch);
///
/// // Both logs have the same history, so the stream starts at their end.
/// let epochs = vec![EpochEntry { epoch, start: Lsn::ZERO, instance: primary }];
/// let end = Lsn(4096);
/// let history = History { epochs, end, ..History::default() };
/// assert_eq!(sender.on_welcome(&history, &history), WelcomeOutcome::Start(end));
/// receiver.set_stage(ReceiverStage::Streaming);
/// sender.on_ready(end)?;
///
/// let mut builder = BlockBuilder::new();
/// builder.push(b"a record", RecordFlag::Record);
/// let block = builder.seal(&Seal {
///     log,
///     lsn: end,
///     epoch: epoch.number,
///     hash_before: RunningHash(0),
///     durable: end,
///     commit: end,
///     sealed_micros: 0,
/// });
/// let body = block.stored().clone();
/// let Message::Data { start, lens, .. } = sender.ship(now, &[block], end, Lsn::ZERO) else {
///     unreachable!()
/// };
///
/// // A real mirror syncs the block to its disk before it acknowledges it.
/// let block = receiver.blocks(log, start, &lens, &body)?.remove(0);
/// let ack = receiver.next_ack(block.end(), block.end(), block.hash_after(), end, false);
/// let Some(Message::Ack { received, durable, hash, applied }) = ack else { unreachable!() };
///
/// sender.on_ack(received, durable, hash, applied, true)?;
/// assert_eq!(sender.durable(), block.end());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub struct Sender {
    peer: InstanceId,
    session: SessionId,
    stage: SenderStage,
    next: Lsn,
    received: Lsn,
    durable: Lsn,
    applied: Lsn,
    unacked: VecDeque<UnackedBlock>,
    unacked_bytes: u64,
    window_bytes: u64,
    sent_commit: Lsn,
    /// Since when the replica has not been told the current commit LSN.
    commit_due_since: Option<Micros>,
    last_received_at: Micros,
    last_sent_at: Micros,
    is_reading: bool,
    shipped_bytes: u64,
    stream_start: Lsn,
    sample_bytes: u64,
    sample_since: Micros,
    frame_bytes: u64,
}

/// A block that was sent, and is not known to be durable on the replica.
#[derive(Clone, Copy, Debug)]
struct UnackedBlock {
    end: Lsn,
    hash_after: RunningHash,
    stored_bytes: u64,
}

impl Sender {
    /// Creates the stream for a new connection. At most `window_bytes` of stored bytes are
    /// unacknowledged at any time, or one larger block.
    #[must_use]
    pub const fn new(peer: InstanceId, session: SessionId, window_bytes: u64, now: Micros) -> Self {
        Self {
            peer,
            session,
            stage: SenderStage::Probing,
            next: Lsn::ZERO,
            received: Lsn::ZERO,
            durable: Lsn::ZERO,
            applied: Lsn::ZERO,
            unacked: VecDeque::new(),
            unacked_bytes: 0,
            window_bytes,
            sent_commit: Lsn::ZERO,
            commit_due_since: None,
            last_received_at: now,
            last_sent_at: now,
            is_reading: false,
            shipped_bytes: 0,
            stream_start: Lsn::ZERO,
            sample_bytes: 0,
            sample_since: now,
            frame_bytes: FRAME_BYTES,
        }
    }

    /// Returns the replica's instance.
    #[must_use]
    pub const fn peer(&self) -> InstanceId {
        self.peer
    }

    /// Returns the connection's stream session.
    #[must_use]
    pub const fn session(&self) -> SessionId {
        self.session
    }

    /// Returns the state of the stream.
    #[must_use]
    pub const fn stage(&self) -> SenderStage {
        self.stage
    }

    /// Returns the durable LSN that the replica has acknowledged in this stream session.
    #[must_use]
    pub const fn durable(&self) -> Lsn {
        self.durable
    }

    /// Returns the applied LSN that the replica has reported.
    #[must_use]
    pub const fn applied(&self) -> Lsn {
        self.applied
    }

    /// Returns the received LSN that the replica has reported.
    #[must_use]
    pub const fn received(&self) -> Lsn {
        self.received
    }

    /// Returns the number of stored bytes that were sent in this stream session.
    #[must_use]
    pub const fn shipped_bytes(&self) -> u64 {
        self.shipped_bytes
    }

    /// Returns the number of stored bytes that were sent and are not known to be durable on the
    /// replica.
    #[must_use]
    pub const fn unacked_bytes(&self) -> u64 {
        self.unacked_bytes
    }

    /// Returns the LSN at which this stream session started.
    #[must_use]
    pub const fn stream_start(&self) -> Lsn {
        self.stream_start
    }

    /// Returns the LSN up to which log was sent in this stream session.
    #[must_use]
    pub const fn shipped_to(&self) -> Lsn {
        self.next
    }

    /// Returns when the last message arrived.
    #[must_use]
    pub const fn last_received_at(&self) -> Micros {
        self.last_received_at
    }

    /// Returns when the last message was sent.
    #[must_use]
    pub const fn last_sent_at(&self) -> Micros {
        self.last_sent_at
    }

    /// Records that a message has arrived.
    pub const fn on_received(&mut self, now: Micros) {
        self.last_received_at = now;
    }

    /// Compares the replica's log history with the primary's, and returns the next step.
    pub fn on_welcome(&mut self, primary: &History, replica: &History) -> WelcomeOutcome {
        let at = match compare_histories(primary, replica) {
            Verdict::Continue { at } => at,
            Verdict::Truncate { to } | Verdict::ReplicaAhead { at: to } => to,
            Verdict::NeedsBaseBackup { reason } => {
                self.stage = SenderStage::NeedsBaseBackup;
                let text = match find_divergence(primary, replica) {
                    Some(divergence) => format!("{reason}; {divergence}"),
                    None => reason.to_string(),
                };
                let risk = reason.risk(primary, replica);
                return WelcomeOutcome::NeedsBaseBackup { text, risk };
            }
        };

        self.stage = SenderStage::Starting;
        self.next = at;
        WelcomeOutcome::Start(at)
    }

    /// Marks the replica as needing a base backup.
    pub const fn require_base_backup(&mut self) {
        self.stage = SenderStage::NeedsBaseBackup;
    }

    /// Starts the stream: the replica is ready at `at`.
    ///
    /// # Errors
    /// [`AckError::BeyondSent`] if the replica is ready at another LSN than it was told.
    pub fn on_ready(&mut self, at: Lsn) -> Result<(), AckError> {
        if self.stage != SenderStage::Starting || at != self.next {
            return Err(AckError::BeyondSent { durable: at, sent: self.next });
        }

        self.stage = SenderStage::Streaming;
        self.stream_start = at;

        // The replica has compared the running hash before it answered, so its log up to here
        // equals the primary's.
        self.received = at;
        self.durable = at;
        Ok(())
    }

    /// Returns from where to read the log and how many bytes may be sent; `None` if nothing may be
    /// sent now.
    #[must_use]
    pub const fn next_read(&self, end: Lsn) -> Option<(Lsn, u64)> {
        let streaming = matches!(self.stage, SenderStage::Streaming);
        if !streaming || self.is_reading || self.next.0 >= end.0 {
            return None;
        }
        if self.unacked_bytes >= self.window_bytes {
            return None;
        }
        Some((self.next, self.window_bytes - self.unacked_bytes))
    }

    /// Returns how many stored bytes belong into one `Data` message, unless a single block has more.
    #[must_use]
    pub const fn frame_bytes(&self) -> u64 {
        self.frame_bytes
    }

    fn sample_rate(&mut self, acked_bytes: u64) {
        self.sample_bytes = self.sample_bytes.saturating_add(acked_bytes);
        let is_slow = self.last_received_at.since(self.sample_since) > FAST_SAMPLE_TIME;
        if is_slow || self.sample_bytes >= SAMPLE_BYTES {
            self.frame_bytes = if is_slow { FRAME_BYTES } else { LARGE_FRAME_BYTES };
            self.sample_bytes = 0;
            self.sample_since = self.last_received_at;
        }
    }

    /// Sets whether a log read for this stream is running; no other read is requested meanwhile.
    pub const fn set_reading(&mut self, reading: bool) {
        self.is_reading = reading;
    }

    /// Records that `blocks`, which continue the stream, are sent now. Returns the message that
    /// precedes them.
    pub fn ship(
        &mut self,
        now: Micros,
        blocks: &[Block],
        commit: Lsn,
        retain_from: Lsn,
    ) -> Message {
        let start = self.next;
        let mut lens = Vec::with_capacity(blocks.len());
        for block in blocks {
            let stored = block.stored().len() as u64;
            lens.push((block.header().true_len, block.header().stored_len));
            self.unacked.push_back(UnackedBlock {
                end: block.end(),
                hash_after: block.hash_after(),
                stored_bytes: stored,
            });
            self.unacked_bytes = self.unacked_bytes.saturating_add(stored);
            self.shipped_bytes = self.shipped_bytes.saturating_add(stored);
            self.next = block.end();
        }

        self.on_sent(now, commit);
        Message::Data { start, commit, retain_from, lens }
    }

    /// Returns a `Keepalive` if nothing was sent within `quiet`. It is for a connection on which
    /// streaming has not begun, where no commit LSN can be announced.
    pub fn due_keepalive(&mut self, now: Micros, quiet: Duration) -> Option<Message> {
        if now.since(self.last_sent_at) < quiet {
            return None;
        }

        self.last_sent_at = now;
        Some(Message::Keepalive)
    }

    const fn on_sent(&mut self, now: Micros, commit: Lsn) {
        self.sent_commit = commit;
        self.last_sent_at = now;
        self.commit_due_since = None;
    }

    /// Returns a `Commit` message if one is due. It is due when the replica has not known the
    /// commit LSN for `delay`, or when nothing was sent for `quiet`. The delay avoids most of these
    /// messages, because the next block contains the commit LSN too.
    pub fn due_commit(
        &mut self,
        now: Micros,
        commit: Lsn,
        retain_from: Lsn,
        delay: Duration,
        quiet: Duration,
    ) -> Option<Message> {
        if !matches!(self.stage, SenderStage::Streaming) {
            return None;
        }

        if commit > self.sent_commit && self.commit_due_since.is_none() {
            self.commit_due_since = Some(now);
        }

        let owed = self.commit_due_since.is_some_and(|since| now.since(since) >= delay);
        if !owed && now.since(self.last_sent_at) < quiet {
            return None;
        }

        self.on_sent(now, commit);
        Some(Message::Commit { commit, retain_from })
    }

    /// Returns since when the replica has not been told the current commit LSN.
    #[must_use]
    pub const fn commit_due_since(&self) -> Option<Micros> {
        self.commit_due_since
    }

    /// Processes an acknowledgement. Pass `true` for `checked`; only the tests that switch off
    /// rule S1 accept an acknowledgement without comparing it with what was sent.
    ///
    /// # Errors
    /// [`AckError`]; nothing is acknowledged then.
    pub fn on_ack(
        &mut self,
        received: Lsn,
        durable: Lsn,
        hash: RunningHash,
        applied: Lsn,
        checked: bool,
    ) -> Result<(), AckError> {
        if checked {
            if self.stage != SenderStage::Streaming {
                return Err(AckError::BeforeStreaming);
            }
            if durable > self.next || received > self.next {
                return Err(AckError::BeyondSent {
                    durable: durable.max(received),
                    sent: self.next,
                });
            }

            if durable < self.durable {
                return Err(AckError::MovedBack { durable, before: self.durable });
            }
        }

        let unacked_before = self.unacked_bytes;
        let mut matched = durable == self.durable;
        while let Some(block) = self.unacked.front()
            && block.end <= durable
        {
            matched = block.end == durable && block.hash_after == hash;
            self.unacked_bytes = self.unacked_bytes.saturating_sub(block.stored_bytes);
            self.unacked.pop_front();
        }

        if checked && !matched {
            return Err(AckError::HashMismatch { durable });
        }

        self.sample_rate(unacked_before - self.unacked_bytes);
        self.durable = self.durable.max(durable);
        self.received = self.received.max(received);
        self.applied = self.applied.max(applied);
        Ok(())
    }
}

#[cfg(feature = "model")]
impl Sender {
    /// Hashes the state that determines the stream's behaviour, for the model checker. Times and
    /// counters are left out.
    #[doc(hidden)]
    pub fn fingerprint<H: std::hash::Hasher>(&self, into: &mut H) {
        use std::hash::Hash;

        let Self { session, next, durable, applied, sent_commit, is_reading, .. } = self;
        (self.stage as u8, session, next, durable, applied).hash(into);
        (sent_commit, is_reading, self.commit_due_since.is_some()).hash(into);
        for block in &self.unacked {
            (block.end, block.hash_after.0).hash(into);
        }
        self.unacked.len().hash(into);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_large_only_while_the_stream_is_fast() {
        let mut now = Micros(0);
        let mut sender = Sender::new(InstanceId(1), SessionId(1), u64::MAX, now);
        let mut frame_bytes = |millis_per_mib| {
            for _ in 0..40 {
                now = now.plus(Duration::from_millis(millis_per_mib));
                sender.on_received(now);
                sender.sample_rate(1 << 20);
            }
            sender.frame_bytes()
        };

        assert_eq!(frame_bytes(100), FRAME_BYTES);
        assert_eq!(frame_bytes(5), LARGE_FRAME_BYTES);
        assert_eq!(frame_bytes(100), FRAME_BYTES);
    }
}

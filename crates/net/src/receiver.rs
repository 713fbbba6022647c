//! The mirror's side of the replication stream.
//!
//! The receiver is a state machine without I/O for one stream session: it goes through the
//! handshake, agrees on a start LSN, and then receives blocks. Blocks are accepted only from the
//! current stream session and the accepted epoch, and each block is verified. The replica core
//! (`crates/replica`) appends them to the log, which checks their continuity.

use bytes::Bytes;
use outrigger_wal::{Block, Epoch, InstanceId, LogId, Lsn, RunningHash};

use crate::error::Error;
use crate::frame::split_blocks;
use crate::message::{Message, SessionId};

/// State of the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReceiverStage {
    /// The epoch is being persisted and writes in flight are finishing; then the log history is
    /// sent.
    Handshake,
    /// The log history was sent; the primary compares it with its own.
    Negotiating,
    /// The log is being truncated to the start of the stream.
    Truncating,
    /// Blocks are accepted.
    Streaming,
}

/// The mirror's end of the replication stream from the primary of one epoch. It does no I/O.
/// [`Sender`](crate::Sender) has an example.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub struct Receiver {
    primary: InstanceId,
    session: SessionId,
    epoch: Epoch,
    stage: ReceiverStage,
    last_ack: Acked,
}

/// The LSNs in an acknowledgement.
#[derive(Clone, Copy, Hash, Debug)]
struct Acked {
    received: Lsn,
    durable: Lsn,
    applied: Lsn,
}

impl Receiver {
    /// Creates the stream after a `Hello` from `primary`.
    #[must_use]
    pub const fn new(primary: InstanceId, session: SessionId, epoch: Epoch) -> Self {
        Self {
            primary,
            session,
            epoch,
            stage: ReceiverStage::Handshake,
            last_ack: Acked { received: Lsn::ZERO, durable: Lsn::ZERO, applied: Lsn::ZERO },
        }
    }

    /// Returns the primary's instance.
    #[must_use]
    pub const fn primary(&self) -> InstanceId {
        self.primary
    }

    /// Returns the connection's stream session.
    #[must_use]
    pub const fn session(&self) -> SessionId {
        self.session
    }

    /// Returns the epoch of the primary.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the state of the stream.
    #[must_use]
    pub const fn stage(&self) -> ReceiverStage {
        self.stage
    }

    /// Returns the applied LSN of the last acknowledgement.
    #[must_use]
    pub const fn acked_applied(&self) -> Lsn {
        self.last_ack.applied
    }

    /// Sets the state of the stream.
    pub const fn set_stage(&mut self, stage: ReceiverStage) {
        self.stage = stage;
    }

    /// Splits the body of a `Data` frame into verified blocks.
    ///
    /// # Errors
    /// [`Error`] if the lengths do not fit the body, or a block is invalid.
    pub fn blocks(
        &self,
        log: LogId,
        start: Lsn,
        lens: &[(u32, u32)],
        body: &Bytes,
    ) -> Result<Vec<Block>, Error> {
        split_blocks(start, lens, body.clone(), log)
    }

    /// Returns the acknowledgement that is due if there was progress since the last one; always one
    /// with `force`.
    pub fn next_ack(
        &mut self,
        received: Lsn,
        durable: Lsn,
        hash: RunningHash,
        applied: Lsn,
        force: bool,
    ) -> Option<Message> {
        if self.stage != ReceiverStage::Streaming {
            return None;
        }

        // Progress of the applied LSN alone waits for the next durable progress, or for `force`.
        if !force && self.last_ack.durable == durable {
            return None;
        }

        self.last_ack = Acked { received, durable, applied };
        Some(Message::Ack { received, durable, hash, applied })
    }
}

#[cfg(feature = "model")]
impl Receiver {
    /// Hashes the state that determines the stream's behaviour, for the model checker.
    #[doc(hidden)]
    pub fn fingerprint<H: std::hash::Hasher>(&self, into: &mut H) {
        use std::hash::Hash;

        let Self { primary, session, epoch, stage, last_ack } = self;
        (primary, session, epoch, *stage as u8, last_ack).hash(into);
    }
}

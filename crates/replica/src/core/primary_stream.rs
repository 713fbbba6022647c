//! The stream from the primary, as a mirror sees it.
//!
//! `outrigger_net::receiver` verifies the received blocks. `outrigger_wal::internals::Log::receive` refuses a
//! block that does not continue the log.

use std::time::Duration;

use bytes::Bytes;
use outrigger_net::{
    Capabilities, ConfigVersion, Envelope, Error, History, Message, Receiver, ReceiverStage,
    SessionId,
};
use outrigger_wal::{Block, Epoch, InstanceId, LogId, Lsn, Micros, RunningHash};

use super::catch_up_rounds::CatchUpRounds;
use super::event::LinkId;
use super::output::Output;

/// What the primary has announced about the log.
#[derive(Clone, Copy, Hash, Debug)]
pub(super) struct PrimaryMarks {
    /// Its commit LSN. It may lie beyond the end of the local log.
    ///
    /// It refers to the history of that primary. After an accepted loss, other blocks may lie at
    /// the same LSNs. So it is reset to the own commit LSN when this replica turns to another
    /// primary.
    pub(super) commit: Lsn,
    /// No replica needs log below this LSN.
    pub(super) retain_from: Lsn,
}

impl PrimaryMarks {
    pub(super) fn advance(&mut self, commit: Lsn, retain_from: Lsn) {
        self.commit = self.commit.max(commit);
        self.retain_from = self.retain_from.max(retain_from);
    }
}

/// Stream from the primary to this mirror.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct PrimaryStream {
    link: LinkId,
    receiver: Receiver,
    last_received: Micros,
    /// Generation of the control file that must be durable before the next answer.
    generation: u64,
    /// Where the primary told this mirror to continue, and the running hash there.
    start: Option<(Lsn, RunningHash)>,
    /// The primary's `Join` is not answered yet.
    is_joining: bool,
    /// Send an acknowledgement even if nothing has changed.
    is_ack_due: bool,
    /// The primary wants to know when everything up to this LSN is applied.
    applied_requested: Lsn,
    /// Rest of the log tail that a candidate requested: (next, end).
    tail_request: Option<(Lsn, Lsn)>,
    /// The version of the primary's configuration when it connected.
    version: ConfigVersion,
    catch_up: CatchUp,
}

/// How far a mirror has caught up on one stream. Only its status depends on this.
#[derive(Clone, Copy, Debug)]
enum CatchUp {
    /// The primary has not announced its commit LSN yet.
    Unknown,
    Behind(CatchUpRounds),
    /// The log has caught up, and this much was committed then.
    Reached(Lsn),
}

impl PrimaryStream {
    /// Creates the stream for the connection of `primary`. Its `Hello` came in this envelope.
    pub(super) const fn new(
        link: LinkId,
        primary: InstanceId,
        envelope: &Envelope,
        generation: u64,
        now: Micros,
    ) -> Self {
        Self {
            link,
            receiver: Receiver::new(primary, envelope.session, envelope.epoch),
            last_received: now,
            generation,
            start: None,
            is_joining: false,
            is_ack_due: false,
            applied_requested: Lsn::ZERO,
            tail_request: None,
            version: envelope.version,
            catch_up: CatchUp::Unknown,
        }
    }

    pub(super) const fn link(&self) -> LinkId {
        self.link
    }

    pub(super) const fn session(&self) -> SessionId {
        self.receiver.session()
    }

    pub(super) const fn primary(&self) -> InstanceId {
        self.receiver.primary()
    }

    pub(super) const fn epoch(&self) -> Epoch {
        self.receiver.epoch()
    }

    pub(super) const fn stage(&self) -> ReceiverStage {
        self.receiver.stage()
    }

    /// Returns whether this mirror follows the primary of `epoch`: the two logs agree, and it
    /// accepts blocks.
    pub(super) fn is_following(&self, epoch: Epoch) -> bool {
        self.epoch() == epoch && self.stage() == ReceiverStage::Streaming
    }

    pub(super) const fn last_received(&self) -> Micros {
        self.last_received
    }

    pub(super) const fn on_received(&mut self, now: Micros) {
        self.last_received = now;
    }

    /// Returns the generation of the control file that must be durable before the next answer.
    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) const fn set_generation(&mut self, generation: u64) {
        self.generation = generation;
    }

    pub(super) fn send(&self, message: Message, output: &mut Output<'_>) {
        output.send(self.link, self.session(), message);
    }

    /// Sends the history of the log of this replica, `from`. The primary compares it with its own.
    pub(super) fn send_welcome(
        &mut self,
        from: InstanceId,
        history: History,
        output: &mut Output<'_>,
    ) {
        self.receiver.set_stage(ReceiverStage::Negotiating);
        let protocol = Capabilities::CURRENT.protocols.1;
        let capabilities = Capabilities::CURRENT;
        self.send(Message::Welcome { from, protocol, capabilities, history }, output);
    }

    /// Sets where the primary told this mirror to continue. Log after it is truncated first.
    pub(super) const fn set_start(&mut self, from: Lsn, hash: RunningHash, generation: u64) {
        self.generation = generation;
        self.start = Some((from, hash));
        self.receiver.set_stage(ReceiverStage::Truncating);
    }

    pub(super) const fn start(&self) -> Option<(Lsn, RunningHash)> {
        self.start
    }

    /// Tells the primary that this log ends at `end`, where it continues.
    pub(super) fn send_ready(&mut self, end: Lsn, output: &mut Output<'_>) {
        self.receiver.set_stage(ReceiverStage::Streaming);
        self.start = None;
        self.is_ack_due = true;
        self.send(Message::Ready { at: end }, output);
    }

    /// Splits the body of a `Data` message into verified blocks.
    ///
    /// # Errors
    /// A block is corrupt or belongs to another log.
    pub(super) fn blocks(
        &mut self,
        log: LogId,
        start: Lsn,
        lens: &[(u32, u32)],
        body: &Bytes,
    ) -> Result<Vec<Block>, Error> {
        let blocks = self.receiver.blocks(log, start, lens, body)?;
        self.is_ack_due |= blocks.is_empty();
        self.on_commit_announced();
        Ok(blocks)
    }

    /// Handles a `Commit` message. The primary wants to know when everything committed is applied.
    pub(super) fn on_commit(&mut self, commit: Lsn) {
        self.is_ack_due = true;
        self.applied_requested = self.applied_requested.max(commit);
        self.on_commit_announced();
    }

    fn on_commit_announced(&mut self) {
        if matches!(self.catch_up, CatchUp::Unknown) {
            self.catch_up = CatchUp::Behind(CatchUpRounds::default());
        }
    }

    /// Measures this mirror as its primary does: the log has caught up once it holds what was
    /// committed at most `max_lag` ago.
    pub(super) fn observe_catch_up_round(
        &mut self,
        now: Micros,
        durable: Lsn,
        commit: Lsn,
        max_lag: Duration,
    ) {
        let CatchUp::Behind(catch_up_rounds) = &mut self.catch_up else { return };
        catch_up_rounds.observe(now, durable, commit);
        if catch_up_rounds.is_caught_up(now, max_lag) {
            self.catch_up = CatchUp::Reached(commit);
        }
    }

    /// Returns whether the log, the store and the configuration have all caught up. An older
    /// configuration may name this mirror as a member although it has left the set since.
    pub(super) fn has_caught_up(&self, applied: Lsn, known: ConfigVersion) -> bool {
        matches!(self.catch_up, CatchUp::Reached(commit) if applied >= commit)
            && known >= self.version
    }

    /// Returns whether the primary waits for records beyond `applied` to be applied.
    pub(super) fn awaits_applied(&self, applied: Lsn) -> bool {
        self.applied_requested > applied
    }

    /// Handles the primary's `Join`. The answer waits for this generation of the control file (S4).
    pub(super) const fn on_join(&mut self, generation: u64) {
        self.is_joining = true;
        self.generation = generation;
    }

    /// Confirms that this mirror has persisted that it has joined, if that was asked for.
    pub(super) fn answer_join(&mut self, output: &mut Output<'_>) {
        if std::mem::take(&mut self.is_joining) {
            self.send(Message::Joined, output);
        }
    }

    /// Acknowledges progress since the last acknowledgement, and answers a request for one.
    pub(super) fn acknowledge(
        &mut self,
        received: Lsn,
        durable: Lsn,
        hash: RunningHash,
        applied: Lsn,
        output: &mut Output<'_>,
    ) {
        // Committed blocks are applied a little later. A primary that asked for the applied LSN is
        // told then.
        let acked_applied = self.receiver.acked_applied();
        let is_applied_due = self.awaits_applied(acked_applied) && applied > acked_applied;
        let is_due = std::mem::take(&mut self.is_ack_due) || is_applied_due;
        if let Some(ack) = self.receiver.next_ack(received, durable, hash, applied, is_due) {
            self.send(ack, output);
        }
    }

    /// Handles a candidate's request for the blocks that begin from `from` up to `to` (S5).
    pub(super) const fn request_tail(&mut self, from: Lsn, to: Lsn) {
        self.tail_request = Some((from, to));
    }

    /// Returns the next LSN of the requested log tail.
    pub(super) fn next_of_tail(&self) -> Option<Lsn> {
        self.tail_request.filter(|(next, to)| next < to).map(|(next, _)| next)
    }

    /// Sends blocks of the requested log tail, from `start` on.
    pub(super) fn send_tail(
        &mut self,
        start: Lsn,
        mut blocks: Vec<Block>,
        output: &mut Output<'_>,
    ) {
        let Some((_, to)) = self.tail_request else { return };
        blocks.retain(|block| block.lsn() < to);
        let next = blocks.last().map_or(to, Block::end);
        self.tail_request = (next < to).then_some((next, to));

        let lens = blocks
            .iter()
            .map(|block| (block.header().true_len, block.header().stored_len))
            .collect();
        let message = Message::Data { start, commit: output.commit, retain_from: Lsn::ZERO, lens };
        output.send_blocks(self.link, self.session(), message, &blocks);
    }

    #[cfg(feature = "model")]
    pub(super) fn fingerprint<H: std::hash::Hasher>(
        &self,
        generations_behind: impl Fn(u64) -> u64,
        into: &mut H,
    ) {
        use std::hash::Hash;
        self.receiver.fingerprint(into);
        generations_behind(self.generation).hash(into);
        self.start.map(|(from, hash)| (from, hash.0)).hash(into);
        (self.is_joining, self.is_ack_due, self.applied_requested, self.tail_request).hash(into);
    }
}

//! Collects the actions of one step, and fills in the envelope of each outgoing message.

use outrigger_net::{Envelope, Message, RebuildRisk, SessionId};
use outrigger_wal::{Block, Epoch, Lsn, Micros};

use super::event::{Action, Event, LinkId};

/// Adds actions to a step, and builds the messages of this replica.
#[derive(Debug)]
pub(super) struct Output<'a> {
    actions: &'a mut Vec<Action>,
    /// Template of each message: the shard, the accepted epoch and the configuration version.
    envelope: Envelope,
    pub(super) now: Micros,
    /// The commit LSN that accompanies blocks.
    pub(super) commit: Lsn,
    /// No replica needs log below this LSN. This accompanies blocks too.
    pub(super) retain_from: Lsn,
}

impl<'a> Output<'a> {
    pub(super) const fn new(
        actions: &'a mut Vec<Action>,
        envelope: Envelope,
        now: Micros,
        commit: Lsn,
        retain_from: Lsn,
    ) -> Self {
        Self { actions, envelope, now, commit, retain_from }
    }

    /// Sends the messages in another epoch than the one in which this replica acts.
    pub(super) const fn in_epoch(mut self, epoch: Epoch) -> Self {
        self.envelope.epoch = epoch;
        self
    }

    pub(super) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub(super) fn send(&mut self, link: LinkId, session: SessionId, message: Message) {
        self.send_blocks(link, session, message, &[]);
    }

    /// Sends a message that announces these blocks, followed by the blocks.
    pub(super) fn send_blocks(
        &mut self,
        link: LinkId,
        session: SessionId,
        message: Message,
        blocks: &[Block],
    ) {
        let envelope = Envelope { session, ..self.envelope };
        let body = blocks.iter().map(|block| block.stored().clone()).collect();
        self.push(Action::Send { link, envelope, message, body });
    }

    /// Tells administrators and the replica at the other end that one of the two needs a base
    /// backup.
    pub(super) fn send_needs_base_backup(
        &mut self,
        link: LinkId,
        session: SessionId,
        text: String,
        risk: RebuildRisk,
    ) {
        self.push(Action::Event(Event::NeedsBaseBackup { text: text.clone(), risk }));
        self.send(link, session, Message::NeedsBaseBackup { text, risk });
    }
}

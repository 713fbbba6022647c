//! Handles the responses of other replicas: handshake messages, acknowledgements and confirmations.
//!
//! S1: an acknowledgement counts only if it belongs to the current stream session and epoch, and
//! matches the primary's log. The core checks the session and the epoch before it calls these
//! methods.

use outrigger_net::{
    AckError, Capabilities, History, Message, RebuildRisk, SessionId, ShardConfig,
};
use outrigger_wal::{DurableMark, Error, InstanceId, Lsn, Micros, RunningHash};

use super::{Admission, ConnectedPeer, Integrity, Peer, Peers};
use crate::core::durable_floor::is_below_floor;
use crate::core::event::LinkId;
use crate::core::output::Output;
use crate::rules::{Rule, Rules};

/// How a replica's answer contradicts the log or an earlier acknowledgement.
#[derive(Debug, thiserror::Error)]
pub(in crate::core) enum AnswerError {
    #[error(
        "replica {instance} acknowledged records up to {observed}, but its log was truncated to \
         {at}"
    )]
    Truncated { instance: InstanceId, observed: Lsn, at: Lsn },
    #[error(transparent)]
    Ack(#[from] AckError),
}

/// A replica that lacks log which it is known to have held.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct LostLog {
    pub(in crate::core) replica: InstanceId,
    /// Where its log ends now.
    pub(in crate::core) end: Lsn,
}

impl Peers {
    /// Sends `Start` with the LSN where the two logs part, and the running hash there. The replica
    /// checks the hash before it truncates its log or continues.
    pub(in crate::core) fn send_start(
        &mut self,
        link: LinkId,
        from: Lsn,
        hash: RunningHash,
        config: Option<&ShardConfig>,
        is_store_corrupt: bool,
        output: &mut Output<'_>,
    ) {
        let joining = self.joining();
        let Some((instance, peer)) = self.by_link(link) else { return };

        // A requested configuration may be recorded already (S4). The replica must not forget that
        // it counts, or it would mistake corruption of acknowledged records for an incomplete write.
        let in_sync =
            config.is_some_and(|config| config.is_member(instance)) || joining == Some(instance);
        if let Some(connection) = peer.connected() {
            connection.send(Message::Start { from, hash, in_sync, is_store_corrupt }, output);
        }
    }

    /// Tells a replica that it needs a base backup, because the log that it lacks was recycled.
    pub(in crate::core) fn send_needs_base_backup(
        &mut self,
        link: LinkId,
        text: String,
        output: &mut Output<'_>,
    ) {
        let connection = self.by_link(link).and_then(|(_, peer)| peer.connected());
        let session = match connection {
            Some(connection) => {
                connection.require_base_backup();
                connection.session
            }
            None => SessionId::default(),
        };
        output.send_needs_base_backup(link, session, text, RebuildRisk::None);
    }

    /// Tells a replica that it needs a base backup, because its log cannot be continued.
    pub(in crate::core) fn require_base_backup(
        &mut self,
        link: LinkId,
        error: &Error,
        risk: RebuildRisk,
        output: &mut Output<'_>,
    ) {
        let Some((instance, peer)) = self.by_link(link) else { return };
        let Some(connection) = peer.connected() else { return };
        connection.require_base_backup();
        let text = format!("replica {instance} cannot continue from the end of its log: {error}");
        output.send_needs_base_backup(link, connection.session, text, risk);
    }

    /// Handles the history that a replica has sent, and tells the replica if it has lost log (S6).
    pub(in crate::core) fn on_welcome(
        &mut self,
        link: LinkId,
        history: History,
        capabilities: &Capabilities,
        config: &ShardConfig,
        output: &mut Output<'_>,
    ) -> Option<LostLog> {
        let rules = self.rules;
        let joining = self.joining();
        let (instance, peer) = self.by_link(link)?;
        let counts = config.is_member(instance) || joining == Some(instance);

        let mut lost_log = None;
        if history.is_lost {
            peer.integrity = Integrity::Lost;
        } else if counts && peer.has_lost_log(instance, &history, config, rules) {
            peer.integrity = Integrity::LossFound;
            lost_log = Some(LostLog { replica: instance, end: history.end });
        } else if peer.integrity == Integrity::Lost {
            peer.integrity = Integrity::Intact;
        }

        if !counts || !peer.is_intact() {
            peer.observed_durable = Lsn::ZERO;
        }

        let is_unmarked = peer.integrity == Integrity::LossFound;
        let connection = peer.connected()?;
        connection.on_welcome(history, capabilities);
        if is_unmarked {
            connection.send(Message::Lost, output);
        }
        lost_log
    }

    /// Counts an acknowledgement of a closed stream session. Only tests without rule S1 do that.
    pub(in crate::core) fn count_stale_ack(&mut self, peer: InstanceId, durable: Lsn) {
        if let Some(peer) = self.by_instance.get_mut(&peer) {
            peer.observed_durable = peer.observed_durable.max(durable);
        }
    }
}

impl Peer {
    /// Returns whether this history lacks what the replica has acknowledged in this epoch, or ends
    /// below its durable floor.
    fn has_lost_log(
        &self,
        instance: InstanceId,
        history: &History,
        config: &ShardConfig,
        rules: Rules,
    ) -> bool {
        let end = DurableMark { epoch: history.followed_epoch, lsn: history.end };
        (history.end < self.observed_durable && rules.enforces(Rule::S1Session))
            || (is_below_floor(config, instance, end).is_some() && rules.enforces(Rule::S6Floor))
    }

    /// Processes one of the answers that this module handles. `is_checked` is false only in tests
    /// without rule S1.
    ///
    /// # Errors
    /// The contradiction between this answer and an earlier acknowledgement, or the log.
    pub(in crate::core) fn on_answer(
        &mut self,
        instance: InstanceId,
        message: Message,
        is_checked: bool,
        now: Micros,
    ) -> Result<(), AnswerError> {
        let observed = self.observed_durable;
        let Some(connection) = self.connected() else { return Ok(()) };

        match message {
            // S1: it acknowledged more in this epoch, so its log has been replaced since.
            Message::Ready { at } if is_checked && at < observed => {
                self.integrity = Integrity::LossFound;
                return Err(AnswerError::Truncated { instance, observed, at });
            }
            Message::Ready { at } => {
                connection.sender.on_ready(at)?;
                self.observed_durable = observed.max(at);
                // It is reachable again. The next time it disconnects, it gets the usual grace
                // period.
                self.is_deposed = false;
                self.has_timed_out = false;
                self.grace_until = Micros(0);

                // A replica persists that it is lost before it is ready.
                if self.integrity == Integrity::LossFound {
                    self.integrity = Integrity::Lost;
                }
            }
            Message::Ack { received, durable, hash, applied } => {
                connection.sender.on_ack(received, durable, hash, applied, is_checked)?;
                connection.has_acked = true;
                if durable > observed {
                    connection.last_progress = now;
                }
                self.observed_durable = observed.max(durable);
            }
            Message::Joined if connection.admission == Admission::Sent => {
                connection.admission = Admission::Confirmed;
                self.integrity = Integrity::Intact;
            }
            // Ignore answers to a request of an earlier connection.
            Message::ReadIndexAck { last_read }
                if connection.pending_read_index == Some(last_read) =>
            {
                connection.pending_read_index = None;
                self.confirmed_reads = self.confirmed_reads.max(last_read);
            }
            // More of a large block has arrived there. That counts as progress, however slow the
            // link is.
            Message::Keepalive => connection.last_progress = now,
            _ => {}
        }

        Ok(())
    }
}

impl ConnectedPeer {
    pub(in crate::core) const fn session(&self) -> SessionId {
        self.session
    }

    /// Records that the replica needs a base backup. It no longer counts as reachable.
    pub(in crate::core) const fn require_base_backup(&mut self) {
        self.sender.require_base_backup();
    }

    pub(in crate::core) fn on_received(&mut self, now: Micros) {
        self.sender.on_received(now);
        self.path.on_received(now);
    }

    fn on_welcome(&mut self, history: History, capabilities: &Capabilities) {
        self.history = Some(history);
        self.supports_read_index = capabilities.optional_features & Capabilities::READ_INDEX != 0;
    }
}

//! Answers of the other replicas: handshake, acknowledgements, confirmations.
//!
//! S1: an acknowledgement counts only in its own session and epoch, and if it matches the log. The
//! core checks session and epoch before it calls these methods.

use outrigger_net::{Capabilities, History, Message, RebuildRisk, SessionId, ShardConfig};
use outrigger_wal::{Error, InstanceId, Lsn, Micros, RunningHash};

use super::membership::reaches_durable_floor;
use super::{ConnectedPeer, Peer, Peers};
use crate::core::event::LinkId;
use crate::core::output::Output;

/// The in-sync replica with the most advanced log: the highest last epoch, then the highest end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) enum MostAdvanced {
    /// Answers are missing.
    Unknown,
    /// This replica itself.
    Own,
    Peer(InstanceId),
}

impl Peers {
    /// Compares the logs of the in-sync replicas with the last epoch and the end of the own log
    /// (S5).
    pub(in crate::core) fn most_advanced(
        &self,
        config: &ShardConfig,
        own: (u64, Lsn),
        skipped: &[InstanceId],
        checks_floors: bool,
    ) -> MostAdvanced {
        let mut best = own;
        let mut most_advanced = MostAdvanced::Own;
        for (instance, peer) in &self.by_instance {
            if !config.is_in_sync(*instance) || skipped.contains(instance) {
                continue;
            }

            let Some(history) = peer.connection().and_then(ConnectedPeer::history) else {
                return MostAdvanced::Unknown;
            };

            // A replica whose log ends below its durable floor does not count. Like one that does
            // not answer, it leaves the in-sync set (S2).
            if checks_floors && !reaches_durable_floor(config, *instance, history) {
                return MostAdvanced::Unknown;
            }

            let last_epoch = history.epochs.last().map_or(0, |entry| entry.epoch.number);
            if (last_epoch, history.end) > best {
                best = (last_epoch, history.end);
                most_advanced = MostAdvanced::Peer(*instance);
            }
        }

        most_advanced
    }

    /// Sends `Start` with the LSN where the two logs part, and the running hash there. The replica
    /// checks the hash before it truncates its log or continues.
    pub(in crate::core) fn send_start(
        &mut self,
        link: LinkId,
        from: Lsn,
        hash: RunningHash,
        config: Option<&ShardConfig>,
        output: &mut Output<'_>,
    ) {
        let Some((instance, peer)) = self.by_link(link) else { return };

        // A requested configuration may be recorded already (S4). The replica must know that
        // commits wait for it. Otherwise it would mistake corruption of acknowledged records for an
        // incomplete write.
        let in_sync = config.is_some_and(|config| config.is_in_sync(instance))
            || peer.join.is_some_and(|join| join.is_requested());
        if let Some(connection) = peer.connected() {
            connection.send(Message::Start { from, hash, in_sync }, output);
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

    /// Counts an acknowledgement of a closed session. Only tests without rule S1 do that.
    pub(in crate::core) fn count_stale_ack(&mut self, peer: InstanceId, durable: Lsn) {
        if let Some(peer) = self.by_instance.get_mut(&peer) {
            peer.observed_durable = peer.observed_durable.max(durable);
        }
    }
}

impl Peer {
    /// Returns whether commits wait for this replica, which `instance` serves.
    pub(super) fn blocks_commits(&self, config: &ShardConfig, instance: InstanceId) -> bool {
        config.is_in_sync(instance) || self.join.is_some()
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
        in_sync: bool,
        is_checked: bool,
        now: Micros,
    ) -> Result<(), String> {
        let observed = self.observed_durable;
        let blocks_commits = in_sync || self.join.is_some();
        let Some(connection) = self.connected() else { return Ok(()) };

        match message {
            Message::Welcome { history, capabilities, .. } => {
                if history.end < observed && is_checked && blocks_commits {
                    // It lost records that it had acknowledged. It must leave the in-sync set
                    // before it counts again (S2).
                    self.is_incomplete = true;
                    return Err(format!(
                        "replica {instance} acknowledged records up to {observed}, but its log \
                         now ends at {}",
                        history.end
                    ));
                }

                connection.on_welcome(history, &capabilities);
                if !blocks_commits {
                    self.observed_durable = Lsn::ZERO;
                }
            }
            // S1: it acknowledged more in this epoch, so its log has been replaced since.
            Message::Ready { at } if is_checked && blocks_commits && at < observed => {
                self.is_incomplete = true;
                return Err(format!(
                    "replica {instance} acknowledged records up to {observed}, but its log was \
                     truncated to {at}"
                ));
            }
            Message::Ready { at } => {
                connection.sender.on_ready(at).map_err(|error| error.to_string())?;
                self.observed_durable = observed.max(at);
                // It is reachable again. The next time it disconnects, it gets the usual grace
                // period.
                self.is_deposed = false;
                self.is_incomplete = false;
                self.grace_until = Micros(0);
            }
            Message::Ack { received, durable, hash, applied } => {
                let result = connection.sender.on_ack(received, durable, hash, applied, is_checked);
                result.map_err(|error| error.to_string())?;
                connection.has_acked = true;
                if durable > observed {
                    connection.last_progress = now;
                }
                self.observed_durable = observed.max(durable);
            }
            Message::Joined { durable } => {
                if let Some(join) = self.join.as_mut() {
                    join.on_joined(durable);
                }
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

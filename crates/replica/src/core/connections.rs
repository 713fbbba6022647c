//! Dispatches connection events and messages from other replicas to the right part of the core.
//!
//! S0: a primary steps down when a mirror reports a higher epoch. S1: an acknowledgement counts
//! only in the stream session and epoch in which it was sent.

use bytes::Bytes;
use outrigger_net::{
    Capabilities, Envelope, History, Message, RebuildRisk, RefusalReason, Role as PeerRole,
    SessionId,
};
use outrigger_wal::internals::Fetch;
use outrigger_wal::{Error, InstanceId, Lsn};

use super::ReplicaCore;
use super::event::{Action, Event, LinkId};
use super::log_reads::ReadPurpose;
use super::switchover::{Requesters, SwitchoverRequest};
use crate::rules::Rule;

impl ReplicaCore {
    /// Sends `Hello` on a new connection.
    pub(super) fn on_connected(&mut self, link: LinkId, out: &mut Vec<Action>) {
        self.on_spare_connected(link, out);
        let session = SessionId(self.random.u64(..));
        let window = self.options.window_bytes;
        let config = self.config.as_deref();
        let peers = self.phase.peers_mut();
        let peer =
            peers.and_then(|peers| peers.on_connected(link, session, window, config, self.now));
        let Some(to) = peer else {
            out.push(Action::Hangup(link));
            return;
        };

        let hello = Message::Hello {
            role: PeerRole::Primary,
            from: self.instance(),
            to,
            log: self.log.id(),
            capabilities: Capabilities::CURRENT,
            history: self.history(),
        };
        self.output(out).send(link, session, hello);
    }

    /// Lets a connection to another address replace the silent one.
    fn on_spare_connected(&mut self, link: LinkId, out: &mut Vec<Action>) {
        let Some(peers) = self.phase.peers_mut() else { return };
        let Some((replica, silent)) = peers.on_spare_connected(link, self.now, &self.options)
        else {
            return;
        };

        out.push(Action::Event(Event::Rerouted { replica }));
        out.push(Action::Hangup(silent));
        self.on_closed(silent);
        if let Some(peers) = self.phase.peers_mut() {
            peers.replace_connection(replica, link);
        }
    }

    /// Handles the closing of a connection, whichever side closed it.
    pub(super) fn on_closed(&mut self, link: LinkId) {
        let now = self.now;
        if let Some(peers) = self.phase.peers_mut()
            && peers.on_spare_failed(link, now, &self.options)
        {
            return;
        }

        self.reads.forget_link(link);
        let jitter = self.random.u64(..);
        let config = self.config.as_deref();
        let end = self.log.end();
        let peer = self
            .phase
            .peers_mut()
            .and_then(|peers| peers.on_closed(link, config, end, now, jitter));

        if let Some(peer) = peer {
            self.links.on_closed(link, peer);
        } else if self.phase.stream_on(link).is_some() {
            self.on_stream_closed();
        }
    }

    /// Closes a connection to a mirror.
    pub(super) fn drop_connection(&mut self, link: LinkId, reason: &str, out: &mut Vec<Action>) {
        out.push(Action::Event(Event::Refused { text: reason.to_owned() }));
        out.push(Action::Hangup(link));
        self.on_closed(link);
    }

    /// Dispatches a message by the connection it arrived on.
    pub(super) fn on_message(
        &mut self,
        link: LinkId,
        envelope: &Envelope,
        message: Message,
        body: &Bytes,
        out: &mut Vec<Action>,
    ) {
        let id = self.control.identity;
        if envelope.cluster != id.cluster || envelope.shard != id.shard {
            let reason = if envelope.cluster == id.cluster {
                RefusalReason::WrongShard
            } else {
                RefusalReason::WrongCluster
            };

            let text = format!(
                "the message is for cluster {}, shard {}; this replica belongs to cluster {}, \
                 shard {}",
                envelope.cluster, envelope.shard, id.cluster, id.shard
            );
            self.refuse(link, envelope.session, reason, text, out);
            self.on_closed(link);
        } else if matches!(message, Message::Hello { .. }) {
            self.on_hello(link, envelope, &message, out);
        } else if self.phase.stream_on(link).is_some() {
            self.on_primary_message(link, envelope, message, body, out);
        } else if self.phase.peers_mut().is_some_and(|peers| peers.by_link(link).is_some()) {
            self.on_peer_message(link, envelope, message, body, out);
        } else {
            self.on_stale_message(link, &message);
        }
    }

    /// S1: counts a message of a closed stream session and otherwise ignores it.
    fn on_stale_message(&mut self, link: LinkId, message: &Message) {
        self.counters.refusals = self.counters.refusals.saturating_add(1);
        if !self.rules.enforces(Rule::S1Session)
            && let Message::Ack { durable, .. } = message
            && let Some(peer) = self.links.closed_peer(link)
            && let Some(peers) = self.phase.peers_mut()
        {
            peers.count_stale_ack(peer, *durable);
        }
    }

    /// Handles a message from a mirror.
    fn on_peer_message(
        &mut self,
        link: LinkId,
        envelope: &Envelope,
        message: Message,
        body: &Bytes,
        out: &mut Vec<Action>,
    ) {
        // S0: a higher epoch ends this one, whatever the message says.
        if envelope.epoch.number > self.control.epoch.number && self.rules.enforces(Rule::S0Epoch) {
            self.step_down("a replica has accepted a higher epoch", out);
            out.push(Action::ReadConfig);
            return;
        }

        let now = self.now;
        let is_checked = self.rules.enforces(Rule::S1Session);
        let Some((instance, peer)) = self.phase.peers_mut().and_then(|peers| peers.by_link(link))
        else {
            return;
        };
        let Some(connection) = peer.connected() else { return };

        let is_current =
            envelope.session == connection.session() && envelope.epoch == self.control.epoch;
        if let Message::Refuse { reason, text } = message {
            self.on_refused(link, reason, &text, out);
            return;
        }
        if is_checked && !is_current {
            self.drop_connection(
                link,
                "the message belongs to another stream session or epoch",
                out,
            );
            return;
        }

        connection.on_received(now);
        match message {
            Message::Welcome { from, .. } if from != instance => {
                self.drop_connection(link, "the replica sent an unexpected message", out);
            }
            Message::Welcome { history, capabilities, .. } => {
                self.on_welcome(link, history, &capabilities, out);
            }
            Message::Ready { .. }
            | Message::Ack { .. }
            | Message::Joined
            | Message::ReadIndexAck { .. }
            | Message::Keepalive => {
                // A member that was rebuilt needs the log of its base backup no longer.
                if matches!(message, Message::Joined) {
                    self.slots.release_rebuild(instance);
                }

                if let Err(error) = peer.on_answer(instance, message, is_checked, now) {
                    self.counters.refusals = self.counters.refusals.saturating_add(1);
                    out.push(Action::Event(Event::InvalidAck { text: error.to_string() }));
                    out.push(Action::Hangup(link));
                    self.on_closed(link);
                }
            }
            Message::Data { start, lens, .. } => self.on_tail_blocks(link, start, &lens, body, out),
            Message::NeedsBaseBackup { text, risk } => {
                out.push(Action::Event(Event::NeedsBaseBackup { text, risk }));
                connection.require_base_backup();
                self.drop_connection(link, "the replica needs a base backup", out);
            }
            Message::Switchover { to, timeout_millis } if to == instance => {
                let request = SwitchoverRequest::from_mirror(envelope, to, timeout_millis);
                self.on_switchover_request(request, Requesters::MIRROR, out);
            }
            _ => self.drop_connection(link, "the replica sent an unexpected message", out),
        }
    }

    fn on_welcome(
        &mut self,
        link: LinkId,
        history: History,
        capabilities: &Capabilities,
        out: &mut Vec<Action>,
    ) {
        let mut output = self.output(out);
        if let Some(peers) = self.phase.peers_mut()
            && let Some(config) = &self.config
            && let Some(lost) = peers.on_welcome(link, history, capabilities, config, &mut output)
        {
            out.push(Action::Event(Event::ReplicaLost { replica: lost.replica, end: lost.end }));
        }
    }

    fn on_refused(
        &mut self,
        link: LinkId,
        reason: RefusalReason,
        text: &str,
        out: &mut Vec<Action>,
    ) {
        self.drop_connection(link, &format!("{reason:?}: {text}"), out);
        if matches!(
            reason,
            RefusalReason::StaleEpoch | RefusalReason::StaleVersion | RefusalReason::EpochConflict
        ) {
            // The refusal names a newer epoch or version. The configuration store tells which one
            // is current.
            out.push(Action::ReadConfig);
        }
    }

    /// Dials replicas, closes silent and stalled connections, and tells connected replicas where to
    /// start.
    pub(super) fn poll_connections(&mut self, out: &mut Vec<Action>) {
        let is_start_due = self.phase.primary().is_some_and(|primary| primary.peers.is_start_due());
        let own_history = is_start_due.then(|| self.history());
        let end = self.log.end();
        let mut output = self.output(out);
        let Some(peers) = self.phase.peers_mut() else { return };
        let Some(config) = &self.config else { return };

        let due = peers.poll_connections(
            config,
            &self.options,
            end,
            own_history.as_ref(),
            &mut self.links,
            &mut output,
        );
        for (link, reason) in due.lost {
            self.drop_connection(link, reason, out);
        }

        for (link, at) in due.start {
            self.send_start(link, at, out);
        }

        let mut output = self.output(out);
        if let Some(peers) = self.phase.peers_mut()
            && let Some(config) = &self.config
        {
            peers.poll_paths(config, &self.options, &mut self.links, &mut output);
        }
    }

    /// Ends the grace period of a mirror that holds up commits. A pair then goes on without
    /// it, as without any absent mirror (S2).
    pub(super) fn on_mirror_disk_failed(&mut self, mirror: InstanceId, out: &mut Vec<Action>) {
        let Some(primary) = self.phase.primary() else { return };
        let Some(config) = &self.config else { return };
        let end = self.log.end();
        let now = self.now;
        let Some(link) = primary.peers.stalled_link(mirror, config, &self.options, end, now) else {
            return;
        };

        self.drop_connection(link, "the disk of the replica has failed", out);
        if let Some(peers) = self.phase.peers_mut() {
            peers.end_grace(mirror);
        }
    }

    fn send_start(&mut self, link: LinkId, at: Lsn, out: &mut Vec<Action>) {
        if let Some(hash) = self.log.hash_at(at) {
            let mut output = self.output(out);
            if let Some(peers) = self.phase.peers_mut() {
                let is_store_corrupt = self.store_corruption.is_some();
                peers.send_start(
                    link,
                    at,
                    hash,
                    self.config.as_deref(),
                    is_store_corrupt,
                    &mut output,
                );
            }
            return;
        }

        match self.log.fetch(at, 1) {
            Ok(Fetch::Read { file, at: offset, len }) => {
                let purpose = ReadPurpose::Start(link, at);
                out.push(self.reads.begin(purpose, file, offset, len, &mut self.ops));
            }
            Ok(_) => {
                let reason = "the replica's log does not end at a block boundary of this log";
                self.drop_connection(link, reason, out);
            }
            Err(error) => self.cannot_continue(link, &error, RebuildRisk::Unproven, out),
        }
    }

    /// Requires a base backup for a replica whose log cannot be continued.
    pub(super) fn cannot_continue(
        &mut self,
        link: LinkId,
        error: &Error,
        risk: RebuildRisk,
        out: &mut Vec<Action>,
    ) {
        let mut output = self.output(out);
        if let Some(peers) = self.phase.peers_mut() {
            peers.require_base_backup(link, error, risk, &mut output);
        }
    }
}

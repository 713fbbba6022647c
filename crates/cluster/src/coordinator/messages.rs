//! The messages of admitted peers, and what the coordinator sends them.
//!
//! An instance reads its configuration, asks to change it by compare-and-swap, reports its
//! progress, and answers heartbeat requests. Requests of administrators and clients go on to
//! [`super::commands`]. Every message has passed the fence in [`super::handshake`] before.

use bytes::Bytes;
use outrigger_net::internals::rpc::Service;
use outrigger_net::{ConfigVersion, Envelope, Message, RefusalReason, Role, ShardConfig};
use outrigger_replica::Initiator;
use outrigger_replica::internals::LinkId;
use outrigger_wal::{InstanceId, ShardId};

use super::comparisons;
use super::connections::{Peer, Requester};
use super::event::{Action, Event};
use super::handshake::{Refusal, refuse};
use super::mirror_removals::CHECK_OP;
use super::replica_reports::ReportedProgress;
use super::{CATALOG, Coordinator, PendingRecord};
use crate::catalog::Change;
use crate::failover::detect::DetectorInput;
use crate::failover::heartbeat::Heartbeat;

/// An instance's request to replace the configuration that it has `seen`.
#[derive(Debug)]
pub(super) struct SwapRequest {
    pub(super) requester: Requester,
    pub(super) shard: ShardId,
    pub(super) instance: InstanceId,
    pub(super) seen: ConfigVersion,
    pub(super) new: ShardConfig,
}

impl Coordinator {
    /// Handles a message of an admitted peer.
    pub(super) fn handle_message(
        &mut self,
        link: LinkId,
        peer: Peer,
        envelope: &Envelope,
        message: Message,
        out: &mut Vec<Action>,
    ) -> Result<(), Refusal> {
        self.connections.record_received(link, self.now);

        let Peer { role, shard, instance, .. } = peer;
        match (role, message) {
            (_, Message::Keepalive) => {}
            (_, Message::Request { op, service, body }) => {
                self.handle_request(Requester { link, op }, role, service, &body, out);
            }
            (Role::Instance, Message::ReadConfig { op }) => {
                let config = self.catalog.config(shard);
                self.send(link, Message::ConfigUpdate { op, config }, out);
            }
            (Role::Instance, Message::CompareAndSwap { op, expected: seen, new }) => {
                let requester = Requester { link, op };
                self.request_swap(SwapRequest { requester, shard, instance, seen, new }, out);
            }
            // A truncation of the log needs no handling, because a report from a later epoch
            // replaces all earlier ones.
            (Role::Instance, Message::Report { log_epoch, durable, commit, applied, .. }) => {
                let epoch = envelope.epoch.number;
                let progress = ReportedProgress { epoch, log_epoch, durable, commit, applied };
                self.handle_report(shard, instance, progress, out);
            }
            (Role::Instance, Message::Response { op: CHECK_OP, .. }) => {
                self.primary_answered(link, shard, out);
            }
            (Role::Instance, Message::Response { op, body }) if op >= comparisons::FIRST_OP => {
                self.fingerprint_reported(link, shard, op, &body, out);
            }
            (Role::Instance, Message::Response { body, .. }) => {
                self.handle_heartbeat(instance, &body, out)
            }
            (Role::Instance, Message::SteppedDown { epoch, at }) => {
                if self.catalog.config(shard).is_some_and(|config| config.epoch == epoch) {
                    self.primary_changes.stepped_down(shard, epoch);
                }
                self.step_downs.confirm(shard, instance, epoch, at);
            }
            (_, Message::Refuse { reason, text }) => {
                let text = format!("{instance} refused a message: {reason:?}: {text}");
                out.push(Action::Event(Event::Refused { text }));
                self.close_link(link, out);
            }
            _ => {
                let text = "the coordinator does not accept this message from this peer".to_owned();
                return refuse(RefusalReason::UnexpectedMessage, text);
            }
        }

        Ok(())
    }

    fn handle_report(
        &mut self,
        shard: ShardId,
        instance: InstanceId,
        progress: ReportedProgress,
        out: &mut Vec<Action>,
    ) {
        self.compare_report(shard, instance, progress, out);
        if !self.reports.record(shard, instance, progress, &self.catalog, self.now) {
            self.counters.stale_reports = self.counters.stale_reports.saturating_add(1);
        }
    }

    /// Handles the answer to a heartbeat request that [`Self::detect`] sent over the connection.
    fn handle_heartbeat(&mut self, instance: InstanceId, body: &Bytes, out: &mut Vec<Action>) {
        match Heartbeat::decode(body) {
            Ok(heartbeat) => {
                self.detection.heard_over_connection(instance);
                self.detect(DetectorInput::Heartbeat { from: instance, heartbeat }, out);
            }
            Err(error) => tracing::debug!(%instance, %error, "received an invalid heartbeat"),
        }
    }

    /// Decides a compare-and-swap request. One that cannot win is answered at once, every other one
    /// after the catalog has decided it.
    pub(super) fn swap_config(&mut self, swap: SwapRequest, out: &mut Vec<Action>) {
        // Only the voters change the configuration of the catalog.
        if swap.shard == CATALOG {
            return;
        }
        if let Some(won) = self.known_swap_result(&swap) {
            self.send_swap_result(swap.requester, swap.shard, won, out);
            return;
        }

        let SwapRequest { requester, shard, instance, seen, new } = swap;
        if self.records.redirect_swap(requester, shard, &new) {
            return;
        }

        let reports = self.reports.take_unrecorded(shard);
        let proposer = Initiator::Instance(instance);
        let change = Change::SwapConfig { shard, seen, new: new.clone(), proposer, reports };

        // If the record cannot be appended, the request remains unanswered, and the instance
        // repeats it.
        self.append(change, PendingRecord::Swap { requester, shard, new }, out);
    }

    /// Returns whether a request has won, if the applied catalog already settles that.
    fn known_swap_result(&self, swap: &SwapRequest) -> Option<bool> {
        let &SwapRequest { shard, instance, seen, ref new, .. } = swap;
        let rules = self.catalog.rules();
        self.catalog.read(|state| {
            // The instance repeats a request whose answer was lost.
            let register = &state.shards.get(&shard)?.register;
            if register.is_recorded(new) {
                return Some(true);
            }

            // The applied version only increases: a request that cannot win now cannot win later.
            let conflict =
                register.decide(seen, new, Initiator::Instance(instance), rules).err()?;
            tracing::debug!(
                %shard, %instance, %conflict,
                "an instance proposed a configuration change that cannot win"
            );
            Some(false)
        })
    }

    pub(super) fn send_swap_result(
        &mut self,
        requester: Requester,
        shard: ShardId,
        won: bool,
        out: &mut Vec<Action>,
    ) {
        if let Some(current) = self.catalog.config(shard) {
            let Requester { link, op } = requester;
            self.send(link, Message::CompareAndSwapResult { op, swapped: won, current }, out);
        }
    }

    pub(super) fn send(&mut self, link: LinkId, message: Message, out: &mut Vec<Action>) {
        self.connections.send(link, message, &self.catalog, out);
    }

    pub(super) fn close_silent_links(&mut self, out: &mut Vec<Action>) {
        for link in self.connections.silent(self.now) {
            self.close_link(link, out);
        }
    }

    pub(super) fn close_link(&mut self, link: LinkId, out: &mut Vec<Action>) {
        out.push(Action::CloseLink(link));
        self.link_closed(link, out);
    }

    pub(super) fn link_closed(&mut self, link: LinkId, out: &mut Vec<Action>) {
        let Some(Peer { role: Role::Instance, shard, instance, .. }) =
            self.connections.remove(link)
        else {
            return;
        };

        out.push(Action::Event(Event::InstanceDisconnected { shard, instance }));
        self.reports.forget_log_end(shard, instance);
        self.detect(DetectorInput::Disconnected { instance }, out);
    }

    /// Returns whether an instance is connected and was heard recently.
    pub(super) fn is_reachable(&self, shard: ShardId, instance: InstanceId) -> bool {
        self.connections.is_reachable(shard, instance, self.now)
    }

    /// Passes an event to failure detection. An instance that does not answer datagrams gets its
    /// heartbeat requests over its connection, too: a firewall or a wrong name is no failure.
    pub(super) fn detect(&mut self, event: DetectorInput, out: &mut Vec<Action>) {
        let earlier_actions = out.len();
        self.detection.step(event, &self.catalog, self.now, out);

        let mut pings = Vec::new();
        for action in &out[earlier_actions..] {
            if let Action::Ping { ping, .. } = action
                && self.detection.must_ask_over_connection(ping.to, self.now)
            {
                pings.push(*ping);
            }
        }

        for ping in pings {
            let Some(link) = self.connections.to(ping.shard, ping.to) else { continue };
            let body = Bytes::copy_from_slice(&ping.encode());
            let request = Message::Request { op: ping.counter, service: Service::Heartbeat, body };
            self.send(link, request, out);
        }
    }

    /// Handles a host's answer that nothing listens for datagrams on an instance's port. While the
    /// instance is connected its process exists, so a firewall must have sent that answer.
    pub(super) fn datagram_refused(&mut self, instance: InstanceId, out: &mut Vec<Action>) {
        let shard = self.detection.shard_of(instance);
        if shard.is_none_or(|shard| self.connections.to(shard, instance).is_none()) {
            self.detect(DetectorInput::ConnectionRefused { instance }, out);
        }
    }
}

//! The process as the standby, and its activation.
//!
//! A standby is a mirror of the catalog. It greets administrators, so that it can tell them where
//! the coordinator is, but the only order that it takes is to become the coordinator:
//!
//! 1. The activation is started by `outrigger standby activate`, by an operation that moves the
//!    coordinator, or, if `coordinator_failover` is automatic, by the voters' client once the
//!    coordinator is silent. That client is `VoterClient` in `outrigger-node`, which drives
//!    `QuorumClient` in `outrigger-replica`.
//! 2. The voters' client has a majority of the voters record a new epoch with this replica as the
//!    catalog's primary (S8). It refuses unless their newest configuration lists this replica as in
//!    sync. The voters then refuse the old coordinator, so that one cannot go on alone.
//! 3. The replica is promoted like any mirror. When it serves, the coordinator's step function gets
//!    [`Input::Serving`](crate::coordinator::Input::Serving) and begins to act.
//! 4. The instances, which keep dialling both addresses, are accepted here from then on.

use std::sync::Arc;

use outrigger_net::internals::rpc::{ConnectionHandle, Reply};
use outrigger_net::internals::{LocalIdentity, check_hello};
use outrigger_net::{Capabilities, Envelope, History, Message, Role};
use outrigger_replica::internals::LinkId;
use outrigger_wal::LogId;

use super::event_loop::EventLoop;
use super::events::LoopEvent;
use super::messages::Handling;
use crate::admin::{Answer, Request};
use crate::coordinator::{CATALOG, CoordinatorIdentity};

impl EventLoop {
    /// Handles the handshake and the keepalives of an administrator's connection to the standby.
    ///
    /// Such a connection stays with the event loop even after an activation, because the step
    /// function has not seen its handshake.
    pub(super) fn handle_as_standby(
        &mut self,
        link: LinkId,
        connection: &ConnectionHandle,
        envelope: Envelope,
        message: &Message,
    ) -> Handling {
        let is_standby_client = self.peers.is_standby_client(link);
        match message {
            Message::Hello { role: Role::Operator, .. }
                if is_standby_client || !self.is_serving() =>
            {
                self.greet_as_standby(link, connection, envelope, message);
                Handling::Done
            }
            Message::Keepalive if is_standby_client => Handling::Done,
            _ => Handling::Forward,
        }
    }

    fn greet_as_standby(
        &mut self,
        link: LinkId,
        connection: &ConnectionHandle,
        mut envelope: Envelope,
        hello: &Message,
    ) {
        let CoordinatorIdentity { cluster, instance, .. } = self.identity;
        let capabilities = Capabilities::CURRENT;
        let own = LocalIdentity {
            cluster,
            shard: CATALOG,
            instance,
            log: LogId::default(),
            capabilities,
        };

        // A command need not know the exact id of the cluster. It learns it from the answer.
        if envelope.cluster.accepts(cluster) {
            envelope.cluster = cluster;
        }

        match check_hello(&own, &envelope, hello) {
            Ok(negotiated) => {
                self.peers.mark_as_standby_client(link);
                let welcome = Message::Welcome {
                    from: instance,
                    protocol: negotiated.protocol,
                    capabilities,
                    history: History::default(),
                };
                connection.send(&envelope, &welcome);
                connection.keep_alive(&envelope);
            }
            Err((reason, text)) => {
                connection.send(&envelope, &Message::Refuse { reason, text });
                connection.hang_up();
            }
        }
    }

    /// Starts the activation that an administrator has asked for. [`Self::finish_activation`]
    /// sends the answer.
    pub(super) fn activate(&mut self, administrator: String, reply: Reply<Request>) {
        self.event_log.activated_by = Some(administrator);

        let voters = Arc::clone(&self.voter_client);
        let events = self.events.clone();
        tokio::spawn(async move {
            let answer = match voters.activate().await {
                Ok(text) => Answer::Done { text },
                Err(denial) => Answer::Denied(denial),
            };
            events.send(LoopEvent::ActivationEnded { reply, answer });
        });
    }

    pub(super) fn finish_activation(&mut self, reply: Reply<Request>, answer: &Answer) {
        // A later takeover must not be attributed to an administrator who was refused.
        if !matches!(answer, Answer::Done { .. }) {
            self.event_log.activated_by = None;
        }
        reply.send(answer);
    }

    /// Starts an activation as a step of an administrator's operation. A refusal is only logged,
    /// because the coordinator asks again for as long as the step is due.
    pub(super) fn activate_for_operation(&mut self, administrator: String) {
        self.event_log.activated_by = Some(administrator);

        let voters = Arc::clone(&self.voter_client);
        tokio::spawn(async move {
            if let Err(denial) = voters.activate().await {
                tracing::warn!(
                    %denial,
                    "an operation needs this standby to become the coordinator, but it cannot be \
                     activated yet"
                );
            }
        });
    }
}

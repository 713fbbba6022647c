//! The events that other threads and tasks send to the event loop.

use outrigger_net::internals::rpc::{ConnectionHandle, ConnectionHandler, Reply};
use outrigger_net::internals::{ConnectionId, PeerIdentity};
use outrigger_net::{Envelope, Message};
use tokio::sync::mpsc::UnboundedSender;

use crate::admin::{Answer, CertificateReport, Request};
use crate::coordinator::Input;
use crate::service::partition_map_writer::MapRequest;

/// An event in the loop's queue.
pub(super) enum LoopEvent {
    /// An input that goes straight to the coordinator's step function.
    Coordinator(Input),
    /// A message has arrived. Its connection holds a share of the receive window until the message
    /// is handled, so no client can fill the queue.
    Message { connection: ConnectionHandle, envelope: Envelope, message: Message },
    /// A connection has closed.
    Disconnected(ConnectionId),
    /// An agent has reported the state of its host's certificate files.
    Certificate { host: String, report: CertificateReport },
    /// The standby cannot continue from its log.
    StandbyCannotFollow { reason: String },
    /// The voters no longer list this process as a replica of the catalog, so it must exit.
    NotACatalogReplica { reason: String },
    /// The voters have decided on an administrator's request to activate this standby.
    ActivationEnded { reply: Reply<Request>, answer: Answer },
    /// The service wants to replace the partition map.
    PartitionMap(MapRequest),
}

/// The sending end of the loop's queue.
#[derive(Clone)]
pub(super) struct EventSender(UnboundedSender<LoopEvent>);

impl EventSender {
    pub(super) const fn new(sender: UnboundedSender<LoopEvent>) -> Self {
        Self(sender)
    }

    /// Queues an event. If the queue is closed, the process is exiting and the event is dropped.
    pub(super) fn send(&self, event: LoopEvent) {
        drop(self.0.send(event));
    }

    /// Queues an input for the coordinator's step function.
    pub(super) fn send_input(&self, input: Input) {
        self.send(LoopEvent::Coordinator(input));
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

impl ConnectionHandler for EventSender {
    fn message(&self, connection: &ConnectionHandle, envelope: Envelope, message: Message) {
        if is_relevant(&message, connection.peer_identity()) {
            self.send(LoopEvent::Message { connection: connection.clone(), envelope, message });
        }
    }

    fn closed(&self, connection: ConnectionId) {
        self.send(LoopEvent::Disconnected(connection));
    }
}

/// Returns whether the event loop needs a message. It needs keepalives only from instances, but
/// without TLS any peer may be one.
fn is_relevant(message: &Message, peer: Option<&PeerIdentity>) -> bool {
    let may_be_instance = peer.is_none_or(|peer| matches!(peer, PeerIdentity::Instance { .. }));
    may_be_instance || !matches!(message, Message::Keepalive)
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_wal::InstanceId;

    /// A silent instance is disconnected, so its keepalives must not be dropped.
    #[test]
    fn keepalives_are_processed_only_from_instances() {
        let instance = PeerIdentity::Instance { id: InstanceId(1), host: "h1".to_owned() };
        let others = [
            PeerIdentity::Operator("ann".to_owned()),
            PeerIdentity::Client("app".to_owned()),
            PeerIdentity::Host("h1".to_owned()),
        ];

        assert!(is_relevant(&Message::Keepalive, Some(&instance)));
        assert!(is_relevant(&Message::Keepalive, None));

        for peer in &others {
            assert!(!is_relevant(&Message::Keepalive, Some(peer)), "{peer}");
            assert!(is_relevant(&Message::ReadConfig { op: 1 }, Some(peer)), "{peer}");
        }
    }
}

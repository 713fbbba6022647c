//! The connections between the two replicas of the model, and the messages in flight.
//!
//! `world` delivers messages to the replica cores, `steps` decides which one is next.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::{Envelope, Message, encode_frame};
use outrigger_replica::internals::{Input, LinkId};

use super::world::World;

/// A message with its fingerprint.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) envelope: Envelope,
    pub(super) message: Message,
    pub(super) body: Bytes,
    pub(super) fingerprint: u64,
}

/// An entry in one direction of a connection.
#[derive(Clone, Debug)]
pub(super) enum Item {
    Frame(Arc<Packet>),
    Closed,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Endpoint {
    pub(super) node: usize,
    pub(super) link: LinkId,
    pub(super) is_open: bool,
}

/// A connection. The messages of `in_flight[side]` go from `ends[side]` to the other end.
#[derive(Clone, Debug)]
pub(super) struct Conn {
    pub(super) ends: [Endpoint; 2],
    pub(super) in_flight: [VecDeque<Item>; 2],
    pub(super) is_cut: bool,
}

/// A message that arrives after its connection has closed.
#[derive(Clone, Debug)]
pub(super) struct StaleMessage {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) packet: Arc<Packet>,
}

/// Whether a frame is kept when it is delivered, so that it can arrive again as a stale message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    Once,
    AgainLater,
}

impl World {
    fn find_connection(&self, node: usize, link: LinkId) -> Option<(usize, usize)> {
        self.conns.iter().enumerate().find_map(|(connection, conn)| {
            let is_link = |end: &Endpoint| end.node == node && end.link == link && end.is_open;
            conn.ends.iter().position(is_link).map(|side| (connection, side))
        })
    }

    pub(super) fn send(
        &mut self,
        node: usize,
        link: LinkId,
        envelope: Envelope,
        message: Message,
        body: &[Bytes],
    ) {
        let Some((connection, side)) = self.find_connection(node, link) else { return };
        let mut hasher = DefaultHasher::new();
        match encode_frame(&envelope, &message) {
            Ok(bytes) => bytes.hash(&mut hasher),
            Err(error) => self.record_violation(error.to_string()),
        }

        let body: Bytes = match body {
            [] => Bytes::new(),
            [part] => part.clone(),
            parts => parts.concat().into(),
        };
        body.hash(&mut hasher);

        let fingerprint = hasher.finish();
        let packet = Arc::new(Packet { envelope, message, body, fingerprint });
        let conn = &mut self.conns[connection];
        if conn.is_cut || !conn.ends[1 - side].is_open {
            let to = conn.ends[1 - side].node;
            self.on_undelivered(node, to, &packet);
            return;
        }

        // A repeated commit LSN adds no information, so it adds no state either.
        if matches!(packet.message, Message::Commit { .. })
            && let Some(Item::Frame(last)) = conn.in_flight[side].back()
            && last.fingerprint == packet.fingerprint
        {
            return;
        }
        conn.in_flight[side].push_back(Item::Frame(packet));
    }

    /// Handles a message that does not arrive. An acknowledgement can arrive later.
    pub(super) fn on_undelivered(&mut self, from: usize, to: usize, packet: &Arc<Packet>) {
        if matches!(packet.message, Message::Ack { .. }) {
            self.stale_message = Some(StaleMessage { from, to, packet: Arc::clone(packet) });
        }
    }

    pub(super) fn close_link(&mut self, node: usize, link: LinkId) {
        let Some((connection, side)) = self.find_connection(node, link) else { return };
        self.close_side(connection, side);
    }

    /// Closes one end. Its messages still arrive, then the other end learns of it.
    pub(super) fn close_side(&mut self, connection: usize, side: usize) {
        let conn = &mut self.conns[connection];
        conn.ends[side].is_open = false;
        let from = conn.ends[1 - side].node;
        let to = conn.ends[side].node;
        let lost = std::mem::take(&mut conn.in_flight[1 - side]);
        let other_is_open = conn.ends[1 - side].is_open;
        if other_is_open && !conn.is_cut {
            conn.in_flight[side].push_back(Item::Closed);
        }
        if !other_is_open {
            self.conns.remove(connection);
        }

        for item in lost {
            if let Item::Frame(packet) = item {
                self.on_undelivered(from, to, &packet);
            }
        }
    }

    /// Cuts a connection. Messages from a side in `lose` do not arrive. Then both ends learn of the
    /// cut.
    pub(super) fn cut_connection(&mut self, connection: usize, lose: [bool; 2]) {
        for (side, lose) in lose.into_iter().enumerate() {
            let conn = &mut self.conns[connection];
            conn.is_cut = true;
            let from = conn.ends[side].node;
            let to = conn.ends[1 - side].node;
            let lost =
                if lose { std::mem::take(&mut conn.in_flight[side]) } else { VecDeque::new() };

            conn.in_flight[side].push_back(Item::Closed);
            for item in lost {
                if let Item::Frame(packet) = item {
                    self.on_undelivered(from, to, &packet);
                }
            }
        }
    }

    /// Delivers the next entry of one direction.
    pub(super) fn deliver(&mut self, connection: usize, side: usize, delivery: Delivery) {
        let conn = &mut self.conns[connection];
        let to = conn.ends[1 - side];
        let from = conn.ends[side].node;
        match conn.in_flight[side].pop_front() {
            Some(Item::Frame(packet)) => {
                if delivery == Delivery::AgainLater {
                    self.stale_message =
                        Some(StaleMessage { from, to: to.node, packet: Arc::clone(&packet) });
                }
                if to.is_open {
                    self.deliver_packet(to, &packet);
                }
            }
            Some(Item::Closed) => {
                conn.ends[1 - side].is_open = false;
                if !conn.ends[side].is_open {
                    self.conns.remove(connection);
                }
                if to.is_open {
                    self.step(to.node, Input::Closed(to.link));
                }
            }
            None => {}
        }
    }

    pub(super) fn deliver_packet(&mut self, to: Endpoint, packet: &Packet) {
        let Packet { envelope, message, body, .. } = packet.clone();
        self.step(to.node, Input::Frame { link: to.link, envelope, message, body });
    }
}

//! Simulated connections with delays, stalls, one-way partitions, and cuts in the middle of a
//! frame.
//!
//! Each direction of a connection delivers its frames in order and without gaps until the
//! connection is cut. The frames after the cut arrive late or never, as `stale_frames` decides.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use outrigger_net::internals::FrameDecoder;
use outrigger_net::{Envelope, Frame, FrameLimits, Message, encode_frame};
use outrigger_replica::internals::{Input, LinkId};
use outrigger_wal::Micros;
use tokio_util::codec::Decoder as _;

use super::node::ProcessId;
use super::stale_frames::StaleFrames;
use super::{ControlPlane, World};
use crate::rng::Rng;

/// The links from this number on belong to the control plane, those below it to replica cores.
pub(crate) const FIRST_CONTROL_LINK: LinkId = LinkId(1 << 40);

/// A message in flight.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) envelope: Envelope,
    pub(crate) message: Message,
    pub(crate) body: Bytes,
}

impl Packet {
    /// Creates the packet of a message. Some packets are encoded and decoded again in random
    /// pieces, to test the frame format.
    fn pack(
        envelope: Envelope,
        message: Message,
        body: &[Bytes],
        rng: &mut Rng,
        per_mille: u32,
    ) -> Result<Self, String> {
        let joined = match body {
            [] => Bytes::new(),
            [part] => part.clone(),
            parts => parts.concat().into(),
        };
        if !rng.chance_per_mille(per_mille) {
            return Ok(Self { envelope, message, body: joined });
        }

        let head = encode_frame(&envelope, &message).map_err(|error| error.to_string())?;
        let stream = [head, joined].concat();
        let mut decoder = FrameDecoder::new(FrameLimits::open(1 << 20));
        let mut buffer = BytesMut::new();
        let mut rest = stream.as_slice();

        loop {
            let frame = decoder.decode(&mut buffer).map_err(|error| error.to_string())?;
            if let Some(Frame { envelope: decoded_envelope, message: decoded, body }) = frame {
                if decoded_envelope != envelope || decoded != message || !stream.ends_with(&body) {
                    return Err(format!("{message:?} was decoded as {decoded:?}"));
                }
                return Ok(Self { envelope, message, body });
            }

            if rest.is_empty() {
                return Err(format!("{message:?} cannot be decoded from its encoding"));
            }

            let len = usize::try_from(rng.range(1..70_000)).unwrap_or(1).min(rest.len());
            let (piece, others) = rest.split_at(len);
            buffer.extend_from_slice(piece);
            rest = others;
        }
    }
}

/// Checks that the beginning of a frame, cut at any byte, decodes to nothing.
fn check_partial_frame(packet: &Packet, rng: &mut Rng) -> Result<(), String> {
    let mut stream = encode_frame(&packet.envelope, &packet.message)
        .map_err(|error| error.to_string())?
        .to_vec();
    stream.extend_from_slice(&packet.body);

    // Half of the cuts are near the end of the frame.
    let len = stream.len() as u64;
    let read =
        if rng.chance_per_mille(500) { rng.below(len) } else { len - 1 - rng.below(len.min(64)) };
    stream.truncate(usize::try_from(read).unwrap_or(0));
    let mut decoder = FrameDecoder::new(FrameLimits::open(1 << 20));
    let mut buffer = BytesMut::new();
    for piece in stream.chunks(60_000) {
        buffer.extend_from_slice(piece);
        match decoder.decode(&mut buffer) {
            Ok(None) => {}
            Ok(Some(_)) => {
                return Err(format!("{read} of {len} bytes were decoded as {:?}", packet.message));
            }
            Err(error) => return Err(format!("{read} of {len} bytes were refused: {error}")),
        }
    }
    Ok(())
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoint {
    pub(super) process: ProcessId,
    pub(super) link: LinkId,
    /// The process has closed this end, or has learned that the connection is closed.
    closed: bool,
}

impl Endpoint {
    pub(super) const fn is_control_link(self) -> bool {
        self.link.0 >= FIRST_CONTROL_LINK.0
    }
}

/// One direction of a connection. The two directions of a connection have the numbers 2n and 2n+1,
/// and the even one leads away from the process that dialled.
pub(super) struct Direction {
    pub(super) from: Endpoint,
    in_flight: VecDeque<Packet>,
    /// When the last packet in flight arrives.
    last_arrival: Micros,
    /// When the last packet has left the sender, at the bandwidth of the topology.
    busy_until: Micros,
    stalled_until: Micros,
    is_cut: bool,
    pub(super) stale: StaleFrames,
}

pub(super) const fn reverse(direction: usize) -> usize {
    direction ^ 1
}

/// The behaviour of the network. Times are in microseconds, probabilities per mille.
#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkConditions {
    /// The delay of a packet.
    pub(crate) delay_micros: Range<u64>,
    /// The probability of an additional delay of up to 60 ms.
    pub(crate) slow_per_mille: u32,
    /// The probability that the undelivered packets of a closed connection arrive late.
    pub(crate) late_per_mille: u32,
    /// The probability that a message is encoded and decoded again.
    pub(crate) encode_per_mille: u32,
    /// The delay of a datagram. Heartbeats, votes and the messages of a scripted coordinator are
    /// simulated as datagrams.
    pub(crate) datagram_micros: Range<u64>,
    pub(crate) loss_per_mille: u32,
    pub(crate) duplicate_per_mille: u32,
    /// The delay of the duplicate of a datagram.
    pub(crate) duplicate_micros: Range<u64>,
}

const SLOW_MICROS: Range<u64> = 1_000..60_000;

pub(crate) struct Network {
    pub(super) directions: Vec<Direction>,
    /// Until when nothing passes from one host to another.
    pub(crate) blocked: BTreeMap<(usize, usize), Micros>,
    pub(crate) conditions: NetworkConditions,
    pub(crate) rng: Rng,
    /// Directions whose remaining packets arrive after their nodes have reconnected.
    pub(super) awaiting_reconnect: Vec<usize>,
    /// In scripted runs: the last acknowledgement from one node to another.
    pub(crate) last_acks: BTreeMap<(usize, usize), Packet>,
}

impl Network {
    pub(super) const fn new(conditions: NetworkConditions, rng: Rng) -> Self {
        Self {
            directions: Vec::new(),
            blocked: BTreeMap::new(),
            conditions,
            rng,
            awaiting_reconnect: Vec::new(),
            last_acks: BTreeMap::new(),
        }
    }

    pub(crate) fn delay(&mut self) -> Duration {
        let usual = self.rng.micros(self.conditions.delay_micros.clone());
        let is_slow = self.rng.chance_per_mille(self.conditions.slow_per_mille);
        if is_slow { usual + self.rng.micros(SLOW_MICROS) } else { usual }
    }

    pub(crate) fn datagram_delay(&mut self) -> Duration {
        let usual = self.rng.micros(self.conditions.datagram_micros.clone());
        let slow = self.conditions.slow_per_mille;
        let is_slow = slow > 0 && self.rng.chance_per_mille(slow);
        if is_slow { usual + self.rng.micros(SLOW_MICROS) } else { usual }
    }

    /// Returns the delay of each arrival of a datagram, which may be lost or duplicated.
    pub(crate) fn datagram_arrivals(&mut self) -> Vec<Duration> {
        let mut delays = Vec::new();
        if !self.rng.chance_per_mille(self.conditions.loss_per_mille) {
            delays.push(self.datagram_delay());
        }

        let duplicates = self.conditions.duplicate_per_mille;
        if duplicates > 0 && self.rng.chance_per_mille(duplicates) {
            delays.push(self.rng.micros(self.conditions.duplicate_micros.clone()));
        }
        delays
    }

    /// Returns the direction in which a process sends on a link, unless it has closed the link.
    fn find(&self, process: ProcessId, link: LinkId) -> Option<usize> {
        let is_link = |direction: &Direction| {
            direction.from.process == process && direction.from.link == link
        };
        self.directions
            .iter()
            .rposition(is_link)
            .filter(|direction| !self.directions[*direction].from.closed)
    }

    pub(super) fn receiver(&self, direction: usize) -> Endpoint {
        self.directions[reverse(direction)].from
    }

    /// Returns the nodes of the sender and of the receiver.
    pub(super) fn nodes(&self, direction: usize) -> (usize, usize) {
        (self.directions[direction].from.process.node, self.receiver(direction).process.node)
    }

    /// Returns the receiving end of the newest open connection from one node to another.
    pub(crate) fn newest_connection(&self, from: usize, to: usize) -> Option<Endpoint> {
        let leads = |direction: &usize| {
            !self.directions[*direction].is_cut && self.nodes(*direction) == (from, to)
        };
        let directions = (0..self.directions.len()).rev().filter(leads);
        directions.map(|direction| self.receiver(direction)).find(|end| !end.closed)
    }

    /// Returns the first direction of each open connection.
    pub(crate) fn open_connections(&self) -> Vec<usize> {
        (0..self.directions.len())
            .step_by(2)
            .filter(|direction| !self.directions[*direction].is_cut)
            .collect()
    }

    pub(super) fn connections_of(&self, node: usize) -> Vec<usize> {
        let mut connections = self.open_connections();
        connections.retain(|direction| {
            self.nodes(*direction).0 == node || self.nodes(*direction).1 == node
        });
        connections
    }

    /// Returns whether any connection of a node is stalled.
    pub(crate) fn is_stalled(&self, node: usize, now: Micros) -> bool {
        let mut directions = self
            .connections_of(node)
            .into_iter()
            .flat_map(|direction| [direction, reverse(direction)]);
        directions.any(|direction| now < self.directions[direction].stalled_until)
    }

    pub(super) fn stall(&mut self, direction: usize, until: Micros) {
        self.directions[direction].stalled_until = until;
    }

    /// Marks both directions of a connection as cut, and returns whether it was open.
    fn mark_cut(&mut self, direction: usize) -> bool {
        self.directions[reverse(direction)].is_cut = true;
        !std::mem::replace(&mut self.directions[direction].is_cut, true)
    }
}

impl<C: ControlPlane> World<C> {
    /// Returns whether a partition stops the traffic from one host to another.
    pub(crate) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.network.blocked.get(&(from, to)).is_some_and(|until| self.now < *until)
    }

    /// Returns whether traffic passes in both directions between two nodes.
    pub(crate) fn can_connect(&self, node: usize, peer: usize) -> bool {
        let host = self.nodes[node].host;
        let peer_host = self.nodes[peer].host;
        !self.is_blocked(host, peer_host) && !self.is_blocked(peer_host, host)
    }

    /// Opens a connection that the process of `from` calls `link`, and that of `to` `incoming`.
    pub(crate) fn connect(&mut self, from: usize, link: LinkId, to: usize, incoming: LinkId) {
        self.release_stale_frames(from, to);
        for (node, link) in [(from, link), (to, incoming)] {
            self.network.directions.push(Direction {
                from: Endpoint { process: self.process_id(node), link, closed: false },
                in_flight: VecDeque::new(),
                last_arrival: self.now,
                busy_until: self.now,
                stalled_until: self.now,
                is_cut: false,
                stale: StaleFrames::default(),
            });
        }
    }

    /// Sends a message. Returns `false` if the process has closed the link.
    pub(crate) fn send(
        &mut self,
        node: usize,
        link: LinkId,
        envelope: Envelope,
        message: Message,
        body: &[Bytes],
    ) -> bool {
        let Some(direction) = self.network.find(self.process_id(node), link) else { return false };
        let per_mille = self.network.conditions.encode_per_mille;
        match Packet::pack(envelope, message, body, &mut self.network.rng, per_mille) {
            Ok(packet) => self.send_packet(direction, packet),
            Err(violation) => self.record_violation(violation),
        }
        true
    }

    fn send_packet(&mut self, direction: usize, packet: Packet) {
        if self.is_scripted() && matches!(packet.message, Message::Ack { .. }) {
            self.network.last_acks.insert(self.network.nodes(direction), packet.clone());
        }

        let (from, to) = self.network.nodes(direction);
        let from = self.nodes[from].host;
        let to = self.nodes[to].host;
        let delay = self.network.delay() + self.plan.topology.travel_time(from, to);
        let sending = &mut self.network.directions[direction];
        if sending.is_cut {
            return self.keep_stale(direction, packet);
        }

        let sending_time = self.plan.topology.sending_time(from, to, packet.body.len());
        sending.busy_until = sending.busy_until.max(self.now).plus(sending_time);
        let arrival = sending.busy_until.plus(delay);

        sending.in_flight.push_back(packet);
        let arrival = arrival.max(sending.last_arrival);
        self.schedule_arrival(direction, arrival);
    }

    fn schedule_arrival(&mut self, direction: usize, time: Micros) {
        let last_arrival = &mut self.network.directions[direction].last_arrival;
        *last_arrival = time.max(*last_arrival);
        self.at(time, move |world| world.deliver_next_packet(direction));
    }

    fn deliver_next_packet(&mut self, direction: usize) {
        let (from, to) = self.network.nodes(direction);
        let Direction { is_cut, stalled_until, .. } = self.network.directions[direction];
        if !is_cut && self.is_blocked(self.nodes[from].host, self.nodes[to].host) {
            // As in TCP, the packet waits until the path works again or the connection is closed.
            let retry = self.now.plus(self.network.rng.micros(5_000..30_000));
            return self.schedule_arrival(direction, retry);
        }
        if !is_cut && self.now < stalled_until {
            return self.schedule_arrival(direction, stalled_until);
        }
        let Some(packet) = self.network.directions[direction].in_flight.pop_front() else { return };

        let receiver = self.network.receiver(direction);
        if receiver.closed || !self.is_alive(receiver.process) {
            self.keep_stale(direction, packet);
        } else {
            self.receive(receiver, Some(packet));
        }
    }

    /// Hands a packet to the owner of a link, or with `None` tells it that the link has closed.
    pub(crate) fn receive(&mut self, end: Endpoint, packet: Option<Packet>) {
        let node = end.process.node;
        let link = end.link;
        match packet {
            _ if end.is_control_link() => {
                self.run_in(node, move |world| C::receive(world, node, link, packet));
            }
            Some(Packet { envelope, message, body }) => {
                self.deliver(node, Input::Frame { link, envelope, message, body });
            }
            None => self.deliver(node, Input::Closed(link)),
        }
    }

    /// Lets the receiver of a direction learn at this time that the connection is closed.
    fn announce_close(&mut self, direction: usize, time: Micros) {
        self.at(time, move |world| {
            let receiver = world.network.receiver(direction);
            world.network.directions[reverse(direction)].from.closed = true;
            if !receiver.closed && world.is_alive(receiver.process) {
                world.receive(receiver, None);
            }
        });
    }

    /// Cuts a connection. In each direction a random number of packets still arrives, and the next
    /// one only up to a random byte. Both ends learn of the cut later, independently.
    pub(crate) fn cut(&mut self, connection: usize, notice_micros: Range<u64>) {
        if !self.network.mark_cut(connection) {
            return;
        }

        for direction in [connection, reverse(connection)] {
            let Network { directions, rng, .. } = &mut self.network;
            let Direction { in_flight, last_arrival, stalled_until, .. } =
                &mut directions[direction];
            let is_stalled = self.now < *stalled_until;
            let drained_at = if is_stalled { self.now } else { self.now.max(*last_arrival) };
            let arriving = if is_stalled { 0 } else { rng.index(in_flight.len() + 1) };
            let lost = in_flight.split_off(arriving);
            if let Some(torn) = lost.front() {
                let verdict = check_partial_frame(torn, rng);
                self.record_verdict(verdict);
            }

            for packet in lost {
                self.keep_stale(direction, packet);
            }

            let notice = self.network.rng.micros(notice_micros.clone());
            self.announce_close(direction, drained_at.plus(notice));
        }
    }

    /// Closes a link. What its process has sent still arrives, and then the other end learns of it.
    pub(crate) fn hang_up(&mut self, node: usize, link: LinkId) {
        let Some(direction) = self.network.find(self.process_id(node), link) else { return };
        self.network.directions[direction].from.closed = true;
        for packet in std::mem::take(&mut self.network.directions[reverse(direction)].in_flight) {
            self.keep_stale(reverse(direction), packet);
        }

        if self.network.mark_cut(direction) {
            let drained_at = self.network.directions[direction].last_arrival.max(self.now);
            let delay = self.network.delay();
            self.announce_close(direction, drained_at.plus(delay));
        }
    }
}

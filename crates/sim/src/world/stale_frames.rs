//! Frames that arrive after their connection has closed, when their process has already connected
//! again.
//!
//! Each direction keeps its order, without gaps or duplicates, and nothing follows a lost frame.
//! The frames arrive on their own connection or on the newest one between the two nodes. `network`
//! delivers the frames of open connections.

use std::collections::VecDeque;
use std::time::Duration;

use outrigger_net::Message;

use super::network::Packet;
use super::{ControlPlane, World};

/// The undelivered frames of one direction of a closed connection.
#[derive(Debug, Default)]
pub(super) struct StaleFrames {
    packets: VecDeque<Packet>,
    delivery: StaleDelivery,
    /// The frames arrive on the newest connection instead of their own.
    on_newest_connection: bool,
}

/// When the remaining frames of a direction are delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum StaleDelivery {
    /// The connection is open, or all frames were delivered.
    #[default]
    NotNeeded,
    Never,
    /// After this many reconnections of the two nodes.
    AfterReconnects(u64),
    /// An event will deliver the next frame.
    Scheduled,
    /// All frames so far were delivered. Further ones follow at once.
    Drained,
}

impl<C: ControlPlane> World<C> {
    /// Stores a frame that its connection can no longer deliver.
    pub(super) fn keep_stale(&mut self, direction: usize, packet: Packet) {
        let mut stale = std::mem::take(&mut self.network.directions[direction].stale);
        if stale.delivery == StaleDelivery::NotNeeded {
            let rng = &mut self.network.rng;
            stale.on_newest_connection = rng.chance_per_mille(300);
            stale.delivery = if !rng.chance_per_mille(self.network.conditions.late_per_mille) {
                StaleDelivery::Never
            } else if rng.chance_per_mille(700) {
                self.network.awaiting_reconnect.push(direction);
                StaleDelivery::AfterReconnects(if rng.chance_per_mille(300) { 2 } else { 1 })
            } else {
                let delay = rng.micros(1_000..2_500_000);
                self.schedule_stale(direction, delay)
            };
        }

        // A second `Hello` would start another connection.
        if stale.delivery != StaleDelivery::Never
            && !matches!(packet.message, Message::Hello { .. })
        {
            stale.packets.push_back(packet);
            if stale.delivery == StaleDelivery::Drained {
                let delay = self.network.delay();
                stale.delivery = self.schedule_stale(direction, delay);
            }
        }
        self.network.directions[direction].stale = stale;
    }

    fn schedule_stale(&mut self, direction: usize, delay: Duration) -> StaleDelivery {
        self.after(delay, move |world| world.deliver_stale(direction));
        StaleDelivery::Scheduled
    }

    /// Schedules the frames that were waiting for these two nodes to reconnect.
    pub(super) fn release_stale_frames(&mut self, node: usize, other: usize) {
        for direction in std::mem::take(&mut self.network.awaiting_reconnect) {
            let is_theirs = [(node, other), (other, node)].contains(&self.network.nodes(direction));
            let delivery = match self.network.directions[direction].stale.delivery {
                StaleDelivery::AfterReconnects(1) if is_theirs => {
                    // The delay can fall into the handshake, the stream, or the time after the
                    // replica is in sync again.
                    let longest = 1 << self.network.rng.range(7..20);
                    let delay = self.network.rng.micros(0..longest);
                    self.schedule_stale(direction, delay)
                }
                StaleDelivery::AfterReconnects(times) => {
                    self.network.awaiting_reconnect.push(direction);
                    StaleDelivery::AfterReconnects(if is_theirs { times - 1 } else { times })
                }
                other => other,
            };
            self.network.directions[direction].stale.delivery = delivery;
        }
    }

    fn deliver_stale(&mut self, direction: usize) {
        let stale = &mut self.network.directions[direction].stale;
        let packet = stale.packets.pop_front();
        let on_newest = stale.on_newest_connection;
        let delivery = if stale.packets.is_empty() {
            StaleDelivery::Drained
        } else {
            let delay = self.network.delay();
            self.schedule_stale(direction, delay)
        };
        self.network.directions[direction].stale.delivery = delivery;

        let own = self.network.receiver(direction);
        let (from, to) = self.network.nodes(direction);
        let end = if on_newest { self.network.newest_connection(from, to) } else { Some(own) };
        if let (Some(end), Some(packet)) = (end, packet)
            && self.is_alive(end.process)
            && end.is_control_link() == own.is_control_link()
        {
            self.stats.stale_frames += 1;
            self.trace(|| format!("n{to} receives a stale {:?}", packet.message));
            self.receive(end, Some(packet));
        }
    }
}

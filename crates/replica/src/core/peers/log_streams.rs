//! Blocks that a primary sends to its mirrors.
//!
//! Each mirror receives the blocks in log order, without gaps, and within its flow-control window.
//! Mirrors that need the same blocks share one read, and a slow mirror does not delay the others.

use outrigger_wal::{Block, Lsn};

use super::{ConnectedPeer, Peer, Peers};
use crate::core::event::LinkId;
use crate::core::output::Output;

impl Peers {
    /// Returns the connections over which log up to `end` can be sent now.
    pub(in crate::core) fn links_to_ship(&self, end: Lsn) -> Vec<LinkId> {
        let connected = self.by_instance.values().filter_map(Peer::connection);
        connected
            .filter(|connection| connection.sender.next_read(end).is_some())
            .map(|connection| connection.link)
            .collect()
    }

    /// Returns the next LSN to send on this connection, and how many bytes fit into its window.
    pub(in crate::core) fn next_to_ship(&mut self, link: LinkId, end: Lsn) -> Option<(Lsn, u64)> {
        self.connection_on(link)?.sender.next_read(end)
    }

    pub(in crate::core) fn frame_bytes(&mut self, link: LinkId) -> u64 {
        self.connection_on(link).map_or(0, |connection| connection.sender.frame_bytes())
    }

    /// Records that the next blocks for this connection are being read from a file.
    pub(in crate::core) fn set_reading(&mut self, link: LinkId) {
        if let Some(connection) = self.connection_on(link) {
            connection.sender.set_reading(true);
        }
    }

    fn connection_on(&mut self, link: LinkId) -> Option<&mut ConnectedPeer> {
        let (_, peer) = self.by_link(link)?;
        peer.connected()
    }

    /// Sends blocks that were read for one replica, also to all others that need them next.
    pub(in crate::core) fn ship_to_all(
        &mut self,
        link: LinkId,
        blocks: &[Block],
        end: Lsn,
        output: &mut Output<'_>,
    ) {
        if let Some(connection) = self.connection_on(link) {
            connection.ship_in_frames(blocks, output);
        }

        let connected = self.by_instance.values_mut().filter_map(Peer::connected);
        for connection in connected.filter(|connection| connection.link != link) {
            let Some((from, mut room)) = connection.sender.next_read(end) else { continue };
            let mut wanted = Vec::new();
            for block in blocks.iter().skip_while(|block| block.lsn() < from) {
                if room == 0 {
                    break;
                }
                room = room.saturating_sub(block.stored().len() as u64);
                wanted.push(block.clone());
            }

            if wanted.first().is_some_and(|block| block.lsn() == from) {
                connection.ship_in_frames(&wanted, output);
            }
        }
    }

    /// Sends these blocks in one message.
    pub(in crate::core) fn ship(
        &mut self,
        link: LinkId,
        blocks: &[Block],
        output: &mut Output<'_>,
    ) {
        if let Some(connection) = self.connection_on(link) {
            connection.ship(blocks, output);
        }
    }
}

impl ConnectedPeer {
    /// Sends the blocks in several messages, so that the replica can write the first ones while the
    /// rest arrive.
    fn ship_in_frames(&mut self, mut blocks: &[Block], output: &mut Output<'_>) {
        loop {
            let (frame, rest) =
                blocks.split_at(blocks_in_next_frame(blocks, self.sender.frame_bytes()));
            self.ship(frame, output);

            if rest.is_empty() {
                return;
            }
            blocks = rest;
        }
    }

    fn ship(&mut self, blocks: &[Block], output: &mut Output<'_>) {
        self.sender.set_reading(false);
        if blocks.is_empty() {
            return;
        }
        let message = self.sender.ship(output.now, blocks, output.commit, output.retain_from);
        output.send_blocks(self.link, self.session, message, blocks);
    }
}

/// Returns how many of `blocks` fit in one message. The first one goes even if it is too large.
fn blocks_in_next_frame(blocks: &[Block], frame_bytes: u64) -> usize {
    let mut bytes = 0_u64;
    for (index, block) in blocks.iter().enumerate() {
        bytes = bytes.saturating_add(block.stored().len() as u64);
        if bytes > frame_bytes {
            return index.max(1);
        }
    }
    blocks.len()
}

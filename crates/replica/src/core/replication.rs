//! Fetches the blocks that each mirror needs next, from memory or from the segment files, and sends
//! them.

use outrigger_wal::internals::Fetch;

use super::ReplicaCore;
use super::event::Action;
use super::log_reads::ReadPurpose;

/// Bytes read from a file at once. Each read costs a thread switch and a step. A larger read would
/// be checked in one step, and commits would wait for that.
const READ_BYTES: u64 = 1 << 20;

impl ReplicaCore {
    /// Sends each mirror the blocks that it lacks, within its window.
    pub(super) fn poll_replication(&mut self, out: &mut Vec<Action>) {
        let end = self.log.end();
        let links = self.phase.peers().map(|peers| peers.links_to_ship(end)).unwrap_or_default();
        for link in links {
            let mut output = self.output(out);
            while let Some(peers) = self.phase.peers_mut()
                && let Some((from, room)) = peers.next_to_ship(link, end)
            {
                match self.log.fetch(from, room.min(peers.frame_bytes(link))) {
                    Ok(Fetch::Blocks(blocks)) => peers.ship(link, &blocks, &mut output),
                    // The same blocks are being read for another replica. They will be sent to this
                    // one too.
                    Ok(Fetch::Read { .. }) if self.reads.is_shipping(from) => break,
                    Ok(Fetch::Read { file, at, .. }) => {
                        peers.set_reading(link);
                        let len = self.log.readable_bytes(from, room.min(READ_BYTES));
                        let purpose = ReadPurpose::Ship(link, from);
                        output.push(self.reads.begin(purpose, file, at, len, &mut self.ops));
                    }
                    Ok(Fetch::AtEnd) => break,
                    Err(error) => {
                        peers.send_needs_base_backup(link, error.to_string(), &mut output);
                        let reason = "the log that the replica needs was recycled";
                        self.drop_connection(link, reason, out);
                        break;
                    }
                }
            }
        }
    }
}

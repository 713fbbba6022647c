//! Reads from the log's files, for other replicas and for the store.
//!
//! If a peer requests an LSN that was recycled or is not a block boundary, that peer is refused,
//! and this replica keeps running.

use std::collections::BTreeMap;

use outrigger_net::RebuildRisk;
use outrigger_wal::internals::disk::{DiskOp, DiskOutput, OpId};
use outrigger_wal::{Block, DiskError, Error, FileId, Lsn};

use super::ReplicaCore;
use super::event::{Action, Event, FailureCause, LinkId};
use super::op_ids::OpIds;

/// Purpose of a read from the log's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadPurpose {
    /// Send the blocks to a mirror, from this LSN on.
    Ship(LinkId, Lsn),
    /// Send the log tail to a restarted primary, from this LSN on.
    SendTail(LinkId, Lsn),
    /// Apply the records, from this LSN on.
    Apply(Lsn),
    /// Send `Start` with the running hash that the header of the block at the divergence point
    /// contains.
    Start(LinkId, Lsn),
}

impl ReadPurpose {
    const fn from(self) -> Lsn {
        let (Self::Ship(_, from)
        | Self::SendTail(_, from)
        | Self::Apply(from)
        | Self::Start(_, from)) = self;
        from
    }

    /// Returns the connection on which another replica waits for the log.
    const fn link(self) -> Option<LinkId> {
        match self {
            Self::Ship(link, _) | Self::SendTail(link, _) | Self::Start(link, _) => Some(link),
            Self::Apply(_) => None,
        }
    }
}

/// Running reads: their purpose and the requested length in bytes.
#[derive(Default, Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct LogReads(BTreeMap<OpId, (ReadPurpose, u32)>);

impl LogReads {
    /// Starts to read `len` bytes at this offset of a file.
    pub(super) fn begin(
        &mut self,
        purpose: ReadPurpose,
        file: FileId,
        at: u64,
        len: u32,
        ops: &mut OpIds,
    ) -> Action {
        let op = ops.assign();
        self.0.insert(op, (purpose, len));
        Action::Io(op, DiskOp::Read { file, at, len })
    }

    /// Ends a read. `None`: there is none with this id, or nobody waits for it any more.
    pub(super) fn finish(&mut self, op: OpId) -> Option<(ReadPurpose, u32)> {
        self.0.remove(&op)
    }

    /// Forgets the reads for a connection that has closed.
    pub(super) fn forget_link(&mut self, link: LinkId) {
        self.0.retain(|_, (purpose, _)| purpose.link() != Some(link));
    }

    /// Forgets the reads for all other replicas.
    pub(super) fn forget_links(&mut self) {
        self.0.retain(|_, (purpose, _)| purpose.link().is_none());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether blocks from this LSN on are being read for a mirror.
    pub(super) fn is_shipping(&self, from: Lsn) -> bool {
        self.0.values().any(|(read, _)| matches!(read, ReadPurpose::Ship(_, at) if *at == from))
    }

    pub(super) fn is_sending_tail(&self) -> bool {
        self.0.values().any(|(read, _)| matches!(read, ReadPurpose::SendTail(..)))
    }
}

impl ReplicaCore {
    pub(super) fn on_read_done(
        &mut self,
        purpose: ReadPurpose,
        requested_len: u32,
        result: Result<DiskOutput, DiskError>,
        out: &mut Vec<Action>,
    ) {
        let mut blocks = Vec::new();
        let from = purpose.from();

        // Recycling may overtake a replica that is further behind than the retained log. Then the
        // file is gone, or was reused for a later segment during the read.
        let recycled_link = if from < self.log.start() { purpose.link() } else { None };
        let decoded = match result {
            Ok(DiskOutput::Bytes(bytes)) => {
                self.log.decode(from, requested_len, &bytes, &mut blocks)
            }
            Ok(_) => return,
            Err(fault @ DiskError::Closed) if recycled_link.is_none() => {
                self.fail(FailureCause::Other, format!("the log cannot be read: {fault}"), out);
                return;
            }
            Err(fault) => Err(fault.into()),
        };

        match (decoded, recycled_link) {
            (Ok(None), _) => self.on_log_read(purpose, blocks, out),
            (Ok(Some(needed_len)), _) => {
                let segment = self.log.segment_bytes();
                let file = FileId::Segment(from.0 / segment);
                let at = from.0 % segment;
                out.push(self.reads.begin(purpose, file, at, needed_len, &mut self.ops));
            }
            (Err(_), Some(link)) => {
                // The next stream session tells the replica that its log was recycled.
                out.push(Action::Hangup(link));
                self.on_closed(link);
            }
            (Err(error), None) => self.on_log_unreadable(purpose, &error, out),
        }
    }

    fn on_log_read(&mut self, purpose: ReadPurpose, blocks: Vec<Block>, out: &mut Vec<Action>) {
        let end = self.log.end();
        let mut output = self.output(out);
        match purpose {
            ReadPurpose::Ship(link, _) => {
                if let Some(peers) = self.phase.peers_mut() {
                    peers.ship_to_all(link, &blocks, end, &mut output);
                }
            }
            ReadPurpose::SendTail(link, from) => {
                if let Some(stream) = self.phase.stream_on(link) {
                    stream.send_tail(from, blocks, &mut output);
                }
            }
            ReadPurpose::Apply(from) => {
                if let Some(blocks) = self.apply_queue.submit(from, blocks, self.apply_limit()) {
                    out.push(Action::Apply(blocks));
                }
            }
            ReadPurpose::Start(link, _) => {
                if let Some(block) = blocks.first()
                    && let Some(peers) = self.phase.peers_mut()
                {
                    peers.send_start(
                        link,
                        block.lsn(),
                        block.hash_before(),
                        self.config.as_deref(),
                        self.store_corruption.is_some(),
                        &mut output,
                    );
                }
            }
        }
    }

    /// Handles log that is corrupt or unreadable. If the store needs it, this replica fails. If
    /// another replica needs it, that replica needs a base backup.
    fn on_log_unreadable(&mut self, purpose: ReadPurpose, error: &Error, out: &mut Vec<Action>) {
        match purpose {
            // A corrupt block reads like a position inside a block, where the peer's log would not
            // be a prefix of this one.
            ReadPurpose::Start(link, _) => {
                self.cannot_continue(link, error, RebuildRisk::Unproven, out)
            }
            ReadPurpose::SendTail(link, _) => self.refuse_tail_request(link, error, out),
            ReadPurpose::Ship(link, from) => {
                let at = if let Error::Corrupt { lsn, .. } = error { *lsn } else { from };
                out.push(Action::Event(Event::CorruptLog { at, text: error.to_string() }));
                self.cannot_continue(link, error, RebuildRisk::None, out);
            }
            ReadPurpose::Apply(_) if error.is_corruption() => {
                self.fail(FailureCause::CorruptLog, error.to_string(), out);
            }
            ReadPurpose::Apply(_) => self.fail(FailureCause::Other, error.to_string(), out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_for_a_closed_connection_are_forgotten() {
        let mut reads = LogReads::default();
        let mut ops = OpIds::new();
        let file = FileId::Segment(0);
        let one = LinkId(1);
        let other = LinkId(3);

        reads.begin(ReadPurpose::Ship(one, Lsn(5)), file, 0, 4096, &mut ops);
        reads.begin(ReadPurpose::SendTail(other, Lsn(5)), file, 0, 4096, &mut ops);
        reads.begin(ReadPurpose::Apply(Lsn(5)), file, 0, 4096, &mut ops);
        assert!(reads.is_shipping(Lsn(5)));
        assert!(!reads.is_shipping(Lsn(6)));

        reads.forget_link(one);
        assert!(!reads.is_shipping(Lsn(5)));
        assert!(reads.is_sending_tail());
        reads.forget_links();
        assert!(!reads.is_sending_tail(), "the store still waits");
        assert!(!reads.is_empty(), "the store still waits");
    }
}

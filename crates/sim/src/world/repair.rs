//! Repairs a replica that refuses to open because durable blocks of its log are corrupt. It copies
//! them from another running replica, as a rebuild does first.

use std::ops::Range;

use bytes::Bytes;
use outrigger_replica::Role;
use outrigger_replica::internals::{
    LogSource, RepairError, RepairJob, ReplicaSummary, find_corrupt_ranges, read_blocks,
};
use outrigger_wal::internals::disk::Disk;
use outrigger_wal::{DiskError, FileId, Lsn};

use super::node::{LOG, Node, NodeState, SEGMENT_BYTES};
use super::{ControlPlane, World};

/// Serves the log of another node for a repair.
struct PeerLog<'a>(&'a Node);

impl LogSource for PeerLog<'_> {
    fn summary(&self) -> ReplicaSummary {
        let core = self.0.process.as_ref().map(|process| &process.core);
        ReplicaSummary {
            log: LOG,
            segment_bytes: SEGMENT_BYTES,
            is_primary: core.is_some_and(|core| core.role() == Role::Primary),
            start: core.map_or(Lsn(u64::MAX), |core| core.log().start()),
            durable: core.map_or(Lsn::ZERO, |core| core.log().durable()),
            commit: core.map_or(Lsn::ZERO, |core| core.commit()),
            applied: core.map_or(Lsn::ZERO, |core| core.applied()),
            last_join: None,
        }
    }

    fn read_segment(&mut self, file: FileId, at: u64, len: u32) -> Result<Bytes, DiskError> {
        let bytes = self.0.disk.file_bytes(file);
        let bytes = bytes.ok_or_else(|| DiskError::NotFound { file: file.name() })?;
        let from = usize::try_from(at).unwrap_or(usize::MAX).min(bytes.len());
        let to = from.saturating_add(usize::try_from(len).unwrap_or(usize::MAX)).min(bytes.len());
        Ok(bytes.slice(from..to))
    }
}

/// Replaces a range of the log on this disk with the blocks of another node.
pub(super) fn copy_range(
    disk: &mut dyn Disk,
    range: Range<Lsn>,
    from: &Node,
) -> Result<(), RepairError> {
    let mut job = RepairJob::start(disk, LOG, SEGMENT_BYTES, range)?;
    while let Some(missing) = job.missing() {
        job.handle_response(disk, read_blocks(&mut PeerLog(from), missing))?;
    }
    job.install(disk)
}

impl<C: ControlPlane> World<C> {
    /// Repairs the log of a replica that refused to start, if a running replica has the missing
    /// blocks. Returns whether the replica can start again. Often the repairing process is killed,
    /// and the next one starts over.
    pub fn repair(&mut self, node: usize) -> bool {
        if self.nodes[node].state != NodeState::Corrupt {
            return false;
        }

        for from in self.shard_of(node).nodes.clone() {
            let runs = from != node && self.nodes[from].process.is_some();
            if !runs || !self.can_connect(node, from) {
                continue;
            }

            if self.faults.chance_per_mille(500) {
                let after = self.faults.range(0..40);
                self.nodes[node].disk.crash_after(after);
            }

            let mut repaired = self.copy_corrupt_ranges(node, from);
            if self.nodes[node].disk.is_crashed() {
                self.nodes[node].disk.power_cut();
                repaired = self.copy_corrupt_ranges(node, from);
            }

            self.nodes[node].disk.crash_after(u64::MAX / 2);
            match repaired {
                Ok(ranges) if ranges > 0 => {
                    self.trace(|| {
                        format!("repaired the log of n{node}: {ranges} ranges from n{from}")
                    });
                    self.stats.repaired_logs += 1;
                    self.nodes[node].state = NodeState::Down;
                    self.nodes[node].shadow.corrupt_block = None;
                    return true;
                }
                Ok(_) => return false,
                Err(error) => self.trace(|| format!("n{from} cannot repair n{node}: {error}")),
            }
        }

        false
    }

    fn copy_corrupt_ranges(&mut self, node: usize, from: usize) -> Result<usize, RepairError> {
        let mut disk = self.nodes[node].disk.reopen();
        disk.set_immediate(true);
        let mut repair = || {
            let found = find_corrupt_ranges(&mut disk, SEGMENT_BYTES);
            let ranges = found.map_err(|error| RepairError::Refused(error.to_string()))?;
            for range in &ranges {
                copy_range(&mut disk, range.clone(), &self.nodes[from])?;
            }

            Ok(ranges.len())
        };

        let repaired = repair();
        disk.set_immediate(false);
        self.nodes[node].disk = disk;
        repaired
    }
}

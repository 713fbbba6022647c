//! Scrubs the log of a running replica, and repairs what the scrub finds while the replica goes on
//! serving, as the repair worker of a host does.
//!
//! Nothing else finds corruption in a block that is not read again, such as one before the segment
//! in which a log was truncated.

use std::ops::Range;

use outrigger_replica::internals::RepairError;
use outrigger_wal::internals::disk::DiskExt;
use outrigger_wal::internals::{Scrub, ScrubStep};
use outrigger_wal::{Lsn, Micros};

use super::node::{ExclusiveDisk, LOG, SEGMENT_BYTES};
use super::repair::copy_range;
use super::{ControlPlane, World};

impl<C: ControlPlane> World<C> {
    /// Scrubs the log of a node whose disk has no faults, and returns whether that has repaired it.
    /// The replica is then killed, because its recovery reads the whole log and so proves the repair.
    pub(crate) fn scrub_and_restart(&mut self, node: usize) -> bool {
        let is_repaired = self.scrub(node);
        if is_repaired {
            self.kill(node);
        }
        is_repaired
    }

    /// Runs one pass of the scrub on a running replica, and returns whether it has repaired the log.
    /// It must find exactly the corruption that the checker knows of, and must repair it if another
    /// replica has the blocks.
    pub fn scrub(&mut self, node: usize) -> bool {
        let Some(log) = self.core(node).map(|core| core.log()) else { return false };
        let shadow = &self.nodes[node].shadow;

        // The core learns of a truncation only some time after its disk.
        let Lsn(durable) = log.durable().min(shadow.durable);
        let sealed = log.start()..Lsn(durable - durable % SEGMENT_BYTES);
        let expected = shadow.corrupt_block.map(|block| block.start..block.end);
        let expected = expected.filter(|block| sealed.contains(&block.start));

        let found = self.use_disk(node, |_, disk| find_corrupt_ranges(disk, &sealed));
        let range = match (found.as_slice(), expected) {
            ([], None) => return false,
            ([range], Some(block)) if block.start <= range.start && range.end <= block.end => {
                range.clone()
            }
            (found, expected) => {
                self.record_violation(format!(
                    "the scrub of n{node} has found {found:?}, but {expected:?} is corrupt"
                ));
                return false;
            }
        };

        self.stats.scrub_findings += 1;
        self.repair_running(node, &range)
    }

    fn repair_running(&mut self, node: usize, range: &Range<Lsn>) -> bool {
        for from in self.shard_of(node).nodes.clone() {
            if from == node || !self.is_up(from) || !self.can_connect(node, from) {
                continue;
            }

            let repaired = self
                .use_disk(node, |world, disk| copy_range(disk, range.clone(), &world.nodes[from]));
            match repaired {
                Ok(()) => {
                    self.trace(|| format!("the scrub of n{node} repaired {range:?} from n{from}"));
                    self.stats.scrub_repairs += 1;
                    self.nodes[node].shadow.corrupt_block = None;
                    return true;
                }
                // The next block will prove the range, once there is one.
                Err(RepairError::Unverifiable { to }) if to == self.nodes[node].shadow.durable => {
                    return false;
                }
                Err(error) if self.has_same_blocks(node, from, range) => {
                    self.record_violation(format!("n{from} has not repaired n{node}: {error}"));
                    return false;
                }
                Err(error) => self.trace(|| format!("n{from} cannot repair n{node}: {error}")),
            }
        }

        false
    }

    /// Returns whether the log of `other` holds the blocks that `node` has written in this range.
    fn has_same_blocks(&self, node: usize, other: usize, range: &Range<Lsn>) -> bool {
        let hash = |node: usize| self.nodes[node].shadow.boundaries.get(&range.end);
        let holds = self.core(other).is_some_and(|core| {
            core.log().start() <= range.start && range.end <= core.log().durable()
        });
        holds && hash(node) == hash(other)
    }

    /// Runs synchronous work on the disk of a running replica, beside the operations of its core.
    fn use_disk<T>(
        &mut self,
        node: usize,
        work: impl FnOnce(&Self, &mut ExclusiveDisk<'_>) -> T,
    ) -> T {
        let mut disk = self.nodes[node].disk.clone();
        let (result, completions) = ExclusiveDisk::run(&mut disk, |disk| work(self, disk));
        self.deliver_completions(node, completions);
        result
    }
}

/// Returns what one pass of the scrub finds in the sealed segments.
fn find_corrupt_ranges(disk: &mut ExclusiveDisk<'_>, sealed: &Range<Lsn>) -> Vec<Range<Lsn>> {
    let mut scrub = Scrub::new(LOG, SEGMENT_BYTES, u64::MAX);

    // At this rate a read takes one microsecond, so the scrub waits only when the pass is complete.
    let mut now = Micros(0);
    while let ScrubStep::Read { file, at, len } = scrub.next_step(now, sealed) {
        let read = disk.blocking().read_device(file, at, len);
        scrub.complete_read(now, sealed.start, read.as_ref());
        now.0 += 1;
    }

    scrub.corrupt_ranges().iter().map(|range| range.from..range.to).collect()
}

//! Linearizable reads. One that is confirmed must see everything that was committed, by any
//! primary, when it arrived.

use outrigger_replica::internals::Input;
use outrigger_wal::{Epoch, Lsn};

use super::node::Process;
use super::{ControlPlane, World};

/// A read that waits for the members to confirm its primary.
pub(super) struct PendingRead {
    epoch: Epoch,
    number: u64,
    /// The commit LSN that the node knew when the read arrived.
    visible: Lsn,
    /// What had really been committed by then.
    committed: Lsn,
}

impl<C: ControlPlane> World<C> {
    /// Sends a read to a node, if that node believes itself to be the primary.
    pub fn begin_read(&mut self, node: usize) {
        let committed = self.shard_of(node).checker.committed_end();
        if !self.is_serving(node) {
            return;
        }
        let Some(Process { core, reads, .. }) = &mut self.nodes[node].process else { return };

        let epoch = core.epoch();
        reads.retain(|read| read.epoch == epoch);
        let number = reads.back().map_or(core.confirmed_reads(), |read| read.number) + 1;
        reads.push_back(PendingRead { epoch, number, visible: core.commit(), committed });
        self.deliver(node, Input::LinearizableReads { epoch, count: number });
    }

    pub(super) fn check_confirmed_reads(&mut self, node: usize) {
        while let Some(Process { core, reads, .. }) = &mut self.nodes[node].process
            && reads.front().is_some_and(|read| {
                core.serving_epoch() == Some(read.epoch) && core.confirmed_reads() >= read.number
            })
            && let Some(read) = reads.pop_front()
        {
            self.stats.reads += 1;
            if read.visible < read.committed && !self.nodes[node].shadow.holds_lost_commits {
                self.record_violation(format!(
                    "node {node} confirms a read at {}, although {} was committed before it",
                    read.visible, read.committed
                ));
            }
        }
    }
}

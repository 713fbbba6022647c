//! A disk that forgets its last writes in a power cut, as one with a volatile cache does.
//!
//! As in Raft, a commit must survive this if the next election hears an intact replica that holds
//! it, or if the loss was detected before. An election that relies on the forgetful disk alone is a
//! documented limit, and the run ends there.

use outrigger_wal::{InstanceId, Lsn};

use super::node::DiskSnapshot;
use super::{ControlPlane, World};
use crate::checker::Forgotten;

impl<C: ControlPlane> World<C> {
    /// Lets one disk per run forget what it writes in the next moments.
    pub(super) fn forget_soon(&mut self) {
        let node = self.random_node();
        if self.stats.rollbacks == 0
            && let Some(snapshot) = self.take_snapshot(node)
        {
            let delay = self.faults.micros(1_000..300_000);
            self.after(delay, move |world| {
                if !world.healed && world.stats.rollbacks == 0 {
                    world.forget_since(snapshot);
                }
            });
        }
    }

    /// Cuts the power of a node, whose disk then lacks the log that was written since a snapshot.
    ///
    /// Does nothing if the node has promised another epoch since, because no protocol survives a
    /// forgotten promise.
    pub(crate) fn forget_since(&mut self, snapshot: DiskSnapshot) {
        let node = snapshot.node;
        let shadow = &self.nodes[node].shadow;
        let end = shadow.durable;
        let Some(&hash) = shadow.boundaries.get(&end) else { return };
        let forgotten = Forgotten { epoch: shadow.epoch, end, hash };

        let has_same_promise = snapshot.shadow.epoch == shadow.epoch
            && snapshot.shadow.answered_epoch == shadow.answered_epoch;
        if self.is_up(node) && has_same_promise && snapshot.shadow.durable < end {
            self.cut_power(node);
            self.roll_back(snapshot);
            self.nodes[node].shadow.forgotten = Some(forgotten);
            self.stats.forgetful_disks += 1;
        }
    }

    /// Returns whether a log that begins an epoch at `from` may lack commits, because its election
    /// relied on a disk that lost them undetected, and reached no other replica that holds them.
    pub(super) fn relies_on_forgetful_disk(
        &self,
        primary: usize,
        from: Lsn,
        heard: &[InstanceId],
    ) -> bool {
        let checker = &self.shard_of(primary).checker;
        let elected = &self.nodes[primary].shadow;
        let others = heard.iter().filter_map(|member| self.node_of(*member));
        let shadows: Vec<_> =
            others.map(|node| &self.nodes[node].shadow).chain([elected]).collect();

        let held = checker.committed_prefix(elected, from);
        if shadows.iter().any(|other| checker.committed_prefix(other, other.durable) > held) {
            return false;
        }

        shadows.iter().filter_map(|shadow| shadow.forgotten).any(|forgotten| {
            let is_kept = forgotten.end <= from
                && elected.boundaries.get(&forgotten.end) == Some(&forgotten.hash);

            // The primary of that epoch may still count the acknowledgement.
            let may_commit = forgotten.epoch >= checker.last_epoch();
            let lacks_commit = held < checker.committed_end() && held < forgotten.end;
            !is_kept && (lacks_commit || may_commit)
        })
    }

    /// Ends the run at a documented limit, without checking what would follow.
    pub(super) fn end_at_limit(&mut self) {
        if self.violation.is_none() {
            self.stats.unnoticed_losses += 1;
            self.record_violation("an election has heard only a forgetful disk");
        }
    }
}

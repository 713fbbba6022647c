//! Starts and restarts processes where no agent does, as a service manager would.

use super::node::{NodeState, OpenError};
use super::{ControlPlane, Exit, World};

impl<C: ControlPlane> World<C> {
    /// Starts the process of a node now.
    pub fn restart(&mut self, node: usize) {
        self.nodes[node].is_start_scheduled = false;
        if self.nodes[node].state != NodeState::Down || self.dead.contains(&node) {
            return;
        }
        C::start(self, node);
    }

    /// Starts a process that runs only a replica.
    pub(super) fn start_replica(&mut self, node: usize) {
        match self.open_log(node) {
            Ok(()) => {}
            Err(OpenError::Disk(_)) => self.schedule_restart(node),
            Err(OpenError::Corrupt(_)) => {
                self.mark_corrupt(node);
                if self.plan.repairs && self.repair(node) {
                    self.schedule_restart(node);
                }
            }
            Err(error) => self.record_violation(format!("node {node}: {error}")),
        }
    }

    fn mark_corrupt(&mut self, node: usize) {
        self.stats.refused_logs += 1;
        self.nodes[node].state = NodeState::Corrupt;
    }

    pub(crate) fn start_all(&mut self) {
        for node in 0..self.nodes.len() {
            let delay = self.rng.micros(0..50_000);
            self.nodes[node].is_start_scheduled = true;
            self.after(delay, move |world| world.restart(node));
        }
    }

    /// Schedules the next start of a process that has exited, unless a script decides about that.
    pub(crate) fn supervise(&mut self, node: usize, exit: Exit) {
        // A failing disk may have lost the name of a segment.
        if exit == Exit::MissingLog && self.nodes[node].shadow.had_disk_errors {
            self.mark_corrupt(node);
        }
        if !self.is_scripted() {
            self.schedule_restart(node);
        }
    }

    /// Schedules the start of a node's process, unless one is scheduled already.
    pub(crate) fn schedule_restart(&mut self, node: usize) {
        if !self.nodes[node].is_start_scheduled {
            self.nodes[node].is_start_scheduled = true;
            let is_quick =
                self.healed || self.faults.chance_per_mille(self.plan.quick_restart_per_mille);
            let delay_micros = if is_quick { 2_000..120_000 } else { 200_000..4_000_000 };
            let delay = self.faults.micros(delay_micros);
            self.after(delay, move |world| world.restart(node));
        }
    }

    /// Starts all processes that are down, sooner than they may be scheduled.
    pub(crate) fn restart_all(&mut self) {
        for node in 0..self.nodes.len() {
            if !self.is_up(node) {
                self.nodes[node].is_start_scheduled = false;
                self.schedule_restart(node);
            }
        }
    }
}

//! A command that fails, and an administrator who asks any node to skip it at any time, while nodes
//! are killed and corrected programs are deployed.
//!
//! The command must never be skipped by one replica and applied by another, and the group must get
//! past it.

use std::time::Duration;

use outrigger_node::internals::node_core::{Input, Request, SkipRecord};
use outrigger_node::internals::{CommandId, FailedCommand};
use outrigger_replica::FailureCause;
use outrigger_wal::Lsn;

use super::GroupSim;
use super::databases::Appended;
use super::questions::Caller;

const TIME_LIMIT: Duration = Duration::from_secs(120);

pub(super) struct BadCommand {
    record: Appended,
    applied_by: Option<usize>,
    skipped_by: Option<usize>,
    /// Whether the group has got past it with a corrected program, which every node has from then on.
    is_corrected: bool,
}

impl BadCommand {
    fn describe(&self) -> FailedCommand {
        let end = self.record.end;
        FailedCommand {
            id: CommandId { end, digest: self.record.epoch.number },
            lsn: Lsn(end.0 - 1),
            micros: None,
            contents: String::new(),
            cause: "a simulated defect".to_owned(),
            has_always_failed: false,
        }
    }
}

impl GroupSim {
    pub(super) fn survive_failing_command(&mut self) {
        let Some((epoch, end)) = self.primary(0).and_then(|primary| self.append_probe(primary))
        else {
            return;
        };
        let command = BadCommand {
            record: Appended { epoch, end },
            applied_by: None,
            skipped_by: None,
            is_corrected: false,
        };
        let described = command.describe();
        self.control.databases.bad_command = Some(command);

        let correction_per_mille = [0, 0, 50, 200][self.faults.index(4)];
        let deadline = self.now.plus(TIME_LIMIT);
        while self.violation.is_none() && !self.is_past(end) {
            if self.now > deadline {
                return self.record_violation("the group does not get past a command that fails");
            }

            let pause = self.faults.micros(10_000..400_000);
            self.run_for(pause);
            let Some(node) = self.pick_node(Self::is_up) else { continue };

            // Once a replica has applied the command, only its program helps the others.
            let bad = self.control.databases.bad_command.as_ref();
            let is_applied = bad.is_some_and(|command| command.applied_by.is_some());
            let is_due = is_applied || self.faults.chance_per_mille(correction_per_mille);
            let database = &mut self.control.nodes[node].database;
            if is_due && !std::mem::replace(&mut database.is_corrected, true) {
                self.trace(|| format!("n{node} gets a corrected program"));
                self.kill(node);
            } else if self.faults.chance_per_mille(100) {
                self.kill(node);
            } else if !is_applied {
                self.request(node, Request::Skip(Box::new(described.clone())), Caller::Detached);
            }
        }

        let Some(command) = &mut self.control.databases.bad_command else { return };
        command.is_corrected = command.applied_by.is_some();
        self.stats.skipped_commands += u64::from(command.skipped_by.is_some());
        self.stats.unskipped_commands += u64::from(command.applied_by.is_some());
        self.start_clients();
        self.converge();
    }

    /// Returns whether every replica is past the command, or whether a failover has lost it.
    fn is_past(&self, end: Lsn) -> bool {
        let replicas = self.shards[0].config.replicas.iter().filter(|replica| !replica.excluded);
        let mut replicas = replicas.filter_map(|replica| self.node_of(replica.instance));
        let has_applied = |node: usize| self.core(node).is_some_and(|core| core.applied() >= end);
        replicas.all(has_applied)
    }

    pub(super) fn save_skips(&mut self, node: usize, record: SkipRecord, held: Option<CommandId>) {
        let database = &mut self.control.nodes[node].database;
        database.skips = record;
        database.held = held;
    }

    pub(super) fn passes_bad_command(&mut self, node: usize, to: Lsn) -> bool {
        let Some(command) = &self.control.databases.bad_command else { return true };
        if !self.meets(node, to, command.record) {
            return true;
        }

        let described = command.describe();
        let database = &mut self.control.nodes[node].database;
        if database.failed.is_some() || database.held == Some(described.id) {
            return false;
        }

        let is_skipped = database.skips.skipped.contains(&described.id);
        if !is_skipped && !database.is_corrected && !command.is_corrected {
            let cause = FailureCause::Command { lsn: described.lsn };
            let text = described.cause.clone();
            self.control.nodes[node].database.failed = Some(described);
            self.tell(node, Input::ReplicaFailed { cause, text });
            return false;
        }

        let Some(command) = &mut self.control.databases.bad_command else { return true };
        let witness = if is_skipped { &mut command.skipped_by } else { &mut command.applied_by };
        *witness = Some(node);
        if let Some((skipper, applier)) = command.skipped_by.zip(command.applied_by) {
            self.record_violation(format!("n{skipper} skips a command that n{applier} applies"));
        }
        true
    }
}

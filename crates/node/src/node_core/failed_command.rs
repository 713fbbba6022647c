//! Gets a group past a command that fails on every replica.
//!
//! A node fails when a command does, and remembers the command. If it meets the same failure after
//! a restart, it *stops* instead: its replica opens again, and the command is held back. The group
//! can then elect a primary, so every replica learns of the commit and tries the command. A node
//! that has stopped fails after all if another replica has applied it.
//!
//! A skip is a two-phase commit without a coordinator. An administrator asks each stopped node to
//! *promise*, durably, that it will not try the command again. The outcome then follows from the
//! descriptions of the nodes, so each of them can decide:
//!
//! - If all replicas have promised, or any node skips the command, it is skipped.
//! - If a replica has applied it, that one will never promise, so the promises are void.
//!
//! Only a node on which the command has failed can promise. A replica that has merely not reached
//! it may have applied and acknowledged it before a crash. So may one on which it fails now, if its
//! program has changed. Each node therefore reports whether the command has *always* failed there,
//! and the administrator is told when that is not known.
//!
//! The command stays in the log, so nodes keep the list of skipped commands for good, and adopt that
//! of every node they hear from. A new node does so before it creates its vote.

use std::collections::BTreeSet;

use outrigger_net::{ShardConfig, derive_encoding};
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};

use super::conditions::{Waiting, WaitingFor};
use super::description::{Description, Survey, find_instance};
use super::event::{Action, FileJob, RequestId, Response};
use super::failure::Failure;
use super::rebuilding::Cause;
use super::requests::Pending;
use super::tasks::{Answers, PollPause, Task};
use super::{Attempt, NodeCore, Phase};
use crate::error::Error;
use crate::state_machine::{CommandId, FailedCommand};

/// What a node keeps on disk about commands that have failed.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct SkipRecord {
    /// The latest command that has failed on this node.
    pub failed: Option<FailedCommand>,
    /// Whether the node has promised not to try that command again.
    pub is_promised: bool,
    /// The commands that the group skips.
    pub skipped: BTreeSet<CommandId>,
}

derive_encoding!(SkipRecord);

impl SkipRecord {
    /// Returns the command that the node has to hold back, even after a restart.
    #[must_use]
    pub fn promise(&self) -> Option<CommandId> {
        self.failed.as_ref().filter(|_| self.is_promised).map(|command| command.id)
    }

    /// Withdraws the claim that the failed command has always failed, and returns that command if
    /// there was such a claim. The result must be saved before the command is tried again.
    pub(crate) fn take_always_failed(&mut self) -> Option<CommandId> {
        let command = self.failed.as_mut()?;
        std::mem::take(&mut command.has_always_failed).then_some(command.id)
    }
}

#[derive(Debug)]
pub(super) struct Skips {
    wanted: SkipRecord,
    /// Other nodes see only what is durable.
    pub(super) saved: SkipRecord,
    /// Whether the failed command of `wanted` is held back.
    is_stopped: bool,
}

impl Skips {
    pub(super) fn new(saved: SkipRecord) -> Self {
        Self { is_stopped: saved.is_promised, wanted: saved.clone(), saved }
    }

    pub(super) fn stopped_at(&self) -> Option<&FailedCommand> {
        self.wanted.failed.as_ref().filter(|_| self.is_stopped)
    }
}

#[derive(PartialEq, Eq, Debug)]
enum Outcome {
    Open,
    Skip,
    Applied,
}

impl NodeCore {
    /// Returns the command at which this node has stopped or failed.
    #[must_use]
    pub fn failed_command(&self) -> Option<&FailedCommand> {
        let Some(Failure::Command { lsn, .. }) = &self.status.failed else {
            return self.skips.stopped_at();
        };
        self.skips.wanted.failed.as_ref().filter(|command| command.lsn == *lsn)
    }

    pub(super) fn on_command_failed(&mut self, lsn: Lsn, message: String) {
        let command = self.seen.as_ref().and_then(|replica| replica.failed_command.clone());
        let Some(command) = command.filter(|command| command.lsn == lsn) else {
            return self.fail(Failure::Command { lsn, message });
        };

        let record = &mut self.skips.wanted;
        let is_skipped = record.skipped.contains(&command.id);
        let is_repeated = record.failed.as_ref().is_some_and(|failed| failed.id == command.id);
        if !is_skipped {
            record.is_promised &= is_repeated;
            record.failed = Some(command);
            self.skips.is_stopped = is_repeated;
        }

        if is_skipped || is_repeated {
            // The state may hold a part of the command, so it is opened again from its checkpoint.
            self.detach_replica();
            self.actions.push(Action::Files(FileJob::CloseReplica { outvoted_at: None }));
            self.save_skips();
            self.open(Attempt::Later);
        } else {
            self.fail(Failure::Command { lsn, message });
        }
    }

    pub(super) fn watch_failed_command(&mut self) {
        let is_watched = self.tasks.is_waiting(Task::FailedCommand);
        if self.skips.is_stopped && !is_watched && !self.phase.is_stopped() {
            self.tasks.sleep_until(Task::FailedCommand, self.now);
        }
    }

    pub(super) fn continue_failed_command(&mut self, answers: Option<Answers>) {
        let Some(command) = self.skips.stopped_at().filter(|_| !self.phase.is_stopped()) else {
            return;
        };
        let command = command.clone();
        let Some(mut nodes) = answers.map(Answers::into_survey) else {
            return self.survey(Task::FailedCommand);
        };
        nodes.insert(self.options.address.clone(), self.describe());
        nodes.retain(|_, node| node.group() == self.group());

        let config = self.newest_value().map(|value| &value.config);
        match config.map_or(Outcome::Open, |config| decide(command.id, config, &nodes)) {
            Outcome::Open => self.sleep(Task::FailedCommand, PollPause::LONGEST),
            Outcome::Skip => self.skip([command.id].into()),
            // The program may have been corrected since the promise, so it gets another try.
            Outcome::Applied if self.skips.wanted.is_promised => {
                self.resume_applying();
                self.save_skips();
            }
            Outcome::Applied => {
                let FailedCommand { lsn, cause, .. } = command;
                let message = format!(
                    "cannot apply the record at LSN {lsn}: {cause}; another replica has applied it"
                );
                self.fail(Failure::Command { lsn, message });
            }
        }
    }

    /// Promises not to apply a command, and responds once that is durable.
    pub(super) fn begin_promise(&mut self, id: RequestId, command: FailedCommand) {
        let command_id = command.id;
        self.requests.insert(id, Pending::Promise(command_id));
        if self.skips.wanted.skipped.contains(&command_id) {
            return;
        }

        // A witness takes part so that it knows the outcome if it becomes a replica.
        let is_witness = self.status.role == super::NodeRole::Witness;
        let has_stopped = self.skips.stopped_at().is_some_and(|own| own.id == command_id);
        if self.phase.is_stopped() || !(has_stopped || is_witness) {
            let reason = format!("it has not stopped at the command at LSN {}", command.lsn);
            return self.respond(id, Response::Refused(reason));
        }

        if !has_stopped {
            self.skips.wanted.failed = Some(FailedCommand { has_always_failed: false, ..command });
        }
        self.skips.wanted.is_promised = true;
        self.skips.is_stopped = true;
        self.save_skips();
    }

    pub(super) fn poll_promise(&mut self, id: RequestId) {
        let Some(Pending::Promise(command)) = self.requests.get(&id) else { return };
        let Skips { wanted, saved, .. } = &self.skips;

        if saved.promise() == Some(*command) || saved.skipped.contains(command) {
            self.respond(id, Response::Done);
        } else if self.phase.is_stopped()
            || (wanted.promise() != Some(*command) && !wanted.skipped.contains(command))
        {
            self.respond(id, Response::InDoubt("it no longer waits at that command".to_owned()));
        }
    }

    /// Adopts the skips of a node of this node's group, or of the one that it is entering.
    pub(super) fn learn_skips(&mut self, node: &Description) {
        let new = &node.skipped - &self.skips.wanted.skipped;
        let Some(first) = new.first().filter(|_| !self.phase.is_stopped()) else { return };

        // Only a replica that was no member at the time of the skip can have missed it.
        let at = first.end;
        let has_applied = self.replica().is_some_and(|replica| replica.applied >= at);
        if has_applied && node.group() == self.group() {
            // ORDER: the store is marked before the list is saved, or a crash would hide its fault.
            self.begin_rebuild(Cause::Outvoted(at), None);
        }
        self.skip(new);
    }

    fn skip(&mut self, commands: BTreeSet<CommandId>) {
        if self.skips.wanted.failed.as_ref().is_some_and(|own| commands.contains(&own.id)) {
            self.resume_applying();
            self.skips.wanted.failed = None;
        }
        self.skips.wanted.skipped.extend(commands);
        self.save_skips();
    }

    fn resume_applying(&mut self) {
        self.skips.is_stopped = false;
        self.skips.wanted.is_promised = false;
        self.skips.wanted.take_always_failed();
        self.tasks.cancel(Task::FailedCommand);
    }

    pub(super) fn save_skips(&mut self) {
        let held = self.skips.stopped_at().map(|command| command.id);
        let record = Box::new(self.skips.wanted.clone());
        self.actions.push(Action::Files(FileJob::SaveSkips { record, held }));
    }

    pub(super) fn on_skips_saved(&mut self, record: &SkipRecord, result: Result<(), Error>) {
        match result {
            Ok(()) => self.skips.saved = record.clone(),
            Err(error) => self.fail(Failure::of_files(error)),
        }

        if let Phase::Withdrawing(failure @ Failure::Command { .. }) = &self.phase
            && *record == self.skips.wanted
        {
            self.enter(Phase::Failed(failure.clone()));
        }
    }

    pub(super) fn waiting_at_command(&self) -> Option<Waiting> {
        let FailedCommand { lsn, cause, .. } =
            self.skips.stopped_at().filter(|_| !self.phase.is_stopped())?;
        let next_step = if self.skips.wanted.is_promised {
            "it is skipped once every replica has agreed to that"
        } else {
            "deploy a corrected program, or skip the command"
        };

        let reason = format!("the command at LSN {lsn} fails ({cause}); {next_step}");
        Some(Waiting { on: WaitingFor::Command, reason })
    }
}

fn decide(command: CommandId, config: &ShardConfig, nodes: &Survey) -> Outcome {
    if nodes.values().any(|node| node.skipped.contains(&command)) {
        return Outcome::Skip;
    }

    let replicas = config.replicas.iter().filter(|replica| !replica.excluded);
    let replicas = Vec::from_iter(replicas.map(|replica| {
        // A node that has lost its disk is listed under its old instance until it has rejoined.
        let successor = || nodes.values().find(|node| replica.addresses.contains(&node.address));
        find_instance(nodes, replica.instance).or_else(successor)
    }));

    if replicas.iter().flatten().any(|node| node.applied >= command.end) {
        Outcome::Applied
    } else if replicas.iter().all(|node| node.is_some_and(|it| it.promise == Some(command))) {
        Outcome::Skip
    } else {
        Outcome::Open
    }
}

#[cfg(test)]
mod tests {
    use super::super::bootstrap::first_value;
    use super::super::bootstrap::tests::{empty, survey};
    use super::*;

    const COMMAND: CommandId = CommandId { end: Lsn(100), digest: 7 };

    /// Decides among three replicas, of which the first two have promised.
    fn outcome(change_third: impl FnOnce(Description) -> Option<Description>) -> Outcome {
        let [a, b, c] = ["a", "b", "c"].map(|address| empty(address, 1));
        let config = first_value(&[&a, &b, &c], 3).config;

        let mut nodes = survey([a, b].map(|node| Description { promise: Some(COMMAND), ..node }));
        nodes.extend(change_third(c).map(|node| (node.address.clone(), node)));
        decide(COMMAND, &config, &nodes)
    }

    #[test]
    fn a_command_is_skipped_only_if_every_replica_has_promised() {
        let other = CommandId { digest: 8, ..COMMAND };
        assert_eq!(outcome(|c| Some(Description { promise: Some(COMMAND), ..c })), Outcome::Skip);
        assert_eq!(outcome(|c| Some(Description { promise: Some(other), ..c })), Outcome::Open);
        assert_eq!(outcome(Some), Outcome::Open);
        assert_eq!(outcome(|_| None), Outcome::Open);
    }

    #[test]
    fn a_replica_beyond_the_command_has_applied_it_unless_it_lists_the_skip() {
        let beyond = |c| Description { applied: COMMAND.end, ..c };
        assert_eq!(outcome(|c| Some(beyond(c))), Outcome::Applied);
        assert_eq!(
            outcome(|c| Some(Description { skipped: [COMMAND].into(), ..beyond(c) })),
            Outcome::Skip
        );
    }
}

//! The file operations that a node's core requests. Each takes some time, and any of them may fail.

use std::time::Duration;

use outrigger_node::internals::node_core::{FileJob, Input};
use outrigger_node::{Error, ErrorKind};
use outrigger_replica::internals::generation::{AdmissionError, GenerationState};
use outrigger_replica::internals::voters::{Acceptor, Voter, VoterFile};

use super::damage::Damage;
use super::{GroupSim, corrupt_stores};
use crate::world::{Exit, OpenError, instance};

/// How often, and after which pause, a rebuild asks a primary that refuses it.
const FETCH_ATTEMPTS: u32 = 100;
const FETCH_PAUSE: Duration = Duration::from_millis(100);

impl GroupSim {
    pub(super) fn queue_job(&mut self, node: usize, job: FileJob) {
        self.trace(|| format!("n{node} node -> {job:?}"));
        let Some(process) = &mut self.control.nodes[node].process else { return };
        if matches!(job, FileJob::FetchState { .. }) {
            process.is_fetch_cancelled = false;
        }
        process.jobs.push_back(job);
        if process.jobs.len() == 1 {
            self.schedule_job(node);
        }
    }

    fn schedule_job(&mut self, node: usize) {
        let Some(id) = self.running(node) else { return };
        let delay = self.rng.micros(200..20_000);
        self.after_in_node(delay, id, move |world| world.run_job(node));
    }

    fn run_job(&mut self, node: usize) {
        let process = self.control.nodes[node].process.as_ref();
        let Some(job) = process.and_then(|process| process.jobs.front().cloned()) else { return };
        let fault = if self.happens(self.control.plan.io_error_per_mille) {
            self.stats.failed_jobs += 1;
            Err(Error::new(ErrorKind::System, "a simulated error"))
        } else {
            Ok(())
        };

        let result = match job {
            FileJob::StageFirstState | FileJob::ConfirmState { .. } => fault,
            // The error may come before or after the vote is durable.
            FileJob::CreateVote(_) if fault.is_err() && self.faults.chance_per_mille(500) => fault,
            FileJob::CreateVote(vote) => self.create_vote(node, *vote).and(fault),
            FileJob::OpenReplica => fault.and_then(|()| self.open_replica(node)),
            FileJob::CloseReplica { outvoted_at } => {
                if outvoted_at.is_some() {
                    self.on_outvoted(node);
                }
                if self.core(node).is_some() {
                    self.exit(node, Exit::Completed);
                }
                fault
            }
            FileJob::StandDown(generation_state) => {
                fault.map(|()| self.stand_down(node, generation_state))
            }
            FileJob::Admit { from } => fault.and_then(|()| self.admit(node, &from)),
            FileJob::FetchState { .. } if fault.is_err() => fault,
            FileJob::FetchState { from, is_log_intact, .. } => {
                return self.fetch(node, from, is_log_intact, FETCH_ATTEMPTS);
            }
            FileJob::SaveSkips { record, held } => {
                fault.map(|()| self.save_skips(node, *record, held))
            }
            FileJob::LogMigration { limit } => return self.log_migration(node, limit),
            FileJob::MigrateLocally => return self.migrate_locally(node),
            FileJob::Shut(_) => return self.kill(node),
            FileJob::Withdraw | FileJob::DiscardVote => {
                return self.record_violation(format!("n{node} takes itself for a copy"));
            }
        };
        self.finish_job(node, result);
    }

    pub(super) fn finish_job(&mut self, node: usize, result: Result<(), Error>) {
        let Some(process) = &mut self.control.nodes[node].process else { return };
        let Some(job) = process.jobs.pop_front() else { return };
        if !process.jobs.is_empty() {
            self.schedule_job(node);
        }
        self.step_node(node, Input::FilesDone { job, result });
    }

    fn create_vote(&mut self, node: usize, vote: Acceptor) -> Result<(), Error> {
        let first = vote.accepted().config.clone();
        let slots = self.control.nodes[node].slots.clone();
        slots.fail_after(None);
        let file = VoterFile::create(Box::new(slots), vote.clone(), self.plan.rules)
            .map_err(|error| Error::new(ErrorKind::InvalidData, error))?;

        self.on_vote_created(node, &vote);
        self.on_joiner_vote(node, &vote);
        self.control.nodes[node].voter = Some(Voter::new(file, self.now));
        self.control.nodes[node].generation_state = None;

        if self.shards[0].history.is_empty() {
            self.stats.bootstraps += 1;
            self.record_config(0, first.epoch.number, first);
        }
        self.on_vote_used(node, Ok(()));
        Ok(())
    }

    fn stand_down(&mut self, node: usize, generation_state: GenerationState) {
        self.control.nodes[node].generation_state = Some(generation_state.clone());
        if self.core(node).is_some() {
            self.exit(node, Exit::Completed);
        }

        let report = match self.control.nodes[node].damage {
            Some(Damage::Unreadable(kind)) => Err(Error::new(kind, "simulated damage")),
            _ => self.fence_files(node, &generation_state).map_err(Error::from),
        };

        // Once the forced recovery has read a log, the node must keep it, even if a second fence
        // excludes it.
        let read = &self.nodes[node].fenced_logs;
        let is_read = report.is_ok()
            && generation_state
                .last_fence()
                .is_some_and(|fence| read.contains_key(&fence.generation));
        let fenced = &mut self.control.recovery_admin.fenced;
        fenced.remove(&node);
        fenced.extend(is_read.then_some(node));
        self.step_node(node, Input::LogRead(report));
        self.interrupt_forced_recovery(node);
    }

    fn admit(&mut self, node: usize, from: &[String]) -> Result<(), Error> {
        let generation = self.generation_of(node).unwrap_or_default();
        let primary = self.source_at(node, from).and_then(|primary| self.core(primary));
        let Some(Ok(grant)) = primary.map(|core| core.grant_backup(instance(node))) else {
            return Err(Error::new(ErrorKind::Unreachable, "no primary tells its history"));
        };
        if let Some(Damage::Unreadable(kind)) = self.control.nodes[node].damage {
            return Err(Error::new(kind, "simulated damage"));
        }

        self.admit_files(node, generation, &grant.into()).map_err(|error| match error {
            AdmissionError::HasOtherCommits { .. } => Error::new(ErrorKind::HasOtherCommits, error),
            _ => Error::new(ErrorKind::InvalidData, error),
        })
    }

    /// Returns the node at these addresses if it would serve a request of this one.
    fn source_at(&self, node: usize, from: &[String]) -> Option<usize> {
        self.node_at(from).filter(|source| {
            self.reaches(node, *source)
                && !self.is_paused(*source)
                && self.generation_of(*source) == self.generation_of(node)
        })
    }

    fn open_replica(&mut self, node: usize) -> Result<(), Error> {
        let generation = self.generation_of(node).unwrap_or_default();
        match self.label_of(node) {
            Some(label) if label != generation => {
                return Err(Error::new(ErrorKind::OtherGeneration, "it has another generation"));
            }
            _ => self.move_to_generation(node, generation),
        }

        if let Some(Damage::Unreadable(kind)) = self.control.nodes[node].damage {
            return Err(Error::new(kind, "simulated damage"));
        }

        match self.open_log(node) {
            Ok(()) => {
                self.control.nodes[node].database.reopen();
                if let Some(process) = &mut self.nodes[node].process
                    && self.control.nodes[node].is_store_corrupt
                {
                    process.core.mark_store_corrupt(corrupt_stores::REASON.to_owned());
                }
                Ok(())
            }
            Err(OpenError::Disk(error)) => Err(Error::caused_by(ErrorKind::System, error)),
            Err(OpenError::Corrupt(error)) => {
                self.on_unusable_log(node);
                Err(Error::new(ErrorKind::CorruptLog, error))
            }
            Err(OpenError::Violation(violation)) => {
                self.record_violation(format!("node {node}: {violation}"));
                Err(Error::new(ErrorKind::InvalidData, violation))
            }
        }
    }

    /// Replaces the files of a replica once the primary grants that.
    fn fetch(&mut self, node: usize, from: Vec<String>, is_log_intact: bool, attempts_left: u32) {
        if self.control.nodes[node].process.as_ref().is_some_and(|it| it.is_fetch_cancelled) {
            self.stats.cancelled_fetches += 1;
            return self
                .finish_job(node, Err(Error::new(ErrorKind::NotPrimary, "it is cancelled")));
        }

        let elapsed = FETCH_PAUSE * (FETCH_ATTEMPTS - attempts_left);
        let source =
            self.source_at(node, &from).filter(|_| elapsed >= self.control.plan.transfer_time);
        let generation = self.generation_of(node).unwrap_or_default();
        if self.label_of(node) != Some(generation) {
            // The files of another generation are set aside.
            self.destroy_control_file(node);
            self.control.nodes[node].damage = Some(Damage::Unreadable(ErrorKind::CorruptLog));
        }
        self.move_to_generation(node, generation);

        if source.is_some_and(|source| !self.may_copy_store(node, source)) {
            self.stats.refused_corrupt_copies += 1;
            return self.finish_job(node, Err(Error::new(ErrorKind::Refused, "it is corrupt")));
        }
        if let Some(source) = source
            && self.rebuild_from(node, source, is_log_intact)
        {
            self.on_store_copied(node, source);
            self.on_database_copied(node, source);
            self.stats.healed_nodes += u64::from(self.control.nodes[node].damage.take().is_some());
            return self.finish_job(node, Ok(()));
        }

        let Some(id) = self.running(node) else { return };
        if attempts_left == 0 {
            self.stats.refused_rebuilds += 1;
            self.finish_job(node, Err(Error::new(ErrorKind::Unreachable, "no base backup")));
        } else {
            self.after_in_node(FETCH_PAUSE, id, move |world| {
                world.fetch(node, from, is_log_intact, attempts_left - 1);
            });
        }
    }
}

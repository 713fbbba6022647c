//! How a node leaves one generation of its group and enters the next (S11).
//!
//! A forced recovery fences each survivor, which then enters the new generation as soon as it finds
//! a node of it. Any other node stands down when it hears of that generation, and enters only when
//! an administrator adds it again. In between, the node's replica is closed and its vote answers
//! nobody.
//!
//! The node's `GenerationState` is the durable record of its fences and of the generation that has
//! superseded it. Entering a generation replaces the vote in one step. A saved generation state is
//! ignored once the vote is of another generation, so the two files need not change together.

use outrigger_replica::internals::generation::{
    Fence, FenceError, GenerationOutcome, GenerationState, ReplicaReport, Unavailable,
};
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterId};
use outrigger_wal::ClusterId;

use super::bootstrap::first_voter;
use super::conditions::{Waiting, WaitingFor};
use super::description::Description;
use super::event::{Action, FileJob};
use super::failure::Failure;
use super::moves::Moves;
use super::tasks::{Answers, Task};
use super::{Attempt, NodeCore, Phase};
use crate::error::{Error, ErrorKind};

/// How far a node that has left its generation has come.
#[derive(Debug)]
pub(super) enum GenerationChange {
    /// Its generation state is being saved, its replica closed, and its log read.
    StandingDown(Option<Result<ReplicaReport, Error>>),
    Waiting(Result<ReplicaReport, Error>),
    /// Its new vote is being created.
    Entering,
}

/// Returns the generation state of a node that has found these files. `group` is that of its vote,
/// or else that of its replica.
#[must_use]
pub fn generation_state_at_start(
    group: Option<ClusterId>,
    has_vote: bool,
    saved: Option<GenerationState>,
) -> GenerationState {
    let group = group.unwrap_or_default();
    match saved {
        Some(saved) if !has_vote || saved.generation() == group => saved,
        _ => GenerationState::new(group),
    }
}

/// Why a node refuses the fence of a forced recovery.
#[derive(Debug, thiserror::Error)]
pub(super) enum FenceRefusal {
    #[error("it is empty, has failed, or is entering another generation")]
    Unavailable,
    #[error(transparent)]
    Conflict(#[from] FenceError),
    #[error(
        "its log cannot be read: {}; repeat the request, or turn that node off and name it as lost",
        .0.cause()
    )]
    UnreadableLog(Error),
}

impl NodeCore {
    /// Records a fence. The description of the node has its log once that has been read.
    ///
    /// A forced recovery may go on without a log only if that is corrupt, so any other error
    /// refuses it.
    pub(super) fn fence(&mut self, fence: Fence) -> Result<(), FenceRefusal> {
        if self.group().is_none() || !self.may_stand_down() {
            return Err(FenceRefusal::Unavailable);
        }

        let mut generation_state = self.generation_state.clone();
        generation_state.fence(fence, self.options.rules)?;

        // Fences are repeated, and a repetition must not restart the reading of the log.
        if generation_state != self.generation_state {
            self.stand_down(generation_state);
        }

        if let Phase::BetweenGenerations(GenerationChange::Waiting(Err(error))) = &self.phase
            && !error.is_corruption()
        {
            return Err(FenceRefusal::UnreadableLog(error.clone()));
        }
        Ok(())
    }

    /// Takes note of the generations that another node knows, whichever task has asked it.
    pub(super) fn hear_of(&mut self, node: &Description) {
        if self.group().is_none() || !self.may_stand_down() {
            return;
        }

        let started = node.generation_state.latest_started();
        let mut generation_state = self.generation_state.clone();
        let meeting = generation_state.observe_generation(started);
        if meeting == GenerationOutcome::Superseded && generation_state != self.generation_state {
            return self.stand_down(generation_state);
        }

        // ORDER: the node enters only after its generation state is saved and its replica is
        // closed.
        let Phase::BetweenGenerations(GenerationChange::Waiting(_)) = self.phase else { return };

        // The new vote starts from a value of that generation, which only its own nodes have.
        if node.group() != Some(started) {
            return;
        }
        let Some(value) = node.accepted() else { return };

        // The first value lists the vote of a survivor. Any other node gets a new id, which counts
        // only once the group has recorded it.
        if meeting == GenerationOutcome::Entered {
            self.enter_generation(started, first_voter(self.options.instance), value);
        } else if node.invited.contains(&self.options.address) && generation_state.readmit(started)
        {
            self.enter_generation(started, self.options.random_values.voter, value);
        }
    }

    /// Stops all work for the present generation, and saves `generation_state`.
    pub(super) fn stand_down(&mut self, generation_state: GenerationState) {
        // Some corruption shows only when the log is replayed, which a fence does not do.
        let known = self.corruption().map(Err);

        self.detach_replica();
        self.enter(Phase::BetweenGenerations(GenerationChange::StandingDown(known)));
        self.generation_state = generation_state.clone();
        self.waiting = Some(self.generation_change_reason());
        self.actions.push(Action::Files(FileJob::StandDown(generation_state)));
    }

    pub(super) fn on_log_read(&mut self, report: Result<ReplicaReport, Error>) {
        if let Phase::BetweenGenerations(GenerationChange::StandingDown(last)) = &mut self.phase {
            last.get_or_insert(report);
        }
    }

    /// Begins to look for the new generation. If the generation state has changed since `saved`,
    /// the report is out of date, and the job for the newer state supplies another one.
    pub(super) fn on_stood_down(&mut self, saved: &GenerationState) {
        if let Phase::BetweenGenerations(GenerationChange::StandingDown(last)) = &mut self.phase
            && let Some(report) = last.take()
            && *saved == self.generation_state
        {
            self.enter(Phase::BetweenGenerations(GenerationChange::Waiting(report)));
            self.survey(Task::Phase);
        }
    }

    /// Repeats the survey. The answers are not used here, because [`Self::hear_of`] has seen each.
    pub(super) fn continue_generation_change(&mut self, answers: Option<Answers>) {
        if answers.is_none() {
            return self.survey(Task::Phase);
        }

        let Waiting { on, reason } = self.generation_change_reason();
        self.wait(on, reason);
    }

    /// Replaces the vote with one of `generation`, which holds `value`.
    pub(super) fn enter_generation(
        &mut self,
        generation: ClusterId,
        voter: VoterId,
        value: RegisterValue,
    ) {
        match Acceptor::join(generation, voter, value) {
            Ok(vote) => {
                self.enter(Phase::BetweenGenerations(GenerationChange::Entering));
                self.actions.push(Action::Files(FileJob::CreateVote(Box::new(vote))));
            }
            Err(cause) => {
                let message = format!("a peer has described a vote that is invalid: {cause}");
                self.fail(Failure::Unusable(Error::new(ErrorKind::InvalidData, message)));
            }
        }
    }

    /// Forgets what the node knew of its old generation, if a new vote is of another one.
    pub(super) fn follow_generation_of(&mut self, vote: &Acceptor) {
        if vote.cluster() != self.generation_state.generation() {
            self.generation_state = GenerationState::new(vote.cluster());
            self.recorded = None;
            self.failed_fetch = None;
            self.moves = Moves::default();
        }
    }

    pub(super) fn on_entered(&mut self) {
        self.waiting = None;
        self.open(Attempt::Later);
    }

    /// Returns the replica's report for a forced recovery; `None` if the node is empty, is still
    /// reading its log, or is entering a generation.
    pub(super) fn replica_report(&self) -> Option<Result<ReplicaReport, Unavailable>> {
        let generation = self.group()?;
        let is_lost = self.replica().is_some_and(|replica| replica.position.is_lost);

        match &self.phase {
            Phase::BetweenGenerations(GenerationChange::Waiting(report)) => {
                Some(report.clone().map_err(Unavailable::new))
            }
            Phase::BetweenGenerations(_) => None,
            _ => Some(match self.corruption() {
                Some(error) => Err(Unavailable::new(error)),
                None => Ok(ReplicaReport { generation, is_lost, log: None }),
            }),
        }
    }

    fn corruption(&self) -> Option<Error> {
        let is_unusable =
            matches!(&self.phase, Phase::Rebuilding(rebuild) if rebuild.is_unusable());
        is_unusable.then(|| Error::new(ErrorKind::CorruptState, "its state is corrupt"))
    }

    const fn may_stand_down(&self) -> bool {
        !self.phase.is_stopped()
            && !matches!(self.phase, Phase::BetweenGenerations(GenerationChange::Entering))
    }

    fn generation_change_reason(&self) -> Waiting {
        let started = self.generation_state.latest_started();
        match self
            .generation_state
            .last_fence()
            .filter(|fence| fence.generation.is_later_than(started))
        {
            Some(Fence { generation, .. }) => Waiting {
                on: WaitingFor::Generation,
                reason: format!(
                    "this node is fenced for generation {generation}; if the forced recovery was \
                     interrupted, force a primary again"
                ),
            },
            None => Waiting {
                on: WaitingFor::Readmission,
                reason: format!(
                    "generation {started} was started without this node, which takes part only if \
                     it is added again"
                ),
            },
        }
    }
}

//! Forced step-down: an administrator promotes a replica that may lack commits (S10).
//!
//! Unlike in a switchover (S9), the primary does not wait for its successor to catch up. It stops
//! at once, durably ends its epoch, and announces the highest LSN that may have been committed. The
//! configuration store uses that LSN to record the extent of the loss.
//!
//! After the announcement, the old primary never seals, commits or serves in that epoch again, even
//! if it restarts. If no replica takes over in time, the old primary proposes a new epoch.

use outrigger_wal::{Epoch, Lsn, Micros};

use super::ReplicaCore;
use super::event::{Action, Event};
use super::phase::Phase;
use super::switchover::{MAX_PAUSE, StepDownRefusal, SwitchoverRequest};
use crate::rules::Rule;

/// Epoch that was ended by force and has no known successor yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct ForcedStepDown {
    epoch: Epoch,
    /// Upper bound of what was committed in this epoch or an earlier one.
    max_committed: Lsn,
    /// Generation of the control file that ends the epoch.
    generation: u64,
    is_announced: bool,
    /// If no replica has taken over by this time, this one proposes a new epoch.
    until: Micros,
}

impl ForcedStepDown {
    /// Returns when this replica proposes a new epoch.
    pub(super) const fn deadline(&self) -> Micros {
        self.until
    }
}

impl ReplicaCore {
    /// Steps down, whatever the successor lacks.
    ///
    /// # Errors
    /// The reason why the request is refused.
    pub(super) fn force_step_down(
        &mut self,
        request: SwitchoverRequest,
        out: &mut Vec<Action>,
    ) -> Result<(), StepDownRefusal> {
        self.fence_coordinator(request)?;
        if let Phase::Mirror(mirror) = &mut self.phase
            && let Some(step_down) = mirror.forced_step_down.as_mut()
            && step_down.epoch == request.epoch
        {
            // The request was repeated, so the answer is repeated as soon as the step-down is
            // durable.
            step_down.is_announced = false;
            return Ok(());
        }

        self.check_forced_step_down(request)?;
        if !self.rules.enforces(Rule::S9StepDown) {
            // Seeded bug: the step-down is announced, but does not happen.
            out.push(Action::SteppedDown { epoch: request.epoch, at: self.commit });
            return Ok(());
        }

        // ORDER: sealing and commits stop before the epoch ends, and the end is durable before it
        // is announced.
        self.step_down("an administrator forced the promotion of another replica", out);
        self.control.epoch = request.epoch;
        self.control.stepped_down_epoch = request.epoch;

        let generation = self.control_writer.persist();
        let max_pause = request.max_pause.min(MAX_PAUSE);
        let until = self.now.plus(max_pause.saturating_mul(2));

        // Everything that this epoch took over counts as committed, even if it was not committed in
        // it. An earlier primary that was suspended may still receive the acknowledgements for it,
        // and then answer its clients.
        let epoch = request.epoch;
        let epoch_entry = self.log.epochs().iter().rfind(|entry| entry.epoch == epoch);
        let taken_over = epoch_entry.map_or(self.log.end(), |entry| entry.start);
        let max_committed = self.commit.max(taken_over);

        if let Phase::Mirror(mirror) = &mut self.phase {
            mirror.forced_step_down = Some(ForcedStepDown {
                epoch,
                max_committed,
                generation,
                is_announced: false,
                until,
            });
        }
        Ok(())
    }

    /// Only the recorded primary steps down, only from the recorded epoch, and only if it can
    /// persist that.
    fn check_forced_step_down(&self, request: SwitchoverRequest) -> Result<(), StepDownRefusal> {
        let Some(config) = self.config.as_ref().filter(|config| config.primary == self.instance())
        else {
            return Err(StepDownRefusal::NotPrimary);
        };
        if (request.epoch, request.version) != (config.epoch, config.version) {
            return Err(StepDownRefusal::Outdated {
                request,
                epoch: config.epoch,
                version: config.version,
            });
        }

        // If its own epoch is lower, it never started the recorded one.
        let known = self.control.epoch;
        if known != request.epoch && known.number >= request.epoch.number {
            return Err(StepDownRefusal::EpochSuperseded { known });
        }
        if !self.pending_configs.is_empty() {
            return Err(StepDownRefusal::Reconfiguring);
        }
        if self.is_closing || self.phase.is_down() {
            return Err(StepDownRefusal::Down);
        }
        if self.is_truncating() || self.control.truncation.is_some() {
            return Err(StepDownRefusal::Truncating);
        }

        // Without an election, this replica cannot tell how much a larger set has committed.
        let has_begun = self.log.epoch() == request.epoch;
        if !has_begun && !config.commits_on_all_members() {
            return Err(StepDownRefusal::EpochNotBegun);
        }

        match self.phase {
            // The epoch that it proposed may be recorded already.
            Phase::Waiting | Phase::ProposingEpoch(_) => Err(StepDownRefusal::ProposingEpoch),
            Phase::Failed | Phase::Closed => Err(StepDownRefusal::Down),
            Phase::Mirror(_) | Phase::Electing(_) | Phase::Primary(_) => Ok(()),
        }
    }

    /// Announces a durable step-down, and proposes a new epoch if no replica has taken over.
    pub(super) fn poll_forced_step_down(&mut self, out: &mut Vec<Action>) {
        let Phase::Mirror(mirror) = &mut self.phase else { return };
        let Some(step_down) = mirror.forced_step_down.as_mut() else { return };
        if step_down.epoch != self.control.epoch || mirror.stream.is_some() {
            // There is another primary.
            mirror.forced_step_down = None;
            return;
        }
        if !self.control_writer.is_persisted(step_down.generation) {
            return;
        }

        let epoch = step_down.epoch;
        let at = step_down.max_committed;
        let is_over = self.now >= step_down.until;
        if !step_down.is_announced {
            step_down.is_announced = true;
            out.push(Action::Event(Event::ForcedStepDown { epoch, at }));
            out.push(Action::SteppedDown { epoch, at });
        }

        if is_over && self.pending_configs.is_empty() && !self.is_closing {
            mirror.forced_step_down = None;
            self.propose_epoch_if_primary(out);
        }
    }
}

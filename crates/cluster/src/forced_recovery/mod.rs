//! The forced recovery of a cluster that has lost its majority or its catalog (S11).
//!
//! The surviving hosts start a new generation of the cluster in five stages:
//!
//! 1. **Survey.** Every agent is asked what its host holds. The newest copy of the catalog tells
//!    which hosts and instances there are ([`inventory`]).
//! 2. **Plan.** The administrator sees what may be lost ([`plan`], [`risk`]). Nothing changes until
//!    the plan is confirmed.
//! 3. **Fence.** Each survivor stops its instances, and then reports where their logs end.
//! 4. **Choose.** The best log of each shard becomes its primary. Groups make the same decision, so
//!    it lives in [`outrigger_replica::internals::generation`].
//! 5. **Create.** One survivor gets a coordinator, a vote and a catalog, much as in `init`
//!    ([`new_coordinator`], [`catalog`]).
//!
//! [`ClusterRecovery`] is a step function without I/O. Its driver, a command or the simulator, only
//! carries the requests. Any error ends the forced recovery. Another one may begin at any time, and
//! continues from whatever the hosts have recorded.

mod catalog;
mod empty_content;
mod error;
mod event;
mod inventory;
mod new_coordinator;
mod plan;
mod risk;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use outrigger_replica::internals::Rules;
use outrigger_replica::internals::generation::{ForcedRecovery, Progress, Unavailable};
use outrigger_wal::ShardId;

use self::empty_content::EmptyContent;
pub use self::error::ClusterRecoveryError;
use self::error::UnusableAnswer;
pub use self::event::{ForcedRecoveryAction, ForcedRecoveryInput, ForcedRecoveryOutcome};
use self::inventory::Inventory;
use self::new_coordinator::CatalogReplica;
pub use self::plan::{ForcedRecoveryOptions, ForcedRecoveryPlan};
pub use self::risk::{ArchiveLead, ArchivedContent, ContentRisk, Survivor};
use crate::agent::{AgentRequest, AgentResponse, NewDataDir};
use crate::archive::ArchiveSettings;
use crate::catalog::CatalogBackup;
use crate::catalog::tables::{Host, Instance};

/// One attempt to start the next generation of a cluster. See the module documentation.
#[derive(Debug)]
pub struct ClusterRecovery {
    options: ForcedRecoveryOptions,
    unix_seconds: u64,
    random: fastrand::Rng,
    rules: Rules,
    inventory: Inventory,
    /// What the archive holds; `None` until it has been read, or if the cluster has no archive.
    archived: Option<Result<BTreeMap<ShardId, ArchivedContent>, Unavailable>>,
    /// The hosts whose answers are awaited.
    asked: Vec<Host>,
    phase: Phase,
}

/// What a forced recovery is waiting for.
#[derive(Debug)]
enum Phase {
    /// Agents report what their hosts hold, or the archive is being read.
    Surveying,
    /// One host checks that the directories of its new instances are free.
    CheckingDirs {
        attempt: Box<Attempt>,
        plan: Box<ForcedRecoveryPlan>,
        /// The new instances of the hosts that have not been asked yet.
        unchecked: Vec<Instance>,
    },
    /// The administrator reads the plan.
    Confirming(Box<Attempt>),
    /// The survivors stop their instances, and read the ends of their logs.
    Fencing(Box<Attempt>),
    /// The host of the new coordinator carries out a request.
    Creating {
        remaining: VecDeque<ForcedRecoveryAction>,
    },
    Ended,
}

/// What the plan has decided, and the later stages have to keep to.
#[derive(Debug)]
struct Attempt {
    recovery: ForcedRecovery,
    coordinator: CatalogReplica,
    /// The hosts of the layout that the plan was made from.
    hosts: BTreeSet<String>,
    /// The contents whose risk the plan has shown.
    at_risk: BTreeMap<ShardId, ContentRisk>,
    /// The contents that have no replica left, and begin empty.
    emptied: BTreeMap<ShardId, EmptyContent>,
    /// When the forced recovery began, in microseconds UTC.
    began_at: u64,
}

type StepResult = Result<ForcedRecoveryAction, ClusterRecoveryError>;

impl ClusterRecovery {
    /// Begins a forced recovery, and returns its first action. `seed` must be random.
    #[must_use]
    pub fn begin(
        options: ForcedRecoveryOptions,
        unix_seconds: u64,
        seed: u64,
        rules: Rules,
    ) -> (Self, ForcedRecoveryAction) {
        let agents = options.agents.clone();
        let mut recovery = Self {
            inventory: Inventory::new(options.lost.clone()),
            options,
            unix_seconds,
            random: fastrand::Rng::with_seed(seed),
            rules,
            archived: None,
            asked: Vec::new(),
            phase: Phase::Surveying,
        };

        let action = recovery.survey(agents);
        (recovery, action)
    }

    /// Takes the result of the last action, and returns the next one.
    ///
    /// # Errors
    /// The forced recovery has ended. Once it was confirmed, the survivors may be fenced, and run
    /// nothing until another forced recovery succeeds.
    ///
    /// # Panics
    /// The input is not the one that the last action calls for.
    pub fn step(&mut self, input: ForcedRecoveryInput) -> StepResult {
        use ForcedRecoveryInput::{Answers, Archive, Confirmed};

        // Each stage that succeeds sets the next phase, so an error leaves it at `Ended`.
        match (std::mem::replace(&mut self.phase, Phase::Ended), input) {
            (Phase::Surveying, Answers(answers)) => {
                self.inventory.add_survey(std::mem::take(&mut self.asked), answers)?;
                self.survey_or_plan()
            }
            (Phase::Surveying, Archive(archived)) => {
                self.archived = Some(archived);

                // ORDER: the logs are read again after the archive, which would otherwise seem to
                // be ahead of a primary that still commits.
                let survivors = self.inventory.forget_survivors();
                Ok(self.survey(survivors))
            }
            (Phase::CheckingDirs { attempt, plan, unchecked }, Answers(answers)) => {
                self.check_accepted(answers)?;
                self.check_dirs_or_confirm(attempt, plan, unchecked)
            }
            (Phase::Confirming(attempt), Confirmed) => Ok(self.fence(attempt)),
            (Phase::Fencing(attempt), Answers(answers)) => {
                let responses = self.check_answered(answers)?;
                self.inventory.add_fenced(responses);
                self.choose_primaries(attempt)
            }
            (Phase::Creating { remaining }, Answers(answers)) => {
                self.check_accepted(answers)?;
                Ok(self.continue_creation(remaining))
            }
            (phase, input) => panic!("{input:?} does not belong to {phase:?}"),
        }
    }

    /// Asks these hosts what they hold.
    fn survey(&mut self, hosts: Vec<Host>) -> ForcedRecoveryAction {
        self.phase = Phase::Surveying;
        self.ask(hosts, AgentRequest::Inspect)
    }

    /// Continues the survey until all hosts have been asked and the archive has been read, and then
    /// makes the plan.
    fn survey_or_plan(&mut self) -> StepResult {
        // Any answer may bring a newer layout, which lists further hosts.
        let layout = self.inventory.layout()?;
        let unasked = self.inventory.unasked(&layout.rows);
        if !unasked.is_empty() {
            return Ok(self.survey(unasked));
        }

        // The archive only informs the plan, so settings that cannot be decoded do not stop it.
        let archive = ArchiveSettings::of(&layout.rows).unwrap_or_else(|error| {
            self.archived = Some(Err(Unavailable::new(error)));
            ArchiveSettings::default()
        });
        if let Some(location) = &archive.location
            && self.archived.is_none()
        {
            self.phase = Phase::Surveying;
            return Ok(ForcedRecoveryAction::ReadArchive(location.clone()));
        }

        let (attempt, plan) = self.plan(&layout, archive)?;
        let new_instances = plan.new_instances();
        self.check_dirs_or_confirm(Box::new(attempt), Box::new(plan), new_instances)
    }

    /// Has the next host check its new directories. Once all have, asks for the confirmation.
    // ORDER: these refusals come before the fence, which stops the survivors.
    fn check_dirs_or_confirm(
        &mut self,
        attempt: Box<Attempt>,
        plan: Box<ForcedRecoveryPlan>,
        mut unchecked: Vec<Instance>,
    ) -> StepResult {
        if let Some(host) = unchecked.first().and_then(|row| self.inventory.reached_at(&row.host)) {
            let dirs = unchecked
                .extract_if(.., |row| row.host == host.name)
                .map(|row| NewDataDir { instance: row.instance, path: row.data_dir })
                .collect();
            self.phase = Phase::CheckingDirs { attempt, plan, unchecked };
            return Ok(self.ask(vec![host], AgentRequest::CheckNewDirs { dirs }));
        }

        if !self.options.allow_losses_of(&plan) {
            return Err(ClusterRecoveryError::NeedsConsent(plan));
        }

        self.phase = Phase::Confirming(attempt);
        Ok(ForcedRecoveryAction::Confirm(plan))
    }

    /// Sends the fence to all survivors. From then on they acknowledge nothing for the old
    /// generation, so the logs that they report are final.
    fn fence(&mut self, attempt: Box<Attempt>) -> ForcedRecoveryAction {
        let survivors = attempt.recovery.survivors().iter();
        let hosts = survivors.filter_map(|name| self.inventory.reached_at(name)).collect();
        let request = AgentRequest::Fence(attempt.recovery.fence().clone());

        self.phase = Phase::Fencing(attempt);
        self.ask(hosts, request)
    }

    /// Compares the logs of the fenced survivors, and begins to create the new generation.
    fn choose_primaries(&mut self, mut attempt: Box<Attempt>) -> StepResult {
        let layout = self.inventory.layout()?;
        self.check_plan_still_holds(&attempt, &layout)?;

        let mut fenced = self.inventory.survey(&layout);
        fenced.replicas.retain(|place| !attempt.emptied.contains_key(&place.shard));

        match attempt.recovery.choose(&fenced)? {
            // The fence now excludes further replicas, which have to keep their files.
            Progress::FenceAgain => Ok(self.fence(attempt)),
            Progress::Chosen(choices) => {
                let actions = self.creation_actions(&attempt, layout.rows, &choices)?;
                Ok(self.continue_creation(actions))
            }
        }
    }

    /// Checks that no more can be lost than the administrator has confirmed. The old coordinator
    /// may have recorded changes between the plan and the fence.
    fn check_plan_still_holds(
        &self,
        attempt: &Attempt,
        layout: &CatalogBackup,
    ) -> Result<(), ClusterRecoveryError> {
        if let Some(host) = layout.rows.hosts.keys().find(|host| !attempt.hosts.contains(*host)) {
            let reason = "it was added to the cluster after the plan was made";
            return Err(ClusterRecoveryError::interrupted(host, reason));
        }

        for (shard, risk) in self.assess_risks(&attempt.recovery, layout) {
            if !attempt.at_risk.contains_key(&shard) {
                return Err(ClusterRecoveryError::UnplannedContent { shard });
            }

            // The fence itself makes replicas leave their in-sync sets, so only an earlier exit
            // is a loss.
            let is_accepted =
                self.options.accepts_data_loss || attempt.emptied.contains_key(&shard);
            if risk.survivor.left_sync_before(attempt.began_at) && !is_accepted {
                return Err(ClusterRecoveryError::UnplannedLoss { shard });
            }
        }

        Ok(())
    }

    /// Returns the next of the actions that create the new coordinator.
    fn continue_creation(
        &mut self,
        mut remaining: VecDeque<ForcedRecoveryAction>,
    ) -> ForcedRecoveryAction {
        let Some(next) = remaining.pop_front() else {
            unreachable!("the last action has no answer")
        };
        if let ForcedRecoveryAction::AskAgents { hosts, .. } = &next {
            self.asked.clone_from(hosts);
        }

        self.phase = Phase::Creating { remaining };
        next
    }

    fn ask(&mut self, hosts: Vec<Host>, request: AgentRequest) -> ForcedRecoveryAction {
        self.asked.clone_from(&hosts);
        ForcedRecoveryAction::AskAgents { hosts, request }
    }

    /// Returns the responses if every agent that was asked has answered, and none has refused.
    fn check_answered(
        &mut self,
        answers: Vec<Result<AgentResponse, Unavailable>>,
    ) -> Result<Vec<AgentResponse>, ClusterRecoveryError> {
        let mut responses = Vec::new();
        for (host, answer) in std::mem::take(&mut self.asked).into_iter().zip(answers) {
            match answer {
                Ok(AgentResponse::Denied(denial)) => {
                    return Err(ClusterRecoveryError::interrupted(&host.name, denial.text));
                }
                Ok(response) => responses.push(response),
                Err(reason) => return Err(ClusterRecoveryError::interrupted(&host.name, reason)),
            }
        }
        Ok(responses)
    }

    /// Checks that every agent that was asked has carried out the request.
    fn check_accepted(
        &mut self,
        answers: Vec<Result<AgentResponse, Unavailable>>,
    ) -> Result<(), ClusterRecoveryError> {
        let hosts = self.asked.clone();
        for (host, response) in hosts.iter().zip(self.check_answered(answers)?) {
            if !matches!(response, AgentResponse::Accepted { .. }) {
                let reason = UnusableAnswer::Unexpected;
                return Err(ClusterRecoveryError::interrupted(&host.name, reason));
            }
        }
        Ok(())
    }
}

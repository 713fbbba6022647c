//! The forced recovery of a group that has lost its majority (S11). One survivor drives it:
//!
//! 1. It surveys the nodes, and plans which of them survive.
//! 2. It fences the survivors, so that they acknowledge nothing more, and waits until each has read
//!    where its log ends.
//! 3. It chooses the best log, and creates the first vote of the new generation.
//! 4. It announces that generation until every survivor has entered it and a primary exists.
//!
//! [`outrigger_replica::internals::generation`] decides who survives and which log is best, as it does for a
//! cluster.
//!
//! Every survivor, the driver included, closes its connections when it is fenced and when it enters
//! the generation. So any answer may be lost, and every request here can be repeated, including the
//! administrator's.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::{MinInSync, ReplicaInfo, ReplicaKind};
use outrigger_replica::internals::generation::{
    self, Choice, ForcedRecovery, ForcedRecoveryError, ForcedRecoveryRequest, HostReport,
    Placement, Progress, ReplicaReport, Unavailable,
};
use outrigger_replica::internals::voters::{RegisterValue, VoterList};
use outrigger_wal::{ClusterId, InstanceId, Micros};
use serde::{Deserialize, Serialize};

use super::NodeCore;
use super::bootstrap::first_voter;
use super::description::{Description, SHARD, Survey, find_instance, target};
use super::event::{Request, RequestId, Response};
use super::generations::FenceRefusal;
use super::handshake_errors::explain_silence;
use super::requests::Pending;
use super::tasks::{Answers, RETRY_INTERVAL, Task};

/// What an administrator asks for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForceRequest {
    /// The addresses of the nodes that are off, and stay off.
    pub lost: BTreeSet<String>,
    /// The administrator's clock.
    pub unix_seconds: u64,
    /// Random, and the same when the request is repeated.
    pub nonce: u128,
}

/// The generation that the survivors of a group have started.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NewGeneration {
    /// The id that the group has from now on.
    pub group: ClusterId,
    /// The address of the survivor with the best log, which is the first primary.
    pub primary: String,
    /// The addresses of the replicas whose logs could not be compared. A commit is lost only if
    /// these alone have acknowledged it.
    pub absent: Vec<String>,
}

/// A forced recovery that this node drives, or has driven.
#[derive(Debug)]
pub(super) struct RecoveryAttempt {
    request: ForceRequest,
    stage: Stage,
    /// When the attempt stops repeating its requests. Progress extends it.
    deadline: Micros,
}

#[derive(Debug)]
enum Stage {
    /// The nodes are asked to describe themselves. Nothing has changed yet.
    Surveying,
    /// The fence is sent to the survivors until all of them have read their logs.
    Fencing(Box<Plan>),
    /// The survivors are asked to look at this node, from which they learn of the new generation.
    Announcing(Announcement),
    /// The survivors are asked whether they have entered the new generation.
    Confirming(Announcement),
    /// The response is kept for an administrator who repeats the request.
    Ended(Response),
}

#[derive(Clone, Debug)]
struct Announcement {
    generation: NewGeneration,
    survivors: Survey,
}

/// What a forced recovery does after a round of answers.
#[derive(Debug)]
enum Next {
    /// Send the requests of the current stage at once.
    Ask,
    /// Send them after a pause. The reason becomes the response if the deadline has passed.
    Retry(String),
    Finish(NewGeneration),
}

#[derive(Debug)]
struct Plan {
    recovery: ForcedRecovery,
    /// The latest description of each survivor, this node included.
    survivors: Survey,
    /// The newest value of the old generation that a survivor knows.
    value: Option<RegisterValue>,
    /// The survey that was planned with, in which the survivors' reports are then replaced.
    survey: generation::Survey,
}

/// The part that a survivor has in the new generation.
#[derive(Clone, Copy, Debug)]
enum Part {
    Replica(ReplicaKind),
    Witness,
    /// The node takes part only if it is added again.
    Excluded,
}

/// Why an attempt fails.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error("this node is empty, or named as lost; ask a survivor")]
    NotASurvivor,
    #[error("this node is of an earlier generation; ask a survivor")]
    EarlierGeneration,
    #[error("two nodes run with copies of one directory; stop one of them")]
    ClonedDirectory,
    #[error("no survivor holds the data")]
    NoData,
    #[error("{address} refuses the fence: {reason}")]
    PeerRefuses { address: String, reason: String },
    #[error("{address}: {reason}")]
    OwnFence { address: String, reason: FenceRefusal },
    #[error(transparent)]
    Plan(#[from] ForcedRecoveryError),
}

impl NodeCore {
    /// Begins a forced recovery, or lets a repeated request share the outcome of the first one.
    pub(super) fn begin_forced_recovery(&mut self, id: RequestId, request: ForceRequest) {
        if self.forced_recovery.as_ref().is_none_or(|attempt| attempt.request != request) {
            let reason = "another forced recovery has begun".to_owned();
            self.end_forced_recovery(Response::InDoubt(reason));

            let deadline = self.request_deadline();
            self.forced_recovery =
                Some(RecoveryAttempt { request, stage: Stage::Surveying, deadline });
            self.tasks.sleep_until(Task::ForcedRecovery, self.now);
        }

        self.requests.insert(id, Pending::ForcePrimary);
        if let Some(RecoveryAttempt { stage: Stage::Ended(response), .. }) = &self.forced_recovery {
            self.respond(id, response.clone());
        }
    }

    /// Continues after a round of answers, or after a pause if `answers` is `None`.
    pub(super) fn continue_forced_recovery(&mut self, answers: Option<Answers>) {
        let Some(mut attempt) = self.forced_recovery.take() else { return };
        let next = match answers {
            Some(answers) => self.on_recovery_answers(&mut attempt, answers),
            None => Ok(Next::Ask),
        };

        let response = match next {
            Ok(Next::Ask) => {
                self.send_recovery_requests(&attempt);
                None
            }
            Ok(Next::Retry(_)) if self.now < attempt.deadline => {
                self.sleep(Task::ForcedRecovery, RETRY_INTERVAL);
                None
            }
            Ok(Next::Retry(reason)) => Some(attempt.stage.failure(reason)),
            Ok(Next::Finish(generation)) => Some(Response::Forced(generation)),
            Err(error) => Some(attempt.stage.failure(error.to_string())),
        };

        self.forced_recovery = Some(attempt);
        if let Some(response) = response {
            self.end_forced_recovery(response);
        }
    }

    /// Answers everybody who waits for the forced recovery, if one is under way.
    pub(super) fn end_forced_recovery(&mut self, response: Response) {
        for id in self.request_ids(|request| matches!(request, Pending::ForcePrimary)) {
            self.respond(id, response.clone());
        }

        self.tasks.cancel(Task::ForcedRecovery);
        if let Some(attempt) = &mut self.forced_recovery
            && !matches!(attempt.stage, Stage::Ended(_))
        {
            attempt.stage = Stage::Ended(response);
        }
    }

    fn send_recovery_requests(&mut self, attempt: &RecoveryAttempt) {
        match &attempt.stage {
            // The lost nodes are asked too, because the plan is refused if one of them still runs.
            Stage::Surveying => {
                self.survey_with(Task::ForcedRecovery, attempt.request.lost.clone())
            }
            Stage::Fencing(plan) => {
                self.ask_survivors(&plan.survivors, &Request::Fence(plan.recovery.fence().clone()));
            }
            Stage::Announcing(announcement) => {
                let request = Request::DescribeAt { address: self.options.address.clone() };
                self.ask_survivors(&announcement.survivors, &request);
            }
            Stage::Confirming(announcement) => {
                self.ask_survivors(&announcement.survivors, &Request::Describe);
            }
            Stage::Ended(_) => {}
        }
    }

    fn ask_survivors(&mut self, survivors: &Survey, request: &Request) {
        // A survivor may be in the old generation or already in the new one.
        let group = self.generation_state.generation().any_generation();
        let others: Vec<_> = survivors
            .values()
            .filter(|node| node.address != self.options.address)
            .map(|node| target(vec![node.address.clone()], group, InstanceId(node.instance)))
            .collect();

        self.ask(Task::ForcedRecovery, others, request, self.timeouts.describe * 2);
    }

    fn on_recovery_answers(
        &mut self,
        attempt: &mut RecoveryAttempt,
        answers: Answers,
    ) -> Result<Next, AttemptError> {
        match &attempt.stage {
            Stage::Surveying => self.on_survey_answers(attempt, answers),
            Stage::Fencing(_) => self.on_fence_answers(attempt, answers),
            Stage::Announcing(announcement) => {
                // These answers describe this node, so the survivors have to be asked separately.
                attempt.stage = Stage::Confirming(announcement.clone());
                Ok(Next::Ask)
            }
            Stage::Confirming(announcement) => {
                let nodes = self.with_own_description(answers.into_survey());
                let next = announcement.check_entry(&nodes);

                // A retry announces again, since a survivor may have looked before the vote
                // existed.
                attempt.stage = Stage::Announcing(announcement.clone());
                Ok(next)
            }
            Stage::Ended(_) => Ok(Next::Ask),
        }
    }

    /// Makes the plan, once every node that answers can report on its replica.
    fn on_survey_answers(
        &self,
        attempt: &mut RecoveryAttempt,
        answers: Answers,
    ) -> Result<Next, AttemptError> {
        let mut nodes = self.with_own_description(answers.into_survey());
        if let Some(node) = nodes.values().find(|node| node.replica.is_none()) {
            return Ok(Next::Retry(format!("{} is busy with a forced recovery", node.address)));
        }

        nodes.values_mut().for_each(forget_failed_fence);
        let plan = self.plan_forced_recovery(&attempt.request, nodes)?;

        attempt.stage = Stage::Fencing(Box::new(plan));
        attempt.deadline = self.request_deadline();
        Ok(Next::Ask)
    }

    /// Fences this node too, and starts the generation once all survivors have read their logs.
    fn on_fence_answers(
        &mut self,
        attempt: &mut RecoveryAttempt,
        answers: Answers,
    ) -> Result<Next, AttemptError> {
        let Stage::Fencing(plan) = &mut attempt.stage else { return Ok(Next::Ask) };

        if let Some((address, reason)) = answers.refusal() {
            return Err(AttemptError::PeerRefuses {
                address: address.to_owned(),
                reason: reason.to_owned(),
            });
        }
        if let Err(reason) = self.fence(plan.recovery.fence().clone()) {
            return Err(AttemptError::OwnFence { address: self.options.address.clone(), reason });
        }

        // A silent survivor may hold the best log, so no choice is made without it.
        let fenced = self.with_own_description(answers.into_survey());
        if let Some(silent) = plan.survivors.keys().find(|address| !fenced.contains_key(*address)) {
            return Ok(Next::Retry(explain_silence(silent, &self.incompatible_peers())));
        }

        // Closing a replica may take long, so the attempt lasts for as long as everybody answers.
        attempt.deadline = self.request_deadline();
        if fenced.values().any(|node| node.replica.is_none()) {
            return Ok(Next::Retry("the logs are being read".to_owned()));
        }

        let Some(choice) = self.choose_primary(&attempt.request, plan, &fenced)? else {
            return Ok(Next::Retry("the fence has changed".to_owned()));
        };

        let generation = self.start_generation(plan, &choice, attempt.request.nonce);
        attempt.stage = Stage::Announcing(Announcement { generation, survivors: fenced });
        Ok(Next::Ask)
    }

    /// Adds this node to a survey, and keeps the nodes of any generation of its group. They are
    /// keyed by their own addresses, so that a node which was reached at two counts once.
    fn with_own_description(&self, others: Survey) -> Survey {
        let own = self.generation_state.generation();
        others
            .into_values()
            .chain([self.describe()])
            .filter(|node| node.group().is_some_and(|group| group.is_same_cluster(own)))
            .map(|node| (node.address.clone(), node))
            .collect()
    }

    /// Decides who survives, and what the fence is. This changes nothing yet.
    fn plan_forced_recovery(
        &self,
        request: &ForceRequest,
        mut nodes: Survey,
    ) -> Result<Plan, AttemptError> {
        let lost = &request.lost;
        if self.group().is_none() || lost.contains(&self.options.address) {
            return Err(AttemptError::NotASurvivor);
        }

        // Replicas are identified by their instance ids, so the logs of two copies would be
        // confused.
        let instances: BTreeSet<_> = nodes.values().map(|node| node.instance).collect();
        if instances.len() < nodes.len() {
            return Err(AttemptError::ClonedDirectory);
        }

        // The recovery continues the latest generation that a remaining node is in.
        let remaining = nodes.values().filter(|node| !lost.contains(&node.address));
        let parent = remaining.clone().filter_map(Description::group).max();
        let own_value = if self.group() == parent { self.newest_value().cloned() } else { None };
        let value = remaining
            .filter(|node| node.group() == parent)
            .filter_map(Description::accepted)
            .chain(own_value)
            .max_by_key(RegisterValue::order);

        // A node that an earlier generation has left behind is no member of this one.
        let members = value.as_ref().map(RegisterValue::members).unwrap_or_default();
        nodes.retain(|address, node| {
            let is_of_parent = parent.is_some_and(|parent| node.generation_state.is_of(parent));
            is_of_parent || members.contains(address) || lost.contains(address)
        });

        let survey = survey_of(&nodes, value.as_ref(), lost);
        let request_of_hosts =
            ForcedRecoveryRequest { lost: lost.clone(), excluded: BTreeSet::new() };
        let nonce = u32::try_from(request.nonce >> 96).unwrap_or_default();
        let recovery = ForcedRecovery::plan(
            request_of_hosts,
            &survey,
            request.unix_seconds,
            nonce,
            self.options.rules,
        )?;

        // This node creates the first vote of the new generation, so it has to be a survivor.
        nodes.retain(|address, _| recovery.survivors().contains(address));
        if !nodes.contains_key(&self.options.address) {
            return Err(AttemptError::EarlierGeneration);
        }
        Ok(Plan { recovery, survivors: nodes, value, survey })
    }

    /// Chooses the best of the fenced logs. Returns `None` if the fence has to be sent again.
    fn choose_primary(
        &self,
        request: &ForceRequest,
        plan: &mut Plan,
        fenced: &Survey,
    ) -> Result<Option<Choice>, AttemptError> {
        for node in fenced.values() {
            plan.survey.hosts.insert(node.address.clone(), Ok(host_report(node)));
        }

        match plan.recovery.choose(&plan.survey) {
            Ok(Progress::Chosen(mut choices)) => {
                let choice = choices.remove(&SHARD).ok_or(AttemptError::NoData)?;
                Ok(Some(choice))
            }
            Ok(Progress::FenceAgain) => Ok(None),
            // Only an open or a fenced replica reports its true state. No administrator has
            // confirmed the first plan, so another one can take its place.
            Err(ForcedRecoveryError::PlanChanged { .. }) => {
                *plan = self.plan_forced_recovery(request, fenced.clone())?;
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Creates the first vote of the new generation.
    fn start_generation(&mut self, plan: &Plan, choice: &Choice, nonce: u128) -> NewGeneration {
        let value = plan.first_value(choice, nonce);
        let primary = value.config.replica(choice.primary);
        let address = primary.and_then(|replica| replica.addresses.first());
        let generation = NewGeneration {
            group: plan.recovery.fence().generation,
            primary: address.cloned().unwrap_or_default(),
            absent: plan.recovery.absent().iter().map(|(place, _)| place.host.clone()).collect(),
        };

        // ORDER: the generation starts when this vote is durable. The others enter only after they
        // have seen it, or a vote that descends from it.
        self.enter_generation(generation.group, first_voter(self.options.instance), value);
        generation
    }
}

impl Stage {
    /// Returns the response of an attempt that fails in this stage. A refusal promises that nothing
    /// has changed, which no longer holds once a fence was sent.
    const fn failure(&self, reason: String) -> Response {
        match self {
            Self::Surveying => Response::Refused(reason),
            _ => Response::InDoubt(reason),
        }
    }
}

impl Announcement {
    /// Finishes the recovery if all survivors have entered the generation, and a primary exists.
    fn check_entry(&self, nodes: &Survey) -> Next {
        let group = self.generation.group;
        for address in self.survivors.keys() {
            if nodes.get(address).and_then(Description::group) != Some(group) {
                return Next::Retry(format!("{address} has not entered generation {group}"));
            }
        }

        if nodes.values().any(|node| node.is_primary) {
            Next::Finish(self.generation.clone())
        } else {
            Next::Retry(format!("generation {group} has no primary yet"))
        }
    }
}

impl Plan {
    /// Returns the first value of the new generation.
    fn first_value(&self, choice: &Choice, nonce: u128) -> RegisterValue {
        let mut replicas = Vec::new();
        let mut voters = Vec::new();

        for node in self.survivors.values() {
            let voter = (first_voter(InstanceId(node.instance)), vec![node.address.clone()]);
            match self.part_of(node, choice.primary) {
                Part::Replica(kind) => {
                    replicas.push(node.new_replica(kind));
                    if !kind.is_learner() {
                        voters.push(voter);
                    }
                }
                Part::Witness => voters.push(voter),
                Part::Excluded => {}
            }
        }

        // A group keeps its recorded value for as long as it has a witness.
        let full = replicas.iter().filter(|replica| replica.kind == ReplicaKind::Full).count();
        let old = self.value.as_ref().filter(|_| voters.len() > full);
        let default = old.map_or(MinInSync::Two, |old| old.config.min_in_sync);
        let setting = self.survivors.values().find_map(|node| node.terms.pair_setting());

        let choice = self.with_highest_numbers(choice.clone());
        let config = choice.config(replicas, setting.unwrap_or(default), nonce);

        // S14: a node that was being removed survives as a read replica, and must not get a vote by
        // asking for one.
        let mut voters = VoterList::from_iter(voters);
        if let Some(old) = &self.value {
            voters = voters.with_removals_of(&old.voters);
        }
        RegisterValue { config, voters }
    }

    /// Returns the part of a survivor. Most keep the one that they had, but a learner gets its vote
    /// at once.
    fn part_of(&self, node: &Description, primary: InstanceId) -> Part {
        // A replica with commits that the chosen log lacks stays out, so that it keeps its files.
        let instance = InstanceId(node.instance);
        if self.recovery.diverged_replicas().contains(&instance) {
            return Part::Excluded;
        }
        if instance == primary {
            return Part::Replica(ReplicaKind::Full);
        }

        let Some(old) = &self.value else { return Part::Excluded };
        let had_vote = node.voter().is_some_and(|voter| old.voters.addresses(voter).is_some());

        match old.config.kind(instance) {
            Some(ReplicaKind::ReadReplica) => Part::Replica(ReplicaKind::ReadReplica),
            // This replica may turn out to have other commits. Its node then fails, which must not
            // cost the group its majority.
            Some(_) if self.has_earlier_replica(&node.address) => {
                Part::Replica(ReplicaKind::Learner { vote: first_voter(instance).0 })
            }
            Some(_) => Part::Replica(ReplicaKind::Full),
            None if had_vote => Part::Witness,
            None => Part::Excluded,
        }
    }

    /// Returns whether the fence has left the replica of this survivor in another generation.
    fn has_earlier_replica(&self, address: &str) -> bool {
        let Some(Ok(host)) = self.survey.hosts.get(address) else { return false };
        let generation = self.recovery.fence().generation;
        host.replicas.values().flatten().any(|report| report.generation != generation)
    }

    /// Raises the epoch and the version of a choice to the highest that any survivor knows.
    ///
    /// A node ignores a configuration below any number that it has heard of, even if it is a
    /// witness whose log was not compared. A group's epochs also stand in for those of a
    /// coordinator.
    fn with_highest_numbers(&self, mut choice: Choice) -> Choice {
        let reports = self.survey.hosts.values().flatten().flat_map(|host| host.replicas.values());
        for log in reports.flatten().filter_map(|report| report.log.as_ref()) {
            choice.log.epoch = choice.log.epoch.max(log.epoch).max(log.coordinator_epoch);
            choice.log.version = choice.log.version.max(log.version);
        }
        choice
    }
}

/// Counts on a log that an earlier forced recovery could not read, because the error may have
/// passed. The new fence reads it again.
fn forget_failed_fence(node: &mut Description) {
    if let Some(generation) = node.group()
        && node.generation_state.last_fence().is_some()
        && matches!(node.replica, Some(Err(_)))
    {
        node.replica = Some(Ok(ReplicaReport { generation, is_lost: false, log: None }));
    }
}

fn host_report(node: &Description) -> HostReport {
    let replica = node.replica.clone().map(|report| (InstanceId(node.instance), report));
    HostReport {
        generation_state: node.generation_state.clone(),
        replicas: replica.into_iter().collect(),
    }
}

/// Returns the nodes and the replicas of a group, as the decisions of a forced recovery need them.
fn survey_of(
    nodes: &Survey,
    value: Option<&RegisterValue>,
    lost: &BTreeSet<String>,
) -> generation::Survey {
    // A member that has moved answers at its new address, so nobody is missing at the old one.
    let mut members = value.map(RegisterValue::members).unwrap_or_default();
    for previous in nodes.values().filter_map(|node| node.previous_address.as_ref()) {
        members.remove(previous);
    }

    let mut hosts = BTreeMap::new();
    for address in members.union(lost) {
        let absent = Unavailable::new("no node of this group is at its address");
        hosts.insert(address.clone(), Err(absent));
    }
    for (address, node) in nodes {
        hosts.insert(address.clone(), Ok(host_report(node)));
    }

    let listed = value.map_or(&[][..], |value| &value.config.replicas);
    generation::Survey { hosts, replicas: placements(nodes, listed) }
}

/// Returns the replicas that may hold commits. `listed` are those of the old configuration.
fn placements(nodes: &Survey, listed: &[ReplicaInfo]) -> Vec<Placement> {
    let mut placements = Vec::new();

    // The empty log of a witness or of a new learner must not pass for the last copy.
    for node in nodes.values() {
        let instance = InstanceId(node.instance);
        let is_member =
            listed.iter().any(|replica| replica.is_member && replica.instance == instance);
        if node.holds_log || is_member {
            placements.push(Placement { shard: SHARD, instance, host: node.address.clone() });
        }
    }

    // Replicas that have not answered are included, so that the plan reports them as absent.
    for ReplicaInfo { instance, addresses, .. } in listed {
        if find_instance(nodes, *instance).is_none()
            && let Some(address) = addresses.first()
        {
            placements.push(Placement { shard: SHARD, instance: *instance, host: address.clone() });
        }
    }
    placements
}

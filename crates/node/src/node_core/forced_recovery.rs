//! The forced recovery of a group, which one survivor drives (S11).
//!
//! [`outrigger_replica::generation`] decides who survives and whose log goes on, as for a cluster.
//! This module finds the nodes, repeats the fence until all have read their logs, and makes the
//! first value of the new voters.
//!
//! A node closes its connections when it stands down and when it enters, and so does the one that
//! drives. So every request here can be repeated, including the administrator's.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::{MinInSync, ReplicaInfo, ReplicaKind};
use outrigger_replica::generation::{
    self, Choice, ForcedRecovery, ForcedRecoveryError, ForcedRecoveryRequest, HostReport,
    Placement, Progress, ReplicaReport,
};
use outrigger_replica::voters::RegisterValue;
use outrigger_wal::{ClusterId, DurableMark, InstanceId, Micros};
use serde::{Deserialize, Serialize};

use super::NodeCore;
use super::bootstrap::first_voter;
use super::description::{Description, SHARD, Survey, target};
use super::event::{Request, RequestId, Response};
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

#[derive(Debug)]
pub(super) struct RecoveryAttempt {
    request: ForceRequest,
    stage: Stage,
    /// When it gives up. A node that is still reading its log moves this.
    deadline: Micros,
}

#[derive(Debug)]
enum Stage {
    Surveying,
    Fencing(Box<Plan>),
    /// The survivors are told of the new generation, and then asked whether they have entered.
    Announcing {
        started: NewGeneration,
        survivors: Survey,
        is_told: bool,
    },
    Ended(Response),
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

impl Plan {
    /// Returns whether the fence has left the replica of this survivor in another generation.
    fn has_earlier_replica(&self, address: &str) -> bool {
        let Some(Ok(host)) = self.survey.hosts.get(address) else { return false };
        let generation = self.recovery.fence().generation;
        host.replicas.values().flatten().any(|report| report.generation != generation)
    }
}

impl NodeCore {
    pub(super) fn begin_forced_recovery(&mut self, id: RequestId, request: ForceRequest) {
        if self.forced_recovery.as_ref().is_none_or(|attempt| attempt.request != request) {
            self.end_forced_recovery(Response::InDoubt(
                "another forced recovery has begun".to_owned(),
            ));

            let deadline = self.now.plus(self.options.write_timeout);
            self.forced_recovery =
                Some(RecoveryAttempt { request, stage: Stage::Surveying, deadline });
            self.tasks.sleep_until(Task::ForcedRecovery, self.now);
        }

        self.requests.insert(id, Pending::ForcePrimary);
        if let Some(RecoveryAttempt { stage: Stage::Ended(response), .. }) = &self.forced_recovery {
            self.respond(id, response.clone());
        }
    }

    pub(super) fn continue_forced_recovery(&mut self, answers: Option<Answers>) {
        let Some(mut attempt) = self.forced_recovery.take() else { return };
        let outcome = match answers {
            Some(answers) => self.advance_forced_recovery(&mut attempt, answers),
            None => Ok(self.ask_for_forced_recovery(&attempt)),
        };

        let is_late = self.now >= attempt.deadline;
        let has_fenced = !matches!(attempt.stage, Stage::Surveying);
        self.forced_recovery = Some(attempt);
        match outcome {
            Ok(Next::Answers) => {}
            Ok(Next::Repeat(_)) if !is_late => self.sleep(Task::ForcedRecovery, RETRY_INTERVAL),
            Ok(Next::Finish(started)) => self.end_forced_recovery(Response::Forced(started)),
            Ok(Next::Repeat(reason)) | Err(reason) if has_fenced => {
                self.end_forced_recovery(Response::InDoubt(reason));
            }
            Ok(Next::Repeat(reason)) | Err(reason) => {
                self.end_forced_recovery(Response::Refused(reason))
            }
        }
    }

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

    fn ask_for_forced_recovery(&mut self, attempt: &RecoveryAttempt) -> Next {
        let own = self.options.address.clone();
        let (survivors, request) = match &attempt.stage {
            Stage::Surveying => {
                self.survey_with(Task::ForcedRecovery, attempt.request.lost.clone());
                return Next::Answers;
            }
            Stage::Fencing(plan) => {
                (&plan.survivors, Request::Fence(plan.recovery.fence().clone()))
            }
            Stage::Announcing { survivors, is_told: false, .. } => {
                (survivors, Request::DescribeAt { address: own.clone() })
            }
            Stage::Announcing { survivors, .. } => (survivors, Request::Describe),
            Stage::Ended(_) => return Next::Answers,
        };

        let group = self.standing.generation().any_generation();
        let others = survivors.values().filter(|node| node.address != own);
        let nodes =
            others.map(|it| target(vec![it.address.clone()], group, InstanceId(it.instance)));
        self.ask(Task::ForcedRecovery, nodes, &request, self.timeouts.describe * 2);
        Next::Answers
    }

    fn advance_forced_recovery(
        &mut self,
        attempt: &mut RecoveryAttempt,
        answers: Answers,
    ) -> Result<Next, String> {
        let stage = match &mut attempt.stage {
            Stage::Surveying => {
                let mut nodes = self.with_own_description(answers.into_survey());
                if let Some(node) = nodes.values().find(|node| node.replica.is_none()) {
                    return Ok(Next::Repeat(format!(
                        "{} is busy with a forced recovery",
                        node.address
                    )));
                }

                nodes.values_mut().for_each(forget_failed_fence);
                Stage::Fencing(Box::new(self.plan_forced_recovery(&attempt.request, nodes)?))
            }
            Stage::Fencing(plan) => {
                if let Some((address, reason)) = answers.refusal() {
                    return Err(format!("{address} refuses the fence: {reason}"));
                }
                let own = &self.options.address.clone();
                self.fence(plan.recovery.fence().clone()).map_err(|it| format!("{own}: {it}"))?;

                let fenced = self.with_own_description(answers.into_survey());
                if let Some(silent) = plan.survivors.keys().find(|it| !fenced.contains_key(*it)) {
                    return Ok(Next::Repeat(format!("{silent} does not answer")));
                }

                attempt.deadline = self.now.plus(self.options.write_timeout);
                if fenced.values().any(|node| node.replica.is_none()) {
                    return Ok(Next::Repeat("the logs are being read".to_owned()));
                }
                match self.choose_primary(&attempt.request, plan, fenced)? {
                    Some(stage) => stage,
                    None => return Ok(Next::Repeat("the fence has changed".to_owned())),
                }
            }
            Stage::Announcing { started, survivors, is_told } => {
                *is_told = !*is_told;
                if !*is_told {
                    let nodes = self.with_own_description(answers.into_survey());
                    return Ok(await_entry(started, survivors, &nodes));
                }
                return Ok(self.ask_for_forced_recovery(attempt));
            }
            Stage::Ended(_) => return Ok(Next::Answers),
        };

        attempt.stage = stage;
        attempt.deadline = self.now.plus(self.options.write_timeout);
        Ok(self.ask_for_forced_recovery(attempt))
    }

    /// Returns the nodes of this group in any generation, by the addresses that they have.
    fn with_own_description(&self, others: Survey) -> Survey {
        let own = self.standing.generation();
        let nodes = others.into_values().chain([self.describe()]);
        let kin = nodes.filter(|node| node.group().is_some_and(|it| it.is_same_cluster(own)));
        kin.map(|node| (node.address.clone(), node)).collect()
    }

    fn plan_forced_recovery(
        &self,
        request: &ForceRequest,
        mut nodes: Survey,
    ) -> Result<Plan, String> {
        let lost = &request.lost;
        if self.group().is_none() || lost.contains(&self.options.address) {
            return Err("this node is empty, or named as lost; ask a survivor".to_owned());
        }
        let instances: BTreeSet<_> = nodes.values().map(|node| node.instance).collect();
        if instances.len() < nodes.len() {
            return Err("two nodes run with copies of one directory; stop one of them".to_owned());
        }

        let living = || nodes.values().filter(|node| !lost.contains(&node.address));
        let parent = living().filter_map(Description::group).max();
        let own = self.newest_value().filter(|_| self.group() == parent).cloned();
        let values = living().filter(|it| it.group() == parent).filter_map(Description::accepted);
        let value = values.chain(own).max_by_key(RegisterValue::order);

        // A node that an earlier generation has left behind is no member of this one.
        let members = value.as_ref().map(RegisterValue::members).unwrap_or_default();
        let is_heir = |node: &Description| parent.is_some_and(|it| node.standing.is_of(it));
        nodes.retain(|address, node| {
            is_heir(node) || members.contains(address) || lost.contains(address)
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
        )
        .map_err(|error| error.to_string())?;

        nodes.retain(|address, _| recovery.survivors().contains(address));
        if !nodes.contains_key(&self.options.address) {
            return Err("this node is of an earlier generation; ask a survivor".to_owned());
        }
        Ok(Plan { recovery, survivors: nodes, value, survey })
    }

    /// Starts the generation, and returns the next stage; `None` if the fence has to be sent again.
    fn choose_primary(
        &mut self,
        request: &ForceRequest,
        plan: &mut Plan,
        fenced: Survey,
    ) -> Result<Option<Stage>, String> {
        for node in fenced.values() {
            plan.survey.hosts.insert(node.address.clone(), Ok(host_report(node)));
        }

        let choice = match plan.recovery.choose(&plan.survey) {
            Ok(Progress::Chosen(mut choices)) => choices.remove(&SHARD),
            Ok(Progress::FenceAgain) => return Ok(None),
            // Only an open or a fenced replica tells the truth about itself. Nobody has confirmed
            // the first plan, so another one can take its place.
            Err(ForcedRecoveryError::PlanChanged { .. }) => {
                *plan = self.plan_forced_recovery(request, fenced)?;
                return Ok(None);
            }
            Err(error) => return Err(error.to_string()),
        };
        let choice = choice.ok_or("no survivor holds the data")?;

        let value = first_value(plan, &choice, request.nonce);
        let primary = value.config.replica(choice.primary).and_then(|it| it.addresses.first());
        let started = NewGeneration {
            group: plan.recovery.fence().generation,
            primary: primary.cloned().unwrap_or_default(),
            absent: plan.recovery.absent().iter().map(|(place, _)| place.host.clone()).collect(),
        };

        // ORDER: the generation is started when this vote is durable. The others enter only after
        // they have seen it, or a vote that descends from it.
        self.enter_generation(started.group, first_voter(self.options.instance), value);
        Ok(Some(Stage::Announcing { started, survivors: fenced, is_told: false }))
    }
}

/// What a forced recovery waits for.
#[derive(Debug)]
enum Next {
    Answers,
    /// The same questions are asked again, for this reason.
    Repeat(String),
    Finish(NewGeneration),
}

fn await_entry(started: &NewGeneration, survivors: &Survey, nodes: &Survey) -> Next {
    let of_generation = |at: &String| nodes.get(at).filter(|it| it.group() == Some(started.group));
    if let Some(address) = survivors.keys().find(|address| of_generation(address).is_none()) {
        return Next::Repeat(format!("{address} has not entered generation {}", started.group));
    }

    if nodes.values().any(|node| node.is_primary) {
        Next::Finish(started.clone())
    } else {
        Next::Repeat(format!("generation {} has no primary yet", started.group))
    }
}

/// Counts on a log that an earlier forced recovery could not read, because the error may have
/// passed. The new fence reads it again.
fn forget_failed_fence(node: &mut Description) {
    if let Some(generation) = node.group()
        && node.standing.last_fence().is_some()
        && matches!(node.replica, Some(Err(_)))
    {
        node.replica = Some(Ok(ReplicaReport { generation, is_lost: false, log: None }));
    }
}

fn host_report(node: &Description) -> HostReport {
    let replica = node.replica.clone().map(|report| (InstanceId(node.instance), report));
    HostReport { standing: node.standing.clone(), replicas: replica.into_iter().collect() }
}

/// Returns the nodes and the replicas of a group, as the decisions of a forced recovery need them.
fn survey_of(
    nodes: &Survey,
    value: Option<&RegisterValue>,
    lost: &BTreeSet<String>,
) -> generation::Survey {
    let has_moved = |address: &String| {
        nodes.values().any(|node| node.previous_address.as_ref() == Some(address))
    };
    let members = value.iter().flat_map(|value| value.members()).filter(|it| !has_moved(it));
    let silence = || Err("no node of this group is at its address".to_owned());

    let mut hosts: BTreeMap<_, _> = members.chain(lost.clone()).map(|it| (it, silence())).collect();
    hosts.extend(nodes.iter().map(|(address, node)| (address.clone(), Ok(host_report(node)))));

    // The empty log of a witness or of a new learner must not pass for the last copy.
    let listed = value.map_or(&[][..], |value| &value.config.replicas);
    let is_member = |node: &Description| {
        listed.iter().any(|replica| replica.is_member && replica.instance.0 == node.instance)
    };
    let present = nodes.values().filter(|node| node.holds_log || is_member(node));
    let present = present.map(|node| (InstanceId(node.instance), node.address.clone()));

    let is_missing = |it: &&ReplicaInfo| nodes.values().all(|node| node.instance != it.instance.0);
    let missing = listed.iter().filter(is_missing);
    let missing = missing.filter_map(|it| Some((it.instance, it.addresses.first()?.clone())));

    let place = |(instance, host)| Placement { shard: SHARD, instance, host };
    generation::Survey { hosts, replicas: present.chain(missing).map(place).collect() }
}

/// Returns the first value of the new generation. Each survivor keeps its part in the group, except
/// that a learner votes at once, and that one with other commits has to be added again.
///
/// A replica that is still of an earlier generation is a learner. It may turn out to have other
/// commits, and its node then fails, which must not cost the group its majority.
fn first_value(plan: &Plan, choice: &Choice, nonce: u128) -> RegisterValue {
    let old = plan.value.as_ref();
    let mut replicas = Vec::new();
    let mut voters = Vec::new();

    for node in plan.survivors.values() {
        let instance = InstanceId(node.instance);
        let had_vote =
            old.zip(node.voter()).is_some_and(|(it, id)| it.voters.addresses(id).is_some());
        let is_admitted = !plan.has_earlier_replica(&node.address);

        let kind = match old.and_then(|value| value.config.kind(instance)) {
            _ if plan.recovery.dissenters().contains(&instance) => continue,
            _ if instance == choice.primary => Some(ReplicaKind::Full),
            Some(ReplicaKind::ReadReplica) => Some(ReplicaKind::ReadReplica),
            Some(_) if is_admitted => Some(ReplicaKind::Full),
            Some(_) => Some(ReplicaKind::Learner { vote: first_voter(instance).0 }),
            None if had_vote => None,
            None => continue,
        };

        let addresses = vec![node.address.clone()];
        if !kind.is_some_and(ReplicaKind::is_learner) {
            voters.push((first_voter(instance), addresses.clone()));
        }
        replicas.extend(kind.map(|kind| ReplicaInfo {
            instance,
            addresses,
            is_member: false,
            excluded: false,
            kind,
            durable: DurableMark::NONE,
            command_version: node.command_version,
        }));
    }

    // A witness exists so that a pair can go on without its mirror.
    let full = replicas.iter().filter(|replica| replica.kind == ReplicaKind::Full).count();
    let default = if voters.len() > full { MinInSync::One } else { MinInSync::Two };
    let setting = plan.survivors.values().find_map(|node| node.terms.pair_setting());

    // A node ignores a configuration below any number that it has heard of, even if it is a witness
    // whose log was not compared. A group's epochs also stand in for those of a coordinator.
    let mut choice = choice.clone();
    let reports = plan.survey.hosts.values().flatten().flat_map(|host| host.replicas.values());
    for log in reports.flatten().filter_map(|report| report.log.as_ref()) {
        choice.log.epoch = choice.log.epoch.max(log.epoch).max(log.coordinator_epoch);
        choice.log.version = choice.log.version.max(log.version);
    }

    let config = choice.config(replicas, setting.unwrap_or(default), nonce);
    RegisterValue { config, voters: voters.into_iter().collect() }
}

//! The decisions of a forced recovery: which hosts survive, which commits may be lost, and which
//! replica becomes the primary of each shard.
//!
//! Clusters and groups share this code. They differ only in how they contact their hosts and create
//! their voters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use outrigger_net::internals::{Verdict, compare_histories};
use outrigger_net::{AcceptedDataLoss, History, MinInSync, RebuildRisk, ReplicaInfo, ShardConfig};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, ShardId};
use serde::{Deserialize, Serialize};

use super::error::ForcedRecoveryError;
use super::fenced_log::{FencedLog, ReplicaReport};
use super::generation_state::{Fence, GenerationState};
use crate::rules::{Rule, Rules};

/// What an administrator asks for.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ForcedRecoveryRequest {
    /// The hosts that are off, and stay off.
    pub lost: BTreeSet<String>,
    /// Replicas of survivors whose logs must not count.
    pub excluded: BTreeSet<InstanceId>,
}

/// Why a forced recovery has no report of a host or a replica.
///
/// The reason comes from another process and is only shown to the administrator, so it is a text.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
#[serde(transparent)]
pub struct Unavailable(String);

impl Unavailable {
    /// Keeps the message of `reason`.
    pub fn new(reason: impl fmt::Display) -> Self {
        Self(reason.to_string())
    }
}

impl From<String> for Unavailable {
    fn from(reason: String) -> Self {
        Self(reason)
    }
}

/// What a host has answered.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct HostReport {
    /// Its generation, and the fences that it has accepted.
    pub generation_state: GenerationState,
    /// Each of its replicas, or why that cannot be read.
    pub replicas: BTreeMap<InstanceId, Result<ReplicaReport, Unavailable>>,
}

/// The place of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placement {
    /// The shard whose log the replica holds.
    pub shard: ShardId,
    /// The key of the replica in [`HostReport::replicas`].
    pub instance: InstanceId,
    /// The key of its host in [`Survey::hosts`].
    pub host: String,
}

/// What is known of all hosts at one time.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Survey {
    /// Each host with its answer, or why there is none.
    pub hosts: BTreeMap<String, Result<HostReport, Unavailable>>,
    /// All replicas. Of two with equal logs, the earlier one becomes primary.
    pub replicas: Vec<Placement>,
}

/// Why a replica cannot vouch for what it has acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Absence {
    /// Its host is named as lost.
    HostLost,
    /// The forced recovery was told to leave it out.
    Excluded,
    /// Its host has not been able to report its log.
    Unreadable {
        /// What kept the log from being read.
        reason: String,
    },
    /// It was not admitted to the last generation. Its log counts only if no other one is left.
    OtherGeneration,
    /// It was rebuilt or rolled back, and has not caught up since. Its log counts as far as it goes.
    Incomplete,
}

impl fmt::Display for Absence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HostLost => f.write_str("the host is lost"),
            Self::Excluded => f.write_str("it is excluded"),
            Self::Unreadable { reason } => write!(f, "it cannot be read: {reason}"),
            Self::OtherGeneration => f.write_str("it is of an earlier generation"),
            Self::Incomplete => f.write_str("it has lost data, and has not caught up since"),
        }
    }
}

/// The replicas with which a shard begins the new generation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Choice {
    /// The replica with the best log.
    pub primary: InstanceId,
    /// The other replicas of the new generation. They join like any replica that has lagged.
    pub followers: BTreeSet<InstanceId>,
    /// The log of the primary, with the highest numbers that any of these replicas knows.
    pub log: FencedLog,
}

/// The result of [`ForcedRecovery::choose`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    /// Some replicas could not be compared, or have commits that the chosen logs lack.
    /// [`ForcedRecovery::fence`] excludes them now, so that they keep their files, and has to be
    /// sent again.
    FenceAgain,
    /// The logs have been compared, and this is the result for each shard.
    Chosen(BTreeMap<ShardId, Choice>),
}

/// One attempt to start a generation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForcedRecovery {
    request: ForcedRecoveryRequest,
    fence: Fence,
    survivors: BTreeSet<String>,
    absent: Vec<(Placement, Absence)>,
    /// The replicas that could not be read after the fence, and why.
    unreadable: BTreeMap<InstanceId, String>,
    /// The replicas that have commits which the chosen logs lack.
    diverged_replicas: BTreeSet<InstanceId>,
    rules: Rules,
}

/// A replica whose log may be chosen.
struct Candidate<'a> {
    place: &'a Placement,
    origin: ClusterId,
    report: &'a ReplicaReport,
}

/// The replicas of a survey, by whether they count.
#[derive(Default)]
struct ClassifiedReplicas<'a> {
    candidates: BTreeMap<ShardId, Vec<Candidate<'a>>>,
    absent: Vec<(Placement, Absence)>,
}

impl ForcedRecovery {
    /// Plans a forced recovery, which changes nothing yet. `nonce` must be random.
    ///
    /// # Errors
    /// A host is neither a survivor nor named as lost, or no replica of some shard is left.
    pub fn plan(
        request: ForcedRecoveryRequest,
        survey: &Survey,
        unix_seconds: u64,
        nonce: u32,
        rules: Rules,
    ) -> Result<Self, ForcedRecoveryError> {
        let (parent, survivors) = find_survivors(&request.lost, survey, rules)?;

        let generation_states =
            survey.hosts.values().flatten().map(|report| &report.generation_state);
        let known = generation_states.flat_map(|it| [it.last_promised(), it.latest_started()]);
        let latest = known.filter(|id| id.is_same_cluster(parent)).fold(parent, ClusterId::max);

        let fence = Fence {
            parent,
            generation: latest.next_generation(unix_seconds, nonce),
            excluded: request.excluded.clone(),
            adopted: BTreeMap::new(),
        };
        let mut recovery = Self {
            request,
            fence,
            survivors,
            absent: Vec::new(),
            unreadable: BTreeMap::new(),
            diverged_replicas: BTreeSet::new(),
            rules,
        };

        let ClassifiedReplicas { candidates, absent } = recovery.classify_replicas(survey)?;
        let outsiders = candidates.values().flatten().filter(|it| it.origin != parent);
        recovery.fence.adopted = outsiders.map(|it| (it.place.instance, it.origin)).collect();
        recovery.absent = absent;
        Ok(recovery)
    }

    /// Returns the fence that every survivor has to record.
    #[must_use]
    pub const fn fence(&self) -> &Fence {
        &self.fence
    }

    /// Returns the names of the hosts that take part, each of which has to be fenced.
    #[must_use]
    pub const fn survivors(&self) -> &BTreeSet<String> {
        &self.survivors
    }

    /// Returns the replicas that cannot vouch for what they have acknowledged. A shard without any
    /// of them loses no commit.
    #[must_use]
    pub fn absent(&self) -> &[(Placement, Absence)] {
        &self.absent
    }

    /// Returns the replicas that stay out because they have commits which the chosen logs lack.
    #[must_use]
    pub const fn diverged_replicas(&self) -> &BTreeSet<InstanceId> {
        &self.diverged_replicas
    }

    /// Chooses the primary of each shard, from what the survivors have answered to the fence.
    ///
    /// # Errors
    /// A survivor is not fenced, or more may be lost than the plan has said.
    pub fn choose(&mut self, fenced: &Survey) -> Result<Progress, ForcedRecoveryError> {
        for host in &self.survivors {
            let report = fenced.hosts.get(host).and_then(|answer| answer.as_ref().ok());
            if report.and_then(|report| report.generation_state.last_fence()) != Some(&self.fence) {
                return Err(ForcedRecoveryError::NotFenced { host: host.clone() });
            }
        }

        let ClassifiedReplicas { candidates, absent } = self.classify_replicas(fenced)?;
        let is_only_shard = candidates.len() == 1;
        if let Some((place, absence)) = absent.iter().find(|it| !self.was_planned(it)).cloned() {
            let Placement { shard, host, .. } = place;
            return Err(ForcedRecoveryError::PlanChanged { shard, is_only_shard, host, absence });
        }
        if self.exclude_uncompared(&candidates, absent) {
            return Ok(Progress::FenceAgain);
        }

        let mut choices = BTreeMap::new();
        let mut diverged_replicas = Vec::new();
        for (shard, mut candidates) in candidates {
            let host = candidates[0].place.host.clone();
            candidates.retain(|it| !self.fence.excluded.contains(&it.place.instance));

            let logs: Option<Vec<_>> = candidates.iter().map(Candidate::fenced_log).collect();
            let choice =
                logs.and_then(|logs| choose_log(&logs, self.rules, &mut diverged_replicas));
            choices.insert(shard, choice.ok_or(ForcedRecoveryError::NotFenced { host })?);
        }

        if diverged_replicas.is_empty() {
            return Ok(Progress::Chosen(choices));
        }
        self.fence.excluded.extend(&diverged_replicas);
        self.diverged_replicas.extend(diverged_replicas);
        Ok(Progress::FenceAgain)
    }

    /// Keeps the new id from every replica whose log will not be compared, because a later forced
    /// recovery would rank that log with the true ones. Returns whether the fence has changed.
    ///
    /// The plan cannot decide this: until its host is fenced, a replica may still be created or
    /// rebuilt, and acknowledge commits.
    fn exclude_uncompared(
        &mut self,
        candidates: &BTreeMap<ShardId, Vec<Candidate<'_>>>,
        absent: Vec<(Placement, Absence)>,
    ) -> bool {
        for (place, absence) in absent {
            if let Absence::Unreadable { reason } = absence {
                self.unreadable.insert(place.instance, reason);
            }
        }

        let compared: BTreeSet<_> =
            candidates.values().flatten().map(|it| it.place.instance).collect();
        let outranked = self.fence.adopted.keys().filter(|it| !compared.contains(it));

        let excluded_before = self.fence.excluded.len();
        self.fence.excluded.extend(outranked.chain(self.unreadable.keys()));
        self.fence.excluded.len() > excluded_before
    }

    /// Returns whether the plan has announced this absence.
    fn was_planned(&self, (place, absence): &(Placement, Absence)) -> bool {
        let is_same_kind = |planned: &Absence| {
            // A log that the plan has counted on as far as it goes must still be there.
            *planned != Absence::Incomplete || *absence == Absence::Incomplete
        };
        self.absent.iter().any(|(planned, kind)| planned == place && is_same_kind(kind))
    }

    fn classify_replicas<'a>(
        &self,
        survey: &'a Survey,
    ) -> Result<ClassifiedReplicas<'a>, ForcedRecoveryError> {
        let mut classified = ClassifiedReplicas::default();
        for place in &survey.replicas {
            let candidates = classified.candidates.entry(place.shard).or_default();
            match self.examine(survey, place) {
                Ok(candidate) => candidates.push(candidate),
                Err(absence) => classified.absent.push((place.clone(), absence)),
            }
        }

        let parent = self.fence.parent;
        let is_only_shard = classified.candidates.len() == 1;
        for (&shard, candidates) in &mut classified.candidates {
            let origins = candidates.iter().map(|candidate| candidate.origin);
            let Some(best) = origins.max_by_key(|origin| (*origin == parent, *origin)) else {
                let of_shard =
                    classified.absent.into_iter().filter(|(place, _)| place.shard == shard);
                let absent = of_shard.map(|(place, absence)| (place.host, absence)).collect();
                return Err(ForcedRecoveryError::NoReplica { shard, is_only_shard, absent });
            };

            for Candidate { place, origin, report } in candidates.iter() {
                if *origin != parent {
                    classified.absent.push(((*place).clone(), Absence::OtherGeneration));
                } else if report.is_lost {
                    classified.absent.push(((*place).clone(), Absence::Incomplete));
                }
            }

            // Epochs of two generations say nothing about each other.
            if self.rules.enforces(Rule::S11OneParent) {
                candidates.retain(|candidate| candidate.origin == best);
            }
        }
        Ok(classified)
    }

    fn examine<'a>(
        &self,
        survey: &'a Survey,
        place: &'a Placement,
    ) -> Result<Candidate<'a>, Absence> {
        let host = match survey.hosts.get(&place.host) {
            Some(Ok(host)) if self.survivors.contains(&place.host) => host,
            _ => return Err(Absence::HostLost),
        };
        if self.request.excluded.contains(&place.instance) {
            return Err(Absence::Excluded);
        }

        let unreadable = |reason: &str| Absence::Unreadable { reason: reason.to_owned() };
        if let Some(reason) = self.unreadable.get(&place.instance) {
            return Err(unreadable(reason));
        }

        let report = match host.replicas.get(&place.instance) {
            Some(Ok(report)) => report,
            Some(Err(Unavailable(reason))) => return Err(unreadable(reason)),
            None => return Err(unreadable("its host does not know it")),
        };

        let parent = self.fence.parent;
        if !report.generation.is_same_cluster(parent) {
            return Err(unreadable("it belongs to another cluster"));
        }
        let origin = host.generation_state.origin(parent, place.instance, report.generation);
        Ok(Candidate { place, origin, report })
    }
}

impl<'a> Candidate<'a> {
    fn fenced_log(&self) -> Option<(InstanceId, &'a FencedLog)> {
        Some((self.place.instance, self.report.log.as_ref()?))
    }
}

/// Returns the generation that is continued, and the hosts that continue it.
fn find_survivors(
    lost: &BTreeSet<String>,
    survey: &Survey,
    rules: Rules,
) -> Result<(ClusterId, BTreeSet<String>), ForcedRecoveryError> {
    if let Some(host) = lost.iter().find(|host| !survey.hosts.contains_key(*host)) {
        return Err(ForcedRecoveryError::UnknownHost { host: host.clone() });
    }

    let mut survivors = BTreeMap::new();
    for (host, answer) in survey.hosts.iter().filter(|(host, _)| !lost.contains(*host)) {
        match answer {
            Ok(report) => drop(survivors.insert(host.clone(), &report.generation_state)),
            Err(Unavailable(reason)) if rules.enforces(Rule::S11Name) => {
                return Err(ForcedRecoveryError::Silent {
                    host: host.clone(),
                    reason: reason.clone(),
                });
            }
            Err(_) => {}
        }
    }

    let generations = survivors.values().map(|generation_state| generation_state.generation());
    let parent = generations.max().ok_or(ForcedRecoveryError::NoHost)?;
    for (host, generation_state) in &survivors {
        if !generation_state.is_of(parent) && rules.enforces(Rule::S11OneParent) {
            let found = generation_state.generation();
            return Err(ForcedRecoveryError::OtherGeneration { host: host.clone(), found, parent });
        }
    }

    // A host of an earlier generation has nothing to add, so it may be named although it answers.
    for host in lost {
        if let Some(Ok(HostReport { generation_state, .. })) = survey.hosts.get(host)
            && (generation_state.is_of(parent)
                || generation_state.generation().is_later_than(parent))
        {
            return Err(ForcedRecoveryError::Answers { host: host.clone() });
        }
    }

    Ok((parent, survivors.into_keys().collect()))
}

/// Chooses among the logs of one shard, as an election does (S5). Adds the replicas to
/// `diverged_replicas` that have commits which the chosen log lacks.
fn choose_log(
    logs: &[(InstanceId, &FencedLog)],
    rules: Rules,
    diverged_replicas: &mut Vec<InstanceId>,
) -> Option<Choice> {
    let rank = |history: &History| {
        if !rules.enforces(Rule::S11ByLog) {
            DurableMark::NONE
        } else if !rules.enforces(Rule::S11ByEpoch) {
            DurableMark { epoch: 0, lsn: history.end }
        } else {
            history.rank()
        }
    };

    // Of several equal elements, `max_by_key` returns the last one.
    let &(primary, best) =
        logs.iter().rev().max_by_key(|(_, log)| (rank(&log.history), !log.history.is_lost))?;

    let mut choice = Choice { primary, followers: BTreeSet::new(), log: best.clone() };
    for &(instance, log) in logs.iter().filter(|(instance, _)| *instance != primary) {
        if has_other_commits(&best.history, &log.history) && rules.enforces(Rule::S11KeepCommits) {
            diverged_replicas.push(instance);
        }

        choice.followers.insert(instance);
        choice.log.epoch = choice.log.epoch.max(log.epoch);
        choice.log.version = choice.log.version.max(log.version);
        choice.log.coordinator_epoch = choice.log.coordinator_epoch.max(log.coordinator_epoch);
    }
    Some(choice)
}

/// Within one history this happens only after an accepted loss, or a rollback of a disk.
fn has_other_commits(chosen: &History, other: &History) -> bool {
    match compare_histories(chosen, other) {
        Verdict::NeedsBaseBackup { reason } => reason.risk(chosen, other) != RebuildRisk::None,
        _ => false,
    }
}

impl Choice {
    /// Returns the first configuration of the shard in the new generation. The primary is its only
    /// member, in an epoch above all that its replicas know. `nonce` must be random.
    #[must_use]
    pub fn config(
        &self,
        mut replicas: Vec<ReplicaInfo>,
        min_in_sync: MinInSync,
        nonce: u128,
    ) -> ShardConfig {
        let history = &self.log.history;
        for replica in &mut replicas {
            replica.is_member = replica.instance == self.primary;
            replica.durable = if replica.is_member { history.rank() } else { DurableMark::NONE };
        }

        // A replica that has lost data begins an epoch only after that loss is accepted (S10).
        let epoch = Epoch { number: self.log.epoch.saturating_add(1), nonce };
        let loss =
            AcceptedDataLoss { instance: self.primary, epoch: epoch.number, end: history.end };

        ShardConfig {
            version: self.log.version.next(),
            epoch,
            primary: self.primary,
            replicas,
            min_in_sync,
            recheck_epoch: 0,
            accepted_loss: history.is_lost.then_some(loss),
            commit: DurableMark::NONE,
        }
    }
}

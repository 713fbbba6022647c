//! A model of generations (S11), around the production decisions of a forced recovery.
//!
//! Within a generation, replication and elections are abstract and correct. Hosts that are named as
//! lost keep running, and any two forced recoveries may be interrupted or interleaved at every
//! request. The states are too many to list, so the model is explored by random walks. It checks
//! that:
//!
//! - a commit that a survivor has acknowledged is in the log with which the next generation begins;
//! - no host works in another generation than the latest, unless that has named it as lost;
//! - no replica is truncated below a commit that it knows.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::{History, MinInSync};
use outrigger_replica::internals::Rules;
use outrigger_replica::internals::generation::{
    Choice, FencedLog, ForcedRecovery, ForcedRecoveryRequest, GenerationOutcome, GenerationState,
    HostReport, Placement, PrimaryHistory, Progress, ReplicaReport, Survey, Unavailable,
    admitted_end,
};
use outrigger_wal::{ClusterId, Epoch, EpochEntry, InstanceId, Lsn, ShardId};
use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};

const FIRST: ClusterId = ClusterId(7);
const STEPS: usize = 150;

/// The epoch of each block. Only one primary writes in an epoch, so equal epochs at one position
/// mean equal logs up to there.
type Log = Vec<Epoch>;

/// A host with the only shard's replica.
struct Host {
    generation_state: GenerationState,
    label: ClusterId,
    /// The generation in which the replica has last run.
    ran_in: ClusterId,
    log: Log,
    known_commit: usize,
    known_epoch: u64,
}

struct Generation {
    lost: BTreeSet<usize>,
    /// The log with which it began, its parent, and the survivors whose logs counted.
    base: Log,
    parent: Option<(ClusterId, BTreeSet<usize>)>,
    epoch: Epoch,
    primary: usize,
    members: BTreeSet<usize>,
    committed: Log,
    /// By host: how much of this epoch's log it has acknowledged.
    acknowledged: BTreeMap<usize, usize>,
    /// By host: how many of the commits it has acknowledged in any epoch.
    held: BTreeMap<usize, usize>,
}

struct Attempt {
    recovery: ForcedRecovery,
    lost: BTreeSet<usize>,
    answers: Survey,
    /// The chosen primary with its log, once all have answered.
    chosen: Option<(Choice, Log)>,
    logs: BTreeMap<usize, Log>,
}

struct World {
    rules: Rules,
    random: TestRng,
    hosts: Vec<Host>,
    generations: BTreeMap<ClusterId, Generation>,
    attempts: [Option<Attempt>; 2],
}

fn history(log: &[Epoch], commit: usize) -> History {
    let mut epochs: Vec<EpochEntry> = Vec::new();
    for (start, &epoch) in (0..).zip(log) {
        if epochs.last().is_none_or(|last| last.epoch != epoch) {
            epochs.push(EpochEntry { epoch, start: Lsn(start), instance: InstanceId(0) });
        }
    }
    History { epochs, end: Lsn(log.len() as u64), commit: Lsn(commit as u64), ..History::default() }
}

fn common_prefix(one: &[Epoch], other: &[Epoch]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

const fn instance(host: usize) -> InstanceId {
    InstanceId(host as u128)
}

impl World {
    fn new(seed: u64, rules: Rules) -> Self {
        let count = 2 + usize::from(seed % 2 == 1);
        let host = |_| Host {
            generation_state: GenerationState::new(FIRST),
            label: FIRST,
            ran_in: FIRST,
            log: Log::new(),
            known_commit: 0,
            known_epoch: 1,
        };

        let mut first = Generation::new(Log::new(), 0, Epoch { number: 1, nonce: 0 });
        first.members = (0..count).collect();
        Self {
            rules,
            random: TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4)),
            hosts: (0..count).map(host).collect(),
            generations: [(FIRST, first)].into(),
            attempts: [None, None],
        }
    }

    fn pick(&mut self, count: usize) -> usize {
        self.random.next_u32() as usize % count
    }

    fn step(&mut self) -> Result<(), Violation> {
        let host = self.pick(self.hosts.len());
        let other = self.pick(self.hosts.len());
        let attempt = self.pick(2);

        match self.pick(20) {
            0..3 => self.write(host),
            3..7 => self.replicate(host),
            7 => self.change_pair(host),
            8 => self.fail_over(host),
            9 | 10 => self.plan(attempt),
            11..16 => self.continue_forced_recovery(attempt, host),
            16 | 17 => self.hear_of(host, other),
            _ => self.take_back(host)?,
        }
        self.check()
    }

    /// Returns the generation in which the replica of a host runs.
    fn running(&self, host: usize) -> Option<ClusterId> {
        let Host { generation_state, label, ran_in, .. } = &self.hosts[host];
        if generation_state.is_active() {
            return Some(*label).filter(|label| *label == generation_state.generation());
        }
        generation_state.allows_replicas(self.rules).then_some(*ran_in)
    }

    fn write(&mut self, host: usize) {
        let Some(id) = self.running(host) else { return };
        let generation = self.generations.get_mut(&id).unwrap();
        if generation.primary == host {
            let own = &mut self.hosts[host];
            own.ran_in = id;
            own.log.push(generation.epoch);
            own.known_epoch = own.known_epoch.max(generation.epoch.number);
            generation.acknowledge(host, &own.log);
            own.known_commit = common_prefix(&own.log, &generation.committed);
        }
    }

    /// Lets a mirror truncate what its primary lacks, and receive one block.
    fn replicate(&mut self, host: usize) {
        let Some(id) = self.running(host) else { return };
        let primary = self.generations[&id].primary;
        if primary == host || self.running(primary) != Some(id) {
            return;
        }

        let source = self.hosts[primary].log.clone();
        let generation = self.generations.get_mut(&id).unwrap();
        if source.last() != Some(&generation.epoch) {
            return;
        }

        let own = &mut self.hosts[host];
        own.ran_in = id;
        own.log = source[..source.len().min(common_prefix(&own.log, &source) + 1)].to_vec();
        own.known_epoch = own.known_epoch.max(generation.epoch.number);
        own.known_commit = common_prefix(&own.log, &generation.committed);
        generation.acknowledge(host, &own.log);
    }

    /// Lets a mirror leave a pair, or join a set with all of its commits.
    fn change_pair(&mut self, host: usize) {
        let id = self.hosts[host].ran_in;
        let is_running = self.running(host) == Some(id);
        let generation = self.generations.get_mut(&id).unwrap();
        let held = generation.acknowledged.get(&host).copied();

        if generation.members.len() == 2
            && generation.primary != host
            && generation.members.remove(&host)
        {
            return;
        }
        if is_running && held.is_some_and(|held| held >= generation.committed.len()) {
            generation.members.insert(host);
        }
    }

    /// Makes a member the primary that has all commits, as an election does.
    fn fail_over(&mut self, host: usize) {
        let Some(id) = self.running(host) else { return };
        let nonce = self.random.next_u64().into();
        let generation = self.generations.get_mut(&id).unwrap();

        // A log that has lost to the chosen one may still hold all commits, but ranks lower.
        let own = &self.hosts[host].log;
        let has_begun = generation.committed.len() > generation.base.len();
        if generation.members.contains(&host) && own.starts_with(&generation.committed) && has_begun
        {
            generation.primary = host;
            generation.epoch = Epoch { number: generation.epoch.number + 1, nonce };
            generation.acknowledged.clear();
        }
    }

    fn plan(&mut self, attempt: usize) {
        if self.attempts[attempt].is_some() && self.pick(4) > 0 {
            return;
        }

        let mut survey = Survey::default();
        let mut lost = BTreeSet::new();
        for host in 0..self.hosts.len() {
            let name = host.to_string();
            let is_silent = self.pick(3) == 0;
            let answer =
                if is_silent { Err(Unavailable::default()) } else { Ok(self.report(host, false)) };

            // The administrator may forget a host, or name one that answers.
            if is_silent != (self.pick(8) == 0) {
                lost.insert(host);
            }
            survey.hosts.insert(name.clone(), answer);
            survey.replicas.push(Placement {
                shard: ShardId(0),
                instance: instance(host),
                host: name,
            });
        }

        let names = lost.iter().map(usize::to_string).collect();
        let request = ForcedRecoveryRequest { lost: names, ..ForcedRecoveryRequest::default() };
        let clock = self.pick(6) as u64;
        let nonce = self.random.next_u32();
        if let Ok(recovery) = ForcedRecovery::plan(request, &survey, clock, nonce, self.rules) {
            survey.hosts.clear();
            let logs = BTreeMap::new();
            self.attempts[attempt] =
                Some(Attempt { recovery, lost, answers: survey, chosen: None, logs });
        }
    }

    fn report(&self, host: usize, with_log: bool) -> HostReport {
        let Host { generation_state, label, log, known_commit, known_epoch, .. } =
            &self.hosts[host];
        let is_fenced =
            with_log && generation_state.last_fence().is_some_and(|it| it.generation == *label);
        let history = history(log, *known_commit);
        let log =
            is_fenced.then(|| FencedLog { history, epoch: *known_epoch, ..FencedLog::default() });

        let report = ReplicaReport { generation: *label, is_lost: false, log };
        HostReport {
            generation_state: generation_state.clone(),
            replicas: [(instance(host), Ok(report))].into(),
        }
    }

    /// Delivers the next request of a forced recovery to a host.
    fn continue_forced_recovery(&mut self, number: usize, host: usize) {
        let Some(mut attempt) = self.attempts[number].take() else { return };
        let name = host.to_string();
        let goes_on = if !attempt.recovery.survivors().contains(&name) {
            true
        } else if let Some((choice, base)) = attempt.chosen.take() {
            self.create(&attempt, &choice, base, host);
            false
        } else {
            attempt.answers.hosts.contains_key(&name) || self.fence(&mut attempt, host)
        };
        self.attempts[number] = goes_on.then_some(attempt);
    }

    /// Returns whether the forced recovery goes on.
    fn fence(&mut self, attempt: &mut Attempt, host: usize) -> bool {
        let own = &mut self.hosts[host];
        if own.generation_state.fence(attempt.recovery.fence().clone(), self.rules).is_err() {
            return false;
        }

        own.label = own.generation_state.fenced_label(instance(host), own.label);
        attempt.logs.insert(host, own.log.clone());
        attempt.answers.hosts.insert(host.to_string(), Ok(self.report(host, true)));
        if attempt.answers.hosts.len() < attempt.recovery.survivors().len() {
            return true;
        }

        match attempt.recovery.choose(&attempt.answers) {
            Ok(Progress::FenceAgain) => attempt.answers.hosts.clear(),
            Ok(Progress::Chosen(mut choices)) => {
                let choice = choices.remove(&ShardId(0)).unwrap();
                let base = attempt.logs[&usize::try_from(choice.primary.0).unwrap()].clone();
                attempt.chosen = Some((choice, base));
            }
            Err(_) => return false,
        }
        true
    }

    fn create(&mut self, attempt: &Attempt, choice: &Choice, base: Log, host: usize) {
        let fence = attempt.recovery.fence();
        let generation_state = &mut self.hosts[host].generation_state;
        if generation_state.last_fence() != Some(fence)
            || generation_state.observe_generation(fence.generation) != GenerationOutcome::Entered
        {
            return;
        }

        let primary = usize::try_from(choice.primary.0).unwrap();
        let epoch = choice.config(Vec::new(), MinInSync::One, self.random.next_u64().into()).epoch;
        let survivors = (0..self.hosts.len()).filter(|host| !attempt.lost.contains(host));
        let generation = Generation {
            lost: attempt.lost.clone(),
            parent: Some((fence.parent, survivors.collect())),
            ..Generation::new(base, primary, epoch)
        };
        self.generations.insert(fence.generation, generation);
    }

    fn hear_of(&mut self, host: usize, from: usize) {
        let started = self.hosts[from].generation_state.latest_started();
        self.hosts[host].generation_state.observe_generation(started);
    }

    /// Readmits a host, or else its replica.
    fn take_back(&mut self, host: usize) -> Result<(), Violation> {
        let generation_state = &mut self.hosts[host].generation_state;
        let id = generation_state.latest_started();
        if generation_state.readmit(id) {
            self.generations.get_mut(&id).unwrap().lost.remove(&host);
            return Ok(());
        }

        let primary = self.generations[&id].primary;
        let own = &self.hosts[host];
        if !own.generation_state.is_active() || own.label == id || self.running(primary) != Some(id)
        {
            return Ok(());
        }

        let History { epochs, end, .. } = history(&self.hosts[primary].log, 0);
        let told = PrimaryHistory { instance: instance(primary), epochs, end };
        let Ok(end) = admitted_end(&told, &history(&own.log, own.known_commit), self.rules) else {
            return Ok(());
        };

        let own = &mut self.hosts[host];
        own.log.truncate(usize::try_from(end.0).unwrap());
        own.label = id;
        if own.log.len() < own.known_commit {
            return Err(Violation::TruncatedBelowCommits { host });
        }
        Ok(())
    }

    fn check(&self) -> Result<(), Violation> {
        for (id, generation) in &self.generations {
            let Some((parent, survivors)) = &generation.parent else { continue };
            let Some(parent) = self.generations.get(parent) else { continue };

            let kept = common_prefix(&generation.base, &parent.committed);
            if let Some(host) = survivors.iter().find(|it| parent.held.get(it) > Some(&kept)) {
                return Err(Violation::LostCommit { generation: *id, survivor: *host });
            }
        }

        let (latest, generation) = self.generations.last_key_value().unwrap();
        let works_apart = |(host, own): &(usize, &Host)| {
            own.generation_state.is_active()
                && own.generation_state.generation() != *latest
                && !generation.lost.contains(host)
        };
        match self.hosts.iter().enumerate().find(works_apart) {
            Some((host, _)) => Err(Violation::SplitBrain { host, latest: *latest }),
            None => Ok(()),
        }
    }
}

/// A promise that a walk has broken.
#[derive(Debug, thiserror::Error)]
enum Violation {
    #[error("host {host} is truncated below its commits")]
    TruncatedBelowCommits { host: usize },
    #[error("{generation} lacks a commit that its survivor {survivor} has acknowledged")]
    LostCommit { generation: ClusterId, survivor: usize },
    #[error("host {host} was not named, and works beside {latest}")]
    SplitBrain { host: usize, latest: ClusterId },
}

impl Generation {
    fn new(base: Log, primary: usize, epoch: Epoch) -> Self {
        Self {
            lost: BTreeSet::new(),
            committed: base.clone(),
            base,
            parent: None,
            epoch,
            primary,
            members: [primary].into(),
            acknowledged: BTreeMap::new(),
            held: BTreeMap::new(),
        }
    }

    /// Notes that a host holds a prefix of this epoch's log, and commits what a majority holds.
    fn acknowledge(&mut self, host: usize, log: &[Epoch]) {
        self.acknowledged.insert(host, log.len());
        let holders =
            self.members.iter().filter(|it| self.acknowledged.get(it) >= Some(&log.len()));
        let is_committed = holders.count() * 2 > self.members.len()
            && log.last() == Some(&self.epoch)
            && log.len() > self.committed.len();
        if is_committed {
            self.committed = log.to_vec();
        }

        for (host, acknowledged) in &self.acknowledged {
            let held = self.held.entry(*host).or_default();
            *held = (*held).max(self.committed.len().min(*acknowledged));
        }
    }
}

/// Returns the first violation in this many walks, and the most generations that one has started.
fn explore(walks: u64, rules: Rules) -> (Option<String>, usize) {
    let mut most = 0;
    for seed in 0..walks {
        let mut world = World::new(seed, rules);
        if let Some(violation) = (0..STEPS).find_map(|_| world.step().err()) {
            return (Some(format!("walk {seed}: {violation}")), most);
        }
        most = most.max(world.generations.len());
    }
    (None, most)
}

#[test]
fn no_survivor_loses_a_commit_however_forced_recoveries_are_interrupted_or_interleaved() {
    let (violation, most_generations) = explore(5_000, Rules::all());
    assert_eq!(violation, None);
    assert!(most_generations > 3);
}

#[test]
#[ignore = "slow"]
fn no_walk_of_many_breaks_a_promise_of_generations() {
    assert_eq!(explore(100_000, Rules::all()).0, None);
}

#[cfg(all(feature = "seeded-bugs", debug_assertions))]
#[test]
fn each_clause_of_a_forced_recovery_is_needed() {
    for rule in outrigger_replica::internals::RuleCheck::GenerationsModel.rules() {
        assert!(explore(100_000, Rules::without(rule)).0.is_some(), "{rule:?} is not missed");
    }
}

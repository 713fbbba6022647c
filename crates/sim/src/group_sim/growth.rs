//! Runs in which a group grows from one node, because the others add themselves (S14).
//!
//! All nodes have the same seeds at every start, and several join at once under the usual faults. A
//! new node or its primary is often killed right after a step of the join. In addition, either one
//! new node dies for good, or the administrator removes nodes, which go on running with their
//! files. No run has both, because a removal may legitimately leave a group that cannot survive the
//! loss of a node. In the end, the nodes may be [replaced](super::turnover) one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_net::ConfigVersion;
use outrigger_replica::internals::voters::{Acceptor, MemberKind, RegisterValue};
use outrigger_wal::Lsn;

use super::members::MemberChange;
use super::turnover::REPLACEMENTS;
use super::{GroupPlan, GroupSim, NodesPlan, first_address};
use crate::rng::Rng;
use crate::world::{CLUSTER, Faults, Outcome, config_order, instance};

/// The number of nodes that start at the beginning. Some of them are the seeds.
const FIRST_NODES: usize = 3;
const MAX_LATER_NODES: usize = 3;
/// One replaces the disk of a member, and one that of a removed node.
const EMPTIED_NODES: usize = 2;
/// The time in which all nodes have to join once the faults have ended.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// What happens to the nodes that add themselves, and what is known of them.
#[derive(Default)]
pub(super) struct Growth {
    /// How many of the first nodes are the seeds.
    pub(super) seeds: usize,
    /// The number of nodes that have yet to start.
    later_nodes: usize,
    has_removals: bool,
    /// The next node to reach this stage dies for good.
    fatal_stage: Option<Stage>,
    victim: Option<usize>,
    joiners: BTreeMap<usize, Joiner>,
    /// The removed nodes, each with the ordering key of a recorded value that no longer lists it.
    removed: BTreeMap<usize, (u64, ConfigVersion)>,
    /// The seeds of the nodes that have replaced others.
    pub(super) later_seeds: BTreeMap<usize, Vec<String>>,
    /// The nodes that were stopped for good, without a word to the group.
    pub(super) departed: BTreeSet<usize>,
    /// No value may have fewer voters than this, once the nodes are being replaced.
    pub(super) fewest_voters: usize,
}

#[derive(Clone, Copy)]
struct Joiner {
    stage: Stage,
    /// What was committed before any value listed the node.
    committed: Lsn,
}

/// How far a join has come in any value that a voter has accepted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Stage {
    Unlisted,
    Learner,
    Voter,
    Member,
}

impl GroupPlan {
    /// Returns the faults of a seed, except for those that destroy the only copy of a commit.
    #[must_use]
    pub(crate) fn growth(seed: u64) -> Self {
        let Self { mut world, nodes } = Self::swarm(seed);
        world.faults = Faults { disk_error: 0, write_error: 0, forget: 0, ..world.faults };

        // These runs test membership changes, so shorten the phase of writes, which takes most of
        // the time.
        world.fault_phase /= 2;
        world.clients = world.clients.min(2);
        world.think_micros = 500..Rng::new(seed).fork("growth").range(50_000..300_000);

        let nodes = NodesPlan {
            initial_members: FIRST_NODES,
            spares: MAX_LATER_NODES + EMPTIED_NODES + REPLACEMENTS,
            change_per_mille: 0,
            damage_per_mille: 0,
            loss_per_mille: 0,
            ..nodes
        };
        Self { world, nodes }
    }
}

/// Runs a plan of [`GroupPlan::growth`] to its end.
#[must_use]
pub(crate) fn run_growth(plan: GroupPlan) -> Outcome {
    let has_split = plan.nodes.has_split;
    let mut world = GroupSim::new(plan);
    world.plan_growth();
    world.start_all();
    world.administer();
    world.grow();

    world.run_with_faults(Duration::from_millis(20));
    world.finish_bootstrap();
    world.heal();
    world.start_joiners(world.control.growth.later_nodes);
    world.expect_joins("the faults");

    world.control.growth.fatal_stage = None;
    world.restart_primary_and_removed_nodes();
    world.expect_joins("a restart");

    if let Some(node) = world.control.growth.victim {
        world.control.change = Some(MemberChange::Remove { node });
        world.expect_joins("the removal of a dead node");
    }
    world.replace_disks();
    world.expect_joins("the replacement of disks");

    world.dismiss_outsiders();
    world.converge();
    if has_split && world.violation.is_none() {
        world.survive_split();
    } else {
        world.start_clients();
        world.replace_nodes();
    }
    world.finish()
}

impl GroupSim {
    /// Checks a vote that a node has created.
    pub(super) fn on_joiner_vote(&mut self, node: usize, vote: &Acceptor) {
        let is_bootstrap = vote.promised().number == 0;
        if is_bootstrap && node != 0 && self.control.nodes[node].join.is_some() {
            self.record_violation(format!("n{node} bootstraps a group, although it joins"));
        }

        if vote.removals_seen().is_some() {
            self.reach_stage(node, Stage::Unlisted);
        }
    }

    /// Checks a value that a voter has accepted, whether or not it will be recorded.
    pub(super) fn check_joins(&mut self, value: &RegisterValue) {
        if self.shards[0].generation != CLUSTER {
            return;
        }

        let is_new = config_order(&value.config) > config_order(&self.shards[0].config);
        if is_new && value.voters.len() < self.control.growth.fewest_voters {
            self.record_violation("a replacement has lowered the number of voters");
        }

        let mut removed = self.control.growth.removed.iter();
        if let Some((node, _)) = removed.find(|(node, removed_at)| {
            config_order(&value.config) > **removed_at
                && self.stage_in(value, **node) > Stage::Unlisted
        }) {
            self.record_violation(format!("n{node} was removed, and has joined again"));
        }

        let mut new_voters = 0;
        for (node, joiner) in self.control.growth.joiners.clone() {
            let stage = self.stage_in(value, node);
            if stage <= joiner.stage {
                continue;
            }

            self.stats.joins += u64::from(joiner.stage == Stage::Unlisted);
            if joiner.stage < Stage::Voter && stage >= Stage::Voter {
                new_voters += 1;
                self.check_caught_up(node, joiner);
            }
            self.reach_stage(node, stage);
        }
        self.stats.paired_joins += u64::from(new_voters == 2);
    }

    /// Notes that a node was removed. Returns whether it goes on running with its files.
    pub(super) fn keep_removed_node(&mut self, node: usize) -> bool {
        let is_kept = self.control.growth.has_removals;
        if is_kept {
            let joiner = self.control.growth.joiners.get(&node);
            let is_unfinished = joiner.is_some_and(|joiner| joiner.stage < Stage::Member);
            self.stats.removed_joiners += 1;
            self.stats.removed_unfinished_joiners += u64::from(is_unfinished);
            self.control.growth.removed.insert(node, config_order(&self.shards[0].config));
        }
        is_kept
    }

    fn plan_growth(&mut self) {
        let stages = [Stage::Unlisted, Stage::Learner, Stage::Voter, Stage::Voter, Stage::Member];
        let has_removals = self.faults.chance_per_mille(550);
        self.control.growth = Growth {
            seeds: [1, 1, 2, FIRST_NODES][self.faults.index(4)],
            later_nodes: self.faults.index(MAX_LATER_NODES + 1),
            has_removals,
            fatal_stage: self.faults.pick(&stages).copied().filter(|_| !has_removals),
            ..Growth::default()
        };

        // Without this setting, a pair waits for its dead mirror.
        if !has_removals {
            self.control.plan.min_in_sync = Some(1);
        }

        self.control.nodes[0].join = Some(MemberKind::Replica);
        for node in 1..FIRST_NODES {
            self.control.nodes[node].join = Some(self.draw_kind());
        }
    }

    fn draw_kind(&mut self) -> MemberKind {
        match self.faults.below(10) {
            0 => MemberKind::ReadReplica,
            1 | 2 => MemberKind::Witness,
            _ => MemberKind::Replica,
        }
    }

    /// Starts and removes nodes at intervals, until the faults end.
    fn grow(&mut self) {
        if self.healed {
            return;
        }

        self.after(Duration::from_millis(50), Self::grow);
        if self.happens(30) {
            let count = 1 + self.faults.index(2);
            self.start_joiners(count);
        }

        if self.control.growth.has_removals && self.control.change.is_none() {
            // Prefer a node that is held down in the middle of its join, because that tests the
            // most.
            let held = self.dead.first().copied();
            let node = held.unwrap_or_else(|| self.random_node());
            if self.happens(if held.is_some() { 500 } else { 100 }) && self.can_remove(node) {
                self.trace(|| format!("n{node} is to be removed"));
                self.control.change = Some(MemberChange::Remove { node });
            }
        }
    }

    fn start_joiners(&mut self, count: usize) {
        for _ in 0..count.min(self.control.growth.later_nodes) {
            self.control.growth.later_nodes -= 1;
            let node = self.start_empty_node(first_address(self.control.nodes.len()));
            self.control.nodes[node].join = Some(self.draw_kind());
        }
    }

    fn can_remove(&self, node: usize) -> bool {
        self.recorded_value().is_some_and(|value| {
            self.stage_in(value, node) > Stage::Unlisted
                && value.config.members().any(|member| member != instance(node))
        })
    }

    fn reach_stage(&mut self, node: usize, stage: Stage) {
        self.trace(|| format!("the join of n{node} reaches {stage:?}"));
        let committed = self.shards[0].checker.committed_end();
        let growth = &mut self.control.growth;
        let joiner = growth.joiners.entry(node).or_insert(Joiner { stage, committed });
        if joiner.stage == Stage::Unlisted {
            joiner.committed = committed;
        }
        joiner.stage = stage;

        let delay = self.faults.micros(0..5_000);
        if growth.fatal_stage.take_if(|fatal| *fatal == stage).is_some() {
            growth.victim = Some(node);
            self.stats.dead_joiners += 1;
            self.hold_down(node, delay);
        } else if self.happens(300) {
            self.stats.interrupted_joins += 1;
            self.interrupt_join(node, delay);
        }
    }

    fn interrupt_join(&mut self, node: usize, delay: Duration) {
        match (self.faults.below(3), self.primary(0)) {
            (0, Some(primary)) => self.kill_later(primary, delay),
            (1, _) if self.control.growth.has_removals => {
                self.hold_down(node, delay);
                let downtime = self.faults.micros(500_000..3_000_000);
                self.after(downtime, move |world| {
                    world.dead.remove(&node);
                    world.restart(node);
                });
            }
            _ => self.kill_later(node, delay),
        }
    }

    fn hold_down(&mut self, node: usize, delay: Duration) {
        self.trace(|| format!("n{node} dies, and stays down"));
        self.dead.insert(node);
        self.after(delay, move |world| world.kill(node));
    }

    fn check_caught_up(&mut self, node: usize, joiner: Joiner) {
        let is_replica = self.control.nodes[node].join == Some(MemberKind::Replica);
        if is_replica && self.nodes[node].shadow.durable < joiner.committed {
            let committed = joiner.committed;
            self.record_violation(format!("n{node} gets a vote, but lacks the log to {committed}"));
        }
    }

    /// The primary needs a majority for its next epoch, and the removed nodes must not rejoin.
    fn restart_primary_and_removed_nodes(&mut self) {
        let removed: Vec<_> = self.control.growth.removed.keys().copied().collect();
        for node in removed.into_iter().chain(self.primary(0)) {
            self.kill(node);
        }
    }

    /// Empties a removed node, which then joins as a new one, or else a member, preferably a seed.
    fn replace_disks(&mut self) {
        let seeds = self.control.growth.seeds;
        let removed = self.control.growth.removed.keys().copied().find(|node| *node >= seeds);
        let has_spare_vote = self.recorded_value().is_some_and(|value| value.voters.len() >= 3);
        let member = self.present_nodes().find(|node| self.is_member(*node));
        let member = member.filter(|node| has_spare_vote && self.is_redundant(*node));

        // A new node needs a seed that knows the group, so the member has to be back first.
        for old in member.into_iter().chain(removed) {
            self.stats.emptied_seeds += u64::from(old < seeds);
            let new = self.replace_disk(old);
            self.control.nodes[new].join = self.control.nodes[old].join;
            self.expect_joins("the replacement of a disk");
        }
    }

    /// Shuts down the nodes that the group does not list, since no other scenario expects any.
    fn dismiss_outsiders(&mut self) {
        let Some(value) = self.recorded_value().cloned() else { return };
        for node in self.present_nodes().collect::<Vec<_>>() {
            if self.stage_in(&value, node) == Stage::Unlisted {
                self.lose_node(node);
            }
        }
        self.control.growth.has_removals = false;
    }

    /// Runs until every join has gone as far as it can, and a new write has committed.
    fn expect_joins(&mut self, after: &str) {
        // The nodes may not have noticed an event yet, and a removed one needs time for its attempt.
        self.run_for(Duration::from_secs(1));

        let deadline = self.now.plus(JOIN_TIMEOUT);
        let mut commits = self.shards[0].commits;
        while self.violation.is_none() {
            self.run_for(Duration::from_millis(100));
            let reason = match self.unfinished_join() {
                Some(reason) => {
                    commits = self.shards[0].commits;
                    reason
                }
                None if self.shards[0].commits > commits => return,
                None => "no new write is committed".to_owned(),
            };
            if self.now >= deadline {
                self.record_violation(format!("the joins do not end after {after}: {reason}"));
            }
        }
    }

    fn unfinished_join(&self) -> Option<String> {
        let growth = &self.control.growth;
        if let Some(change) = self.control.change {
            return Some(format!("{change:?} does not end"));
        }
        let Some(value) = self.recorded_value().filter(|value| !value.voters.is_changing()) else {
            return Some("a change of the voters is pending".to_owned());
        };

        let mut unpaired = 0;
        for node in self.present_nodes() {
            if growth.removed.contains_key(&node) || growth.victim == Some(node) {
                continue;
            }

            let kind = self.control.nodes[node].join;
            let stage = self.stage_in(value, node);
            unpaired += usize::from(stage < Stage::Voter && kind != Some(MemberKind::ReadReplica));

            if kind == Some(MemberKind::Replica) && stage == Stage::Voter {
                return Some(format!("n{node} votes, but is no member"));
            }
            let waits_for_partner = kind == Some(MemberKind::Witness) && stage == Stage::Unlisted;
            if !waits_for_partner && !self.is_ready(node) {
                return self.problem(node);
            }
        }

        let voters = value.voters.len();
        (unpaired > voters % 2).then(|| format!("{unpaired} nodes wait beside {voters} voters"))
    }

    fn stage_in(&self, value: &RegisterValue, node: usize) -> Stage {
        let vote = self.control.nodes[node].acceptor();
        if value.config.is_member(instance(node)) {
            Stage::Member
        } else if vote.is_some_and(|vote| value.voters.addresses(vote.id()).is_some()) {
            Stage::Voter
        } else if value.config.replica(instance(node)).is_some() {
            Stage::Learner
        } else {
            Stage::Unlisted
        }
    }

    /// Returns the recorded configuration with its voters, unless all of them hold a newer value.
    pub(super) fn recorded_value(&self) -> Option<&RegisterValue> {
        let votes = self.present_nodes().filter_map(|node| self.latest_vote(node));
        votes.map(Acceptor::accepted).find(|value| value.config == self.shards[0].config)
    }
}

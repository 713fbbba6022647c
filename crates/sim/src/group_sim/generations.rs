//! The administrator of a group that has lost its majority, who does what the guide says: name the
//! nodes that do not answer, force a primary until that succeeds, and add the nodes that return.
//!
//! The named nodes may be dead, or cut off and still serving, or merely restarting.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_node::WaitingFor;
use outrigger_node::internals::node_core::{ForceRequest, Request, Response};
use outrigger_replica::internals::voters::{Acceptor, MemberKind, RegisterValue};
use outrigger_wal::Micros;

use super::members::MemberChange;
use super::questions::Caller;
use super::{Group, GroupSim};
use crate::world::{CLUSTER, ControlPlane, NodeState, instance};

/// How long the administrator waits for an answer, or lets a node stay fenced.
const PATIENCE: Duration = Duration::from_secs(15);
/// The time in which a forced recovery has to succeed once the faults have ended.
const FORCED_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Even without faults, the first attempt may collide with an earlier one or find a node still
/// starting.
const MAX_HEALTHY_ATTEMPTS: u32 = 3;

#[derive(Default)]
pub(super) struct RecoveryAdmin {
    /// Whether it has decided on a forced recovery that has not succeeded yet.
    pub(super) is_wanted: bool,
    /// The nonce of the request that it waits for, and until when.
    asked: Option<(u128, Micros)>,
    next_attempt: Micros,
    healthy_attempts: u32,
    /// The nodes whose logs were read for the last fence that they got.
    pub(super) fenced: BTreeSet<usize>,
    fenced_since: Option<Micros>,
    /// The returning nodes that have kept their files, and are to be removed.
    given_up: BTreeSet<usize>,
    /// The lost nodes that were taken back as witnesses, with their old files.
    pub(super) returned_witnesses: BTreeSet<usize>,
}

impl GroupSim {
    /// Isolates some nodes, so that the others have to continue without them.
    pub(super) fn lose_nodes(&mut self) {
        let mut lost: Vec<_> = self.present_nodes().collect();
        lost.retain(|_| self.faults.chance_per_mille(550));
        let duration = self.faults.micros(1_500_000..12_000_000);

        self.cut_off(&lost, duration);
        for node in lost {
            if self.faults.chance_per_mille(400) {
                self.cut_power(node);
            }
        }

        let delay = self.faults.micros(0..1_500_000);
        self.after(delay, |world| world.control.recovery_admin.is_wanted |= !world.healed);
    }

    /// Cuts one mirror off from a group that has converged, and starts a generation on it while the
    /// others go on committing. They must keep those commits when they return.
    ///
    /// In some runs a primary that was just deposed survives too. Its log may be the longer one,
    /// although it lacks commits.
    pub(super) fn survive_split(&mut self) {
        if !self.present_nodes().any(|node| self.is_member_mirror(node)) {
            return;
        }

        self.start_clients();
        let has_third_member = self.shards[0].config.members().count() > 2;
        let deposes = has_third_member && self.faults.chance_per_mille(500);
        let deposed = if deposes { self.depose_primary() } else { None };

        let is_mirror = |node: &usize| self.is_member_mirror(*node) && Some(*node) != deposed;
        let mirrors: Vec<_> = self.present_nodes().filter(is_mirror).collect();
        let Some(&survivor) = self.faults.pick(&mirrors) else { return };

        let duration = self.faults.micros(3_000_000..5_000_000);
        if let Some(deposed) = deposed {
            // The forced recovery comes before the two can hold an election, which would make their
            // logs equal.
            self.cut_off(&[survivor, deposed], duration);
            self.slow_down_voter(deposed, Duration::from_millis(800), duration / 2);
        } else {
            self.cut_off(&[survivor], duration);
            self.run_for(duration / 2);
        }
        self.force_primary(survivor);
        self.run_for(duration / 2);

        self.are_clients_stopped = true;
        self.finish_generations();

        // The nodes return one at a time. The addition of one that keeps its files ends only when
        // the primary gives up on it.
        let nodes = u32::try_from(self.present_nodes().count()).unwrap_or(u32::MAX);
        self.run_while(PATIENCE * nodes, |world| {
            world.control.change.is_some() || world.next_return().is_some()
        });
        self.start_clients();
        self.converge();
    }

    /// Cuts the primary off until another one serves, and returns it.
    fn depose_primary(&mut self) -> Option<usize> {
        let old = self.primary(0)?;
        self.cut_off(&[old], PATIENCE);
        self.run_while(PATIENCE, |world| {
            world.primary(0).is_none_or(|new| new == old || !world.is_serving(new))
        });
        self.heal();
        Some(old)
    }

    fn cut_off(&mut self, nodes: &[usize], duration: Duration) {
        let others: Vec<_> = self.present_nodes().filter(|node| !nodes.contains(node)).collect();
        for &node in nodes {
            for &other in &others {
                self.block_for(node, other, duration);
                self.block_for(other, node, duration);
            }
        }
    }

    /// Begins or repeats a forced recovery if one is due. Returns whether one is wanted.
    pub(super) fn continue_generation(&mut self) -> bool {
        let is_fenced =
            self.present_nodes().any(|node| self.waits_for(node, WaitingFor::Generation));
        let now = self.now;
        let admin = &mut self.control.recovery_admin;
        admin.fenced_since = is_fenced.then(|| admin.fenced_since.unwrap_or(now));
        admin.is_wanted |= admin.fenced_since.is_some_and(|since| now.since(since) > PATIENCE);
        admin.asked.take_if(|(_, until)| *until < now);

        let is_under_way = admin.asked.is_some();
        if !admin.is_wanted || now < admin.next_attempt {
            return admin.is_wanted;
        }

        // A second forced recovery cancels the first, so it must be rare or none would succeed
        // under faults.
        if is_under_way && !self.happens(100) {
            return true;
        }

        // The administrator works from one node, and declares every node lost that it cannot reach.
        let is_member = |world: &Self, node: usize| {
            world.running(node).is_some() && world.control.nodes[node].acceptor().is_some()
        };
        let latest = self.shards[0].generation;
        let has_latest = self.present_nodes().any(|node| self.generation_of(node) == Some(latest));
        let node = self.pick_node(|world, node| {
            node < world.control.nodes.len()
                && is_member(world, node)
                && !world.is_paused(node)
                && (world.generation_of(node) == Some(latest) || !has_latest)
        });
        if let Some(node) = node {
            self.stats.double_forced_recoveries += u64::from(is_under_way);
            self.force_primary(node);
        }
        true
    }

    fn force_primary(&mut self, node: usize) {
        let own = self.generation_of(node);
        let survives = |address: &String| {
            self.node_at(std::slice::from_ref(address)).is_some_and(|other| {
                let is_successor =
                    |it: &outrigger_replica::internals::generation::GenerationState| {
                        own.is_some_and(|own| it.is_of(own))
                    };
                self.running(other).is_some()
                    && self.reaches(node, other)
                    && (self.generation_of(other) >= own
                        || self.control.nodes[other]
                            .generation_state
                            .as_ref()
                            .is_some_and(is_successor))
            })
        };

        let values = self.present_nodes().filter_map(|it| self.control.nodes[it].acceptor());
        let mut lost: BTreeSet<_> = values.flat_map(|vote| vote.accepted().members()).collect();
        lost.extend(self.control.nodes.iter().map(|it| it.address.clone()));
        lost.retain(|address| !survives(address));

        let nonce = self.rng.u128();
        let admin = &mut self.control.recovery_admin;
        admin.asked = Some((nonce, self.now.plus(PATIENCE)));
        admin.healthy_attempts += u32::from(self.healed);
        self.control.change = None;

        // The clock of an administrator may be wrong.
        let unix_seconds = self.now.0 / 1_000_000 + self.faults.below(3);
        let request = ForceRequest { lost, unix_seconds, nonce };
        self.request(node, Request::ForcePrimary(request), Caller::RecoveryAdmin(nonce));
    }

    /// Sometimes kills a node soon after its fence. A forced recovery is so short that the faults
    /// which come at random times seldom hit one.
    pub(super) fn interrupt_forced_recovery(&mut self, fenced: usize) {
        let Some(id) = self.running(fenced) else { return };
        if self.happens(400) {
            let delay = self.faults.micros(0..30_000);
            self.after_in_node(delay, id, move |world| {
                if !world.healed {
                    world.kill(fenced);
                }
            });
        }
    }

    pub(super) fn on_force_answered(&mut self, nonce: u128, response: Option<Response>) {
        self.trace(|| format!("a node answers the forced recovery: {response:?}"));
        let admin = &mut self.control.recovery_admin;
        if admin.asked.take_if(|(asked, _)| *asked == nonce).is_none() {
            return;
        }

        admin.next_attempt = self.now.plus(Duration::from_millis(300));
        match response {
            Some(Response::Forced(_)) => admin.is_wanted = false,
            Some(Response::Refused(_)) => {}
            _ => self.stats.interrupted_forced_recoveries += 1,
        }
    }

    /// Notes a new vote, which starts its generation if it is the first one.
    pub(super) fn on_vote_created(&mut self, voter: usize, vote: &Acceptor) {
        let generation = vote.cluster();
        if self.shard_in(0, generation).generation == generation {
            return;
        }

        let was_fenced = |node: &usize| {
            let generation_state = self.control.nodes[*node].generation_state.as_ref();
            generation_state.is_some_and(|generation_state| generation_state.is_of(generation))
        };
        let survivors = self.present_nodes().filter(was_fenced);
        let survivors: Vec<_> =
            survivors.filter(|node| self.control.recovery_admin.fenced.contains(node)).collect();

        let is_running_lost = |node: &usize| {
            self.core(*node).is_some() && self.generation_of(*node) == self.generation_of(voter)
        };
        self.stats.running_lost_hosts +=
            self.present_nodes().filter(is_running_lost).count() as u64;
        self.stats.generations += 1;
        self.control.change = None;
        self.start_generation(0, generation, vote.accepted().config.clone(), &survivors);
    }

    /// Returns the removal of a node that was given up, or else the addition of one that the latest
    /// generation lacks. One that has returned as a witness becomes a replica when the faults end.
    pub(super) fn next_return(&self) -> Option<MemberChange> {
        let members = self.newest_value(self.present_nodes()).map(RegisterValue::members)?;
        let is_listed = |node: &&usize| members.contains(&self.control.nodes[**node].address);
        if let Some(&node) = self.control.recovery_admin.given_up.iter().find(is_listed) {
            return Some(MemberChange::Remove { node });
        }

        let is_missing = |node: &usize| {
            let own = &self.control.nodes[*node];
            let has_moved = own.previous_address.as_ref().is_some_and(|it| members.contains(it));
            !members.contains(&own.address) && !has_moved
        };

        let lacks_replica = |node: &usize| {
            self.healed
                && self.control.recovery_admin.returned_witnesses.contains(node)
                && self.shards[0].config.replica(instance(*node)).is_none()
        };

        let node = self.present_nodes().find(|node| is_missing(node) || lacks_replica(node));
        let node = node.filter(|_| self.shards[0].generation != CLUSTER)?;
        Some(MemberChange::Add { node, kind: MemberKind::Replica })
    }

    /// Gives up a node that holds the only copy of commits, after saving its directory.
    pub(super) fn on_only_copy(&mut self, node: usize) {
        self.kill(node);
        self.nodes[node].state = NodeState::Absent;
        self.control.recovery_admin.given_up.insert(node);
        self.control.change = Some(MemberChange::Remove { node });
    }

    /// Ends the faults, and starts generations until the group has enough members to go on.
    pub(super) fn finish_generations(&mut self) {
        let is_settled = |world: &Self| {
            let admin = &world.control.recovery_admin;
            !admin.is_wanted && admin.asked.is_none() && admin.fenced_since.is_none()
        };
        if is_settled(self) && self.stats.fences == 0 {
            return;
        }

        // Nodes start, and failed ones are restarted, within this time.
        self.heal();
        self.control.recovery_admin.next_attempt = self.now.plus(Duration::from_secs(1));
        self.run_for(Duration::from_secs(1));

        self.control.recovery_admin.healthy_attempts = 0;
        self.control.recovery_admin.is_wanted |=
            !self.has_live_majority() || !Group::must_progress(self, 0);
        self.run_while(FORCED_RECOVERY_TIMEOUT, |world| {
            !is_settled(world) && world.has_readable_replica()
        });

        let attempts = self.control.recovery_admin.healthy_attempts;
        if self.has_readable_replica() && (!is_settled(self) || attempts > MAX_HEALTHY_ATTEMPTS) {
            self.record_violation(format!(
                "{attempts} attempts started no generation, without faults"
            ));
        }
    }

    /// Returns whether a member of the latest generation has files that a forced recovery can go on
    /// with.
    pub(super) fn has_readable_replica(&self) -> bool {
        let config = self.newest_config();
        self.present_nodes().any(|node| {
            config.is_member(instance(node))
                && !self.is_unreadable(node)
                && self.generation_of(node).is_some()
        })
    }

    fn waits_for(&self, node: usize, what: WaitingFor) -> bool {
        let waiting = self.node_core(node).and_then(|core| core.status().waiting.as_ref());
        waiting.is_some_and(|waiting| waiting.on == what)
    }
}

//! A state in memory, whose clones are quick or slow.
//!
//! In these runs the nodes' cores order every snapshot and comparison. A clone or a hash is a span of
//! time, and the simulator notes when a slow one holds up the writers of a primary.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_node::internals::node_core::{
    Activity, CopyPurpose, Input, Participants, Request, RequestId, Response, StateHash,
};
use outrigger_wal::{InstanceId, Lsn};

use super::GroupSim;
use super::damage::Damage;
use super::questions::Caller;
use crate::world::{ProcessId, instance};

pub(super) const COMPARE_INTERVAL: Duration = Duration::from_secs(20);
/// The time in which a node has to answer a request, even if it has to give up its mirrors.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Default)]
pub(super) struct Clones {
    pub(super) is_slow: bool,
    latest_round: Lsn,
    /// By node. They are forgotten when the replica closes.
    hashes: BTreeMap<usize, (ProcessId, Hashing)>,
    announced: BTreeMap<Lsn, StateHash>,
    /// How often writers have waited for a slow clone.
    pauses: u64,
    /// How often a mirror has lacked log that the plan of the run lets its primary drop.
    lost_mirrors: u64,
}

#[derive(Clone, Copy)]
enum Hashing {
    Running,
    Done(StateHash),
}

/// What the store of a primary, or an administrator, waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CopyStep {
    Offer,
    Confirmation { mirror: InstanceId, is_wrong: bool },
    Comparison,
}

impl GroupSim {
    /// Lets the state grow or shrink, and has the primary copy it, while other faults go on.
    pub(super) fn inject_copies(&mut self) {
        if self.happens(30) {
            self.control.clones.is_slow ^= true;
        }
        if self.happens(60) {
            let step = [CopyStep::Offer, CopyStep::Comparison][self.faults.index(2)];
            self.request_copy(step);
        }
    }

    /// Checks that writers wait for no slow clone beside healthy mirrors, and that a wrong state is
    /// still found, and never becomes the snapshot of the primary.
    pub(super) fn survive_slow_clones(&mut self) {
        self.start_clients();
        self.control.clones.is_slow = true;
        let members = self.shards[0].config.members().filter_map(|it| self.node_of(it));
        let members = Vec::from_iter(members);
        let Some(primary) = self.primary(0) else { return };
        let can_delegate = members.len() >= 3
            && members.iter().all(|node| self.build_of(*node) == self.build_of(primary));

        let pauses = self.control.clones.pauses;
        let faults = |world: &Self| (world.stats.takeovers, world.control.clones.lost_mirrors);
        let earlier_faults = faults(self);
        self.copy_and_wait(CopyStep::Offer);
        let earlier_round = self.control.clones.latest_round;
        self.copy_and_wait(CopyStep::Comparison);
        // The primary has only just returned, so its mirrors may still be connecting.
        self.copy_and_wait(CopyStep::Offer);

        if can_delegate && faults(self) == earlier_faults {
            let is_compared = |node: &&usize| {
                matches!(self.hashing_of(**node), Some(Hashing::Done(it)) if it.at > earlier_round)
                    || self.activity_of(**node) == Activity::Hashing
            };
            if self.control.clones.pauses > pauses {
                self.record_violation("writers wait for a clone, although the mirrors are healthy");
            } else if let Some(node) = members.iter().find(|node| !is_compared(node)) {
                self.record_violation(format!("n{node} is left out of a comparison"));
            } else if self.primary(0) != Some(primary) {
                self.record_violation(format!("n{primary} does not return after a comparison"));
            }
        }

        let wrong = members[self.faults.index(members.len())];
        if can_delegate && self.is_redundant(wrong) {
            self.trace(|| format!("n{wrong} gets a wrong state"));
            self.control.nodes[wrong].damage = Some(Damage::WrongState);
            self.copy_and_wait(CopyStep::Offer);
            self.copy_and_wait(CopyStep::Comparison);
        }

        self.control.clones.is_slow = false;
        self.converge();
    }

    /// Without a budget for slots, a mirror that reconnects across the end of a segment needs a
    /// rebuild, and so is not healthy.
    pub(super) fn on_base_backup_needed(&mut self) {
        self.control.clones.lost_mirrors += u64::from(self.plan.core.slots.max_bytes == 0);
    }

    pub(super) fn on_copy_answered(
        &mut self,
        node: usize,
        step: CopyStep,
        response: Option<Response>,
    ) {
        match (step, response) {
            (CopyStep::Offer, Some(Response::FetchFrom(mirror))) => {
                let mirror = mirror.instance;
                let is_wrong = self
                    .node_of(mirror)
                    .is_some_and(|it| self.control.nodes[it].damage == Some(Damage::WrongState));
                let request = Request::Copy(CopyPurpose::Confirmation(mirror));
                let caller = Caller::Copy(CopyStep::Confirmation { mirror, is_wrong });
                self.request(node, request, caller);
            }
            (CopyStep::Confirmation { mirror, is_wrong }, Some(Response::Done)) => {
                self.stats.fetched_snapshots += 1;
                if is_wrong {
                    self.record_violation(format!("n{node} takes the wrong snapshot of {mirror}"));
                }
            }
            (CopyStep::Offer | CopyStep::Confirmation { .. }, Some(_)) => self.note_clone(node),
            _ => {}
        }
    }

    pub(super) fn try_clone(&mut self, node: usize, id: RequestId) {
        let response = if self.control.clones.is_slow {
            Response::Refused("a clone is slow".to_owned())
        } else {
            Response::Done
        };
        let delay = self.copy_time();
        self.after_if_alive(delay, self.process_id(node), move |world| {
            world.tell(node, Input::OrderDone { id, response });
        });
    }

    /// Lets every replica hash its state that the primary reaches, and that is not still hashing.
    pub(super) fn lead_round(&mut self, primary: usize, id: RequestId, participants: Participants) {
        let core = self.core(primary).filter(|core| core.serving_epoch().is_some());
        let Some(commit) = core.map(|core| core.commit()).filter(|_| self.control.plan.has_clones)
        else {
            let response = Response::Refused("it has no fingerprints".to_owned());
            return self.tell(primary, Input::OrderDone { id, response });
        };

        let at = commit.max(self.control.clones.latest_round.saturating_add(1));
        self.control.clones.latest_round = at;
        let response = Response::Compared(at);

        for mirror in (0..self.control.nodes.len()).filter(|node| *node != primary) {
            let is_replica = self.shards[0].config.replica(instance(mirror)).is_some();
            if is_replica && self.core(mirror).is_some() && !self.is_blocked(primary, mirror) {
                self.hash_state(mirror, at, |_, _| {});
            }
        }

        match participants {
            Participants::Mirrors => self.tell(primary, Input::OrderDone { id, response }),
            Participants::All => {
                self.note_clone(primary);
                self.control.clones.hashes.remove(&primary);
                self.hash_state(primary, at, move |world, hash| {
                    world.announce(hash);
                    world.tell(primary, Input::OrderDone { id, response });
                });
            }
        }
    }

    pub(super) fn announce(&mut self, hash: StateHash) {
        self.control.clones.announced.insert(hash.at, hash);
        for node in 0..self.control.nodes.len() {
            self.tell(node, Input::ReplicaChanged);
        }
    }

    /// As [`Self::comparison_of`], for the rounds that the cores have ordered.
    pub(super) fn ordered_comparison_of(&self, node: usize) -> (Option<StateHash>, Option<Lsn>) {
        let Some(Hashing::Done(own)) = self.hashing_of(node) else { return (None, None) };
        let announced = self.control.clones.announced.get(&own.at);
        let differs = announced.is_some_and(|it| it.build == own.build && it.hash != own.hash);
        (Some(own), differs.then_some(own.at))
    }

    pub(super) fn activity_of(&self, node: usize) -> Activity {
        match self.hashing_of(node) {
            Some(Hashing::Running) => Activity::Hashing,
            _ if self.is_store_busy(node) => Activity::Busy,
            _ => Activity::Idle,
        }
    }

    fn request_copy(&mut self, step: CopyStep) {
        let purpose =
            if step == CopyStep::Offer { CopyPurpose::Snapshot } else { CopyPurpose::Comparison };
        if let Some(primary) = self.primary(0).filter(|node| !self.is_paused(*node)) {
            self.request(primary, Request::Copy(purpose), Caller::Copy(step));
        }
    }

    fn copy_and_wait(&mut self, step: CopyStep) {
        let is_copying = |world: &Self| {
            let processes = world.control.nodes.iter().flat_map(|node| &node.process);
            let mut callers = processes.clone().flat_map(|process| process.callers.values());
            callers.any(|caller| matches!(caller, Caller::Copy(_)))
                || processes.into_iter().any(|process| process.core.is_delegating_copy())
                || world.primary(0).is_none_or(|primary| !world.is_serving(primary))
        };

        self.run_while(ANSWER_TIMEOUT, is_copying);
        self.request_copy(step);
        if !self.run_while(ANSWER_TIMEOUT, is_copying) {
            self.record_violation(format!("the primary does not finish its {step:?}"));
        }
    }

    fn hash_state(
        &mut self,
        node: usize,
        at: Lsn,
        then: impl FnOnce(&mut Self, StateHash) + 'static,
    ) {
        if self.activity_of(node) == Activity::Hashing {
            return;
        }

        let process = self.process_id(node);
        let hash = StateHash { at, hash: self.hash_of(node), build: self.build_of(node) };
        self.control.clones.hashes.insert(node, (process, Hashing::Running));

        let delay = self.copy_time();
        self.after_if_alive(delay, process, move |world| {
            world.control.clones.hashes.insert(node, (process, Hashing::Done(hash)));
            world.tell(node, Input::ReplicaChanged);
            then(world, hash);
        });
    }

    fn hashing_of(&self, node: usize) -> Option<Hashing> {
        let (process, hashing) = self.control.clones.hashes.get(&node)?;
        (*process == self.process_id(node)).then_some(*hashing)
    }

    fn note_clone(&mut self, node: usize) {
        if self.control.clones.is_slow && self.is_serving(node) {
            self.trace(|| format!("the writers of n{node} wait for its clone"));
            self.control.clones.pauses += 1;
        }
    }

    fn copy_time(&mut self) -> Duration {
        self.rng.micros(if self.control.clones.is_slow { 20_000..1_500_000 } else { 10..1_000 })
    }
}

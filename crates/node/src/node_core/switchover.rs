//! Switchover in a group: a planned change of the primary, in which no write fails.
//!
//! The mirror that takes over requests the switchover (S9). It therefore hears when the primary has
//! stepped down, and can ask the voters for the next epoch at once. That side is a
//! [`IncomingSwitchover`]. A primary that wants to leave chooses a mirror and asks it to take over,
//! which is a [`OutgoingSwitchover`].

use std::collections::VecDeque;
use std::time::Duration;

use outrigger_net::ReplicaInfo;
use outrigger_net::internals::rpc::RpcTarget;
use outrigger_replica::Role;
use outrigger_replica::internals::voters::{self, RegisterValue};
use outrigger_wal::Micros;

use super::NodeCore;
use super::description::{Survey, find_instance, target};
use super::event::{Action, ReplicaOrder, ReplicaView, Request, RequestId, Response};
use super::requests::Pending;
use super::tasks::{Answers, RETRY_INTERVAL, Task};

/// Longest pause of writes. The primary continues if the mirror has not caught up by then.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Mirrors whose lags differ by less are equally good, because they answer at different moments.
const LAG_STEP_BYTES: u64 = 256 << 10;

/// A switchover to this node.
#[derive(Debug)]
pub(super) struct IncomingSwitchover {
    began: Micros,
    stage: IncomingStage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum IncomingStage {
    /// This node is not eligible yet, and nothing has changed.
    Waiting,
    /// The primary was asked to step down, or this node is the primary already.
    Requested,
    /// This node serves, and proves with a linearizable read that it is still the primary.
    Confirming,
}

impl IncomingSwitchover {
    /// Returns whether the switchover may take effect even if the request fails now.
    pub(super) fn is_requested(&self) -> bool {
        self.stage != IncomingStage::Waiting
    }
}

/// A switchover away from this node.
#[derive(Debug)]
pub(super) enum OutgoingSwitchover {
    /// The mirrors are asked how far they have come.
    Choosing(Urgency),
    /// One of them is asked to take over. These are next.
    Asking(VecDeque<RpcTarget>),
    /// Writes that a node still forwards here would be in doubt when this one closes. So it waits
    /// until all know its successor, or until this time.
    Announcing(Micros),
}

/// Whether a primary takes any successor, or only a sound one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Urgency {
    /// It is about to close or to be removed.
    MustLeave,
    /// Its store is faulty, but it can go on serving.
    MayStay,
}

/// How suitable a mirror is as a successor. Lower is better, and earlier fields weigh more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Rank {
    Answered { is_lost: bool, is_troubled: bool, lag_steps: u64 },
    Silent,
}

impl Rank {
    /// A mirror is not blamed for differing from a primary whose store is corrupt.
    fn of(mirror: &ReplicaInfo, nodes: &Survey, primary: Option<&ReplicaView>) -> Self {
        let Some(node) = find_instance(nodes, mirror.instance) else { return Self::Silent };
        let most_applied = nodes.values().map(|node| node.applied).max().unwrap_or_default();
        let may_be_wrong =
            node.differs_from_primary && !primary.is_some_and(ReplicaView::is_store_corrupt);

        Self::Answered {
            is_lost: !node.is_intact,
            is_troubled: node.is_troubled || may_be_wrong,
            lag_steps: most_applied.since(node.applied) / LAG_STEP_BYTES,
        }
    }

    const fn is_sound(self) -> bool {
        matches!(self, Self::Answered { is_lost: false, is_troubled: false, .. })
    }
}

impl NodeCore {
    pub(super) fn begin_incoming_switchover(&mut self, id: RequestId) {
        let stage =
            if self.is_primary() { IncomingStage::Requested } else { IncomingStage::Waiting };
        let incoming_switchover = IncomingSwitchover { began: self.now, stage };
        self.requests.insert(id, Pending::TakeOver(incoming_switchover));
        self.tasks.sleep_until(Task::Request(id), self.now);
    }

    /// Repeats the request for a switchover, because messages may be lost.
    pub(super) fn continue_incoming_switchover(&mut self, id: RequestId) {
        let limit = self.switchover_limit();
        let holds_data = self.holds_data();
        let is_mirror = self.replica().is_some_and(|replica| replica.role == Role::Mirror);
        let is_eligible = is_mirror && self.is_in_recorded_set();

        let Some(Pending::TakeOver(incoming_switchover)) = self.requests.get_mut(&id) else {
            return;
        };
        let elapsed = self.now.since(incoming_switchover.began);

        // The primary may abandon the switchover after `MAX_PAUSE`. No request may arrive then,
        // because it would begin another pause.
        if holds_data && elapsed < MAX_PAUSE * 3 / 4 {
            if is_eligible {
                if incoming_switchover.stage == IncomingStage::Waiting {
                    incoming_switchover.stage = IncomingStage::Requested;
                }
                let order = ReplicaOrder::RequestSwitchover { max_pause: MAX_PAUSE };
                self.actions.push(Action::Replica(order));
            }

            // A mirror learns a configuration a moment after its primary, which refuses an old one.
            self.step_quorum(voters::Input::Read);
            self.sleep(Task::Request(id), RETRY_INTERVAL);
        } else if !incoming_switchover.is_requested() {
            self.respond(id, Response::Refused("it is no mirror that is in sync".to_owned()));
        } else if elapsed < limit {
            self.sleep(Task::Request(id), limit - elapsed);
        } else {
            let reason = "it has not caught up in time, or no majority answers";
            self.respond(id, Response::InDoubt(reason.to_owned()));
        }
    }

    pub(super) fn poll_incoming_switchover(&mut self, id: RequestId) {
        let is_serving = self.replica().is_some_and(|replica| replica.is_serving);
        let Some(Pending::TakeOver(incoming_switchover)) = self.requests.get_mut(&id) else {
            return;
        };

        // A primary that is cut off may have been replaced without knowing it.
        if is_serving && incoming_switchover.stage != IncomingStage::Confirming {
            incoming_switchover.stage = IncomingStage::Confirming;
            let limit = self.switchover_limit();
            self.actions.push(Action::Replica(ReplicaOrder::ConfirmPrimary { id, limit }));
        }
    }

    /// Makes a mirror the primary, if this node is the primary.
    pub(super) fn begin_outgoing_switchover(&mut self, urgency: Urgency) {
        // A shutdown during a voluntary switchover makes any successor acceptable.
        if let Some(OutgoingSwitchover::Choosing(earlier @ Urgency::MayStay)) =
            &mut self.outgoing_switchover
        {
            *earlier = urgency;
        }
        if self.outgoing_switchover.is_some() {
            return;
        }

        if !self.replica().is_some_and(|replica| replica.is_serving) {
            return self.finish_outgoing_switchover();
        }

        let addresses =
            self.mirrors().into_iter().filter_map(|mirror| mirror.addresses.into_iter().next());
        self.describe_all(Task::OutgoingSwitchover, addresses);
        self.outgoing_switchover = Some(OutgoingSwitchover::Choosing(urgency));
    }

    pub(super) fn continue_outgoing_switchover(&mut self, answers: Option<Answers>) {
        match (self.outgoing_switchover.take(), answers) {
            (Some(OutgoingSwitchover::Choosing(urgency)), Some(answers)) => {
                let successors = self.successors(&answers.into_survey(), urgency);
                self.ask_successor(successors);
            }
            (Some(OutgoingSwitchover::Asking(others)), Some(answers)) => {
                match answers.into_response() {
                    Some(Response::Done) => self.announce_successor(self.now.plus(MAX_PAUSE)),
                    _ => self.ask_successor(others),
                }
            }
            (Some(OutgoingSwitchover::Announcing(until)), Some(answers)) => {
                if self.now < until && self.is_primary_for_any(&answers.into_survey()) {
                    self.outgoing_switchover = Some(OutgoingSwitchover::Announcing(until));
                    self.sleep(Task::OutgoingSwitchover, RETRY_INTERVAL);
                } else {
                    self.finish_outgoing_switchover();
                }
            }
            (Some(OutgoingSwitchover::Announcing(until)), None) => self.announce_successor(until),
            _ => self.finish_outgoing_switchover(),
        }
    }

    /// Ends the switchover, and lets those who wait for it go on whether or not it has succeeded.
    pub(super) fn finish_outgoing_switchover(&mut self) {
        self.outgoing_switchover = None;
        self.tasks.cancel(Task::OutgoingSwitchover);
        for id in self.request_ids(|request| matches!(request, Pending::Leave)) {
            self.respond(id, Response::Done);
        }
    }

    /// Asks the first of these mirrors to take over. If none does, one that is in sync takes over
    /// when this node has closed.
    fn ask_successor(&mut self, mut successors: VecDeque<RpcTarget>) {
        let Some(successor) = successors.pop_front() else {
            return self.finish_outgoing_switchover();
        };
        self.ask(
            Task::OutgoingSwitchover,
            [successor],
            &Request::TakeOver,
            self.switchover_limit(),
        );
        self.outgoing_switchover = Some(OutgoingSwitchover::Asking(successors));
    }

    fn announce_successor(&mut self, until: Micros) {
        let members = self.newest_value().map(RegisterValue::members).unwrap_or_default();
        self.describe_all(Task::OutgoingSwitchover, members);
        self.outgoing_switchover = Some(OutgoingSwitchover::Announcing(until));
    }

    /// Returns whether any node of the group still forwards its writes to this one.
    fn is_primary_for_any(&self, nodes: &Survey) -> bool {
        nodes.values().any(|node| {
            node.group() == self.group() && node.primary.contains(&self.options.address)
        })
    }

    /// Returns the mirrors that may take over, the best one first.
    fn successors(&self, nodes: &Survey, urgency: Urgency) -> VecDeque<RpcTarget> {
        let mut mirrors = self.mirrors();
        mirrors.sort_by_key(|mirror| Rank::of(mirror, nodes, self.replica()));

        // A primary that can go on serving gains nothing from a successor that is in trouble too.
        if urgency == Urgency::MayStay {
            mirrors.retain(|mirror| Rank::of(mirror, nodes, self.replica()).is_sound());
        }

        let group = self.group().unwrap_or_default();
        mirrors.into_iter().map(|mirror| target(mirror.addresses, group, mirror.instance)).collect()
    }

    fn switchover_limit(&self) -> Duration {
        MAX_PAUSE + self.timeouts.incoming_switchover
    }

    /// Returns the other members.
    pub(super) fn mirrors(&self) -> Vec<ReplicaInfo> {
        let config = self.replica().and_then(|replica| replica.config.as_ref());
        let replicas = config.into_iter().flat_map(|config| &config.replicas);
        replicas
            .filter(|mirror| mirror.is_member && mirror.instance != self.options.instance)
            .cloned()
            .collect()
    }
}

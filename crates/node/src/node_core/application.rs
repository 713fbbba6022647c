//! The requests with which a node adds itself to its group. `self_join` has the primary's side.
//!
//! A node that the group does not list asks in its rounds of `joining`. A replica is then recorded
//! as a read replica, and asks again from here until it has a vote and belongs in the recorded set.

use std::time::Duration;

use outrigger_net::ReplicaKind;
use outrigger_replica::Role;
use outrigger_replica::internals::Rule;
use outrigger_replica::internals::voters::MemberKind;

use super::conditions::{JoinRefusal, Waiting, WaitingFor};
use super::event::{MemberChange, Request, Response};
use super::replacement::is_replacing;
use super::seeds::NOT_ACCEPTED;
use super::self_join::{JoinDenial, MAX_JOINED_NODES};
use super::tasks::{Answers, PollPause, Task};
use super::{NodeCore, Phase};

/// The pause between two requests of a replica that has no partner, which may last for months.
const UNPAIRED_PAUSE: Duration = Duration::from_secs(1);

/// The primary's last answer to a replica that asks for a vote, if that was a denial.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastDenial {
    reason: JoinDenial,
    epoch: u64,
}

impl JoinDenial {
    /// Returns the status of a node that has got this answer.
    pub(super) fn waiting(self) -> Waiting {
        let (on, reason) = match self {
            Self::NotAccepted => {
                (WaitingFor::Join(JoinRefusal::NotAccepted), NOT_ACCEPTED.to_owned())
            }
            Self::Full => (
                WaitingFor::Join(JoinRefusal::Full),
                format!("the group has {MAX_JOINED_NODES} nodes; remove those that are gone"),
            ),
            Self::Removed => (
                WaitingFor::Readmission,
                "this node is no member of the group; shut it down if it was removed, or else add \
                 it or start it with an empty directory"
                    .to_owned(),
            ),
            Self::NoPartner => (
                WaitingFor::Admission,
                "this node votes as soon as another one joins, so that the number of voters stays \
                 odd"
                .to_owned(),
            ),
            Self::VoterSilent => (
                WaitingFor::Admission,
                "a voter does not answer, and this node takes its place unless it returns"
                    .to_owned(),
            ),
        };
        Waiting { on, reason }
    }
}

impl NodeCore {
    /// Returns the request with which a node that is not recorded asks the primary to change that.
    pub(super) fn admission_request(&self) -> MemberChange {
        let address = self.options.address.clone();
        let Some(vote) = &self.vote else { return MemberChange::Rejoin { address } };

        let has_place = self.newest_value().is_some_and(|value| {
            value.members().contains(&address)
                || value.config.replica(self.options.instance).is_some()
                || value.voters.addresses(vote.id()).is_some()
        });
        if self.options.join.is_some() && vote.removals_seen().is_some() && !has_place {
            MemberChange::Join { address }
        } else {
            MemberChange::Rejoin { address }
        }
    }

    pub(super) fn watch_application(&mut self) {
        self.forget_outdated_denial();
        if self.must_apply() && !self.tasks.is_waiting(Task::Application) {
            self.tasks.sleep_until(Task::Application, self.now);
        }
    }

    pub(super) fn continue_application(&mut self, answers: Option<Answers>) {
        let Some(answers) = answers else {
            if self.must_apply() {
                let change = MemberChange::Join { address: self.options.address.clone() };
                let primary = self.routing_state().primary();
                let limit = self.options.write_timeout;
                self.ask(Task::Application, primary, &Request::Change(change), limit);
            }
            return;
        };

        let epoch = self.newest_epoch();
        let Some(open) = &mut self.open_replica else { return };
        match answers.into_response() {
            Some(Response::JoinDenied(reason)) => {
                open.join_denial = Some(LastDenial { reason, epoch });
            }
            Some(Response::Done) => open.join_denial = None,
            _ => {}
        }

        let pause = if self.is_being_promoted() { PollPause::LONGEST } else { UNPAIRED_PAUSE };
        self.sleep(Task::Application, pause);
    }

    /// Returns whether this node is a read replica only for the moment. It is not ready then,
    /// because somebody who waits for three ready nodes expects the group to survive a failure.
    pub(super) fn is_being_promoted(&self) -> bool {
        let is_settled = match self.join_denial() {
            Some(JoinDenial::NoPartner) => !self.is_voter(),
            Some(JoinDenial::Removed) => true,
            _ => false,
        };
        self.wants_promotion() && !is_settled
    }

    /// Returns why the primary leaves this node a read replica, if somebody has to act on that.
    pub(super) fn refused_promotion(&self) -> Option<Waiting> {
        let is_refused = self.join_denial() == Some(JoinDenial::NotAccepted);
        (is_refused && self.wants_promotion()).then(|| JoinDenial::NotAccepted.waiting())
    }

    /// S14: returns whether this node could do the work of a voter of its kind.
    ///
    /// A witness has no log to fetch. Its rounds have shown that the group reaches it, and have
    /// brought its vote up to date.
    pub(super) fn may_vote(&self) -> bool {
        let Some(open) = &self.open_replica else { return false };
        let Some(replica) = &self.seen else { return false };
        let Some(join) = self.options.join else { return false };

        let has_caught_up = replica.role == Role::Mirror
            && replica.has_caught_up
            && replica.epoch.number >= self.newest_epoch()
            && replica.primary_heard_ago.is_some_and(|ago| ago <= self.timeouts.stream_silence)
            && !self.is_troubled();
        let needs_log =
            join.kind != MemberKind::Witness && self.options.rules.enforces(Rule::S14CaughtUp);
        open.membership.is_some() && (has_caught_up || !needs_log)
    }

    /// Forgets that this node has no partner, if the primary may tell a possible partner the same:
    /// this node cannot vote for the moment, or a new primary does not know that it waits. Both
    /// nodes would otherwise be ready, although neither votes.
    fn forget_outdated_denial(&mut self) {
        let epoch = self.newest_epoch();
        let may_vote = self.may_vote();
        let Some(open) = &mut self.open_replica else { return };

        let outdated = open.join_denial.take_if(|denial| {
            denial.reason == JoinDenial::NoPartner && (denial.epoch != epoch || !may_vote)
        });
        if outdated.is_some() {
            self.tasks.wake(Task::Application);
        }
    }

    fn must_apply(&self) -> bool {
        self.wants_promotion() && (self.may_vote() || self.is_voter())
    }

    fn wants_promotion(&self) -> bool {
        let Phase::Member = &self.phase else { return false };
        let Some(value) = &self.recorded else { return false };

        let me = self.options.instance;
        self.options.join.is_some_and(|join| join.kind == MemberKind::Replica)
            && (value.config.kind(me) == Some(ReplicaKind::ReadReplica)
                || is_replacing(&value.config, me))
    }

    fn is_voter(&self) -> bool {
        let Some(vote) = &self.vote else { return false };
        self.newest_value().is_some_and(|value| value.voters.addresses(vote.id()).is_some())
    }

    fn join_denial(&self) -> Option<JoinDenial> {
        Some(self.open_replica.as_ref()?.join_denial?.reason)
    }
}

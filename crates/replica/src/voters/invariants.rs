//! Invariants of voters and candidates, which hold after every step.
//!
//! Debug builds check all invariants, and the simulators call `check_invariants` in every build. No
//! input from a peer or a file can violate them, so a violation is a bug in `voters`.

use std::collections::BTreeSet;

use super::acceptor::Acceptor;
use super::list::VoterId;
use super::message::PaxosReply;
use super::proposer::PaxosProposer;
use super::quorum_client::{Goal, QuorumClient};
use super::round::{Purpose, Stage};
use super::value::RegisterValue;
use super::voter::Voter;
use crate::rules::{Rule, Rules};

impl Acceptor {
    /// Panics if the state contradicts itself.
    pub fn check_invariants(&self) {
        assert!(
            self.accepted().config.epoch.number <= self.promised().number,
            "the accepted value is above the promised epoch"
        );
    }

    /// Checks that this state keeps every promise of an earlier one.
    pub(super) fn check_follows(&self, before: &Self, rules: Rules) {
        self.check_invariants();
        assert_eq!(self.id(), before.id(), "the voter changed its id");
        assert!(self.commit() >= before.commit(), "the saved commit LSN went back");
        assert!(
            self.promised() == before.promised()
                || self.promised().number > before.promised().number,
            "a promise was replaced by one that is not higher"
        );

        let old = &before.accepted().config;
        let new = &self.accepted().config;
        if self.accepted() == before.accepted() {
            return;
        }

        if rules.enforces(Rule::S8OldEpoch) {
            assert!(
                new.epoch.number >= before.promised().number,
                "a value below the promised epoch was accepted"
            );
        }
        if rules.enforces(Rule::S8OneOpen) && new.epoch == old.epoch {
            assert!(new.version > old.version, "a value was replaced without a higher version");
        }
    }

    /// Checks that a reply describes this state, which a request has made out of `before`.
    pub(super) fn check_reply(&self, before: &Self, reply: &PaxosReply) {
        match reply {
            PaxosReply::Promised { epoch, newest } => {
                assert_eq!(*epoch, self.promised(), "the voter does not keep what it has promised");
                assert_eq!(newest, before.accepted(), "a promise hides the accepted value");
            }
            PaxosReply::Accepted { epoch, version } => {
                let config = &self.accepted().config;
                assert!(
                    config.epoch == *epoch && config.version == *version,
                    "the voter does not keep what it has accepted"
                );
            }
            PaxosReply::Current { .. }
            | PaxosReply::Rejected { .. }
            | PaxosReply::Misdirected { .. } => {
                assert_eq!(self, before, "a read or a refusal changed the vote");
            }
        }
    }
}

impl Voter {
    /// Panics if the state contradicts itself.
    pub fn check_invariants(&self) {
        self.acceptor().check_invariants();
    }
}

impl PaxosProposer {
    /// Panics if the state contradicts itself.
    pub fn check_invariants(&self) {
        assert!(
            self.missed_epoch <= self.highest_epoch,
            "the next epoch would not exceed one that a voter has missed"
        );
        if self.watch_op.is_some() {
            assert!(
                self.recorded().is_some(),
                "the proposer watches an epoch that it does not hold"
            );
        }

        match &self.stage {
            Stage::Idle => {}
            Stage::Reading { replies, .. } => self.check_learned(replies.values()),
            Stage::Preparing { purpose, epoch, replies } => {
                assert_ne!(*purpose, Purpose::Read, "a read asks for promises");
                assert!(epoch.number <= self.highest_epoch, "an epoch number could be used again");
                self.check_learned(replies.values());
            }
            Stage::Accepting { value, replies, recorded } => {
                self.check_proposal(value, replies, recorded.as_ref());
            }
        }
    }

    fn check_learned<'a>(&self, values: impl Iterator<Item = &'a RegisterValue>) {
        for value in values {
            assert!(
                value.config.version <= self.highest_version,
                "the next version would not exceed one that a voter holds"
            );
            assert!(value.order() <= self.voters_order, "a newer list of voters was overlooked");
        }
    }

    fn check_proposal(
        &self,
        value: &RegisterValue,
        accepted_by: &BTreeSet<VoterId>,
        recorded: Option<&RegisterValue>,
    ) {
        let config = &value.config;
        assert_eq!(config.primary, self.identity.instance, "the proposal names another primary");
        assert!(config.epoch.number <= self.highest_epoch, "an epoch number could be used again");
        assert!(config.version <= self.highest_version, "a version could be used again");
        assert!(
            accepted_by.iter().all(|voter| value.voters.addresses(*voter).is_some()),
            "a voter outside the list was counted"
        );

        if let Some(recorded) = recorded {
            assert_eq!(config.epoch, recorded.config.epoch, "a change has left its epoch");
            assert!(config.version >= recorded.config.version, "a change lowers the version");
        }
        if self.has_majority() {
            assert_eq!(recorded, Some(value), "a majority holds a value that is not recorded");
        }
    }
}

impl QuorumClient {
    /// Panics if the state contradicts itself.
    pub fn check_invariants(&self) {
        self.proposer.check_invariants();

        if let Some(recorded) = self.recorded() {
            assert_eq!(self.goal, Goal::Idle, "the client pursues a goal while it holds an epoch");
            assert!(
                self.has_held_epoch,
                "the client could take its epoch for an earlier process's"
            );
            assert_eq!(
                self.last_notified.as_ref(),
                Some(recorded),
                "the replica was not told the recorded configuration"
            );
        } else if self.proposer.is_writing() {
            assert!(!self.goal.is_passive(), "a round goes on after its goal was given up");
        }

        if self.retry_at.is_some() {
            assert!(!self.goal.is_passive(), "a retry is planned without a start or an activation");
        } else if self.goal != Goal::Idle {
            assert!(!self.proposer.is_idle(), "a goal has neither a round nor a planned retry");
        }
    }
}

//! The phase of a node that has no vote yet.
//!
//! The node surveys its peers repeatedly, until the decisions in `bootstrap` or `seeds` return a
//! vote to create. The node that bootstraps a group first stages the state to import or restore, if
//! there is one.

use std::collections::BTreeSet;

use outrigger_replica::internals::voters::{Acceptor, MAX_VOTERS};
use outrigger_wal::ClusterId;

use super::bootstrap::{EntryStep, entry_step, first_voter, origin_of};
use super::conditions::{Waiting, WaitingFor};
use super::event::{Action, FileJob};
use super::failure::Failure;
use super::seeds::seed_step;
use super::tasks::{Answers, Task};
use super::{NodeCore, Phase};
use crate::error::{Error, ErrorKind};

#[derive(Default, Debug)]
pub(super) struct Entry {
    first_state: FirstState,
    /// Why no bootstrap is possible, as of the last look at the peers.
    pub(super) obstacle: Option<String>,
    is_peer_restoring: bool,
    /// The addresses of the nodes that miss a voter at this node's address.
    introducers: BTreeSet<String>,
}

/// How far the import or restore of a new group's first state has come.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum FirstState {
    #[default]
    Missing,
    Staging,
    Staged,
}

impl NodeCore {
    pub(super) fn continue_entry(&mut self, answers: Option<Answers>) {
        let Some(others) = answers.map(Answers::into_survey) else {
            let Phase::Bootstrap(entry) = &self.phase else { return };
            return self.survey_with(Task::Phase, entry.introducers.clone());
        };

        let mut step = match self.options.join {
            Some(join) => seed_step(
                &self.describe(),
                &others,
                &self.incompatible_peers(),
                join.group,
                self.options.rules,
            ),
            None => entry_step(&self.describe(), &others),
        };
        let Phase::Bootstrap(entry) = &mut self.phase else { return };

        // An introduction proves that a group exists, even if its sender has been silent since.
        if matches!(step, EntryStep::Bootstrap { .. } | EntryStep::Wait(_))
            && let Some(member) = entry.introducers.iter().find(|it| !others.contains_key(*it))
        {
            step = EntryStep::Blocked(format!(
                "{member} has looked for a member of its group at this address, so this node waits \
                 for that group; if it is gone for good, restart this node"
            ));
        }

        entry.is_peer_restoring = others.values().any(|node| node.is_restoring);
        entry.obstacle = match &step {
            EntryStep::Blocked(reason) | EntryStep::Refused(_, reason) => Some(reason.clone()),
            _ => None,
        };

        let random_values = self.options.random_values;
        let voter = first_voter(self.options.instance);
        let vote = match step {
            EntryStep::Wait(reason) | EntryStep::Blocked(reason) => {
                return self.wait(WaitingFor::Bootstrap, reason);
            }
            EntryStep::Refused(refusal, reason) => {
                return self.wait(WaitingFor::Join(refusal), reason);
            }
            // ORDER: the state is staged before the vote exists, so that a failed import or restore
            // creates no group.
            EntryStep::Bootstrap { .. } if entry.first_state != FirstState::Staged => {
                entry.first_state = FirstState::Staging;
                return self.stage_first_state();
            }
            EntryStep::Bootstrap { first } => Acceptor::create(random_values.group, voter, first),
            EntryStep::Accept { group, first } => Acceptor::create(group, voter, first),
            EntryStep::Join { group, accepted } => {
                self.show_joining(group);
                Acceptor::join(group, random_values.voter, accepted)
            }
            EntryStep::Apply { group, accepted, removals_seen } => {
                self.show_joining(group);
                let vote = Acceptor::join(group, random_values.voter, accepted);
                vote.map(|vote| vote.with_removals_seen(removals_seen))
            }
        };

        match vote {
            Ok(vote) => {
                // Nobody else belongs to a group that this node bootstraps.
                if others.values().any(|node| node.is_of_cluster(vote.cluster())) {
                    self.options.terms.restore =
                        origin_of(&self.describe(), vote.cluster(), &others);
                }

                // ORDER: the new replica may replay the whole log, so it knows the skips first.
                for node in others.values().filter(|node| node.is_of_cluster(vote.cluster())) {
                    self.learn_skips(node);
                }
                self.actions.push(Action::Files(FileJob::CreateVote(Box::new(vote))));
            }
            Err(cause) => {
                let message = format!("a peer has described a vote that is invalid: {cause}");
                self.fail(Failure::Unusable(Error::new(ErrorKind::InvalidData, message)));
            }
        }
    }

    /// Returns the first state of this node's group, which is recorded beside a new vote.
    pub(crate) const fn origin(&self) -> Option<u64> {
        self.options.terms.restore
    }

    pub(super) fn on_staged(&mut self) {
        if let Phase::Bootstrap(entry) = &mut self.phase {
            entry.first_state = FirstState::Staged;
        }

        // A restore may take hours, so the peers are asked again after it.
        self.continue_entry(None);
    }

    /// Lets an empty node that adds itself look for its group at this address too. Its seeds may be
    /// gone, or it may be its own only seed.
    pub(super) fn note_introduction(&mut self, address: String) {
        // LIMIT: only the nodes of a group introduce themselves.
        if let Phase::Bootstrap(entry) = &mut self.phase
            && self.options.join.is_some()
            && entry.introducers.len() < MAX_VOTERS
            && entry.introducers.insert(address)
        {
            self.tasks.wake(Task::Phase);
        }
    }

    /// Returns whether this node reads the first state of its group.
    pub(super) fn is_restoring(&self) -> bool {
        let Phase::Bootstrap(entry) = &self.phase else { return false };
        entry.first_state == FirstState::Staging && self.options.terms.restore.is_some()
    }

    /// Returns whether the bootstrap waits for a restore, here or on a peer.
    pub(super) fn awaits_restore(&self) -> bool {
        let Phase::Bootstrap(entry) = &self.phase else { return false };
        entry.is_peer_restoring || self.is_restoring()
    }

    /// Replaces an earlier reason to wait, which may ask for something that has now happened.
    fn show_joining(&mut self, group: ClusterId) {
        if let Some(waiting) = &mut self.waiting {
            let reason = format!("this node is joining group {group}");
            *waiting = Waiting { on: WaitingFor::Admission, reason };
        }
    }

    fn stage_first_state(&mut self) {
        if self.is_restoring() {
            let reason = "this node restores the first state of its group".to_owned();
            self.waiting = Some(Waiting { on: WaitingFor::State, reason });
        }
        self.actions.push(Action::Files(FileJob::StageFirstState));
    }
}

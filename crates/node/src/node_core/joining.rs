//! The phases of a node whose replica is open: joining, member and removed.
//!
//! Until a majority has confirmed that it is a member, the node repeats this round:
//!
//! 1. It surveys the other nodes.
//! 2. It asks the nodes of its group which process they reach at its own address.
//! 3. It lets `formation` decide whether it may begin to ask the voters.
//! 4. Its vote adopts any newer value that another vote holds.
//! 5. It asks the primary to record it, if the group has not done so.

use outrigger_replica::internals::Rule;
use outrigger_replica::internals::voters::{Acceptor, VoterList};

use super::conditions::{JoinRefusal, Waiting, WaitingFor};
use super::description::Survey;
use super::event::{Action, MemberChange, Request, RequestId, Response};
use super::failure::Failure;
use super::formation::{Findings, FormationStep, Membership, is_recorded, next_step};
use super::seeds::foreign_directory;
use super::tasks::{Answers, PollPause, Task};
use super::{NodeCore, Phase};

/// How far a round has come.
#[derive(Default, Debug)]
pub(super) enum Round {
    /// The other nodes are asked to describe themselves.
    #[default]
    Surveying,
    /// The nodes of this survey are asked whom they reach at this node's address.
    CheckingAddress(Survey),
    /// The vote adopts newer values, before the node asks these voters.
    CatchingUp { others: Survey, voters: VoterList, membership: Membership },
    /// The primary is asked to record this node.
    Rejoining,
    /// The primary is asked to look at this node, from which it learns that it was rolled back.
    Contradicting(String),
}

impl NodeCore {
    pub(super) fn continue_formation(&mut self, answers: Option<Answers>) {
        let round = self.take_round();
        let Some(answers) = answers else { return self.survey(Task::Phase) };

        match round {
            Round::Surveying => self.check_own_address(answers.into_survey()),
            Round::CheckingAddress(others) => self.decide_formation(others, answers),
            round => self.finish_round(round, answers.into_response()),
        }
    }

    pub(super) fn on_vote_caught_up(&mut self) {
        match self.take_round() {
            Round::CatchingUp { others, voters, membership } => {
                self.begin_with(&others, voters, membership);
            }
            round => self.set_round(round),
        }
    }

    /// Takes the response to the request that this node has made of itself as the primary.
    pub(super) fn on_own_response(&mut self, response: Response) {
        let round = self.take_round();
        self.finish_round(round, Some(response));
    }

    /// Changes the phase if the recorded value has gained or lost this node.
    pub(super) fn watch_membership(&mut self) {
        let Some(value) = &self.recorded else { return };
        let Some(vote) = &self.vote else { return };
        let Some(open) = &mut self.open_replica else { return };

        let instance = self.options.instance;
        let is_named =
            value.voters.addresses(vote.id()).is_some() || value.config.replica(instance).is_some();
        let was_named = std::mem::replace(&mut open.is_named, is_named);
        let is_complete = is_recorded(value, &self.options.address, instance, vote.id());

        match self.phase {
            // A value may lack this node because it is old, so only a change proves a removal.
            Phase::Member if was_named && !is_named => self.begin_rounds(Phase::Removed),
            // A primary may have failed after it recorded only the vote or only the replica.
            Phase::Member if !is_complete && !self.tasks.is_waiting(Task::Phase) => {
                self.begin_rounds(Phase::Joining);
            }
            // The round that is under way goes on.
            Phase::Joining if was_named && !is_named => self.phase = Phase::Removed,
            Phase::Removed if is_named => self.phase = Phase::Joining,
            _ => {}
        }
    }

    pub(super) fn begin_rounds(&mut self, phase: Phase) {
        self.enter(phase);
        self.set_round(Round::Surveying);
        self.survey(Task::Phase);
    }

    fn check_own_address(&mut self, others: Survey) {
        let group = self.group();
        for node in others.values() {
            self.moves.note(group, node);
        }

        let members = others.iter().filter(|(_, node)| node.group() == group);
        let targets = members.filter_map(|(address, node)| node.target(address));

        let request = Request::DescribeAt { address: self.options.address.clone() };
        self.ask(Task::Phase, targets, &request, self.timeouts.describe * 2);
        self.set_round(Round::CheckingAddress(others));
    }

    fn decide_formation(&mut self, others: Survey, at_own_address: Answers) {
        // An embedder who has named the group has vouched for the directory.
        let me = self.describe();
        if self.options.join.is_some_and(|join| join.group.is_none())
            && self.options.rules.enforces(Rule::S14Group)
            && let Some(reason) = foreign_directory(&me, &others)
        {
            return self.wait(WaitingFor::Join(JoinRefusal::WrongGroup), reason);
        }

        // Only the node that has tried to reach this one knows why that has failed.
        let refusal = at_own_address.refusal();
        let report = refusal.map(|(peer, cause)| format!("; {peer} reports that {cause}"));

        let step = next_step(&Findings {
            incompatible_peers: &self.incompatible_peers(),
            me: &me,
            others: &others,
            at_own_address: &Vec::from_iter(at_own_address.into_survey().into_values()),
            previous_address: self.options.previous_address.as_deref(),
        });

        match step {
            FormationStep::Wait(reason) => {
                self.wait(WaitingFor::Peers, reason + &report.unwrap_or_default());
            }
            FormationStep::Refuse => self.fail(Failure::Copied),
            FormationStep::Contradict(reason) => self.rejoin(&others, Round::Contradicting(reason)),
            FormationStep::Begin { voters, membership } => {
                let newer = self.newer_votes(&others);
                if newer.is_empty() {
                    self.begin_with(&others, voters, membership);
                } else {
                    self.actions.push(Action::CatchUpVote(newer));
                    self.set_round(Round::CatchingUp { others, voters, membership });
                }
            }
        }
    }

    /// Begins to ask the voters. Each round repeats this, because more nodes may answer by now.
    fn begin_with(&mut self, others: &Survey, voters: VoterList, membership: Membership) {
        self.begin_voting(voters, membership);

        // Nodes that have missed a removal may still list this one.
        if membership == Membership::Missing || matches!(self.phase, Phase::Removed) {
            self.rejoin(others, Round::Rejoining);
        } else if membership == Membership::Presumed {
            self.wait(WaitingFor::Peers, "no majority of the group answers".to_owned());
        } else {
            self.enter(Phase::Member);
            self.waiting = None;
            self.expect_changes();
            // The recorded value is not known yet, and an older one must not start another round.
            self.sleep(Task::Phase, PollPause::LONGEST);
        }
    }

    /// Asks the primary to record this node, which is new, replaces a member, or has moved.
    fn rejoin(&mut self, others: &Survey, round: Round) {
        let request = Request::Change(match round {
            Round::Rejoining => self.admission_request(),
            _ => MemberChange::Rejoin { address: self.options.address.clone() },
        });
        self.set_round(round);

        // A primary that has moved records its new address itself.
        if self.is_primary() {
            self.on_request(RequestId::OWN, request);
        } else {
            let primary = self.primary_in(others);
            self.ask(Task::Phase, primary, &request, self.options.write_timeout);
        }
    }

    fn finish_round(&mut self, round: Round, response: Option<Response>) {
        let on = match self.phase {
            Phase::Removed => WaitingFor::Readmission,
            _ => WaitingFor::Admission,
        };

        match (round, response) {
            (Round::Contradicting(reason), _) => self.wait(WaitingFor::Peers, reason),
            (Round::Rejoining, Some(Response::Refused(reason))) => {
                self.wait(on, format!("the primary does not record this node: {reason}"));
            }
            (Round::Rejoining, Some(Response::JoinDenied(denial))) => {
                let Waiting { on, reason } = denial.waiting();
                self.wait(on, reason);
            }
            (Round::Rejoining, _) => {
                self.wait(on, "this node waits for a primary to record it as a member".to_owned());
            }
            // The replica has closed since the request was made.
            _ => {}
        }
    }

    fn take_round(&mut self) -> Round {
        self.open_replica.as_mut().map(|open| std::mem::take(&mut open.round)).unwrap_or_default()
    }

    fn set_round(&mut self, round: Round) {
        if let Some(open) = &mut self.open_replica {
            open.round = round;
        }
    }

    /// Returns the votes of the group that have accepted newer values. This vote adopts those as if
    /// their requests had arrived late, because after a rollback it could otherwise decide with its
    /// old list of voters.
    fn newer_votes(&self, others: &Survey) -> Vec<Acceptor> {
        let Some(own) = &self.vote else { return Vec::new() };
        let newer = others.values().filter_map(|node| {
            let vote = Acceptor::join(node.group()?, node.voter()?, node.accepted()?).ok()?;
            let is_newer = vote.accepted().config.version > own.accepted().config.version;
            (vote.cluster() == own.cluster() && is_newer).then_some(vote)
        });
        newer.collect()
    }
}

//! The scheduler of a node. A task waits either for a point in time or for answers from other
//! nodes.
//!
//! A task waits for one thing at a time, so a new wait replaces the previous one, and late answers
//! to the previous one are dropped. That keeps stale answers out of the task's decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_net::internals::rpc::RpcTarget;
use outrigger_replica::internals::voters::RegisterValue;
use outrigger_wal::Micros;

use super::NodeCore;
use super::description::{Description, Survey, anybody_at};
use super::event::{Action, Question, Request, RequestId, Response};

/// Pause before a request or a proposal is repeated.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Task {
    /// Whatever leads out of the current phase.
    Phase,
    /// A question to a node that may be of another generation. Nothing waits for the answer.
    SilentVoter,
    /// A question to a node that may be of another group. Nothing waits for this answer either.
    Introducer,
    /// The request to record this node's version of the commands.
    Announcement,
    /// The request of a replica that has added itself, for a vote and a place in the recorded set.
    Application,
    ForcedRecovery,
    /// The request for a new primary's client address.
    ClientAddress,
    /// The collection of the other replicas' state hashes.
    Comparison,
    /// The survey from which the schema's next step follows.
    Schema,
    /// The survey that shows whether a command is skipped.
    FailedCommand,
    /// A switchover away from this node.
    OutgoingSwitchover,
    Request(RequestId),
}

/// Matches another node's answer with its question.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuestionId(u64);

#[derive(Default, Debug)]
pub(super) struct Tasks {
    waits: BTreeMap<Task, Wait>,
    last_question: u64,
}

#[derive(Debug)]
enum Wait {
    Until(Micros),
    Answers(Inquiry),
}

#[derive(Default, Debug)]
struct Inquiry {
    /// The questions without an answer, and the addresses to which they went.
    open: Vec<(QuestionId, String)>,
    answers: Answers,
    /// The addresses that were asked, if the nodes that the answers name are to be asked next.
    widen_beyond: Option<BTreeSet<String>>,
}

/// The responses to an inquiry, by the address that was asked.
#[derive(Default, Debug)]
pub(super) struct Answers(BTreeMap<String, Response>);

impl Wait {
    /// Returns when the task can go on; `None` while answers are outstanding.
    fn due_at(&self) -> Option<Micros> {
        match self {
            Self::Until(time) => Some(*time),
            Self::Answers(inquiry) => inquiry.open.is_empty().then_some(Micros(0)),
        }
    }
}

impl Answers {
    pub(super) fn into_survey(self) -> Survey {
        let mut survey = Survey::new();
        for (address, response) in self.0 {
            if let Response::Description(node) = response {
                survey.insert(address, *node);
            }
        }
        survey
    }

    /// Returns a node that has refused, and its reason.
    pub(super) fn refusal(&self) -> Option<(&str, &str)> {
        self.0.iter().find_map(|(address, response)| match response {
            Response::Refused(reason) => Some((address.as_str(), reason.as_str())),
            _ => None,
        })
    }

    /// Returns the response to an inquiry of one question.
    pub(super) fn into_response(self) -> Option<Response> {
        self.0.into_values().next()
    }

    pub(super) fn into_description(self) -> Option<Description> {
        self.into_survey().into_values().next()
    }
}

impl Tasks {
    pub(super) fn sleep_until(&mut self, task: Task, time: Micros) {
        self.waits.insert(task, Wait::Until(time));
    }

    /// Ends the pause of a task. One that waits for answers goes on waiting.
    pub(super) fn wake(&mut self, task: Task) {
        if let Some(Wait::Until(time)) = self.waits.get_mut(&task) {
            *time = Micros(0);
        }
    }

    pub(super) fn cancel(&mut self, task: Task) {
        self.waits.remove(&task);
    }

    /// Stores an answer, or drops it if no task waits for it any more.
    pub(super) fn record(&mut self, question: QuestionId, response: Option<Response>) {
        for wait in self.waits.values_mut() {
            if let Wait::Answers(inquiry) = wait
                && let Some(index) = inquiry.open.iter().position(|(id, _)| *id == question)
            {
                let (_, address) = inquiry.open.swap_remove(index);
                inquiry.answers.0.extend(response.map(|response| (address, response)));
                return;
            }
        }
    }

    pub(super) fn is_waiting(&self, task: Task) -> bool {
        self.waits.contains_key(&task)
    }

    pub(super) fn deadline(&self) -> Option<Micros> {
        self.waits.values().filter_map(Wait::due_at).min()
    }

    fn pop_due(&mut self, now: Micros) -> Option<(Task, Wait)> {
        let (&task, _) =
            self.waits.iter().find(|(_, wait)| wait.due_at().is_some_and(|time| time <= now))?;
        self.waits.remove_entry(&task)
    }
}

impl NodeCore {
    /// Returns a task that can go on, with its answers if it has asked.
    pub(super) fn pop_due_task(&mut self) -> Option<(Task, Option<Answers>)> {
        loop {
            match self.tasks.pop_due(self.now)? {
                (task, Wait::Until(_)) => return Some((task, None)),
                (task, Wait::Answers(Inquiry { answers, widen_beyond: None, .. })) => {
                    return Some((task, Some(answers)));
                }
                (task, Wait::Answers(Inquiry { answers, widen_beyond: Some(asked), .. })) => {
                    self.widen_survey(task, answers, &asked);
                }
            }
        }
    }

    pub(super) fn sleep(&mut self, task: Task, pause: Duration) {
        self.tasks.sleep_until(task, self.now.plus(pause));
    }

    /// Sends a request to these nodes. The task goes on when all have answered or timed out.
    pub(super) fn ask(
        &mut self,
        task: Task,
        nodes: impl IntoIterator<Item = RpcTarget>,
        request: &Request,
        limit: Duration,
    ) {
        let open = self.send_questions(nodes, request, limit);
        self.tasks.waits.insert(task, Wait::Answers(Inquiry { open, ..Inquiry::default() }));
    }

    /// Asks whichever nodes are at these addresses to describe themselves.
    pub(super) fn describe_all(&mut self, task: Task, addresses: impl IntoIterator<Item = String>) {
        let nodes = addresses.into_iter().map(|address| anybody_at(&address));
        self.ask(task, nodes, &Request::Describe, self.timeouts.describe);
    }

    /// Asks the peers and the members to describe themselves, and then the nodes that they name.
    pub(super) fn survey(&mut self, task: Task) {
        self.survey_with(task, BTreeSet::new());
    }

    /// As [`Self::survey`], and asks at these addresses too.
    pub(super) fn survey_with(&mut self, task: Task, mut asked: BTreeSet<String>) {
        asked.extend(self.newest_value().into_iter().flat_map(RegisterValue::members));
        asked.extend(self.options.terms.peers.iter().cloned());
        let voters = self.newest_value().into_iter().flat_map(|value| value.voters.iter());
        asked.extend(voters.filter_map(|(voter, at)| self.moves.destination(voter, at)));
        asked.remove(&self.options.address);

        let nodes = asked.iter().map(|address| anybody_at(address));
        let open = self.send_questions(nodes, &Request::Describe, self.timeouts.describe);
        let inquiry = Inquiry { open, answers: Answers::default(), widen_beyond: Some(asked) };
        self.tasks.waits.insert(task, Wait::Answers(inquiry));
    }

    /// Asks the nodes that the answers mention and that were not asked yet, because this node's
    /// peers and members may be out of date. A survey is widened only once.
    fn widen_survey(&mut self, task: Task, answers: Answers, asked: &BTreeSet<String>) {
        let group = self.group();
        let mut named = BTreeSet::new();
        for response in answers.0.values() {
            if let Response::Description(node) = response
                && group
                    .is_none_or(|own| node.group().is_some_and(|other| other.is_same_cluster(own)))
            {
                named.extend(node.known_addresses());
            }
        }
        named.remove(&self.options.address);

        let nodes = named.difference(asked).map(|address| anybody_at(address));
        let open = self.send_questions(nodes, &Request::Describe, self.timeouts.describe);
        self.tasks.waits.insert(task, Wait::Answers(Inquiry { open, answers, widen_beyond: None }));
    }

    fn send_questions(
        &mut self,
        nodes: impl IntoIterator<Item = RpcTarget>,
        request: &Request,
        limit: Duration,
    ) -> Vec<(QuestionId, String)> {
        let mut open = Vec::new();
        for to in nodes {
            self.tasks.last_question += 1;
            let id = QuestionId(self.tasks.last_question);
            open.push((id, to.addresses.first().cloned().unwrap_or_default()));
            self.actions.push(Action::Ask(Question { id, to, request: request.clone(), limit }));
        }
        open
    }
}

/// The pause of a node that waits for others. It is short at first, and grows while nothing
/// happens, because the wait can last for days.
#[derive(Default, Debug)]
pub(super) struct PollPause(Duration);

impl PollPause {
    const SHORTEST: Duration = Duration::from_millis(20);
    pub(super) const LONGEST: Duration = Duration::from_millis(250);

    pub(super) fn next(&mut self) -> Duration {
        self.0 = (self.0 * 5 / 4).clamp(Self::SHORTEST, Self::LONGEST);
        self.0
    }
}

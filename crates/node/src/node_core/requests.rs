//! The requests that a node works on, from its embedder, from administrators and from other nodes.
//!
//! Every request gets exactly one response, unless its caller abandons it first.

use outrigger_wal::Micros;

use super::copies::CopyRequest;
use super::event::{Action, FileJob, ReplicaOrder, Request, RequestId, Response};
use super::member_change::Change;
use super::switchover::{IncomingSwitchover, Urgency};
use super::tasks::{Answers, RETRY_INTERVAL, Task};
use super::{NodeCore, Phase};
use crate::state_machine::CommandId;

/// A request that has no response yet.
#[derive(Debug)]
pub(super) enum Pending {
    DescribeAt { address: String },
    Init { deadline: Micros },
    Change(Change),
    TakeOver(IncomingSwitchover),
    Copy(CopyRequest),
    TryClone,
    ForcePrimary,
    Promise(CommandId),
    Leave,
    Close,
}

impl Pending {
    const fn needs_replica(&self) -> bool {
        matches!(self, Self::Change(_) | Self::TakeOver(_) | Self::Copy(_) | Self::TryClone)
    }
}

impl NodeCore {
    pub(super) fn on_request(&mut self, id: RequestId, request: Request) {
        match request {
            Request::Describe => {
                let response = Response::Description(Box::new(self.describe()));
                self.actions.push(Action::Respond { id, response });
            }
            Request::Introduce { address } => {
                self.look_at_introducer(&address);
                self.note_introduction(address);
                self.on_request(id, Request::Describe);
            }
            Request::Fence(fence) => {
                let response = match self.fence(fence) {
                    Ok(()) => Response::Description(Box::new(self.describe())),
                    Err(refusal) => Response::Refused(refusal.to_string()),
                };
                self.actions.push(Action::Respond { id, response });
            }
            Request::DescribeAt { address } => {
                self.describe_all(Task::Request(id), [address.clone()]);
                self.requests.insert(id, Pending::DescribeAt { address });
            }
            Request::Init => self.begin_init(id),
            Request::Change(change) => self.begin_change(id, change),
            Request::TakeOver => {
                self.refuse_confirmations();
                self.begin_incoming_switchover(id);
            }
            Request::ForcePrimary(request) => self.begin_forced_recovery(id, request),
            Request::Skip(command) => self.begin_promise(id, *command),
            Request::Copy(purpose) => self.begin_copy(id, purpose),
            Request::TryClone => {
                self.requests.insert(id, Pending::TryClone);
                self.actions.push(Action::Replica(ReplicaOrder::TryClone { id }));
            }
            Request::Leave => {
                self.abandon_copies();
                self.requests.insert(id, Pending::Leave);
                self.begin_outgoing_switchover(Urgency::MustLeave);
            }
            Request::Close => {
                self.requests.insert(id, Pending::Close);
                self.end_forced_recovery(Response::InDoubt("this node was shut down".to_owned()));
                self.detach_replica();
                self.enter(Phase::Closed);
                self.actions.push(Action::Files(FileJob::Shut(id)));
            }
        }

        if self.open_replica.is_none() {
            self.end_replica_requests();
        }
    }

    pub(super) fn continue_request(&mut self, id: RequestId, answers: Option<Answers>) {
        match self.requests.get(&id) {
            Some(Pending::DescribeAt { address }) => {
                let response = match answers.and_then(Answers::into_description) {
                    Some(node) => {
                        // A node that has moved asks this until the group has recorded its address.
                        self.moves.note(self.group(), &node);
                        Response::Description(Box::new(node))
                    }
                    None => Response::Refused(format!("{address} does not answer")),
                };
                self.respond(id, response);
            }
            Some(Pending::Init { .. }) => self.poll_init(id),
            Some(Pending::Change(_)) => self.continue_change(id, answers),
            Some(Pending::TakeOver(_)) => self.continue_incoming_switchover(id),
            Some(Pending::Copy(_)) => self.continue_copy(id, answers),
            Some(
                Pending::TryClone
                | Pending::ForcePrimary
                | Pending::Promise(_)
                | Pending::Leave
                | Pending::Close,
            )
            | None => {}
        }
    }

    /// Continues the requests that wait for the node to reach a state.
    pub(super) fn poll_requests(&mut self) {
        for id in self.request_ids(|request| matches!(request, Pending::Init { .. })) {
            self.poll_init(id);
        }
        for id in self.request_ids(|request| matches!(request, Pending::TakeOver(_))) {
            self.poll_incoming_switchover(id);
        }
        for id in self.request_ids(|request| matches!(request, Pending::Promise(_))) {
            self.poll_promise(id);
        }
    }

    /// Answers a request, unless it was answered or abandoned before.
    pub(super) fn respond(&mut self, id: RequestId, response: Response) {
        if !self.requests.contains_key(&id) {
            return;
        }

        self.forget_request(id);
        if id == RequestId::OWN {
            self.on_own_response(response);
        } else {
            self.actions.push(Action::Respond { id, response });
        }
    }

    pub(super) fn forget_request(&mut self, id: RequestId) {
        self.requests.remove(&id);
        self.tasks.cancel(Task::Request(id));
    }

    /// Ends the requests that need an open replica.
    pub(super) fn end_replica_requests(&mut self) {
        for id in self.request_ids(Pending::needs_replica) {
            let reason = "it has no open replica".to_owned();
            let response = match self.requests.get(&id) {
                Some(Pending::Change(change)) => change.interrupted(reason),
                Some(Pending::TakeOver(incoming_switchover))
                    if incoming_switchover.is_requested() =>
                {
                    Response::InDoubt(reason)
                }
                _ => Response::Unavailable(reason),
            };
            self.respond(id, response);
        }
    }

    pub(super) fn request_ids(&self, is_wanted: impl Fn(&Pending) -> bool) -> Vec<RequestId> {
        let wanted = self.requests.iter().filter(|(_, request)| is_wanted(request));
        wanted.map(|(id, _)| *id).collect()
    }

    /// Returns when a request that begins now, or has just made progress, times out.
    pub(super) fn request_deadline(&self) -> Micros {
        self.now.plus(self.options.write_timeout)
    }

    fn begin_init(&mut self, id: RequestId) {
        let deadline = self.request_deadline();
        self.requests.insert(id, Pending::Init { deadline });

        // What prevented a bootstrap before the request may have been removed since.
        if let Phase::Bootstrap(entry) = &mut self.phase {
            entry.obstacle = None;
            self.tasks.wake(Task::Phase);
        }
    }

    /// Answers `init` if the bootstrap has succeeded, cannot succeed, or has timed out.
    fn poll_init(&mut self, id: RequestId) {
        // An administrator may repeat the request, so it succeeds if the group has started before.
        let has_started = self.vote.as_ref().is_some_and(|vote| vote.promised().number > 0);
        if has_started || matches!(self.phase, Phase::Member) {
            return self.respond(id, Response::Done);
        }

        let obstacle = match &self.phase {
            Phase::Bootstrap(entry) => entry.obstacle.clone(),
            Phase::Failed(failure) => Some(failure.to_string()),
            Phase::Closed => Some("this node was shut down".to_owned()),
            _ => None,
        };
        if let Some(reason) = obstacle {
            let reason = format!("no group was bootstrapped: {reason}");
            return self.respond(id, Response::Refused(reason));
        }

        // A restore may take hours, which must not count against the request.
        let awaits_restore = self.awaits_restore();
        let Some(Pending::Init { deadline }) = self.requests.get_mut(&id) else { return };
        if awaits_restore {
            *deadline = self.now.plus(self.options.write_timeout);
        }
        if self.now < *deadline {
            // The deadline moves with each poll, so the end of a restore finds time left.
            let next_poll = self.now.plus(RETRY_INTERVAL).min(*deadline);
            return self.tasks.sleep_until(Task::Request(id), next_poll);
        }

        let reason =
            self.waiting.as_ref().map_or("the nodes are still starting", |waiting| &waiting.reason);
        let reason =
            self.with_handshake_errors(format!("the bootstrap has not finished: {reason}"));
        self.respond(id, Response::InDoubt(reason));
    }
}

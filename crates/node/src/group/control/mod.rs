//! The control task of a node. It steps the [`NodeCore`], and carries out its actions.
//!
//! It decides nothing and never waits for a disk or a peer. Whatever takes time runs in another
//! task, which reports back through the same queue.

pub(super) mod inbox;
pub(super) mod vote;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::voters::{self, VoterId, VoterRequest};
use outrigger_wal::Micros;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use self::inbox::Message;
use super::local_node::LocalNode;
use super::rpc::protocol::{NodeRequest, NodeResponse, ask_within};
use super::storage::directory;
use crate::error::{Error, ErrorKind};
use crate::node_core::{
    Action, Failure, FileJob, Input, NodeCore, NodeStatus, Question, Readiness, RequestId,
    Response, Timeouts,
};
use crate::voter_client::{VoterConnection, log_voters_event};

/// The longest sleep of a core that has no deadline.
const LONGEST_SLEEP: Duration = Duration::from_secs(3_600);

pub(super) struct Control {
    core: NodeCore,
    local: Arc<LocalNode>,
    started: Instant,
    /// The actions that have not been carried out yet.
    actions: Vec<Action>,
    jobs: UnboundedSender<FileJob>,
    callers: BTreeMap<RequestId, oneshot::Sender<Response>>,
    voters: BTreeMap<VoterId, Arc<VoterConnection>>,
}

impl Control {
    /// `core` has to be created at time zero.
    pub(super) fn new(
        core: NodeCore,
        local: Arc<LocalNode>,
        jobs: UnboundedSender<FileJob>,
    ) -> Self {
        Self {
            core,
            local,
            started: Instant::now(),
            actions: Vec::new(),
            jobs,
            callers: BTreeMap::new(),
            voters: BTreeMap::new(),
        }
    }

    /// Steps the core, and publishes what it shows. The actions wait for [`Control::run`].
    pub(super) fn step(&mut self, input: Input) {
        let now = Micros(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX));
        let (replica, failure) = self.local.member().map(|member| member.observe()).unzip();

        if let Some((cause, text)) = failure.flatten() {
            let failed = Input::ReplicaFailed { cause, text };
            self.core.step(now, replica.clone(), failed, &mut self.actions);
        }
        self.core.step(now, replica, input, &mut self.actions);

        self.publish();
    }

    pub(super) async fn run(mut self, mut inbox: UnboundedReceiver<Message>) {
        loop {
            for action in std::mem::take(&mut self.actions) {
                self.perform(action);
            }

            let due = match self.core.deadline() {
                Some(deadline) => self.started + deadline.since(Micros(0)),
                None => Instant::now() + LONGEST_SLEEP,
            };
            let message = tokio::select! {
                biased;
                Some(message) = inbox.recv() => message,
                () = sleep_until(due) => Message::Input(Input::Tick),
            };

            match message {
                Message::Input(input) => {
                    if let Input::Abandoned(id) = &input {
                        self.callers.remove(id);
                    }
                    self.step(input);
                }
                Message::Request { id, request, caller } => {
                    self.callers.insert(id, caller);
                    self.step(Input::Request { id, request });
                }
            }
        }
    }

    fn publish(&self) {
        // ORDER: whoever is woken by a new primary in the status must find it in the outlook.
        let outlook = self.core.outlook();
        let is_new_outlook = *self.local.outlook.read() != outlook;
        if is_new_outlook {
            *self.local.outlook.write() = outlook;
        }

        let status = self.core.status();
        self.local.status.send_if_modified(|shown| {
            // These change with every write, so they wake nobody.
            shown.commit = status.commit;
            shown.applied = status.applied;

            let is_new = shown != status;
            if is_new {
                log_changes(shown, status);
                shown.clone_from(status);
            }
            is_new
        });
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Ask(question) => self.ask(question),
            Action::Respond { id, response } => {
                if let Some(caller) = self.callers.remove(&id) {
                    // The caller may have left a moment ago.
                    caller.send(response).ok();
                }
            }
            Action::AskVoter { addresses, request } => self.ask_voter(addresses, request),
            Action::AskOwnVoter(request) => self.ask_own_voter(request),
            Action::DisconnectVoters => self.voters.clear(),
            Action::CatchUpVote(others) => {
                let local = Arc::clone(&self.local);
                tokio::task::spawn_blocking(move || {
                    local.vote.catch_up(&others);
                    local.inbox.send(Input::VoteCaughtUp);
                });
            }
            Action::LogVoters(event) => log_voters_event(&event),
            Action::Replica(order) => {
                if let Some(member) = self.local.member() {
                    member.obey(order);
                }
            }
            Action::CancelFetch => {
                self.local.is_fetch_cancelled.send_replace(true);
            }
            Action::Files(job) => {
                if matches!(job, FileJob::FetchState { .. }) {
                    self.local.is_fetch_cancelled.send_replace(false);
                }
                // The jobs end only with the node.
                self.jobs.send(job).ok();
            }
        }
    }

    fn ask(&self, Question { id, to, request, limit }: Question) {
        let tls = self.local.tls().cloned();
        let inbox = self.local.inbox.clone();
        tokio::spawn(async move {
            let answer = match NodeRequest::of_core(request) {
                Some(request) => ask_within(tls.as_ref(), &to, &request, limit).await.ok(),
                None => None,
            };
            let response = answer.and_then(NodeResponse::into_core);
            inbox.send(Input::Answered { question: id, response });
        });
    }

    fn ask_voter(&mut self, addresses: Vec<String>, request: VoterRequest) {
        let local = &self.local;
        let connection = match self.voters.get(&request.voter) {
            Some(connection) if connection.addresses() == addresses => Arc::clone(connection),
            // A voter that has moved gets another connection.
            _ => {
                let identity = directory::identity(&local.config, request.cluster, local.instance);
                let connection = VoterConnection::new(identity, local.tls().cloned(), addresses);
                let connection = Arc::new(connection);
                self.voters.insert(request.voter, Arc::clone(&connection));
                connection
            }
        };

        let inbox = local.inbox.clone();
        let connect_limit = Timeouts::new(local.config.takeover).voter_connection;
        tokio::spawn(async move {
            let reply = connection.ask(&request, connect_limit).await;
            inbox.send(voter_input(request.voter, reply));
        });
    }

    fn ask_own_voter(&self, request: VoterRequest) {
        if let Some(reply) = self.local.vote.try_handle(&request, |_| true) {
            return self.local.inbox.send(voter_input(request.voter, Some(reply)));
        }

        let local = Arc::clone(&self.local);
        tokio::task::spawn_blocking(move || {
            let reply = local.vote.handle(&request).map(|vote| vote.reply);
            local.inbox.send(voter_input(request.voter, reply));
        });
    }
}

impl Drop for Control {
    /// A node without its control task must not go on looking healthy.
    fn drop(&mut self) {
        if std::thread::panicking() {
            let error = Error::new(ErrorKind::Closed, "the control task of the node has panicked");
            self.local.status.send_modify(|status| {
                status.readiness = Readiness::Stopped;
                status.failed = Some(Failure::System(error));
            });
        }
    }
}

fn voter_input(voter: VoterId, reply: Option<voters::VoterReply>) -> Input {
    Input::Voters(reply.map_or(voters::Input::Unreachable(voter), voters::Input::Reply))
}

fn log_changes(before: &NodeStatus, after: &NodeStatus) {
    if let Some(reason) = after.waiting.as_ref().filter(|_| after.waiting != before.waiting) {
        tracing::info!(%reason, "this node is waiting");
    }
    if let Some(reason) = after.stale.filter(|_| after.stale != before.stale) {
        tracing::warn!(%reason, "the state of this node is not up to date");
    }
    if let Some(reason) =
        after.state_mismatch.filter(|_| after.state_mismatch != before.state_mismatch)
    {
        tracing::error!(%reason, "this replica has a state mismatch");
    }

    if let (None, Some(lead)) = (before.time_ahead, after.time_ahead) {
        tracing::warn!(
            ?lead,
            "the time of the commands is ahead of this node's clock; either the clock of a primary \
             has jumped ahead, or this one is behind"
        );
    }
    if let (None, Some(reason)) = (&before.failed, &after.failed) {
        let can_restart_help = reason.can_restart_help();
        tracing::error!(%reason, can_restart_help, "this node has failed");
    }
}

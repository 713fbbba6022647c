//! The control task of a node, which steps the [`NodeCore`] and carries out its actions.
//!
//! The task makes no decisions, and never waits for a disk or a peer. Slow work runs in other
//! tasks, which report their results through the [`inbox`].

pub(super) mod inbox;
pub(super) mod vote;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use outrigger_net::internals::rpc::RpcError;
use outrigger_replica::internals::voters::{self, VoterId, VoterRequest};
use outrigger_wal::Micros;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use self::inbox::{Inbox, Message};
use super::local_node::LocalNode;
use super::rpc::protocol::{NodeRequest, NodeResponse, ask_within};
use super::storage::directory;
use crate::error::{Error, ErrorKind};
use crate::node_core::{
    Action, Condition, Failure, FileJob, Input, NodeCore, NodeRole, NodeStatus, Question,
    Readiness, RequestId, Response, Timeouts, WaitingFor,
};
use crate::voter_client::{VoterConnection, log_voters_event};

/// The gauges of an unchanged status are set again this often, because a recorder may drop idle ones.
const METRICS_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Control {
    core: NodeCore,
    local: Arc<LocalNode>,
    started: Instant,
    metrics_due: Instant,
    /// The actions that have not been carried out yet.
    actions: Vec<Action>,
    jobs: UnboundedSender<FileJob>,
    callers: BTreeMap<RequestId, oneshot::Sender<Response>>,
    voters: BTreeMap<VoterId, Arc<VoterConnection>>,
}

impl Control {
    /// `core` must have been created at time zero, because its clock starts here.
    pub(super) fn new(
        core: NodeCore,
        local: Arc<LocalNode>,
        jobs: UnboundedSender<FileJob>,
    ) -> Self {
        Self {
            core,
            local,
            started: Instant::now(),
            metrics_due: Instant::now(),
            actions: Vec::new(),
            jobs,
            callers: BTreeMap::new(),
            voters: BTreeMap::new(),
        }
    }

    /// Steps the core and publishes its status. [`Control::run`] carries out the actions later.
    pub(super) fn step(&mut self, input: Input) {
        let now = Micros(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX));
        let (replica, failure) = self.local.member().map(|member| member.observe()).unzip();

        // The core learns of a failure first, so that it does not act on the input as if the
        // replica were healthy.
        if let Some((cause, text)) = failure.flatten() {
            let failed = Input::ReplicaFailed { cause, text };
            self.core.step(now, replica.clone(), failed, &mut self.actions);
        }
        self.core.step(now, replica, input, &mut self.actions);

        self.publish();
    }

    pub(super) const fn is_opening(&self) -> bool {
        self.core.is_opening()
    }

    pub(super) async fn run(mut self, mut inbox: UnboundedReceiver<Message>) {
        loop {
            for action in std::mem::take(&mut self.actions) {
                self.perform(action);
            }

            if Instant::now() >= self.metrics_due {
                super::metrics::publish(&self.local.config.address, self.core.status());
                self.metrics_due = Instant::now() + METRICS_INTERVAL;
            }

            let deadline = self.core.deadline().map(|at| self.started + at.since(Micros(0)));
            let due = deadline.map_or(self.metrics_due, |at| at.min(self.metrics_due));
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
        let routing_state = self.core.routing_state();
        let status = self.core.status();

        // ORDER: whoever sees a failure or a removal in the status must find reads refused.
        let allows_local_reads = routing_state.is_open
            && !routing_state.is_removed
            && status.role != NodeRole::Witness
            && status.failed.is_none();
        self.local.allows_local_reads.store(allows_local_reads, Ordering::Release);

        self.local.awaits_migration.store(routing_state.awaits_migration, Ordering::Release);

        // ORDER: a task that is woken by a new primary in the status must find that primary in the
        // routing state.
        let is_new_routing_state = *self.local.routing_state.read() != routing_state;
        if is_new_routing_state {
            *self.local.routing_state.write() = routing_state;
        }

        self.local.status.send_if_modified(|shown| {
            // These change with every write, so they are updated without waking subscribers.
            shown.commit = status.commit;
            shown.applied = status.applied;

            let is_new = shown != status;
            if is_new {
                log_changes(shown, status);
                super::metrics::publish(&self.local.config.address, status);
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
                    // The caller may just have stopped waiting.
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
                    member.execute_order(order);
                }
            }
            Action::CancelFetch => {
                self.local.is_fetch_cancelled.send_replace(true);
            }
            Action::Files(job) => {
                // The flag is reset here and not when the job starts, so that a queued fetch can be
                // cancelled too.
                if matches!(job, FileJob::FetchState { .. }) {
                    self.local.is_fetch_cancelled.send_replace(false);
                }

                if matches!(job, FileJob::CreateVote(_)) {
                    *self.local.origin.lock() = self.core.origin();
                }

                // Sending fails only if the node has been dropped.
                self.jobs.send(job).ok();
            }
        }
    }

    fn ask(&self, Question { id, to, request, limit }: Question) {
        let tls = self.local.tls().cloned();
        let inbox = self.local.inbox.clone();
        tokio::spawn(async move {
            let answer = match NodeRequest::of_core(request) {
                Some(request) => {
                    let answer = ask_within(tls.as_ref(), &to, &request, limit).await;
                    report_handshake(&inbox, &to.addresses, answer.as_ref().map(drop));
                    answer.ok()
                }
                None => None,
            };
            let response = answer.and_then(NodeResponse::into_core);
            inbox.send(Input::Answered { question: id, response });
        });
    }

    fn ask_voter(&mut self, addresses: Vec<String>, request: VoterRequest) {
        let connection = self.voter_connection(addresses, &request);
        let local = &self.local;
        let inbox = local.inbox.clone();
        let connect_limit = Timeouts::new(local.config.takeover).voter_connection;
        tokio::spawn(async move {
            let reply = connection.ask(&request, connect_limit).await;
            inbox.send(voter_input(request.voter, reply));
        });
    }

    /// Returns the connection to a voter. It is replaced if the voter has moved.
    fn voter_connection(
        &mut self,
        addresses: Vec<String>,
        request: &VoterRequest,
    ) -> Arc<VoterConnection> {
        if let Some(connection) = self.voters.get(&request.voter)
            && connection.addresses() == addresses
        {
            return Arc::clone(connection);
        }

        let local = &self.local;
        let identity = directory::identity(&local.config, request.cluster, local.instance);
        let inbox = local.inbox.clone();
        let connection = VoterConnection::new(identity, local.tls().cloned(), addresses)
            .with_on_connect(move |addresses, outcome| {
                report_handshake(&inbox, addresses, outcome)
            });
        let connection = Arc::new(connection);
        self.voters.insert(request.voter, Arc::clone(&connection));
        connection
    }

    /// Asks this node's own vote, on a blocking thread if the answer has to wait for the disk.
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
    /// A node without its control task must not keep reporting that it is healthy.
    fn drop(&mut self) {
        if std::thread::panicking() {
            let error = Error::new(ErrorKind::Closed, "the control task of the node has panicked");
            self.local.allows_local_reads.store(false, Ordering::Release);
            self.local.status.send_modify(|status| {
                status.readiness = Readiness::Stopped;
                status.failed = Some(Failure::System(error));
            });
        }
    }
}

/// Tells the core what an attempt to reach a peer has shown about their agreement on TLS
/// and on the protocol.
fn report_handshake(inbox: &Inbox, addresses: &[String], outcome: Result<(), &RpcError>) {
    use outrigger_net::Error::{NotAFrame, TlsHandshake};

    let Some(address) = addresses.first() else { return };
    let result = match outcome {
        Ok(()) => Ok(()),
        // A peer that demands TLS answers plaintext with something that is not a frame.
        Err(RpcError::Transport(cause))
            if matches!(**cause, TlsHandshake { .. } | NotAFrame { .. }) =>
        {
            let message = format!("the handshake with {address} failed: {cause}");
            Err(Error::new(ErrorKind::Refused, message))
        }
        Err(error) if error.is_incompatible() => {
            let message = format!("{address} runs an incompatible release ({error})");
            Err(Error::new(ErrorKind::NewerFormat, message))
        }
        Err(_) => return,
    };
    inbox.send(Input::Handshake { address: address.clone(), result });
}

fn voter_input(voter: VoterId, reply: Option<voters::VoterReply>) -> Input {
    Input::Voters(reply.map_or(voters::Input::Unreachable(voter), voters::Input::Reply))
}

fn log_changes(before: &NodeStatus, after: &NodeStatus) {
    if after.readiness.is_ready() && !before.readiness.is_ready() {
        tracing::info!(role = ?after.role, epoch = after.epoch, "this node is ready");
    }

    for (address, error) in &after.handshake_errors {
        if !before.handshake_errors.contains_key(address) {
            tracing::warn!("{error}");
        }
    }

    let known = before.conditions();
    for reason in after.conditions().iter().filter(|condition| !known.contains(condition)) {
        match reason {
            Condition::Failed(failure) => {
                let can_restart_help = failure.can_restart_help();
                tracing::error!(%reason, can_restart_help, "this node has failed");
            }
            Condition::StateMismatch(_) => {
                tracing::error!(%reason, "this replica has a state mismatch")
            }
            Condition::MigrationFailure(_) => {
                tracing::error!(%reason, "the schema cannot be migrated")
            }
            Condition::Waiting(waiting) if waiting.on == WaitingFor::Command => {
                tracing::error!(%reason, "this node is waiting");
            }
            Condition::Waiting(_) => tracing::info!(%reason, "this node is waiting"),
            Condition::PendingMigration(_) => tracing::info!(%reason, "a migration is pending"),
            Condition::Stale(_) => {
                tracing::warn!(%reason, "the state of this node is not up to date")
            }
            Condition::AddressConflict(_) => {
                tracing::warn!(%reason, "two groups claim the same address")
            }
            Condition::TimeAhead(_) if before.time_ahead.is_none() => {
                tracing::warn!(%reason, "the time of the commands is ahead of this node's clock");
            }
            // These are logged where they arise, or change too often.
            _ => {}
        }
    }
}

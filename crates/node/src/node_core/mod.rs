//! The decisions of a node, as one step function without I/O, clock or random source.
//!
//! [`NodeCore`] owns all the state of a node except its replica and its *vote*, which is its Paxos
//! acceptor for the group's configuration. Its only callers are the control task of a `Node` and
//! the simulator, so the simulator tests the production code.
//!
//! Writes and reads do not pass through the core. They go to the replica, or to the primary in the
//! node's [`RoutingState`].
//!
//! A node is always in one of these phases:
//!
//! ```text
//! Bootstrap -> Opening -> Joining <-> Member -> Removed -> Joining
//!               ^   |        |          |
//!               |   v        v          v
//!               `-- Rebuilding <--------'          any phase -> Failed, Closed
//!
//! any phase -> BetweenGenerations -> Opening
//! ```
//!
//! | topic | modules |
//! |---|---|
//! | getting a vote | `bootstrap` and `seeds` decide, `entry` acts |
//! | becoming a member | `formation` decides, `joining` acts; `moves` |
//! | adding itself | `application` asks, `self_join` decides on the primary; `replacement`, `silent_voters` |
//! | running | `open_replica`, `command_version`, `store_watch`, `state_mismatch`, `rebuilding`, `schema`, `failed_command` |
//! | snapshots and comparisons | `copies`, `comparison_timer` |
//! | requests | `requests`, `member_change`, `switchover` |
//! | a lost majority | `forced_recovery` on the driving node, `generations` on every node |
//! | reporting | `status`, `readiness`, `health`, `condition`, `conditions`, `failure`, `description` |
//! | trouble with other nodes | `address_conflict`, `handshake_errors`, `recent_errors` |
//! | plumbing | `event`, `tasks`, `timeouts` |

mod address_conflict;
mod application;
mod bootstrap;
#[cfg(test)]
mod bootstrap_model;
mod command_version;
mod comparison_timer;
mod condition;
mod conditions;
#[expect(missing_docs, reason = "internal")]
mod copies;
#[expect(missing_docs, reason = "internal")]
mod description;
mod entry;
#[expect(missing_docs, reason = "internal")]
mod event;
mod failed_command;
mod failure;
mod forced_recovery;
mod formation;
mod generations;
mod handshake_errors;
mod health;
#[cfg(test)]
#[cfg(debug_assertions)]
mod join_tests;
mod joining;
mod member_change;
mod moves;
mod open_replica;
mod readiness;
mod rebuilding;
mod recent_errors;
mod replacement;
mod requests;
mod schema;
mod seeds;
mod self_join;
mod silent_voters;
mod state_mismatch;
mod status;
mod store_watch;
mod switchover;
mod tasks;
#[cfg(test)]
mod tests;
mod timeouts;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterId};
use outrigger_replica::internals::{Rule, Rules};
use outrigger_wal::{ClusterId, InstanceId, Micros};

use self::entry::Entry;
use self::failed_command::Skips;
use self::forced_recovery::RecoveryAttempt;
use self::generations::GenerationChange;
use self::moves::Moves;
use self::open_replica::OpenReplica;
use self::rebuilding::{FailedFetch, Rebuild};
use self::recent_errors::RecentErrors;
use self::requests::Pending;
use self::switchover::OutgoingSwitchover;
use self::tasks::{Answers, PollPause, Task, Tasks};
use crate::error::Error;
use crate::state_machine::{CommandLayout, CopyProgress};

#[cfg(test)]
pub(crate) use self::bootstrap::{first_voter, tests::first};
pub(crate) use self::comparison_timer::PAUSE_FACTOR;
pub use self::condition::Condition;
pub use self::conditions::{
    ArchiveFault, JoinRefusal, NotCompared, PendingMigration, Staleness, StateMismatch, Waiting,
    WaitingFor,
};
pub use self::copies::{Activity, CopyPurpose, Participants};
pub(crate) use self::description::Description;
pub use self::description::{BootstrapTerms, StateHash};
pub(crate) use self::description::{SHARD, anybody_at, target};
pub use self::event::{
    Action, FileJob, Input, MemberChange, Question, RebuildNeed, ReplicaOrder, ReplicaView,
    Request, RequestId, Response,
};
pub use self::failed_command::SkipRecord;
pub use self::failure::Failure;
pub use self::forced_recovery::{ForceRequest, NewGeneration};
pub use self::generations::generation_state_at_start;
pub use self::open_replica::set_group_times;
pub use self::readiness::Readiness;
pub use self::seeds::JoinOptions;
pub(crate) use self::self_join::JoinDenial;
pub(crate) use self::status::RoutingState;
pub use self::status::{NodeRole, NodeStatus, Program};
pub use self::tasks::QuestionId;
pub(crate) use self::tasks::RETRY_INTERVAL;
pub(crate) use self::timeouts::{DEFAULT_TAKEOVER, Timeouts};

/// The settings and the identity with which a node starts.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "internal")]
pub struct NodeOptions {
    pub address: String,
    pub previous_address: Option<String>,
    pub client_address: Option<String>,
    pub instance: InstanceId,
    /// The group of the replica that the directory holds, if it holds one.
    pub replica_group: Option<ClusterId>,
    pub terms: BootstrapTerms,
    pub program: Program,
    /// What the directory holds about commands that have failed.
    pub skips: SkipRecord,
    pub layout: Option<Arc<CommandLayout>>,
    /// Whether a write is answered only when the mirror has applied it.
    pub waits_for_apply: bool,
    /// Whether the node asks for a bootstrap without a caller.
    pub init: bool,
    /// Set if the node adds itself to a group, and lets others do so. Its peers are then seeds.
    pub join: Option<JoinOptions>,
    pub takeover: Duration,
    pub write_timeout: Duration,
    pub disk_probe_timeout: Duration,
    pub compare_interval: Duration,
    pub random_values: RandomValues,
    pub rules: Rules,
}

/// The random numbers that a node needs. They are drawn again at each start.
#[derive(Clone, Copy, Debug)]
pub struct RandomValues {
    /// Tells apart processes that run with copies of one directory, and seeds their elections.
    pub process: u128,
    /// The id of the group that this node may bootstrap.
    pub group: ClusterId,
    /// The id of the vote with which it may join a group.
    pub voter: VoterId,
}

/// The state of one node.
#[derive(Debug)]
pub struct NodeCore {
    options: NodeOptions,
    timeouts: Timeouts,
    now: Micros,
    phase: Phase,
    /// The durable state of the vote; `None` until the node enters a group.
    vote: Option<Acceptor>,
    generation_state: GenerationState,
    /// The latest value that the voters have recorded, as far as this node knows.
    recorded: Option<RegisterValue>,
    moves: Moves,
    /// By the id of the other group.
    address_conflicts: RecentErrors<ClusterId>,
    /// By the address that this node has dialled.
    handshake_errors: RecentErrors<String>,
    /// Exists while the replica is open.
    open_replica: Option<OpenReplica>,
    /// What the replica showed at the beginning of this step.
    seen: Option<ReplicaView>,
    tasks: Tasks,
    /// The pause before the phase asks the other nodes again.
    pause: PollPause,
    waiting: Option<Waiting>,
    /// Why the current job on the files waits.
    paused_job: Option<Error>,
    /// No rebuild begins before this time, because the last one has failed in this epoch.
    next_rebuild: Micros,
    /// Why the last fetch has failed, until the node has the state.
    failed_fetch: Option<FailedFetch>,
    /// Whether the state was outvoted, and no majority has agreed with its replacement yet.
    was_outvoted: bool,
    /// How far the current fetch has come.
    fetch_progress: Option<CopyProgress>,
    skips: Skips,
    /// Why a migration has failed on this node since it was started.
    migration_failure: Option<String>,
    /// It can outlast the open replica, whose closing waits for it.
    migration_job: Option<schema::MigrationJob>,
    requests: BTreeMap<RequestId, Pending>,
    outgoing_switchover: Option<OutgoingSwitchover>,
    /// The last forced recovery that this node has driven.
    forced_recovery: Option<RecoveryAttempt>,
    status: NodeStatus,
    actions: Vec<Action>,
}

#[derive(Debug)]
enum Phase {
    /// The node has no vote. It waits for a bootstrap, or for a group that expects it.
    Bootstrap(Entry),
    /// The node has a vote, and its replica is being opened.
    Opening(Attempt),
    /// The replica is open, but no majority has confirmed that this node is a member.
    Joining,
    Member,
    /// The replica is closed, and is being replaced with the state of a primary.
    Rebuilding(Rebuild),
    /// The group no longer names this node. It can be added again.
    Removed,
    /// The node is fenced for a new generation, or was left out of one.
    BetweenGenerations(GenerationChange),
    /// The node has failed, but does not report it before its files show that. A program that
    /// exits on the news might otherwise vote again after its restart.
    Withdrawing(Failure),
    Failed(Failure),
    Closed,
}

impl Phase {
    /// Returns whether the node has failed or was shut down. It never works again then.
    const fn is_stopped(&self) -> bool {
        matches!(self, Self::Withdrawing(_) | Self::Failed(_) | Self::Closed)
    }
}

/// Which attempt to open the replica this is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Attempt {
    /// An error is most likely one of the configuration, and fails the node.
    First,
    /// The replica was open before, so the node keeps trying, and goes on voting meanwhile.
    Later,
}

impl NodeCore {
    /// Creates the core of a node that has found this vote in its directory. `generation_state` is
    /// what [`generation_state_at_start`] returns. Unless it is active, the vote must answer
    /// nobody.
    ///
    /// With a vote and an active generation state, the caller carries out [`FileJob::OpenReplica`]
    /// without being asked, so that it can return an error to whoever starts the node.
    #[must_use]
    pub fn new(
        options: NodeOptions,
        vote: Option<Acceptor>,
        generation_state: GenerationState,
        now: Micros,
    ) -> Self {
        let mut tasks = Tasks::default();
        let phase = if vote.is_some() {
            Phase::Opening(Attempt::First)
        } else {
            tasks.sleep_until(Task::Phase, now);
            Phase::Bootstrap(Entry::default())
        };

        let mut core = Self {
            timeouts: Timeouts::new(options.takeover),
            skips: Skips::new(options.skips.clone()),
            options,
            now,
            phase,
            vote,
            generation_state: generation_state.clone(),
            recorded: None,
            moves: Moves::default(),
            address_conflicts: RecentErrors::default(),
            handshake_errors: RecentErrors::default(),
            open_replica: None,
            seen: None,
            tasks,
            pause: PollPause::default(),
            waiting: None,
            paused_job: None,
            next_rebuild: now,
            failed_fetch: None,
            was_outvoted: false,
            fetch_progress: None,
            migration_failure: None,
            migration_job: None,
            requests: BTreeMap::new(),
            outgoing_switchover: None,
            forced_recovery: None,
            status: NodeStatus::default(),
            actions: Vec::new(),
        };

        if !generation_state.is_active() {
            core.stand_down(generation_state);
        }
        core
    }

    /// Handles one input, and appends the resulting actions to `out`.
    ///
    /// `replica` is what the open replica shows at this moment. It has to be fresh, because a stale
    /// position makes a complete replica look as if it had been rolled back.
    pub fn step(
        &mut self,
        now: Micros,
        replica: Option<ReplicaView>,
        input: Input,
        out: &mut Vec<Action>,
    ) {
        self.now = self.now.max(now);
        self.seen = replica;
        self.address_conflicts.expire(self.now);
        self.handshake_errors.expire(self.now);

        // A corrupt store takes no part in comparisons. Two copies of one could otherwise outvote
        // the only sound store.
        if let Some(replica) = self.seen.as_mut().filter(|replica| replica.is_store_corrupt()) {
            replica.state_hash = None;
        }

        self.report_primary_silence();

        self.handle(input);
        self.watch_replica();
        self.poll_requests();
        while let Some((task, answers)) = self.pop_due_task() {
            self.resume(task, answers);
        }

        self.update_status();
        out.append(&mut self.actions);
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Returns when the next [`Input::Tick`] is due.
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        let voters = self.open_replica.as_ref().and_then(|open| open.quorum.deadline());
        [self.tasks.deadline(), voters, self.next_look()].into_iter().flatten().min()
    }

    /// Returns whether the node waits for its replica to open.
    pub(crate) const fn is_opening(&self) -> bool {
        matches!(self.phase, Phase::Opening(_))
    }

    /// Returns the status as of the last step.
    #[must_use]
    pub const fn status(&self) -> &NodeStatus {
        &self.status
    }

    /// Panics if the parts of the state contradict each other.
    pub fn check_invariants(&self) {
        let is_open = matches!(self.phase, Phase::Joining | Phase::Member | Phase::Removed);
        assert_eq!(
            self.open_replica.is_some(),
            is_open,
            "the replica does not fit {:?}",
            self.phase
        );
        assert!(self.vote.is_some() || !is_open, "a replica is open without a vote");
        assert!(is_open || self.status.role == NodeRole::Starting, "a role without a replica");
        assert!(
            self.generation_state.is_active() || !is_open,
            "a replica is open between generations"
        );
        assert!(is_open || self.outgoing_switchover.is_none(), "a switchover without a replica");

        if let Some(open) = &self.open_replica {
            open.quorum.check_invariants();
        }
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Tick => self.step_quorum(outrigger_replica::internals::voters::Input::Tick),
            Input::ReplicaChanged => self.expect_changes(),
            Input::ReplicaFailed { cause, text } => self.on_replica_failed(cause, text),
            Input::Voters(input) => {
                if let outrigger_replica::internals::voters::Input::Unreachable(voter) = input {
                    self.on_voter_unreachable(voter);
                }
                self.step_quorum(input);
            }
            Input::VoteChanged(vote) => self.on_vote_changed(*vote),
            Input::VoteCaughtUp => self.on_vote_caught_up(),
            Input::VoteFailed(error) => {
                // The group would look healthy, although it cannot survive the loss of another
                // node.
                if self.options.rules.enforces(Rule::S8FailedVote) {
                    self.fail(Failure::Vote(error));
                }
            }
            Input::Request { id, request } => self.on_request(id, request),
            Input::Abandoned(id) => self.forget_request(id),
            Input::Answered { question, response } => {
                if let Some(Response::Description(node)) = &response {
                    if self.group().is_some_and(|own| node.is_of_cluster(own)) {
                        self.learn_skips(node);
                    }
                    self.hear_of(node);
                    self.watch_for_conflict(node);
                }
                self.tasks.record(question, response);
            }
            Input::HeardOf(node) => self.hear_of(&node),
            Input::Handshake { address, result } => self.on_handshake(address, result),
            Input::LogRead(report) => self.on_log_read(report),
            Input::PrimaryConfirmed { id, result } => match result {
                Ok(()) => self.respond(id, Response::Done),
                Err(error) => self.respond(id, Response::InDoubt(error.to_string())),
            },
            Input::OrderDone { id, response } => self.on_order_done(id, response),
            Input::FetchProgress(progress) => self.fetch_progress = Some(progress),
            Input::FilesPaused(error) => self.paused_job = Some(error),
            Input::FilesDone { job, result } => {
                // An opening that was refused is repeated, so the pause goes on.
                let is_opening = matches!(job, FileJob::OpenReplica);
                self.paused_job = result.clone().err().filter(|it| is_opening && it.is_refusal());
                self.on_files_done(&job, result);
            }
        }
    }

    /// Continues a task whose pause is over, or whose questions are all answered.
    fn resume(&mut self, task: Task, answers: Option<Answers>) {
        match task {
            Task::Phase => match self.phase {
                Phase::Bootstrap(_) => self.continue_entry(answers),
                Phase::Opening(_) => self.actions.push(Action::Files(FileJob::OpenReplica)),
                Phase::Joining | Phase::Removed => self.continue_formation(answers),
                Phase::Rebuilding(_) => self.continue_rebuild(answers),
                Phase::BetweenGenerations(_) => self.continue_generation_change(answers),
                Phase::Member | Phase::Withdrawing(_) | Phase::Failed(_) | Phase::Closed => {}
            },
            Task::SilentVoter | Task::Introducer => {}
            Task::Announcement => self.announce_command_version(answers),
            Task::Application => self.continue_application(answers),
            Task::ForcedRecovery => self.continue_forced_recovery(answers),
            Task::ClientAddress => self.learn_client_address(answers),
            Task::Comparison => self.continue_comparison(answers),
            Task::Schema => self.continue_schema(answers),
            Task::FailedCommand => self.continue_failed_command(answers),
            Task::OutgoingSwitchover => self.continue_outgoing_switchover(answers),
            Task::Request(id) => self.continue_request(id, answers),
        }
    }

    fn on_files_done(&mut self, job: &FileJob, result: Result<(), Error>) {
        match (job, &self.phase, result) {
            (FileJob::Shut(id), _, result) => {
                self.respond(*id, result.map_or_else(Response::Failed, |()| Response::Done));
            }
            (FileJob::SaveSkips { record, .. }, _, result) => self.on_skips_saved(record, result),
            (FileJob::LogMigration { .. } | FileJob::MigrateLocally, _, result) => {
                self.on_migration_job_done(result);
            }
            (FileJob::Withdraw | FileJob::DiscardVote, Phase::Withdrawing(failure), _) => {
                self.enter(Phase::Failed(failure.clone()));
            }
            (FileJob::OpenReplica, Phase::Opening(attempt), result) => {
                self.on_opened(*attempt, result);
            }
            (FileJob::FetchState { .. }, Phase::Rebuilding(_), result) => self.on_fetched(result),
            (FileJob::Admit { .. }, Phase::Rebuilding(_), result) => self.on_admitted(result),
            (FileJob::StandDown(generation_state), _, Ok(())) => {
                self.on_stood_down(generation_state)
            }
            (FileJob::CloseReplica { .. }, Phase::Rebuilding(_), Ok(())) => self.on_closed(),
            (FileJob::StageFirstState, Phase::Bootstrap(_), Ok(())) => self.on_staged(),
            (FileJob::CreateVote(_), Phase::Bootstrap(_), Ok(())) => self.open(Attempt::First),
            (
                FileJob::CreateVote(_),
                Phase::BetweenGenerations(GenerationChange::Entering),
                Ok(()),
            ) => {
                self.on_entered();
            }
            (FileJob::CloseReplica { .. } | FileJob::StandDown(_), _, Err(error))
            | (FileJob::StageFirstState | FileJob::CreateVote(_), _, Err(error)) => {
                self.fail(Failure::of_files(error));
            }
            // The node has failed or closed since it began the job.
            _ => {}
        }
    }

    /// Changes the phase, and ends what the old one was waiting for.
    fn enter(&mut self, phase: Phase) {
        self.cancel_fetch();
        self.fetch_progress = None;
        self.phase = phase;
        self.tasks.cancel(Task::Phase);
        self.pause = PollPause::default();
    }

    fn open(&mut self, attempt: Attempt) {
        self.enter(Phase::Opening(attempt));
        self.actions.push(Action::Files(FileJob::OpenReplica));
    }

    /// Stops the node for good. This is the only way in which a node fails.
    ///
    /// Its replica closes, so that another node takes over. Unless the failure discredits them, its
    /// vote and its port stay, for the group's majority and for administrators.
    fn fail(&mut self, failure: Failure) {
        if self.phase.is_stopped() {
            return;
        }

        self.end_forced_recovery(Response::InDoubt(failure.to_string()));

        // A copied vote could complete a second majority, and a rolled-back one has forgotten its
        // promises. So both must stop answering.
        let (job, phase) = match failure {
            Failure::Copied => (FileJob::Withdraw, Phase::Withdrawing(failure)),
            Failure::RolledBack { .. } => (FileJob::DiscardVote, Phase::Withdrawing(failure)),
            // ORDER: the command is on disk before the program exits on the news.
            Failure::Command { .. } => {
                self.save_skips();
                (FileJob::CloseReplica { outvoted_at: None }, Phase::Withdrawing(failure))
            }
            _ => (FileJob::CloseReplica { outvoted_at: None }, Phase::Failed(failure)),
        };

        self.detach_replica();
        self.enter(phase);
        self.waiting = None;
        self.actions.push(Action::Files(job));
    }

    /// Reports what the phase waits for, and lets it ask again after a pause.
    fn wait(&mut self, on: WaitingFor, reason: String) {
        let waiting = Some(Waiting { on, reason });
        if self.waiting != waiting {
            self.waiting = waiting;
            self.pause = PollPause::default();
        }

        let pause = self.pause.next();
        self.sleep(Task::Phase, pause);
    }
}

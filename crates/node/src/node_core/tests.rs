//! Tests of a node in states that real nodes are in too briefly, or too rarely, for a test to find
//! them there.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::{RebuildRisk, ReplicaKind};
use outrigger_replica::Role;
use outrigger_replica::internals::Rules;
use outrigger_replica::internals::generation::{FencedLog, GenerationState, ReplicaReport};
use outrigger_replica::internals::voters::{
    Acceptor, MemberKind, NodeId, RegisterValue, ReplicaPosition, VoterChange, VoterId,
};
use outrigger_wal::{ClusterId, InstanceId, Lsn, Micros};

use super::bootstrap::tests::empty;
use super::bootstrap::{first_value, first_voter};
use super::comparison_timer::ComparisonTimer;
use super::formation::Membership;
use super::{
    Action, Attempt, FileJob, ForceRequest, Input, JoinDenial, JoinOptions, MemberChange, NodeCore,
    NodeOptions, NodeRole, Phase, Question, RandomValues, Readiness, RebuildNeed, ReplicaOrder,
    ReplicaView, Request, RequestId, Response,
};
use crate::error::{Error, ErrorKind};

const GROUP: u128 = 1;

/// Returns a value in which the three nodes vote, and this many of them hold the data.
fn value_with(replicas: usize) -> RegisterValue {
    let nodes = ["a", "b", "c"].map(|address| empty(address, GROUP));
    let mut value = first_value(&nodes.each_ref(), replicas);
    value.config.version.0 = replicas as u64;
    value
}

/// Returns a value in which only the first node votes, and the third is a read replica.
fn value_with_read_replica() -> RegisterValue {
    let mut value = first_value(&[&empty("a", GROUP)], 1);
    value.config.replicas.push(empty("c", GROUP).new_replica(ReplicaKind::ReadReplica));
    value
}

/// A node whose replica has not learned that the third one was added.
pub(super) struct Member {
    core: NodeCore,
    replica: ReplicaView,
    now: Micros,
    inputs: VecDeque<Input>,
    /// What a fence finds in its log, or the kind of its error.
    log: Result<FencedLog, ErrorKind>,
    log_reads: usize,
    /// The generation in the control file of its replica.
    replica_generation: ClusterId,
}

impl Member {
    fn open(address: &str, accepted: RegisterValue) -> Self {
        let me = empty(address, GROUP);
        let instance = InstanceId(me.instance);
        let random_values =
            RandomValues { process: 1, group: ClusterId(GROUP), voter: first_voter(instance) };
        let vote = Acceptor::join(random_values.group, random_values.voter, accepted).unwrap();
        let options = NodeOptions {
            address: me.address,
            previous_address: None,
            client_address: None,
            instance,
            replica_group: Some(random_values.group),
            terms: me.terms,
            program: super::Program::default(),
            skips: super::SkipRecord::default(),
            layout: None,
            waits_for_apply: false,
            init: false,
            join: None,
            takeover: Duration::from_secs(1),
            write_timeout: Duration::from_secs(1),
            disk_probe_timeout: Duration::from_secs(1),
            compare_interval: Duration::from_secs(3_600),
            random_values,
            rules: Rules::default(),
        };

        let config = value_with(2).config;
        let replica = ReplicaView {
            role: Role::Waiting,
            epoch: config.epoch,
            is_serving: false,
            config: Some(Arc::new(config)),
            position: ReplicaPosition::default(),
            commit: Lsn::ZERO,
            applied: Lsn::ZERO,
            primary_heard_ago: None,
            mirrors_in_sync: 0,
            has_caught_up: false,
            rebuild_need: None,
            paused: None,
            store_fault: None,
            serving_blocker: None,
            probe_delay: Duration::ZERO,
            asked_ago: Duration::ZERO,
            is_store_busy: false,
            activity: super::Activity::Idle,
            is_cloned: false,
            build: 0,
            time_ahead: Duration::ZERO,
            retention: None,
            state_hash: None,
            differs_at: None,
            schema: None,
            failed_command: None,
            copy: None,
            archive_fault: None,
            certificate_fault: None,
        };

        let core = NodeCore::new(
            options,
            Some(vote),
            GenerationState::new(random_values.group),
            Micros(0),
        );
        let mut member = Self {
            core,
            replica,
            now: Micros(0),
            inputs: VecDeque::new(),
            log: Ok(FencedLog::default()),
            log_reads: 0,
            replica_generation: ClusterId(GROUP),
        };
        member.step(Input::FilesDone { job: FileJob::OpenReplica, result: Ok(()) });
        member.core.enter(Phase::Member);
        member
    }

    /// Returns the primary of three replicas.
    #[cfg(debug_assertions)]
    pub(super) fn primary(join: Option<JoinOptions>, rules: Rules) -> Self {
        let mut first = Self::open("a", value_with(3));
        first.core.options.join = join;
        first.core.options.rules = rules;
        first.replica.role = Role::Primary;
        first.record(&value_with(3));
        first
    }

    /// Returns an empty node that is its own only seed.
    #[cfg(debug_assertions)]
    pub(super) fn lone_seed() -> Self {
        let mut seed = Self::open("a", value_with(3));
        let mut options = seed.core.options.clone();
        options.replica_group = None;
        options.terms.peers.truncate(1);
        options.join = Some(JoinOptions { kind: MemberKind::Replica, group: None });

        seed.core = NodeCore::new(options, None, GenerationState::default(), seed.now);
        seed
    }

    #[cfg(debug_assertions)]
    pub(super) const fn status(&self) -> &super::NodeStatus {
        self.core.status()
    }

    #[cfg(debug_assertions)]
    pub(super) fn pass(&mut self, time: Duration) {
        self.now = self.now.plus(time);
        self.step(Input::Tick);
    }

    #[cfg(debug_assertions)]
    pub(super) fn note_removal(&mut self, id: NodeId) {
        let value = self.core.recorded.as_mut().unwrap();
        value.voters = value.voters.with_removal(&[id]);
    }

    pub(super) fn step(&mut self, input: Input) -> Vec<Action> {
        let mut actions = Vec::new();
        self.core.step(self.now, Some(self.replica.clone()), input, &mut actions);
        actions
    }

    /// Lets the node's vote accept a value.
    fn accept(&mut self, value: RegisterValue) -> Vec<Action> {
        let vote =
            Acceptor::join(ClusterId(GROUP), self.core.options.random_values.voter, value).unwrap();
        self.step(Input::VoteChanged(Box::new(vote)))
    }

    /// Lets the node learn that a value is recorded, and returns its readiness.
    fn record(&mut self, value: &RegisterValue) -> Readiness {
        self.core.recorded = Some(value.clone());
        self.replica.config = Some(Arc::new(value.config.clone()));
        self.step(Input::ReplicaChanged);
        self.core.status().readiness
    }

    /// Expects the node to ask for a vote at once, and answers that it has no partner.
    fn deny_partner(&mut self) {
        let question = self.step(Input::ReplicaChanged).into_iter().find_map(|action| {
            let Action::Ask(Question { id, request, .. }) = action else { return None };
            matches!(request, Request::Change(MemberChange::Join { .. })).then_some(id)
        });
        assert_eq!(self.core.status().readiness, Readiness::CatchingUp);

        let response = Some(Response::JoinDenied(JoinDenial::NoPartner));
        self.step(Input::Answered { question: question.unwrap(), response });
        assert_eq!(self.core.status().readiness, Readiness::Ready);
    }

    /// Lets the primary of `value` demand a rebuild. Returns the fetch, if the node begins one.
    fn demand_rebuild(&mut self, value: &RegisterValue) -> Option<FileJob> {
        let is_store_corrupt = false;
        self.report_rebuild_need(value, is_store_corrupt)
    }

    fn report_rebuild_need(
        &mut self,
        value: &RegisterValue,
        is_store_corrupt: bool,
    ) -> Option<FileJob> {
        self.replica.config = None;
        self.replica.rebuild_need = Some(RebuildNeed {
            epoch: value.config.epoch,
            reason: "its log is too old".to_owned(),
            risk: RebuildRisk::None,
            is_store_corrupt,
        });
        let close = next_job(self.step(Input::ReplicaChanged));
        self.replica.rebuild_need = None;
        self.finish(close?, Ok(()))
    }

    /// Reports the end of a job, and returns the next one.
    fn finish(&mut self, job: FileJob, result: Result<(), Error>) -> Option<FileJob> {
        next_job(self.step(Input::FilesDone { job, result }))
    }

    fn stand_down(&mut self, generation_state: GenerationState) {
        self.log_reads += 1;
        let generation =
            generation_state.fenced_label(self.core.options.instance, self.replica_generation);
        let report = match self.log.clone() {
            Ok(log) => {
                let is_fenced = generation_state
                    .last_fence()
                    .is_some_and(|fence| fence.generation == generation);
                Ok(ReplicaReport { generation, is_lost: false, log: is_fenced.then_some(log) })
            }
            Err(kind) => Err(Error::new(kind, "it cannot be read")),
        };

        let job = FileJob::StandDown(generation_state);
        self.inputs.extend([Input::LogRead(report), Input::FilesDone { job, result: Ok(()) }]);
    }
}

fn next_job(actions: Vec<Action>) -> Option<FileJob> {
    actions.into_iter().find_map(|action| match action {
        Action::Files(job) => Some(job),
        _ => None,
    })
}

/// Returns the value with which the second of three replicas takes over.
fn after_takeover() -> RegisterValue {
    let mut value = value_with(3);
    value.config.epoch.number += 1;
    value.config.version.0 += 1;
    value.config.primary = value.config.replicas[1].instance;
    value
}

/// Lets the first survivor force a primary without the other nodes. Returns the first value of the
/// new generation, or the answer if there is none.
fn force(survivors: &mut [Member], nonce: u8) -> Result<RegisterValue, Response> {
    let addresses: Vec<_> =
        survivors.iter().map(|member| member.core.options.address.clone()).collect();
    let lost = ["a", "b", "c"].map(str::to_owned).into_iter();
    let lost = lost.filter(|address| !addresses.contains(address)).collect();
    let request = ForceRequest { lost, unix_seconds: nonce.into(), nonce: nonce.into() };
    let id = RequestId(nonce.into());
    survivors[0].inputs.push_back(Input::Request { id, request: Request::ForcePrimary(request) });

    for turn in (0..survivors.len()).cycle().take(1_000) {
        let member = &mut survivors[turn];
        member.now = member.now.plus(Duration::from_millis(10));
        let input = member.inputs.pop_front().unwrap_or(Input::Tick);

        for action in member.step(input) {
            match action {
                Action::Respond { response, .. } => return Err(response),
                Action::Files(FileJob::CreateVote(vote)) => return Ok(vote.accepted().clone()),
                Action::Files(FileJob::StandDown(generation_state)) => {
                    survivors[turn].stand_down(generation_state)
                }
                Action::Ask(question) => {
                    let asked = addresses
                        .iter()
                        .position(|address| question.to.addresses.contains(address));
                    let response = asked.and_then(|index| answer(&mut survivors[index], &question));
                    let answered = Input::Answered { question: question.id, response };
                    survivors[turn].inputs.push_back(answered);
                }
                _ => {}
            }
        }
    }
    panic!("the forced recovery does not end");
}

fn answer(member: &mut Member, question: &Question) -> Option<Response> {
    let mut answer = None;
    let request = question.request.clone();
    for action in member.step(Input::Request { id: RequestId(0), request }) {
        match action {
            Action::Respond { response, .. } => answer = Some(response),
            Action::Files(FileJob::StandDown(generation_state)) => {
                member.stand_down(generation_state)
            }
            Action::Ask(question) => {
                member.inputs.push_back(Input::Answered { question: question.id, response: None });
            }
            _ => {}
        }
    }
    answer
}

#[test]
fn a_node_is_a_witness_only_if_the_value_that_has_its_vote_lacks_its_replica() {
    for (replicas, role) in [(2, NodeRole::Witness), (3, NodeRole::Starting)] {
        let mut third = Member::open("c", value_with(replicas));
        third.step(Input::ReplicaChanged);

        assert_eq!(third.core.status().role, role);
    }
}

#[test]
fn a_mirror_is_ready_only_as_an_intact_member_that_has_caught_up() {
    let value = value_with(3);
    let mut third = Member::open("c", value.clone());
    third.replica.role = Role::Mirror;
    assert_eq!(third.core.status().readiness, Readiness::Joining);
    assert_eq!(third.record(&value), Readiness::NoPrimary);

    third.replica.primary_heard_ago = Some(Duration::ZERO);
    assert_eq!(third.record(&value), Readiness::CatchingUp);

    third.replica.has_caught_up = true;
    third.replica.position.is_lost = true;
    assert_eq!(third.record(&value), Readiness::Waiting);

    third.replica.position.is_lost = false;
    assert_eq!(third.record(&value), Readiness::Ready);
    assert_eq!(third.core.status().in_sync, None);

    let mut exit = value;
    exit.config.version.0 += 1;
    exit.config.replicas[2].is_member = false;
    third.accept(exit);
    assert_eq!(third.core.status().readiness, Readiness::CatchingUp);
}

#[test]
fn a_new_member_is_not_ready_while_its_role_is_still_that_of_a_learner() {
    let mut third = Member::open("c", value_with(3));
    third.replica.role = Role::Mirror;
    third.replica.primary_heard_ago = Some(Duration::ZERO);
    third.replica.has_caught_up = true;
    assert_eq!(third.record(&value_with(3)), Readiness::Ready);

    third.replica.config = Some(Arc::new(value_with_read_replica().config));
    third.step(Input::ReplicaChanged);
    assert_eq!(third.core.status().role, NodeRole::Learner);
    assert_eq!(third.core.status().readiness, Readiness::CatchingUp);
}

#[test]
fn a_witness_is_ready_only_when_the_change_of_the_voters_is_recorded_as_finished() {
    let finished = value_with(2);
    let voters = finished.voters.iter().map(|(voter, at)| (voter, at.to_vec()));
    let (own, mut earlier): (Vec<_>, Vec<_>) = voters.partition(|(_, at)| at == &["c"]);
    earlier.push((VoterId(7), vec!["c".to_owned()]));

    let mut joint = RegisterValue { voters: earlier.into_iter().collect(), ..finished.clone() };
    let change = VoterChange { remove: Some(VoterId(7)), add: own };
    joint.voters = joint.voters.change(change).unwrap();
    joint.config.version.0 -= 1;

    let mut third = Member::open("c", joint.clone());
    assert_eq!(third.record(&joint), Readiness::Joining);
    third.accept(finished.clone());
    assert_eq!(third.record(&joint), Readiness::Joining);
    assert_eq!(third.record(&finished), Readiness::Ready);
}

/// Another node may have been told meanwhile that it has no partner. If both were ready, three
/// ready nodes would have one voter.
#[test]
fn a_learner_is_ready_after_a_lag_or_a_failover_only_when_it_has_asked_for_a_partner_again() {
    let mut value = value_with_read_replica();
    let mut learner = Member::open("c", value.clone());
    learner.core.options.join = Some(JoinOptions { kind: MemberKind::Replica, group: None });
    learner.core.open_replica.as_mut().unwrap().membership = Some(Membership::Confirmed);
    learner.replica.role = Role::Mirror;
    learner.replica.primary_heard_ago = Some(Duration::ZERO);

    for _ in 0..2 {
        learner.replica.has_caught_up = false;
        learner.record(&value);
        learner.replica.has_caught_up = true;
        learner.deny_partner();
    }

    value.config.epoch.number += 1;
    learner.replica.epoch = value.config.epoch;
    learner.core.recorded = Some(value);
    learner.deny_partner();
}

#[test]
fn a_new_epoch_cancels_a_fetch_and_the_next_one_begins_without_a_pause() {
    let mut third = Member::open("c", value_with(3));
    let fetch = third.demand_rebuild(&value_with(3)).unwrap();

    let actions = third.accept(after_takeover());
    assert!(actions.iter().any(|action| matches!(action, Action::CancelFetch)));
    let open = third.finish(fetch, Err(Error::new(ErrorKind::NotPrimary, "cancelled")));
    assert!(matches!(open, Some(FileJob::OpenReplica)), "{open:?}");
    third.finish(FileJob::OpenReplica, Ok(()));

    let fetch = third.demand_rebuild(&after_takeover());
    assert!(matches!(fetch, Some(FileJob::FetchState { from, .. }) if from == ["b"]));
}

#[test]
fn a_mirror_that_is_rebuilt_for_its_store_keeps_the_old_one_and_still_counts_in_elections() {
    for is_store_corrupt in [false, true] {
        let mut third = Member::open("c", value_with(3));
        let fetch = third.report_rebuild_need(&value_with(3), is_store_corrupt);
        let Some(FileJob::FetchState { is_log_intact, keep_old, .. }) = fetch else {
            panic!("{fetch:?}");
        };
        assert!(is_log_intact);
        assert_eq!(keep_old, is_store_corrupt);
    }
}

#[test]
fn a_failed_fetch_shows_its_source_and_its_error_until_one_succeeds() {
    let shows_error = |member: &Member| {
        let waiting = member.core.status().waiting.as_ref();
        waiting.is_some_and(|waiting| waiting.reason.contains("from a has failed: no snapshot"))
    };
    let mut third = Member::open("c", value_with(3));
    let fetch = third.demand_rebuild(&value_with(3)).unwrap();
    third.finish(fetch, Err(Error::new(ErrorKind::System, "no snapshot")));
    third.finish(FileJob::OpenReplica, Ok(()));
    assert!(third.demand_rebuild(&value_with(3)).is_none(), "the same source gets a pause");
    assert!(shows_error(&third));

    third.accept(after_takeover());
    let fetch = third.demand_rebuild(&after_takeover()).unwrap();
    assert!(shows_error(&third));
    third.finish(fetch, Ok(()));
    assert!(!shows_error(&third));
}

#[test]
fn a_primary_shows_its_own_client_address_only_while_it_serves() {
    let mut first = Member::open("a", value_with(2));
    first.core.options.client_address = Some("clients".to_owned());
    first.replica.role = Role::Primary;

    for is_serving in [false, true, false] {
        first.replica.is_serving = is_serving;
        first.step(Input::ReplicaChanged);

        let status = first.core.status();
        assert_eq!(status.primary.as_deref(), Some("a"));
        assert_eq!(status.primary_client_address.as_deref(), is_serving.then_some("clients"));
    }
}

#[test]
fn a_new_primary_waits_a_while_for_its_mirrors_and_then_compares_at_the_usual_interval() {
    let mut first = Member::open("a", value_with(3));
    first.core.options.compare_interval = Duration::from_secs(1);
    first.core.open_replica.as_mut().unwrap().comparison_timer = ComparisonTimer::default();
    first.replica.role = Role::Primary;
    first.replica.is_serving = true;
    first.replica.is_cloned = true;
    first.record(&value_with(3));

    let mut rounds = Vec::new();
    for _ in 0..100 {
        first.now = first.now.plus(Duration::from_millis(100));
        for action in first.step(Input::Tick) {
            if let Action::Replica(ReplicaOrder::LeadRound { id, .. }) = action {
                rounds.push(first.now.since(Micros(0)));
                first.step(Input::OrderDone { id, response: Response::Compared(Lsn(1)) });
            }
        }
    }

    let wait = first.core.timeouts.first_streams;
    assert!(rounds.len() >= 5 && rounds[0] >= wait, "{rounds:?}");
}

#[test]
fn each_forced_recovery_tries_again_to_read_a_log_that_the_last_one_could_not() {
    let mut survivors = [Member::open("c", value_with(3))];
    survivors[0].log = Err(ErrorKind::System);

    for attempt in 1..=3 {
        let outcome = force(&mut survivors, attempt);
        assert_eq!(survivors[0].log_reads, usize::from(attempt), "{outcome:?}");
        assert!(matches!(outcome, Err(Response::InDoubt(_))), "{outcome:?}");
    }
}

#[test]
fn a_forced_recovery_goes_on_without_a_log_only_if_that_is_corrupt() {
    for unreadable in 0..2 {
        let mut survivors = ["b", "c"].map(|address| Member::open(address, value_with(3)));
        survivors[unreadable].log = Err(ErrorKind::System);
        let outcome = force(&mut survivors, 1);
        assert!(matches!(outcome, Err(Response::InDoubt(_))), "{outcome:?}");

        survivors[unreadable].log = Err(ErrorKind::CorruptLog);
        let value = force(&mut survivors, 2).unwrap();
        assert_eq!(value.config.primary, survivors[1 - unreadable].core.options.instance);
    }
}

#[test]
fn a_replica_that_has_failed_as_corrupt_is_not_chosen_although_its_log_can_be_read() {
    let mut survivors = ["b", "c"].map(|address| Member::open(address, value_with(3)));
    let error = Error::new(ErrorKind::CorruptState, "its log does not reach back to its state");
    survivors[0].core.on_opened(Attempt::Later, Err(error));

    let value = force(&mut survivors, 1).unwrap();
    assert_eq!(value.config.primary, survivors[1].core.options.instance);
}

#[test]
fn a_generation_begins_above_an_epoch_that_a_survivor_has_only_heard_of() {
    let mut survivors = [Member::open("c", value_with(3))];
    survivors[0].log = Ok(FencedLog { epoch: 3, coordinator_epoch: 7, ..FencedLog::default() });

    assert!(force(&mut survivors, 1).unwrap().config.epoch.number > 7);
}

#[test]
fn a_generation_begins_above_the_numbers_that_a_witness_knows() {
    let mut survivors = ["b", "c"].map(|address| Member::open(address, value_with(2)));
    survivors[1].log = Ok(FencedLog { epoch: 7, ..FencedLog::default() });

    assert!(force(&mut survivors, 1).unwrap().config.epoch.number > 7);
}

#[test]
fn a_forced_recovery_remembers_that_a_survivor_was_being_removed() {
    let leaving = InstanceId(empty("c", GROUP).instance);
    let mut old = value_with(3);
    old.config.replicas[2] = empty("c", GROUP).new_replica(ReplicaKind::ReadReplica);
    old.voters = old.voters.with_removal(&[NodeId::Replica(leaving)]);
    let mut survivors = ["b", "c"].map(|address| Member::open(address, old.clone()));

    let value = force(&mut survivors, 1).unwrap();
    assert_eq!(value.config.kind(leaving), Some(ReplicaKind::ReadReplica));
    assert_eq!(value.voters.removals(), old.voters.removals());
}

#[test]
fn a_survivor_whose_replica_is_not_admitted_yet_gets_no_vote() {
    let mut survivors = ["b", "c"].map(|address| Member::open(address, value_with(3)));
    let present = ClusterId(GROUP).next_generation(0, 1);
    for survivor in &mut survivors {
        let voter = first_voter(survivor.core.options.instance);
        let vote = Acceptor::join(present, voter, value_with(3)).unwrap();
        let options = survivor.core.options.clone();
        survivor.core =
            NodeCore::new(options, Some(vote), GenerationState::new(present), Micros(0));
        survivor.step(Input::FilesDone { job: FileJob::OpenReplica, result: Ok(()) });
        survivor.core.enter(Phase::Member);
    }
    survivors[0].replica_generation = present;

    let value = force(&mut survivors, 1).unwrap();
    let returned = survivors[1].core.options.instance;
    let vote = first_voter(returned);
    assert_eq!(value.config.kind(returned), Some(ReplicaKind::Learner { vote: vote.0 }));
    assert_eq!(value.voters.addresses(vote), None);
}

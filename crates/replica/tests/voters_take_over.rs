//! Takeovers with the shipped voters and quorum clients, in simulated time: slow voters, ties, lost
//! candidates, and replicas whose disks were rolled back.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::Initiator;
use outrigger_replica::internals::voters::{
    Acceptor, Action, Event, Input, PaxosRequest, QuorumClient, QuorumOptions, RegisterValue,
    ReplicaPosition, Voter, VoterFile, VoterId, VoterList, VoterRequest,
};
use outrigger_replica::internals::{DenialReason, MemorySlots, Rules};
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn, Micros};

use crate::configs::{A, B, C, CLUSTER, epoch, in_sync_replica, next, pair};

const TAKEOVER: Duration = Duration::from_secs(1);
const INSTANCES: [InstanceId; 3] = [A, B, C];

struct TestVoter {
    voter: Voter,
    slots: MemorySlots,
    is_dead: bool,
    save_time: Duration,
    saving_until: Micros,
    saves: u32,
}

struct Process {
    client: QuorumClient,
    actions: Vec<Action>,
}

impl Process {
    /// Returns the configuration that the replica was told last.
    fn notified(&self) -> Option<&ShardConfig> {
        self.actions.iter().rev().find_map(|action| match action {
            Action::Recorded { config } => Some(config),
            _ => None,
        })
    }

    fn count(&self, is_wanted: impl Fn(&Event) -> bool) -> usize {
        let is_match =
            |action: &&Action| matches!(action, Action::Event(event) if is_wanted(event));
        self.actions.iter().filter(is_match).count()
    }
}

enum Message {
    Request(usize, VoterRequest),
    Input(usize, Input),
}

/// Three in-sync replicas with logs up to LSN 1,000, of which A was the primary in epoch 1.
struct Group {
    now: Micros,
    voters: Vec<TestVoter>,
    processes: [Option<Process>; 3],
    in_flight: Vec<(Micros, Message)>,
    /// The time that a message takes between a process and a voter.
    delay_millis: fn(usize, u64) -> u64,
    /// Whether the mirrors stand one after the other, as in a group, or at once.
    is_group: bool,
}

fn position(epoch: u64, end: u64) -> ReplicaPosition {
    ReplicaPosition { epoch, end: Lsn(end), ..ReplicaPosition::default() }
}

impl Group {
    fn new(voters: usize) -> Self {
        Self::with_members(voters, &INSTANCES)
    }

    fn with_members(voters: usize, members: &[InstanceId]) -> Self {
        let replicas = members.iter().map(|instance| in_sync_replica(*instance, 0)).collect();
        let config = ShardConfig { replicas, ..pair() };
        let value = RegisterValue { config, voters: VoterList::new(vec![Vec::new(); voters]) };
        let voters = value.voters.voter_ids().map(|id| {
            let slots = MemorySlots::default();
            let vote = Acceptor::create(CLUSTER, id, value.clone());
            let file = VoterFile::create(Box::new(slots.clone()), vote.unwrap(), Rules::all());
            let voter = Voter::new(file.unwrap(), Micros(0));
            TestVoter {
                voter,
                slots,
                is_dead: false,
                save_time: Duration::from_millis(2),
                saving_until: Micros(0),
                saves: 0,
            }
        });

        Self {
            now: Micros(0),
            voters: voters.collect(),
            processes: [None, None, None],
            in_flight: Vec::new(),
            delay_millis: |_, _| 1,
            is_group: false,
        }
    }

    fn start(&mut self, index: usize, position: ReplicaPosition) {
        let takeover = Some(TAKEOVER);
        let options = QuorumOptions::default()
            .with_takeover(takeover)
            .with_group(self.is_group)
            .with_watch_interval(Duration::from_millis(100));
        let voters = &self.voters[0].voter.acceptor().accepted().voters;
        let seed = (u128::from(self.now.0) + INSTANCES[index].0) << 80;
        let mut client = QuorumClient::new(
            CLUSTER,
            INSTANCES[index],
            voters,
            options,
            Rules::all(),
            seed,
            self.now,
        );
        client.set_position(position);
        self.processes[index] = Some(Process { client, actions: Vec::new() });
        self.step(index, Input::Read);
        self.run(Duration::from_millis(20));
    }

    /// Restarts A as its replica would, and lets it commit up to `commit`.
    fn start_primary(&mut self, commit: u64) {
        self.start(0, position(1, 1_000));
        let seen = self.process(0).notified().unwrap().clone();
        let new = next(&seen, |new| new.epoch = epoch(seen.epoch.number + 1));
        self.step(0, Input::Swap { seen: seen.version, new, by: Initiator::Instance(A) });
        self.run(Duration::from_millis(20));
        self.commit(commit);
    }

    fn commit(&mut self, lsn: u64) {
        let client = &mut self.processes[0].as_mut().unwrap().client;
        let commit = DurableMark { epoch: client.recorded().unwrap().epoch.number, lsn: Lsn(lsn) };
        client.set_position(ReplicaPosition { commit, ..position(commit.epoch, lsn) });
    }

    /// Kills A and its vote. The other voters and replicas notice that at once.
    fn kill_primary(&mut self) {
        self.processes[0] = None;
        self.voters[0].is_dead = true;
        self.in_flight.retain(|(_, message)| !matches!(message, Message::Request(0, _)));
        for voter in &mut self.voters {
            voter.voter.primary_disconnected();
        }
        for index in [1, 2] {
            self.step(index, Input::PrimarySilence(Some(Duration::MAX)));
        }
    }

    /// Restarts every voter, so that it knows only what is in its file.
    fn restart_voters(&mut self) {
        for voter in &mut self.voters {
            let file = VoterFile::open(Box::new(voter.slots.clone()), Rules::all()).unwrap();
            voter.voter = Voter::new(file, self.now);
        }
    }

    fn process(&self, index: usize) -> &Process {
        self.processes[index].as_ref().unwrap()
    }

    /// Returns the process that holds an epoch.
    fn primary(&self) -> Option<usize> {
        let holds = |process: &Process| process.client.recorded().is_some();
        self.processes.iter().position(|process| process.as_ref().is_some_and(holds))
    }

    fn step(&mut self, index: usize, input: Input) {
        let Some(process) = &mut self.processes[index] else { return };
        let mut actions = Vec::new();
        process.client.step(self.now, input, &mut actions);

        for action in actions {
            if let Action::Send(request) = action {
                let delay = Duration::from_millis((self.delay_millis)(index, request.voter.0));
                let due = self.now.plus(delay);
                self.in_flight.push((due, Message::Request(index, request)));
            } else {
                process.actions.push(action);
            }
        }
    }

    fn run(&mut self, span: Duration) {
        for _ in 0..span.as_millis() {
            self.now = self.now.plus(Duration::from_millis(1));
            for (due, message) in std::mem::take(&mut self.in_flight) {
                match message {
                    _ if self.now < due => self.in_flight.push((due, message)),
                    Message::Request(from, request) => self.vote(from, request),
                    Message::Input(index, input) => self.step(index, input),
                }
            }
            for index in 0..3 {
                self.step(index, Input::Tick);
            }
        }
    }

    fn vote(&mut self, from: usize, request: VoterRequest) {
        let now = self.now;
        let id = request.voter;
        let voter = &mut self.voters[usize::try_from(id.0).unwrap()];
        if voter.is_dead {
            return self.in_flight.push((now, Message::Input(from, Input::Unreachable(id))));
        }
        if now < voter.saving_until {
            return self.in_flight.push((voter.saving_until, Message::Request(from, request)));
        }

        let reply = voter.voter.handle(now, &request, || {
            voter.saves += 1;
            voter.saving_until = now.plus(voter.save_time);
            voter.saving_until
        });
        let delay = Duration::from_millis((self.delay_millis)(from, id.0));
        let due = now.max(voter.saving_until).plus(delay);
        self.in_flight.push((due, Message::Input(from, Input::Reply(reply.unwrap()))));
    }
}

#[test]
fn a_takeover_finishes_in_an_epoch_that_its_candidate_holds_however_slow_a_voter_is() {
    // The round times out while the value is saved, or already while the promise is.
    for save_time in [1_800, 4_000].map(Duration::from_millis) {
        let mut group = Group::new(3);
        group.start(1, position(1, 1_000));
        group.voters[2].save_time = save_time;
        group.kill_primary();

        for _ in 0..400 {
            group.run(Duration::from_millis(100));
            let mirror = group.process(1);
            if let Some(config) = mirror.notified().filter(|config| config.primary == B) {
                assert_eq!(mirror.client.recorded(), Some(config), "{save_time:?}");
            }
        }
        assert_eq!(group.primary(), Some(1), "{save_time:?}");
    }
}

#[test]
fn a_candidate_that_restarts_after_its_takeover_was_recorded_takes_a_new_epoch() {
    let mut group = Group::new(3);
    group.start(1, position(1, 1_000));
    group.kill_primary();
    group.run(Duration::from_millis(100));
    assert_eq!(group.primary(), Some(1));

    // Its log has nothing of epoch 2, so that epoch's configuration could still promote it.
    group.start(1, position(1, 1_000));
    let mirror = group.process(1);
    assert_eq!(mirror.notified().map(|config| config.epoch.number), Some(3));
    assert_eq!(mirror.client.recorded(), mirror.notified());
}

#[test]
fn a_restart_of_the_primary_takes_one_epoch() {
    let mut group = Group::new(3);
    group.start_primary(2_000);
    assert_eq!(group.process(0).client.recorded().unwrap().epoch, epoch(2));
}

#[test]
fn two_candidates_that_tie_need_far_less_than_a_timeout() {
    let mut group = Group::new(5);
    // Each candidate is closer to two of the four voters that are left.
    group.delay_millis = |index, voter| if (index == 1) == (voter <= 2) { 1 } else { 3 };
    group.start(1, position(1, 1_000));
    group.start(2, position(1, 1_000));
    group.kill_primary();
    group.run(Duration::from_millis(30));

    for index in [1, 2] {
        let failures =
            group.process(index).count(|event| matches!(event, Event::TakeoverFailed { .. }));
        assert_eq!(failures, 1, "they tie");

        let races = group
            .process(index)
            .count(|event| matches!(event, Event::TakeoverFailed { is_first_race: true, .. }));
        assert_eq!(races, 1, "one tie is no reason for a warning");
    }

    group.run(TAKEOVER / 2);
    assert!(group.primary().is_some());
}

/// Returns a group whose two mirrors, `ONE_WAY_MILLIS` apart, have just preempted each other.
fn distant_tie<const ONE_WAY_MILLIS: u64>() -> Group {
    let mut group = Group::new(3);
    group.start(1, position(1, 1_000));
    group.start(2, position(1, 1_000));
    group.delay_millis = |process, voter| if process as u64 == voter { 0 } else { ONE_WAY_MILLIS };

    group.kill_primary();
    group.run(Duration::from_millis(7 * ONE_WAY_MILLIS));
    for mirror in [1, 2] {
        let failures =
            group.process(mirror).count(|event| matches!(event, Event::TakeoverFailed { .. }));
        assert_eq!(failures, 1, "the mirrors tie");
    }
    group
}

#[test]
fn distant_candidates_preempt_each_other_only_once() {
    for mut group in [distant_tie::<35>(), distant_tie::<75>(), distant_tie::<300>()] {
        group.run(Duration::from_secs(5));

        let primary = group.primary().expect("a mirror takes over");
        assert_eq!(group.process(primary).client.recorded().unwrap().epoch.number, 3);
    }
}

#[test]
fn distant_mirrors_of_a_group_take_over_in_one_epoch_and_three_round_trips() {
    const ROUND_TRIP: Duration = Duration::from_millis(150);
    let mut group = Group { is_group: true, ..Group::new(3) };
    group.delay_millis = |process, voter| if process as u64 == voter { 0 } else { 75 };
    for mirror in [1, 2] {
        group.start(mirror, position(1, 1_000));
        group.run(ROUND_TRIP * 2);
        group.step(mirror, Input::Read);
        group.run(ROUND_TRIP * 2);
    }

    group.kill_primary();
    group.run(ROUND_TRIP * 7 / 2);
    let recorded = group.process(1).client.recorded();
    assert_eq!(recorded.map(|config| config.epoch.number), Some(2));
    assert_eq!(group.process(2).count(|event| matches!(event, Event::TakeoverStarted { .. })), 0);
}

#[test]
fn a_primary_forgets_the_round_trip_of_the_time_before_its_election() {
    let mut group = Group { is_group: true, delay_millis: |_, _| 75, ..Group::new(3) };
    group.start(1, position(1, 1_000));
    group.run(Duration::from_millis(300));
    assert!(group.process(1).client.round_trip() >= Duration::from_millis(150));

    group.kill_primary();
    group.run(Duration::from_secs(2));
    assert_eq!(group.primary(), Some(1));

    group.delay_millis = |_, _| 1;
    group.run(Duration::from_secs(1));
    assert!(group.process(1).client.round_trip() < Duration::from_millis(10));
}

#[test]
fn a_candidate_that_gave_way_takes_over_if_its_rival_is_lost() {
    for (lost, survivor) in [(1, 2), (2, 1)] {
        let mut group = distant_tie::<75>();
        group.processes[lost] = None;

        group.run(Duration::from_secs(5));
        assert_eq!(group.primary(), Some(survivor));
    }
}

#[test]
fn a_primary_gets_a_new_epoch_although_a_dead_candidate_left_its_value_at_one_voter() {
    let mut group = Group::new(5);
    group.start_primary(2_000);
    let mut value = group.voters[0].voter.acceptor().accepted().clone();
    value.config = next(&value.config, |new| {
        new.primary = B;
        new.epoch = Epoch { number: 3, nonce: 1 };
    });

    let request = PaxosRequest::Accept { value };
    group.vote(1, VoterRequest { cluster: CLUSTER, voter: VoterId(0), from: B, op: 0, request });
    group.run(Duration::from_secs(3));
    assert!(group.process(0).client.recorded().is_some_and(|config| config.epoch.number > 3));
}

#[test]
fn a_primary_on_a_slow_link_learns_that_it_was_deposed() {
    let mut group = Group::new(3);
    group.start_primary(2_000);
    group.start(1, position(2, 2_000));

    // A round trip takes longer than the interval of its watch.
    group.delay_millis = |index, _| if index == 0 { 80 } else { 1 };
    group.step(1, Input::Activate { op: 1 });
    group.run(Duration::from_secs(2));
    assert_eq!(group.process(0).notified().unwrap().primary, B);
}

#[test]
fn voters_save_the_commit_lsn_once_a_second_and_nothing_while_it_stands_still() {
    let mut group = Group::new(3);
    group.start_primary(1_000);
    let before = group.voters[2].saves;
    for tenth in 1..=50 {
        group.commit(1_000 + tenth);
        group.run(Duration::from_millis(100));
    }

    group.run(Duration::from_millis(1_200));
    let saves = group.voters[2].saves;
    assert!(saves - before <= 6, "{} saves", saves - before);
    assert_eq!(
        group.voters[2].voter.acceptor().commit(),
        DurableMark { epoch: 2, lsn: Lsn(1_050) }
    );

    group.run(Duration::from_secs(5));
    assert_eq!(group.voters[2].saves, saves);
}

#[test]
fn a_voter_that_was_rolled_back_gets_the_value_and_the_commit_lsn_again() {
    let mut group = Group::new(3);
    group.start_primary(5_000);
    group.voters[2] = Group::new(3).voters.remove(2);
    group.run(Duration::from_secs(3));
    let [_, sound, restored] = [0, 1, 2].map(|index| group.voters[index].voter.acceptor());
    assert_eq!((restored.accepted(), restored.commit()), (sound.accepted(), sound.commit()));
}

/// A has committed up to LSN 5,000 in epoch 2 and is dead. B runs at this position.
fn mirror_of_dead_primary(members: &[InstanceId], position: ReplicaPosition) -> Group {
    let mut group = Group::with_members(3, members);
    group.start_primary(5_000);
    group.run(Duration::from_secs(2));
    group.restart_voters();
    group.start(1, position);
    group.kill_primary();
    group
}

/// Returns a pair, in which B has held every commit.
fn rolled_back_mirror(position: ReplicaPosition) -> Group {
    let mut group = mirror_of_dead_primary(&[A, B], position);
    group.run(Duration::from_secs(3));
    group
}

#[test]
fn a_member_of_three_that_lags_leaves_the_first_chance_to_the_others_and_then_takes_over() {
    let mut alone = mirror_of_dead_primary(&INSTANCES, position(2, 4_999));
    alone.run(Duration::from_secs(3));
    assert_eq!(alone.primary(), Some(1));
    let commit = alone.process(1).client.recorded().unwrap().commit;
    assert_eq!(commit, DurableMark { epoch: 2, lsn: Lsn(5_000) }, "it has to fetch this");

    let mut group = mirror_of_dead_primary(&INSTANCES, position(2, 4_999));
    group.start(2, position(2, 5_000));
    group.step(2, Input::PrimarySilence(Some(Duration::MAX)));
    group.run(Duration::from_secs(3));
    assert_eq!(group.primary(), Some(2));
}

#[test]
fn a_lost_member_does_not_take_over() {
    let lost = ReplicaPosition { is_lost: true, ..position(2, 5_000) };
    let mut group = mirror_of_dead_primary(&INSTANCES, lost);
    group.run(Duration::from_secs(3));
    assert!(group.voters.iter().all(|host| host.voter.acceptor().promised().number == 2));
}

#[test]
fn a_rolled_back_mirror_of_a_pair_says_why_it_does_not_take_over() {
    // A short log, a long one of an older epoch, and a short one that follows a later primary.
    for rolled_back in [position(2, 4_999), position(1, 9_000), position(3, 4_999)] {
        let group = rolled_back_mirror(rolled_back);
        assert!(group.voters.iter().all(|host| host.voter.acceptor().promised().number == 2));
        let reasons = group.process(1).count(
            |event| matches!(event, Event::RolledBack { text } if text.contains("lacks commits")),
        );
        assert_eq!(reasons, 1, "{rolled_back:?}");
    }
}

#[test]
fn a_rolled_back_mirror_is_not_activated() {
    let mut group = rolled_back_mirror(position(2, 3_000));
    group.step(1, Input::Activate { op: 1 });
    group.run(Duration::from_millis(50));

    let is_data_loss = |action: &Action| matches!(action, Action::Denied { denial, .. } if denial.reason == DenialReason::DataLoss);
    assert!(group.process(1).actions.iter().any(is_data_loss));
    assert_eq!(group.process(1).client.recorded(), None);
}

#[test]
fn a_rolled_back_primary_restarts_below_its_floor_and_does_not_hold_up_a_takeover() {
    let mut group = Group::new(3);
    group.start_primary(5_000);
    group.run(Duration::from_secs(2));
    group.restart_voters();
    group.start(0, position(1, 1_000));

    let config = group.process(0).notified().unwrap();
    assert_eq!(config.replica(A).unwrap().durable, DurableMark { epoch: 2, lsn: Lsn(5_000) });
    group.start(1, position(2, 5_000));
    group.step(1, Input::PrimarySilence(Some(Duration::MAX)));
    group.run(Duration::from_secs(2));
    assert_eq!(group.primary(), Some(1));
}

//! Tests of the quorum client: starts, activations, changes, refusals and competing candidates.
//!
//! Three of them replay counterexamples that the model checker found in earlier drafts of the
//! rules.

use std::time::Duration;

use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_replica::Initiator;
use outrigger_replica::internals::Rules;
use outrigger_replica::internals::voters::{
    Acceptor, Action, Event, Input, PaxosRequest, QuorumClient, QuorumOptions, RegisterValue,
    VoterChange, VoterId, VoterList, VoterReply, VoterRequest,
};
use outrigger_wal::{Epoch, InstanceId, Micros};

use crate::configs::{A, B, C, CLUSTER, epoch, next, pair};

const TAKEOVER_MILLIS: u32 = 1_000;
const TAKEOVER: Duration = Duration::from_millis(TAKEOVER_MILLIS as u64);

/// A candidate, with its undelivered requests.
struct Candidate {
    me: InstanceId,
    client: QuorumClient,
    requests: Vec<VoterRequest>,
    out: Vec<Action>,
}

/// The voters. The test delivers the messages.
struct TestQuorum {
    voters: Vec<Acceptor>,
    now: Micros,
    seeds: u128,
    /// How long each voter has not heard the primary.
    silence_millis: [u32; 3],
    /// Interval at which a candidate created from now on watches the voters.
    watch_interval: Duration,
}

impl TestQuorum {
    fn new(voters: usize) -> Self {
        let value = RegisterValue { config: pair(), voters: list(voters) };
        let voter = |voter_id| Acceptor::create(CLUSTER, voter_id, value.clone()).unwrap();
        Self {
            voters: value.voters.voter_ids().map(voter).collect(),
            now: Micros(0),
            seeds: 0,
            silence_millis: [0; 3],
            watch_interval: Duration::from_secs(1),
        }
    }

    fn candidate(&mut self, me: InstanceId) -> Candidate {
        self.seeds += 1;
        let list = list(self.voters.len());
        let options = QuorumOptions::default()
            .with_takeover(Some(TAKEOVER))
            .with_watch_interval(self.watch_interval);

        let seed = self.seeds << 70;
        let quorum_client =
            QuorumClient::new(CLUSTER, me, &list, options, Rules::all(), seed, self.now);
        Candidate { me, client: quorum_client, requests: Vec::new(), out: Vec::new() }
    }

    fn step(&self, candidate: &mut Candidate, event: Input) {
        let mut out = Vec::new();
        candidate.client.step(self.now, event, &mut out);
        for out in out {
            match out {
                Action::Send(ask) => candidate.requests.push(ask),
                out => candidate.out.push(out),
            }
        }
    }

    /// Creates a voter that is in no list yet.
    fn join(&mut self) -> VoterId {
        let id = VoterId(self.voters.len().try_into().unwrap());
        let accepted = self.voters[0].accepted().clone();
        self.voters.push(Acceptor::join(CLUSTER, id, accepted).unwrap());
        id
    }

    fn advance(&mut self, candidate: &mut Candidate, span: Duration) {
        self.now = self.now.plus(span);
        self.step(candidate, Input::Tick);
    }

    fn vote(&mut self, ask: &VoterRequest) -> VoterReply {
        let at = usize::try_from(ask.voter.0).unwrap();
        let voter = &mut self.voters[at];
        let (next, say) = voter.step(ask, Rules::all());
        *voter = next.unwrap_or_else(|| voter.clone());
        let silence = self.silence_millis.get(at).copied();
        VoterReply { primary_silence_millis: silence.unwrap_or_default(), ..say }
    }

    /// Delivers all requests to these voters, including the ones that follow from their replies;
    /// the rest is lost.
    fn deliver(&mut self, candidate: &mut Candidate, voter_ids: &[u64]) {
        while !candidate.requests.is_empty() {
            self.deliver_once(candidate, voter_ids);
        }
    }

    /// Delivers the current requests to these voters.
    fn deliver_once(&mut self, candidate: &mut Candidate, voter_ids: &[u64]) {
        for ask in std::mem::take(&mut candidate.requests) {
            if voter_ids.contains(&ask.voter.0) {
                let say = self.vote(&ask);
                self.step(candidate, Input::Reply(say));
            }
        }
    }

    /// Starts a coordinator process: its replica reads the configuration, and takes a new epoch if
    /// it is the primary.
    fn start(
        &mut self,
        candidate: &mut Candidate,
        nonce: u128,
        voter_ids: &[u64],
    ) -> Option<ShardConfig> {
        self.step(candidate, Input::Read);
        self.deliver(candidate, voter_ids);
        let told = candidate.recorded()?;
        if told.primary != candidate.me {
            return Some(told);
        }

        let epoch = Epoch { number: told.epoch.number + 1, nonce };
        let new = next(&told, |new| new.epoch = epoch);
        self.swap(candidate, &told, &new);
        self.deliver(candidate, voter_ids);
        candidate.recorded()
    }

    fn swap(&self, candidate: &mut Candidate, seen: &ShardConfig, new: &ShardConfig) {
        let seen = seen.version;
        let new = new.clone();
        let by = Initiator::Instance(candidate.me);
        self.step(candidate, Input::Swap { seen, new, by });
    }
}

impl Candidate {
    /// Returns the configuration that the candidate's own replica was told last.
    fn recorded(&self) -> Option<ShardConfig> {
        self.out.iter().rev().find_map(|out| match out {
            Action::Recorded { config } => Some(config.clone()),
            _ => None,
        })
    }

    fn denied(&self) -> Option<&str> {
        self.out.iter().rev().find_map(|out| match out {
            Action::Denied { denial, .. } => Some(denial.text.as_str()),
            _ => None,
        })
    }

    fn activated(&self) -> Option<(ShardConfig, &str)> {
        self.out.iter().rev().find_map(|out| match out {
            Action::Activated { config, text, .. } => Some((config.clone(), text.as_str())),
            _ => None,
        })
    }

    fn deposed_by(&self) -> Option<InstanceId> {
        self.out.iter().rev().find_map(|out| match out {
            Action::Event(Event::Deposed { primary, .. }) => Some(*primary),
            _ => None,
        })
    }

    fn is_coordinator(&self) -> bool {
        self.client.recorded().is_some()
    }
}

fn list(voters: usize) -> VoterList {
    VoterList::new(vec![Vec::new(); voters])
}

fn without(config: &ShardConfig, gone: InstanceId) -> ShardConfig {
    next(config, |new| {
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == gone) {
            replica.is_member = false;
        }
    })
}

const ALL: [u64; 3] = [0, 1, 2];
const ACTIVATE: Input = Input::Activate { op: 1 };

#[test]
fn a_start_takes_a_new_epoch_and_version_with_the_requested_nonce() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let config = quorum.start(&mut a, 42, &[0, 1]).unwrap();
    assert_eq!((config.epoch, config.version), (Epoch { number: 2, nonce: 42 }, ConfigVersion(6)));
    assert!(a.is_coordinator());

    quorum.advance(&mut a, Duration::from_millis(200));
    quorum.deliver(&mut a, &ALL);
    assert_eq!(&quorum.voters[2].accepted().config, &config, "a voter that returns catches up");
}

#[test]
fn a_minority_cannot_start_a_coordinator_and_the_missing_voters_are_reported() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    assert_eq!(quorum.start(&mut a, 42, &[1]), None);

    quorum.advance(&mut a, Duration::from_secs(3));
    let missing = vec![VoterId(0), VoterId(2)];
    let event = Event::NoMajority { answered: 1, voters: 3, missing };
    assert!(a.out.contains(&Action::Event(event)));
    assert!(quorum.start(&mut a, 43, &ALL).is_some(), "the client keeps asking");
}

#[test]
fn changes_are_serialized_and_a_retry_repeats_the_same_proposal() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let config = quorum.start(&mut a, 42, &ALL).unwrap();
    let alone = without(&config, B);
    quorum.swap(&mut a, &config, &alone);

    let first = a.requests.clone();
    quorum.deliver_once(&mut a, &[0]);
    let other = next(&config, |_| {});
    quorum.swap(&mut a, &config, &other);
    assert!(
        a.requests.is_empty(),
        "the next change waits until a majority has accepted the last one"
    );

    quorum.advance(&mut a, Duration::from_millis(200));
    assert_eq!(
        a.requests,
        first[1..],
        "the same id, numbers and value go to the voters that have \
                                    not replied"
    );

    quorum.deliver(&mut a, &[1]);
    assert_eq!(a.recorded(), Some(alone.clone()));
    quorum.swap(&mut a, &config, &other);
    assert_eq!(a.recorded(), Some(alone), "a stale proposer gets the current configuration");
}

#[test]
fn duplicate_late_and_foreign_replies_are_ignored() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let config = quorum.start(&mut a, 42, &ALL).unwrap();
    quorum.swap(&mut a, &config, &without(&config, B));

    let ask = a.requests[0].clone();
    let say = quorum.vote(&ask);
    let told = a.out.len();
    for _ in 0..5 {
        quorum.step(&mut a, Input::Reply(say.clone()));
    }

    let stranger = VoterReply { voter: VoterId(9), ..say.clone() };
    let other_op = VoterReply { voter: VoterId(1), op: say.op - 1, ..say.clone() };
    let cluster = outrigger_wal::ClusterId(1);
    let other_cluster = VoterReply { voter: VoterId(1), cluster, ..say };
    for say in [stranger, other_op, other_cluster] {
        quorum.step(&mut a, Input::Reply(say));
    }
    assert_eq!(a.out.len(), told, "duplicate replies of one voter are no majority");

    quorum.deliver(&mut a, &[1]);
    assert!(!a.recorded().unwrap().is_member(B));
}

#[test]
fn an_in_sync_standby_is_activated_and_the_old_coordinator_learns_it_from_the_voters() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let mut b = quorum.candidate(B);
    quorum.start(&mut a, 42, &ALL);
    quorum.step(&mut b, ACTIVATE);
    quorum.deliver(&mut b, &[1, 2]);

    let (config, _) = b.activated().unwrap();
    assert_eq!((config.primary, config.epoch.number, config.version), (B, 3, ConfigVersion(7)));
    assert!(config.is_member(A), "the in-sync set does not change with the epoch");

    // The old coordinator learns of it at its next check, and takes no new epoch.
    quorum.advance(&mut a, Duration::from_secs(1));
    quorum.deliver(&mut a, &ALL);
    quorum.advance(&mut a, Duration::from_millis(200));
    quorum.deliver(&mut a, &ALL);
    assert_eq!((a.deposed_by(), a.is_coordinator()), (Some(B), false));
    assert_eq!(a.recorded(), Some(config.clone()));

    // Its next process learns of it, too.
    let mut again = quorum.candidate(A);
    assert_eq!(quorum.start(&mut again, 43, &ALL), Some(config));
    assert!(!again.is_coordinator());
}

#[test]
fn a_refused_activation_changes_nothing() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let mut b = quorum.candidate(B);
    let config = quorum.start(&mut a, 42, &ALL).unwrap();
    quorum.swap(&mut a, &config, &without(&config, B));
    quorum.deliver(&mut a, &ALL);

    let before = quorum.voters.clone();
    quorum.step(&mut b, ACTIVATE);
    quorum.deliver(&mut b, &ALL);
    assert!(b.denied().unwrap().contains("not in sync"));
    assert_eq!(quorum.voters, before);
    assert!(a.is_coordinator());
}

#[test]
fn an_instance_without_a_catalog_replica_is_refused_with_advice() {
    let mut quorum = TestQuorum::new(3);
    let mut c = quorum.candidate(C);
    quorum.step(&mut c, ACTIVATE);
    quorum.deliver(&mut c, &ALL);
    assert!(c.denied().unwrap().contains("was removed as a replica"));
    c.out.clear();

    quorum.step(&mut c, Input::Read);
    quorum.deliver(&mut c, &ALL);
    assert!(c.out.iter().any(|out| matches!(out, Action::Event(Event::NotAReplica { .. }))));
}

#[test]
fn a_preempted_coordinator_takes_a_new_epoch_while_it_is_still_primary() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let mut b = quorum.candidate(B);
    let config = quorum.start(&mut a, 42, &ALL).unwrap();

    // An activation that stops after its promises.
    quorum.step(&mut b, ACTIVATE);
    quorum.deliver_once(&mut b, &ALL);
    quorum.deliver_once(&mut b, &ALL);
    quorum.swap(&mut a, &config, &without(&config, B));
    quorum.deliver(&mut a, &ALL);
    assert!(!a.is_coordinator(), "rejected by the voters that promised");

    quorum.advance(&mut a, Duration::from_millis(200));
    quorum.deliver(&mut a, &ALL);
    let config = a.recorded().unwrap();
    assert_eq!((config.primary, config.epoch.number), (A, 4), "above the promised epoch");
    assert!(config.is_member(B), "no voter accepted the change");
}

#[test]
fn two_competing_candidates_end_with_one_coordinator() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let mut b = quorum.candidate(B);
    quorum.start(&mut a, 42, &ALL);
    quorum.step(&mut b, ACTIVATE);

    let config = a.recorded().unwrap();
    for turn in 0..40 {
        quorum.swap(&mut a, &config, &without(&config, B));
        quorum.deliver_once(&mut a, &ALL);
        quorum.deliver_once(&mut b, &ALL);
        quorum.advance(&mut a, Duration::from_millis(30 + turn));
        quorum.advance(&mut b, Duration::from_millis(60));
        assert!(
            !(a.is_coordinator() && b.is_coordinator())
                || a.client.recorded().unwrap().epoch != b.client.recorded().unwrap().epoch
        );
    }

    for _ in 0..5 {
        quorum.deliver(&mut a, &ALL);
        quorum.deliver(&mut b, &ALL);
        quorum.advance(&mut a, Duration::from_secs(1));
        quorum.advance(&mut b, Duration::from_secs(1));
    }
    assert!(a.is_coordinator() != b.is_coordinator(), "exactly one of them is the coordinator");
}

#[test]
fn a_value_held_by_a_minority_is_accepted_again_before_its_coordinator_acts() {
    // Counterexample 1: A proposes {A}, one voter accepts, A crashes. A restarts with two voters,
    // reads {A} and commits alone. B is activated by the other two, reads {A,B}, and lacks the
    // commit.
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let mut b = quorum.candidate(B);
    let config = quorum.start(&mut a, 42, &ALL).unwrap();
    quorum.swap(&mut a, &config, &without(&config, B));
    quorum.deliver_once(&mut a, &[0]);

    let mut a = quorum.candidate(A);
    quorum.step(&mut a, Input::Read);
    for _ in 0..2 {
        // A reads and gets its promises; its accept requests are lost.
        quorum.deliver_once(&mut a, &ALL);
    }

    quorum.advance(&mut a, Duration::ZERO);
    assert!(!a.is_coordinator(), "not before a majority has accepted it again");
    let told = a.recorded();
    assert!(told.is_none_or(|told| told.is_member(B)), "no replica commits alone");

    quorum.step(&mut b, ACTIVATE);
    quorum.deliver(&mut b, &[1, 2]);
    assert!(b.is_coordinator());
    assert!(b.recorded().unwrap().is_member(A));

    quorum.deliver(&mut a, &ALL);
    assert!(!a.is_coordinator(), "its epoch has ended");
}

#[test]
fn a_start_is_checked_like_an_activation() {
    // Counterexample 2: B is activated and shrinks the set to {B}. A, which had read before, starts
    // with a majority.
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let mut b = quorum.candidate(B);

    quorum.step(&mut a, Input::Read);
    quorum.deliver(&mut a, &ALL);
    let told = a.recorded().unwrap();
    quorum.swap(&mut a, &told, &next(&told, |new| new.epoch = epoch(2)));

    let late = std::mem::take(&mut a.requests);
    quorum.step(&mut b, ACTIVATE);
    quorum.deliver(&mut b, &[1, 2]);

    let config = b.recorded().unwrap();
    quorum.swap(&mut b, &config, &without(&config, A));
    quorum.deliver(&mut b, &[1, 2]);
    a.requests = late;
    quorum.deliver(&mut a, &[0, 1]);
    assert!(!a.is_coordinator());
    assert_eq!(a.deposed_by(), Some(B));
}

#[test]
fn a_version_is_never_used_for_two_values() {
    // Counterexample 3: one voter accepts version 6 = {A,B}, and another one version 6 = {A}. B is
    // activated on the first value; the third voter completes the second one.
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let config = quorum.start(&mut a, 42, &ALL).unwrap();
    quorum.swap(&mut a, &config, &without(&config, B));
    quorum.deliver(&mut a, &ALL);

    let alone = a.recorded().unwrap();
    let grown = next(&alone, |new| new.replicas[1].is_member = true);
    quorum.swap(&mut a, &alone, &grown);
    quorum.deliver_once(&mut a, &[0]);

    // A abandons the grow with the same version: not before the first proposal is decided.
    let given_up = next(&alone, |_| {});
    quorum.swap(&mut a, &alone, &given_up);
    assert!(a.requests.is_empty());

    // A voter that gets both keeps the first.
    let accept = |config: &ShardConfig, voter_id| VoterRequest {
        cluster: CLUSTER,
        voter: VoterId(voter_id),
        from: A,
        op: 0,
        request: PaxosRequest::Accept {
            value: RegisterValue { config: config.clone(), voters: list(3) },
        },
    };

    let before = quorum.voters[0].clone();
    quorum.vote(&accept(&given_up, 0));
    assert_eq!(quorum.voters[0], before);

    quorum.advance(&mut a, Duration::from_millis(200));
    quorum.deliver(&mut a, &[1]);
    let recorded = a.recorded().unwrap();
    assert!(recorded.version == grown.version);
    assert!(recorded.is_member(B));
}

#[test]
fn an_activation_without_a_majority_is_refused_and_changes_nothing() {
    let mut quorum = TestQuorum::new(3);
    let mut b = quorum.candidate(B);
    quorum.step(&mut b, ACTIVATE);
    quorum.deliver(&mut b, &[2]);
    quorum.advance(&mut b, Duration::from_secs(3));
    assert!(b.denied().unwrap().contains("1 of 3 voters answered, not 0, 1"));
    assert_eq!(quorum.voters[2].promised(), epoch(1), "no voter promised anything");

    let lacks_majority = |action: &Action| matches!(action, Action::Denied { denial, .. } if denial.reason == outrigger_replica::internals::DenialReason::NoMajority);
    assert!(b.out.iter().any(lacks_majority));
}

#[test]
fn one_voter_is_its_own_majority_and_two_need_both() {
    for (voters, voter_ids, starts) in
        [(1, vec![0], true), (2, vec![1], false), (2, vec![0, 1], true)]
    {
        let mut quorum = TestQuorum::new(voters);
        let mut a = quorum.candidate(A);
        assert_eq!(quorum.start(&mut a, 42, &voter_ids).is_some(), starts, "{voters} voters");
    }
}

// Changes of the voters.

fn replace(old: u64, new: VoterId) -> Input {
    let add = vec![(new, vec!["new:1".to_owned()])];
    Input::ChangeVoters(VoterChange { remove: Some(VoterId(old)), add })
}

fn voter_ids(candidate: &Candidate) -> Vec<u64> {
    candidate.client.recorded_voters().unwrap().voter_ids().map(|voter| voter.0).collect()
}

#[test]
fn a_voter_is_replaced_by_majorities_of_the_old_and_the_new_list() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    quorum.start(&mut a, 42, &ALL).unwrap();

    let new = quorum.join();
    quorum.step(&mut a, replace(0, new));
    let again = a.requests.clone();
    quorum.deliver(&mut a, &[2, 3]);
    assert_eq!(voter_ids(&a), ALL, "only one of the old voters has agreed");

    quorum.step(&mut a, replace(1, VoterId(4)));
    assert!(a.requests.is_empty(), "one change at a time");
    a.requests = again;
    quorum.deliver(&mut a, &[1, 2, 3]);
    assert_eq!(voter_ids(&a), [1, 2, 3]);
    assert!(a.client.recorded_voters().is_some_and(|list| !list.is_changing()));

    // The replaced voter counts no more.
    let recorded = a.recorded().unwrap();
    quorum.swap(&mut a, &recorded, &without(&recorded, B));
    quorum.deliver(&mut a, &[0, 1]);
    assert_eq!(a.recorded().unwrap(), recorded);

    quorum.advance(&mut a, Duration::from_millis(200));
    quorum.deliver(&mut a, &[3]);
    assert!(!a.recorded().unwrap().is_member(B));
}

#[test]
fn a_voter_that_has_moved_is_asked_at_its_new_address() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    quorum.start(&mut a, 42, &ALL).unwrap();
    quorum.step(&mut a, replace(1, VoterId(1)));
    quorum.deliver(&mut a, &ALL);
    assert_eq!(voter_ids(&a), ALL);
    assert_eq!(a.client.addresses(VoterId(1)), ["new:1"]);
}

#[test]
fn a_candidate_with_an_old_list_finds_the_new_voters() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    quorum.start(&mut a, 42, &ALL).unwrap();

    let new = quorum.join();
    quorum.step(&mut a, replace(0, new));
    quorum.deliver(&mut a, &[1, 2, 3]);

    let mut b = quorum.candidate(B);
    quorum.step(&mut b, ACTIVATE);
    quorum.deliver(&mut b, &[0, 1]);
    assert!(b.activated().is_none(), "one of the current voters is no majority");

    quorum.advance(&mut b, Duration::from_millis(200));
    quorum.deliver(&mut b, &[1, 3]);
    assert_eq!(b.activated().unwrap().0.primary, B);
    assert_eq!(voter_ids(&b), [1, 2, 3]);
}

#[test]
fn a_change_of_the_voters_that_a_primary_left_pending_is_finished_by_the_next() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    quorum.start(&mut a, 42, &ALL).unwrap();

    let new = quorum.join();
    quorum.step(&mut a, replace(0, new));
    quorum.deliver_once(&mut a, &[1]);

    let mut b = quorum.candidate(B);
    quorum.step(&mut b, ACTIVATE);
    quorum.deliver(&mut b, &[0, 1]);
    assert!(b.activated().is_none(), "the new list needs a majority, too");

    quorum.advance(&mut b, Duration::from_millis(200));
    quorum.deliver(&mut b, &[0, 1, 3]);
    assert_eq!(voter_ids(&b), [1, 2, 3]);
}

// Takeover without an operator.

/// Starts A as the primary, and returns the voters, A, and B, which is in sync.
fn primary_and_mirror() -> (TestQuorum, Candidate, Candidate) {
    let mut quorum = TestQuorum::new(3);
    let mut primary = quorum.candidate(A);
    let mut mirror = quorum.candidate(B);
    assert_eq!(quorum.start(&mut primary, 7, &[0, 1, 2]).unwrap().primary, A);
    quorum.start(&mut mirror, 8, &[0, 1, 2]);
    (quorum, primary, mirror)
}

#[test]
fn a_mirror_takes_over_when_a_majority_does_not_hear_the_primary() {
    let (mut quorum, mut primary, mut mirror) = primary_and_mirror();
    quorum.silence_millis = [0, TAKEOVER_MILLIS, TAKEOVER_MILLIS];
    quorum.step(&mut mirror, Input::PrimarySilence(Some(TAKEOVER - Duration::from_millis(1))));
    assert!(mirror.requests.is_empty(), "the mirror has heard its primary");

    quorum.step(&mut mirror, Input::PrimarySilence(Some(TAKEOVER)));
    quorum.deliver(&mut mirror, &[1, 2]);
    let recorded = mirror.recorded().unwrap();
    assert_eq!((recorded.primary, recorded.epoch.number), (B, 3));

    // The old primary can record nothing any more.
    let old = primary.recorded().unwrap();
    quorum.swap(&mut primary, &old, &next(&old, |new| new.replicas[1].is_member = false));
    quorum.deliver(&mut primary, &[0, 1, 2]);
    assert_eq!(primary.recorded().unwrap(), old);
}

/// A mirror reads the configuration again and again. If the notice were dropped then, nobody would
/// take over from a primary that has ended its epoch.
#[test]
fn a_mirror_takes_over_in_a_switchover_although_it_is_reading() {
    let (mut quorum, _, mut mirror) = primary_and_mirror();
    quorum.step(&mut mirror, Input::Read);
    quorum.step(&mut mirror, Input::PrimarySteppedDown);
    quorum.deliver(&mut mirror, &[0, 1, 2]);
    assert_eq!(mirror.recorded().unwrap().primary, B);
}

#[test]
fn a_mirror_that_alone_does_not_hear_the_primary_leaves_it_alone() {
    let (mut quorum, _, mut mirror) = primary_and_mirror();
    quorum.silence_millis = [0, 0, TAKEOVER_MILLIS];
    for _ in 0..20 {
        quorum.step(&mut mirror, Input::PrimarySilence(Some(Duration::MAX)));
        quorum.deliver(&mut mirror, &[0, 1, 2]);
        quorum.advance(&mut mirror, Duration::from_millis(100));
    }

    assert_eq!(mirror.recorded().unwrap().primary, A);
    assert!(quorum.voters.iter().all(|voter| voter.promised().number == 2), "no vote was taken");
}

#[test]
fn a_replica_that_is_not_in_sync_does_not_take_over() {
    let (mut quorum, mut primary, mut mirror) = primary_and_mirror();
    let old = primary.recorded().unwrap();
    let alone = next(&old, |new| {
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == B) {
            replica.is_member = false;
        }
    });
    quorum.swap(&mut primary, &old, &alone);
    quorum.deliver(&mut primary, &[0, 1, 2]);
    quorum.silence_millis = [u32::MAX; 3];
    quorum.step(&mut mirror, Input::PrimarySilence(Some(Duration::MAX)));
    quorum.deliver(&mut mirror, &[0, 1, 2]);
    assert_eq!(mirror.recorded().unwrap().primary, A);
    assert!(mirror.requests.is_empty());
}

#[test]
fn a_frequent_watch_does_not_put_off_the_repetition_of_a_lost_request() {
    let mut quorum =
        TestQuorum { watch_interval: Duration::from_millis(100), ..TestQuorum::new(3) };
    let mut primary = quorum.candidate(A);
    let old = quorum.start(&mut primary, 7, &[0, 1, 2]).unwrap();
    let alone = next(&old, |new| new.replicas[1].is_member = false);
    quorum.swap(&mut primary, &old, &alone);
    primary.requests.clear();

    // The watch is more frequent than the repetition.
    for _ in 0..20 {
        quorum.advance(&mut primary, Duration::from_millis(100));
        quorum.deliver(&mut primary, &[0, 1, 2]);
    }
    assert!(!primary.recorded().unwrap().is_member(B));
}

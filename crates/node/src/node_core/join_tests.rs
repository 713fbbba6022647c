//! Tests of the decisions about a node that adds itself. Each guard is tried without its rule too.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::{MinInSync, ReplicaKind};
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::voters::{
    MemberKind, MemberStep, NodeId, RegisterValue, VoterId,
};
use outrigger_replica::internals::{Rule, Rules};
use outrigger_wal::{ClusterId, InstanceId};

use super::bootstrap::tests::{empty, first, member, survey};
use super::bootstrap::{EntryStep, first_value};
use super::description::{Description, Survey};
use super::replacement::Silence;
use super::seeds::{foreign_directory, seed_step};
use super::self_join::{Admission, JoinDenial, Joiner, MAX_JOINED_NODES};
use super::tests::Member;
use super::{
    Action, FileJob, Input, JoinOptions, JoinRefusal, MemberChange, QuestionId, Request, RequestId,
    Response,
};

const GROUP: ClusterId = ClusterId(1);

/// Returns an empty node whose seeds are `a`, `b` and `c`.
fn joiner(address: &str) -> Description {
    Description { join: Some(MemberKind::Replica), wants_bootstrap: true, ..empty(address, 9) }
}

fn primary(address: &str, group: u128) -> Description {
    let generation_state = GenerationState::new(ClusterId(group));
    let join = Some(MemberKind::Replica);
    let removals = Some(0);
    Description {
        is_primary: true,
        join,
        generation_state,
        removals,
        ..member(address, group, true)
    }
}

/// Returns a node that has created its vote before any removal, and could use it.
fn applying(address: &str, kind: MemberKind) -> Description {
    let mut node = Description { join: Some(kind), may_vote: true, ..member(address, 1, true) };
    node.vote.as_mut().unwrap().removals_seen = Some(0);
    node
}

fn as_joiner(node: &Description) -> Joiner {
    Joiner::at(&node.address, node, GROUP, Rules::all()).unwrap()
}

fn alone() -> RegisterValue {
    first_value(&[&empty("a", 1)], 1)
}

fn decide(
    value: &RegisterValue,
    node: &Description,
    rules: Rules,
) -> Result<MemberStep, JoinDenial> {
    Admission { value, setting: None, silences: &[], rules }.next_step(&as_joiner(node), &[])
}

fn join_all(value: RegisterValue, nodes: &[Description]) -> RegisterValue {
    join_beside(value, nodes, None, &[])
}

/// Lets these nodes ask in turn until nothing changes any more.
fn join_beside(
    mut value: RegisterValue,
    nodes: &[Description],
    setting: Option<MinInSync>,
    silences: &[(VoterId, Silence)],
) -> RegisterValue {
    let joiners: Vec<_> = nodes.iter().map(as_joiner).collect();
    for joiner in joiners.iter().cycle().take(6 * nodes.len()) {
        let admission = Admission { value: &value, setting, silences, rules: Rules::all() };
        match admission.next_step(joiner, &joiners) {
            Ok(MemberStep::Replicas(config)) => value.config = config,
            Ok(MemberStep::Voters(change)) => {
                let joint = value.voters.change(change).unwrap();
                value.voters = joint.iter().map(|(voter, at)| (voter, at.to_vec())).collect();
            }
            // The primary changes the recorded set when the replica has caught up.
            Ok(MemberStep::Wait(_)) => {
                let displaced = value.config.displaced_by(joiner.node.instance);
                for replica in &mut value.config.replicas {
                    replica.is_member |= replica.instance == joiner.node.instance;
                    replica.is_member &= Some(replica.instance) != displaced;
                }
            }
            _ => {}
        }
    }
    value
}

fn vote_at(value: &RegisterValue, address: &str) -> VoterId {
    value.voters.iter().find(|(_, at)| *at == [address]).unwrap().0
}

fn refusal(step: &EntryStep) -> Option<JoinRefusal> {
    match step {
        EntryStep::Refused(refusal, _) => Some(*refusal),
        _ => None,
    }
}

#[test]
fn only_the_first_seed_bootstraps_alone_and_only_if_every_seed_is_empty() {
    let step = |me: &Description, others: Survey| seed_step(me, &others, &[], None, Rules::all());
    let bootstraps = |step| matches!(step, EntryStep::Bootstrap { .. });
    let [a, b, c] = ["a", "b", "c"].map(joiner);

    let first = first_value(&[&a], 1);
    assert_eq!(step(&a, survey([b.clone(), c.clone()])), EntryStep::Bootstrap { first });
    assert!(!bootstraps(step(&b, survey([a.clone(), c.clone()]))));
    assert!(!bootstraps(step(&a, survey([b.clone()]))), "c may be a survivor");
    assert!(!bootstraps(step(&a, survey([b.clone(), member("c", 2, true)]))));

    let named = seed_step(&a, &survey([b.clone(), c.clone()]), &[], Some(GROUP), Rules::all());
    assert!(!bootstraps(named), "a new group would have another id");

    let mut rival = c;
    rival.terms.peers.reverse();
    assert!(!bootstraps(step(&a, survey([b, rival]))));
}

#[test]
fn a_seed_is_not_its_own_second_seed() {
    let mut me = joiner("a");
    me.terms.peers = ["a", "alias"].map(str::to_owned).to_vec();
    let others = Survey::from([("alias".to_owned(), me.clone())]);

    let step = seed_step(&me, &others, &[], None, Rules::all());
    assert!(matches!(step, EntryStep::Blocked(_)), "{step:?}");
}

#[test]
fn no_node_suggests_a_bootstrap_while_a_seed_is_silent() {
    for address in ["a", "d"] {
        let me = Description { wants_bootstrap: false, ..joiner(address) };
        let step = seed_step(&me, &survey([joiner("b")]), &[], None, Rules::all());
        let (EntryStep::Wait(reason) | EntryStep::Blocked(reason)) = step else { panic!() };
        assert!(reason.contains("c does not answer") && !reason.contains("init"), "{reason}");
    }
}

/// Introduces the node at `address`, and gives this answer to the question that follows.
fn introduce(node: &mut Member, address: &str, answer: Option<&Description>) {
    let request = Request::Introduce { address: address.to_owned() };
    let actions = node.step(Input::Request { id: RequestId(1), request });
    answer_questions(node, actions, answer);
}

/// Gives the same answer to every question among the actions, and returns all other actions.
fn answer_questions(
    node: &mut Member,
    mut actions: Vec<Action>,
    answer: Option<&Description>,
) -> Vec<Action> {
    let mut others = Vec::new();
    while let Some(action) = actions.pop() {
        if let Action::Ask(question) = action {
            let response = answer.map(|node| Response::Description(Box::new(node.clone())));
            actions.extend(node.step(Input::Answered { question: question.id, response }));
        } else {
            others.push(action);
        }
    }
    others
}

#[test]
fn a_wiped_seed_refuses_init_after_an_introduction_even_if_that_member_falls_silent() {
    let init = |seed: &mut Member, answer| {
        let actions = seed.step(Input::Request { id: RequestId(2), request: Request::Init });
        answer_questions(seed, actions, answer)
    };
    let actions = init(&mut Member::lone_seed(), None);
    assert!(matches!(actions[..], [Action::Files(FileJob::StageFirstState)]), "{actions:?}");

    let survivor = member("b", 1, true);
    for answer in [Some(&survivor), None] {
        let mut seed = Member::lone_seed();
        introduce(&mut seed, "b", answer);

        let mut actions = init(&mut seed, answer);
        actions.extend(seed.step(Input::Tick));
        let is_refused =
            matches!(actions[..], [Action::Respond { response: Response::Refused(_), .. }]);
        assert!(is_refused, "{actions:?}");
    }
}

#[test]
fn a_conflict_is_reported_once_and_only_while_another_group_lists_the_address() {
    let mut node = Member::primary(None, Rules::all());
    introduce(&mut node, "d", Some(&member("d", 1, true)));
    assert_eq!(node.status().address_conflict, None, "it is of the same group");

    let mut unrelated = member("d", 2, true);
    unrelated.vote.as_mut().unwrap().accepted = first_value(&[&empty("d", 2)], 1);
    introduce(&mut node, "d", Some(&unrelated));
    assert_eq!(node.status().address_conflict, None, "its group does not list this node");

    introduce(&mut node, "d", Some(&member("d", 2, true)));
    let conflict = node.status().address_conflict.clone();
    assert!(conflict.is_some());
    introduce(&mut node, "e", Some(&member("e", 2, true)));
    assert_eq!(node.status().address_conflict, conflict);

    node.pass(Duration::from_secs(10));
    assert_eq!(node.status().address_conflict, None);
}

#[test]
fn a_failed_handshake_is_reported_until_it_succeeds_or_no_longer_recurs() {
    let mut node = Member::primary(None, Rules::all());
    let refusal = crate::Error::refused("another secret");
    for address in ["b", "c", "d"] {
        node.step(Input::Handshake { address: address.to_owned(), result: Err(refusal.clone()) });
    }

    node.pass(Duration::from_secs(9));
    node.step(Input::Handshake { address: "b".to_owned(), result: Ok(()) });
    node.step(Input::Handshake { address: "c".to_owned(), result: Err(refusal) });
    assert_eq!(Vec::from_iter(node.status().handshake_errors.keys()), ["c", "d"]);

    node.pass(Duration::from_secs(1));
    assert_eq!(Vec::from_iter(node.status().handshake_errors.keys()), ["c"]);
}

#[test]
fn a_node_that_joins_accepts_no_bootstrap_that_names_it() {
    let named = Description { join: Some(MemberKind::Replica), ..empty("b", 1) };
    let step = seed_step(&named, &survey([member("a", 1, false)]), &[], None, Rules::all());
    assert!(matches!(step, EntryStep::Blocked(_)), "{step:?}");
}

#[test]
fn an_empty_node_joins_neither_of_two_groups_and_no_other_than_the_named_one() {
    let both = survey([primary("a", 1), primary("b", 2)]);
    let other = survey([primary("b", 2)]);

    for (rules, is_enforced) in [(Rules::all(), true), (Rules::without(Rule::S14Group), false)] {
        let unnamed = refusal(&seed_step(&joiner("d"), &both, &[], None, rules));
        assert_eq!(unnamed, is_enforced.then_some(JoinRefusal::SeveralGroups));
        let named = refusal(&seed_step(&joiner("d"), &other, &[], Some(GROUP), rules));
        assert_eq!(named, is_enforced.then_some(JoinRefusal::WrongGroup));
    }

    let step = seed_step(&joiner("d"), &both, &[], Some(GROUP), Rules::all());
    assert_eq!(step, EntryStep::Apply { group: GROUP, accepted: first(1), removals_seen: 0 });
}

#[test]
fn a_group_that_no_seed_belongs_to_gets_back_only_its_own_address() {
    let step = |address| {
        let mut me = joiner(address);
        me.terms.peers = vec!["gone".to_owned()];
        seed_step(&me, &survey([primary("a", 1)]), &[], Some(GROUP), Rules::all())
    };
    assert!(matches!(step("b"), EntryStep::Join { .. }));
    assert!(matches!(step("d"), EntryStep::Blocked(_)));
}

#[test]
fn a_group_that_knows_no_seed_does_not_get_the_node_that_has_inherited_an_address() {
    let mut introducer = primary("a", 1);
    introducer.terms.peers = vec!["first".to_owned()];
    let step = |seed: &str, rules| {
        let mut me = joiner("b");
        me.terms.peers = vec![seed.to_owned()];
        seed_step(&me, &survey([introducer.clone()]), &[], None, rules)
    };

    // The node's seed is silent, or the node is to bootstrap a group of its own.
    for seed in ["silent", "b"] {
        assert_eq!(refusal(&step(seed, Rules::all())), Some(JoinRefusal::WrongGroup));
        assert!(matches!(step(seed, Rules::without(Rule::S14Group)), EntryStep::Join { .. }));
    }
    for seed in ["first", "a", "c"] {
        assert!(matches!(step(seed, Rules::all()), EntryStep::Join { .. }), "{seed}");
    }
}

/// With a count of zero, a group that has forgotten any removal would refuse the node for good.
#[test]
fn an_empty_node_waits_for_a_primary_that_knows_the_count_of_removals() {
    let deposed = Description { removals: None, ..primary("a", 1) };
    let step = seed_step(&joiner("d"), &survey([deposed]), &[], None, Rules::all());
    assert!(matches!(step, EntryStep::Blocked(_)), "{step:?}");
}

#[test]
fn a_seed_of_another_group_stops_a_node_only_while_its_own_group_is_silent() {
    let me = member("b", 1, true);
    assert!(foreign_directory(&me, &survey([primary("a", 2)])).is_some());
    assert!(foreign_directory(&me, &survey([primary("a", 2), member("c", 1, true)])).is_none());
}

#[test]
fn a_primary_that_has_not_opted_in_does_nothing_for_a_join() {
    let is_denied = |join, rules| {
        let mut primary = Member::primary(join, rules);
        let request = Request::Change(MemberChange::Join { address: "d".to_owned() });
        let denied = Response::JoinDenied(JoinDenial::NotAccepted);
        let actions = primary.step(Input::Request { id: RequestId(1), request });
        actions
            .iter()
            .any(|it| matches!(it, Action::Respond { response, .. } if *response == denied))
    };

    assert!(is_denied(None, Rules::all()));
    assert!(!is_denied(None, Rules::without(Rule::S14Consent)));
    assert!(!is_denied(Some(JoinOptions { kind: MemberKind::Replica, group: None }), Rules::all()));
}

/// Lets the node at `address` ask to join, and returns the primary's questions by their addresses.
fn ask_to_join(primary: &mut Member, id: u64, address: &str) -> BTreeMap<String, QuestionId> {
    let request = Request::Change(MemberChange::Join { address: address.to_owned() });
    let mut questions = BTreeMap::new();
    for action in primary.step(Input::Request { id: RequestId(id), request }) {
        if let Action::Ask(question) = action {
            questions.insert(question.to.addresses[0].clone(), question.id);
        }
    }
    questions
}

#[test]
fn a_late_answer_for_one_join_does_not_make_the_primary_forget_another() {
    let join = Some(JoinOptions { kind: MemberKind::Replica, group: None });
    let mut primary = Member::primary(join, Rules::all());
    let earlier = ask_to_join(&mut primary, 1, "d");
    let later = ask_to_join(&mut primary, 2, "e");

    for (address, question) in later.into_iter().chain(earlier) {
        let may_vote = address == "e";
        let node = Description { may_vote, ..applying(&address, MemberKind::Witness) };
        let response = Some(Response::Description(Box::new(node)));
        primary.step(Input::Answered { question, response });
    }

    assert!(ask_to_join(&mut primary, 3, "d").contains_key("e"));
}

#[test]
fn a_join_takes_no_address_but_a_free_one_at_which_the_node_answers() {
    let mut impostor = applying("d", MemberKind::Replica);
    impostor.address = "b".to_owned();

    for (rules, is_enforced) in [(Rules::all(), true), (Rules::without(Rule::S14Address), false)] {
        assert_eq!(Joiner::at("d", &impostor, GROUP, rules).is_none(), is_enforced);
        let step = decide(&alone_with("b"), &impostor, rules);
        assert_eq!(matches!(step, Ok(MemberStep::Refuse(_))), is_enforced, "{step:?}");
    }

    let passive = Description { join: None, ..applying("d", MemberKind::Replica) };
    assert!(Joiner::at("d", &passive, GROUP, Rules::all()).is_none());
}

/// Returns a group of one with a read replica at this address.
fn alone_with(address: &str) -> RegisterValue {
    join_all(alone(), &[applying(address, MemberKind::ReadReplica)])
}

#[test]
fn a_rejoin_displaces_no_member_for_a_node_that_is_elsewhere_or_was_removed() {
    let is_refused = |node: Description, asked: &str, rules| {
        let mut primary = Member::primary(None, rules);
        primary.note_removal(NodeId::Replica(InstanceId(empty("e", 1).instance)));

        let request = Request::Change(MemberChange::Rejoin { address: asked.to_owned() });
        let mut actions = primary.step(Input::Request { id: RequestId(1), request });
        let Some(Action::Ask(question)) = actions.pop() else { panic!("{actions:?}") };

        let response = Some(Response::Description(Box::new(node)));
        let actions = primary.step(Input::Answered { question: question.id, response });
        actions.iter().any(|action| {
            let Action::Respond { response, .. } = action else { return false };
            matches!(response, Response::Refused(_) | Response::JoinDenied(_))
        })
    };
    let at_b = |name| Description { address: "b".to_owned(), ..member(name, 1, true) };

    assert!(!is_refused(at_b("d"), "b", Rules::all()), "it replaces a lost disk");
    assert!(is_refused(at_b("d"), "d", Rules::all()));
    assert!(!is_refused(at_b("d"), "d", Rules::without(Rule::S14Address)));
    assert!(is_refused(at_b("e"), "b", Rules::all()));
    assert!(!is_refused(at_b("e"), "b", Rules::without(Rule::S14Removed)));
}

#[test]
fn joins_leave_an_odd_number_of_voters_who_have_all_caught_up() {
    let replicas = ["b", "c", "d", "e"].map(|address| applying(address, MemberKind::Replica));
    for (joiners, voters) in [(1, 2), (2, 3), (3, 3), (4, 5)] {
        assert_eq!(join_all(alone(), &replicas[..joiners]).voters.len(), voters);
    }

    let pair = first_value(&[&empty("a", 1), &empty("b", 1)], 2);
    assert_eq!(join_all(pair, &replicas[1..2]).voters.len(), 3);

    let behind = Description { may_vote: false, ..replicas[1].clone() };
    let value = join_all(alone(), &[replicas[0].clone(), behind]);
    assert_eq!(value.voters.len(), 2);
    assert_eq!(value.config.kind(InstanceId(replicas[1].instance)), Some(ReplicaKind::ReadReplica));
}

#[test]
fn a_second_replica_forms_a_pair_unless_one_copy_is_configured() {
    let witness = applying("b", MemberKind::Witness);
    assert_eq!(decide(&alone(), &witness, Rules::all()), Err(JoinDenial::NoPartner));

    let replica = [applying("b", MemberKind::Replica)];
    let pair = join_all(alone(), &replica);
    assert_eq!((pair.voters.len(), pair.config.min_in_sync), (2, MinInSync::Two));
    assert_eq!(join_beside(alone(), &replica, Some(MinInSync::One), &[]).voters.len(), 1);
}

#[test]
fn a_learner_replaces_a_voter_that_is_gone_and_waits_for_one_that_may_be_restarting() {
    let learner = applying("d", MemberKind::Replica);
    let value = join_all(first(1), std::slice::from_ref(&learner));
    let silent = vote_at(&value, "b");

    let silences = &[(silent, Silence::Recent)];
    let admission = Admission { value: &value, setting: None, silences, rules: Rules::all() };
    let partner = as_joiner(&applying("e", MemberKind::Witness));
    assert_eq!(admission.next_step(&as_joiner(&learner), &[partner]), Err(JoinDenial::VoterSilent));

    let gone = [(silent, Silence::Lasting)];
    let witness = applying("e", MemberKind::Witness);
    assert_eq!(join_beside(value.clone(), &[witness], None, &gone), value, "it holds no data");

    let members = value.config.members().count();
    let value = join_beside(value, std::slice::from_ref(&learner), None, &gone);
    assert_eq!((value.voters.len(), value.config.members().count()), (3, members));
    assert!(value.voters.addresses(silent).is_none());
    assert!(value.config.is_member(InstanceId(learner.instance)));
    assert!(value.config.is_excluded(InstanceId(empty("b", 1).instance)));
}

#[test]
fn replacements_never_fill_a_group() {
    let names: Vec<_> =
        (b'b'..=b'z').chain(b'A'..=b'Z').map(|it| char::from(it).to_string()).collect();
    let mut value = first_value(&[&empty("a", 1), &empty("b", 1), &empty("c", 1)], 3);
    for step in names.windows(3) {
        let gone = [(vote_at(&value, &step[0]), Silence::Lasting)];
        value = join_beside(value, &[applying(&step[2], MemberKind::Replica)], None, &gone);
        assert_eq!((value.voters.len(), value.config.members().count()), (3, 3));
    }
    assert_eq!(value.config.replicas.len(), 7);
}

#[test]
fn a_witness_that_joins_never_lowers_the_copies_that_a_write_needs() {
    let witness = applying("d", MemberKind::Witness);
    let pair = first_value(&[&empty("a", 1), &empty("b", 1)], 2);
    let value = join_all(pair, std::slice::from_ref(&witness));
    assert_eq!((value.voters.len(), value.config.min_in_sync), (3, MinInSync::Two));

    let value = join_all(alone(), &[witness, applying("b", MemberKind::Replica)]);
    assert_eq!((value.voters.len(), value.config.min_in_sync), (3, MinInSync::Two));
}

#[test]
fn a_removal_keeps_its_node_out_even_when_the_group_has_forgotten_it() {
    let removed = applying("d", MemberKind::Replica);
    let mut innocent = applying("e", MemberKind::Replica);
    let mut value = alone();
    value.voters = value.voters.with_removal(&[NodeId::Replica(InstanceId(removed.instance))]);
    assert!(decide(&value, &innocent, Rules::all()).is_ok());

    for later in 0..100 {
        assert_eq!(decide(&value, &removed, Rules::all()), Err(JoinDenial::Removed));
        value.voters = value.voters.with_removal(&[NodeId::Vote(VoterId(later))]);
    }
    assert!(!value.voters.removals().includes(&as_joiner(&removed).node));

    innocent.vote.as_mut().unwrap().removals_seen = Some(90);
    assert!(decide(&value, &innocent, Rules::all()).is_ok());

    let replaced = Description { holds_log: true, ..innocent };
    assert_eq!(decide(&value, &replaced, Rules::all()), Err(JoinDenial::Removed));
}

#[test]
fn a_full_group_takes_no_further_node() {
    let names = (b'A'..).take(MAX_JOINED_NODES).map(|name| char::from(name).to_string());
    let nodes: Vec<_> = names.map(|name| applying(&name, MemberKind::Replica)).collect();
    let value = join_all(alone(), &nodes);

    assert_eq!(value.members().len(), MAX_JOINED_NODES);
    assert_eq!(decide(&value, nodes.last().unwrap(), Rules::all()), Err(JoinDenial::Full));
}

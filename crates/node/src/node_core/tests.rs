//! Tests of a node that was added a moment ago, so that its sources of the configuration disagree.
//!
//! Real nodes are in these states too briefly for a test to find them there.

use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::voters::{Acceptor, RegisterValue, ReplicaPosition};
use outrigger_replica::{Role, Rules};
use outrigger_wal::{ClusterId, InstanceId, Lsn, Micros};

use super::description::VoteState;
use super::founding::tests::{empty, member};
use super::founding::{first_value, first_voter};
use super::{
    Action, Description, Draws, FileJob, Input, NodeCore, NodeOptions, NodeRole, Phase,
    ReplicaView, Request, RequestId, Response,
};

const GROUP: u128 = 1;

/// Returns a value in which the three nodes vote, and this many of them hold the data.
fn value_with(replicas: usize) -> RegisterValue {
    let nodes = ["a", "b", "c"].map(|address| empty(address, GROUP));
    let mut value = first_value(&nodes.each_ref(), replicas);
    value.config.version.0 = replicas as u64;
    value
}

/// The third node, whose replica has not learned that it was added.
struct Third {
    core: NodeCore,
    replica: ReplicaView,
}

impl Third {
    fn open(accepted: RegisterValue) -> Self {
        let me = empty("c", GROUP);
        let instance = InstanceId(me.instance);
        let draws = Draws { process: 1, group: ClusterId(GROUP), voter: first_voter(instance) };
        let vote = Acceptor::join(draws.group, draws.voter, accepted).unwrap();
        let options = NodeOptions {
            address: me.address,
            previous_address: None,
            client_address: None,
            instance,
            replica_group: Some(draws.group),
            terms: me.terms,
            waits_for_apply: false,
            init: false,
            takeover: Duration::from_secs(1),
            write_timeout: Duration::from_secs(1),
            disk_probe_timeout: Duration::from_secs(1),
            draws,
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
            rebuild_need: None,
            disk_full: None,
            snapshot_refused: None,
            probe_delay: Duration::ZERO,
            asked_ago: Duration::ZERO,
            is_store_busy: false,
            time_ahead: Duration::ZERO,
            state_hash: None,
            differs_at: None,
        };

        let mut third = Self { core: NodeCore::new(options, Some(vote), Micros(0)), replica };
        third.step(Input::FilesDone { job: FileJob::OpenReplica, result: Ok(()) });
        third
    }

    fn step(&mut self, input: Input) -> Vec<Action> {
        let mut actions = Vec::new();
        self.core.step(Micros(0), Some(self.replica.clone()), input, &mut actions);
        actions
    }

    /// Forces this node while only the second one answers, and returns what it does after that.
    fn force(&mut self, known_to_second: RegisterValue) -> Vec<Action> {
        let second = member("b", GROUP, true);
        let vote = second.vote.clone().map(|it| VoteState { accepted: known_to_second, ..it });
        let second = Description { vote, ..second };

        let mut actions = Vec::new();
        for action in self.step(Input::Request { id: RequestId(1), request: Request::ForcePrimary })
        {
            let Action::Ask(question) = action else {
                actions.push(action);
                continue;
            };

            let is_answered = question.to.addresses == ["b"];
            let response = is_answered.then(|| Response::Description(Box::new(second.clone())));
            actions.extend(self.step(Input::Answered { question: question.id, response }));
        }
        actions
    }
}

fn is_refusal(action: &Action) -> bool {
    matches!(action, Action::Respond { response: Response::Refused(_), .. })
}

#[test]
fn a_node_is_a_witness_only_if_the_value_that_has_its_vote_lacks_its_replica() {
    for (replicas, role) in [(2, NodeRole::Witness), (3, NodeRole::Starting)] {
        let mut third = Third::open(value_with(replicas));
        third.core.enter(Phase::Member);
        third.step(Input::ReplicaChanged);

        assert_eq!(third.core.status().role, role);
    }
}

#[test]
fn a_replica_that_only_another_survivor_knows_of_can_be_forced() {
    let actions = Third::open(value_with(2)).force(value_with(3));

    assert!(!actions.iter().any(is_refusal), "{actions:?}");
    assert!(actions.iter().any(|it| matches!(it, Action::AskVoter { .. })), "{actions:?}");
}

#[test]
fn a_witness_cannot_be_forced() {
    let actions = Third::open(value_with(2)).force(value_with(2));

    assert!(actions.iter().any(is_refusal), "{actions:?}");
}

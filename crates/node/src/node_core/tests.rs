//! Tests of a node in states that real nodes are in too briefly, or too rarely, for a test to find
//! them there.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::generation::Standing;
use outrigger_replica::voters::{Acceptor, RegisterValue, ReplicaPosition};
use outrigger_replica::{Role, Rules};
use outrigger_wal::{ClusterId, InstanceId, Lsn, Micros};

use super::founding::tests::empty;
use super::founding::{first_value, first_voter};
use super::{
    Action, Draws, FileJob, ForceRequest, Input, NodeCore, NodeOptions, NodeRole, Phase,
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
    now: Micros,
    log_reads: usize,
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

        let core = NodeCore::new(options, Some(vote), Standing::new(draws.group), Micros(0));
        let mut third = Self { core, replica, now: Micros(0), log_reads: 0 };
        third.step(Input::FilesDone { job: FileJob::OpenReplica, result: Ok(()) });
        third
    }

    fn step(&mut self, input: Input) -> Vec<Action> {
        let mut actions = Vec::new();
        self.core.step(self.now, Some(self.replica.clone()), input, &mut actions);
        actions
    }

    /// Forces a primary without the other nodes, while the log cannot be read.
    fn force_alone(&mut self, nonce: u8) -> Option<Response> {
        let lost = ["a", "b"].map(str::to_owned).into();
        let request = ForceRequest { lost, unix_seconds: nonce.into(), nonce: nonce.into() };
        let id = RequestId(nonce.into());
        let mut inputs =
            VecDeque::from([Input::Request { id, request: Request::ForcePrimary(request) }]);

        for _ in 0..200 {
            self.now = self.now.plus(Duration::from_millis(10));
            for action in self.step(inputs.pop_front().unwrap_or(Input::Tick)) {
                match action {
                    Action::Respond { response, .. } => return Some(response),
                    Action::Ask(question) => {
                        inputs.push_back(Input::Answered { question: question.id, response: None });
                    }
                    Action::Files(job @ FileJob::StandDown(_)) => {
                        self.log_reads += 1;
                        inputs.push_back(Input::LogRead(Err("an I/O error".to_owned())));
                        inputs.push_back(Input::FilesDone { job, result: Ok(()) });
                    }
                    _ => {}
                }
            }
        }
        None
    }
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
fn each_founding_tries_again_to_read_a_log_that_the_last_one_could_not() {
    let mut third = Third::open(value_with(3));
    third.core.enter(Phase::Member);

    for attempt in 1..=3 {
        let response = third.force_alone(attempt);
        assert_eq!(third.log_reads, usize::from(attempt), "{response:?}");
        assert!(matches!(response, Some(Response::InDoubt(_))), "{response:?}");
    }
}

//! Tests of a node that was added a moment ago, so that its sources of the configuration disagree.
//!
//! Real nodes are in these states too briefly for a test to find them there.

use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::generation::Standing;
use outrigger_replica::voters::{Acceptor, RegisterValue, ReplicaPosition};
use outrigger_replica::{Role, Rules};
use outrigger_wal::{ClusterId, InstanceId, Lsn, Micros};

use super::founding::tests::empty;
use super::founding::{first_value, first_voter};
use super::{Action, Draws, FileJob, Input, NodeCore, NodeOptions, NodeRole, Phase, ReplicaView};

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

        let core = NodeCore::new(options, Some(vote), Standing::new(draws.group), Micros(0));
        let mut third = Self { core, replica };
        third.step(Input::FilesDone { job: FileJob::OpenReplica, result: Ok(()) });
        third
    }

    fn step(&mut self, input: Input) -> Vec<Action> {
        let mut actions = Vec::new();
        self.core.step(Micros(0), Some(self.replica.clone()), input, &mut actions);
        actions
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

//! The initial state of scripted runs: replicas in sync, node 0 as primary, and one client that
//! writes on request.

use std::time::Duration;

use outrigger_net::ReplicaKind;
use outrigger_replica::internals::Rules;
use outrigger_sim::internals::{Plan, ShardSim};

/// The node number of the configuration store in a shard with two replicas.
pub(crate) const CONFIG_STORE: usize = 2;

pub(crate) trait WaitUntil {
    /// Runs until the condition holds. Fails the test after this much simulated time, or at a
    /// violation.
    fn wait_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool);
}

impl WaitUntil for ShardSim {
    #[track_caller]
    fn wait_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) {
        let holds = self.run_while(limit, |shard| !condition(shard));
        assert_eq!(self.violation(), None);
        assert!(holds, "the condition does not hold within {limit:?}");
    }
}

/// Returns two in-sync replicas, with node 0 as primary.
pub(crate) fn in_sync_pair(seed: u64) -> ShardSim {
    in_sync_replicas(seed, 2)
}

/// Returns this many in-sync replicas, with node 0 as primary.
pub(crate) fn in_sync_replicas(seed: u64, replicas: usize) -> ShardSim {
    replicas_with_rules(Rules::all(), seed, replicas)
}

/// Returns the same under the given safety rules.
pub(crate) fn replicas_with_rules(rules: Rules, seed: u64, replicas: usize) -> ShardSim {
    let mut plan = Plan::quiet(seed, replicas);
    plan.rules = rules;
    serving(plan)
}

/// Starts the replicas of a plan, and returns when node 0 serves.
pub(crate) fn serving(mut plan: Plan) -> ShardSim {
    plan.clients = 1;
    let mut shard = ShardSim::new(plan);
    shard.start();
    shard.wait_until(Duration::from_secs(5), |shard| shard.is_serving(0));
    shard.run_for(Duration::from_millis(200));
    shard
}

/// Removes a member from the recorded set, as an operator does.
pub(crate) fn remove_member(shard: &mut ShardSim, node: usize) {
    shard.set_kind(node, ReplicaKind::ReadReplica);
    shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(node));
}

/// Appends records at a node, one after the other.
pub(crate) fn append_records(shard: &mut ShardSim, node: usize, writes: usize) {
    for _ in 0..writes {
        assert!(shard.append(node, 3_000));
        shard.run_for(Duration::from_millis(3));
    }
}

/// Ends all faults and checks that the shard converges without a violation.
pub(crate) fn assert_converges(mut shard: ShardSim) {
    shard.converge();
    assert_eq!(shard.violation(), None);
}

//! The initial state of scripted runs: replicas in sync, node 0 as primary, and one client that
//! writes on request.

#![allow(dead_code, reason = "each test uses a part")]

use outrigger_replica::rules::Rules;
use outrigger_sim::shard_sim::ShardSim;
use outrigger_sim::world::Plan;

/// The node number of the configuration store in a shard with two replicas.
pub(crate) const CONFIG_STORE: usize = 2;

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
    let mut cluster = ShardSim::new(plan);
    cluster.start();
    assert!(cluster.run_while(5_000, |c| !c.is_serving(0)), "{:?}", cluster.violation());
    cluster.run_millis(200);
    cluster
}

/// Appends records at a node, one after the other.
pub(crate) fn append_records(cluster: &mut ShardSim, node: usize, writes: usize) {
    for _ in 0..writes {
        assert!(cluster.append(node, 3_000));
        cluster.run_millis(3);
    }
}

/// Ends all faults and checks that the shard converges without a violation.
pub(crate) fn assert_converges(mut cluster: ShardSim) {
    cluster.converge();
    assert_eq!(cluster.violation(), None);
}

//! Log that a state retains by its own commands. The simulator checks it at each recycling.

use std::time::Duration;

use outrigger_replica::internals::{Rule, Rules};
use outrigger_sim::internals::{Plan, ShardSim};

use crate::scripted::{assert_converges, serving};

const SEEDS: u64 = 12;

fn retaining(seed: u64) -> Plan {
    let mut plan = Plan::quiet(seed, 2);
    plan.state_retains_log = true;
    plan
}

fn append(shard: &mut ShardSim, records: usize, bytes: usize) {
    for _ in 0..records {
        assert!(shard.append(0, bytes));
        shard.run_for(Duration::from_millis(20));
    }
}

#[test]
fn every_replica_recycles_what_its_state_releases_and_no_more() {
    let mut shard = serving(retaining(1));
    append(&mut shard, 200, 50_000);
    shard.run_for(Duration::from_secs(2));

    for node in 0..2 {
        assert!(shard.core(node).unwrap().log().start().0 > 0);
    }
    assert!(shard.stats().retained_logs > 0);
    assert_converges(shard);
}

/// A mirror restarts from a checkpoint that retains less than the commands after it. Until then
/// `retain_bytes` has kept the log.
#[test]
fn a_store_that_replays_releases_no_log() {
    let violations = |rules| {
        let violation = |seed| {
            let mut plan = retaining(seed);
            plan.rules = rules;
            plan.core.retain_bytes = 1 << 30;
            let mut shard = serving(plan);
            append(&mut shard, 60, 50_000);
            shard.run_for(Duration::from_secs(2));
            for _ in 0..16 {
                assert!(shard.append(0, 100));
            }
            shard.run_for(Duration::from_millis(20));

            // Without its primary, the mirror cannot learn that those commands are committed.
            shard.kill(0);
            shard.kill(1);
            shard.set_retain_bytes(0);
            shard.restart(1);
            shard.run_for(Duration::from_secs(1));
            shard.violation().map(str::to_owned)
        };
        Vec::from_iter((0..SEEDS).filter_map(violation))
    };

    assert_eq!(violations(Rules::all()), [""; 0]);
    let found = violations(Rules::without(Rule::L10Replay));
    assert!(found.iter().any(|violation| violation.contains("its state retains")), "{found:?}");
}

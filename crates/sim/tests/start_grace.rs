//! Replicas that start together: how long a restarted primary waits for a mirror that is not
//! connected yet.

use std::time::Duration;

use outrigger_sim::internals::ShardSim;

use crate::scripted::{append_records, assert_converges, in_sync_pair};

/// The default options.
const GRACE: Duration = Duration::from_millis(200);
const START_GRACE: Duration = Duration::from_secs(3);

/// Returns a shard whose two in-sync replicas are down.
fn both_replicas_down(seed: u64) -> ShardSim {
    let mut shard = in_sync_pair(seed);
    append_records(&mut shard, 0, 5);
    for node in [0, 1] {
        shard.kill(node);
    }

    shard.run_for(Duration::from_millis(500));
    assert!(shard.is_member(1));
    shard
}

/// Runs while the condition holds, and returns how long that took.
fn measure(shard: &mut ShardSim, most: Duration, wait: impl FnMut(&ShardSim) -> bool) -> Duration {
    let began = shard.now();
    assert!(shard.run_while(most, wait), "after {most:?}; {:?}", shard.violation());
    shard.now().since(began)
}

/// A shard starts on a busy machine. The mirror starts one second after its primary, five times
/// the ordinary grace. It stays in the in-sync set.
#[test]
fn a_mirror_that_starts_a_second_after_its_primary_stays_in_sync() {
    for seed in 0..20 {
        let mut shard = both_replicas_down(seed);
        shard.restart(0);
        shard.run_for(Duration::from_secs(1));
        assert!(shard.is_member(1), "seed {seed}: the mirror left the in-sync set");

        shard.restart(1);
        measure(&mut shard, Duration::from_secs(2), |shard| !shard.is_serving(0));
        append_records(&mut shard, 0, 5);
        shard.run_for(START_GRACE);
        assert!(shard.is_member(1), "seed {seed}: the mirror left the in-sync set later");
        assert!(shard.config_history().all(|config| config.members().count() == 2), "seed {seed}");
        assert_converges(shard);
    }
}

#[test]
fn a_missing_mirror_leaves_the_in_sync_set_after_the_start_grace() {
    for seed in 0..20 {
        let mut shard = both_replicas_down(seed);
        shard.restart(0);
        let waited =
            measure(&mut shard, START_GRACE + Duration::from_secs(1), |shard| !shard.is_serving(0));
        assert!(
            waited >= START_GRACE - Duration::from_millis(100),
            "seed {seed}: after {waited:?}"
        );
        assert!(!shard.is_member(1));
        shard.restart(1);
        assert_converges(shard);
    }
}

/// The mirror connected once and may have crashed right afterwards. Commits wait for it no longer
/// than for any other replica.
#[test]
fn a_mirror_that_connected_once_has_only_the_ordinary_grace() {
    for seed in 0..20 {
        let mut shard = both_replicas_down(seed);
        shard.restart(0);
        shard.restart(1);
        measure(&mut shard, Duration::from_millis(1_500), |shard| !shard.is_serving(0));
        append_records(&mut shard, 0, 5);
        shard.run_for(Duration::from_millis(100));
        shard.kill(1);

        let commits = shard.stats().commits;
        assert!(shard.append(0, 3_000));
        let waited = measure(&mut shard, GRACE + Duration::from_millis(400), |shard| {
            shard.stats().commits == commits
        });
        assert!(waited < START_GRACE / 2, "seed {seed}: {waited:?}");

        shard.restart(1);
        assert_converges(shard);
    }
}

/// A mirror has just started when its primary crashes, and it is promoted without ever having been
/// connected to the old primary's new process. The old primary is deposed and may never return, so
/// the failover does not wait longer for it.
#[test]
fn a_deposed_primary_has_no_start_grace() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 5);
        shard.kill(1);
        shard.restart(1);
        measure(&mut shard, Duration::from_secs(5), |shard| !shard.is_member(1));
        shard.run_for(Duration::from_millis(100));
        shard.kill(0);
        shard.promote_to(1);

        let waited =
            measure(&mut shard, GRACE + Duration::from_millis(600), |shard| !shard.is_serving(1));
        assert!(waited < START_GRACE / 2, "seed {seed}: {waited:?}");
        let commits = shard.stats().commits;
        assert!(shard.append(1, 3_000));

        measure(&mut shard, GRACE + Duration::from_millis(600), |shard| {
            shard.stats().commits == commits
        });
        shard.restart(0);
        assert_converges(shard);
    }
}

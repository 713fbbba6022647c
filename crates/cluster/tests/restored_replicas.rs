//! Replicas that are rolled back to disk snapshots, and what the coordinator says about them.
//!
//! This lost acknowledged rows. All hosts lost power, a mirror was rolled back, and its primary
//! never returned. The durable floors were in the coordinator's memory only, so the mirror was
//! promoted.

use std::time::Duration;

use outrigger_cluster::internals::admin::{ConsistencyWarningKind, RecoverMode, Request, Task};
use outrigger_cluster::internals::placement::Role::{Mirror, Primary};
use outrigger_cluster::internals::{Dbid, DesiredState, ExitCause, placement};
use outrigger_net::{Envelope, Message, Role, SessionId};
use outrigger_replica::internals::LinkId;
use outrigger_wal::{Epoch, Lsn, ShardId};

use crate::support::fleet::{Fleet, dbid_of, instance_of};
use crate::support::{CLUSTER, hello};

const WRITTEN: u64 = 40_960;

fn consistency_warnings(fleet: &mut Fleet) -> Vec<(Dbid, ConsistencyWarningKind)> {
    fleet
        .state()
        .consistency_warnings
        .iter()
        .map(|warning| (warning.dbid.unwrap(), warning.kind))
        .collect()
}

/// A replica connects with the recorded configuration, and reports a log of this epoch.
fn report(
    fleet: &mut Fleet,
    link: u64,
    role: placement::Role,
    epoch: Epoch,
    lsn: u64,
) -> Vec<(Dbid, ConsistencyWarningKind)> {
    let config = fleet.config(0);
    let at = Lsn(lsn);
    let envelope = Envelope {
        cluster: CLUSTER,
        shard: ShardId(0),
        epoch: config.epoch,
        version: config.version,
        session: SessionId(link),
        coordinator_epoch: 3,
    };
    fleet.world.frame(LinkId(link), envelope, hello(Role::Instance, instance_of(0, role)));

    let report =
        Message::Report { log_epoch: 1, durable: at, commit: at, applied: at, truncated_to: None };
    fleet.world.frame(LinkId(link), Envelope { epoch, ..envelope }, report);
    fleet.carry_out();
    consistency_warnings(fleet)
}

/// Returns a pair after a power failure. Only the mirror is back, with this much log.
fn after_power_failure(mirror_lsn: u64) -> Fleet {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.fake(0, Primary).durable = WRITTEN;
    fleet.fake(0, Mirror).durable = WRITTEN;
    fleet.run(Duration::from_secs(2));
    fleet.fake(0, Primary).silent = true;
    fleet.fake(0, Mirror).durable = mirror_lsn;
    fleet.restart(4);
    fleet.settle();
    fleet
}

#[test]
fn a_rolled_back_mirror_is_not_promoted_after_a_restart_of_everything() {
    let mut fleet = after_power_failure(4_096);
    assert_eq!(fleet.primary(0), instance_of(0, Primary));
    assert_eq!(
        consistency_warnings(&mut fleet),
        [(dbid_of(0, Mirror), ConsistencyWarningKind::BelowFloor)]
    );
    assert_eq!(fleet.history("went back in time"), 1);
    fleet.fake(0, Primary).silent = false;
    fleet.settle();
    assert_eq!(consistency_warnings(&mut fleet), []);
}

#[test]
fn a_promotion_that_only_the_recorded_floor_vouches_for_is_said() {
    let mut fleet = after_power_failure(WRITTEN);
    assert_eq!(fleet.primary(0), instance_of(0, Mirror));
    assert_eq!(
        consistency_warnings(&mut fleet),
        [(dbid_of(0, Primary), ConsistencyWarningKind::NotCompared)]
    );
    assert_eq!(fleet.history("were not compared"), 1);
}

#[test]
fn a_replica_that_boots_later_than_the_others_rejoins_without_a_person() {
    let mut fleet = after_power_failure(WRITTEN);
    assert!(fleet.config(0).is_excluded(instance_of(0, Primary)));
    fleet.fake(0, Primary).silent = false;
    fleet.settle();
    assert_eq!((fleet.note(0), consistency_warnings(&mut fleet)), ("ok".to_owned(), Vec::new()));
}

#[test]
fn a_replica_with_commits_that_its_primary_lacks_is_named_and_not_overwritten_unasked() {
    let mut fleet = after_power_failure(WRITTEN);
    let dbid = dbid_of(0, Primary);
    let found = report(&mut fleet, 501, Primary, Epoch { number: 1, nonce: 7 }, 2 * WRITTEN);
    assert_eq!(found, [(dbid, ConsistencyWarningKind::HasLostCommits)]);

    fleet.fake(0, Primary).fails = Some((ExitCause::Failed, "needs a base backup".to_owned()));
    fleet.kill(dbid);
    let recover = |mode| Request::Submit(Task::Recover(mode));
    fleet.done(&recover(RecoverMode::Auto));
    fleet.settle();
    assert_eq!(fleet.row(dbid).desired_state, DesiredState::Up);

    fleet.fake(0, Primary).fails = None;
    fleet.fake(0, Primary).silent = false;
    fleet.done(&recover(RecoverMode::Full));
    fleet.settle();
    assert_eq!(consistency_warnings(&mut fleet), []);
}

#[test]
fn an_ordinary_failover_has_no_consistency_warning() {
    let mut fleet = Fleet::mirrored(1, 2);
    fleet.restart(4);
    fleet.settle();
    fleet.kill(dbid_of(0, Primary));
    fleet.settle();
    assert_eq!(
        (fleet.primary(0), consistency_warnings(&mut fleet)),
        (instance_of(0, Mirror), Vec::new())
    );
}

#[test]
fn floors_are_recorded_only_while_they_move() {
    let mut fleet = Fleet::mirrored(1, 2);
    let end = fleet.world.log.end();
    fleet.settle();
    assert_eq!(fleet.world.log.end(), end);
}

#[test]
fn two_epochs_with_one_number_show_in_the_state_until_the_replica_is_replaced() {
    let mut fleet = Fleet::mirrored(1, 2);
    let config = fleet.config(0);
    for link in [501, 502] {
        let found = report(&mut fleet, link, Mirror, Epoch { nonce: 99, ..config.epoch }, 4_096);
        assert_eq!(found, [(dbid_of(0, Mirror), ConsistencyWarningKind::EpochConflict)]);
    }

    assert_eq!(report(&mut fleet, 503, Mirror, config.epoch, 4_096), []);
    assert_eq!(fleet.history("two epochs have one number"), 1);
}

//! Tests of the configuration register: which changes are recorded, which are refused and why, and
//! what is recorded with them.

use outrigger_net::{AcceptedDataLoss, ConfigVersion, MinInSync, ReplicaKind, ShardConfig};
use outrigger_replica::internals::Rules;
use outrigger_replica::{Conflict, DurableReport, Initiator, Register, ReportError};
use outrigger_wal::{DurableMark, Epoch, Lsn};
use proptest::prelude::*;

use crate::configs::{A, B, C, epoch, in_sync_replica, next, out_of_sync_replica, pair};

const BY_A: Initiator = Initiator::Instance(A);
const BY_B: Initiator = Initiator::Instance(B);

fn register() -> Register {
    let mut register = Register::default();
    register.create(pair()).unwrap();
    register
}

fn decide(new: &ShardConfig, proposer: Initiator) -> Result<ShardConfig, Conflict> {
    register().decide(ConfigVersion(5), new, proposer, Rules::all())
}

fn changed(change: impl FnOnce(&mut ShardConfig)) -> ShardConfig {
    next(&pair(), change)
}

fn report(instance: outrigger_wal::InstanceId, epoch: u64, durable: u64) -> DurableReport {
    DurableReport { instance, epoch, durable: Lsn(durable) }
}

#[test]
fn the_primary_shrinks_and_grows_the_in_sync_set_within_its_epoch() {
    let mut register = register();
    let without = changed(|new| new.replicas[1].is_member = false);
    register.compare_and_swap(ConfigVersion(5), &without, BY_A, Rules::all()).unwrap();
    assert!(!register.config().unwrap().is_member(B));

    let with = next(&without, |new| new.replicas[1].is_member = true);
    register.compare_and_swap(ConfigVersion(6), &with, BY_A, Rules::all()).unwrap();
    assert!(register.config().unwrap().is_member(B));
    assert_eq!(register.config().unwrap().version, ConfigVersion(7));
}

#[test]
fn a_primary_can_neither_shrink_a_strict_pair_nor_lower_its_minimum() {
    let config = ShardConfig { min_in_sync: MinInSync::Two, ..pair() };
    let mut register = Register::default();
    register.create(config.clone()).unwrap();

    let refusal = |change: fn(&mut ShardConfig)| {
        register.decide(config.version, &next(&config, change), BY_A, Rules::all()).unwrap_err()
    };
    let stays = Conflict::MemberStays { instance: B };
    assert_eq!(refusal(|new| new.replicas[1].is_member = false), stays);
    assert_eq!(refusal(|new| new.min_in_sync = MinInSync::One), Conflict::MinInSyncChanged);

    let demoted = Conflict::KindChanged {
        instance: B,
        from: ReplicaKind::Full,
        to: ReplicaKind::ReadReplica,
    };
    assert_eq!(refusal(|new| new.replicas[1].kind = ReplicaKind::ReadReplica), demoted);
}

/// Decides a change of `config` that its primary requests.
fn decide_from(config: &ShardConfig, change: fn(&mut ShardConfig)) -> Result<(), Conflict> {
    let mut register = Register::default();
    register.create(config.clone()).unwrap();
    register.decide(config.version, &next(config, change), BY_A, Rules::all()).map(drop)
}

#[test]
fn a_set_of_three_loses_only_a_member_that_an_operator_has_removed() {
    let mut config = pair();
    config.replicas.push(in_sync_replica(C, 0));
    let leave = |new: &mut ShardConfig| new.replicas[2].is_member = false;

    assert_eq!(decide_from(&config, leave), Err(Conflict::MemberStays { instance: C }));
    assert_eq!(decide_from(&config.with_kind(C, ReplicaKind::ReadReplica), leave), Ok(()));
}

#[test]
fn a_replica_and_its_replacement_are_never_both_members() {
    let mut config = ShardConfig { min_in_sync: MinInSync::Two, ..pair() };
    config.replicas.push(out_of_sync_replica(C, 0));
    let config = config.with_kind(C, ReplicaKind::Replacement { of: B });
    let swap = |new: &mut ShardConfig| {
        new.replicas[1].is_member = false;
        new.replicas[2].is_member = true;
    };

    let beside = decide_from(&config, |new| new.replicas[2].is_member = true);
    assert_eq!(beside, Err(Conflict::MayNotJoin { instance: C }));
    assert_eq!(decide_from(&config, swap), Ok(()));

    let back = decide_from(&next(&config, swap), |new| new.replicas[1].is_member = true);
    assert_eq!(back, Err(Conflict::MayNotJoin { instance: B }));
}

#[test]
fn a_primary_may_record_an_unchanged_configuration_to_abandon_a_grow() {
    assert!(decide(&changed(|_| {}), BY_A).is_ok());
}

#[test]
fn a_restarted_primary_takes_a_new_epoch_and_the_coordinator_promotes_an_in_sync_replica() {
    let restarted = decide(&changed(|new| new.epoch = epoch(2)), BY_A).unwrap();
    assert_eq!((restarted.primary, restarted.epoch), (A, epoch(2)));
    let promotion = register().promotion(B, 77).unwrap();
    let promoted = decide(&promotion, Initiator::Coordinator).unwrap();
    assert_eq!((promoted.primary, promoted.epoch), (B, Epoch { number: 2, nonce: 77 }));
    assert!(promoted.is_member(A), "a promotion does not change the in-sync set");
}

#[test]
fn an_operator_adds_replicas_and_moves_them() {
    let new = changed(|new| {
        new.replicas[1].addresses = vec!["elsewhere:1".to_owned()];
        new.replicas.push(out_of_sync_replica(C, 55));
    });
    let recorded = decide(&new, Initiator::Operator).unwrap();
    assert_eq!(recorded.replicas[1].addresses, ["elsewhere:1"]);
    assert_eq!(recorded.replica(C).unwrap().durable.lsn, Lsn::ZERO, "it has not reported anything");
}

#[test]
fn every_forbidden_change_is_refused_with_its_reason() {
    let same_number = Epoch { number: 1, nonce: 1 };
    let old_nonce = Epoch { number: 2, nonce: epoch(1).nonce };
    let operator = Initiator::Operator;
    let by_coordinator = Initiator::Coordinator;
    let proposed = epoch(0);
    let recorded = epoch(1);
    let refused: Vec<(ShardConfig, Initiator, Conflict)> = vec![
        (
            changed(|new| new.version = ConfigVersion(7)),
            BY_A,
            Conflict::NotNext { seen: ConfigVersion(5), new: ConfigVersion(7) },
        ),
        (changed(|new| new.epoch = proposed), BY_A, Conflict::StaleEpoch { proposed, recorded }),
        (
            changed(|new| new.epoch = same_number),
            BY_A,
            Conflict::ForeignNonce { proposed: same_number, recorded },
        ),
        (changed(|new| new.epoch = old_nonce), BY_A, Conflict::NonceReused),
        (changed(|new| new.replicas[1].is_member = false), BY_B, Conflict::NotThePrimary),
        (changed(|new| new.replicas[1].is_member = false), by_coordinator, Conflict::NotThePrimary),
        (changed(|new| new.epoch = epoch(2)), BY_B, Conflict::NotThePrimary),
        (
            changed(|new| {
                new.epoch = epoch(2);
                new.primary = B;
            }),
            BY_B,
            Conflict::NotThePrimary,
        ),
        (changed(|new| new.replicas[1].is_member = false), operator, Conflict::NotAnOperatorChange),
        (changed(|new| new.epoch = epoch(2)), operator, Conflict::NotAnOperatorChange),
        (
            changed(|new| new.replicas.push(in_sync_replica(C, 0))),
            operator,
            Conflict::NotAnOperatorChange,
        ),
        (changed(|new| new.primary = B), BY_A, Conflict::PrimaryChangedWithinEpoch),
        (changed(|new| new.epoch = epoch(2)), by_coordinator, Conflict::AlreadyPrimary { to: A }),
        (
            changed(|new| {
                new.epoch = epoch(2);
                new.replicas[1].is_member = false;
            }),
            BY_A,
            Conflict::InSyncSetChangedWithEpoch,
        ),
        (
            changed(|new| new.replicas.iter_mut().for_each(|replica| replica.is_member = false)),
            BY_A,
            Conflict::EmptyInSyncSet,
        ),
        (changed(|new| new.replicas[0].is_member = false), BY_A, Conflict::PrimaryNotInSync),
        (
            changed(|new| new.replicas.push(out_of_sync_replica(C, 0))),
            BY_A,
            Conflict::ReplicasChanged,
        ),
        (changed(|new| new.replicas.truncate(1)), BY_A, Conflict::ReplicasChanged),
        (changed(|new| new.replicas.truncate(1)), operator, Conflict::InUse { instance: B }),
        (changed(|new| new.replicas.swap(0, 1)), operator, Conflict::ReplicasChanged),
        (
            changed(|new| new.replicas[1].excluded = true),
            BY_A,
            Conflict::ExcludedInSync { instance: B },
        ),
        (
            changed(|new| new.replicas[1].excluded = true),
            by_coordinator,
            Conflict::ExcludedInSync { instance: B },
        ),
        (
            changed(|new| new.replicas[1].excluded = true),
            operator,
            Conflict::ExcludedInSync { instance: B },
        ),
        (changed(|new| new.replicas.swap(0, 1)), BY_A, Conflict::ReplicasChanged),
        (changed(|new| new.replicas[1].addresses.clear()), BY_A, Conflict::AddressesChanged),
        (
            changed(|new| new.replicas.push(out_of_sync_replica(A, 0))),
            operator,
            Conflict::DuplicateInstance { twice: A },
        ),
    ];
    for (new, proposer, reason) in refused {
        assert_eq!(decide(&new, proposer), Err(reason), "{proposer:?} proposes {new:?}");
    }
}

#[test]
fn a_replica_outside_the_in_sync_set_is_not_promoted() {
    let mut register = register();
    let alone = changed(|new| new.replicas[1].is_member = false);
    register.compare_and_swap(ConfigVersion(5), &alone, BY_A, Rules::all()).unwrap();
    let promotion = register.promotion(B, 9).unwrap();
    let decided =
        register.decide(ConfigVersion(6), &promotion, Initiator::Coordinator, Rules::all());
    assert_eq!(decided, Err(Conflict::NotInSync { to: B }));
}

#[test]
fn a_swap_needs_the_current_version_and_the_last_version_has_no_successor() {
    let mut register = register();
    let seen = ConfigVersion(4);
    let current = ConfigVersion(5);
    let late = register.decide(seen, &changed(|_| {}), BY_A, Rules::all());
    assert_eq!(late, Err(Conflict::VersionMoved { seen, current }));

    let last = ShardConfig { version: ConfigVersion(u64::MAX), ..pair() };
    register = Register::default();
    register.create(last.clone()).unwrap();
    let beyond = register.decide(last.version, &next(&last, |_| {}), BY_A, Rules::all());
    assert!(matches!(beyond, Err(Conflict::NotNext { .. })));
}

#[test]
fn a_shard_is_created_once_and_before_any_change() {
    let mut register = Register::default();
    let swap = register.compare_and_swap(ConfigVersion(0), &pair(), BY_A, Rules::all());
    assert_eq!(swap, Err(Conflict::NotCreated));
    assert_eq!(register.promotion(B, 1), Err(Conflict::NotCreated));

    let mut unsound = pair();
    unsound.replicas[0].is_member = false;
    assert_eq!(register.create(unsound), Err(Conflict::PrimaryNotInSync));

    register.create(pair()).unwrap();
    assert_eq!(register.create(pair()), Err(Conflict::Exists));
}

#[test]
fn a_repeated_winning_proposal_succeeds_and_a_competing_one_fails() {
    let mut register = register();
    let epoch_2 = changed(|new| new.epoch = epoch(2));
    register.compare_and_swap(ConfigVersion(5), &epoch_2, BY_A, Rules::all()).unwrap();
    register.compare_and_swap(ConfigVersion(5), &epoch_2, BY_A, Rules::all()).unwrap();
    assert_eq!(register.config().unwrap().version, ConfigVersion(6));

    let other_nonce = changed(|new| new.epoch = Epoch { number: 2, nonce: 1 });
    let lost = register.compare_and_swap(ConfigVersion(5), &other_nonce, BY_A, Rules::all());
    assert!(matches!(lost, Err(Conflict::VersionMoved { .. })));
}

#[test]
fn a_recorded_configuration_carries_the_durable_mark_of_each_replica() {
    let mut register = register();
    register.report(&report(B, 1, 300)).unwrap();
    register.report(&report(A, 1, 400)).unwrap();

    let promotion = register.promotion(B, 3).unwrap();
    register
        .compare_and_swap(ConfigVersion(5), &promotion, Initiator::Coordinator, Rules::all())
        .unwrap();

    let config = register.config().unwrap();
    assert_eq!(
        config.replica(B).unwrap().durable.lsn,
        Lsn(300),
        "the durable floor of the promoted \
        replica"
    );
    assert_eq!(config.replica(A).unwrap().durable.lsn, Lsn(400));
}

#[test]
fn a_replica_joining_the_in_sync_set_takes_the_mark_its_primary_observed() {
    let mut register = register();
    let alone = changed(|new| new.replicas[1].is_member = false);
    register.compare_and_swap(ConfigVersion(5), &alone, BY_A, Rules::all()).unwrap();
    register.report(&report(B, 0, 500)).unwrap();

    // The epoch in the proposal does not matter.
    let grown = next(&alone, |new| new.replicas[1] = in_sync_replica(B, 120));
    register.compare_and_swap(ConfigVersion(6), &grown, BY_A, Rules::all()).unwrap();
    assert_eq!(register.config().unwrap().replica(B).unwrap().durable.lsn, Lsn(120));

    let again = next(&grown, |_| {});
    register.compare_and_swap(ConfigVersion(7), &again, BY_A, Rules::all()).unwrap();
    assert_eq!(
        register.config().unwrap().replica(B).unwrap().durable.lsn,
        Lsn(120),
        "it stays unchanged"
    );
}

#[test]
fn a_durable_mark_names_the_epoch_of_its_history() {
    // A held 400 in epoch 1. B is the primary of epoch 2, with any history. A's mark of epoch 1
    // counts up to 400.
    let mut register = register();
    register.report(&report(A, 1, 400)).unwrap();

    let promotion = register.promotion(B, 3).unwrap();
    register
        .compare_and_swap(ConfigVersion(5), &promotion, Initiator::Coordinator, Rules::all())
        .unwrap();

    let held = |register: &Register, of| register.config().unwrap().replica(of).unwrap().durable;
    assert_eq!(held(&register, A), DurableMark { epoch: 1, lsn: Lsn(400) });
    let alone = next(register.config().unwrap(), |new| new.replicas[0].is_member = false);
    register
        .compare_and_swap(ConfigVersion(6), &alone, Initiator::Instance(B), Rules::all())
        .unwrap();

    // A joins again. B's observation belongs to B's own epoch, and does not lower what A has
    // reported in that epoch.
    register.report(&report(A, 2, 130)).unwrap();

    let grown = next(&alone, |new| new.replicas[0] = in_sync_replica(A, 120));
    register
        .compare_and_swap(ConfigVersion(7), &grown, Initiator::Instance(B), Rules::all())
        .unwrap();
    assert_eq!(held(&register, A), DurableMark { epoch: 2, lsn: Lsn(130) });
    assert_eq!(register.durable_floor(A), DurableMark { epoch: 2, lsn: Lsn(130) });
}

#[test]
fn a_truncation_lowers_the_floor_and_late_reports_do_not_raise_it() {
    // Counterexample 6: a failover to B diverges at 50. A truncates its log, and could not be
    // promoted again.
    let mut register = register();
    register.report(&report(A, 1, 100)).unwrap();

    let promotion = register.promotion(B, 3).unwrap();
    register
        .compare_and_swap(ConfigVersion(5), &promotion, Initiator::Coordinator, Rules::all())
        .unwrap();
    register.report(&report(A, 2, 50)).unwrap();
    assert_eq!(register.durable_floor(A).lsn, Lsn(50));

    let late = register.report(&report(A, 1, 100));
    assert_eq!(late, Err(ReportError::Stale { reported: 1, floor_epoch: 2 }));
    let back = register.promotion(A, 4).unwrap();
    register
        .compare_and_swap(ConfigVersion(6), &back, Initiator::Coordinator, Rules::all())
        .unwrap();
    assert_eq!(register.config().unwrap().replica(A).unwrap().durable.lsn, Lsn(50));
}

#[test]
fn reports_keep_the_highest_lsn_of_the_newest_epoch() {
    let mut register = register();
    let promotion = register.promotion(B, 3).unwrap();
    register
        .compare_and_swap(ConfigVersion(5), &promotion, Initiator::Coordinator, Rules::all())
        .unwrap();

    for (epoch, durable, expected) in
        [(0, 50, 90), (0, 95, 95), (1, 80, 80), (1, 70, 80), (1, 85, 85), (2, 10, 10)]
    {
        register.report(&report(B, epoch, durable)).unwrap();
        assert_eq!(register.durable_floor(B).lsn, Lsn(expected), "{epoch} {durable}");
    }

    let ahead = register.report(&report(B, 3, 10));
    assert_eq!(ahead, Err(ReportError::Ahead { reported: 3, recorded: 2 }));
    assert_eq!(register.report(&report(C, 1, 1)), Err(ReportError::NotAReplica));
}

#[test]
fn the_candidate_with_the_longest_log_is_promoted() {
    let config = ShardConfig {
        replicas: vec![in_sync_replica(A, 100), in_sync_replica(B, 90), in_sync_replica(C, 95)],
        ..pair()
    };
    let mut register = Register::default();
    register.create(config).unwrap();
    assert_eq!(register.candidate(|_| true), Some(C));

    register.report(&report(B, 1, 20)).unwrap();
    assert_eq!(
        register.candidate(|_| true),
        Some(B),
        "a later epoch counts more than a longer \
                                                       log"
    );
    assert_eq!(register.candidate(|at| at == C), Some(C));
    assert_eq!(register.candidate(|at| at == A), None, "the primary itself is not a candidate");
}

#[cfg(all(feature = "seeded-bugs", debug_assertions))]
#[test]
fn without_s3_a_replica_that_lacks_commits_is_promoted() {
    use outrigger_replica::internals::Rule;

    let rules = Rules::without(Rule::S3Member);
    let mut register = register();
    let alone = changed(|new| new.replicas[1].is_member = false);
    register.compare_and_swap(ConfigVersion(5), &alone, BY_A, rules).unwrap();

    let promotion = register.promotion(B, 9).unwrap();
    register.compare_and_swap(ConfigVersion(6), &promotion, Initiator::Coordinator, rules).unwrap();
    assert_eq!(register.config().unwrap().primary, B);
}

/// A alone is in sync; B is excluded.
fn with_excluded_mirror() -> Register {
    let mut register = register();
    register.manual_rejoin = true;
    let alone = changed(|new| new.replicas[1].is_member = false);
    register.compare_and_swap(ConfigVersion(5), &alone, BY_A, Rules::all()).unwrap();
    register
}

#[test]
fn a_replica_that_leaves_the_in_sync_set_is_excluded_by_policy() {
    assert!(with_excluded_mirror().config().unwrap().is_excluded(B));
    let mut freely = register();
    let alone = changed(|new| new.replicas[1].is_member = false);
    freely.compare_and_swap(ConfigVersion(5), &alone, BY_A, Rules::all()).unwrap();
    assert!(!freely.config().unwrap().is_excluded(B));
}

#[test]
fn only_an_operator_readmits_an_excluded_replica() {
    let mut register = with_excluded_mirror();
    let current = register.config().unwrap().clone();
    let back = next(&current, |new| new.replicas[1].excluded = false);
    for proposer in [BY_A, BY_B] {
        let refused = register.decide(ConfigVersion(6), &back, proposer, Rules::all());
        assert_eq!(refused, Err(Conflict::ExclusionChanged));
    }

    let coordinator =
        register.decide(ConfigVersion(6), &back, Initiator::Coordinator, Rules::all());
    assert_eq!(coordinator, Err(Conflict::ExclusionChanged));

    let grown = next(&current, |new| new.replicas[1].is_member = true);
    let joined = register.decide(ConfigVersion(6), &grown, BY_A, Rules::all());
    assert_eq!(joined, Err(Conflict::ExcludedInSync { instance: B }));

    register.compare_and_swap(ConfigVersion(6), &back, Initiator::Operator, Rules::all()).unwrap();
    let grown = next(&back, |new| new.replicas[1].is_member = true);
    register.compare_and_swap(ConfigVersion(7), &grown, BY_A, Rules::all()).unwrap();
    assert!(register.config().unwrap().is_member(B));
}

#[test]
fn an_unchanged_configuration_excludes_no_replica() {
    let mut register = with_excluded_mirror();
    let back = next(register.config().unwrap(), |new| new.replicas[1].excluded = false);
    register.compare_and_swap(ConfigVersion(6), &back, Initiator::Operator, Rules::all()).unwrap();

    let same = next(&back, |_| {});
    register.compare_and_swap(ConfigVersion(7), &same, BY_A, Rules::all()).unwrap();
    assert!(
        !register.config().unwrap().is_excluded(B),
        "it did not leave the set now, it was outside \
                                                  before"
    );
}

#[test]
fn an_operator_may_exclude_a_replica_that_is_not_in_sync() {
    let mut register = with_excluded_mirror();
    let back = next(register.config().unwrap(), |new| new.replicas[1].excluded = false);
    register.compare_and_swap(ConfigVersion(6), &back, Initiator::Operator, Rules::all()).unwrap();

    let out = next(&back, |new| new.replicas[1].excluded = true);
    register.compare_and_swap(ConfigVersion(7), &out, Initiator::Operator, Rules::all()).unwrap();
    assert!(register.config().unwrap().is_excluded(B));

    let proposal = next(&out, |new| new.replicas[1].excluded = false);
    assert!(!register.is_recorded(&ShardConfig { version: out.version, ..proposal }));
}

#[test]
fn an_operator_may_remove_a_replica_that_is_not_in_sync() {
    let mut register = with_excluded_mirror();
    register.report(&report(B, 1, 500)).unwrap();
    let current = register.config().unwrap().clone();
    let moved = next(&current, |new| new.replicas[1] = out_of_sync_replica(C, 0));
    let by_primary = register.decide(ConfigVersion(6), &moved, BY_A, Rules::all());
    assert_eq!(by_primary, Err(Conflict::ReplicasChanged));

    let at_the_front = next(&current, |new| new.replicas.insert(0, out_of_sync_replica(C, 0)));
    let wrong = register.decide(ConfigVersion(6), &at_the_front, Initiator::Operator, Rules::all());
    assert_eq!(wrong, Err(Conflict::ReplicasChanged));

    let primary = next(&current, |new| new.replicas.clear());
    assert!(
        register.decide(ConfigVersion(6), &primary, Initiator::Operator, Rules::all()).is_err()
    );

    register.compare_and_swap(ConfigVersion(6), &moved, Initiator::Operator, Rules::all()).unwrap();
    let config = register.config().unwrap();
    assert_eq!(config.replicas.iter().map(|replica| replica.instance).collect::<Vec<_>>(), [A, C]);
    assert!(!register.durable_floors().contains_key(&B));
    assert_eq!(register.report(&report(B, 1, 500)), Err(ReportError::NotAReplica));
}

/// A holds 400. B is excluded, and its log ends at 120.
fn with_diverged_mirror() -> Register {
    let mut register = with_excluded_mirror();
    register.report(&report(A, 1, 400)).unwrap();
    register.report(&report(B, 1, 300)).unwrap();
    register
}

#[test]
fn an_accepted_loss_makes_one_replica_primary_and_excludes_the_rest() {
    let mut register = with_diverged_mirror();
    let new = register.accept_loss(B, 9, Lsn(120)).unwrap();
    register.compare_and_swap(ConfigVersion(6), &new, Initiator::Operator, Rules::all()).unwrap();

    let config = register.config().unwrap();
    assert_eq!((config.primary, config.epoch), (B, Epoch { number: 2, nonce: 9 }));
    assert_eq!(config.members().collect::<Vec<_>>(), [B]);
    assert!(config.is_excluded(A));
    assert!(!config.is_excluded(B));
    assert_eq!(
        config.accepted_loss,
        Some(AcceptedDataLoss { instance: B, epoch: 2, end: Lsn(120) })
    );

    let floor = DurableMark { epoch: 2, lsn: Lsn(120) };
    assert_eq!(config.replica(B).unwrap().durable, floor, "the floor drops to the end of its log");
    assert_eq!(register.durable_floor(B), floor);

    let late = register.report(&report(B, 1, 300));
    assert_eq!(late, Err(ReportError::Stale { reported: 1, floor_epoch: 2 }));

    // The same request again succeeds without a change. A different one finds a newer version.
    register.compare_and_swap(ConfigVersion(6), &new, Initiator::Operator, Rules::all()).unwrap();
    assert_eq!(register.config().unwrap().version, ConfigVersion(7));
}

#[test]
fn an_accepted_loss_may_keep_a_primary_below_its_floor() {
    let mut register = with_diverged_mirror();
    let new = register.accept_loss(A, 9, Lsn(200)).unwrap();
    register.compare_and_swap(ConfigVersion(6), &new, Initiator::Operator, Rules::all()).unwrap();
    assert_eq!(register.config().unwrap().primary, A);
    assert_eq!(register.durable_floor(A), DurableMark { epoch: 2, lsn: Lsn(200) });
}

#[test]
fn an_accepted_loss_stays_recorded_until_the_next_one() {
    let mut register = with_diverged_mirror();
    let new = register.accept_loss(B, 9, Lsn(120)).unwrap();
    register.compare_and_swap(ConfigVersion(6), &new, Initiator::Operator, Rules::all()).unwrap();

    let restarted = next(register.config().unwrap(), |new| new.epoch = epoch(3));
    register.compare_and_swap(ConfigVersion(7), &restarted, BY_B, Rules::all()).unwrap();
    assert_eq!(register.config().unwrap().accepted_loss, new.accepted_loss);

    for proposer in [BY_B, Initiator::Coordinator, Initiator::Operator] {
        let without = next(register.config().unwrap(), |new| new.accepted_loss = None);
        let refused = register.decide(ConfigVersion(8), &without, proposer, Rules::all());
        assert_eq!(refused, Err(Conflict::LossChanged), "{proposer:?}");
    }

    let again = register.accept_loss(A, 10, Lsn(400)).unwrap();
    register.compare_and_swap(ConfigVersion(8), &again, Initiator::Operator, Rules::all()).unwrap();
    assert_eq!(register.config().unwrap().accepted_loss.unwrap().instance, A);
    assert_eq!(register.durable_floor(A), DurableMark { epoch: 4, lsn: Lsn(400) });
}

#[test]
fn an_invalid_loss_is_refused_with_its_reason() {
    let register = with_diverged_mirror();
    let loss = register.accept_loss(B, 9, Lsn(120)).unwrap();
    let but = |change: fn(&mut ShardConfig)| {
        let mut new = loss.clone();
        change(&mut new);
        new
    };

    let by = |new: &ShardConfig, proposer| {
        register.decide(ConfigVersion(6), new, proposer, Rules::all())
    };
    for proposer in [BY_A, BY_B, Initiator::Coordinator] {
        assert!(by(&loss, proposer).is_err(), "{proposer:?}");
    }
    assert_eq!(by(&loss, Initiator::Coordinator), Err(Conflict::ExclusionChanged));

    let refused: Vec<(ShardConfig, Conflict)> = vec![
        (
            but(|new| new.epoch.number = 1),
            Conflict::ForeignNonce { proposed: Epoch { number: 1, nonce: 9 }, recorded: epoch(1) },
        ),
        (but(|new| new.epoch.nonce = epoch(1).nonce), Conflict::NonceReused),
        (but(|new| new.accepted_loss.as_mut().unwrap().epoch = 1), Conflict::LossChanged),
        (but(|new| new.accepted_loss.as_mut().unwrap().instance = A), Conflict::LossChanged),
        (but(|new| new.replicas[0].is_member = true), Conflict::ExcludedInSync { instance: A }),
        (but(|new| new.replicas[0].excluded = false), Conflict::LossNotExclusive { to: B }),
        (
            but(|new| (new.replicas[0].excluded, new.replicas[0].is_member) = (false, true)),
            Conflict::LossNotExclusive { to: B },
        ),
        (but(|new| new.replicas.push(out_of_sync_replica(C, 0))), Conflict::ReplicasChanged),
        (but(|new| new.replicas[0].addresses.clear()), Conflict::ReplicasChanged),
        (
            but(|new| {
                new.primary = C;
                new.accepted_loss.as_mut().unwrap().instance = C;
            }),
            Conflict::NotAReplica { to: C },
        ),
    ];
    for (new, reason) in refused {
        assert_eq!(by(&new, Initiator::Operator), Err(reason), "{new:?}");
    }
    assert_eq!(register.accept_loss(C, 9, Lsn(1)), Err(Conflict::NotAReplica { to: C }));
}

#[test]
fn a_switchover_needs_an_in_sync_mirror() {
    let to_b = register().switchover(B, 9).unwrap();
    assert_eq!(to_b, register().promotion(B, 9).unwrap());
    assert!(decide(&to_b, Initiator::Coordinator).is_ok());
    assert_eq!(register().switchover(A, 9), Err(Conflict::AlreadyPrimary { to: A }));
    assert_eq!(with_excluded_mirror().switchover(B, 9), Err(Conflict::NotInSync { to: B }));
    assert_eq!(register().switchover(C, 9), Err(Conflict::NotInSync { to: C }));
    assert_eq!(Register::default().switchover(B, 9), Err(Conflict::NotCreated));
}

fn a_report() -> impl Strategy<Value = DurableReport> {
    (0..3_u64, 0..200_u64).prop_map(|(epoch, durable)| report(B, epoch, durable))
}

proptest! {
    #[test]
    fn merged_reports_have_the_effect_of_single_ones(
        reports in proptest::collection::vec(a_report(), 1..8),
    ) {
        let mut one_by_one = register();
        let promotion = one_by_one.promotion(B, 3).unwrap();
        one_by_one.compare_and_swap(ConfigVersion(5), &promotion, Initiator::Coordinator, Rules::all()).unwrap();
        let mut at_once = one_by_one.clone();
        let mut kept: Option<DurableReport> = None;
        for report in reports {
            if one_by_one.report(&report).is_ok() {
                kept = Some(kept.map_or(report, |kept| kept.merge(report)));
            }
        }
        if let Some(kept) = kept {
            prop_assert!(at_once.report(&kept).is_ok());
        }
        prop_assert_eq!(at_once, one_by_one);
    }
}

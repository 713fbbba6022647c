//! Tests of the catalog as a state store. The log order decides between swaps, replay is
//! deterministic, and a checkpoint is an exact prefix of the log.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_cluster::internals::{Catalog, CatalogError, Change};
use outrigger_net::ConfigVersion;
use outrigger_replica::internals::{FileSlots, MemorySlots, Rules};
use outrigger_replica::{Conflict, DurableReport, Initiator, StateStore};
use outrigger_wal::{Epoch, InstanceId, LogId, Lsn, RecordFlag, ShardId};
use proptest::prelude::*;

use crate::support::{
    A, B, C, CLUSTER, Log, SHARD, catalog, create, in_sync_replica, log_record, next,
    out_of_sync_replica, pair,
};

fn swap(seen: u64, new: outrigger_net::ShardConfig, proposer: Initiator) -> Change {
    let seen = ConfigVersion(seen);
    Change::SwapConfig { shard: SHARD, seen, new, proposer, reports: Vec::new() }
}

fn new_epoch(nonce: u128) -> outrigger_net::ShardConfig {
    next(&pair(), |new| new.epoch = Epoch { number: 2, nonce })
}

fn recorded(catalog: &Catalog) -> outrigger_net::ShardConfig {
    catalog.read(|state| state.shards[&SHARD].register.config().cloned().unwrap())
}

/// A log with changes of several kinds, some of them invalid.
fn sample_log() -> Log {
    let mut log = Log::default();
    log.change(1, Change::CreateCluster { cluster: CLUSTER });
    log.change(2, create(pair()));
    log.change(3, swap(5, new_epoch(11), Initiator::Instance(A)));
    log.change(4, swap(5, new_epoch(12), Initiator::Instance(A)));

    let moved = next(&new_epoch(11), |new| new.replicas.push(out_of_sync_replica(C, 0)));
    log.change(5, swap(6, moved, Initiator::Operator));
    log.change(
        6,
        Change::CreateShard {
            shard: ShardId(7),
            log: LogId(7),
            segment_bytes: 1 << 26,
            config: outrigger_replica::internals::first_config(InstanceId(7), vec![]),
        },
    );
    log
}

fn hash(catalog: &Catalog) -> u64 {
    catalog.fingerprint().unwrap().unwrap().run().unwrap()
}

#[test]
fn of_two_swaps_that_pass_the_early_check_one_wins() {
    // Counterexample 8: if swaps were decided on append, both would be recorded, and one epoch
    // would have two nonces.
    let catalog = catalog(&MemorySlots::default());
    catalog.collect_outcomes(Some(1));

    let mut log = Log::default();
    log.change(1, create(pair()));
    catalog.apply(&log.records).unwrap();

    for nonce in [11, 12] {
        let seen = ConfigVersion(5);
        let by = Initiator::Instance(A);
        let both_pass = catalog.read(|state| {
            let register = &state.shards[&SHARD].register;
            register.decide(seen, &new_epoch(nonce), by, Rules::all()).is_ok()
        });
        assert!(both_pass);
        log.change(u64::try_from(nonce).unwrap(), swap(5, new_epoch(nonce), by));
    }

    catalog.apply(&log.records).unwrap();
    let results: Vec<_> = catalog
        .take_outcomes()
        .into_iter()
        .map(|outcome| (outcome.ticket.number, outcome.result))
        .collect();

    let lost = Conflict::VersionMoved { seen: ConfigVersion(5), current: ConfigVersion(6) };
    assert_eq!(results, [(1, Ok(())), (11, Ok(())), (12, Err(CatalogError::Conflict(lost)))]);
    assert_eq!(recorded(&catalog).epoch, Epoch { number: 2, nonce: 11 });
}

#[test]
fn a_refused_swap_still_counts_the_reports_it_carries() {
    let catalog = catalog(&MemorySlots::default());
    let mut log = Log::default();
    log.change(1, create(pair()));

    let stale = DurableReport { instance: C, epoch: 1, durable: Lsn(5) };
    let report = DurableReport { instance: B, epoch: 1, durable: Lsn(222) };
    let reports = vec![stale, report];
    let seen = ConfigVersion(1);
    let new = new_epoch(11);
    let proposer = Initiator::Instance(A);
    log.change(2, Change::SwapConfig { shard: SHARD, seen, new, proposer, reports });
    catalog.apply(&log.records).unwrap();
    assert_eq!(recorded(&catalog), pair());

    let floor = catalog.read(|state| state.shards[&SHARD].register.durable_floor(B));
    assert_eq!(floor.lsn, Lsn(222));
}

#[test]
fn invalid_changes_are_refused_and_change_nothing() {
    let catalog = catalog(&MemorySlots::default());
    catalog.collect_outcomes(Some(1));
    let mut log = sample_log();
    catalog.apply(&log.records).unwrap();

    let before = hash(&catalog);
    catalog.take_outcomes();
    let create_shard = |shard, segment_bytes, instance| Change::CreateShard {
        shard: ShardId(shard),
        log: LogId(1),
        segment_bytes,
        config: outrigger_replica::internals::first_config(instance, vec![]),
    };

    log.change(20, Change::CreateCluster { cluster: outrigger_wal::ClusterId(2) });
    log.change(21, create(pair()));
    log.change(22, create_shard(3, 3 << 20, C));
    log.change(23, create_shard(3, 1 << 20, A));

    let nowhere = Change::SwapConfig {
        shard: ShardId(99),
        seen: ConfigVersion(1),
        new: next(&pair(), |new| new.replicas.clear()),
        proposer: Initiator::Operator,
        reports: Vec::new(),
    };
    log.change(24, nowhere);

    let taken =
        next(&recorded(&catalog), |new| new.replicas.push(out_of_sync_replica(InstanceId(7), 0)));
    log.change(25, swap(7, taken, Initiator::Operator));
    catalog.apply(&log.records).unwrap();

    let errors: Vec<_> =
        catalog.take_outcomes().into_iter().map(|outcome| outcome.result.unwrap_err()).collect();
    assert!(matches!(
        errors[..],
        [
            CatalogError::WrongCluster { .. },
            CatalogError::ShardExists { .. },
            CatalogError::SegmentBytes { .. },
            CatalogError::ServesOtherShard { .. },
            CatalogError::NoShard { .. },
            CatalogError::ServesOtherShard { .. },
        ]
    ));
    assert_eq!(hash(&catalog), before);
}

#[test]
fn replay_from_any_checkpoint_reaches_the_same_state() {
    let log = sample_log();
    let straight = catalog(&MemorySlots::default());
    straight.apply(&log.records).unwrap();

    for at in 0..=log.records.len() {
        let slots = MemorySlots::default();
        let (first, rest) = log.records.split_at(at);
        let before = catalog(&slots);
        before.apply(first).unwrap();

        let checkpoint = before.checkpoint().unwrap();
        let kept = hash(&before);
        before.apply(rest).unwrap();

        let after = catalog(&slots);
        assert_eq!((after.applied(), after.checkpointed()), (checkpoint, checkpoint));
        assert_eq!(hash(&after), kept);

        after.apply(&log.records).unwrap();
        assert_eq!(hash(&after), hash(&straight), "replayed after a checkpoint at {at}");
        after.apply(&log.records).unwrap();
        assert_eq!(hash(&after), hash(&straight), "applied again");
    }
}

#[test]
fn an_invalid_run_is_refused_as_a_whole() {
    let catalog = catalog(&MemorySlots::default());
    let log = sample_log();
    let mut void = log.records.clone();
    let mut open = log.records.clone();
    let mut backwards = log.records.clone();

    void[3].flag = RecordFlag::Void;
    open[5].flag = RecordFlag::BatchContinues;
    backwards.swap(1, 4);

    for run in [void, open, backwards] {
        assert!(catalog.apply(&run).unwrap_err().is_invalid_run());
        assert_eq!(catalog.applied(), Lsn::ZERO);
    }

    catalog.apply(&log.records).unwrap();
    assert_eq!(catalog.applied(), log.end());
}

#[test]
fn an_undecodable_record_stops_the_catalog_before_its_batch() {
    let catalog = catalog(&MemorySlots::default());
    let mut log = sample_log();
    log.records.truncate(2);
    catalog.apply(&log.records).unwrap();

    let before = hash(&catalog);
    log.change(9, swap(5, new_epoch(1), Initiator::Instance(A)));
    log.records[2].flag = RecordFlag::BatchContinues;
    log.push(Bytes::from_static(&[9, 9, 9]));

    let failed = catalog.apply(&log.records).unwrap_err();
    assert!(failed.to_string().contains("version is 9"), "{failed}");
    assert_eq!(hash(&catalog), before);
    assert_eq!(catalog.apply(&[]), Err(failed.clone()));
    assert_eq!(catalog.checkpoint(), Err(failed));
}

#[test]
fn a_failed_checkpoint_is_final_and_keeps_the_previous_one() {
    let slots = MemorySlots::default();
    let log = sample_log();
    let store = catalog(&slots);
    store.apply(&log.records[..2]).unwrap();

    let kept = store.checkpoint().unwrap();
    store.apply(&log.records[2..]).unwrap();
    slots.fail_after(Some(0));

    let failed = store.checkpoint().unwrap_err();
    slots.fail_after(None);
    assert_eq!(store.checkpoint(), Err(failed));
    assert_eq!(store.checkpointed(), kept);
    assert_eq!(catalog(&slots).applied(), kept);
}

#[test]
fn a_snapshot_opens_in_a_directory_and_only_if_it_is_complete() {
    let source = catalog(&MemorySlots::default());
    source.apply(&sample_log().records).unwrap();

    let dir = tempfile::tempdir().unwrap();
    source.snapshot().unwrap().write_to(dir.path()).unwrap();
    let replica =
        Catalog::open(Box::new(FileSlots::new(dir.path(), "catalog")), Rules::all()).unwrap();
    assert_eq!((replica.checkpointed(), hash(&replica)), (source.applied(), hash(&source)));

    let mut halves = source.snapshot().unwrap().into_memory().unwrap();
    halves.values_mut().for_each(|file| file.truncate(file.len() / 2));
    for files in [halves, BTreeMap::new()] {
        Catalog::open(Box::new(Catalog::slots_from_files(&files)), Rules::all()).unwrap_err();
    }
}

#[test]
fn a_snapshot_ignores_later_changes() {
    let store = catalog(&MemorySlots::default());
    let log = sample_log();
    store.apply(&log.records[..3]).unwrap();

    let early = store.snapshot().unwrap();
    let before = hash(&store);
    store.apply(&log.records).unwrap();
    assert_ne!(hash(&store), before);
    assert_eq!(hash(&catalog(&Catalog::slots_from_files(&early.into_memory().unwrap()))), before);
}

#[test]
fn advancing_moves_the_applied_lsn_and_nothing_else() {
    let store = catalog(&MemorySlots::default());
    let log = sample_log();
    store.apply(&log.records[..3]).unwrap();

    let before = hash(&store);
    store.advance(Lsn(1));
    assert_eq!(store.applied(), log.records[2].end);

    store.advance(log.end());
    store.apply(&log.records).unwrap();
    assert_eq!((store.applied(), hash(&store)), (log.end(), before));
}

/// Step of the model, with several proposers.
#[derive(Clone, Debug)]
enum Step {
    /// Reads the applied configuration.
    Look(usize),
    /// Appends a swap based on the last configuration read.
    Propose(usize, u8, u128),
    /// Applies some records of the log.
    Apply(usize),
    /// Crashes the catalog and replays the log.
    Crash,
    Checkpoint,
}

fn a_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..3_usize).prop_map(Step::Look),
        5 => (0..3_usize, 0..6_u8, 1..1000_u128)
            .prop_map(|(proposer, kind, nonce)| Step::Propose(proposer, kind, nonce)),
        3 => (1..4_usize).prop_map(Step::Apply),
        1 => Just(Step::Crash),
        1 => Just(Step::Checkpoint),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn no_interleaving_of_proposers_records_two_values_for_one_version(
        steps in proptest::collection::vec(a_step(), 1..80),
    ) {
        let slots = MemorySlots::default();
        let mut store = catalog(&slots);
        let mut log = Log::default();
        let trio = outrigger_net::ShardConfig {
            replicas: vec![in_sync_replica(A, 0), in_sync_replica(B, 0), in_sync_replica(C, 0)],
            ..pair()
        };
        log.change(0, create(trio));
        store.apply(&log.records).unwrap();

        let mut applied = 1;
        let mut seen = vec![recorded(&store); 3];
        let mut history = BTreeMap::new();
        let mut epochs: BTreeMap<u64, Epoch> = BTreeMap::new();
        for step in steps {
            match step {
                Step::Look(who) => seen[who] = recorded(&store),
                Step::Propose(who, what, nonce) => {
                    let base = seen[who].clone();
                    let me = [A, B, C][who];
                    let mut by = Initiator::Instance(me);
                    let new = next(&base, |new| match what {
                        0 => new.epoch = Epoch { number: base.epoch.number + 1, nonce },
                        1 | 2 => {
                            let replica = &mut new.replicas[usize::from(what)];
                            replica.is_member = !replica.is_member;
                        }
                        3 => new.replicas[0].is_member = !new.replicas[0].is_member,
                        4 => {
                            by = Initiator::Coordinator;
                            new.epoch = Epoch { number: base.epoch.number + 1, nonce };
                            new.primary = me;
                        }
                        _ => {
                            by = Initiator::Operator;
                            new.replicas[who].addresses = vec![nonce.to_string()];
                        }
                    });
                    log.change(1, swap(base.version.0, new, by));
                }
                Step::Apply(count) => {
                    for _ in 0..count {
                        applied = (applied + 1).min(log.records.len());
                        store.apply(&log.records[..applied]).unwrap();
                        let config = recorded(&store);
                        let known = history.entry(config.version).or_insert_with(|| config.clone());
                        prop_assert_eq!(&*known, &config);
                    }
                }
                Step::Crash => {
                    store = catalog(&slots);
                    store.apply(&log.records[..applied]).unwrap();
                }
                Step::Checkpoint => {
                    store.checkpoint().unwrap();
                }
            }
        }

        for (version, config) in &history {
            prop_assert!(config.is_member(config.primary), "{version:?}");
            prop_assert!(config.version >= ConfigVersion(5));
            let epoch = epochs.entry(config.epoch.number).or_insert(config.epoch);
            prop_assert_eq!(*epoch, config.epoch, "one epoch number has two nonces");
        }

        let by_version: Vec<_> = history.values().collect();
        for pair in by_version.windows(2) {
            let old = pair[0];
            let new = pair[1];
            prop_assert_eq!(new.version, old.version.next());
            prop_assert!(new.epoch.number >= old.epoch.number);
            if new.primary != old.primary {
                prop_assert!(old.is_member(new.primary) && new.epoch.number > old.epoch.number);
            }
        }
    }
}

#[test]
fn a_log_may_start_at_any_lsn() {
    let store = catalog(&MemorySlots::default());
    let body = sample_log().records[0].body.clone();
    store.apply(&[log_record(1 << 30, body)]).unwrap();
    assert!(store.applied() > Lsn(1 << 30));
}

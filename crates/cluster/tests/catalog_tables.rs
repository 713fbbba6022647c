//! Tests of the catalog's tables: valid rows, and the history that changes leave.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_cluster::internals::placement::Role;
use outrigger_cluster::internals::{
    Catalog, CatalogError, CatalogState, Change, ClusterRunState, Dbid, DesiredState, Host,
    Instance, MAX_HISTORY, MoveProgress, PartitionMap, Rebuild,
};
use outrigger_net::{ConfigVersion, MinInSync, ShardConfig};
use outrigger_replica::internals::{MemorySlots, Rules};
use outrigger_replica::{Initiator, StateStore};
use outrigger_wal::{Epoch, InstanceId, ShardId};

use crate::support::{A, B, Log, SHARD, catalog, create, next, pair};

const MIRROR: Dbid = Dbid(3);

fn host(name: &str) -> Host {
    let addresses = vec![format!("{name}-a"), format!("{name}-b")];
    Host {
        name: name.to_owned(),
        addresses,
        agent_addresses: vec![format!("{name}:6900")],
        rack: None,
        storage: None,
        program: None,
    }
}

fn row(instance: InstanceId, host: &str, port: u16) -> Instance {
    Instance {
        shard: SHARD,
        instance,
        preferred_role: if instance == A { Role::Primary } else { Role::Mirror },
        host: host.to_owned(),
        addresses: vec![format!("{host}:{port}")],
        data_dir: format!("/data/{port}"),
        desired_state: DesiredState::New,
        run: 1,
        max_rate_bytes: None,
        may_be_rebuilding: false,
    }
}

/// Two hosts with a primary and its mirror.
fn state_with_pair() -> CatalogState {
    let mut state = CatalogState::default();
    let changes = [
        Change::PutHost(host("sdw1")),
        Change::PutHost(host("sdw2")),
        create(pair()),
        Change::PutInstance { dbid: Dbid(2), row: row(A, "sdw1", 7001) },
        Change::PutInstance { dbid: Dbid(3), row: row(B, "sdw2", 7002) },
    ];
    for change in changes {
        state.apply(1, &change, Rules::all()).unwrap();
    }
    state
}

fn order_mirror(
    state: &mut CatalogState,
    run: u64,
    desired_state: DesiredState,
) -> Result<(), CatalogError> {
    let order = Change::OrderInstance { dbid: MIRROR, run, desired_state, max_rate_bytes: None };
    state.apply(1, &order, Rules::all())
}

fn swap(
    state: &mut CatalogState,
    proposer: Initiator,
    change: impl FnOnce(&mut ShardConfig),
) -> Result<(), CatalogError> {
    let config = state.shards[&SHARD].register.config().unwrap();
    let seen = config.version;
    let new = next(config, change);
    let swap = Change::SwapConfig { shard: SHARD, seen, new, proposer, reports: Vec::new() };
    state.apply(1, &swap, Rules::all())
}

fn history_texts(state: &CatalogState, from: usize) -> Vec<String> {
    let rows = state.history.iter().skip(from);
    rows.map(|row| format!("{} {}", row.dbid.unwrap_or_default(), row.description)).collect()
}

#[test]
fn a_failover_adds_history_for_both_instances() {
    let mut state = state_with_pair();
    let before = state.history.len();
    let promoted = next(&pair(), |new| {
        new.epoch = Epoch { number: 2, nonce: 9 };
        new.primary = B;
    });

    let swap = |seen, new, proposer| Change::SwapConfig {
        shard: SHARD,
        seen: ConfigVersion(seen),
        new,
        proposer,
        reports: Vec::new(),
    };
    state.apply(77, &swap(5, promoted, Initiator::Coordinator), Rules::all()).unwrap();

    let recorded = state.shards[&SHARD].register.config().cloned().unwrap();
    let alone = next(&recorded, |new| new.replicas[0].is_member = false);
    state.apply(78, &swap(6, alone, Initiator::Instance(B)), Rules::all()).unwrap();
    assert_eq!(
        history_texts(&state, before),
        [
            "2 FTS: update role, status, and mode for dbid 2 with contentid 0 to m, u, and s",
            "3 FTS: update role, status, and mode for dbid 3 with contentid 0 to p, u, and s",
            "2 FTS: update role, status, and mode for dbid 2 with contentid 0 to m, d, and n",
            "3 FTS: update role, status, and mode for dbid 3 with contentid 0 to p, u, and n",
        ]
    );
    assert_eq!(state.history.back().unwrap().at, 78);
}

#[test]
fn a_row_from_before_a_later_order_changes_the_addresses_but_keeps_that_order() {
    let mut state = state_with_pair();
    let addresses = vec!["new:7002".to_owned()];
    let moved = Instance { addresses: addresses.clone(), ..state.instances[&MIRROR].clone() };
    order_mirror(&mut state, 2, DesiredState::Down).unwrap();
    let ordered = state.instances[&MIRROR].clone();

    state.apply(1, &Change::PutInstance { dbid: MIRROR, row: moved }, Rules::all()).unwrap();
    assert_eq!(state.instances[&MIRROR], Instance { addresses, ..ordered });
}

#[test]
fn one_number_stands_for_one_order() {
    let mut state = state_with_pair();
    let overtaken = Err(CatalogError::OrderOvertaken { dbid: MIRROR });
    assert_eq!(order_mirror(&mut state, 2, DesiredState::Up), Ok(()));
    assert_eq!(order_mirror(&mut state, 2, DesiredState::Up), Ok(()), "it may be repeated");

    for other in [DesiredState::New, DesiredState::Down, DesiredState::Removed] {
        assert_eq!(order_mirror(&mut state, 2, other), overtaken);
    }
    assert_eq!(order_mirror(&mut state, 1, DesiredState::Up), overtaken);
    assert_eq!(order_mirror(&mut state, 3, DesiredState::Removed), Ok(()));
}

#[test]
fn a_member_is_not_promoted_until_its_agent_has_the_withdrawal_of_its_rebuild() {
    let mut state = state_with_pair();
    let two_copies = |new: &mut ShardConfig| new.min_in_sync = MinInSync::Two;
    swap(&mut state, Initiator::Operator, two_copies).unwrap();

    let promote = |state: &mut CatalogState| {
        swap(state, Initiator::Coordinator, |new| {
            new.epoch = Epoch { number: 2, nonce: 9 };
            new.primary = B;
        })
    };
    let confirm = |state: &mut CatalogState, run| {
        state.apply(1, &Change::ConfirmOrder { dbid: MIRROR, run }, Rules::all()).unwrap();
    };
    let refused = Err(CatalogError::MayBeRebuilding { dbid: MIRROR });

    order_mirror(&mut state, 2, DesiredState::Rebuild(Rebuild::Full)).unwrap();
    assert_eq!(promote(&mut state), refused);

    order_mirror(&mut state, 3, DesiredState::Up).unwrap();
    confirm(&mut state, 2);
    assert_eq!(promote(&mut state), refused);

    swap(&mut state, Initiator::Operator, |new| new.min_in_sync = MinInSync::One).unwrap();
    assert_eq!(promote(&mut state), refused, "its old primary may not know the new minimum");

    confirm(&mut state, 3);
    assert_eq!(promote(&mut state), Ok(()));
}

#[test]
fn an_instance_needs_a_known_host_and_a_unique_location_and_identity() {
    let mut state = state_with_pair();
    let mut put =
        |dbid, row| state.apply(1, &Change::PutInstance { dbid: Dbid(dbid), row }, Rules::all());
    let other = InstanceId(0xE);
    assert_eq!(put(4, row(other, "nowhere", 7003)), Err(CatalogError::NoHost));
    assert_eq!(put(4, row(A, "sdw2", 7003)), Err(CatalogError::AlreadyInUse { dbid: Dbid(2) }));
    assert_eq!(put(4, row(other, "sdw1", 7001)), Err(CatalogError::AlreadyInUse { dbid: Dbid(2) }));

    let moved = Instance { shard: ShardId(1), ..row(A, "sdw1", 7001) };
    assert_eq!(put(2, moved), Err(CatalogError::IdentityMismatch { dbid: Dbid(2) }));
    assert_eq!(
        put(2, row(other, "sdw1", 7001)),
        Err(CatalogError::IdentityMismatch { dbid: Dbid(2) })
    );
    assert_eq!(put(4, row(other, "sdw1", 7003)), Ok(()));
}

#[test]
fn rows_in_use_cannot_be_removed() {
    let mut state = state_with_pair();
    let mut apply = |change: Change| state.apply(1, &change, Rules::all());
    let host = |name: &str| Change::RemoveHost { name: name.to_owned() };
    assert_eq!(apply(host("sdw1")), Err(CatalogError::HostInUse { dbid: Dbid(2) }));

    let remove = |dbid| Change::RemoveInstance { dbid: Dbid(dbid) };
    assert_eq!(apply(remove(2)), Err(CatalogError::InstanceInUse { dbid: Dbid(2) }));
    assert_eq!(apply(remove(9)), Err(CatalogError::NoInstance { dbid: Dbid(9) }));

    let spare = row(InstanceId(0xE), "sdw1", 7009);
    assert_eq!(apply(Change::PutInstance { dbid: Dbid(9), row: spare }), Ok(()));
    assert_eq!(apply(remove(9)), Ok(()));
}

#[test]
fn a_checkpoint_and_a_snapshot_hold_every_table() {
    let mut log = Log::default();
    log.change(1, Change::PutHost(Host { rack: Some("r1".to_owned()), ..host("sdw1") }));
    log.change(2, Change::PutHost(host("sdw2")));
    log.change(3, create(pair()));
    log.change(4, Change::PutInstance { dbid: Dbid(2), row: row(A, "sdw1", 7001) });
    log.change(5, Change::PutInstance { dbid: Dbid(3), row: row(B, "sdw2", 7002) });
    log.change(6, Change::Set { key: "fts_probe_interval".to_owned(), value: 100 });
    log.change(7, Change::SetRunState(ClusterRunState::Running));
    log.change(8, Change::Note { dbid: Some(Dbid(2)), text: "double fault".to_owned() });

    let shards = [SHARD].into();
    let moves = Some(MoveProgress { moved: 1, planned: 2 });
    let map = PartitionMap { version: 1, shards, moves, value: Bytes::from_static(b"rows") };
    log.change(9, Change::SetPartitionMap { expected: None, map: Arc::new(map) });

    let slots = MemorySlots::default();
    let first = catalog(&slots);
    first.apply(&log.records).unwrap();
    first.checkpoint().unwrap();

    let state = |catalog: &Catalog| catalog.read(Clone::clone);
    let reopened = catalog(&slots);
    assert_eq!(state(&first), state(&reopened));

    let files = first.snapshot().unwrap().into_memory().unwrap();
    let second = catalog(&Catalog::slots_from_files(&files));
    assert_eq!(state(&first), state(&second));

    let hash = |catalog: &Catalog| catalog.fingerprint().unwrap().unwrap().run().unwrap();
    assert_eq!(hash(&first), hash(&second));
}

#[test]
fn of_two_partition_maps_that_replace_one_version_the_first_wins() {
    let mut state = state_with_pair();
    let map = |version, moves| PartitionMap {
        version,
        shards: [SHARD].into(),
        moves,
        value: Bytes::from(format!("map {version}")),
    };

    let mut replace = |expected, map| {
        let change = Change::SetPartitionMap { expected, map: Arc::new(map) };
        state.apply(1, &change, Rules::all())
    };
    let moves = Some(MoveProgress { moved: 0, planned: 340 });

    assert_eq!(replace(None, map(1, None)), Ok(()));
    assert_eq!(replace(Some(1), map(2, moves)), Ok(()));
    let found = Err(CatalogError::PartitionMapChanged { found: Some(2) });
    assert_eq!(replace(Some(1), map(3, None)), found);
    assert_eq!(replace(Some(2), map(2, None)), found, "a version is never used twice");

    let unknown = PartitionMap { shards: [ShardId(9)].into(), ..map(3, None) };
    assert_eq!(replace(Some(2), unknown), Err(CatalogError::NoShard { shard: ShardId(9) }));
    assert_eq!(replace(Some(2), map(3, None)), Ok(()));

    let history = history_texts(&state, state.history.len() - 2);
    let begun = "expansion begun: 340 buckets of rows are to move";
    let ended = "expansion ended: 340 buckets of rows have moved";
    assert_eq!(history, [format!("0 {begun}"), format!("0 {ended}")]);
}

#[test]
fn the_history_is_bounded() {
    let mut state = CatalogState::default();
    let note = |text: String| Change::Note { dbid: Some(Dbid(1)), text };
    for number in 0..MAX_HISTORY + 3 {
        state.apply(number as u64, &note(number.to_string()), Rules::all()).unwrap();
    }
    assert_eq!((state.history.len(), state.dropped_history), (MAX_HISTORY, 3));
    assert_eq!(state.history.front().unwrap().description, "3");
}

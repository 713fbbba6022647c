//! Tests of catalog recovery: the recovered configurations, errors, caveats, and the change of
//! coordinator at the voters.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_cluster::placement::Role;
use outrigger_cluster::{
    CatalogBackup, CatalogError, CatalogRecoveryError, CatalogRecoveryPlan, CatalogState, Change,
    ClusterInventory, ClusterRunState, ControlState, CoordinatorTarget, DataDirState, Dbid,
    DesiredState, Force, Host, HostInventory, Instance, InstanceInventory, InstanceSpec,
    PartitionMap, ProcessState, QuorumState, RecoveryCaveat, StoredCatalogBackup,
    plan_catalog_recovery,
};
use outrigger_net::rpc::Encoding;
use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::{Identity, Rules};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, LogId, Lsn, ShardId};
use proptest::prelude::*;

pub(crate) const CLUSTER: ClusterId = ClusterId(7);
const CATALOG: ShardId = ShardId(-1);
/// The coordinator runs on h1; shard 0 on h1 and h2, shard 1 on h2 and h3.
pub(crate) const COORDINATOR: InstanceId = InstanceId(1);
pub(crate) const FRESH: InstanceId = InstanceId(99);
const REPLICAS: [(i32, u128, u128); 2] = [(0, 2, 4), (1, 3, 5)];

fn at(shard: i32) -> (InstanceId, InstanceId) {
    let (_, primary, mirror) = REPLICAS[usize::try_from(shard).unwrap()];
    (InstanceId(primary), InstanceId(mirror))
}

fn host_of(instance: u128) -> usize {
    match instance {
        1 | 2 => 1,
        3 | 4 => 2,
        _ => 3,
    }
}

fn replica(instance: u128, in_sync: bool) -> ReplicaInfo {
    let durable = DurableMark { epoch: 1, lsn: Lsn(100) };
    let addresses = vec![format!("10.0.0.{}:{}", host_of(instance), 6000 + instance)];
    ReplicaInfo {
        instance: InstanceId(instance),
        addresses,
        is_member: in_sync,
        excluded: false,
        kind: ReplicaKind::Full,
        durable,
    }
}

/// Returns a configuration with both replicas in sync.
fn config(shard: i32, version: u64, epoch: u64) -> ShardConfig {
    let (primary, mirror) = at(shard);
    ShardConfig {
        version: ConfigVersion(version),
        epoch: Epoch { number: epoch, nonce: u128::from(epoch) + 40 },
        primary,
        replicas: vec![replica(primary.0, true), replica(mirror.0, true)],
        min_in_sync: MinInSync::One,
        accepted_loss: None,
        commit: DurableMark::NONE,
    }
}

fn row(shard: i32, instance: u128, preferred: Role) -> Instance {
    let host = host_of(instance);
    let port = if shard < 0 { 5432 } else { 6000 + instance };
    Instance {
        shard: ShardId(shard),
        instance: InstanceId(instance),
        preferred_role: preferred,
        host: format!("h{host}"),
        addresses: vec![format!("10.0.0.{host}:{port}")],
        data_dir: format!("/data/h{host}/{instance}"),
        desired_state: DesiredState::Up,
        run: 3,
        max_rate_bytes: 0,
    }
}

fn partition_map(shards: &[ShardId]) -> Arc<PartitionMap> {
    let shards = shards.iter().copied().collect();
    Arc::new(PartitionMap { version: 1, shards, moves: None, value: Bytes::from_static(b"rows") })
}

fn rows() -> CatalogState {
    let mut state = CatalogState {
        cluster: Some(CLUSTER),
        run_state: ClusterRunState::Running,
        ..CatalogState::default()
    };

    for host in 1..=3 {
        let row = Host {
            name: format!("h{host}"),
            addresses: vec![format!("10.0.0.{host}")],
            agent_addresses: vec![format!("10.0.0.{host}:6900")],
            rack: Some("r".to_owned()),
            storage: None,
            program: Vec::new(),
        };
        state.hosts.insert(row.name.clone(), row);
    }

    state.instances.insert(Dbid(1), row(-1, 1, Role::Primary));
    for (shard, primary, mirror) in REPLICAS {
        let dbid = |instance: u128| Dbid(u16::try_from(instance).unwrap());
        state.instances.insert(dbid(primary), row(shard, primary, Role::Primary));
        state.instances.insert(dbid(mirror), row(shard, mirror, Role::Mirror));
    }

    state.settings.insert("switchover_timeout".to_owned(), 777);
    state.partition_map = Some(partition_map(&[ShardId(0), ShardId(1)]));
    state
}

fn stored_backup(state: &CatalogState, coordinator_epoch: u64, number: u64) -> StoredCatalogBackup {
    let voters: Vec<_> = (1..=3).map(|host| vec![format!("10.0.0.{host}:6900")]).collect();
    StoredCatalogBackup {
        coordinator_epoch,
        number,
        body: CatalogBackup::from_state(state, &voters).encode().unwrap(),
    }
}

fn accepted(shard: i32, instance: u128, config: Option<ShardConfig>) -> DataDirState {
    let newest = config.clone();
    DataDirState::Replica(Box::new(ControlState {
        last_upload: None,
        identity: Identity {
            cluster: CLUSTER,
            shard: ShardId(shard),
            instance: InstanceId(instance),
            log: log(shard),
            segment_bytes: 1 << 20,
        },
        epoch: newest.as_ref().map_or(Epoch::NONE, |config| config.epoch),
        version: newest.as_ref().map_or(ConfigVersion(0), |config| config.version),
        coordinator_epoch: 5,
        durable: DurableMark { epoch: 1, lsn: Lsn(200) },
        commit: DurableMark { epoch: 1, lsn: Lsn(150) },
        config,
    }))
}

fn log(shard: i32) -> LogId {
    LogId(u128::try_from(shard + 1000).unwrap())
}

fn holding(row: &Instance, dbid: Dbid, data: DataDirState) -> InstanceInventory {
    let order = InstanceSpec {
        shard: row.shard,
        instance: row.instance,
        log: log(row.shard.0),
        segment_bytes: 1 << 20,
        addresses: row.addresses.clone(),
        data_dir: row.data_dir.clone(),
        desired_state: DesiredState::Up,
        run: 4,
        coordinators: Vec::new(),
        voters: Vec::new(),
        source: Vec::new(),
        max_rate_bytes: 0,
        settings: Vec::new(),
        program: Vec::new(),
    };
    InstanceInventory { dbid, spec: order, process: ProcessState::Stopped, data }
}

/// Every agent replies; the coordinator's directory is lost.
pub(crate) fn inventory() -> ClusterInventory {
    let state = rows();
    let hosts = (1..=3).map(|host| {
        let name = format!("h{host}");
        let here = state.instances.iter().filter(|(_, row)| row.host == name);
        let instances = here.map(|(dbid, row)| {
            let data = if row.shard == CATALOG {
                DataDirState::Empty
            } else {
                let config = config(row.shard.0, 6, 2);
                accepted(row.shard.0, row.instance.0, Some(config))
            };
            holding(row, *dbid, data)
        });

        HostInventory {
            agent: format!("10.0.0.{host}:6900"),
            cluster: CLUSTER,
            host: name.clone(),
            coordinator_epoch: 5,
            backup: stored_backup(&state, 5, 10),
            instances: instances.collect(),
        }
    });

    let newest = ShardConfig {
        version: ConfigVersion(3),
        epoch: Epoch { number: 5, nonce: 50 },
        primary: COORDINATOR,
        replicas: vec![replica(1, true)],
        min_in_sync: MinInSync::One,
        accepted_loss: None,
        commit: DurableMark::NONE,
    };
    let voters = QuorumState { newest, promised: 5, answered: 3, voters: 3 };
    ClusterInventory { hosts: hosts.collect(), unreachable: Vec::new(), voters }
}

fn target() -> CoordinatorTarget {
    CoordinatorTarget { instance: FRESH, ..CoordinatorTarget::default() }
}

fn planned(found: &ClusterInventory) -> CatalogRecoveryPlan {
    plan_catalog_recovery(found, &target(), Force::No).unwrap()
}

fn recovery_error(found: &ClusterInventory) -> CatalogRecoveryError {
    plan_catalog_recovery(found, &target(), Force::No).unwrap_err()
}

/// Changes what its agent reports of an instance.
fn change(
    found: &mut ClusterInventory,
    instance: u128,
    change: impl FnOnce(&mut InstanceInventory),
) {
    let mut holdings = found.hosts.iter_mut().flat_map(|host| &mut host.instances);
    change(holdings.find(|at| at.spec.instance == InstanceId(instance)).unwrap());
}

fn edit_accepted(
    found: &mut ClusterInventory,
    instance: u128,
    reply: impl FnOnce(&mut ControlState),
) {
    change(found, instance, |holding| {
        let DataDirState::Replica(accepted) = &mut holding.data else {
            panic!("{:?}", holding.data)
        };
        reply(accepted);
    });
}

fn make_unreachable(found: &mut ClusterInventory, host: &str) {
    found.hosts.retain(|at| at.host != host);
    found.unreachable.push((host.to_owned(), "no answer".to_owned()));
}

fn recorded(plan: &CatalogRecoveryPlan, shard: i32) -> &ShardConfig {
    plan.state.shards[&ShardId(shard)].register.config().unwrap()
}

#[test]
fn the_newest_configuration_that_a_replica_accepted_is_recorded_unchanged() {
    let mut found = inventory();
    let mut promoted = config(1, 7, 3);
    promoted.primary = at(1).1;
    promoted.replicas[0].is_member = false;
    promoted.replicas[0].excluded = true;

    // The mirror was promoted, and the old primary does not know.
    edit_accepted(&mut found, 5, |replica| {
        replica.config = Some(promoted.clone());
        replica.version = promoted.version;
        replica.epoch = promoted.epoch;
    });

    let plan = planned(&found);
    assert_eq!(recorded(&plan, 0), &config(0, 6, 2));
    assert_eq!(recorded(&plan, 1), &promoted);

    let shard = &plan.state.shards[&ShardId(1)];
    assert_eq!((shard.log, shard.segment_bytes), (log(1), 1 << 20));

    // The durable LSNs in control files count as reports (S6).
    assert_eq!(shard.register.durable_floor(at(1).1), DurableMark { epoch: 1, lsn: Lsn(200) });

    // The rows come from the backup, except for the coordinator's row and newer run numbers of
    // agents.
    assert_eq!(plan.state.hosts, rows().hosts);
    assert_eq!(plan.state.settings["switchover_timeout"], 777);
    assert_eq!(plan.state.instances[&Dbid(2)].run, 4);
    assert_eq!(plan.state.instances[&Dbid(1)].instance, FRESH);

    let expected = [
        RecoveryCaveat::BackupAge { host: "h3".to_owned(), epoch: 5 },
        RecoveryCaveat::NoStandby,
        RecoveryCaveat::HistoryLost,
    ];
    assert_eq!(plan.caveats, expected);
}

#[test]
fn every_shard_starts_unverified() {
    let state = restored(&planned(&inventory()).encode_body(12).unwrap()).unwrap();
    assert_eq!(state.settings["unproved"], 12);
}

#[test]
fn the_new_coordinator_reuses_the_location_and_dbid_of_the_old_one() {
    let plan = planned(&inventory());
    let Instance { host, data_dir, addresses, desired_state: wanted, .. } =
        plan.coordinator.clone();
    assert_eq!((host.as_str(), data_dir.as_str(), wanted), ("h1", "/data/h1/1", DesiredState::New));
    assert_eq!(addresses, ["10.0.0.1:5432"]);
    assert_eq!((plan.dbid, plan.old_replicas), (Dbid(1), vec![("h1".to_owned(), Dbid(1), false)]));

    let elsewhere = CoordinatorTarget {
        host: Some("h3".to_owned()),
        data_dir: Some("/data/new".to_owned()),
        instance: FRESH,
    };
    let plan = plan_at(&inventory(), &elsewhere);
    assert_eq!(plan.coordinator.addresses, ["10.0.0.3:5432"], "the port stays the same");
}

fn plan_at(found: &ClusterInventory, voter: &CoordinatorTarget) -> CatalogRecoveryPlan {
    plan_catalog_recovery(found, voter, Force::No).unwrap()
}

#[test]
fn a_coordinator_without_a_usable_location_is_refused() {
    let to = |host: &str, dir: Option<&str>, found: &ClusterInventory| {
        let voter = CoordinatorTarget {
            host: Some(host.to_owned()),
            data_dir: dir.map(str::to_owned),
            instance: FRESH,
        };
        plan_catalog_recovery(found, &voter, Force::No).unwrap_err()
    };

    let all = inventory();
    assert!(matches!(to("h9", None, &all), CatalogRecoveryError::UnusableHost { .. }));
    assert!(
        matches!(to("h2", None, &all), CatalogRecoveryError::UnusableHost { .. }),
        "the data directory is unknown"
    );
    assert!(matches!(
        to("h2", Some("/data/h2/3"), &all),
        CatalogRecoveryError::DirectoryInUse { .. }
    ));

    let mut away = inventory();
    make_unreachable(&mut away, "h1");
    assert!(
        matches!(recovery_error(&away), CatalogRecoveryError::UnusableHost { .. }),
        "the agent of its host does not \
        reply"
    );

    let mut rest = inventory();
    change(&mut rest, 1, |at| at.data = DataDirState::Unreadable { reason: "a file".to_owned() });
    assert!(
        matches!(recovery_error(&rest), CatalogRecoveryError::DirectoryInUse { .. }),
        "existing data is never \
        overwritten"
    );
}

#[test]
fn a_replica_that_does_not_report_is_listed() {
    let mut away = inventory();
    make_unreachable(&mut away, "h3");
    let plan = planned(&away);
    assert!(plan.caveats.contains(&RecoveryCaveat::AgentUnreachable {
        host: "h3".into(),
        reason: "no answer".into()
    }));

    let listed = plan.caveats.iter().find_map(|doubt| match doubt {
        RecoveryCaveat::MissingReports { shard, missing } => Some((*shard, missing[0].0)),
        _ => None,
    });
    assert_eq!(listed, Some((ShardId(1), Dbid(5))));
    assert_eq!(plan.shards.iter().map(|at| at.reported).collect::<Vec<_>>(), [2, 1]);

    // A replica without data, or with another instance's data, is listed too.
    for data in [DataDirState::Empty, accepted(0, 2, Some(config(0, 6, 2)))] {
        let mut lost = inventory();
        change(&mut lost, 5, |at| at.data = data);
        let doubts = planned(&lost).caveats;
        assert!(doubts.iter().any(|doubt| matches!(doubt, RecoveryCaveat::MissingReports { .. })));
    }
}

#[test]
fn a_shard_without_a_known_configuration_blocks_the_recovery() {
    let mut lost = inventory();
    change(&mut lost, 3, |at| at.data = DataDirState::Empty);
    edit_accepted(&mut lost, 5, |replica| replica.config = None);

    let refusal = recovery_error(&lost);
    assert!(
        matches!(refusal, CatalogRecoveryError::NoConfiguration { shard: ShardId(1), .. }),
        "{refusal}"
    );
}

#[test]
fn a_shard_that_never_held_a_row_is_left_out() {
    let mut fresh = inventory();
    let mut state = rows();
    state.partition_map = Some(partition_map(&[ShardId(0)]));

    for host in &mut fresh.hosts {
        host.backup = stored_backup(&state, 5, 11);
    }

    for instance in [3, 5] {
        change(&mut fresh, instance, |at| at.data = DataDirState::Empty);
    }

    let plan = planned(&fresh);
    assert!(plan.caveats.contains(&RecoveryCaveat::NeverCreated { shard: ShardId(1) }));
    assert!(plan.state.instances.values().all(|row| row.shard != ShardId(1)));
}

#[test]
fn conflicting_values_of_one_version_block_the_recovery() {
    let mut split = inventory();
    edit_accepted(&mut split, 5, |replica| {
        let mut other = config(1, 6, 2);
        other.replicas[0].is_member = false;
        replica.config = Some(other);
    });

    let shard = ShardId(1);
    let version = ConfigVersion(6);
    assert_eq!(recovery_error(&split), CatalogRecoveryError::ConflictingValues { shard, version });
}

#[test]
fn a_replica_that_knows_of_a_newer_version_blocks_the_recovery() {
    for (version, epoch) in [(7, 2), (6, 3)] {
        let mut heard = inventory();
        edit_accepted(&mut heard, 5, |replica| {
            replica.version = ConfigVersion(version);
            replica.epoch.number = epoch;
        });
        assert!(matches!(recovery_error(&heard), CatalogRecoveryError::NewerVersionKnown { .. }));
    }
}

#[test]
fn an_existing_catalog_blocks_the_recovery_unless_forced() {
    let mut there = inventory();
    change(&mut there, 1, |at| at.data = accepted(-1, 1, None));
    assert!(matches!(
        recovery_error(&there),
        CatalogRecoveryError::CatalogExists { role: "coordinator", .. }
    ));

    // The same holds for a standby, whether it was in sync or not.
    let mut standby = inventory();
    let row = Instance { host: "h3".to_owned(), ..row(-1, 6, Role::Mirror) };
    standby.hosts[2].instances.push(holding(&row, Dbid(6), accepted(-1, 6, None)));
    standby.voters.newest.replicas.push(replica(6, false));

    let refusal = recovery_error(&standby);
    assert!(
        matches!(refusal, CatalogRecoveryError::CatalogExists { role: "standby", .. }),
        "{refusal}"
    );
    assert!(refusal.to_string().contains("outrigger activate-standby --standby 10.0.0.3:5432"));

    let plan = plan_catalog_recovery(&standby, &target(), Force::Yes).unwrap();
    assert!(
        plan.caveats
            .contains(&RecoveryCaveat::CatalogAbandoned { host: "h3".into(), dbid: Dbid(6) })
    );
    assert_eq!(plan.old_replicas.len(), 2);
}

#[test]
fn a_catalog_replica_that_was_replaced_earlier_is_forgotten() {
    let mut old = inventory();
    let row = Instance { host: "h3".to_owned(), ..row(-1, 6, Role::Mirror) };
    old.hosts[2].instances.push(holding(&row, Dbid(6), accepted(-1, 6, None)));
    assert!(planned(&old).old_replicas.contains(&("h3".to_owned(), Dbid(6), false)));
}

#[test]
fn a_coordinator_running_without_data_blocks_the_recovery_unless_forced() {
    let mut runs = inventory();
    change(&mut runs, 1, |at| at.process = ProcessState::Running { pid: 5 });
    assert!(matches!(recovery_error(&runs), CatalogRecoveryError::CatalogRunning { .. }));

    let plan = plan_catalog_recovery(&runs, &target(), Force::Yes).unwrap();
    assert_eq!(
        plan.old_replicas,
        [("h1".to_owned(), Dbid(1), true)],
        "its process has to be stopped \
        first"
    );
}

#[test]
fn a_recovery_without_a_voter_majority_needs_force() {
    let mut few = inventory();
    few.voters.answered = 1;
    assert_eq!(recovery_error(&few), CatalogRecoveryError::NoMajority { answered: 1, voters: 3 });
    let plan = plan_catalog_recovery(&few, &target(), Force::Yes).unwrap();
    assert!(plan.caveats.contains(&RecoveryCaveat::MissingVoters { answered: 1, voters: 3 }));
}

#[test]
fn a_coordinator_unknown_to_the_voters_needs_force_and_a_higher_epoch() {
    let mut forced = inventory();
    edit_accepted(&mut forced, 4, |replica| replica.coordinator_epoch = 1_000_005);
    let refusal = recovery_error(&forced);
    assert_eq!(
        refusal,
        CatalogRecoveryError::UnknownCoordinator { reported: 1_000_005, promised: 5 }
    );

    let plan = plan_catalog_recovery(&forced, &target(), Force::Yes).unwrap();
    assert_eq!(plan.highest_epoch, 1_000_005);
}

#[test]
fn the_newest_catalog_backup_is_used() {
    let mut apart = inventory();
    let mut newer = rows();
    newer.settings.insert("switchover_timeout".to_owned(), 888);
    apart.hosts[1].backup = stored_backup(&newer, 5, 11);
    apart.hosts[2].backup = stored_backup(&rows(), 4, 900);
    assert_eq!(planned(&apart).state.settings["switchover_timeout"], 888);
}

#[test]
fn agents_without_a_usable_backup_block_the_recovery() {
    let mut none = inventory();
    none.hosts.iter_mut().for_each(|host| host.backup = StoredCatalogBackup::default());
    assert_eq!(recovery_error(&none), CatalogRecoveryError::NoBackup);

    let mut two = inventory();
    two.hosts[1].cluster = ClusterId(8);
    assert!(matches!(recovery_error(&two), CatalogRecoveryError::MixedClusters { .. }));

    let mut nobody = inventory();
    nobody.hosts.clear();
    assert_eq!(recovery_error(&nobody), CatalogRecoveryError::NoAgentAnswered);

    let mut unclaimed = inventory();
    unclaimed.hosts.iter_mut().for_each(|host| host.cluster = ClusterId::default());
    assert!(matches!(recovery_error(&unclaimed), CatalogRecoveryError::NoCluster { .. }));

    let mut corrupt = inventory();
    corrupt.hosts.iter_mut().for_each(|host| host.backup.body = Bytes::from_static(b"\x01x"));
    assert!(matches!(recovery_error(&corrupt), CatalogRecoveryError::UnreadableBackup { .. }));

    let mut made = inventory();
    let state = CatalogState { run_state: ClusterRunState::Creating, ..rows() };
    made.hosts.iter_mut().for_each(|host| host.backup = stored_backup(&state, 5, 11));
    assert_eq!(recovery_error(&made), CatalogRecoveryError::ClusterIncomplete);
}

#[test]
fn a_replica_known_to_its_agent_is_added_and_an_unknown_one_blocks_the_recovery() {
    let mut state = rows();
    state.instances.remove(&Dbid(5));
    let mut found = inventory();
    found.hosts.iter_mut().for_each(|host| host.backup = stored_backup(&state, 5, 11));

    let plan = planned(&found);
    assert_eq!(plan.state.instances[&Dbid(5)].preferred_role, Role::Mirror);
    make_unreachable(&mut found, "h3");

    let shard = ShardId(1);
    let instance = at(1).1;
    assert_eq!(recovery_error(&found), CatalogRecoveryError::UnknownReplica { shard, instance });
}

#[test]
fn an_instance_outside_every_configuration_is_listed() {
    let mut state = rows();
    let row = row(0, 8, Role::Mirror);
    state.instances.insert(Dbid(8), row);
    let mut found = inventory();
    found.hosts.iter_mut().for_each(|host| host.backup = stored_backup(&state, 5, 11));
    let doubts = planned(&found).caveats;
    assert!(doubts.contains(&RecoveryCaveat::NotAReplica { dbid: Dbid(8), shard: ShardId(0) }));
}

#[test]
fn the_partition_map_version_exceeds_those_of_earlier_epochs() {
    let plan = planned(&inventory());
    let state = restored(&plan.encode_body(6).unwrap()).unwrap();
    assert_eq!(state.partition_map.unwrap().version, (6 << 32) - 1);
}

fn restored(body: &Bytes) -> Result<CatalogState, CatalogError> {
    let mut state = CatalogState { cluster: Some(CLUSTER), ..CatalogState::default() };
    state.apply(9, &Change::Restore { body: body.clone() }, Rules::all())?;
    Ok(state)
}

#[test]
fn a_recovered_catalog_is_restored_once_and_only_into_its_own_cluster() {
    let plan = planned(&inventory());
    let body = plan.encode_body(6).unwrap();
    let mut state = restored(&body).unwrap();
    assert_eq!((&state.shards, &state.instances), (&plan.state.shards, &plan.state.instances));
    assert!(state.history.iter().all(|row| row.at == 9));
    assert_eq!(state.history.len(), 4);

    let before = state.clone();
    let again = state.apply(10, &Change::Restore { body: body.clone() }, Rules::all());
    assert_eq!((again, &state), (Err(CatalogError::NotEmpty), &before));

    let mut other = CatalogState { cluster: Some(ClusterId(8)), ..CatalogState::default() };
    let foreign = other.apply(9, &Change::Restore { body: body.clone() }, Rules::all());
    assert!(matches!(foreign, Err(CatalogError::WrongCluster { .. })));

    for len in (0..body.len()).step_by(311) {
        let truncated = Change::Restore { body: body.slice(..len) };
        let mut empty = CatalogState::default();
        assert_eq!(empty.apply(9, &truncated, Rules::all()), Err(CatalogError::NotACatalog));
        assert_eq!(empty, CatalogState::default());
    }
}

/// Event before the catalog is lost.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// A replica learns the newest configuration, or the one after its current one.
    Hear(usize, bool),
    /// The acting primary commits a byte.
    Commit(usize),
    /// The primary drops the other replica from the in-sync set.
    Shrink(usize),
    /// The primary adds the other replica to the in-sync set.
    Grow(usize),
    /// The configuration store promotes a replica.
    Promote(usize),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let one = (0..5_u8, 0..2_usize, any::<bool>()).prop_map(|(kind, at, newest)| match kind {
        0 => Event::Hear(at, newest),
        1 => Event::Commit(at),
        2 => Event::Shrink(at),
        3 => Event::Grow(at),
        _ => Event::Promote(at),
    });
    prop::collection::vec(one, 1..60)
}

struct Pair {
    chain: Vec<ShardConfig>,
    heard: [usize; 2],
    durable: [u64; 2],
    committed: u64,
}

impl Pair {
    fn new() -> Self {
        Self { chain: vec![config(0, 1, 1)], heard: [0, 0], durable: [0, 0], committed: 0 }
    }

    fn instance(at: usize) -> InstanceId {
        [crate::catalog_recovery::at(0).0, crate::catalog_recovery::at(0).1][at]
    }

    fn known(&self, at: usize) -> &ShardConfig {
        &self.chain[self.heard[at]]
    }

    fn record(&mut self, change: impl FnOnce(&mut ShardConfig)) {
        let mut new = self.chain.last().unwrap().clone();
        new.version = new.version.next();
        change(&mut new);
        self.chain.push(new);
    }

    fn apply(&mut self, event: Event) {
        let newest = self.chain.len() - 1;
        match event {
            Event::Hear(at, true) => self.heard[at] = newest,
            Event::Hear(at, false) => self.heard[at] = newest.min(self.heard[at] + 1),
            Event::Commit(at) => {
                let config = self.known(at).clone();
                let other = 1 - at;
                if config.primary != Self::instance(at) {
                    return;
                }

                self.durable[at] += 1;
                if config.is_member(Self::instance(other)) {
                    // A replica that knows a later epoch accepts nothing from this one.
                    if self.known(other).epoch.number > config.epoch.number {
                        return;
                    }
                    self.durable[other] = self.durable[at];
                }
                self.committed = self.committed.max(self.durable[at]);
            }
            Event::Shrink(at) if self.may_change_config(at) => {
                let gone = Self::instance(1 - at);
                self.record(|config| {
                    for replica in
                        config.replicas.iter_mut().filter(|replica| replica.instance == gone)
                    {
                        replica.is_member = false;
                    }
                });
            }
            Event::Grow(at) if self.may_change_config(at) => {
                let other = 1 - at;
                if self.known(other).epoch.number > self.known(at).epoch.number {
                    return;
                }

                // S4: from now on commits wait for the other replica.
                self.durable[other] = self.durable[at];
                self.record(|config| {
                    config.replicas.iter_mut().for_each(|replica| replica.is_member = true)
                });
                self.heard[at] = self.chain.len() - 1;
            }
            Event::Promote(at) => {
                let to = Self::instance(at);
                let last = self.chain.last().unwrap();
                if last.is_member(to) && last.primary != to {
                    self.record(|config| {
                        config.primary = to;
                        config.epoch.number += 1;
                        config.epoch.nonce += 1;
                    });
                }
            }
            _ => {}
        }
    }

    /// Returns whether the configuration store would accept a change from this replica.
    fn may_change_config(&self, at: usize) -> bool {
        self.heard[at] == self.chain.len() - 1 && self.known(at).primary == Self::instance(at)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]
    #[test]
    fn recovered_in_sync_replicas_hold_every_commit(events in events()) {
        let mut pair = Pair::new();
        events.into_iter().for_each(|event| pair.apply(event));
        let mut found = inventory();
        for at in 0..2 {
            let config = pair.known(at).clone();
            edit_accepted(&mut found, Pair::instance(at).0, |replica| {
                (replica.version, replica.epoch) = (config.version, config.epoch);
                replica.config = Some(config);
            });
        }
        let plan = planned(&found);
        let replacement = recorded(&plan, 0);
        let old: BTreeMap<_, _> = pair.chain.iter().map(|config| (config.version, config)).collect();
        prop_assert_eq!(old[&replacement.version], replacement, "a version never has two values");
        for at in 0..2 {
            if replacement.is_member(Pair::instance(at)) {
                prop_assert!(pair.durable[at] >= pair.committed);
            }
        }
    }
}

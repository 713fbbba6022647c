//! Sample clusters as a coordinator reports them: two shards with mirrors on two hosts, a
//! coordinator and a standby.

use std::collections::BTreeMap;

use outrigger_cluster::internals::admin::{
    ClusterState, HostState, InstanceCondition, InstanceState, ReplicaState, ShardCondition,
    ShardState,
};
use outrigger_cluster::internals::placement::Role;
use outrigger_cluster::internals::{
    ClusterRunState, Dbid, DesiredState, ExitCause, Host, Instance, ProcessState, Readiness,
    Rebuild, SegmentStatus, SyncMode, UpStatus,
};
use outrigger_net::ConfigVersion;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, Lsn, ShardId};

/// The end of every log.
pub(in crate::cli) const END: u64 = 1 << 30;

fn row(shard: i32, dbid: u16, host: &str, preferred: Role) -> InstanceState {
    let primary = preferred == Role::Primary;
    let kind = if primary { "primary" } else { "mirror" };
    let (port, dir) = match shard {
        -1 => (7000, format!("/data/{host}/coordinator")),
        shard => {
            let base = if primary { 6000 } else { 8000 };
            (base + shard, format!("/data/{host}/{kind}/gpseg{shard}"))
        }
    };

    InstanceState {
        dbid: Dbid(dbid),
        row: Instance {
            shard: ShardId(shard),
            instance: InstanceId(u128::from(dbid)),
            preferred_role: preferred,
            host: host.to_owned(),
            addresses: vec![format!("127.0.0.{}:{port}", host.trim_start_matches("sdw"))],
            data_dir: dir,
            desired_state: DesiredState::Up,
            run: 1,
            max_rate_bytes: None,
            may_be_rebuilding: false,
        },
        segment_status: Some(SegmentStatus {
            role: if primary { Role::Primary } else { Role::Mirror },
            mode: SyncMode::InSync,
            status: UpStatus::Up,
        }),
        process: Some(ProcessState::Running { pid: 100 + u32::from(dbid) }),
        condition: InstanceCondition::Other,
        health_text: "up".to_owned(),
        is_silent: false,
        store_fault: None,
        readiness: (shard >= 0).then_some(Readiness { is_serving: primary, waits_for: None }),
        unreachable_addresses: Vec::new(),
    }
}

fn replica(instance: &InstanceState) -> ReplicaState {
    let primary = instance.row.preferred_role == Role::Primary;
    ReplicaState {
        instance: instance.row.instance,
        addresses: instance.row.addresses.clone(),
        role: if primary { Role::Primary } else { Role::Mirror },
        in_sync: true,
        excluded: false,
        is_reachable: true,
        durable: Lsn(END),
        commit: Some(Lsn(END)),
        applied: Some(Lsn(END)),
        lag_bytes: 0,
        slot_left_ms: None,
        free_bytes: None,
        usage: None,
        client_addresses: Vec::new(),
    }
}

/// Returns a cluster without problems. Dbid 1 and 6 are coordinator and standby, 2 and 4 serve
/// shard 0, 3 and 5 serve shard 1.
pub(in crate::cli) fn healthy() -> ClusterState {
    with_contents(2)
}

/// As [`healthy`], with further contents on the same hosts.
pub(in crate::cli) fn with_contents(contents: u16) -> ClusterState {
    let mut instances = vec![
        row(-1, 1, "sdw1", Role::Primary),
        row(0, 2, "sdw1", Role::Primary),
        row(1, 3, "sdw2", Role::Primary),
        row(0, 4, "sdw2", Role::Mirror),
        row(1, 5, "sdw1", Role::Mirror),
        row(-1, 6, "sdw2", Role::Mirror),
    ];
    for content in 2..contents {
        instances.push(row(content.into(), 3 + 2 * content, "sdw1", Role::Primary));
        instances.push(row(content.into(), 4 + 2 * content, "sdw2", Role::Mirror));
    }

    let shard = |shard: i32| {
        let rows: Vec<_> =
            instances.iter().filter(|instance| instance.row.shard.0 == shard).collect();
        ShardState {
            shard: ShardId(shard),
            log: LogId(7),
            segment_bytes: 1 << 20,
            version: ConfigVersion(3),
            epoch: Epoch { number: 1, nonce: 9 },
            primary: rows[0].row.instance,
            replicas: rows.into_iter().map(replica).collect(),
            condition: ShardCondition::Steady,
            problems: Vec::new(),
            note: "ok".to_owned(),
        }
    };

    let host = |name: &str, number: u8| HostState {
        host: Host {
            name: name.to_owned(),
            addresses: vec![format!("127.0.0.{number}")],
            agent_addresses: vec![format!("127.0.0.{number}:7070")],
            ..Host::default()
        },
        agent_connected: true,
        has_returned: false,
        is_fenced: false,
        refusal: None,
    };

    ClusterState {
        name: "sales".to_owned(),
        cluster: ClusterId(5),
        coordinator_epoch: 2,
        is_outdated: false,
        run_state: ClusterRunState::Running,
        shards: (-1..contents.into()).map(shard).collect(),
        hosts: vec![host("sdw1", 1), host("sdw2", 2)],
        votes: Vec::new(),
        consistency_warnings: Vec::new(),
        settings: BTreeMap::from([("mirroring".to_owned(), 2)]),
        operations: Vec::new(),
        expansion_progress: None,
        expansion: None,
        instances,
    }
}

/// Returns a cluster in which the state of dbid 4 was found to differ at LSN 4096.
pub(in crate::cli) fn with_differing_mirror() -> ClusterState {
    let mut state = healthy();
    state.settings.insert(format!("state_mismatch.{:032x}", 4), 4096);
    state
}

pub(in crate::cli) fn instance(state: &mut ClusterState, dbid: u16) -> &mut InstanceState {
    state.instances.iter_mut().find(|instance| instance.dbid.0 == dbid).unwrap()
}

/// Changes the replica of an instance, and returns its shard. An instance serves as soon as it is
/// the primary.
pub(in crate::cli) fn with_replica(
    state: &mut ClusterState,
    dbid: u16,
    change: impl Fn(&mut ReplicaState),
) -> &mut ShardState {
    let id = InstanceId(u128::from(dbid));
    let mut shards = state.shards.iter_mut();
    let shard =
        shards.find(|shard| shard.replicas.iter().any(|replica| replica.instance == id)).unwrap();
    let replica = shard.replicas.iter_mut().find(|replica| replica.instance == id).unwrap();
    change(replica);

    let instances = state.instances.iter_mut().filter(|instance| instance.row.instance == id);
    for readiness in instances.flat_map(|instance| &mut instance.readiness) {
        readiness.is_serving = replica.role == Role::Primary;
    }
    shard
}

pub(super) fn mark_dead(state: &mut ClusterState, dbid: u16) {
    with_replica(state, dbid, |replica| {
        replica.is_reachable = false;
        replica.lag_bytes = 4096;
        replica.durable = Lsn(END - 4096);
    });

    let instance = instance(state, dbid);
    instance.condition = InstanceCondition::Dead;
    instance.health_text = "dead: refused".to_owned();
    instance.process =
        Some(ProcessState::Exited { cause: ExitCause::Interrupted, text: "signal 9".to_owned() });
}

/// The primary of shard 0 was killed, and its mirror took over.
pub(in crate::cli) fn failed_over() -> ClusterState {
    let mut state = healthy();
    mark_dead(&mut state, 2);
    instance(&mut state, 2).segment_status = Some(SegmentStatus {
        role: Role::Mirror,
        mode: SyncMode::NotInSync,
        status: UpStatus::Down,
    });
    instance(&mut state, 4).segment_status = Some(SegmentStatus {
        role: Role::Primary,
        mode: SyncMode::NotInSync,
        status: UpStatus::Up,
    });
    with_replica(&mut state, 2, |replica| {
        replica.role = Role::Mirror;
        replica.in_sync = false;
        replica.excluded = true;
    });

    let shard = with_replica(&mut state, 4, |replica| replica.role = Role::Primary);
    shard.primary = InstanceId(4);
    shard.epoch.number = 2;
    shard.note = "dbid 2 out".to_owned();
    state
}

/// Like [`failed_over`], but the old primary is catching up.
pub(in crate::cli) fn catching_up() -> ClusterState {
    let mut state = failed_over();
    let shard = with_replica(&mut state, 2, |replica| {
        replica.excluded = false;
        replica.is_reachable = true;
    });
    shard.note = "dbid 2 catching up".to_owned();

    let old = instance(&mut state, 2);
    old.process = Some(ProcessState::Running { pid: 300 });
    old.condition = InstanceCondition::Other;
    old.health_text = "up".to_owned();
    state
}

/// Like [`failed_over`], but the old primary is being rebuilt: 84% of 1371715 kB.
pub(in crate::cli) fn rebuilding() -> ClusterState {
    let mut state = failed_over();
    with_replica(&mut state, 2, |replica| replica.excluded = false);
    let old = instance(&mut state, 2);
    old.row.desired_state = DesiredState::Rebuild(Rebuild::Full);

    let done = 1_164_848 << 10;
    let total = 1_371_715 << 10;
    old.process = Some(ProcessState::Rebuilding { done_bytes: done, total_bytes: total });
    old.condition = InstanceCondition::Other;
    old.health_text = "rebuilding".to_owned();
    state
}

/// Both replicas of shard 0 are lost.
pub(in crate::cli) fn double_fault() -> ClusterState {
    let mut state = failed_over();
    mark_dead(&mut state, 4);
    let shard = with_replica(&mut state, 4, |_| {});
    shard.condition = ShardCondition::DoubleFault;
    shard.note = "double fault: dbid 2 not in sync, durable to 0/0; dbid 4 in sync".to_owned();
    state
}

pub(in crate::cli) fn without_mirrors() -> ClusterState {
    let mut state = healthy();
    state.instances.retain(|instance| {
        instance.row.preferred_role == Role::Primary || instance.row.shard.0 < 0
    });
    for shard in state.shards.iter_mut().filter(|shard| shard.shard.0 >= 0) {
        shard.replicas.truncate(1);
    }

    for instance in &mut state.instances {
        instance.segment_status = instance
            .segment_status
            .map(|status| SegmentStatus { mode: SyncMode::NotInSync, ..status });
    }

    state.settings = BTreeMap::from([("mirroring".to_owned(), 1)]);
    state
}

pub(in crate::cli) fn without_standby() -> ClusterState {
    let mut state = healthy();
    state.instances.retain(|instance| instance.dbid.0 != 6);
    state.shards[0].replicas.truncate(1);
    state
}

/// Without agents, and therefore without catalog rows.
pub(in crate::cli) fn without_agents() -> ClusterState {
    let mut state = healthy();
    state.instances.clear();
    state.hosts.clear();
    state.settings.clear();
    state.shards.remove(0);
    state.run_state = ClusterRunState::Creating;
    state
}

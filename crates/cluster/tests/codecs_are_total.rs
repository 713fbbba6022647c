//! Property tests of the codecs for records, requests, answers and checkpoints.
//!
//! Every value round-trips, and no input makes a decoder panic.

use std::num::NonZeroU64;

use bytes::Bytes;
use outrigger_cluster::internals::admin::{
    Answer, CertificateEnd, CertificateReport, ClusterSpec, ClusterState, ConsistencyWarning,
    ConsistencyWarningKind, Diagnostics, FailedReload, HeartbeatSecret, HostState, Incident,
    InstanceCondition, InstanceState, LossPolicy, RecoverMode, ReplicaState, Request,
    ShardCondition, ShardLocation, ShardState, Subject, Task, VoteState, VoteStatus,
};
use outrigger_cluster::internals::placement::Role;
use outrigger_cluster::internals::{
    Catalog, Change, ClusterRunState, Dbid, DesiredState, ExitCause, HistoryEntry, Host, Instance,
    MoveProgress, ProcessState, Rebuild, Record, SegmentStatus, SyncMode, Ticket, UpStatus,
};
use outrigger_net::internals::rpc::{Encoding, VERSION};
use outrigger_net::{
    AcceptedDataLoss as AcceptedLoss, CodecError, ConfigVersion, MinInSync, ReplicaInfo,
    ReplicaKind, ShardConfig,
};
use outrigger_replica::internals::{DualSlotFile, FileKind, MemorySlots, Rules};
use outrigger_replica::{DurableReport, Initiator};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, LogId, Lsn, ShardId};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

const CATALOG_VERSION: u8 = 1;

fn an_instance() -> impl Strategy<Value = InstanceId> {
    any::<u128>().prop_map(InstanceId)
}

fn an_lsn() -> impl Strategy<Value = Lsn> {
    any::<u64>().prop_map(Lsn)
}

fn a_durable_mark() -> impl Strategy<Value = DurableMark> {
    (any::<u64>(), an_lsn()).prop_map(|(epoch, lsn)| DurableMark { epoch, lsn })
}

fn an_epoch() -> impl Strategy<Value = Epoch> {
    (any::<u64>(), any::<u128>()).prop_map(|(number, nonce)| Epoch { number, nonce })
}

fn addresses() -> impl Strategy<Value = Vec<String>> {
    vec("\\PC{0,20}", 0..4)
}

fn a_config() -> impl Strategy<Value = ShardConfig> {
    let replica = (an_instance(), addresses(), any::<(bool, bool, u32)>(), a_durable_mark())
        .prop_map(|(instance, addresses, (in_sync, excluded, command_version), durable)| {
            ReplicaInfo {
                instance,
                addresses,
                is_member: in_sync,
                excluded,
                kind: ReplicaKind::Full,
                durable,
                command_version,
            }
        });

    let loss = (an_instance(), any::<u64>(), an_lsn())
        .prop_map(|(instance, epoch, end)| AcceptedLoss { instance, epoch, end });
    let loss = proptest::option::of(loss);
    (any::<u64>(), an_epoch(), an_instance(), vec(replica, 0..5), loss).prop_map(
        |(version, epoch, primary, replicas, loss)| ShardConfig {
            version: ConfigVersion(version),
            epoch,
            primary,
            replicas,
            min_in_sync: MinInSync::One,
            recheck_epoch: loss.map_or(0, |loss| loss.epoch),
            accepted_loss: loss,
            commit: DurableMark::NONE,
        },
    )
}

fn a_record() -> impl Strategy<Value = Record> {
    let report = (an_instance(), any::<u64>(), an_lsn())
        .prop_map(|(instance, epoch, durable)| DurableReport { instance, epoch, durable });
    let proposer = prop_oneof![
        an_instance().prop_map(Initiator::Instance),
        Just(Initiator::Coordinator),
        Just(Initiator::Operator),
    ];

    let shard = any::<i32>().prop_map(ShardId);
    let change = prop_oneof![
        any::<u128>().prop_map(|id| Change::CreateCluster { cluster: ClusterId(id) }),
        (shard.clone(), any::<u128>(), any::<u64>(), a_config()).prop_map(
            |(shard, log, segment_bytes, config)| Change::CreateShard {
                shard,
                log: LogId(log),
                segment_bytes,
                config
            }
        ),
        (shard, any::<u64>(), a_config(), proposer, vec(report, 0..5)).prop_map(
            |(shard, seen, new, proposer, reports)| Change::SwapConfig {
                shard,
                seen: ConfigVersion(seen),
                new,
                proposer,
                reports
            }
        ),
    ];

    let change = prop_oneof![2 => change, 3 => a_table_change()];
    (any::<u64>(), any::<u64>(), any::<u64>(), change).prop_map(|(epoch, number, at, change)| {
        Record { ticket: Ticket { epoch, number }, at, change }
    })
}

fn a_row() -> impl Strategy<Value = Instance> {
    let wanted = prop_oneof![
        Just(DesiredState::Down),
        Just(DesiredState::New),
        Just(DesiredState::Up),
        Just(DesiredState::Rebuild(Rebuild::RepairFirst)),
        Just(DesiredState::Rebuild(Rebuild::Full)),
        Just(DesiredState::Removed),
    ];

    let preferred = prop_oneof![Just(Role::Primary), Just(Role::Mirror)];
    let names = ("\\PC{0,20}", addresses(), "\\PC{0,20}");
    (
        any::<i32>(),
        an_instance(),
        preferred,
        names,
        wanted,
        any::<u64>(),
        any::<Option<NonZeroU64>>(),
    )
        .prop_map(|(shard, instance, preferred, names, wanted, run, max_rate_bytes)| {
            let (host, addresses, data_dir) = names;
            let shard = ShardId(shard);
            Instance {
                shard,
                instance,
                preferred_role: preferred,
                host,
                addresses,
                data_dir,
                desired_state: wanted,
                run,
                max_rate_bytes,
                may_be_rebuilding: run % 2 == 1,
            }
        })
}

fn a_run_state() -> impl Strategy<Value = ClusterRunState> {
    prop_oneof![
        Just(ClusterRunState::Creating),
        Just(ClusterRunState::Running),
        Just(ClusterRunState::Stopped),
        "\\PC{0,20}".prop_map(|reason| ClusterRunState::ShutDown { reason }),
    ]
}

fn a_host() -> impl Strategy<Value = Host> {
    let name = "\\PC{0,20}";
    let maybe = proptest::option::of(name);
    (name, addresses(), addresses(), maybe.clone(), maybe).prop_map(
        |(name, addresses, agent, rack, storage)| Host {
            name,
            addresses,
            agent_addresses: agent,
            rack,
            storage,
            program: None,
        },
    )
}

fn a_cluster_spec() -> impl Strategy<Value = ClusterSpec> {
    let rows = btree_map(any::<u16>().prop_map(Dbid), a_row(), 0..4);
    let settings = btree_map("\\PC{0,20}", any::<u64>(), 0..4);
    (vec(a_host(), 0..4), rows, any::<Option<u64>>(), settings).prop_map(
        |(hosts, rows, segment_bytes, settings)| ClusterSpec {
            name: "sales".to_owned(),
            hosts,
            rows,
            segment_bytes,
            settings,
        },
    )
}

fn a_table_change() -> impl Strategy<Value = Change> {
    let name = "\\PC{0,20}";
    prop_oneof![
        a_host().prop_map(Change::PutHost),
        name.prop_map(|name| Change::RemoveHost { name }),
        (any::<u16>(), a_row())
            .prop_map(|(dbid, row)| Change::PutInstance { dbid: Dbid(dbid), row }),
        (any::<u16>(), a_row()).prop_map(|(dbid, row)| {
            let Instance { run, desired_state, max_rate_bytes, .. } = row;
            Change::OrderInstance { dbid: Dbid(dbid), run, desired_state, max_rate_bytes }
        }),
        any::<(u16, u64)>().prop_map(|(dbid, run)| Change::ConfirmOrder { dbid: Dbid(dbid), run }),
        any::<u16>().prop_map(|dbid| Change::RemoveInstance { dbid: Dbid(dbid) }),
        (name, any::<u64>()).prop_map(|(key, value)| Change::Set { key, value }),
        a_run_state().prop_map(Change::SetRunState),
        (any::<Option<u16>>(), name)
            .prop_map(|(dbid, text)| Change::Note { dbid: dbid.map(Dbid), text }),
    ]
}

fn a_recover_mode() -> impl Strategy<Value = RecoverMode> {
    prop_oneof![Just(RecoverMode::Auto), Just(RecoverMode::Full)]
}

fn a_loss() -> impl Strategy<Value = LossPolicy> {
    prop_oneof![
        Just(LossPolicy::None),
        Just(LossPolicy::Accepted),
        Just(LossPolicy::AcceptedAndFenced)
    ]
}

fn a_request() -> impl Strategy<Value = Request> {
    let shard = any::<i32>().prop_map(ShardId);
    prop_oneof![
        (shard.clone(), a_loss()).prop_map(|(shard, loss)| Request::Promote { shard, loss }),
        Just(Request::State),
        a_cluster_spec().prop_map(Request::CreateCluster),
        a_cluster_spec().prop_map(|spec| Request::Submit(Task::Expand(spec))),
        Just(Request::Activate),
        any::<u128>().prop_map(|key| Request::HeartbeatKey { key: HeartbeatSecret(key) }),
        a_recover_mode().prop_map(|mode| Request::Submit(Task::Recover(mode))),
        "\\PC{0,20}".prop_map(|host| Request::Submit(Task::StopHost(host))),
        a_cluster_spec().prop_map(|spec| crate::support::operations::addition(
            spec.hosts,
            Vec::from_iter(spec.rows)
        )),
        Just(Request::CheckVotes),
        Just(Request::Diagnostics),
        any::<u32>().prop_map(|limit| Request::History { limit }),
        ("\\PC{0,20}", any::<u64>()).prop_map(|(key, value)| Request::Set { key, value }),
        shard.clone().prop_map(|shard| Request::LookUp { shard }),
    ]
}

fn a_shard() -> impl Strategy<Value = ShardState> {
    let flags = (any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>());
    let reported = || proptest::option::of(an_lsn());
    let lsns = (an_lsn(), reported(), reported(), any::<(u64, Option<u64>)>());
    let replica = (an_instance(), addresses(), flags, lsns).prop_map(
        |(
            instance,
            addresses,
            (primary, in_sync, excluded, is_reachable),
            (durable, commit, applied, (lag_bytes, slot_left_ms)),
        )| {
            let role = if primary { Role::Primary } else { Role::Mirror };
            ReplicaState {
                instance,
                addresses,
                role,
                in_sync,
                excluded,
                is_reachable,
                durable,
                commit,
                applied,
                lag_bytes,
                slot_left_ms,
                free_bytes: slot_left_ms,
                usage: None,
                client_addresses: Vec::new(),
            }
        },
    );

    let ids = (any::<i32>(), any::<u128>(), any::<u64>(), any::<u64>());
    (ids, an_epoch(), an_instance(), vec(replica, 0..4), "\\PC{0,20}").prop_map(
        |((shard, log, segment_bytes, version), epoch, primary, replicas, note)| ShardState {
            condition: ShardCondition::Changing,
            note,
            problems: Vec::new(),
            shard: ShardId(shard),
            log: LogId(log),
            segment_bytes,
            version: ConfigVersion(version),
            epoch,
            primary,
            replicas,
        },
    )
}

fn diagnostics() -> impl Strategy<Value = Diagnostics> {
    (any::<u32>(), any::<bool>(), "[a-z]{0,3}", 0..8_usize).prop_map(|(at, flag, text, count)| {
        let incident =
            Incident { since_seconds: at.into(), is_inherited: flag, cause: Some(text.clone()) };
        let subjects = [
            Subject::Cluster,
            Subject::Host(text.clone()),
            Subject::Vote(text.clone()),
            Subject::Instance(Dbid(2)),
            Subject::Network(Dbid(3)),
            Subject::Shard(ShardId(0)),
            Subject::Roles(ShardId(1)),
        ];

        Diagnostics {
            incidents: subjects
                .into_iter()
                .take(count)
                .map(|subject| (subject, incident.clone()))
                .collect(),
            certificates: [(
                text.clone(),
                CertificateReport {
                    end: Some(CertificateEnd { at_seconds: at.into(), name: text.clone() }),
                    revocations: outrigger_node::internals::Revocations {
                        count: 1,
                        digest: at.into(),
                    },
                    failed_reload: Some(FailedReload { since_seconds: at.into(), reason: text }),
                },
            )]
            .into(),
            archive: Default::default(),
        }
    })
}

fn a_history() -> impl Strategy<Value = HistoryEntry> {
    (any::<u64>(), any::<Option<u16>>(), "\\PC{0,20}")
        .prop_map(|(at, dbid, description)| HistoryEntry { at, dbid: dbid.map(Dbid), description })
}

fn a_process() -> impl Strategy<Value = ProcessState> {
    prop_oneof![
        Just(ProcessState::Stopped),
        Just(ProcessState::Starting),
        any::<u32>().prop_map(|pid| ProcessState::Running { pid }),
        any::<(u64, u64)>().prop_map(|(done_bytes, total_bytes)| ProcessState::Rebuilding {
            done_bytes,
            total_bytes
        }),
        Just(ProcessState::Rebuilt),
        "\\PC{0,20}".prop_map(|text| ProcessState::Exited { cause: ExitCause::Failed, text }),
        Just(ProcessState::Removed),
    ]
}

fn a_state() -> impl Strategy<Value = ClusterState> {
    let health = any::<(bool, bool, bool)>().prop_map(|(primary, synced, up)| SegmentStatus {
        role: if primary { Role::Primary } else { Role::Mirror },
        mode: if synced { SyncMode::InSync } else { SyncMode::NotInSync },
        status: if up { UpStatus::Up } else { UpStatus::Down },
    });

    let row = (
        any::<u16>(),
        a_row(),
        proptest::option::of(health),
        proptest::option::of(a_process()),
        "\\PC{0,20}",
        vec("\\PC{0,20}", 0..3),
    );

    let row = row.prop_map(|(dbid, row, health, process, seen, silent_at)| InstanceState {
        dbid: Dbid(dbid),
        row,
        segment_status: health,
        process,
        condition: InstanceCondition::Suspect,
        is_silent: false,
        store_fault: None,
        readiness: Some(outrigger_cluster::internals::Readiness::SERVING),
        health_text: seen,
        unreachable_addresses: silent_at,
    });

    let host = (a_host(), any::<bool>()).prop_map(|(host, agent_connected)| HostState {
        refusal: agent_connected.then(|| host.name.clone()),
        host,
        agent_connected,
        has_returned: !agent_connected,
        is_fenced: agent_connected,
    });

    let settings = btree_map("\\PC{0,20}", any::<u64>(), 0..4);
    let expanding = proptest::option::of(any::<(u32, u32)>());
    let ids = (any::<u128>(), any::<u64>(), a_run_state(), expanding);
    (ids, vec(a_shard(), 0..4), vec(host, 0..4), vec(row, 0..4), settings).prop_map(
        |(ids, shards, hosts, instances, settings)| {
            let (cluster, coordinator_epoch, up, expanding) = ids;
            let vote = |entry: &HostState| VoteState {
                host: entry.host.name.clone(),
                status: if entry.agent_connected { VoteStatus::Voting } else { VoteStatus::Lost },
            };

            let warning = |instance: &InstanceState| ConsistencyWarning {
                kind: ConsistencyWarningKind::EpochConflict,
                dbid: Some(instance.dbid),
                since_micros: coordinator_epoch,
                text: instance.health_text.clone(),
            };

            ClusterState {
                name: "sales".to_owned(),
                cluster: ClusterId(cluster),
                coordinator_epoch,
                is_outdated: expanding.is_some(),
                run_state: up,
                votes: hosts.iter().map(vote).collect(),
                consistency_warnings: instances.iter().map(warning).collect(),
                shards,
                hosts,
                instances,
                settings,
                operations: Vec::new(),
                expansion: None,
                expansion_progress: expanding
                    .map(|(moved, planned)| MoveProgress { moved, planned }),
            }
        },
    )
}

fn an_answer() -> impl Strategy<Value = Answer> {
    let ids = (any::<u128>(), any::<i32>(), any::<u128>(), any::<u64>(), any::<u64>());
    let place = (ids, a_config()).prop_map(
        |((cluster, shard, log, segment_bytes, coordinator_epoch), config)| ShardLocation {
            cluster: ClusterId(cluster),
            shard: ShardId(shard),
            log: LogId(log),
            segment_bytes,
            coordinator_epoch,
            config,
        },
    );

    prop_oneof![
        "\\PC{0,50}".prop_map(|text| Answer::Denied(text.into())),
        (any::<i32>(), an_instance(), an_epoch(), any::<u64>()).prop_map(
            |(shard, primary, epoch, version)| Answer::Promoted {
                shard: ShardId(shard),
                primary,
                epoch,
                version: ConfigVersion(version)
            }
        ),
        a_state().prop_map(Answer::State),
        "\\PC{0,50}".prop_map(|text| Answer::Done { text }),
        diagnostics().prop_map(Answer::Diagnostics),
        vec(a_history(), 0..4).prop_map(Answer::History),
        place.prop_map(Answer::Location),
    ]
}

/// Checks that a value survives its encoding, and that truncated and extended bytes are refused.
/// Bytes with one change are refused, or are another value that survives.
fn assert_total<T: Encoding + PartialEq + std::fmt::Debug>(
    value: &T,
    at: usize,
    to: u8,
) -> Result<(), TestCaseError> {
    let bytes = value.encode().unwrap();
    prop_assert_eq!(&T::decode(&bytes).unwrap(), value);
    prop_assert!(T::decode(&bytes.slice(..at % bytes.len())).is_err());
    prop_assert_eq!(T::decode(&[&bytes[..], &[to]].concat().into()), Err(CodecError::Trailing));

    let mut other = bytes.to_vec();
    other[at % bytes.len()] = to;
    if let Ok(other) = T::decode(&other.into()) {
        prop_assert_eq!(T::decode(&other.encode().unwrap()), Ok(other));
    }
    Ok(())
}

proptest! {
    #[test]
    fn records_round_trip_and_corrupt_ones_are_refused(
        record in a_record(), at in any::<usize>(), to in any::<u8>(),
    ) {
        assert_total(&record, at, to)?;
    }

    #[test]
    fn requests_round_trip_and_corrupt_ones_are_refused(
        request in a_request(), at in any::<usize>(), to in any::<u8>(),
    ) {
        assert_total(&request, at, to)?;
    }

    #[test]
    fn answers_round_trip_and_corrupt_ones_are_refused(
        answer in an_answer(), at in any::<usize>(), to in any::<u8>(),
    ) {
        assert_total(&answer, at, to)?;
    }

    #[test]
    fn no_bytes_make_a_decoder_panic(mut bytes in vec(any::<u8>(), 0..300)) {
        for version in [None, Some(VERSION), Some(CATALOG_VERSION)] {
            if let (Some(first), Some(version)) = (bytes.first_mut(), version) {
                *first = version;
            }
            let body = Bytes::copy_from_slice(&bytes);
            drop((Record::decode(&body), Request::decode(&body), Answer::decode(&body)));
            let slots = MemorySlots::default();
            let (mut saved, _) = DualSlotFile::open(Box::new(slots.clone()), FileKind::Catalog).unwrap();
            saved.save(&Bytes::copy_from_slice(&bytes)).unwrap();
            // The bytes are either valid or refused.
            if let Ok(catalog) = Catalog::open(Box::new(slots), Rules::all()) {
                prop_assert!(catalog.read(|state| state.shards.len()) < 10);
            }
        }
    }
}

#[test]
fn another_version_is_refused_as_such() {
    for found in [0, VERSION + 1, 255] {
        let bytes = Bytes::from(vec![found, 1]);
        let refused = CodecError::UnknownVersion { found, known: VERSION };
        assert_eq!(
            Record::decode(&bytes),
            Err(CodecError::UnknownVersion { found, known: CATALOG_VERSION })
        );
        assert_eq!(Request::decode(&bytes), Err(refused));
        assert_eq!(Answer::decode(&bytes), Err(refused));
    }
}

#[test]
fn addresses_that_no_configuration_could_hold_are_refused() {
    let readdress =
        |addresses| Request::Readdress { hosts: vec![Host { addresses, ..Host::default() }] };
    assert!(readdress(vec!["x".repeat(255); 16]).encode().is_ok());
    assert!(readdress(vec!["a".to_owned(); 17]).encode().is_err());
    assert!(readdress(vec!["x".repeat(256)]).encode().is_err());
}

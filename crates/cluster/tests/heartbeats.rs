//! Tests of heartbeat datagrams: they round-trip, and everything else is rejected without a panic.

#[path = "../../../fuzz/bodies/heartbeat.rs"]
mod body;

use std::num::NonZeroU64;

use outrigger_cluster::internals::{
    DATAGRAM_BYTES, FlappingReplica, HEARTBEAT_VERSION, Heartbeat, HeartbeatError,
    HeartbeatRequest, InstancePhase, Readiness, ReplicaProgress, StoreFaultSummary, Usage,
    WaitReason,
};
use outrigger_net::ConfigVersion;
use outrigger_wal::{ClusterId, Epoch, InstanceId, Lsn, ShardId};
use proptest::prelude::*;

const REQUEST: HeartbeatRequest = HeartbeatRequest {
    cluster: ClusterId(1),
    shard: ShardId(2),
    from: InstanceId(3),
    to: InstanceId(4),
    counter: 5,
    coordinator_epoch: 6,
};

const HEARTBEAT: Heartbeat = Heartbeat {
    cluster: ClusterId(1),
    shard: ShardId(2),
    instance: InstanceId(4),
    counter: 5,
    incarnation: 7,
    phase: InstancePhase::Mirror,
    progress: Some(ReplicaProgress {
        is_lost: false,
        epoch: Epoch { number: 8, nonce: 9 },
        version: ConfigVersion(10),
        durable: Lsn(4096),
        commit: Lsn(4096),
        applied: Lsn(4096),
    }),
    oldest_write_micros: Some(11),
    stream_age_micros: Some(12),
    probe_age_micros: Some(13),
    has_probe_failed: false,
    replication_age_millis: None,
    recovering_at: None,
    flapping: None,
    liveness_counter: 0,
    free_mib: None,
    store_fault: None,
    readiness: Readiness { is_serving: false, waits_for: None },
    usage: Usage::NONE,
};

/// Heartbeats with the fields that were added later. Older ones are decoded with these values
/// unknown.
const WITH_LIVENESS: Heartbeat = Heartbeat { liveness_counter: 14, ..HEARTBEAT };
const WITH_FREE_SPACE: Heartbeat = Heartbeat { free_mib: Some(15), ..WITH_LIVENESS };

fn resealed(mut datagram: Vec<u8>) -> Vec<u8> {
    let end = datagram.len() - 4;
    let crc = crc32fast::hash(&datagram[..end]);
    datagram[end..].copy_from_slice(&crc.to_le_bytes());
    datagram
}

#[test]
fn responses_are_no_longer_than_requests() {
    assert_eq!(REQUEST.encode().len(), HEARTBEAT.encode().len());
    const { assert!(DATAGRAM_BYTES < 512) };
}

#[test]
fn every_bit_flip_is_detected() {
    for bit in 0..DATAGRAM_BYTES * 8 {
        let mut request = REQUEST.encode();
        let mut heartbeat = HEARTBEAT.encode();
        request[bit / 8] ^= 1 << (bit % 8);
        heartbeat[bit / 8] ^= 1 << (bit % 8);
        assert!(HeartbeatRequest::decode(&request).is_err(), "bit {bit}");
        assert!(Heartbeat::decode(&heartbeat).is_err(), "bit {bit}");
    }
}

#[test]
fn truncated_datagrams_are_refused() {
    let heartbeat = HEARTBEAT.encode();
    for len in 0..heartbeat.len() {
        assert!(Heartbeat::decode(&heartbeat[..len]).is_err(), "{len} bytes");
    }
    assert!(Heartbeat::decode(&[&heartbeat[..], &[0]].concat()).is_err());
}

#[test]
fn a_newer_layout_is_distinguished_from_corruption() {
    let mut newer = HEARTBEAT.encode().to_vec();
    newer[4] = 2;
    let found = HeartbeatError::Version { found: 2, known: HEARTBEAT_VERSION };
    assert_eq!(Heartbeat::decode(&newer), Err(HeartbeatError::Checksum));
    assert_eq!(Heartbeat::decode(&resealed(newer.clone())), Err(found));

    // A newer layout may also be longer.
    newer.resize(300, 0);
    assert_eq!(Heartbeat::decode(&resealed(newer)), Err(found));
}

#[test]
fn the_wrong_kind_and_unknown_flags_are_refused() {
    assert!(matches!(Heartbeat::decode(&REQUEST.encode()), Err(HeartbeatError::Malformed { .. })));
    assert!(matches!(
        HeartbeatRequest::decode(&HEARTBEAT.encode()),
        Err(HeartbeatError::Malformed { .. })
    ));

    for at in [7, DATAGRAM_BYTES - 5] {
        let mut odd = HEARTBEAT.encode().to_vec();
        odd[at] = 1;
        assert!(
            matches!(Heartbeat::decode(&resealed(odd)), Err(HeartbeatError::Malformed { .. })),
            "{at}"
        );
    }
}

#[test]
fn unknown_values_round_trip_as_unknown() {
    let heartbeat = Heartbeat {
        phase: InstancePhase::Recovering,
        progress: None,
        oldest_write_micros: None,
        stream_age_micros: None,
        probe_age_micros: None,
        ..HEARTBEAT
    };
    assert_eq!(Heartbeat::decode(&heartbeat.encode()), Ok(heartbeat));

    // The highest age is distinguished from "unknown".
    let old = Heartbeat { probe_age_micros: Some(u64::MAX), ..HEARTBEAT };
    let read = Heartbeat::decode(&old.encode()).unwrap();
    assert_eq!(read.probe_age_micros, Some(u64::MAX - 1));

    // So is a full disk.
    let full = Heartbeat { free_mib: Some(0), ..HEARTBEAT };
    assert_eq!(Heartbeat::decode(&full.encode()), Ok(full));
}

fn phases() -> impl Strategy<Value = InstancePhase> {
    prop::sample::select(vec![
        InstancePhase::Recovering,
        InstancePhase::Waiting,
        InstancePhase::Mirror,
        InstancePhase::Promoting,
        InstancePhase::Primary,
        InstancePhase::Down,
    ])
}

fn ages() -> impl Strategy<Value = Option<u64>> {
    prop::option::of(0..u64::MAX)
}

fn readiness() -> impl Strategy<Value = Readiness> {
    use outrigger_replica::internals::ServingBlocker::{Log, Replay, StoreInUse, StoreOpening};

    let mut reasons = vec![
        WaitReason::Repair,
        WaitReason::Shortage,
        WaitReason::Disk,
        WaitReason::Mirror,
        WaitReason::Apply,
    ];
    reasons.extend([StoreInUse, StoreOpening, Replay, Log].map(WaitReason::ServingBlocker));
    (any::<bool>(), prop::option::of(prop::sample::select(reasons)))
        .prop_map(|(is_serving, waits_for)| Readiness { is_serving, waits_for })
}

fn store_fault() -> impl Strategy<Value = StoreFaultSummary> {
    use outrigger_replica::StoreCall::{Apply, Checkpoint, Fingerprint, Snapshot, Verify};

    let call = prop::sample::select(vec![Apply, Checkpoint, Snapshot, Verify, Fingerprint]);
    (call, any::<bool>())
        .prop_map(|(call, calls_for_switchover)| StoreFaultSummary { call, calls_for_switchover })
}

prop_compose! {
    fn progress()(
        (number, nonce, version) in any::<(u64, u128, u64)>(),
        (durable, commit, applied) in any::<(u64, u64, u64)>(),
    ) -> ReplicaProgress {
        ReplicaProgress {
            is_lost: number % 2 == 1,
            epoch: Epoch { number, nonce },
            version: ConfigVersion(version),
            durable: Lsn(durable),
            commit: Lsn(commit),
            applied: Lsn(applied),
        }
    }
}

prop_compose! {
    fn heartbeats()(
        (cluster, shard, instance) in any::<(u128, i32, u128)>(),
        (counter, incarnation) in any::<(u64, u64)>(),
        phase in phases(),
        figures in prop::option::of(progress()),
        (oldest_write_micros, stream_age_micros) in (ages(), ages()),
        (probe_age_micros, has_probe_failed, recovering_at) in (ages(), any::<bool>(), ages()),
        flapping in prop::option::of((any::<u128>(), 1_u32..)),
        liveness_counter in any::<u64>(),
        free_mib in prop::option::of(0..u32::MAX),
        (store_fault, readiness) in (prop::option::of(store_fault()), readiness()),
    ) -> Heartbeat {
        Heartbeat {
            cluster: ClusterId(cluster),
            shard: ShardId(shard),
            instance: InstanceId(instance),
            counter,
            incarnation,
            phase,
            progress: figures,
            oldest_write_micros,
            stream_age_micros,
replication_age_millis: stream_age_micros.map(|age| (age % 100_000) as u32),
            probe_age_micros,
            has_probe_failed,
            recovering_at: recovering_at.map(Lsn),
            flapping: flapping.map(|(replica, attempts)| FlappingReplica { replica: InstanceId(replica), attempts }),
            liveness_counter,
            free_mib,
            store_fault,
            readiness,
            usage: Usage { commits: 1, commit_micros: 2, disk_bytes: NonZeroU64::new(3) },
        }
    }
}

proptest! {
    #[test]
    fn every_heartbeat_survives_its_encoding(heartbeat in heartbeats()) {
        prop_assert_eq!(Heartbeat::decode(&heartbeat.encode()), Ok(heartbeat));
    }

    #[test]
    fn every_request_survives_its_encoding(
        (cluster, shard, from, to) in any::<(u128, i32, u128, u128)>(),
        (counter, coordinator_epoch) in any::<(u64, u64)>(),
    ) {
        let request = HeartbeatRequest {
            cluster: ClusterId(cluster),
            shard: ShardId(shard),
            from: InstanceId(from),
            to: InstanceId(to),
            counter,
            coordinator_epoch,
        };
        prop_assert_eq!(HeartbeatRequest::decode(&request.encode()), Ok(request));
    }

    #[test]
    fn any_bytes_are_decoded_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        body::run(&bytes);
    }

    #[test]
    fn any_mutation_of_a_sound_datagram_is_decoded_without_a_panic(
        heartbeat in heartbeats(),
        changes in prop::collection::vec((0..DATAGRAM_BYTES - 4, any::<u8>()), 0..4),
    ) {
        let mut bytes = heartbeat.encode();
        for (at, to) in changes {
            bytes[at] = to;
        }
        // The first byte tells the fuzz body to correct the checksum.
        body::run(&[&[1][..], &bytes].concat());
    }
}

#[test]
fn the_fuzz_corpus_is_decoded_without_a_panic() {
    let corpus =
        std::path::PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/heartbeat");
    let mut replayed = 0;
    for entry in std::fs::read_dir(corpus).unwrap() {
        body::run(&std::fs::read(entry.unwrap().path()).unwrap());
        replayed += 1;
    }
    assert!(replayed >= 2, "only {replayed} inputs");
}

/// The corpus contains the datagrams as the first release encodes them. `OUTRIGGER_BLESS=1` writes
/// missing files.
#[test]
fn the_layout_on_the_wire_stays_as_released() {
    let corpus =
        std::path::PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/heartbeat");
    let all = [
        ("ping", REQUEST.encode()),
        ("heartbeat", HEARTBEAT.encode()),
        ("turning", WITH_LIVENESS.encode()),
        ("roomy", WITH_FREE_SPACE.encode()),
    ];

    for (name, datagram) in all {
        let path = corpus.join(name);
        let now = [&[0][..], &datagram].concat();
        if std::env::var_os("OUTRIGGER_BLESS").is_some() && !path.exists() {
            std::fs::create_dir_all(&corpus).unwrap();
            std::fs::write(&path, &now).unwrap();
        }
        assert!(std::fs::read(&path).unwrap() == now, "the encoding of {name} has changed");
    }
}

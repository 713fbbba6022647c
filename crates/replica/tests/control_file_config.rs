//! The control file contains the newest configuration that the replica knows, from which a lost
//! catalog can be rebuilt. Files of releases that stored none can still be read.

use outrigger_net::{
    AcceptedDataLoss, ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig,
};
use outrigger_replica::ControlError;
use outrigger_replica::internals::ControlFile;
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};

fn config() -> ShardConfig {
    let replica = |instance| ReplicaInfo {
        instance: InstanceId(instance),
        addresses: vec!["10.0.0.1:6000".to_owned(), "10.0.1.1:6000".to_owned()],
        is_member: true,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark { epoch: 2, lsn: Lsn(4096) },
        command_version: 0,
    };

    ShardConfig {
        version: ConfigVersion(7),
        epoch: Epoch { number: 3, nonce: 99 },
        primary: InstanceId(1),
        replicas: vec![replica(1), ReplicaInfo { is_member: false, excluded: true, ..replica(2) }],
        min_in_sync: MinInSync::One,
        recheck_epoch: 0,
        accepted_loss: Some(AcceptedDataLoss { instance: InstanceId(1), epoch: 3, end: Lsn(4096) }),
        commit: DurableMark::NONE,
    }
}

#[test]
fn a_configuration_round_trips_through_the_control_file() {
    let control =
        ControlFile { version: ConfigVersion(8), config: Some(config()), ..ControlFile::default() };
    assert_eq!(ControlFile::decode(&control.encode(5)).unwrap(), (5, control));
}

#[test]
fn a_control_file_without_a_configuration_is_read() {
    let control = ControlFile { version: ConfigVersion(8), ..ControlFile::default() };
    let without = control.encode(5);
    let with = ControlFile { config: Some(config()), ..control.clone() }.encode(5);
    assert!(without.len() < with.len(), "a missing configuration takes no space");
    assert_eq!(ControlFile::decode(&without).unwrap(), (5, control));
}

#[test]
fn truncated_and_corrupt_configurations_are_refused() {
    let bytes = ControlFile { config: Some(config()), ..ControlFile::default() }.encode(5);
    for len in 0..bytes.len() {
        assert!(matches!(ControlFile::decode(&bytes.slice(..len)), Err(ControlError::Corrupt(_))));
    }

    for at in 0..bytes.len() {
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1;
        assert!(ControlFile::decode(&flipped.into()).is_err(), "byte {at}");
    }
}

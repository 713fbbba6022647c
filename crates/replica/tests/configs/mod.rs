//! Sample ids and configurations. The tests of `outrigger-cluster` use them too.

use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, Lsn};

pub(crate) const CLUSTER: ClusterId = ClusterId(0xC1);
pub(crate) const A: InstanceId = InstanceId(0xA);
pub(crate) const B: InstanceId = InstanceId(0xB);
pub(crate) const C: InstanceId = InstanceId(0xC);

pub(crate) fn epoch(number: u64) -> Epoch {
    Epoch { number, nonce: u128::from(number) * 1000 + 7 }
}

pub(crate) fn in_sync_replica(instance: InstanceId, durable: u64) -> ReplicaInfo {
    ReplicaInfo { is_member: true, ..out_of_sync_replica(instance, durable) }
}

pub(crate) fn out_of_sync_replica(instance: InstanceId, durable: u64) -> ReplicaInfo {
    let addresses = vec![format!("host-{instance}:7000")];
    ReplicaInfo {
        instance,
        addresses,
        is_member: false,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark { epoch: 0, lsn: Lsn(durable) },
        command_version: 0,
    }
}

/// A is the primary of epoch 1, and B is in sync.
pub(crate) fn pair() -> ShardConfig {
    ShardConfig {
        version: ConfigVersion(5),
        epoch: epoch(1),
        primary: A,
        replicas: vec![in_sync_replica(A, 100), in_sync_replica(B, 90)],
        min_in_sync: MinInSync::One,
        recheck_epoch: 0,
        accepted_loss: None,
        commit: DurableMark::NONE,
    }
}

/// Returns the next version of a configuration, with changes.
pub(crate) fn next(config: &ShardConfig, change: impl FnOnce(&mut ShardConfig)) -> ShardConfig {
    let mut new = ShardConfig { version: config.version.next(), ..config.clone() };
    change(&mut new);
    new
}

//! A replica of a lost host returns to a generation that has created its shard afresh.

use outrigger_replica::Identity;
use outrigger_replica::internals::generation::{AdmissionError, PrimaryHistory, admit_log};
use outrigger_replica::internals::{ControlFile, Rules};
use outrigger_wal::internals::disk::{DiskExt, MemoryDisk};
use outrigger_wal::internals::{CreateOptions, create};
use outrigger_wal::{ClusterId, InstanceId, LogId, Lsn, ShardId};

const OLD: Identity = Identity {
    cluster: ClusterId(7),
    shard: ShardId(2),
    instance: InstanceId(3),
    log: LogId(4),
    segment_bytes: 1 << 20,
};

#[test]
fn an_empty_replica_takes_the_generation_only_if_it_has_the_same_log() {
    let mut disk = MemoryDisk::new();
    let Identity { log, shard, segment_bytes, .. } = OLD;
    create(&mut disk, &CreateOptions::new(log, shard, segment_bytes)).unwrap();
    ControlFile { identity: OLD, ..ControlFile::default() }.create(&mut disk.blocking()).unwrap();

    let primary = PrimaryHistory { instance: InstanceId(5), epochs: Vec::new(), end: Lsn::ZERO };
    let mut admit = |assigned| {
        let result = admit_log(&mut disk, assigned, &primary, Lsn::ZERO, Rules::all());
        let (_, control) = ControlFile::open(&mut disk.blocking()).unwrap();
        (result, control.identity)
    };

    let same_log = Identity { cluster: OLD.cluster.next_generation(1, 1), ..OLD };
    let (result, identity) = admit(Identity { log: LogId(6), ..same_log });
    assert!(matches!(result, Err(AdmissionError::NeedsRebuild { .. })), "{result:?}");
    assert_eq!(identity, OLD);

    let (result, identity) = admit(same_log);
    assert_eq!(result.unwrap(), Lsn::ZERO);
    assert_eq!(identity, same_log);
}

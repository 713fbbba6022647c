//! Limits for the log that is retained for an absent mirror. Without a limit, the log of a busy
//! primary grew until its disk was full and it stopped.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use outrigger_replica::internals::{Event, Limit, MemoryConfigStore, SlotBudget};
use outrigger_replica::{
    AtLimit, Identity, PairStore, PendingCommit, Replica, ReplicaError, ReplicaOptions,
    RetentionLimit,
};
use outrigger_testkit::eventually;
use outrigger_wal::{ClusterId, InstanceId, LogId, Lsn, ShardId};

use crate::loopback::own_address;
use crate::world::World;

const TIMEOUT: Duration = Duration::from_secs(60);
const SEGMENT: u64 = 1 << 20;
const MIRROR: InstanceId = InstanceId(2);

fn open(
    home: &Path,
    port: u16,
    config_store: &Arc<MemoryConfigStore>,
    slots: SlotBudget,
) -> Replica {
    open_retaining(home, port, config_store, slots, 0)
}

fn open_retaining(
    home: &Path,
    port: u16,
    config_store: &Arc<MemoryConfigStore>,
    slots: SlotBudget,
    retain_bytes: u64,
) -> Replica {
    let mut options = ReplicaOptions::new(home, own_address(port));
    options.checkpoint_bytes = SEGMENT;
    options.core.retain_bytes = retain_bytes;
    options.core.slots = slots;
    let store = Arc::new(PairStore::default());
    Replica::open(options, store, config_store.clone(), None).expect("opens")
}

/// Returns a primary whose mirror was never connected, its events, and the port that the mirror
/// will use.
fn primary_without_mirror(
    dir: &Path,
    slots: SlotBudget,
) -> (Replica, mpsc::Receiver<Event>, u16, Arc<MemoryConfigStore>) {
    let config_store = Arc::new(MemoryConfigStore::default());
    for (name, instance) in [("a", 1), ("b", 2)] {
        let identity = Identity {
            cluster: ClusterId(9),
            shard: ShardId(0),
            instance: InstanceId(instance),
            log: LogId(77),
            segment_bytes: SEGMENT,
        };
        Replica::init(&dir.join(name), identity).expect("the instance is created");
    }

    let primary = open(&dir.join("a"), 0, &config_store, slots);
    let (tell, told) = mpsc::channel();
    primary.on_event(move |event| tell.send(event.clone()).is_ok());

    let free = std::net::TcpListener::bind(own_address(0)).expect("a port");
    let port = free.local_addr().expect("bound").port();
    config_store.record_first(&[own_address(primary.local_addr().port()), own_address(port)]);
    assert!(primary.wait_serving(TIMEOUT), "{:?}", primary.status());
    (primary, told, port, config_store)
}

fn append(replica: &Replica, sequence: u64) -> PendingCommit {
    try_append(replica, sequence).expect("there is space for the record")
}

/// Returns `None` if too much is waiting for the disk.
fn try_append(replica: &Replica, sequence: u64) -> Option<PendingCommit> {
    let record = PairStore::record(sequence.to_string(), vec![7; 100 << 10]);
    match replica.append(&record) {
        Err(ReplicaError::Log(outrigger_wal::Error::Full { .. })) => None,
        appended => Some(appended.expect("serves")),
    }
}

/// Appends without waiting for commits, until the lag of the mirror pauses writes. Returns the
/// number of records, and the last of them.
fn append_until_paused(
    primary: &Replica,
    events: &mpsc::Receiver<Event>,
) -> (u64, Option<PendingCommit>) {
    let is_pause =
        |event| matches!(event, Event::WritesPaused { replica: MIRROR, limit: Limit::Lag });
    let mut sequence = 0;
    let mut last = None;

    eventually("writes are paused", || {
        while !events.try_iter().any(is_pause) {
            let Some(pending) = try_append(primary, sequence + 1) else { return false };
            sequence += 1;
            last = Some(pending);
            assert!(sequence < 10_000, "writes are not held: {:?}", primary.status());
        }
        true
    });
    (sequence, last)
}

/// Returns the disk usage of the log.
fn log_bytes(home: &Path) -> u64 {
    let files = std::fs::read_dir(home.join("wal")).expect("a directory").flatten();
    files.filter_map(|file| file.metadata().ok()).map(|data| data.len()).sum()
}

#[test]
fn an_absent_mirror_never_fills_the_disk_of_its_primary_and_is_told_to_rebuild() {
    let dir = tempfile::tempdir().expect("a directory");
    let budget = SlotBudget { max_bytes: 8 * SEGMENT, min_free_bytes: 0, ..SlotBudget::default() };
    let (primary, told, port, config_store) = primary_without_mirror(dir.path(), budget);
    let used = || log_bytes(&dir.path().join("a"));
    for sequence in 1..=1_000 {
        assert!(append(&primary, sequence).wait().is_committed());
        // The limit has room for the budget, for old segments and for the next ones. A commit does
        // not wait for the threads that apply, write checkpoints and delete segments.
        let is_bounded = primary.wait_until(TIMEOUT, |_| used() <= 40 * SEGMENT);
        assert!(is_bounded, "{} bytes of log at a budget of {}", used(), budget.max_bytes);
    }

    let end = primary.status().end;
    assert!(end.0 > 90 * SEGMENT, "{end}");
    let dropped = told.try_iter().find_map(|event| match event {
        Event::SlotDropped { replica, needs, limit } => Some((replica, needs, limit)),
        _ => None,
    });
    assert_eq!(dropped, Some((MIRROR, Lsn::ZERO, Limit::Lag)));

    // The mirror returns. It learns where the log now begins, and receives nothing.
    let mirror = open(&dir.path().join("b"), port, &config_store, budget);
    let needs = loop {
        let event = told.recv_timeout(TIMEOUT).expect("the primary reports it");
        if let Event::NeedsBaseBackup { text, .. } = event {
            break text;
        }
    };
    assert!(needs.contains("the primary's now begins at"), "{needs}");
    assert_eq!(mirror.status().durable, Lsn::ZERO);
    assert!(append(&primary, 1_001).wait().is_committed());
    mirror.close().expect("closes");
    primary.close().expect("closes");
}

#[test]
fn with_hold_writes_the_primary_waits_until_its_mirror_has_caught_up() {
    let dir = tempfile::tempdir().expect("a directory");
    let at_limit = AtLimit::PauseWrites;
    let max_bytes = 4 * SEGMENT;
    let min_free_bytes = 0;
    let budget = SlotBudget { max_bytes, min_free_bytes, at_limit, ..SlotBudget::default() };
    let (primary, told, port, config_store) = primary_without_mirror(dir.path(), budget);
    let (sequence, last) = append_until_paused(&primary, &told);

    // Held writes fill the memory of the log, and then there is no space for another one.
    let held = try_append(&primary, sequence + 1).or(last).expect("something was written");
    assert!(!held.is_committed(), "{:?}", primary.status());

    let mirror = open(&dir.path().join("b"), port, &config_store, budget);
    let end = held.end();
    assert!(held.wait().is_committed());
    assert!(mirror.wait_until(TIMEOUT, |status| status.durable >= end), "{:?}", mirror.status());

    mirror.close().expect("closes");
    primary.close().expect("closes");
}

/// After a restart, the primary's own first block used to be held back with the writes. So it
/// served nothing, not even reads, and the mirror that all writes waited for could get no base
/// backup.
#[test]
fn a_primary_with_held_writes_serves_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let max_bytes = 4 * SEGMENT;
    let at_limit = AtLimit::PauseWrites;
    let budget = SlotBudget { max_bytes, min_free_bytes: 0, at_limit, ..SlotBudget::default() };
    let (primary, told, port, config_store) = primary_without_mirror(dir.path(), budget);
    let (mut sequence, _) = append_until_paused(&primary, &told);

    // The writes before the pause may all commit. This one is held, unless others fill the memory.
    if try_append(&primary, sequence + 1).is_some() {
        sequence += 1;
    }
    assert!(matches!(primary.close(), Err(ReplicaError::InDoubt { .. })));

    drop(primary);
    let primary = open(&dir.path().join("a"), 0, &config_store, budget);
    assert!(primary.wait_serving(TIMEOUT), "{:?}", primary.status());

    let mirror = open(&dir.path().join("b"), port, &config_store, budget);
    assert!(append(&primary, sequence + 1).wait().is_committed());
    mirror.close().expect("closes");
    primary.close().expect("closes");
}

/// The mirror used to be disconnected twenty times a second for the log that it lacked, and never
/// caught up under load.
#[test]
fn a_mirror_whose_log_was_retained_can_catch_up() {
    let dir = tempfile::tempdir().expect("a directory");
    let budget = SlotBudget { max_bytes: 4 * SEGMENT, min_free_bytes: 0, ..SlotBudget::default() };
    let (first, _, port, config_store) = primary_without_mirror(dir.path(), budget);
    first.close().expect("closes");
    drop(first);

    let primary = open_retaining(&dir.path().join("a"), 0, &config_store, budget, 1 << 40);
    let (tell, told) = mpsc::channel();
    primary.on_event(move |event| tell.send(event.clone()).is_ok());
    assert!(primary.wait_serving(TIMEOUT), "{:?}", primary.status());

    for sequence in 1..=1_000 {
        assert!(append(&primary, sequence).wait().is_committed());
    }

    let mirror = open(&dir.path().join("b"), port, &config_store, budget);
    let end = primary.status().end;
    assert!(mirror.wait_until(TIMEOUT, |status| status.durable >= end), "{:?}", mirror.status());

    let drops = told.try_iter().filter(|event| matches!(event, Event::SlotDropped { .. })).count();
    assert_eq!(drops, 1, "only for the time when the mirror was away");
    mirror.close().expect("closes");
    primary.close().expect("closes");
}

#[test]
fn the_log_of_a_state_is_limited_by_the_setting_or_by_the_disk() {
    let SlotBudget { max_bytes, min_free_bytes, .. } = SlotBudget::default();
    let mut core = World::started().core;
    assert_eq!(core.retention(), None);

    core.set_state_retention(Some(Lsn::ZERO));
    let mut with_free = |free_bytes| {
        core.set_free_bytes(free_bytes);
        let retention = core.retention().expect("the state names an LSN");
        (retention.limit_bytes, retention.warning.map(|warning| warning.limit))
    };
    assert_eq!(with_free(1 << 40), (max_bytes, None));
    assert_eq!(with_free(min_free_bytes + SEGMENT), (SEGMENT, None));
    assert_eq!(with_free(min_free_bytes - 1), (0, Some(RetentionLimit::DiskSpace)));
}

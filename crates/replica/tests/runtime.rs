//! A primary and a mirror in one process, over real files and sockets.
//!
//! Commits are on both replicas. A promotion loses no acknowledged write. The old primary returns,
//! and gets only what it has missed.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::internals::voters::ReplicaPosition;
use outrigger_replica::internals::{BackupRefused, Event, MemoryConfigStore};
use outrigger_replica::{
    CommitOutcome, Identity, PairStore, Replica, ReplicaError, ReplicaOptions, Role, Status,
};
use outrigger_testkit::eventually;
use outrigger_wal::{ClusterId, Epoch, FileId, InstanceId, LogId, Lsn, ShardId};

use crate::loopback::own_address;

const TIMEOUT: Duration = Duration::from_secs(20);

fn identity(instance: u128) -> Identity {
    Identity {
        cluster: ClusterId(9),
        shard: ShardId(0),
        instance: InstanceId(instance),
        log: LogId(77),
        segment_bytes: 1 << 20,
    }
}

fn open(
    dir: &Path,
    port: &str,
    config_store: &Arc<MemoryConfigStore>,
) -> (Replica, Arc<PairStore>) {
    let store = Arc::new(PairStore::default());
    let options = ReplicaOptions::new(dir, own_address(port));
    let state: Arc<dyn outrigger_replica::StateStore> = store.clone();
    let replica = Replica::open(options, state, config_store.clone(), None).expect("opens");
    (replica, store)
}

/// Creates the directories of two replicas.
fn homes(dir: &Path) -> [PathBuf; 2] {
    let homes = [dir.join("a"), dir.join("b")];
    for (at, home) in homes.iter().enumerate() {
        Replica::init(home, identity(at as u128 + 1)).expect("the instance is created");
    }
    homes
}

/// Records the first configuration: `a` serves alone, and the other replica listens at `b`.
fn configure_pair(config_store: &MemoryConfigStore, a: &Replica, b: SocketAddr) {
    config_store.record_first(&[a.local_addr(), b]);
    assert!(a.wait_serving(TIMEOUT), "{:?}", a.status());
}

/// Returns whether both replicas are in sync.
fn both_in_sync(status: &Status) -> bool {
    let is_starting = status.role == Role::Primary && status.serving_epoch.is_none();
    !is_starting && status.config.as_ref().is_some_and(|config| config.members().count() == 2)
}

/// A primary and its mirror, both in sync.
fn mirrored(homes: &[PathBuf; 2], config_store: &Arc<MemoryConfigStore>) -> [Replica; 2] {
    let [a, b] = homes.each_ref().map(|home| open(home, "0", config_store).0);
    configure_pair(config_store, &a, b.local_addr());
    assert!(a.wait_until(TIMEOUT, both_in_sync), "{:?}", a.status());
    [a, b]
}

fn put(key: &str, value: &str, sequence: u64) -> Vec<u8> {
    PairStore::record(key, format!("{value} {sequence}")).into()
}

#[test]
fn an_acknowledged_commit_survives_a_promotion_and_the_old_primary_returns() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let homes = homes(dirs.path());
    let (a, _) = open(&homes[0], "0", &config_store);
    let (b, b_rows) = open(&homes[1], "0", &config_store);
    configure_pair(&config_store, &a, b.local_addr());
    assert!(a.wait_until(TIMEOUT, both_in_sync), "{:?}", a.status());

    let mut acked = Vec::new();
    for n in 0..200_u64 {
        let pending = a.append(put(&format!("k{n}"), "v", n + 1)).expect("serves");
        assert!(pending.wait().is_committed());
        acked.push(format!("k{n}"));
    }
    let address = a.local_addr().port().to_string();
    // As after a kill, nothing is closed in order.
    let last = a.append(put("doubt", "v", 900)).expect("serves");
    let end = last.end();
    drop(last);
    a.close().expect("closes");
    drop(a);

    config_store.change(|config| {
        config.primary = InstanceId(2);
        config.epoch = Epoch { number: config.epoch.number + 1, nonce: 2 };
    });
    assert!(b.wait_serving(TIMEOUT), "{:?}", b.status());
    let outcome = b.append(put("after", "v", 901)).expect("serves").wait();
    let CommitOutcome::Committed { end: after, .. } = outcome else { panic!("{outcome:?}") };
    assert!(b.wait_until(TIMEOUT, |status| status.applied >= after));
    for key in &acked {
        assert!(b_rows.get(key.as_bytes()).is_some(), "{key} is lost");
    }
    assert!(after > end, "the log continues");

    let (a, a_rows) = open(&homes[0], &address, &config_store);
    assert!(b.wait_until(TIMEOUT, both_in_sync), "{:?} {:?}", b.status(), a.status());
    assert!(a.wait_until(TIMEOUT, |status| status.applied >= after), "{:?}", a.status());
    assert!(a_rows.get(b"after").is_some());
    a.close().expect("closes");
    b.close().expect("closes");
}

#[test]
fn a_mirror_grants_no_base_backup() {
    // It may know an old in-sync set, and may follow a primary that was deposed.
    let dirs = tempfile::tempdir().expect("a directory");
    let [primary, mirror] = mirrored(&homes(dirs.path()), &Arc::new(MemoryConfigStore::default()));
    assert_eq!(mirror.grant_backup(InstanceId(3)), Err(BackupRefused::NotServing));
    assert_eq!(primary.grant_backup(primary.instance()), Err(BackupRefused::SameInstance));
}

#[test]
fn a_replica_with_a_corrupt_store_stops_following_and_requests_a_rebuild() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let homes = homes(dirs.path());
    let [a, b] = mirrored(&homes, &config_store);
    let told = Arc::new(AtomicBool::new(false));
    let tell = Arc::clone(&told);
    b.on_event(move |event| {
        if matches!(event, Event::NeedsBaseBackup { text, .. } if text.contains("corrupt")) {
            tell.store(true, Ordering::SeqCst);
        }
        true
    });
    b.report_store_corruption("a table is corrupt".to_owned());
    assert!(a.wait_until(TIMEOUT, |status| !both_in_sync(status)), "{:?}", a.status());
    assert!(a.append(put("key", "v", 1)).expect("serves").wait().is_committed());
    assert!(b.wait_until(TIMEOUT, |_| told.load(Ordering::SeqCst)), "{:?}", b.status());
    assert!(!both_in_sync(&a.status()), "the replica must not join again");

    // The same holds if the corruption is known before the replica opens.
    let address = b.local_addr().to_string();
    b.close().expect("closes");
    let mut options = ReplicaOptions::new(&homes[1], address);
    options.store_corruption = Some("a table is corrupt".to_owned());
    let store = Arc::new(PairStore::default());
    let b = Replica::open(options, store, config_store, None).expect("opens");
    assert!(b.wait_until(TIMEOUT, |status| status.needs_base_backup.is_some()), "{:?}", b.status());
    assert!(!both_in_sync(&a.status()), "the replica must not join again");
    a.close().expect("closes");
    b.close().expect("closes");
}

#[test]
fn a_replica_with_a_corrupt_store_serves_if_no_other_can() {
    // Its log has every commit. Refusing to serve because of a corrupt table would lose all of
    // them.
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let homes = homes(dirs.path());
    let [a, b] = mirrored(&homes, &config_store);
    assert!(a.append(put("key", "v", 1)).expect("serves").wait().is_committed());

    a.close().expect("closes");
    b.report_store_corruption("a table is corrupt".to_owned());
    config_store.change(|config| {
        config.primary = InstanceId(2);
        config.epoch = Epoch { number: config.epoch.number + 1, nonce: 2 };
    });
    assert!(b.wait_serving(TIMEOUT), "{:?}", b.status());
    b.close().expect("closes");
}

/// The primary role moves between two replicas under load. The requests go to the primary and to
/// the mirror in turn. Every accepted write is committed, none is in doubt, and both replicas have
/// all of them.
#[test]
fn repeated_switchovers_leave_no_write_in_doubt() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let homes = homes(dirs.path());
    let progress = Arc::new(AtomicU64::new(u64::MAX));
    let (a, a_rows) = open(&homes[0], "0", &config_store);
    let (b, b_rows) = open(&homes[1], "0", &config_store);
    configure_pair(&config_store, &a, b.local_addr());
    assert!(a.wait_until(TIMEOUT, both_in_sync), "{:?}", a.status());
    let knows = |status: &Status| status.primary_heard_at.is_some();
    assert!(b.wait_until(TIMEOUT, knows), "{:?}", b.status());

    let stop = Arc::new(AtomicBool::new(false));
    let writer = {
        let replicas = [a.clone(), b.clone()];
        let stop = Arc::clone(&stop);
        std::thread::spawn(move || {
            let mut taken = Vec::new();
            let mut sequence = 0;
            while !stop.load(Ordering::SeqCst) {
                eventually("a replica serves", || {
                    replicas.iter().any(|replica| replica.status().serving_epoch.is_some())
                });
                for replica in &replicas {
                    let key = format!("k{sequence}");
                    let record = put(&key, "v", sequence + 1);
                    match replica.append(&record) {
                        Ok(pending) => {
                            assert!(pending.wait().is_committed(), "{key} is in doubt");
                            taken.push(key);
                            sequence += 1;
                        }
                        Err(ReplicaError::NotPrimary) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
            }

            taken
        })
    };
    let replicas = [&a, &b];
    for turn in 0..6_usize {
        let to = replicas[(turn + 1) % 2];
        let asked = if turn % 3 == 2 { to } else { replicas[turn % 2] };
        config_store.set_next_primary(to.instance(), turn as u128 + 10);
        asked
            .request_switchover(to.instance(), Duration::from_secs(10))
            .expect("the replica knows a configuration");
        assert!(to.wait_serving(TIMEOUT), "turn {turn}: {:?}", to.status());
        assert!(to.wait_until(TIMEOUT, both_in_sync), "turn {turn}: {:?}", to.status());

        let from = replicas[turn % 2];
        let follows =
            |status: &Status| status.primary_heard_at.is_some() && status.serving_epoch.is_none();
        assert!(from.wait_until(TIMEOUT, follows), "turn {turn}: {:?}", from.status());

        let known = to.status().config.map(|config| config.version);
        let same = |status: &Status| status.config.as_ref().map(|config| config.version) == known;
        assert!(from.wait_until(TIMEOUT, same), "turn {turn}: {:?}", from.status());

        // Ensures that there is load before the next switchover.
        let some = to.status().commit.saturating_add(20 * 4096);
        assert!(to.wait_until(TIMEOUT, |status| status.commit >= some), "{:?}", to.status());
    }
    stop.store(true, Ordering::SeqCst);
    let taken = writer.join().expect("writes");
    assert!(taken.len() > 60, "{} writes", taken.len());

    let end = a.status().end.max(b.status().end);
    for (replica, rows) in [(&a, &a_rows), (&b, &b_rows)] {
        assert!(replica.wait_until(TIMEOUT, |status| status.applied >= end));
        for key in &taken {
            assert!(rows.get(key.as_bytes()).is_some(), "{key} is lost");
        }
        assert_eq!(replica.status().counters.truncations, 0, "no log was truncated");
    }

    b.close().expect("closes");
    a.close().expect("closes");
    let home = &homes[1];
    drop((a, b));
    let mut options = ReplicaOptions::new(home, "127.0.0.1:0");
    progress.store(0, Ordering::SeqCst);
    options.recovery_progress = Some(Arc::clone(&progress));
    let store = Arc::new(PairStore::default());
    let b = Replica::open(options, store, config_store, None).expect("opens");
    assert_eq!(progress.load(Ordering::SeqCst), b.status().end.0, "progress of the recovery");
    b.close().expect("closes");
}

#[test]
fn catching_up_over_several_connections_is_counted_in_full() {
    // A mirror that has missed much is stopped while it catches up, and started again.
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let homes = homes(dirs.path());
    let (a, _) = open(&homes[0], "0", &config_store);
    let (b, _) = open(&homes[1], "0", &config_store);
    let address = b.local_addr();
    b.close().expect("closes");
    drop(b);
    configure_pair(&config_store, &a, address);
    let value = "v".repeat(200 << 10);
    let mut end = Lsn::ZERO;
    for n in 0..300 {
        let pending = a.append(put("k", &value, n + 1)).expect("serves");
        end = pending.end();
        assert!(pending.wait().is_committed());
    }
    let stored = 300 * value.len() as u64;

    let port = address.port().to_string();
    let (b, _) = open(&homes[1], &port, &config_store);
    assert!(b.wait_until(TIMEOUT, |status| status.durable.0 > end.0 / 4), "{:?}", b.status());
    b.close().expect("closes");
    drop(b);

    // If the mirror has joined before it was stopped, a second join may replace this one.
    let early_join = a.status().last_join;
    let (b, _) = open(&homes[1], &port, &config_store);
    let joined = |status: &Status| {
        let both = status.config.as_ref().is_some_and(|config| config.members().count() == 2);
        both && status.last_join.is_some()
    };
    assert!(a.wait_until(TIMEOUT, joined), "{:?}", a.status());

    let join = early_join.or(a.status().last_join).expect("seen");
    assert_eq!((join.replica, join.from), (InstanceId(2), Lsn::ZERO), "{join:?}");
    assert!(join.to >= end, "{join:?}");
    assert!(join.stored_bytes >= stored, "{join:?}");
    assert!(join.wire_bytes >= join.stored_bytes, "{join:?}");

    // Otherwise these figures could be taken for those of the mirror's next return.
    b.close().expect("closes");
    assert!(a.wait_until(TIMEOUT, |status| status.last_join.is_none()), "{:?}", a.status());
    a.close().expect("closes");
}

/// At the first address something accepts connections and never answers, such as a hung proxy, or a
/// path that drops large packets. It used to be the first to connect each time, so the other
/// address was never tried.
#[test]
fn a_replica_is_reached_at_its_second_address_if_the_first_never_answers() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let [a, b] = homes(dirs.path()).map(|home| open(&home, "0", &config_store).0);
    let hole = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    configure_pair(&config_store, &a, b.local_addr());

    let at = hole.local_addr().expect("bound").to_string();
    config_store.change(|config| {
        let replica = config.replicas.last_mut().expect("the mirror");
        replica.addresses.insert(0, at.clone());
    });
    b.close().expect("closes");
    drop(b);
    assert!(a.wait_until(TIMEOUT, |status| !both_in_sync(status)), "{:?}", a.status());

    let port = config_store.config().expect("one").replicas[1].addresses[1].clone();
    let port = port.rsplit(':').next().expect("a port").to_owned();
    let (b, _) = open(&dirs.path().join("b"), &port, &config_store);
    assert!(a.wait_until(TIMEOUT, both_in_sync), "{:?}", a.status());

    a.close().expect("closes");
    b.close().expect("closes");
}

/// A standalone log counts only its own durable LSNs. Opened as one, the log of a replica would
/// lose commits.
#[test]
fn the_log_of_a_replica_cannot_be_opened_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let homes = homes(dir.path());
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, _) = open(&homes[0], "0", &config_store);
    configure_pair(&config_store, &a, "127.0.0.1:1".parse().unwrap());

    // The names in the directory change until the replica has prepared its next segment.
    let next_segment = homes[0].join("wal").join(FileId::Segment(1).name());
    assert!(a.wait_until(TIMEOUT, |_| next_segment.exists()), "{:?}", a.status());

    let files = || {
        let entries = std::fs::read_dir(homes[0].join("wal")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name());
        names.filter(|name| name != "lock").collect::<std::collections::BTreeSet<_>>()
    };

    let refuse = || {
        let options = outrigger_wal::WalOptions::default().with_create(true);
        let before = files();
        let refused = outrigger_wal::Wal::open(homes[0].join("wal"), &options).unwrap_err();
        assert!(matches!(refused, outrigger_wal::Error::ReplicaLog { .. }), "{refused}");
        assert_eq!(files(), before);
    };
    refuse();
    a.close().unwrap();
    refuse();
    let (a, _) = open(&homes[0], "0", &config_store);
    a.close().unwrap();
}

/// A listener and a configuration store run without the replica's lock, so they may ask it.
#[test]
fn a_listener_may_ask_its_replica_and_add_a_listener() {
    let dir = tempfile::tempdir().unwrap();
    let homes = homes(dir.path());
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, _) = open(&homes[0], "0", &config_store);
    let (tell, told) = std::sync::mpsc::channel();
    let asked = a.clone();
    a.on_event(move |event| {
        if matches!(event, Event::BecamePrimary { .. }) {
            let mirrors = asked.streams().len();
            let tell = tell.clone();
            asked.on_event(move |_| tell.send(mirrors).is_ok());
        }
        true
    });

    configure_pair(&config_store, &a, "127.0.0.1:1".parse().unwrap());
    a.report_repaired(&(Lsn(0)..Lsn(1)), 1);
    assert_eq!(told.recv_timeout(TIMEOUT).unwrap(), 1);
    a.close().unwrap();
}

#[test]
fn a_configuration_store_may_ask_its_replica_and_no_panic_ends_a_thread() {
    let dir = tempfile::tempdir().unwrap();
    let homes = homes(dir.path());
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, _) = open(&homes[0], "0", &config_store);
    let (b, _) = open(&homes[1], "0", &config_store);
    let asked = a.clone();
    let mut is_first = true;
    config_store.on_proposal(move || {
        assert!(asked.streams().len() <= 1);
        assert!(!std::mem::take(&mut is_first), "a defect of the configuration store");
    });

    let (tell, told) = std::sync::mpsc::channel();
    a.on_event(|_| panic!("a defect of a listener"));
    a.on_event(move |event| !matches!(event, Event::BecamePrimary { .. }) || tell.send(()).is_ok());
    configure_pair(&config_store, &a, b.local_addr());
    told.recv_timeout(TIMEOUT).unwrap();

    let is_pair = |config: &Arc<ShardConfig>| config.members().count() == 2;
    assert!(a.wait_until(TIMEOUT, |status| status.config.as_ref().is_some_and(is_pair)));
    // The hook holds the replica, which holds the store.
    config_store.on_proposal(|| ());
    a.close().unwrap();
    b.close().unwrap();
}

#[tokio::test]
async fn a_task_waits_for_a_status_until_the_replica_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, _) = open(&homes(dir.path())[0], "0", &config_store);
    let serving = a.until(|status| status.serving_epoch.is_some());
    let (status, ()) =
        tokio::join!(biased; serving, async { config_store.record_first(&[a.local_addr()]) });
    assert_eq!(status.unwrap().role, Role::Primary);

    let (never, ()) = tokio::join!(biased; a.until(|_| false), async { a.close().unwrap() });
    assert!(matches!(never, Err(ReplicaError::Down(_))));
}

/// The process exited between the first segment and the control file. A log with data is never
/// taken for that, even if its control file is lost.
#[test]
fn an_interrupted_creation_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("a");
    Replica::init(&home, identity(1)).unwrap();

    let lose_control =
        || ["control-0", "control-1"].map(|name| std::fs::remove_file(home.join(name)));
    drop(lose_control());
    Replica::init(&home, identity(1)).unwrap();

    let config_store = Arc::new(MemoryConfigStore::default());
    let (a, _) = open(&home, "0", &config_store);
    config_store.record_first(&[a.local_addr()]);
    assert!(a.wait_serving(TIMEOUT));

    a.close().unwrap();
    drop((a, lose_control()));
    assert!(matches!(Replica::init(&home, identity(1)), Err(ReplicaError::Exists { .. })));
}

#[test]
fn the_position_that_a_running_primary_gives_the_voters_has_its_last_commit() {
    let dirs = tempfile::tempdir().expect("a directory");
    let config_store = Arc::new(MemoryConfigStore::default());
    let (primary, _) = open(&homes(dirs.path())[0], "0", &config_store);
    config_store.record_first(&[primary.local_addr()]);
    assert!(primary.wait_serving(TIMEOUT), "{:?}", primary.status());

    let end = primary.append(put("key", "v", 1)).expect("serves").end();
    assert!(primary.wait_until(TIMEOUT, |status| status.commit >= end));
    let position = ReplicaPosition::from(&primary.status());
    assert!(position.commit.lsn >= end && position.end >= end, "{position:?}");
}
